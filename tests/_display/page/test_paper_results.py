"""Tests of the verdicts and the command in the report of a paper experiment."""

from __future__ import annotations

import shlex

import pytest

from asgrad import papers
from asgrad._base.catalog import catalogue
from asgrad._base.spec_parser import build
from asgrad._display.page.paper_results import PaperResults
from asgrad._runs.toml import to_toml
from asgrad.experiments.papers.harness.stored_settings import format_settings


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
    words = get_words(tmp_path, format_settings(experiment, data))
    assert words[:2] == ["asgrad", "paper"]
    assert build("experiment", papers, words[2]) == experiment
    assert words[3:] == (["--data", data] if data else [])


def test_stored_text_cannot_add_commands(tmp_path, error_line):
    settings = {"experiment": "mixml", "paper": "p", "command": "a; b", "data": "c; d", "n": "';e"}
    words = get_words(tmp_path, to_toml(settings))
    assert words == ["asgrad", "paper", 'mixml:n="\';e"', "--data", "c; d"]
    option = to_toml({**settings, "experiment": "--overwrite"})
    assert "is not the name of an experiment" in error_line(lambda: get_words(tmp_path, option))


@pytest.mark.parametrize(
    ("verdicts", "together"),
    [
        (["holds"], []),
        (["holds", "does not hold"], ["Claims reproduced: 1 of 2."]),
        (["reproduced", "partly reproduced", "reproduced"], ["Claims reproduced: 2 of 3."]),
        (["cannot be judged", "holds by step but not by time"], ["Claims reproduced: 0 of 2."]),
    ],
)
def test_paper_summary_counts_reproduced_claims(verdicts, together, tmp_path):
    (tmp_path / "settings.toml").write_text('experiment = "e"\npaper = "p"\ncommand = "c"\n')
    rows = [f"{verdict},faster,by time 2" for verdict in verdicts]
    (tmp_path / "verdicts.csv").write_text("\n".join(["verdict,claim,measured", *rows]) + "\n")
    items = [f"{verdict.capitalize()}: faster (by time 2)." for verdict in verdicts]
    assert PaperResults.read(tmp_path).verdicts == together + items


@pytest.mark.parametrize("left", [0, 40, 55])
def test_truncated_verdicts_are_rejected(left, tmp_path, error_line):
    """Truncated before the header, within a row and within a quoted cell."""
    (tmp_path / "settings.toml").write_text('experiment = "e"\npaper = "p"\ncommand = "c"\n')
    contents = 'claim,verdict,measured,rule\nfaster,holds,"by time 2, by step 1",above 1\n'
    (tmp_path / "verdicts.csv").write_text(contents[:left])
    assert "is damaged: settings.toml or verdicts.csv" in error_line(
        lambda: PaperResults.read(tmp_path)
    )
