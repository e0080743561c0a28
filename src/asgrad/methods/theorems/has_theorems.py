"""The mixin that gives methods and stepsize rules theoretical stepsizes and rates.

A class lists its theorems and maps its parameters to their symbols. `theory_stepsize`, `rate`,
certificates and the theorem table in the docs are all computed from that.
"""

from __future__ import annotations

import math
from typing import ClassVar

from asgrad.errors import AsgradError, check_integer, check_positive, check_type
from asgrad.methods.theorems.constants import Constants
from asgrad.methods.theorems.formulas import AnyRun, Symbols, make_symbols
from asgrad.methods.theorems.own_rules import inherits_unproved_theorems, without_proof
from asgrad.methods.theorems.theorem import Guarantee, Theorem

_MAX_STEPS = 2**60


class HasTheorems:
    """Base class of methods and stepsize rules that have convergence theorems.

    If a subclass replaces the update rule, the theorems that it inherits still suggest a stepsize,
    but their bounds do not hold. Declare `theorems` in the subclass if they are proved for it.

    Notes
    -----
    The update rule is replaced by another `rule`, `kernel` or hook, or by another result of
    `parameters` or `begin`.
    """

    theorems: ClassVar[tuple[Theorem, ...]] = ()
    asks_for_trace: ClassVar[bool] = False
    """True if the theorems need a full trace rather than only its delay statistics."""

    def applicable_theorems(self) -> tuple[Theorem, ...]:
        """Return the theorems that apply with this object's parameters; by default all.

        `theory_stepsize` and `rate` use those that bound the same quantity as the first one.
        """
        return self.theorems

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return the object's parameters by their formula symbols, for `n_workers` workers."""
        return {}

    def run_symbols(self, run: AnyRun) -> dict[str, float]:
        """Return additional formula variables computed from `run`; by default none."""
        return {}

    def theory_stepsize(self, constants: Constants, n_steps: int, trace: AnyRun) -> Guarantee:
        """Return the stepsize of the theorem with the best rate.

        Parameters
        ----------
        constants : Constants
            From ``ag.theory.estimate_constants(problem)``.
        n_steps : int >= 1
            T, the number of steps to be taken.
        trace : Trace or Summary
            A simulated or recorded run that provides the delays and the concurrency.

        Returns
        -------
        Guarantee
            The stepsize with its terms. It is accepted wherever a number is.

        Raises
        ------
        AsgradError
            If the method has no theorem, or a required constant is unknown.
        """
        symbols = self._symbols(constants, n_steps, trace)
        stepsize = self._rates(symbols, None)[0].theorem.tuned(symbols)
        return self._require_proof(stepsize, symbols, trace)

    def rate(
        self, constants: Constants, n_steps: int, trace: AnyRun, stepsize: float | None = None
    ) -> Guarantee:
        """Return the best upper bound on the mean of E‖∇f(x_t)‖² over T steps, term by term.

        It prefers a theorem whose conditions hold and whose constants are explicit.

        Parameters
        ----------
        constants, n_steps, trace
            See `theory_stepsize`.
        stepsize : float > 0, optional
            γ; by default the theorem's own stepsize.
        """
        return self.rates(constants, n_steps, trace, stepsize)[0]

    def steps_to(self, accuracy: float, constants: Constants, trace: AnyRun) -> float:
        """Return the smallest T for which `rate` is at most ε; infinity unless it holds there.

        Divide it by the steps per second of a simulated run to get a time.

        Parameters
        ----------
        accuracy : float > 0
            ε, the target for the mean of E‖∇f(x_t)‖².
        constants, trace
            See `theory_stepsize`.
        """
        accuracy = check_positive(type(self).__name__, "accuracy", accuracy)
        if self.rate(constants, _MAX_STEPS, trace).value > accuracy:
            return math.inf
        low, high = 0, _MAX_STEPS
        while high - low > 1:  # invariant: rate(low) > ε >= rate(high)
            middle = (low + high) // 2
            enough = self.rate(constants, middle, trace).value <= accuracy
            low, high = (low, middle) if enough else (middle, high)
        return high if self.rate(constants, high, trace).holds else math.inf

    def rates(
        self,
        constants: Constants,
        n_steps: int,
        trace: AnyRun,
        stepsize: float | None = None,
        *,
        bounds: str = "",
    ) -> list[Guarantee]:
        """Return the bound of every theorem whose constants are known, sorted by `Guarantee.rank`.

        Parameters
        ----------
        constants, n_steps, trace, stepsize
            See `rate`.
        bounds : str, optional
            The bounded quantity, as in `Theorem.bounds`; by default that of the first theorem.
        """
        if stepsize is not None:
            stepsize = check_positive(type(self).__name__, "stepsize", stepsize)
        symbols = self._symbols(constants, n_steps, trace)
        rates = self._rates(symbols, stepsize, bounds)
        rates = [self._require_proof(rate, symbols, trace) for rate in rates]
        return sorted(rates, key=lambda rate: rate.rank[0])  # unproved bounds keep their order

    def _require_proof(self, guarantee: Guarantee, symbols: Symbols, run: AnyRun) -> Guarantee:
        """Add a failing condition to `guarantee` if its theorem is inherited from another rule."""
        is_changed = inherits_unproved_theorems(self, symbols, run)
        is_unproved = is_changed and guarantee.theorem in self.theorems
        return without_proof(guarantee) if is_unproved else guarantee

    def _rates(self, symbols: Symbols, stepsize: float | None, bounds: str = "") -> list[Guarantee]:
        """Evaluate the theorems that bound the quantity `bounds`, best first."""
        proven, rates, errors = self.applicable_theorems(), list[Guarantee](), list[AsgradError]()
        bounds = bounds or proven[0].bounds
        for theorem in proven:
            if theorem.bounds != bounds:
                continue
            try:
                rates.append(theorem.bound(symbols, stepsize))
            except AsgradError as error:  # another theorem may not need this constant
                errors.append(error)
        if not rates:
            fallback = AsgradError(f"{type(self).__name__}: none of its theorems bounds {bounds}.")
            raise errors[0] if errors else fallback
        return sorted(rates, key=lambda rate: rate.rank)

    def _symbols(self, constants: Constants, n_steps: int, trace: AnyRun) -> Symbols:
        """Return the formula variables; raise if the object has no theorem."""
        name = type(self).__name__
        if not self.applicable_theorems():
            raise AsgradError(
                f"{name}: no theorem is available for a stepsize or a rate; tune the stepsize "
                "with ag.compare."
            )
        check_type(name, "constants", constants, Constants, "ag.theory.estimate_constants(problem)")
        n_steps = check_integer(name, "n_steps", n_steps, minimum=1)
        symbols = make_symbols(constants, n_steps, trace, self.symbols)
        return symbols.with_values(self.run_symbols(trace))
