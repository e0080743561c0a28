"""The check of the outputs in the docs accepts rounding and wildcards, and nothing else."""

from __future__ import annotations

import pytest

from support.shown_output import UPDATE, check_output, matches, read_blocks, refresh

PRINTED = """ace is fastest.

  ace   114 s  2.6× (2.3–2.8)  12/12
  sync  305 s  baseline
took 1.52 s
"""


@pytest.mark.parametrize(
    ("old", "new", "is_accepted"),
    [
        ("114 s", "116   s", True),
        ("2.6×", "2.7×", True),
        ("1.52", "~40", True),
        ("1.52 s", "...", True),
        ("  sync  305 s  baseline\n", "...\n", True),
        ("\n\n", "\n", True),
        ("114", "118", False),
        ("114", "-114", False),
        ("2.6×", "2.8×", False),
        ("12/12", "11/12", False),
        ("ace is", "sync is", False),
        ("1.52 s", "~1.52 ms", False),
        ("baseline", "~1", False),
        ("took 1.52 s\n", "", False),
        ("took 1.52 s\n", "took 1.52 s\ndone\n", False),
        ("  sync  305 s  baseline\n", "...\n  pure ...\n", False),
    ],
)
def test_rule(old, new, is_accepted):
    assert old in PRINTED
    assert matches(PRINTED.replace(old, new), PRINTED) == is_accepted


def test_refresh_keeps_wildcards_unless_the_words_changed():
    assert refresh("...\n  sync  9 s ...\ntook ~7 s\n", PRINTED) == (
        "...\n  sync  305 s ...\ntook ~1.52 s\n"
    )
    assert refresh("...\nlasted ~7 s\n", PRINTED) == PRINTED


def test_wrong_output_fails_until_it_is_regenerated(tmp_path, monkeypatch):
    page = tmp_path / "page.md"
    text = "```python\nprint(2)\n```\n\n```text\n{}```\n\nA diagram:\n\n```text\na → b\n```\n"
    page.write_text(text.format(""), "utf-8")
    monkeypatch.delenv(UPDATE, raising=False)
    block, diagram = read_blocks(page)
    assert diagram.shown is None
    with pytest.raises(AssertionError, match=r"make outputs PAGE=page\.md"):
        check_output(block, "2\n")
    monkeypatch.setenv(UPDATE, "1")
    check_output(block, "2\n")
    assert page.read_text("utf-8") == text.format("2\n")
