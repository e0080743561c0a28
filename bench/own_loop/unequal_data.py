"""Test accuracy with IID and non-IID data, for each value of `own_data`.

With `--virtual`, the real server and workers run as threads in virtual time.
"""

from __future__ import annotations

import itertools
import random
import statistics
import tempfile
import time
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import torch

import asgrad as ag
from asgrad.errors import AsgradWarning
from bench.own_loop import slow_tail
from bench.own_loop.harness import Harness
from bench.own_loop.systems import Loop
from bench.own_loop.threads import serve_threads
from bench.own_loop.trial import Result, Trial, get_cached, summarize
from bench.own_loop.virtual import emulate
from bench.own_loop.workloads import evaluate

# The best of 0.001, 0.002, 0.003 and 0.0045 without the correction, on IID and Dirichlet shards
# in virtual time with seed 100.
_IID = Trial("fashion", lr=0.0045)
_DIRICHLET = replace(_IID, dirichlet=0.3)
_DISJOINT = replace(_IID, disjoint=True)
_TAIL = Trial("tail", slowdowns=(1, 4), lr=0.1)
_DATA = {"iid": _IID, "dirichlet": _DIRICHLET, "disjoint": _DISJOINT, "tail": _TAIL}
_OWN_DATA = {"": None, "-own": True, "-same": False}
ROWS = {
    name + suffix: replace(trial, own_data=own_data)
    for name, trial in _DATA.items()
    for suffix, own_data in _OWN_DATA.items()
}
"""The rows of the tail come last, because `launch` needs a Ray of its own."""
_FIRST_FAST_SEED = 200
_FAST = Trial("fashion", gigabits=10)
_FAST_DATA = {"iid": {}, "dirichlet": {"dirichlet": 0.3}, "disjoint": {"disjoint": True}}


def run(
    folder: Path, n_seeds: int, seconds: float, is_virtual: bool, rows: Sequence[str]
) -> Iterator[dict[str, object]]:
    """Yield the selected `rows`, with the mean and the range of the accuracy over the seeds."""
    folder = folder / "unequal-data" / ("threads" if is_virtual else "processes")
    iid_mean = None
    with ExitStack() as cleanup:
        get_harness = cache(lambda: cleanup.enter_context(closing(Harness(False))))

        def measure(trial: Trial) -> Result:
            if trial.workload == "tail":
                cleanup.close()
                return measure_tail(trial, is_virtual)
            return measure_in_threads(trial) if is_virtual else get_harness().measure(trial)

        for name in (name for name in ROWS if name in rows):
            trials = [replace(ROWS[name], seconds=seconds, seed=seed) for seed in range(n_seeds)]
            results = [get_cached(folder, trial, measure) for trial in trials]
            percents = [100 * result["accuracy"] for result in results]
            mean = statistics.mean(percents)
            text = f"{mean:.1f}% ({min(percents):.1f} to {max(percents):.1f})"
            if name == "iid":
                iid_mean = mean
            elif iid_mean is not None and ROWS[name].workload == "fashion":
                text += f", {mean - iid_mean:+.2f}"
            yield _make_row(f"unequal-data: {name}", text, _count_corrected(results))


def run_fast(folder: Path, n_seeds: int) -> Iterator[dict[str, object]]:
    """Yield the accuracy and the steps with fast steps, in virtual time."""
    for (name, fields), suffix in itertools.product(_FAST_DATA.items(), _OWN_DATA):
        trial = replace(_FAST, own_data=_OWN_DATA[suffix], **fields)
        trials = [replace(trial, seed=_FIRST_FAST_SEED + index) for index in range(n_seeds)]
        results = [get_cached(folder / "virtual", each, emulate) for each in trials]
        accuracy = summarize([100 * result["accuracy"] for result in results], ".1f")
        text = f"{accuracy}, {results[0]['steps']:,} steps"
        yield _make_row(f"fast-unequal-data: {name}{suffix}", text, _count_corrected(results))


def measure_in_threads(trial: Trial) -> Result:
    """Run a trial on Fashion-MNIST in virtual time."""
    loops = [Loop(trial, rank) for rank in range(len(trial.slowdowns))]

    def train(loop: Loop) -> None:
        torch.set_flush_denormal(True)  # the moments of dead units would slow every step down
        jitter = random.Random(1000 * trial.seed + loop.rank)
        seconds = trial.step_seconds * trial.slowdowns[loop.rank]
        with ag.join(loop.model, loop.optimizer, reseed=False) as worker:
            while not worker.done:
                loop.backward(loop.model, 1)
                time.sleep(seconds * jitter.uniform(0.9, 1.1))
                loop.optimizer.step()

    options = {"until_time": trial.seconds, "own_data": trial.own_data, "keep_payloads": 0}
    with tempfile.TemporaryDirectory() as folder, _ignore_warnings():
        functions = [partial(train, loop) for loop in loops]
        served = serve_threads(Path(folder), functions, **options)
    return evaluate(trial.workload, loops[0].model) | {"corrected": _has_corrected(served)}


def measure_tail(trial: Trial, is_virtual: bool) -> Result:
    """Run the loops of `slow_tail`. The accuracy is that on the worse worker's classes."""
    with tempfile.TemporaryDirectory() as folder, _ignore_warnings():
        out = Path(folder, "run")
        if is_virtual:
            loops = [partial(slow_tail.train, rank, trial.seed) for rank in range(2)]
            served = serve_threads(out, loops, own_data=trial.own_data)
        else:
            options = {"out": out, "own_data": trial.own_data, "quiet": True}
            served = ag.launch(slow_tail.__file__, 2, [trial.seed, folder], **options)
        return {"accuracy": slow_tail.score(served), "corrected": _has_corrected(served)}


def _ignore_warnings() -> warnings.catch_warnings:
    return warnings.catch_warnings(action="ignore", category=AsgradWarning)


def _has_corrected(served: ag.serving.ServedRun) -> bool:
    return any(worker.own_data_rule for worker in served.workers)


def _count_corrected(results: Sequence[Result]) -> str:
    return f"corrected in {sum(result['corrected'] for result in results)} of {len(results)} runs"


def _make_row(job: str, text: str, note: str) -> dict[str, object]:
    return {"job": job, "asgrad": text, "plain": note, "ratio": None, "goal": None}
