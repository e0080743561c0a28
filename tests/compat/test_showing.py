"""Every stored run prints, plots and exports, and none of that changes a file."""

import json
from pathlib import Path

import pandas as pd
import pytest

import asgrad as ag
from compat.command_line import command
from compat.samples import for_each
from compat.stored_files import assert_same

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.usefixtures("changes_no_file")]

COMPARED = "comparison", "paper", "sweep"
TEXT_COLUMNS = ["scenario", "method", "parameter", "verdict", "winner"]
NUMBER_COLUMNS = ["stepsize", "median_time", "median_final", "speedup", "speedup_low", "difference"]


@for_each("trace", "profile", "flower", "served", *COMPARED)
def test_show(name, entry):
    output = command(f"show {name}")
    assert output
    assert entry.get("score", "") in output


@for_each("training", "unrecorded training")
def test_training_shows_its_steps(name, entry):
    assert f"steps {entry['steps']} " in command(f"show {name}")


@for_each("elastic")
def test_elastic_run_shows_its_scheduler(name):
    assert "variance-bounded" in command(f"show {name}")


@for_each("served")
def test_served_run_has_a_status(name, entry):
    assert json.loads(command(f"status {name} --json"))["step"] == entry["steps"]


@for_each("unfinished training", "unfinished comparison", "unfinished sweep")
def test_showing_an_unfinished_run_changes_nothing(name):
    command(f"show {name}", codes=(0, 2))


@for_each("trace", "profile", "training", "flower", "served", *COMPARED)
def test_report(name):
    command(f"report {name} --out page.html")
    assert "<table" in Path("page.html").read_text("utf-8")


@for_each(*COMPARED)
def test_figure(name):
    command(f"export {name} --out figure.svg")
    assert 'id="axes_1"' in Path("figure.svg").read_text("utf-8")


def export_table(name):
    """Return the words and the numbers of each method in the exported table of a run."""
    command(f"export {name} --out table.csv")
    table = pd.read_csv("table.csv")[TEXT_COLUMNS + NUMBER_COLUMNS].drop_duplicates()
    return table[TEXT_COLUMNS].astype(object).fillna("").to_numpy().tolist(), table[
        NUMBER_COLUMNS
    ].to_numpy(float)


@for_each(*COMPARED)
def test_exported_table_keeps_its_verdicts_and_numbers(name, entry):
    words, numbers = export_table(name)
    assert words == [row[: len(TEXT_COLUMNS)] for row in entry["table"]]
    expected = [list(map(float, row[len(TEXT_COLUMNS) :])) for row in entry["table"]]
    assert_same(numbers, expected, "the table", rtol=1e-9)


@for_each("comparison", having="finding")
def test_paper_table_has_the_finding_without_the_advice(name, entry):
    comparison = ag.Comparison.load(name)
    assert entry["advice"] in comparison.to_markdown(verbose=True)
    assert entry["finding"] in comparison.to_latex()
    assert entry["advice"] not in comparison.to_latex()
