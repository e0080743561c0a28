"""The summary of a class never shows the defaults in a docstring that `dataclass` generated."""

from dataclasses import dataclass

import pytest

from asgrad._base.catalog import first_sentence


class TwoLines:
    def __repr__(self):
        return "first\nsecond"


@pytest.mark.parametrize("default", [1, TwoLines()])
@pytest.mark.parametrize("kw_only", [False, True])
def test_generated_docstring_is_omitted(default, kw_only):
    @dataclass(kw_only=kw_only)
    class Logged:
        token: str = "private"
        other: object = default

    assert first_sentence(Logged) == ""
    Logged.__name__ = "Renamed"
    assert first_sentence(Logged) == ""


def test_written_docstring_is_kept():
    @dataclass
    class Clipped:
        """Clip(v) limits each entry (by default to 1)."""

    assert first_sentence(Clipped) == Clipped.__doc__
