"""Tests of the public namespace and of lazy imports."""

from __future__ import annotations

import importlib
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad.training.stored_run import StoredTraining

PACKAGES = [
    "asgrad",
    "asgrad.engine.replay",
    "asgrad.engine.simulation",
    "asgrad.training",
    "asgrad.training.workers",
    "asgrad.corrections",
    pytest.param("asgrad.elastic", marks=pytest.mark.slow),  # it imports PyTorch
    "asgrad.encoders",
    "asgrad.experiments",
    "asgrad.flower",
    "asgrad.gossip",
    "asgrad.graphs",
    "asgrad.memory",
    "asgrad.methods",
    "asgrad.optimizers",
    "asgrad.papers",
    "asgrad.problems",
    "asgrad.recipes",
    "asgrad.report",
    "asgrad.schedules",
    "asgrad.stepsizes",
    "asgrad.theorems",
    "asgrad.theory",
    "asgrad.times",
    "asgrad.trace",
]


@pytest.mark.parametrize("package", PACKAGES)
def test_all_is_sorted_and_defined(package):
    module = importlib.import_module(package)
    assert list(module.__all__) == sorted(set(module.__all__))
    assert all(hasattr(module, name) for name in module.__all__)


def test_documented_modules_need_only_the_import_of_asgrad():
    names = "papers.reproduce experiments.Setup theorems.Theorem streams.uniform flower.Flower"
    names += " methods.decisions.assign methods.base.RULE memory.schemes.Hogwild errors.TraceError"
    names += " recipes.Named"
    check = "import asgrad as ag; from asgrad.memory.schemes import Hogwild; " + "; ".join(
        f"ag.{name}" for name in names.split()
    )
    subprocess.run([sys.executable, "-c", check], check=True)


def test_parts_of_a_recipe_import_no_method():
    check = "import asgrad.encoders, asgrad.work, sys; print('asgrad.methods.pure' in sys.modules)"
    run = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "False"


def test_unknown_attribute_raises_attribute_error():
    with pytest.raises(AttributeError, match="simulat"):
        ag.simulat  # noqa: B018


def test_version_matches_citation_file():
    citation = (Path(__file__).parents[1] / "CITATION.cff").read_text("utf-8")
    assert f"version: {ag.__version__}" in citation.splitlines()


@pytest.mark.parametrize("statement", ["import asgrad", "import asgrad.cli"])
def test_import_does_not_load_heavy_libraries(statement):
    heavy = ["numba", "sklearn", "matplotlib", "pyarrow", "scipy", "torch", "ray"]
    check = f"{statement}; import sys; print([m for m in {heavy} if m in sys.modules])"
    run = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "[]"


def test_compare_does_not_import_training_or_terminal_output():
    unneeded = ["asgrad.training", "asgrad._report_page", "rich"]
    check = f"import asgrad, sys; asgrad.compare; print(sorted(sys.modules.keys() & {unneeded}))"
    run = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "[]"


def test_reprs_of_large_objects_are_short():
    trace = ag.simulate("pure", "linear", n_workers=2000, steps=20_000)
    problem = ag.problems.Tridiagonal(5000, n_workers=2)
    small = ag.simulate("pure", "linear", n_workers=2, steps=20)
    objects = [trace, trace.summary, ag.replay(small, problem, [0.1, 0.2]), problem,
             ag.train(problem, "pure", 0.1, steps=5),
             StoredTraining(Path("runs/a"), None, trace, np.zeros(10**5), 0.1, {}, {})]  # fmt: skip
    for instance in objects:
        text = repr(instance)
        assert len(text) < 400, text
        assert "\n" not in text
    assert repr(small) == "<Trace of pure, times linear: 2 workers, 20 steps, 22 jobs, 14 s>"
