"""Why a method is recommended: plain sentences with the numbers."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np

from asgrad._runs.keys import BASELINE
from asgrad.experiments.advice.prediction import StepComplexity
from asgrad.experiments.advice.ranking import Choice
from asgrad.gossip.base import Gossip, network_of
from asgrad.recipes import parse_recipe
from asgrad.trace import Trace

_EQUAL = 1.2  # times the fastest worker: who is no slower is as fast
_ALIKE = 0.8  # of an equal share of the steps


def explain(
    best: Choice, ranking: Sequence[Choice], speeds: np.ndarray, leaves: np.ndarray,
    margin: float, differ: bool, called: Callable[[int], str],
) -> tuple[str, ...]:  # fmt: skip
    """Return why `best` is recommended.

    `speeds` are seconds a gradient of every worker while it is there, `leaves` when it goes for
    good, or infinity; `differ` says whether their data do, `called` what a worker is called.
    """
    base = next(choice for choice in ranking if choice.recipe == BASELINE)
    found = [_against_the_baseline(best, ranking, base, margin)]
    if speeds.size > 1:
        found.append(_about_the_workers(best, base, speeds, called))
    if np.isfinite(leaves).any():
        found.append(_about_the_gone(leaves, called))
    if differ:
        found.append(_about_the_data(best, called))
    return tuple(found)


def explain_decentralized(
    best: Choice, base: Choice, trace: Trace, demand: StepComplexity | None, differ: bool
) -> tuple[str, ...]:
    """Return what is to be said of `best`, which needs no server; `trace` is one of its runs."""
    ratio = base.time / best.time
    server = f"A server would take {_seconds(base.time)} with synchronous SGD"
    if math.isinf(ratio):
        found = ["A server would take far longer with synchronous SGD."]
    elif 1 / _EQUAL < ratio < _EQUAL:
        found = [f"{server}, about as long."]
    elif ratio > 1:
        found = [f"{server}, {ratio:.1f} times as long."]
    else:
        found = [f"{server}, and be {1 / ratio:.1f} times as fast."]
    method = parse_recipe("advise", best.recipe).method
    assert isinstance(method, Gossip)
    if demand is not None:
        n_workers, summary = trace.n_workers, trace.summary
        rounds = best.time * summary.n_applied / (n_workers * summary.end_time)
        diameter = network_of(method, n_workers).diameter
        found.append(
            f"{best.recipe} takes about {rounds:.0f} rounds, with a gradient of each worker. The "
            f"lower bound on this graph, of diameter {diameter}, is of the order of "
            f"{demand.least_rounds(diameter, n_workers):.0f}, for the hardest f."
        )
    if differ:
        found.append(
            f"The workers' data differ, for which {best.recipe} does not correct: enough for this "
            "target, maybe not for a lower."
            if method.strays_by_steps
            else f"The workers' data differ, and {best.recipe} corrects for that."
        )
    return tuple(found)


def _against_the_baseline(
    best: Choice, ranking: Sequence[Choice], base: Choice, margin: float
) -> str:
    """Compare what is recommended with synchronous SGD, or that with the fastest."""
    if len(ranking) == 1:
        return "With one worker every method is plain SGD."
    if best is not base:
        if math.isinf(base.time):
            return f"{best.recipe} takes {_seconds(best.time)}, synchronous SGD far longer."
        return (
            f"{best.recipe} takes {_seconds(best.time)}, synchronous SGD {_seconds(base.time)}: "
            f"{base.time / best.time:.1f} times as long."
        )
    first = ranking[0]
    if first is base:
        return f"Nothing is faster than plain synchronous SGD, which takes {_seconds(base.time)}."
    return (
        f"Plain synchronous SGD takes {_seconds(base.time)}, the fastest, {first.recipe}, "
        f"{_seconds(first.time)}: less than {margin:.0%} apart, which is not worth asynchrony."
    )


def _about_the_workers(
    best: Choice, base: Choice, speeds: np.ndarray, called: Callable[[int], str]
) -> str:
    """Say how unequal the workers are, and what waiting for them costs."""
    slow, fast = int(np.argmax(speeds)), int(np.argmin(speeds))
    idle = f"with synchronous SGD workers stand idle {base.idle:.0%} of their time"
    if speeds[slow] < _EQUAL * speeds[fast]:
        return f"All workers are about as fast on average; {idle}."
    also = "" if best is base else f", with {best.recipe} {best.idle:.0%}"
    return (
        f"Worker {called(slow)} takes {speeds[slow] / speeds[fast]:.3g} times as long as worker "
        f"{called(fast)}; {idle}{also}."
    )


def _about_the_gone(leaves: np.ndarray, called: Callable[[int], str]) -> str:
    """Say who goes for good while the target is on its way."""
    first, others = int(np.argmin(leaves)), int(np.isfinite(leaves).sum()) - 1
    more = f", and so {'do' if others > 1 else 'does'} {others} more later" if others else ""
    return f"Worker {called(first)} goes for good after {_seconds(float(leaves[first]))}{more}."


def _about_the_data(best: Choice, called: Callable[[int], str]) -> str:
    """Say whether all data count alike with what is recommended."""
    if best.heard > _ALIKE:
        return f"The workers' data differ, and with {best.recipe} they all count alike."
    return (
        f"The workers' data differ, and with {best.recipe} those of worker "
        f"{called(best.least_heard)} count {best.heard:.0%} of an equal share: enough for this "
        "target, maybe not for a lower."
    )


def _seconds(value: float) -> str:
    """Return a time in words."""
    return f"{value:.3g} s" if value < 1000 else f"{value:.0f} s"
