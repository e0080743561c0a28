"""The `Theorem` record and the results of evaluating it on a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from asgrad._base.encoding import printable
from asgrad.errors import pluralize
from asgrad.methods.theorems.formulas import Symbols, evaluate_formula, format_formula

GRADIENT, DRAWN, LAST = "mean ‖∇f(x_t)‖²", "mean f(x_π) − f*", "f(x_T) − f*"
"""The quantities that theorems bound: the stepsize-weighted mean squared gradient norm over t < T,
the mean suboptimality at the models where gradients were computed, and the final suboptimality.
"""
TAIL = "mean f(x_t) − f* over the second half"
"""Another such quantity: the mean suboptimality over ⌊T/2⌋ <= t < T."""

UNBIASED = "unbiased gradients, with noise and job times that are mutually independent"
"""The assumption that most theorems list in `Theorem.assumes`."""
IF_CONSTANTS_HOLD = "if the estimated or given constants hold at every model"
"""The clause of every sentence that states a bound, since estimates come from a few models."""
IID_CONDITION = "ζ ≤ 0"
"""The formula of the condition that is printed as "IID data"."""
PROOF_CONDITION = "own_rule ≤ 0"
"""The formula of the condition that fails if a user's class replaces a theorem's update rule."""
_TINY_STEPSIZE = 1e-150  # replaces a stepsize of 0, by which some conditions divide


@dataclass(frozen=True)
class Term:
    """One term of a stepsize rule or of a bound.

    Attributes
    ----------
    name : str
        The effect that it accounts for: "speed", "noise", "heterogeneity", "delay", ...
    formula : str
        The term in mathematical notation.
    value : float
        Its value on the run.
    """

    name: str
    formula: str
    value: float


@dataclass(frozen=True)
class TheoremCondition:
    """A condition of a theorem, ``left <= right``, evaluated on a run.

    Attributes
    ----------
    formula : str
        The inequality in mathematical notation.
    left, right : float
        The values of its two sides.
    """

    formula: str
    left: float
    right: float

    @property
    def holds(self) -> bool:
        """True if the inequality holds, up to rounding error."""
        return bool(self.left <= self.right * (1 + 1e-12))

    def describe(self, digits: int = 4) -> tuple[str, str]:
        """Return the condition and its values as they are printed, to `digits` digits."""
        if self.formula == IID_CONDITION:
            return "IID data", f"ζ = {self.left:.{digits}g}"
        if self.formula == PROOF_CONDITION:
            return "the proof covers the update rule", "a user-defined class replaces it"
        return self.formula, f"{self.left:.{digits}g} <= {self.right:.{digits}g}"


@dataclass(frozen=True)
class _UnmetAssumption(TheoremCondition):
    """An entry of `Constants.unmet`. It fails for all theorems alike, so it does not rank them."""

    reason: str

    def describe(self, digits: int = 4) -> tuple[str, str]:
        return self.formula, self.reason


@dataclass(frozen=True)
class Guarantee:
    """A theorem's stepsize or convergence bound, evaluated on a run. `float` returns its value.

    Attributes
    ----------
    theorem : Theorem
        The evaluated theorem.
    terms : tuple of Term
        The terms of the stepsize or bound.
    conditions : tuple of TheoremCondition
        The conditions that can be checked numerically; `theorem.assumes` lists the others.
    stepsize : float
        The γ at which the theorem was evaluated.
    value : float
        The smallest term of a stepsize, or the sum of the terms of a bound.
    own_stepsize : float
        The γ that the theorem prescribes. A rate without constants holds for stepsizes of this
        order.
    is_attainable : bool
        False if a condition also fails at `own_stepsize`, as the need for IID data does.
        `Constants.unmet` does not count.
    n_seeds : int
        If positive, `value` is only an estimate: an expectation that the theorem needs, such as
        that of B², was measured on this many seeds. Other seeds can give far larger values.
    unchecked : tuple of (str, str)
        The assumptions about the problem that were not checked; see `Constants`.
    """

    theorem: Theorem = field(repr=False)
    terms: tuple[Term, ...]
    conditions: tuple[TheoremCondition, ...]
    stepsize: float
    value: float
    own_stepsize: float
    is_attainable: bool = field(default=True, repr=False)
    n_seeds: int = field(default=0, repr=False, kw_only=True)
    unchecked: tuple[tuple[str, str], ...] = field(default=(), repr=False, kw_only=True)
    _sampling_note: str = field(default="", repr=False, compare=False, kw_only=True)

    @property
    def dominant(self) -> Term:
        """The dominant term: the smallest of a stepsize, or the largest of a bound."""
        is_stepsize = self.value <= min(term.value for term in self.terms)
        return (min if is_stepsize else max)(self.terms, key=lambda term: term.value)

    @property
    def holds(self) -> bool:
        """True if all checkable conditions hold, including those on the problem."""
        return all(condition.holds for condition in self.conditions)

    @property
    def is_heuristic(self) -> bool:
        """True if the run meets the conditions, but the theorems do not cover the problem."""
        return self._fits_run and not self.holds

    @property
    def _fits_run(self) -> bool:
        return all(c.holds or isinstance(c, _UnmetAssumption) for c in self.conditions)

    @property
    def _caveat(self) -> str:
        """What the value is instead of a guarantee, or ""."""
        inputs = [pluralize(self.n_seeds, "seed")] * bool(self.n_seeds)
        inputs += ["a sampled σ²"] * bool(self._sampling_note and self.holds)
        estimate = f"estimate from {' and '.join(inputs)}" * bool(inputs)
        return f"{'heuristic ' * self.is_heuristic}{estimate}".strip()

    @property
    def needs_iid_data(self) -> bool:
        """True if the theorem assumes IID data, and the data are not IID."""
        return any(c.formula == IID_CONDITION and not c.holds for c in self.conditions)

    @property
    def rank(self) -> tuple[int, bool, bool, float]:
        """Sort key that puts the most informative bound first.

        In order of priority: the conditions hold, they would at the theorem's own stepsize, the
        bound is finite, it has explicit constants, and it is small.
        """
        is_vacuous = not np.isfinite(self.value)
        failure = 0 if self._fits_run else 1 if self.is_attainable else 2
        return failure, is_vacuous, self.theorem.up_to_constants, self.value

    def __float__(self) -> float:
        """Return `value`."""
        return self.value

    @printable
    def __str__(self) -> str:
        """Return the value, followed by one line per term, condition and assumption."""
        order = ""
        if self.theorem.up_to_constants:
            order = f", up to constant factors, for stepsizes around {self.own_stepsize:.2g}"
        about = "" if self.theorem.bounds == GRADIENT else f" for {self.theorem.bounds}"
        proviso = f", {IF_CONSTANTS_HOLD}" if self.holds else ""
        if unmet := [c for c in self.conditions if isinstance(c, _UnmetAssumption)]:
            proviso = ", which needs " + " and ".join(f"{c.formula} ({c.reason})" for c in unmet)
        caveat = f" ({self._caveat})" if self._caveat else ""
        lines = [f"{self.value:.4g}{caveat}{about}{order}, by {self.theorem._citation}{proviso}"]
        lines += [f"  {term.value:<10.4g} {term.name}: {term.formula}" for term in self.terms]
        for condition in (c for c in self.conditions if c not in unmet):
            statement, values = condition.describe()
            lines.append(f"  {'holds' if condition.holds else 'FAILS'}: {statement} ({values})")
        lines += [f"  not checked: {name} ({reason})" for name, reason in self.unchecked]
        lines += [f"  {self._sampling_note}"] * bool(self._sampling_note)
        return "\n".join([*lines, *(f"  assumes {text}" for text in self.theorem.assumes)])


@dataclass(frozen=True)
class Theorem:
    """A convergence theorem: a stepsize, the resulting bound, and its conditions.

    Attributes
    ----------
    source : str
        The paper and the number of the theorem or table.
    stepsize : dict of str to str
        Formulas by term name; the stepsize is their minimum.
    rate : dict of str to str
        Formulas by term name; the bound is their sum.
    conditions : tuple of str
        Inequalities of the form "left <= right".
    assumes : tuple of str
        Assumptions that cannot be checked numerically, in words.
    up_to_constants : bool
        True if the rate omits constant factors.
    bounds : str
        The quantity whose expectation is bounded: GRADIENT, DRAWN, LAST or TAIL.
    """

    source: str
    stepsize: Mapping[str, str]
    rate: Mapping[str, str]
    conditions: tuple[str, ...] = ()
    assumes: tuple[str, ...] = field(default=(), kw_only=True)
    up_to_constants: bool = field(default=False, kw_only=True)
    bounds: str = field(default=GRADIENT, kw_only=True)

    @property
    def _citation(self) -> str:
        """The `source` for a reader, who may have no clone with its paths."""
        return self.source.replace("docs/reference/derivations.md", "asgrad's manual, Derivations")

    def tuned(self, symbols: Symbols) -> Guarantee:
        """Return the stepsize that the theorem prescribes for the variables in `symbols`."""
        terms = _evaluate_terms(self.stepsize, symbols)
        # A 0/0 term (no noise, starting at a minimum) does not constrain the stepsize.
        value = min(np.inf if np.isnan(term.value) else term.value for term in terms)
        conditions = self._evaluate_conditions(symbols, value)
        note = symbols._constants._sampling_note
        tuned = Guarantee(self, terms, conditions, value, value, value, _sampling_note=note)
        return replace(tuned, is_attainable=tuned._fits_run, unchecked=symbols._constants.unchecked)

    def bound(self, symbols: Symbols, stepsize: float | None = None) -> Guarantee:
        """Return the bound for the variables in `symbols`, at `stepsize` or the prescribed one."""
        prescribed = self.tuned(symbols)
        used = prescribed.value if stepsize is None else stepsize
        terms = _evaluate_terms(self.rate, symbols.at(used))
        if used == 0:  # starting at a minimum with noise, the 0/0 terms are zero
            terms = tuple(replace(t, value=0.0) if np.isnan(t.value) else t for t in terms)
        value = float(sum(term.value for term in terms))
        conditions = self._evaluate_conditions(symbols, used)
        return replace(prescribed, terms=terms, conditions=conditions, stepsize=used, value=value)

    def _evaluate_conditions(
        self, symbols: Symbols, stepsize: float
    ) -> tuple[TheoremCondition, ...]:
        """Evaluate the conditions at a stepsize, and add a failing one per unmet assumption."""
        at = symbols.at(stepsize or _TINY_STEPSIZE)
        sides = ((text, *text.split("<=")) for text in self.conditions)
        return tuple(
            TheoremCondition(
                format_formula(text), evaluate_formula(left, at), evaluate_formula(right, at)
            )
            for text, left, right in sides
        ) + tuple(_UnmetAssumption(name, 1.0, 0.0, why) for name, why in symbols._constants.unmet)


def _evaluate_terms(formulas: Mapping[str, str], symbols: Symbols) -> tuple[Term, ...]:
    """Evaluate named formulas as terms."""
    return tuple(
        Term(name, format_formula(text), evaluate_formula(text, symbols))
        for name, text in formulas.items()
    )
