"""Store runs whose results a later release corrected, in releases/RELEASE/stored/corrected/.

Usage, with RELEASE installed: PYTHONPATH=tests python -m compat.corrected_runs RELEASE
"""

import contextlib
import json
import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch

import asgrad as ag
from asgrad.problems.torch import TorchProblem
from compat.command_line import command
from compat.versions import release_dir

STEPSIZE, SAVED_STEPS, STEPS = 0.05, 20, 40
FADAS = "fadas:size=2,rule=authors"
RECIPES = {"unused": "pure+sgd:weight_decay=0.5", "lambda": "pure", "views": "pure", "fadas": FADAS}
COMPARISON = {"steps": STEPS, "seeds": 1, "evaluations": 2}
SWEEP = (
    f"sweep --data breast-cancer --split label --vary workers=2,3 --methods {FADAS} --lr 0.05 "
    "--steps 30 --seeds 1 --evaluations 2 --out fadas/sweep"
)


class Net(torch.nn.Module):
    """Two layers. The second is unused, called through a lambda, or a view of the first."""

    def __init__(self, kind):
        super().__init__()
        self.kind = kind
        self.first, self.second = (torch.nn.Linear(2, 2, dtype=torch.float64) for _ in range(2))
        start = torch.linspace(-1, 1, 12, dtype=torch.float64)
        for parameter, values in zip(self.parameters(), start.split([4, 2, 4, 2]), strict=True):
            parameter.data = values.view_as(parameter).clone()
        if kind == "lambda":
            self.call = lambda x: self.second(x)
        if kind == "views":
            self.second.weight = torch.nn.Parameter(self.first.weight.data)

    def forward(self, x):
        if self.kind == "unused":
            return self.first(x)
        return getattr(self, "call", self.second)(self.first(x))


def make_problem(name):
    if name in ("fadas", "lpp"):
        return ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8)
    inputs = torch.arange(24, dtype=torch.float64).view(12, 2) % 5 / 4
    data = inputs, inputs.flip(1)
    return TorchProblem(Net(name), torch.nn.MSELoss(), data, n_workers=2, batch=3)


def train(name, steps, **options):
    workers = ag.SharedMemory(scheme="lpp") if name == "lpp" else ag.Virtual("linear")
    recipe = RECIPES.get(name, "pure")
    return ag.train(make_problem(name), recipe, STEPSIZE, workers=workers, steps=steps, **options)


def compare(name, stepsizes, **options):
    options |= COMPARISON
    return ag.compare(make_problem(name), "linear", [RECIPES[name]], stepsizes=stepsizes, **options)


def store(name):
    """Save an interrupted run; return the results that the release computes without a break."""
    train(name, SAVED_STEPS, checkpoints=ag.Checkpoints(f"{name}/checkpoints"))
    if name == "lpp":  # it depends on the timing of threads
        return {}
    run = train(name, STEPS)
    run.trace.save(f"{name}/trace")
    if name not in ("unused", "fadas"):
        return {"model": run.model.tolist()}
    compare(name, [STEPSIZE], out=f"{name}/comparison")
    (result,) = compare(name, [STEPSIZE, 2 * STEPSIZE]).results.values()
    return {"model": run.model.tolist(), "losses": np.asarray(result.loss[-1]).tolist()}


def main():
    release = sys.argv[1]
    target = release_dir(release) / "stored" / "corrected"
    names = ["unused", "lambda", "views", "lpp"] if release == "5490280c" else ["unused", "lambda"]
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        expected = {name: store(name) for name in names}
        if release == "414abba2":
            expected["fadas"] = store("fadas")
            data = "--data breast-cancer --workers 4 --split label --batch 8 --stepsize 0.05"
            start = f"train {data} --on virtual --times linear --method {FADAS}"
            command(f"{start} --steps {SAVED_STEPS} --out fadas/training")
            command(SWEEP)
        Path("expected.json").write_text(json.dumps(expected) + "\n")
        ignore = shutil.ignore_patterns("tensorboard", "*.html", "*.png", "*.svg", "*.pdf")
        shutil.copytree(".", target, ignore=ignore)
    target.chmod(0o755)


if __name__ == "__main__":
    main()
