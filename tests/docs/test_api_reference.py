"""The check of the API reference, which `make docs` runs, and the pages of the commands."""

import re
import runpy
from pathlib import Path

import pytest
from typer.testing import CliRunner

from asgrad.cli.app import app

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[2] / "docs"
TEXT = """
from asgrad.methods.decisions import apply
`ag.sweep` in [a page](asgrad.md) writes sweep.png with `sweep.plot()`.
See `ranking.winner` and `ag.theory`.
"""
ENTRIES = {
    "asgrad.methods.decisions.apply": "function",
    "asgrad.sweep": "function",
    "asgrad.Sweep.plot": "method",
    "asgrad.experiments.Ranking": "class",
}


def _find_faults(text, entries):
    script = runpy.run_path(str(DOCS / "entries.py"))
    return list(script["find_faults"](script["find_names"](text), entries))


@pytest.mark.slow
class TestEntries:
    def test_complete_reference_passes(self):
        assert _find_faults(TEXT, ENTRIES) == []

    @pytest.mark.parametrize("missing", ENTRIES)
    def test_missing_entry_is_reported(self, missing):
        entries = {name: kind for name, kind in ENTRIES.items() if name != missing}
        (fault,) = _find_faults(TEXT, entries)
        assert fault.startswith(missing)
        assert fault.endswith("has no entry")

    def test_wrong_kind_is_reported(self):
        faults = _find_faults(TEXT, ENTRIES | {"asgrad.sweep": "class"})
        assert faults == ["asgrad.sweep is listed as class instead of function"]

    def test_misspelled_name_is_reported(self):
        assert _find_faults("ag.swep", ENTRIES) == ["asgrad.swep does not exist"]


@pytest.mark.parametrize("command", ["compare", "launch"])
def test_command_page_has_the_options_of_help(command):
    page = runpy.run_path(str(DOCS / "commands.py"))["make_pages"]()[f"commands/{command}.md"]
    printed = CliRunner().invoke(app, [command, "--help"], env={"COLUMNS": "300"}).output
    flag = re.compile(r"--\w[\w-]*")
    assert {"--help", *flag.findall(page)} == set(flag.findall(re.sub(r"\x1b\[.*?m", "", printed)))
