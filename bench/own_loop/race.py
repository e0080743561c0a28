"""The speed-up of each system over one tuned worker, at equal final test loss."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from asgrad.experiments import Speedup
from asgrad.experiments.statistics import interval_rank
from bench.own_loop.harness import Harness
from bench.own_loop.trial import Result, Trial, get_cached
from bench.own_loop.tuning import TUNED, Tuner
from bench.own_loop.virtual import emulate

_UNSTEADY = Trial("text", slowdowns=(1, 1, 1, 1), unsteady=True)
SCENARIOS = {
    "transformer": (Trial("text"), 1.8),
    "mlp": (Trial("fashion"), 2.1),
    "transformer-slow-link": (Trial("text", megabits=20), 1.7),
    "mlp-slow-link": (Trial("fashion", megabits=20), 1.7),
    "equal-workers": (Trial("text", slowdowns=(1, 1, 1, 1)), 2.6),
    "lora": (Trial("lora"), 1.5),
    "fast-transformer-10": (Trial("text", gigabits=10), 1.5),
    "fast-transformer-1": (Trial("text", gigabits=1), 1.2),
    "fast-mlp-10": (Trial("fashion", gigabits=10), 1.5),
    "fast-mlp-1": (Trial("fashion", gigabits=1), 1.2),
    "unsteady-transformer": (_UNSTEADY, None),
    "unsteady-mlp": (replace(_UNSTEADY, workload="fashion"), None),
    "unsteady-fast-transformer": (replace(_UNSTEADY, gigabits=10), None),
    "unsteady-fast-mlp": (replace(_UNSTEADY, workload="fashion", gigabits=10), None),
}
"""The setting of each scenario, and the goal for asgrad's speed-up."""
SYSTEMS = ("asgrad", "ddp", "plain-ddp", "torchft")


@dataclass(frozen=True)
class Options:
    """Which runs of a scenario to make, and how."""

    cache: Path
    n_seeds: int
    seconds: float
    """The length of a run."""
    is_virtual: bool
    systems: Sequence[str]
    retunes: bool


def list_systems(scenario: str, seconds: float) -> dict[str, Trial]:
    """Return the tuned settings of each system that takes part in a scenario."""
    trial = replace(SCENARIOS[scenario][0], seconds=seconds)
    return {
        name: replace(trial, system=name.removeprefix("plain-"), **fields)
        for name, fields in TUNED[scenario].items()
    }


def summarize(ratios: Sequence[float]) -> Speedup:
    """Return the median with the sign test's 95% interval, or the range below six seeds."""
    ordered, k = sorted(ratios), max(interval_rank(len(ratios)), 1)
    return Speedup(statistics.median(ordered), "", (ordered[k - 1], ordered[-k]))


def describe(trial: Trial) -> str:
    """Return the tuned settings."""
    text = f"lr {trial.lr:g}"
    if trial.system == "ddp" and (trial.megabits or trial.gigabits):
        text += f", {trial.compression or 'fp32'}, accumulation {trial.local_steps}"
    if trial.system == "torchft":
        text += f", {trial.local_steps} steps, outer {trial.outer_lr:g}/{trial.momentum:g}"
    return text


def compare(tuner: Tuner, trial: Trial, results: Sequence[Result]) -> Speedup:
    """Return the speed-up over one worker of `results`, which are those of seeds 0, 1, ..."""
    return summarize([
        tuner.find_time_alone(trial.workload, seed, result["loss"], trial.seconds)
        / result["seconds"]
        for seed, result in enumerate(results)
    ])  # fmt: skip


def _measure(trials: Sequence[Trial], folder: Path) -> list[Result]:
    """Return the results of one system's trials. Its processes start only if one is not cached."""
    is_asgrad = trials[0].system == "asgrad"
    with ExitStack() as cleanup:

        @cache
        def get_harness() -> Harness:
            harness = Harness(remote=is_asgrad and trials[0].megabits > 0, has_ray=is_asgrad)
            return cleanup.enter_context(closing(harness))

        return [get_cached(folder, trial, lambda t: get_harness().measure(t)) for trial in trials]


def describe_results(results: Sequence[Result]) -> str:
    """Return the share of the possible steps in real runs, or the rounds in virtual ones."""
    if shares := [result["share"] for result in results if "share" in result]:
        return f"{min(shares):.1%} to {max(shares):.1%} of the steps"
    if "round_steps" not in results[0]:
        return ""
    steps, delay = (statistics.mean(r[k] for r in results) for k in ("round_steps", "delay_steps"))
    return f"{steps:.1f} steps per round, delay {delay:.1f}"


def run(scenario: str, options: Options) -> Iterator[dict[str, object]]:
    """Run each selected system on seeds that tuning did not use, and yield one row for it."""
    tuner = Tuner(options.cache / "virtual", options.retunes)
    for name, tuned in list_systems(scenario, options.seconds).items():
        if name not in options.systems:
            continue
        best = tuner.tune(tuned) if options.retunes else tuned
        trials = [replace(best, seed=seed) for seed in range(options.n_seeds)]
        if options.is_virtual or best.gigabits or best.unsteady:
            results = [get_cached(options.cache / "virtual", trial, emulate) for trial in trials]
        else:
            results = _measure(trials, options.cache / "real")
        speedup = compare(tuner, best, results)
        yield {
            "job": f"{scenario}: {name} ({describe(best)})",
            "asgrad": str(speedup),
            "plain": describe_results(results),
            "ratio": speedup.value,
            "goal": SCENARIOS[scenario][1] if name == "asgrad" else None,
        }


def run_once(scenario: str, seconds: float) -> Iterator[dict[str, object]]:
    """Yield the share of the possible steps in one run of asgrad, which is not cached."""
    trial = list_systems(scenario, seconds)["asgrad"]
    with closing(Harness(remote=trial.megabits > 0)) as harness:
        result = harness.measure(trial)
    yield {
        "job": f"{scenario}: loss {result['loss']:.4f} after {result['seconds']:.1f} s and "
        f"{result['rounds']} rounds",
        "asgrad": f"steps taken {result['share']:.1%}, received {result['received']:.1%}",
        "plain": f"{result['overruns']} steps overran",
        "ratio": None,
        "goal": None,
    }
