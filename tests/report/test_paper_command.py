"""Tests of the command that a report offers for repeating a paper experiment."""

from __future__ import annotations

import shlex

import pytest

from asgrad import papers
from asgrad._display.page.paper_results import PaperResults
from asgrad._runs.toml import to_toml
from asgrad._utils.catalog import catalogue
from asgrad._utils.spec_parser import build
from asgrad.papers.reproduce import _format_settings


def get_words(folder, settings: str) -> list[str]:
    """Return the command for these settings, split as by a shell."""
    (folder / "verdicts.csv").write_text("claim,verdict,measured,rule\na,holds,b,c\n")
    (folder / "settings.toml").write_text(settings, "utf-8")
    lexer = shlex.shlex(PaperResults.read(folder).command, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    return list(lexer)


@pytest.mark.parametrize("spec", [*catalogue(papers), "mishchenko:seeds=1,rows=200"])
def test_command_rebuilds_experiment(spec, tmp_path):
    experiment = build("experiment", papers, spec)
    data = "my data.svm" if experiment.data else None
    words = get_words(tmp_path, _format_settings(experiment, data))
    assert words[:2] == ["asgrad", "paper"]
    assert build("experiment", papers, words[2]) == experiment
    assert words[3:] == (["--data", data] if data else [])


def test_stored_text_cannot_add_commands(tmp_path, error_line):
    settings = {"experiment": "mixml", "paper": "p", "command": "a; b", "data": "c; d", "n": "';e"}
    words = get_words(tmp_path, to_toml(settings))
    assert words == ["asgrad", "paper", 'mixml:n="\';e"', "--data", "c; d"]
    option = to_toml({**settings, "experiment": "--overwrite"})
    assert "is not the name of an experiment" in error_line(lambda: get_words(tmp_path, option))
