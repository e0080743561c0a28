"""Time of one server update of a large model, compared with one copy of the model.

An update lasts from the arrival of a gradient to the new model. It runs on all cores and in place,
as for workers that read only the current model. The copy runs on one core, into existing memory.

A copy moves two arrays through memory, a step with momentum five, and one with Adam or a compressed
download seven. The steps without Adam or a download run at about the bandwidth of the copy. Adam
also divides and takes roots in float64, which the results of stored runs depend on.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

import numpy as np

import asgrad as ag
from asgrad._base.system import cpu_count
from asgrad.training.server.server import ParameterServer
from asgrad.training.server.updates import ModelUpdater
from bench.peak_memory import GeneratedStart, InstantWorkers

DIM, REPEATS = 82_000_000, 8  # a multiple of delayed Nesterov's period
PARTS = (
    "sgd", "heavy-ball", "nesterov", "delayed-nesterov", "adam", "amsgrad", "nesterov+download",
    "download:format=int2z",
)  # fmt: skip


def measure(parts: str, gradient: np.ndarray) -> tuple[float, float]:
    """Return the median seconds of an update and of a copy, timed alternately."""
    problem = GeneratedStart(len(gradient), 1)
    recipe = ag.methods.recipes.parse_recipe("bench", f"pure+{parts}")
    init = recipe.method.begin(1, 0)
    updater = ModelUpdater(
        problem, recipe, init, problem.x0, 0.01, "float32", {}, workers=InstantWorkers()
    )
    server = ParameterServer(recipe.method, init, 1, updater)
    (job,), delivered, seconds = server.start(0.0).assigned, np.empty_like(gradient), []
    for step in range(2 * REPEATS):  # the first half touches all pages
        start = time.perf_counter()
        np.copyto(delivered, gradient)
        copied = time.perf_counter()
        (job,) = server.arrive(job, delivered, float(step)).assigned
        seconds.append((time.perf_counter() - copied, copied - start))
    update, copy = np.median(seconds[REPEATS:], axis=0)
    return update, copy


def run(path: str | None, dim: int = DIM) -> Iterator[dict[str, object]]:
    """Yield one row per optimizer. The goal, 0.5, is an update that takes as long as two copies."""
    gradient = np.random.default_rng(0).standard_normal((dim, 1), np.float32)
    for parts in PARTS:
        update, copy = measure(parts, gradient)
        yield {
            "job": f"server update, {dim / 1e6:.0f}M parameters, {cpu_count()} cores, {parts}",
            "asgrad": f"{1e3 * update:.0f} ms = {update / copy:.2f} copies",
            "plain": f"one copy {1e3 * copy:.0f} ms",
            "ratio": copy / update,
            "goal": 0.5,
        }
