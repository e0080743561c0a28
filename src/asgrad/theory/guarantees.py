"""What theorems say of a run, as it is found out."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_task import get_gossip_method
from asgrad.errors import AsgradError
from asgrad.gossip import Choco
from asgrad.problems import Problem
from asgrad.recipes import Parts, Recipe
from asgrad.stepsizes import Constant, Stepsize
from asgrad.theorems import (
    GRADIENT,
    LAST,
    Constants,
    HasTheorems,
    Promise,
    Symbols,
    Theorem,
    several,
    symbols_of,
)
from asgrad.theory.certificate import Certificate
from asgrad.theory.consistency import (
    OF_MODELS,
    OF_STRONGLY_CONVEX,
    Consistency,
    lags_of,
    of_models,
    of_threads,
    of_views,
    overlap,
    scheme_of,
    theorem_of,
)
from asgrad.theory.gradients import Gradients
from asgrad.theory.iterates import Stages, Visited, visit
from asgrad.theory.suboptimality import Mean, Models, above
from asgrad.theory.variation import Periods, Variation
from asgrad.trace import Trace

ARRIVALS = Theorem(
    "AsGrad, arXiv 2310.20452, Theorem 1",
    stepsize={"speed": "1 / (6 * L)", "delay": "1 / (20 * L * sqrt(τ_max * τ_C))"},
    rate={
        "speed": "5 * F0 / (γ * T)",
        "noise": "25 * L * γ * σ**2",
        "heterogeneity": "35000 * (L * γ)**2 * σ_kτ**2",
        "delay": "35000 * (L * γ)**2 * ν**2 / T",
    },
    conditions=("6 * L * γ <= 1", "20 * L * γ * sqrt(τ_max * τ_C) <= 1"),
)
ASSIGNMENTS = Theorem(
    "AsGrad, arXiv 2310.20452, Theorem 2",
    stepsize={"speed": "1 / (6 * L)", "delay": "1 / (30 * L * τ_C)"},
    rate={
        "speed": "7 * F1 / (γ * T)",
        "noise": "2600 * L * γ * σ**2",
        "drift": "2600 * (L * γ)**2 * (τ_C - 1)**2 * G**2",
        "heterogeneity": "106000 * (L * γ)**2 * σ_kτ**2",
    },
    conditions=("6 * L * γ <= 1", "30 * L * γ * τ_C <= 1"),
)
SEVERAL = several()
"""Of jobs that are several gradients, whichever method gives them out."""


def holder_of(recipe: Parts, dim: int | None = None) -> HasTheorems | None:
    """Return whose theorems speak of a recipe: its method, or the rule that changes stepsizes.

    Where workers tell codes of their models, it is about those of an encoder in `dim` dimensions.
    """
    changes = not isinstance(recipe.stepsize, Constant)
    holder: HasTheorems | None = recipe.stepsize if changes else getattr(recipe, "method", None)
    if isinstance(holder, Choco) and recipe.encoder is not None:
        holder = holder.told_in(recipe.encoder, dim) if dim is not None else None
    return holder if holder is not None and holder.proven() else None


def symbols_of_several(trace: Trace, recipe: Parts, constants: Constants) -> Symbols:
    """Return what formulas may use of a run whose jobs are several gradients."""
    own = {
        "H": float(trace.jobs.work.max()),
        "h": float(_taken(trace).mean()),
        "η": recipe.work.local_stepsize if recipe.work else 0.0,
    }
    return symbols_of(constants, trace.n_steps, trace, lambda _: own)


def _taken(trace: Trace) -> np.ndarray:
    """Return how many gradients of its jobs every step uses, in the mean over these."""
    rows = trace.contributions
    found = np.bincount(rows.first_step, rows.weight * trace.jobs.work[rows.job], trace.n_steps)
    return np.asarray(found, np.float64)


class Findings:
    """What theorems say of a run, as it is found out: rates, and why some say nothing."""

    def __init__(self, trace: Trace, problem: Problem, stepsize: float, constants: Constants):
        self.trace, self.problem, self.constants = trace, problem, constants
        self.stepsize = stepsize
        self.rates: list[Promise] = []
        self.left_out: list[str] = []
        self.is_answered = False
        self.periods: dict[str, Periods] = {}
        self.variations: dict[str, Variation] = {}

    def by_parts(self, recipe: Parts) -> None:
        """Note what the theorems of the method say, or of the rule by which stepsizes change."""
        holder = holder_of(recipe, self.problem.dim)
        if holder is None:
            own = (
                ""
                if isinstance(recipe, Recipe)
                else "; if it is yours: ag.Trace.load(path, recipe=...)"
            )
            self.left_out.append(f"{self.trace.header.recipe}: asgrad knows no theorem of it{own}")
            return
        if isinstance(holder, Stepsize) and (self.trace.contributions.entry >= 0).any():
            self.left_out.append(
                f"{holder.label}: its theorem is about gradients that are used once"
            )
            return
        symbols = symbols_of(self.constants, self.trace.n_steps, self.trace, holder.symbols)
        symbols = symbols.and_also(holder.symbols_of_run(self.trace))
        for theorem in holder.proven():
            if theorem.bounds == GRADIENT or self.is_answered:
                with self._or_why_not(theorem):
                    self.rates.append(theorem.bound(symbols, self.stepsize))

    def choose_models(self, recipe: Parts, steps: np.ndarray) -> Models | None:
        """Choose where f is looked at, if a theorem bounds how far it is above its least value."""
        holder = holder_of(recipe) if recipe.is_direct else None
        for theorem in holder.proven() if holder else ():
            if theorem.bounds != GRADIENT:
                with self._or_why_not(theorem):
                    self.constants.needed("f_star")
                    models = Models(self.trace, steps)
                    self.is_answered = True
                    return models
        return None

    def certificate(
        self,
        measured: Mean,
        n_evaluated: int,
        *,
        consistency: Consistency | None = None,
        variation: Variation | None = None,
        excess: Mapping[str, Mean] | None = None,
    ) -> Certificate:
        """Put what was measured beside what was found out."""
        return Certificate(
            measured=measured.value,
            error=measured.error,
            n_evaluated=n_evaluated,
            n_steps=self.trace.n_steps,
            stepsize=self.stepsize,
            rates=tuple(sorted(self.rates, key=lambda rate: rate.rank)),
            left_out=tuple(self.left_out),
            constants=self.constants,
            consistency=consistency,
            variation=variation,
            excess=excess or {},
        )

    def of_threads(self, recipe: Parts) -> Certificate:
        """Return what is known where threads read what others were writing.

        They measured some views; by its delay each is bounded, and the theorem asks for the mean
        square of them all.
        """
        apart, scheme = of_threads(self.trace, self.problem), scheme_of(self.trace)
        lags = lags_of(self.trace)
        if recipe.encoder is not None:
            why = "of encoded gradients threads follow x̃ only now and then"
        elif apart.bound == np.inf:
            why = "nothing bounds how far views were from the model"
        elif scheme.n_copies > 1:
            why = "threads change copies of the model, not the one that is followed"
        elif not scheme.takes_all:
            why = "the model has only a block of each gradient"
        else:
            why = ""
            self.by_views(recipe, apart.gradient * float(np.sqrt(np.square(lags).mean())))
        self.left_out += [f"{theorem_of(recipe).source}: {why}"] if why else []
        self.left_out.append("other theorems: threads read what was no model of any step")
        return self.certificate(Mean(np.nan, np.nan), 0, consistency=apart)

    def mean_square(self, norms: np.ndarray, counts: np.ndarray) -> Mean:
        """Return the mean of ‖∇f‖² over steps, each as often as its gradients count."""
        if not counts.any():
            raise AsgradError(
                f"certify: {self.trace.header.recipe} must let gradients count, it dropped all "
                "that were looked at."
            )
        return Mean.of(np.average(np.square(norms), axis=0, weights=counts))

    def of_several(self, recipe: Parts, stages: Stages, seeds: Any) -> Certificate:
        """Return what is known where jobs are several gradients."""
        taken = _taken(self.trace)
        with self._or_why_not(SEVERAL):
            if recipe.encoder or not isinstance(recipe.stepsize, Constant):
                raise AsgradError("stepsizes must not change, nor gradients be encoded")
            overlap(self.trace)
            symbols = symbols_of_several(self.trace, recipe, self.constants)
            self.rates.append(SEVERAL.bound(symbols, self.stepsize))
        self.left_out.append("other theorems: they are about jobs of one gradient")
        run, steps = (self.trace, self.problem, self.stepsize), stages.steps
        visited = visit(*run, steps[:0], seeds, evaluated=steps, views=True)
        measured = self.mean_square(visited.norms(steps), stages.summed(taken))
        apart = of_views(visited.result, self.trace, self.problem)
        return self.certificate(measured, steps.size, consistency=apart)

    def of_models(self, recipe: Parts, stages: Stages, seeds: Any) -> Certificate:
        """Return what is known where workers have models of their own, of the mean of them."""
        run, steps = (self.trace, self.problem, self.stepsize), stages.steps
        visited = visit(*run, steps[:0], seeds, evaluated=steps, views=True)
        assert visited.result.views is not None
        apart = of_models(visited.result.views, self.trace)
        # Where neighbours wait for who is away, the numbers are those of a run without outages.
        if self.trace.absences.worker.size and get_gossip_method(self.trace.header, recipe).fault_tolerant:
            text = "theorems about it are of workers that are always there"
            self.left_out.append(f"{self.trace.header.recipe}: {text}")
        else:
            with self._or_why_not(OF_MODELS):
                known = {"B": apart.typical, "ω": overlap(self.trace)}
                symbols = symbols_of(self.constants, self.trace.n_steps, self.trace)
                self.rates.append(OF_MODELS.bound(symbols.and_also(known), self.stepsize))
            if holder_of(recipe, self.problem.dim):
                self.by_parts(recipe)
        self.left_out.append("other theorems: they speak of one model")
        measured = self.mean_square(
            visited.norms(steps), stages.summed(np.ones(self.trace.n_steps))
        )
        return self.certificate(measured, steps.size, consistency=apart)

    def by_views(self, recipe: Parts, b: float) -> None:
        """Note what follows from how far views, and the model, were from x̃: γ `b` at most, where
        γ is what momentum makes of it."""
        if not recipe.is_direct:
            self.left_out.append(f"{self.trace.header.recipe}: asgrad knows no theorem of its own")
        theorem = theorem_of(recipe)
        with self._or_why_not(theorem):
            if not isinstance(recipe.stepsize, Constant):
                raise AsgradError("stepsizes must not change")
            known = {"B": b, "ω": overlap(self.trace)}
            symbols = symbols_of(self.constants, self.trace.n_steps, self.trace)
            stepsize = self.stepsize * recipe.reach
            self.rates.append(theorem.bound(symbols.and_also(known), stepsize))

    def by_strong_convexity(self, recipe: Parts, b: float, last: np.ndarray) -> dict[str, Mean]:
        """Note what follows from views where f is strongly convex; `last` is f(x_T) by seed.

        Returns what that bounds; nothing is said where it is not known to be so.
        """
        if not (recipe.is_direct and isinstance(recipe.stepsize, Constant)):
            return {}
        with suppress(AsgradError):
            if self.constants.needed("strong_convexity") > 0:
                excess = Mean.of(above(last, self.constants.needed("f_star")))
                symbols = symbols_of(self.constants, self.trace.n_steps, self.trace)
                known = symbols.and_also({"B": b, "ω": overlap(self.trace)})
                self.rates.append(OF_STRONGLY_CONVEX.bound(known, self.stepsize))
                return {LAST: excess}
        return {}

    @contextmanager
    def _or_why_not(self, theorem: Theorem) -> Iterator[None]:
        """Note why a theorem says nothing, where it does not: mostly that a constant is missing."""
        try:
            yield
        except AsgradError as error:
            self.left_out.append(f"{theorem.source}: {error}")

    def choose_periods(self, recipe: Parts, n_periods: int | None) -> None:
        """Choose where along the run AsGrad's theorems are evaluated, if they say something of it.

        The periods are of ⌊1/(20 L γ)⌋ steps for Theorem 1, and of ⌊1/(30 L γ)⌋ for Theorem 2.
        """
        if not isinstance(recipe.stepsize, Constant):
            self.left_out.append(f"{ARRIVALS.source} and 2: stepsizes must not change")
            return
        for theorem, factor in ((ARRIVALS, 20), (ASSIGNMENTS, 30)):
            with self._or_why_not(theorem):
                scale = factor * self.constants.needed("smoothness") * self.stepsize
                period = int(min(max(1.0, 1.0 / scale), self.trace.n_steps)) if scale else 1
                chosen = Periods(self.trace, period, n_periods, theorem is ASSIGNMENTS)
                self.periods[theorem.source] = chosen

    def steps(self) -> np.ndarray:
        """Return the steps at whose models AsGrad's theorems need gradients."""
        found = [chosen.steps for chosen in self.periods.values()]
        return np.unique(np.concatenate([np.zeros(0, np.int64), *found]))

    def by_asgrad(self, visited: Visited) -> None:
        """Note what AsGrad's theorems say, from the models at `steps`."""
        gradients = Gradients(self.problem)
        symbols = symbols_of(self.constants, self.trace.n_steps, self.trace)
        for theorem in (ARRIVALS, ASSIGNMENTS):
            if theorem.source not in self.periods:
                continue
            with self._or_why_not(theorem):
                found = self.periods[theorem.source].variation(visited, gradients)
                self.variations[theorem.source] = found
                known = {"σ_kτ": np.sqrt(found.correlation)}
                if theorem is ARRIVALS:
                    known["ν"] = np.sqrt(found.delay_variance * self.trace.n_steps)
                else:
                    known["F1"] = self._gap_after_first_jobs()
                self.rates.append(theorem.bound(symbols.and_also(known), self.stepsize))

    def _gap_after_first_jobs(self) -> float:
        """Return F1 = f(y_1) − f*, y_1 = x_0 − γ Σ g_i(x_0) over the first jobs."""
        gradients = Gradients(self.problem, self.trace.header.seed)
        x0 = np.asarray(self.problem.x0, np.float64)[:, None]
        jobs, step = self.trace.jobs, np.zeros_like(x0)
        for job in range(int(np.searchsorted(jobs.read_step, 1))):
            step += gradients.sampled(x0, int(jobs.worker[job]), int(jobs.draw[job]))
        value = float(gradients.full(x0 - self.stepsize * step)[0][0])
        return value - self.constants.needed("f_star")
