"""The paths of the README that test_documents.py does not run."""

import os
import re
import shutil
from pathlib import Path

import pytest

from compat.bitwise import describe_platform
from experiments.standard_suite.test_networks import needs_images
from experiments.standard_suite.test_suite import PLATFORM
from support.shown_output import UPDATE, read_blocks

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"


def find_code(text):
    (code,) = (block.code for block in read_blocks(README) if text in block.code)
    return code


@pytest.mark.parametrize(
    "problems",
    [
        pytest.param(["small"], marks=pytest.mark.long),
        pytest.param(["small", "networks"], marks=[pytest.mark.soak, needs_images]),
    ],
)
def test_method_gets_the_stated_ranks(problems, tmp_path, monkeypatch, capsys, no_warnings):
    """With the variable of `make outputs`, this redraws the README's figures."""
    monkeypatch.chdir(tmp_path)
    code = find_code("ag.suite").replace('["small", "networks"]', repr(problems))
    exec(find_code("class Damped").partition("problem = ")[0] + code, {"__name__": "example"})
    stated = re.search(r"ranks (\d+)\w+ of 16 .* (\d+)\w+ of 12", README.read_text("utf-8"))
    ranks = re.findall(r"Damped ranks (\d+)\w+ of \d+ overall", capsys.readouterr().out)
    expected = list(map(int, stated.groups()))[: len(problems)]
    assert list(map(int, ranks)) == pytest.approx(expected, abs=describe_platform() != PLATFORM)
    for name in problems if os.environ.get(UPDATE) else ():
        shutil.copy(f"ranks-{name}.png", ROOT / "docs/images")
