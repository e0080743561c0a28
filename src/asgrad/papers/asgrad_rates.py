"""Random reshuffling and minibatch SGD, special cases of AsGrad's theory, against their rates."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import numpy as np

from asgrad.errors import check_integer
from asgrad.experiments import Comparison
from asgrad.papers.asgrad import PAPER, logistic
from asgrad.papers.experiment import Compared, Conclusion
from asgrad.papers.metrics import best, mean_square
from asgrad.papers.verdict import Verdict
from asgrad.problems import synthetic
from asgrad.recipes import parse_recipe
from asgrad.report.figures import line_styles
from asgrad.theory import estimate_constants

_NEAR = 0.1  # what a fitted exponent may be off by
_BATCHES = (1, 2, 5)


@dataclass(frozen=True)
class AsgradRates(Compared):
    """Special cases against their rates: how the error falls with T, and with the batch b.

    Parameters
    ----------
    steps : int
        The largest T; the least is a 64th of it.
    seeds : int
    """

    steps: int = 32_768
    seeds: int = 3

    name: ClassVar[str] = "asgrad-rates"
    reference: ClassVar[str] = f"{PAPER}, Table 1"

    def __post_init__(self) -> None:
        """Refuse runs that have no 64th."""
        super().__post_init__()
        check_integer(type(self).__name__, "steps", self.steps, minimum=64)

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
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
        """Judge whether the mean of ‖∇f(x_t)‖² falls as fast as the rate does."""
        horizons = [self.steps >> k for k in range(6, -1, -1)]
        constants = estimate_constants(question["problem"])
        errors, rates = {}, {}
        for line in found.lines:
            runs, trace = found.runs("", line.method), found.traces[line.method, 0]
            method = parse_recipe("reproduce", line.method).method
            errors[line.method] = [best(runs, partial(mean_square, steps=t)) for t in horizons]
            rates[line.method] = [
                next(
                    float(rate)
                    for rate in method.rates(constants, t, trace)
                    if "Table 1" in rate.theorem.source
                )
                for t in horizons
            ]
        verdicts = [
            _judged(f"the error of {method} falls with T as the rate does", "T", horizons,
                    errors[method], rates[method])
            for method in errors
        ]  # fmt: skip
        by_batch = [f"minibatch:batch={batch}" for batch in _BATCHES]
        last = [[of[method][-1] for method in by_batch] for of in (errors, rates)]
        claim = "the error of minibatch SGD falls with b as the rate does"
        verdicts.append(_judged(claim, "b", _BATCHES, *last))
        return Conclusion(verdicts, draw=partial(_draw, horizons, errors, rates))


def _draw(
    horizons: list[int], errors: dict[str, list[float]], rates: dict[str, list[float]]
) -> Any:
    """Return a figure of errors by T, and of the rates, which say no constants: from where errors
    begin."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.0, 4.2), layout="constrained")
    axes = figure.subplots()
    for method, style in line_styles(sorted(errors)).items():
        found, promised = np.array(errors[method]), np.array(rates[method])
        color = style["color"]
        axes.plot(horizons, found, "o-", color=color, markersize=4, label=method)
        axes.plot(horizons, promised * found[0] / promised[0], ":", color=color)
    axes.plot([], [], ":", color="#666666", label="the rate")
    axes.set(xscale="log", yscale="log", xlabel="steps T", ylabel="mean of ‖∇f(x_t)‖² over t < T")
    axes.grid(alpha=0.25)
    axes.legend(fontsize=9)
    return figure


def _judged(
    claim: str, symbol: str, along: Any, errors: list[float], rates: list[float]
) -> Verdict:
    """Compare the exponents with which errors and rates fall."""
    measured, promised = (
        float(np.polyfit(np.log(along), np.log(numbers), 1)[0]) for numbers in (errors, rates)
    )
    return Verdict(
        claim,
        f"{symbol}^{measured:.2f}, the rate {symbol}^{promised:.2f}, for {symbol} = {along[0]} to "
        f"{along[-1]}",
        "exponents fitted to the mean of ‖∇f(x_t)‖² at the best stepsize for each, and to the rate "
        f"with the problem's constants: the error's is at most {_NEAR} above the rate's",
        by_step=measured <= promised + _NEAR,
    )
