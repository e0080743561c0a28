"""The speed-up over minibatch SGD by the number of workers (arXiv 2206.08307)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.engine.simulation import simulate
from asgrad.errors import check_integer
from asgrad.experiments.papers import koloskova
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.exact_rates import _make_quadratic, _tune_time
from asgrad.experiments.papers.harness.multi_run import MeasuredRuns, MultiRunExperiment
from asgrad.experiments.papers.harness.power_laws import PowerLaw
from asgrad.experiments.papers.verdict import OURS, PAPER, Verdict, check, judge, make_measurements
from asgrad.times import Fixed

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_NOISES = {"without noise": 0.0, "with noise": 0.05}  # of a minibatch, whatever its size
_SOURCES = {"shrink": PAPER, "drop": PAPER, "scale": OURS}
_EQUAL = "equal"  # no delay exceeds τ_C, so one curve serves all rules
_LABELS = {_EQUAL: "equal workers"} | {rule: f"one fast worker, stale={rule}" for rule in _SOURCES}
_FAST_SECONDS = 0.333  # not 1/3, so that rounding does not decide the order of arrivals
_ROUNDS = 400
_MAX_DROPPING = 32  # workers; with noise, stale=drop needs of the order of n² steps
_MIN_EXPONENT = -0.25
_RULE = "exponent of the speed-up over the last doubling of the workers, at the best stepsizes"


@dataclass(frozen=True)
class SpeedupCurve:
    """One stepsize rule at one level of noise. The column "time" holds the number of workers."""

    rule: str
    noise: str


SpeedupRuns = MeasuredRuns[SpeedupCurve]


@dataclass(frozen=True)
class KoloskovaWorkers(MultiRunExperiment[SpeedupCurve]):
    """Speed-up of delay-adaptive over minibatch SGD, by the number of workers.

    The workers are equal, or one is three times as fast. The quadratic and the tuning are those of
    `KoloskovaProfiles`. The noise of a gradient is 0 or 0.05 √n, so a minibatch has the same
    variance for every number n of workers. Nothing is random.

    Parameters
    ----------
    workers : int
        The number of workers doubles from 4 up to this limit, which is between 8 and 256. With
        noise and a fast worker, `stale=drop` stops at 32.
    """

    workers: int = 128

    name: ClassVar[str] = "koloskova-workers"
    reference: ClassVar[str] = koloskova.PAPER
    case_type: ClassVar[type] = SpeedupCurve
    note: ClassVar[str] = (
        "the exponent is that of the speed-up over the last doubling of the workers: 0 if it stays "
        f"constant, and -1 if it halves. The threshold of {_MIN_EXPONENT} is ours, and was set "
        "after a trial run of these settings"
    )
    _setting: ClassVar[str] = (
        "Up to {workers} workers, all equal or one three times as fast, minimize a quadratic, and "
        "the time until the expected error stays below a target is computed exactly."
    )
    _panels: ClassVar[str] = (
        "Each point compares tuned stepsizes. Below the gray line, minibatch SGD is faster. With "
        "equal workers, the three rules coincide."
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        # More workers would need stepsizes below the tuning grid.
        check_integer(type(self).__name__, "workers", self.workers, minimum=8, maximum=256)

    def cases(self, found: SpeedupRuns) -> Iterator[SpeedupCurve]:
        """Yield every curve, whatever is in `found`."""
        return (SpeedupCurve(*pair) for pair in product(_LABELS, _NOISES))

    @property
    def n_cases(self) -> int:
        """Number of curves."""
        return len(_LABELS) * len(_NOISES)

    def measure(self, case: SpeedupCurve, data: str) -> Iterator[dict[str, Any]]:
        """Yield the speed-up of `case` by the number of workers; `data` is unused."""
        noise, is_equal = _NOISES[case.noise], case.rule == _EQUAL
        recipe = "pure+koloskova" if is_equal else f"pure+koloskova:{case.rule}"
        is_slow = case.rule == "drop" and noise > 0
        limit = min(self.workers, _MAX_DROPPING) if is_slow else self.workers
        for n in (2**k for k in range(2, int(limit).bit_length())):
            problem = _make_quadratic(n, noise * n**0.5)
            times = Fixed((1.0 if is_equal else _FAST_SECONDS,) + (1.0,) * (n - 1))
            lengths = {"sync": _ROUNDS, recipe: _ROUNDS * n * (n // 4 if is_slow else 1)}
            minibatch, asynchronous = (
                _tune_time(simulate(method, times, n_workers=n, steps=steps), problem)
                for method, steps in lengths.items()
            )
            yield {"time": float(n), "speedup": minibatch / asynchronous}

    def judge(self, found: SpeedupRuns) -> list[Verdict]:
        """Check for each rule that all its curves in `found` level off."""
        return [_judge_rule(found, rule) for rule in _SOURCES]

    def draw(self, found: SpeedupRuns) -> Figure:
        """Return the speed-ups in the runs `found` by the number of workers."""
        from asgrad._display.paper_figure import PaperFigure

        figure = PaperFigure(figsize=(9.0, 4.0), layout="constrained")
        for axes, noise in zip(figure.subplots(1, 2, sharey=True), _NOISES, strict=True):
            for (rule, label), style in zip(
                _LABELS.items(), ("k.:", "o-", "x-", "+-"), strict=True
            ):
                run = found.measured[SpeedupCurve(rule, noise)]
                axes.loglog(run["time"], run["speedup"], style, base=2, label=label)
            axes.axhline(1, color="gray", linewidth=1)
            axes.set(title=noise, xlabel="workers")
            axes.xaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_major_formatter("{x:g}")
        figure.axes[0].set_ylabel("speed-up over minibatch SGD")
        figure.axes[1].legend(fontsize=9)
        return figure


def _judge_rule(found: SpeedupRuns, rule: str) -> Verdict:
    """Return the verdict on `koloskova:rule`. Its worst curve decides."""
    exponents, last = {}, {}
    for curve, noise in product((_EQUAL, rule), _NOISES):
        run = found.measured[SpeedupCurve(curve, noise)]
        name = f"{_LABELS[curve]}, {noise}, n = {run['time'][-1]:g}"
        exponents[name] = PowerLaw(run["time"][-2:], run["speedup"][None, -2:]).exponent.value
        last[name] = float(run["speedup"][-1])
    lowest = Estimate.exact(float(np.min(list(exponents.values()))))
    checks = check("lowest exponent", lowest, at_least=_MIN_EXPONENT, axis="time")
    claim = f"with stale={rule}, the slowdown relative to minibatch SGD levels off"
    context = make_measurements("speed-up with the most workers", last)
    return judge(claim, checks, _RULE, source=_SOURCES[rule], context=context)
