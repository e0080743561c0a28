"""What methods and stepsize rules offer that have theorems."""

from __future__ import annotations

import math
from typing import ClassVar

from asgrad.errors import AsgradError, check_integer, check_type, check_positive
from asgrad.theorems.constants import Constants
from asgrad.theorems.formulas import AnyRun, Symbols, symbols_of
from asgrad.theorems.theorem import Promise, Theorem

_MOST_STEPS = 2**60


class HasTheorems:
    """What papers have proven something of: a method, or a stepsize rule."""

    theorems: ClassVar[tuple[Theorem, ...]] = ()
    asks_for_trace: ClassVar[bool] = False
    """Whether its theorems ask more of a run than its delays, which only a trace says."""

    def proven(self) -> tuple[Theorem, ...]:
        """Return the theorems that hold with these parameters; by default all.

        Stepsizes and rates are those of the first, and of others that bound the same.
        """
        return self.theorems

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas of the theorems call the parameters."""
        return {}

    def symbols_of_run(self, run: AnyRun) -> dict[str, float]:
        """Return what they call numbers of a run that no other theorem asks for; mostly none."""
        return {}

    def theory_stepsize(self, constants: Constants, n_steps: int, trace: AnyRun) -> Promise:
        """Return the stepsize that theory asks for; it can be given wherever a number can.

        It is that of the theorem which promises the best rate.

        Parameters
        ----------
        constants : Constants
            From `ag.theory.estimate_constants(problem)`.
        n_steps : int >= 1
            T, the steps that will be taken.
        trace : Trace or Summary
            Of a simulated or recorded run, from which delays and concurrency are taken.

        Raises
        ------
        AsgradError
            If asgrad knows no theorem for this method, or a constant is missing.
        """
        symbols = self._symbols(constants, n_steps, trace)
        return self._rates(symbols, None)[0].theorem.tuned(symbols)

    def rate(
        self,
        constants: Constants,
        n_steps: int,
        trace: AnyRun,
        stepsize: float | None = None,
    ) -> Promise:
        """Return what theory says the mean of E‖∇f(x_t)‖² over T steps is at most, term by term.

        Parameters as of `theory_stepsize`; `stepsize` is another γ than that.
        """
        return self.rates(constants, n_steps, trace, stepsize)[0]

    def steps_to(self, accuracy: float, constants: Constants, trace: AnyRun) -> float:
        """Return the least T for which `rate` is at most ε; infinity if it never is.

        With the steps a second of a simulated run it says how long a method takes.

        Parameters
        ----------
        accuracy : float > 0
            ε.
        constants, trace
            As of `theory_stepsize`.
        """
        accuracy = check_positive(type(self).__name__, "accuracy", accuracy)
        if self.rate(constants, _MOST_STEPS, trace).value > accuracy:
            return math.inf
        low, high = 0, _MOST_STEPS
        while high - low > 1:  # the rate of `low` is above ε, that of `high` is not
            middle = (low + high) // 2
            enough = self.rate(constants, middle, trace).value <= accuracy
            low, high = (low, middle) if enough else (middle, high)
        return high

    def rates(
        self,
        constants: Constants,
        n_steps: int,
        trace: AnyRun,
        stepsize: float | None = None,
        *,
        bounds: str = "",
    ) -> list[Promise]:
        """Return the rate by every theorem whose constants are known.

        First come those whose conditions hold; of these, those that say constant factors. `bounds`
        is what they bound, as `Theorem.bounds`; by default what the first of them does.
        """
        if stepsize is not None:
            stepsize = check_positive(type(self).__name__, "stepsize", stepsize)
        return self._rates(self._symbols(constants, n_steps, trace), stepsize, bounds)

    def _rates(self, symbols: Symbols, stepsize: float | None, bounds: str = "") -> list[Promise]:
        """Return the rates that symbols give."""
        proven, found, errors = self.proven(), list[Promise](), list[AsgradError]()
        bounds = bounds or proven[0].bounds
        for theorem in proven:
            if theorem.bounds != bounds:
                continue
            try:
                found.append(theorem.bound(symbols, stepsize))
            except AsgradError as error:  # a constant that another theorem may do without
                errors.append(error)
        if not found:
            none = AsgradError(f"{type(self).__name__}: no theorem of it is about the {bounds}.")
            raise errors[0] if errors else none
        return sorted(found, key=lambda rate: rate.rank)

    def _symbols(self, constants: Constants, n_steps: int, trace: AnyRun) -> Symbols:
        """Return what formulas may use; refuse what has no theorem."""
        name = type(self).__name__
        if not self.proven():
            raise AsgradError(
                f"{name}: asgrad knows no theorem that gives a stepsize or a rate; tune the "
                "stepsize with ag.compare."
            )
        check_type(name, "constants", constants, Constants, "ag.theory.estimate_constants(problem)")
        n_steps = check_integer(name, "n_steps", n_steps, minimum=1)
        found = symbols_of(constants, n_steps, trace, self.symbols)
        return found.and_also(self.symbols_of_run(trace))
