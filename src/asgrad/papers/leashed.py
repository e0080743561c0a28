"""Thread benchmark for Leashed-SGD (Bäckström, Walulya, Papatriantafilou, Tsigas; IPDPS 2021)."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad._display.styles import line_styles
from asgrad._utils.system import cpu_count
from asgrad.errors import AsgradError
from asgrad.papers.harness.final_values import MIN_FACTOR
from asgrad.papers.harness.multi_run import RunMetrics
from asgrad.papers.harness.real_threads import (
    ThreadCase,
    ThreadExperiment,
    ThreadRuns,
    by_threads,
    run_case,
    set_log_scale,
    speed,
)
from asgrad.papers.verdict import Verdict, make_measurements, make_verdict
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
    seeds: int = 3
    stepsize: float = 0.05
    looks: int = 8

    name: ClassVar[str] = "leashed"
    reference: ClassVar[str] = "Leashed-SGD, IPDPS 2021"
    note: ClassVar[str] = (
        "the paper was not read; the claims are ours, and the drop rate of 20% was measured with "
        "the authors' code"
    )

    def cases(self, found: ThreadRuns) -> Iterator[ThreadCase]:
        """Yield the configurations, interleaved so that background load affects all schemes."""
        for seed in range(self.seeds):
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
        speeds = {name: self._by_threads(found, name, speed) for name in _SCHEMES}
        few, more = self.threads[0], self.threads[min(1, len(self.threads) - 1)]
        n_used = found.median(_mean_processors, threads=more)
        is_idle = n_used >= _MIN_CPU_SHARE * min(more, cpu_count())
        speedups = {name: speeds[name][more] / speeds[name][few] for name in ("hogwild", "leashed")}
        read_cost = {n: speeds["hogwild"][n] / speeds["leashed"][n] for n in self.threads}
        lock_cost = {n: speeds["leashed"][n] / speeds["locked"][n] for n in self.threads}
        drops = self._by_threads(found, "leashed:max_retries=0", _drop_rate)
        times = {name: self._by_threads(found, name, _time_to_target) for name in _SCHEMES[:3]}
        leads = {
            n: min(times["hogwild"][n], times["locked"][n]) / times["leashed"][n]
            for n in self.threads
        }
        return [
            make_verdict(
                f"without locks, {more} threads are faster than {few}",
                make_measurements("speedup, hogwild", speedups["hogwild"])
                + make_measurements("speedup, leashed", speedups["leashed"])
                + make_measurements(f"processors used, of {cpu_count()}", n_used),
                f"the throughput is at least {MIN_FACTOR:g} times as high",
                by_time=min(speedups.values()) >= MIN_FACTOR if is_idle and few < more else None,
            ),
            make_verdict(
                "consistent reads cost little",
                make_measurements("throughput, hogwild / leashed", by_threads(read_cost)),
                f"the ratio is at most 1.1 with {more} threads",
                by_time=read_cost[more] <= 1.1 if is_idle else None,
            ),
            make_verdict(
                "locks reduce throughput",
                make_measurements("throughput, leashed / locked", by_threads(lock_cost)),
                f"the ratio is at least {MIN_FACTOR:g} for some thread count",
                by_time=max(lock_cost.values()) >= MIN_FACTOR if is_idle else None,
            ),
            make_verdict(
                "without retries, at least 20% are dropped, as with the authors' code",
                make_measurements("fraction dropped", by_threads(drops)),
                "the fraction of dropped gradients is at least 0.2 for some thread count",
                by_time=max(drops.values()) >= 0.2 if is_idle else None,
            ),
            make_verdict(
                "Leashed-SGD converges at least as fast",
                make_measurements(
                    f"time to loss {_TARGET_LOSS:g}, best other / leashed", by_threads(leads)
                ),
                f"the ratio is at least {1 / MIN_FACTOR:g} for every thread count, against the "
                "faster of hogwild and locked",
                by_time=min(leads.values()) >= 1 / MIN_FACTOR
                if is_idle and not np.isnan(list(leads.values())).any()
                else None,
            ),
        ]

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
                axes.plot(self.threads, values, marker=".", **styles[scheme])
            axes.set(xlabel="threads", ylabel=label, xscale="log", ylim=(0, None))
            axes.set_xticks(self.threads, self.threads)
            axes.minorticks_off()
        for axes, threads in zip(panels[1], self.threads[-3:], strict=False):
            for scheme in _SCHEMES:
                runs = found.of(threads=threads, scheme=scheme)
                curve = np.median([[run["at"], run["loss"]] for run in runs], axis=0)
                axes.plot(*curve, label=scheme, **styles[scheme])
            axes.set(xlabel=f"time (s), {threads} threads", ylabel="loss")
            set_log_scale(axes, "y")
        for axes in panels.flat:
            axes.grid(alpha=0.25)
        lines = panels[1, 0].get_legend_handles_labels()
        figure.legend(*lines, loc="outside lower center", ncols=len(_SCHEMES), fontsize=9)
        return figure

    def _by_threads(
        self, runs: ThreadRuns, scheme: str, measure: Callable[[RunMetrics], float]
    ) -> dict[int, float]:
        """Return the median over the seeds for each number of threads."""
        return {n: runs.median(measure, threads=n, scheme=scheme) for n in self.threads}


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
    index = int(np.argmax(run["loss"] <= _TARGET_LOSS))
    if not run["loss"][index] <= _TARGET_LOSS:
        return math.inf
    times, loss = np.append(0.0, run["at"]), np.append(_INITIAL_LOSS, run["loss"])
    fraction = np.log(loss[index] / _TARGET_LOSS) / np.log(loss[index] / loss[index + 1])
    return float(times[index] + fraction * (times[index + 1] - times[index]))
