"""Convergence rates of random reshuffling and minibatch SGD, two special cases of AsGrad."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad._display.labels import method_name
from asgrad._display.styles import line_styles
from asgrad.errors import check_integer
from asgrad.experiments import Comparison
from asgrad.papers.asgrad import PAPER, logistic
from asgrad.papers.experiment import ComparisonExperiment, Conclusion
from asgrad.papers.harness.final_values import best_score, mean_square
from asgrad.papers.verdict import Verdict, make_measurements, make_verdict
from asgrad.problems import synthetic
from asgrad.recipes import parse_recipe
from asgrad.theory import estimate_constants

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_TOLERANCE = 0.1  # tolerance of a fitted exponent
_BATCHES = (1, 2, 5)


@dataclass(frozen=True)
class AsgradRates(ComparisonExperiment):
    """Measured versus theoretical rates of reshuffling and minibatch SGD, in T and batch size b.

    Parameters
    ----------
    steps : int
        Largest horizon T, at least 64. The smallest is T/64.
    seeds : int
        Number of seeds.
    """

    steps: int = 32_768
    seeds: int = 3

    name: ClassVar[str] = "asgrad-rates"
    reference: ClassVar[str] = f"{PAPER}, Table 1"

    def __post_init__(self) -> None:
        """Check that the smallest horizon, `steps` / 64, is at least one step."""
        super().__post_init__()
        check_integer(type(self).__name__, "steps", self.steps, minimum=64)

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare` for a small synthetic logistic regression."""
        batches = "|".join(map(str, _BATCHES))
        return {
            "problem": logistic(synthetic(1.0, 1.0, n_rows=20, n_features=10)),
            "times": "fixed",
            "methods": ["reshuffling", "reshuffling:once=true", f"minibatch:batch={batches}"],
            "stepsizes": [2.0 ** (-k / 2) for k in range(-4, 20)],
            "seeds": self.seeds,
            "steps": self.steps,
            "evaluations": min(self.steps, 4096),
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check that the mean of ‖∇f(x_t)‖² decreases at least as fast as the rate in Table 1."""
        horizons = [self.steps >> k for k in range(6, -1, -1)]
        constants = estimate_constants(question["problem"])
        errors, rates = {}, {}
        for summary in found.lines:
            runs, trace = found.runs("", summary.method), found.traces[summary.method, 0]
            method = parse_recipe("reproduce", summary.method).method
            errors[summary.method] = [
                best_score(runs, partial(mean_square, steps=t)) for t in horizons
            ]
            rates[summary.method] = [
                next(
                    float(rate)
                    for rate in method.rates(constants, t, trace)
                    if "Table 1" in rate.theorem.source
                )
                for t in horizons
            ]
        verdicts = [
            _judge_exponent(f"{method} attains its rate", "T", horizons,
                    errors[method], rates[method])
            for method in errors
        ]  # fmt: skip
        by_batch = [f"minibatch:batch={batch}" for batch in _BATCHES]
        last = [[values[method][-1] for method in by_batch] for values in (errors, rates)]
        claim = "minibatch SGD attains its rate in b"
        verdicts.append(_judge_exponent(claim, "b", _BATCHES, *last))
        return Conclusion(verdicts, draw=partial(_draw, horizons, errors, rates))


def _draw(
    horizons: list[int], errors: dict[str, list[float]], rates: dict[str, list[float]]
) -> Figure:
    """Return a figure of the measured errors and the theoretical rates against the number of steps.

    The rates omit constant factors, so each is scaled to start at the measured error.
    """
    from asgrad._display.paper_figure import PaperFigure

    figure = PaperFigure(figsize=(7.0, 4.2), layout="constrained")
    axes = figure.subplots()
    styles = line_styles(sorted(errors))
    for (method, style), marker in zip(styles.items(), cycle("os^Dv")):  # colors may repeat
        measured, predicted = np.array(errors[method]), np.array(rates[method])
        color = style["color"]
        axes.plot(
            horizons, measured, f"{marker}-", color=color, markersize=5, label=method_name(method)
        )
        axes.plot(horizons, predicted * measured[0] / predicted[0], ":", color=color)
    axes.plot([], [], ":", color="#666666", label="theoretical rate")
    axes.set(xscale="log", yscale="log", xlabel="steps T", ylabel="mean of ‖∇f(x_t)‖² over t < T")
    axes.grid(alpha=0.25)
    axes.legend(fontsize=9)
    return figure


def _judge_exponent(
    claim: str, symbol: str, along: Sequence[int], errors: list[float], rates: list[float]
) -> Verdict:
    """Check that the measured `errors` fall with at least the exponent of the theoretical `rates`.

    Both are fitted as power laws of the values `along`, steps or batch sizes, which `symbol` names.
    """
    measured, predicted = (
        float(np.polyfit(np.log(along), np.log(values), 1)[0]) for values in (errors, rates)
    )
    return make_verdict(
        claim,
        make_measurements(f"exponent of {symbol}", f"{measured:.2f}", f"{predicted:.2f}"),
        "the exponent fitted to the mean of ‖∇f(x_t)‖² at the best stepsizes exceeds the one "
        f"fitted to the rate by at most {_TOLERANCE}, for {symbol} = {along[0]} to {along[-1]}",
        by_step=measured <= predicted + _TOLERANCE,
    )
