"""A user's script whose objects are hard to copy into another process.

Each problem is f(x) = ‖x‖²/2 from x = (1, 1, 1), unless a copy has lost something.
"""

import csv
import importlib
import sys
import warnings
from contextlib import contextmanager
from types import SimpleNamespace

OPTIONS = {
    "stepsizes": [0.1],
    "max_grid_extensions": 0,
    "seeds": 1,
    "until_time": 10,
    "evaluations": 2,
    "metric": "loss",
    "threads": 1,
    "progress": False,
}
LOSS = 1.5 * 0.9**20
"""After the ten steps of `sync` with these options and fixed times."""

HELPER = """
import numpy as np
model = {"weights": np.zeros(3)}
FAST = object()
def read(): return model["weights"].copy()
def is_fast(mode): return mode is FAST
"""
SCRIPT = """
import csv, functools, os
from dataclasses import dataclass
import numpy as np
import asgrad as ag

class Bowl(ag.Problem):
    dim, n_workers, smoothness, evaluates_gradient, x0 = 3, 2, 1.0, False, np.ones(3)
    def gradient(self, x, worker, draw=0, rng=None):
        return x
    def loss(self, x):
        return float(x @ x) / 2

class Layers(Bowl):
    def __init__(self, dtype):
        self.dtype, self.flat = dtype, np.zeros(3, dtype)
        self.layers = [self.flat[:2], self.flat[2:]]
    def gradient(self, x, worker, draw=0, rng=None):
        self.flat[:] = x
        return np.concatenate(self.layers)

BUFFER, STATE = np.zeros((2, 3)), {}

class RowOfGlobal(Bowl):
    def __init__(self):
        self.row = BUFFER[1]
    def gradient(self, x, worker, draw=0, rng=None):
        self.row[:] = x
        return BUFFER.sum(axis=0)

class HoldsGlobal(Bowl):
    def __init__(self):
        self.state = STATE
    def gradient(self, x, worker, draw=0, rng=None):
        self.state["x"] = x
        return STATE["x"].copy()

@functools.cache
def count(n):
    return n and 1 + count(n - 1)

class Cached(Bowl):
    def gradient(self, x, worker, draw=0, rng=None):
        return count(2) / 2 * x

class Scaled(Bowl):
    def __init__(self):
        self.scale = [0.0]
    def gradient(self, x, worker, draw=0, rng=None):
        return self.scale[0] * x

class Switching(ag.Estimator):
    def __init__(self, scale):
        self.scale = scale
    def compute(self, job):
        self.scale[0] = 1.0
        job.send(job.gradient(job.x))
        self.scale[0] = 0.0

@dataclass
class Weighted(ag.Method):
    weight: object
    tags: object = None
    def start(self, server):
        server.assign(0)
    def arrive(self, server, worker, read_step):
        server.apply(weight=self.weight(server.step - read_step))
        server.take_step()
        server.assign(0)

class Shuffled:
    def __repr__(self):
        return str(os.getpid())

class GradientInModule(Bowl):
    def __init__(self):
        self.model = helper.model
    def gradient(self, x, worker, draw=0, rng=None):
        self.model["weights"] = x
        return helper.read()

class LossInModule(Bowl):
    def __init__(self):
        self.model = helper.model
    def loss(self, x):
        self.model["weights"] = x
        return super().loss(helper.read())

class Setting(Bowl):
    def gradient(self, x, worker, draw=0, rng=None):
        return x * (csv.field_size_limit() == 3000)

class ReadsSetting(ag.Estimator):
    def compute(self, job):
        job.send(job.gradient(job.x) * (csv.field_size_limit() == 3000))
"""


@contextmanager
def run_script(folder, monkeypatch):
    """Yield the variables of the script, which has imported its module `helper` from `folder`."""
    (folder / "copied_helper.py").write_text(HELPER)
    monkeypatch.syspath_prepend(folder)
    variables = {"__name__": "__main__", "helper": importlib.import_module("copied_helper")}
    limit = csv.field_size_limit(3000)  # a setting of a library, which no pickle has
    try:
        exec(SCRIPT, variables)
        yield SimpleNamespace(**variables)
    finally:
        csv.field_size_limit(limit)
        del sys.modules["copied_helper"]


@contextmanager
def expect_differences(*subjects):
    """Require one warning that a copy differs for each of `subjects`, and no other."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        yield
    parts = [str(each.message).partition(" differs in other processes") for each in caught]
    named = [before.partition(": ")[2] for before, found, _ in parts if found]
    assert named == list(subjects), named
