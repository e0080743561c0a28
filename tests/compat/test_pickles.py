"""Problems that the two latest releases have pickled run like newly built ones.

The project holds no pickled files, so each release writes its own from the git history.
"""

import os
import pickle
import shutil
import subprocess
import sys

import pytest

import asgrad as ag
from compat.versions import RELEASES

pytestmark = pytest.mark.compat

BUILD = """
import numpy as np, pandas as pd
import asgrad as ag

rng = np.random.default_rng(0)
table = pd.DataFrame({"a": rng.normal(size=60), "b": rng.choice([*"xyz"], 60)})
table["y"] = rng.normal(size=60)
problems = [
    ag.problems.Logistic("breast-cancer", n_workers=2, batch=4),
    ag.problems.LeastSquares(table, label="y", test=0.3, n_workers=2, batch=4),
    ag.problems.Perceptron("breast-cancer", hidden=[3], n_workers=2),
    ag.problems.Tridiagonal(5, n_workers=2),
]
"""
SMALL = {"stepsizes": [0.05], "seeds": 2, "steps": 6, "metric": "loss", "threads": 1}


def list_losses(problem):
    sweep = ag.sweep(problem, "fixed", ["sync"], vary={"steps": [6]}, **SMALL | {"steps": None})
    runs = ag.compare(problem, "fixed", ["sync"], **SMALL), sweep.points[0].comparison
    return [cell.loss for run in runs for cell in run.cells]


@pytest.mark.parametrize("release", list(RELEASES)[-2:])
def test_pickled_problems_run(release, request, tmp_path):
    command = ["git", "-C", request.config.rootpath, "archive", "-o", tmp_path / "old.zip"]
    if not shutil.which("git") or subprocess.call([*command, release, "src"]):
        pytest.skip("the git history is missing")
    shutil.unpack_archive(tmp_path / "old.zip", tmp_path)
    program = (
        f"{BUILD}\nimport pickle, sys; pickle.dump((ag.__file__, problems), sys.stdout.buffer)"
    )
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "src")}
    origin, old = pickle.loads(
        subprocess.check_output([sys.executable, "-c", program], env=environment)
    )
    assert origin.startswith(str(tmp_path))
    exec(BUILD, new := {})
    assert list(map(list_losses, old)) == list(map(list_losses, new["problems"]))
