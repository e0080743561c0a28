"""Imports and pickles that name the modules of `experiments.comparison` as release 0.9.0 did."""

import pickle
import re
import sys
from importlib import import_module

import numpy as np
import pytest

import asgrad as ag
from asgrad._compat.modules import MOVED

PACKAGE = "asgrad.experiments.comparison"
PUBLIC = {
    "Cell": "records",
    "Difference": "_difference",
    "MethodSummary": "records",
    "Outcome": "outcomes",
    "Ranking": "verdict",
    "Scenario": "records",
    "Speedup": "speedup",
    "Tuning": "tuning_records",
}


@pytest.fixture(autouse=True)
def forget_old_paths():
    """An old path warns only when it is first imported."""
    for old in MOVED:
        parent, _, name = old.rpartition(".")
        if parent == PACKAGE:
            sys.modules.pop(old, None)
            vars(import_module(PACKAGE)).pop(name, None)


@pytest.mark.parametrize("name", PUBLIC)
@pytest.mark.parametrize(
    "code",
    [
        "from {package}.{module} import {name}",
        "from {package}.{module} import *",
        "import {package}; {name} = {package}.{module}.{name}",
    ],
)
def test_public_name_keeps_its_old_path(code, name):
    namespace = {}
    message = f"{PUBLIC[name]} is deprecated; use asgrad.experiments instead"
    with pytest.warns(DeprecationWarning, match=message):
        exec(code.format(package=PACKAGE, module=PUBLIC[name], name=name), namespace)
    assert namespace[name] is getattr(ag.experiments, name)


@pytest.mark.slow
def test_pickle_with_old_paths_loads():
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0="ones")
    result = ag.compare(problem, "linear", ["sync", "pure"], until_time=20, target=0.3, seeds=6)
    (ranking,) = result.rankings
    objects = [result, ranking, ranking.speedup("pure", "sync"), result.setup()]
    stages = rb"(?<=comparison\.)(findings|measuring|planning|replays|running|variants|verdicts)\."
    old = re.sub(stages, b"", pickle.dumps(objects, protocol=2))  # this stores paths as lines
    with pytest.warns(DeprecationWarning, match=PACKAGE):
        loaded = pickle.loads(old)
    assert list(map(str, loaded)) == list(map(str, objects))
