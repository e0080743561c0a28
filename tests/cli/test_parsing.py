"""Tests of the parsers of option values."""

import pytest

from asgrad.cli.parsing import parse_specs, parse_times_spec, parse_word_or_words


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("sync,pure", ["sync", "pure"]),
        ("sync, pure ,ace,", ["sync", "pure", "ace"]),
        ("sync pure + adam", ["sync", "pure + adam"]),
        ("pure:wait=2,sync", ["pure:wait=2", "sync"]),
        ("sync,m-sync:m=2", ["sync", "m-sync:m=2"]),
        ("pure+top-k:k=2, feedback=true,sync", ["pure+top-k:k=2, feedback=true", "sync"]),
        ('d-psgd:edges:"a,b c.txt",sync', ['d-psgd:edges:"a,b c.txt"', "sync"]),
        ("ringmaster:1,2", ["ringmaster:1,2"]),  # the recipe parser reports this mistake
        ("", []),
    ],
)
def test_specs_are_split_at_commas_and_spaces(text, expected):
    assert parse_specs("methods", text) == expected


def test_words_are_split_at_commas_and_spaces():
    assert parse_word_or_words("split", "iid,label shared") == ["iid", "label", "shared"]


def test_commas_in_times_become_slashes_except_in_paths(tmp_path):
    assert parse_times_spec("times", "gamma:scale=1,2.5,shape=3") == "gamma:scale=1/2.5,shape=3"
    assert parse_times_spec("times", 'from-run:"a1,2"') == 'from-run:"a1,2"'
    (tmp_path / "1,2").mkdir()
    assert parse_times_spec("times", str(tmp_path / "1,2")) == str(tmp_path / "1,2")
