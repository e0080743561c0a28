"""Convergence rates of random reshuffling and minibatch SGD, two special cases of AsGrad."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

import numpy as np

from asgrad._display.labels import method_name
from asgrad.errors import check_integer
from asgrad.experiments import Comparison
from asgrad.experiments.comparison.findings.records import first_seeds
from asgrad.experiments.papers import verdict
from asgrad.experiments.papers.asgrad import PAPER, logistic
from asgrad.experiments.papers.experiment import ComparisonExperiment, Conclusion
from asgrad.experiments.papers.harness.final_values import mean_square, tuned_scores
from asgrad.experiments.papers.harness.power_laws import PowerLaw, draw_power_laws
from asgrad.methods.recipes import parse_recipe
from asgrad.problems import synthetic
from asgrad.theory import estimate_constants

_TOLERANCE = 0.1  # tolerance of a fitted exponent
_BATCHES = (1, 2, 5)
_NAMES = {
    "reshuffling": "random reshuffling",
    "reshuffling:once=true": "shuffle-once SGD",
    **{f"minibatch:batch={batch}": f"minibatch SGD with b = {batch}" for batch in _BATCHES},
}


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
    seeds: int = 9

    name: ClassVar[str] = "asgrad-rates"
    reference: ClassVar[str] = f"{PAPER}, Table 1"
    _setting: ClassVar[str] = (
        "Reshuffling and minibatch SGD with b gradients per step train logistic regression on ten "
        "synthetic non-IID shards, for up to T = {steps} steps."
    )
    _panels: ClassVar[str] = (
        "Error by run length, with a tuned stepsize at each point. Dotted lines have the "
        "theoretical slopes."
    )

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
        for name, seed in sorted(first_seeds(found.traces).items()):
            runs, trace = found.runs("", name), found.traces[name, seed]
            method = parse_recipe("reproduce", name).method
            errors[name] = [tuned_scores(runs, partial(mean_square, steps=t)) for t in horizons]
            rates[name] = [
                next(
                    float(rate)
                    for rate in method.rates(constants, t, trace)
                    if "Table 1" in rate.theorem.source
                )
                for t in horizons
            ]
        laws = {name: _fit(horizons, errors[name], rates[name]) for name in errors}
        verdicts = [
            _judge(f"{_NAMES[name]} attains its rate", "T", law) for name, law in laws.items()
        ]
        by_batch = [f"minibatch:batch={batch}" for batch in _BATCHES]
        last = ([values[name][-1] for name in by_batch] for values in (errors, rates))
        verdicts.append(
            _judge("minibatch SGD attains its rate in the batch size b", "b", _fit(_BATCHES, *last))
        )
        named = {method_name(name): law for name, law in laws.items()}
        panel = "steps T", "mean of ‖∇f(x_t)‖² over t < T", named
        return Conclusion(verdicts, draw=partial(draw_power_laws, [panel]))


def _fit(along: Any, errors: Any, rates: Any) -> PowerLaw:
    """Return the `errors` of all seeds at each point, with the exponent of the `rates`."""
    predicted = float(np.polyfit(np.log(along), np.log(rates), 1)[0])
    return PowerLaw(np.array(along, float), np.transpose(errors), (predicted,))


def _judge(claim: str, symbol: str, law: PowerLaw) -> verdict.Verdict:
    """Check that the errors fall in `symbol` with at least the predicted exponent."""
    (predicted,) = law.reference
    checks = verdict.check(
        f"exponent of {symbol}", law.exponent, at_most=round(predicted + _TOLERANCE, 2),
        paper=f"{predicted:.2f}",
    )  # fmt: skip
    rule = (
        "the exponent is fitted for each seed to the mean of ‖∇f(x_t)‖² at the best stepsizes, for "
        f"{symbol} = {law.x[0]:g} to {law.x[-1]:g}"
    )
    return verdict.judge(claim, checks, rule, source=verdict.PAPER)
