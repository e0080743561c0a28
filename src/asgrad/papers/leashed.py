"""Bäckström, Papatriantafilou, Tsigas (IPDPS 2021): Leashed-SGD, Hogwild! and locks on threads."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._utils.system import cpu_count
from asgrad.errors import AsgradError
from asgrad.papers.metrics import CLEARLY, each
from asgrad.papers.thread_benchmarks import (
    Case,
    Run,
    Runs,
    Timed,
    by_threads,
    in_decades,
    run_case,
    speed,
)
from asgrad.papers.verdict import Verdict
from asgrad.problems import Perceptron, load
from asgrad.report.figures import line_styles

_SCHEMES = (
    "hogwild", "locked", "leashed", "leashed:max_retries=1", "leashed:max_retries=0",
)  # fmt: skip
_FREE = 0.8  # of the processors, below which others have the rest: then nothing can be judged
_START, _GOAL = math.log(10), 0.2  # the loss of who knows nothing, and one that all reach


def mnist_like(n_threads: int) -> Perceptron:
    """Return the paper's network, of 134 794 parameters, on digits enlarged to MNIST's 28 × 28.

    Each of the 8 × 8 pixels becomes 3 × 3, in a frame of two; a gradient is over 16 rows.
    """
    digits = load("digits")
    images = digits.features.toarray().reshape(-1, 8, 8).repeat(3, axis=1).repeat(3, axis=2)
    rows = np.pad(images, ((0, 0), (2, 2), (2, 2))).reshape(len(images), -1)
    return Perceptron(
        rows, digits.targets, hidden=(128, 128, 128), n_workers=n_threads, split="shared", batch=16
    )


@dataclass(frozen=True)
class LeashedThreads(Timed):
    """Real threads that share a network: throughput, loss by time, retries, delays, by threads.

    Parameters
    ----------
    seconds : float
        How long a run computes; the clock stands while its model is looked at.
    threads : tuple of int
    seeds : int
    stepsize : float
    looks : int
        How often the loss is evaluated.
    """

    seconds: float = 1.0
    threads: tuple[int, ...] = (1, 2, 4, 8)
    seeds: int = 3
    stepsize: float = 0.05
    looks: int = 8

    name: ClassVar[str] = "leashed"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"

    def cases(self, found: Runs) -> Iterator[Case]:
        """Yield every scheme in turn, and all of them again: who else computes disturbs all."""
        for seed in range(self.seeds):
            for threads in self.threads:
                for scheme in _SCHEMES:
                    yield Case(threads, scheme, "pure", self.stepsize, seed)

    @property
    def n_cases(self) -> int:
        """How many runs there are."""
        return self.seeds * len(self.threads) * len(_SCHEMES)

    def measure(self, case: Case, data: str) -> Iterator[dict[str, Any]]:
        """Run for a while, look at the loss, go on."""
        problem = mnist_like(case.threads)
        held = problem.packed(np.dtype(problem.dtype))  # once for all looks
        x, passed, n_steps = problem.x0, 0.0, 0
        for look in range(self.looks):
            run, told = run_case(
                problem, case, until_time=self.seconds / self.looks, x0=x,
                seed=case.seed * self.looks + look,
            )  # fmt: skip
            x, passed, n_steps = run.model, passed + told["time"], n_steps + told["steps"]
            yield {**told, "at": passed, "loss": problem.loss(x)}
        del held
        if n_steps == 0:
            raise AsgradError(
                f"leashed: {case.threads} threads ({case.scheme}) took no step in {self.seconds:g} "
                "s; give them more, as in leashed:seconds=1."
            )

    def judge(self, found: Runs) -> list[Verdict]:
        """Judge throughput, drops, and who learns faster; nothing, where others compute beside."""
        speeds = {name: self._by_threads(found, name, speed) for name in _SCHEMES}
        few, more = self.threads[0], self.threads[min(1, len(self.threads) - 1)]
        had = found.median(_processors, threads=more)
        is_free = had >= _FREE * min(more, cpu_count())
        gains = {name: speeds[name][more] / speeds[name][few] for name in ("hogwild", "leashed")}
        near = {n: speeds["hogwild"][n] / speeds["leashed"][n] for n in self.threads}
        slower = {n: speeds["leashed"][n] / speeds["locked"][n] for n in self.threads}
        drops = self._by_threads(found, "leashed:max_retries=0", _dropped)
        soon = {name: self._by_threads(found, name, _until_goal) for name in _SCHEMES[:3]}
        sooner = {
            n: min(soon["hogwild"][n], soon["locked"][n]) / soon["leashed"][n] for n in self.threads
        }
        return [
            Verdict(
                f"without locks {more} threads take clearly more steps a second than {few}",
                f"times as many: {each(gains)}; {more} threads had {had:.2f} of "
                f"{cpu_count()} processors",
                f"{CLEARLY:g} times as many",
                by_time=min(gains.values()) >= CLEARLY if is_free and few < more else None,
            ),
            Verdict(
                "consistent reads cost little: Leashed takes nearly as many steps as Hogwild!",
                f"Hogwild!'s steps a second over Leashed's: {by_threads(near)}",
                f"at most 1.1 with {more} threads",
                by_time=near[more] <= 1.1 if is_free else None,
            ),
            Verdict(
                "locks cost throughput",
                f"Leashed's steps a second over those under a lock: {by_threads(slower)}",
                f"at least {CLEARLY:g} with some number of threads",
                by_time=max(slower.values()) >= CLEARLY if is_free else None,
            ),
            Verdict(
                "where a gradient has one attempt, a fifth or more are dropped",
                f"share dropped: {by_threads(drops)}",
                "a fifth with some number of threads",
                by_time=max(drops.values()) >= 0.2 if is_free else None,
            ),
            Verdict(
                "Leashed learns at least as fast as Hogwild! and as threads with locks",
                f"seconds until the loss is {_GOAL:g}, the faster of those two over Leashed: "
                f"{by_threads(sooner)}",
                f"at least {1 / CLEARLY:g} with every number of threads",
                by_time=min(sooner.values()) >= 1 / CLEARLY
                if is_free and not np.isnan(list(sooner.values())).any()
                else None,
            ),
        ]

    def draw(self, found: Runs) -> Any:
        """Return what changes with the number of threads, and the loss by time."""
        from matplotlib.figure import Figure

        figure = Figure(figsize=(9.5, 6.0), layout="constrained")
        panels = figure.subplots(2, 3)
        styles = line_styles(list(_SCHEMES))
        measures = {"steps a second": speed, "mean delay": _delay, "failures a gradient": _failed}
        for axes, (words, measure) in zip(panels[0], measures.items(), strict=True):
            for scheme in _SCHEMES:
                numbers = self._by_threads(found, scheme, measure).values()
                axes.plot(self.threads, numbers, marker=".", **styles[scheme])
            axes.set(xlabel="threads", ylabel=words, xscale="log", ylim=(0, None))
            axes.set_xticks(self.threads, self.threads)
            axes.minorticks_off()
        for axes, threads in zip(panels[1], self.threads[-3:], strict=False):
            for scheme in _SCHEMES:
                runs = found.of(threads=threads, scheme=scheme)
                curve = np.median([[run["at"], run["loss"]] for run in runs], axis=0)
                axes.plot(*curve, label=scheme, **styles[scheme])
            axes.set(xlabel=f"time (s), {threads} threads", ylabel="loss")
            in_decades(axes, "y")
        for axes in panels.flat:
            axes.grid(alpha=0.25)
        lines = panels[1, 0].get_legend_handles_labels()
        figure.legend(*lines, loc="outside lower center", ncols=len(_SCHEMES), fontsize=9)
        return figure

    def _by_threads(
        self, found: Runs, scheme: str, measure: Callable[[Run], float]
    ) -> dict[int, float]:
        """Return the median over the seeds for each number of threads."""
        return {n: found.median(measure, threads=n, scheme=scheme) for n in self.threads}


def _processors(run: Run) -> float:
    """Return how many processors the threads had."""
    return float(np.average(run["processors"], weights=run["time"]))


def _delay(run: Run) -> float:
    """Return the mean delay of the gradients that were used."""
    return float(np.average(run["delay"], weights=run["steps"]))


def _failed(run: Run) -> float:
    """Return how often a gradient came too late to be published, on average."""
    return float(run["retries"].sum() / run["gradients"].sum())


def _dropped(run: Run) -> float:
    """Return the share of the gradients that was dropped."""
    return float(run["dropped"].sum() / run["gradients"].sum())


def _until_goal(run: Run) -> float:
    """Return the seconds until the loss is at the goal, on straight lines of its logarithm."""
    low = int(np.argmax(run["loss"] <= _GOAL))
    if not run["loss"][low] <= _GOAL:
        return math.inf
    at, loss = (np.concatenate([[first], run[n]]) for n, first in (("at", 0.0), ("loss", _START)))
    share = np.log(loss[low] / _GOAL) / np.log(loss[low] / loss[low + 1])
    return float(at[low] + share * (at[low + 1] - at[low]))
