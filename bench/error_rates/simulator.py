"""The Python side of the simulator in `native/`, which replaces `simulate`, `replay` and scoring.

It follows asgrad's rules in float32, but draws its own job times and minibatches. It supports only
the models, methods and job times of `settings.py`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from ctypes import Structure, byref, c_double, c_int, c_void_p
from functools import cache
from typing import NamedTuple

import numpy as np

from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.plan_builder import make_plan
from asgrad.experiments.comparison.running.simulation import center_grids
from asgrad.experiments.comparison.settings import ComparisonSettings
from bench.error_rates.compiler import load_library
from bench.error_rates.settings import RANDOM_TIMES, STEADY_TIMES, Setting

# These follow native/lanes.h and native/inputs.h.
N_LANES = 8
_MODELS = {("least-squares", 6, 1): 0, ("least-squares", 12, 1): 0}  # by name, features, outputs
_MODELS |= {("logistic", 6, 1): 1, ("logistic", 12, 1): 1, ("softmax", 6, 3): 2}
_METHODS = {
    "sync": 0,
    "m-sync": 0,
    "rennala": 1,
    "pure": 2,
    "buffered": 2,
    "ringmaster": 3,
    "ace": 4,
}
_FORMS = {"": 0, "nesterov": 1, "private-momentum": 2, "delayed-nesterov": 3}


class _Problem(Structure):
    _fields_ = (
        *((name, c_int) for name in ("model", "n_rows", "n_features", "n_outputs", "n_workers")),
        *((name, c_int) for name in ("shard_size", "is_shared", "batch")),
        *((name, c_int) for name in ("ranks_gradient_norm", "gamma_shape")),
        *((name, c_double) for name in ("regularization", "target")),
        *((name, c_void_p) for name in ("mean_times", "features", "labels")),
    )


class _Recipe(Structure):
    _fields_ = (
        *((name, c_int) for name in ("method", "size", "form", "every")),
        ("momentum", c_double),
    )


class Variant(NamedTuple):
    """A recipe in the simulator's terms. `pure` and `buffered:size=1` are the same variant."""

    method: int
    size: int
    form: int
    every: int
    momentum: float


@cache
def parse_recipe(label: str, n_workers: int) -> Variant:
    """Return the variant of a recipe's label, which omits the values that are defaults."""
    method, _, part = label.partition("+")
    name, _, parameter = method.partition(":")
    default_size = {"pure": 1, "buffered": 10}.get(name, n_workers)
    size = int(parameter.partition("=")[2] or default_size)
    given = dict(re.findall(r"(\w+)=([\d.]+)", part))
    every, momentum = int(given.get("every", 4)), float(given.get("momentum", 0.9))
    return Variant(_METHODS[name], size, _FORMS[part.partition(":")[0]], every, momentum)


class Simulator:
    """Runs the methods of one setting. `plan` is the one that `compare` makes for it."""

    def __init__(self, setting: Setting) -> None:
        self.setting, problem = setting, setting.problem
        arguments = ComparisonSettings(problem, setting.times, setting.methods, **setting.options)
        self.plan = center_grids(make_plan(arguments, {}), {}, True)
        self._orders: dict[int, np.ndarray] = {}
        self._arrays = {  # kept here, because the structure has only their addresses
            "mean_times": np.array(self.plan.times[""].begin(problem.n_workers, 0).scales, float),
            "features": np.ascontiguousarray(setting.features, np.float32),
            "labels": np.array(setting.labels, np.float32),
        }
        (shard_size,) = set(problem.shards.sizes)
        n_features = setting.features.shape[1]
        self._problem = _Problem(
            model=_MODELS[problem.name, n_features, problem.n_outputs],
            n_rows=problem.shards.order.size,
            n_features=n_features,
            n_outputs=problem.n_outputs,
            n_workers=problem.n_workers,
            shard_size=shard_size,
            is_shared=problem.split_name == "shared",
            batch=min(problem.batch, shard_size),
            ranks_gradient_norm=setting.options["metric"] == "gradient_norm",
            gamma_shape=0 if setting.times in STEADY_TIMES else RANDOM_TIMES[setting.times],
            regularization=problem.regularization,
            target=setting.options["target"],
            **{name: array.ctypes.data for name, array in self._arrays.items()},
        )

    def run(
        self, variant: Variant, rates: Sequence[float], seed: int, horizon: Horizon
    ) -> np.ndarray:
        """Return the sustained time and the final value of each rate, with shape (rates, 2).

        The time of a miss is infinite, and the final value of a run that diverged is NaN.
        """
        if seed not in self._orders:
            self._orders[seed] = self.setting.problem.redraw(seed).shards.order.astype(np.int32)
        moments = _list_moments(horizon)
        table = np.zeros((3, len(rates) + -len(rates) % N_LANES), np.float32)
        table[0, : len(rates)] = rates
        for first in range(0, len(rates), N_LANES):
            lanes, times, finals = (row[first:].ctypes for row in table)
            inputs = byref(self._problem), byref(_Recipe(*variant)), self._orders[seed].ctypes, seed
            if not load_library().run(*inputs, lanes, moments.ctypes, moments.size, times, finals):
                raise ValueError(f"The run exceeds the limits in native/inputs.h: {self.setting}.")
        return table[1:, : len(rates)].T.astype(float)


@cache
def _list_moments(horizon: Horizon) -> np.ndarray:
    return horizon._space(horizon.until_time, horizon.evaluations)
