"""Thread benchmark for Leashed-SGD (Bäckström, Walulya, Papatriantafilou, Tsigas; IPDPS 2021)."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad._base.system import cpu_count
from asgrad._display.styles import line_styles
from asgrad.errors import AsgradError, pluralize
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.harness.curve_figure import plot_seeds
from asgrad.experiments.papers.harness.multi_run import RunMetrics
from asgrad.experiments.papers.harness.real_threads import (
    ThreadCase,
    ThreadExperiment,
    ThreadRuns,
    run_case,
    set_log_scale,
    speed,
)
from asgrad.experiments.papers.verdict import (
    MIN_FACTOR,
    OURS,
    Verdict,
    check,
    judge,
    make_measurements,
)
from asgrad.experiments.statistics import interpolate_crossing
from asgrad.problems import Perceptron, load

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_SCHEMES = ("hogwild", "locked", "leashed", "leashed:max_retries=1", "leashed:max_retries=0")
_MIN_CPU_SHARE = 0.8  # below this, other processes compete for the CPU and timings are inconclusive
_INITIAL_LOSS = math.log(10)  # uniform prediction over ten classes
_TARGET_LOSS = 0.2  # reached by every scheme


def mnist_like(n_threads: int) -> Perceptron:
    """Return the authors' perceptron (134,794 parameters) on digits upscaled to MNIST's 28 × 28.

    Each of the 8 × 8 pixels becomes a 3 × 3 block, with two pixels of padding. The batch size is
    16.

    Parameters
    ----------
    n_threads : int
        Number of workers, all of which share the data.
    """
    digits = load("digits")
    images = digits.features.toarray().reshape(-1, 8, 8).repeat(3, axis=1).repeat(3, axis=2)
    rows = np.pad(images, ((0, 0), (2, 2), (2, 2))).reshape(len(images), -1)
    return Perceptron(
        rows, digits.targets, hidden=(128, 128, 128), n_workers=n_threads, split="shared", batch=16
    )


@dataclass(frozen=True)
class LeashedThreads(ThreadExperiment):
    """Throughput, delays and loss of Leashed-SGD, Hogwild! and locking on real threads.

    Parameters
    ----------
    seconds : float
        Training time per run, excluding evaluation.
    threads : tuple of int
        Thread counts.
    seeds : int
        Number of seeds.
    stepsize : float
        Stepsize of all runs.
    looks : int
        Number of loss evaluations per run.
    """

    seconds: float = 1.0
    threads: tuple[int, ...] = (1, 2, 4, 8)
    seeds: int = 9
    stepsize: float = 0.05
    looks: int = 8

    name: ClassVar[str] = "leashed"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"
    based_on: ClassVar[str] = "code"
    note: ClassVar[str] = (
        "based on code, not the paper; the claims are ours, and the drop rate of 20% was measured "
        "with the authors' code"
    )
    _setting: ClassVar[str] = (
        "Real threads train a shared perceptron on enlarged digits for {seconds:g} s, with "
        "Leashed-SGD, Hogwild! or a lock."
    )
    _panels: ClassVar[str] = (
        "Top: throughput, delay and retries by number of threads. Bottom: loss by wall-clock "
        "time, with one panel per number of threads."
    )

    def cases(self, found: ThreadRuns) -> Iterator[ThreadCase]:
        """Yield the configurations, interleaved so that background load affects all schemes."""
        for seed in self.seed_range(self.seeds):
            for threads in self.threads:
                for scheme in _SCHEMES:
                    yield ThreadCase(threads, scheme, "pure", self.stepsize, seed)

    @property
    def n_cases(self) -> int:
        """Number of runs: one per seed, thread count and shared-memory scheme."""
        return self.seeds * len(self.threads) * len(_SCHEMES)

    def measure(self, case: ThreadCase, data: str) -> Iterator[dict[str, Any]]:
        """Train with the settings `case` in segments; yield the statistics and loss after each.

        The experiment makes its own dataset, so `data` is ignored.
        """
        problem = mnist_like(case.threads)
        # keeps the packed data cached across segments
        packed = problem.packed(np.dtype(problem.dtype))
        x, elapsed, n_steps = problem.x0, 0.0, 0
        for segment in range(self.looks):
            seconds, seed = self.seconds / self.looks, case.seed * self.looks + segment
            run, stats = run_case(problem, case, until_time=seconds, x0=x, seed=seed)
            x, elapsed, n_steps = run.model, elapsed + stats["time"], n_steps + stats["steps"]
            yield {**stats, "at": elapsed, "loss": problem.loss(x)}
        del packed
        if n_steps == 0:
            raise AsgradError(
                f"leashed: {case.threads} threads ({case.scheme}) took no step in "
                f"{self.seconds:g} s; increase the run time, for example with "
                "leashed:seconds=1."
            )

    def judge(self, found: ThreadRuns) -> list[Verdict]:
        """Check throughput, drop rate and time to target; inconclusive if the CPU was shared."""
        hogwild, locked, leashed = (self._by_threads(found, name, speed) for name in _SCHEMES[:3])
        few, more = self.threads[0], self.threads[min(1, len(self.threads) - 1)]
        n_used = found.median(_mean_processors, threads=more)
        is_idle = n_used >= _MIN_CPU_SHARE * min(more, cpu_count())
        case, rule = pluralize(more, "thread"), "wall-clock time, paired by seed"
        speedups = []
        for name, speeds in (("hogwild", hogwild), ("leashed", leashed)):
            speedups += check(
                f"speedup, {name}", {case: Estimate.from_ratios(speeds[more], speeds[few])},
                at_least=MIN_FACTOR, axis="time", valid=is_idle and few < more,
            )  # fmt: skip
        drops = self._by_threads(found, "leashed:max_retries=0", _drop_rate)
        *others, own = (self._by_threads(found, name, _time_to_target) for name in _SCHEMES[:3])

        def get_lead(n: int) -> Estimate:
            # The faster scheme of each seed would profit from the noise of two runs.
            best = min((times[n] for times in others), key=lambda times: float(np.median(times)))
            return Estimate.from_times(best, own[n], self.seconds, self.seconds)

        def judge_threads(
            claim: str, quantity: str, measure: Callable[[int], Estimate], **limits: Any
        ) -> Verdict:
            counts = [n for n in self.threads if n > 1]  # a single thread never contends
            estimates = {pluralize(n, "thread"): measure(n) for n in counts or self.threads}
            valid = is_idle and bool(counts)
            checks = check(quantity, estimates, axis="time", valid=valid, **limits)
            return judge(claim, checks, rule, source=OURS)

        return [
            judge(
                f"without locks, {more} threads are faster than {few}", speedups, rule, source=OURS,
                context=make_measurements(f"processors used, of {cpu_count()}", {case: n_used}),
            ),
            judge_threads(
                "consistent reads cost little", "throughput, hogwild / leashed",
                lambda n: Estimate.from_ratios(hogwild[n], leashed[n]), at_most=1.1,
            ),
            judge_threads(
                "locks reduce throughput", "throughput, leashed / locked",
                lambda n: Estimate.from_ratios(leashed[n], locked[n]), at_least=MIN_FACTOR,
            ),
            judge_threads(
                "without retries, at least 20% are dropped, as with the authors' code",
                "fraction dropped", lambda n: Estimate.from_seeds(drops[n]), at_least=0.2,
            ),
            judge_threads(
                "Leashed-SGD converges at least as fast",
                f"time to loss {_TARGET_LOSS:g}, best other / leashed", get_lead,
                at_least=1 / MIN_FACTOR,
            ),
        ]  # fmt: skip

    def draw(self, found: ThreadRuns) -> Figure:
        """Return a figure of throughput, delay and retries by thread count, and of loss by time."""
        from asgrad._display.paper_figure import PaperFigure

        figure = PaperFigure(figsize=(9.5, 6.0), layout="constrained")
        panels = figure.subplots(2, 3)
        styles = line_styles(list(_SCHEMES))
        measures = {
            "steps per second": speed,
            "mean delay": _mean_delay,
            "retries per gradient": _retry_rate,
        }
        for axes, (label, measure) in zip(panels[0], measures.items(), strict=True):
            for scheme in _SCHEMES:
                values = self._by_threads(found, scheme, measure).values()
                plot_seeds(
                    axes, self.threads, np.transpose(list(values)), marker=".", **styles[scheme]
                )
            axes.set(xlabel="threads", ylabel=label, xscale="log", ylim=(0, None))
            axes.set_xticks(self.threads, self.threads)
            axes.minorticks_off()
        for axes, threads in zip(panels[1], self.threads[-3:], strict=False):
            for scheme in _SCHEMES:
                runs = found.of(threads=threads, scheme=scheme)
                times = np.median([run["at"] for run in runs], axis=0)
                plot_seeds(
                    axes, times, [run["loss"] for run in runs], label=scheme, **styles[scheme]
                )
            axes.set(xlabel=f"time (s), {threads} threads", ylabel="loss")
            set_log_scale(axes, "y")
        for axes in panels.flat:
            axes.grid(alpha=0.25)
        lines = panels[1, 0].get_legend_handles_labels()
        figure.legend(*lines, loc="outside lower center", ncols=len(_SCHEMES), fontsize=9)
        return figure

    def _by_threads(
        self, runs: ThreadRuns, scheme: str, measure: Callable[[RunMetrics], float]
    ) -> dict[int, np.ndarray]:
        """Return the values of all seeds for each number of threads."""
        return {
            n: np.array([measure(run) for run in runs.of(threads=n, scheme=scheme)])
            for n in self.threads
        }


def _mean_processors(run: RunMetrics) -> float:
    """Return the mean number of processors that the threads used."""
    return float(np.average(run["processors"], weights=run["time"]))


def _mean_delay(run: RunMetrics) -> float:
    """Return the mean delay of the applied gradients."""
    return float(np.average(run["delay"], weights=run["steps"]))


def _retry_rate(run: RunMetrics) -> float:
    """Return the mean number of failed compare-and-swap attempts per gradient."""
    return float(run["retries"].sum() / run["gradients"].sum())


def _drop_rate(run: RunMetrics) -> float:
    """Return the fraction of gradients that were dropped."""
    return float(run["dropped"].sum() / run["gradients"].sum())


def _time_to_target(run: RunMetrics) -> float:
    """Return the seconds until the target loss, interpolated linearly in the log of the loss."""
    curve = np.log(np.append(_INITIAL_LOSS, run["loss"]))
    return interpolate_crossing(curve, np.append(0.0, run["at"]), math.log(_TARGET_LOSS))
