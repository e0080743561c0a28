"""Tests of the help texts."""

from __future__ import annotations

import re

import pytest

from asgrad.cli.app import build_commands
from cli.helpers import asgrad


def test_help_is_printed():
    assert "compare" in asgrad("--help").stdout
    assert "compare" in asgrad().stdout
    assert "--until-time" in asgrad("compare", "--help").stdout


@pytest.mark.slow
@pytest.mark.parametrize("command", ["", *build_commands().commands])
def test_no_word_is_cut_at_80_columns(command):
    text = asgrad(*command.split(), "--help", env={"COLUMNS": "80"}).stdout
    assert max(map(len, text.splitlines())) == 80
    assert [word for word in text.split() if word.endswith("…") and word != "…"] == []


def test_help_of_compare_names_no_release():
    helps = [parameter.help or "" for parameter in build_commands().commands["compare"].params]
    assert [text for text in helps if re.search(r"(version|release) \d", text)] == []


def test_help_has_descriptions_and_defaults():
    for command in build_commands().commands.values():
        visible = [parameter for parameter in command.params if not parameter.hidden]
        assert all(parameter.help for parameter in visible), command.name
    helps = {
        name: {parameter.name: parameter.help for parameter in command.params}
        for name, command in build_commands().commands.items()
    }
    assert "(default: 32)." in helps["train"]["batch"]
    assert "(default: sync, m-sync, pure," in helps["compare"]["methods"]
    assert "default" not in helps["replay"]["batch"]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("asgrad c", ["compare", "certify", "consistency"]),
        ("asgrad s", ["sweep", "suite", "simulate", "serve", "show", "status"]),
        ("asgrad train --str", ["--strategy"]),
        ("asgrad train --regularization 1 --on ", ["threads", "ray", "memory", "virtual"]),
        ("asgrad compare --split sh", ["shared", "shuffled"]),
    ],
)
def test_shell_completion(line, expected):
    position = str(len(line.split(" ")) - 1)
    result = asgrad(
        env={"_ASGRAD_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": position}
    )
    assert (result.stdout.split(), result.stderr) == (expected, "")


def test_completion_script():
    script = asgrad(env={"_ASGRAD_COMPLETE": "source_bash"}).stdout
    assert "_ASGRAD_COMPLETE=complete_bash" in script
    assert "--install-completion" in asgrad("--help").stdout
