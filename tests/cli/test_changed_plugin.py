"""Resuming after the --with file has changed."""

from unittest.mock import patch

import pytest

from asgrad._base import catalog, plugins
from cli.helpers import asgrad

SOURCE = """
import asgrad as ag

class Scaled(ag.methods.Pure):
    def arrive(self, server, worker, read_step):
        super().arrive(server, worker, read_step, scale={})
"""
COMPARED = "--methods Scaled --seeds 1 --stepsizes 0.5 --metric loss"


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("train", "--method Scaled --on virtual --stepsize 0.5"),
        ("compare", COMPARED),
        ("sweep", f"{COMPARED} --vary workers=2"),
    ],
)
def test_resuming_requires_the_original_file(command, options, tmp_path):
    def call(scale, arguments):
        (tmp_path / "mine.py").write_text(SOURCE.format(scale))
        with patch.dict(catalog.PLUGIN_CLASSES, clear=True), patch.dict(plugins._LOADED):
            return asgrad("--with", "mine.py", command, *arguments.split(), cwd=tmp_path)

    def read_files():
        return {path: path.read_bytes() for path in tmp_path.glob("run*/**/*") if path.is_file()}

    assert call(0.5, f"{options} --problem tridiagonal --dim 5 --steps 9 --out run").returncode == 0
    before, refused = read_files(), call(0.25, "--resume run")
    assert refused.returncode == 2
    cause = "mine.py has changed since the run" if command == "train" else "Scaled.arrive() changed"
    (line,) = refused.stderr.splitlines()
    assert f"cannot resume run: {cause}" in line
    assert read_files() == before
    assert call(0.5, "--resume run").returncode == 0
    if command != "train":
        assert call("5e-1", "--resume run").returncode == 0
        assert call("float(0.5)", "--resume run --ignore-changes Scaled.arrive").returncode == 0
        assert call("abs(0.5)", "--resume run --ignore-changes all").returncode == 0
        assert call(0.25, "--resume run --recompute Scaled").returncode == 0
        assert call(0.25, "--resume run").returncode == 0
        assert call(0.5, "--resume run").returncode == 2
