"""The advice of `asgrad certify`: which stepsize has a bound, and how to get a lower one."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from asgrad.errors import AsgradError
from asgrad.methods.theorems import Guarantee
from asgrad.methods.theorems.constants import describe_assumptions
from asgrad.methods.theorems.theorem import IF_CONSTANTS_HOLD, PROOF_CONDITION
from asgrad.problems import Problem
from asgrad.theory.applicability import Applicability, assess_bounds
from asgrad.theory.certificate import Certificate
from asgrad.theory.order_bound import DATA_TERM
from asgrad.theory.trace_bound import compute_trace_bound
from asgrad.trace import Trace

_MAX_HALVINGS = 20
EXCEEDED_CAUSES = "a constant is too small, or the noise of this seed was unusually large"


def assess_theorems(
    certificate: Certificate,
    trace: Trace,
    problem: Problem,
    certify: Callable[..., Certificate],
    *,
    along: bool,
) -> Applicability:
    """Return the theorems that apply to a certified run, or the stepsize at which one would."""
    if certificate.constants.unmet:
        unmet = describe_assumptions(certificate.constants)
        return Applicability(certificate.stepsize, [], unmet=unmet)

    def get_bounds(probe: float) -> Sequence[Guarantee]:
        # Only the conditions are needed, so measure as little as possible.
        return certify(
            trace,
            problem,
            probe,
            constants=certificate.constants,
            along=along,
            evaluations=1,
            n_periods=1,
            trace_bound=False,
        ).rates

    bounds = certificate.rates + certificate.tail_bounds
    vacuous = [certificate.is_vacuous(rate) for rate in bounds if rate.holds]
    applicability = assess_bounds(bounds, certificate.stepsize, get_bounds)
    return applicability._replace(is_vacuous=bool(vacuous) and all(vacuous))


def suggest_change(
    certificate: Certificate, trace: Trace, problem: Problem, certify: Callable[..., Certificate]
) -> str:
    """Return a sentence on what would give a run a lower bound, or "" if nothing is known."""
    if certificate.constants.unmet:  # no stepsize helps
        return ""
    best = certificate.best
    if violated := certificate.violated:
        which = (
            "the bound" if best in violated else f"another bound ({violated[0].theorem._citation})"
        )
        return f"This run exceeds {which}: {EXCEEDED_CAUSES}."
    is_useful = best and not (best.theorem.up_to_constants or certificate.is_vacuous(best))
    if not is_useful and (smaller := _find_useful_trace_bound(certificate, trace, problem)):
        if _is_exceeded(smaller, certificate, trace, problem, certify):
            return f"A replay with smaller steps exceeds its trace bound: {EXCEEDED_CAUSES}."
        return (
            f"For a useful bound, use stepsize {smaller.stepsize:g}: the trace bound is then "
            f"{smaller.value:.3g}, below the initial value of {certificate.initial:.3g}, "
            f"{IF_CONSTANTS_HOLD}."
        )
    if best is None:
        if any(c.formula == PROOF_CONDITION for rate in certificate.rates for c in rate.conditions):
            return "A user-defined class replaces the update rule that the proofs are about."
        needs_iid = certificate.rates and all(rate.needs_iid_data for rate in certificate.bounds)
        return "The theorems that were checked need IID data." if needs_iid else ""
    if best.theorem.up_to_constants:
        return f"This rate is for stepsizes around {best.own_stepsize:.2g}."
    term = max(best.terms, key=lambda term: term.value)
    if term.name == "speed" and best is certificate.trace_bound:  # it explodes at its largest γ
        return "To lower the bound, run more steps: its speed term is the largest."
    if term.name == "speed":
        return (
            "To lower the bound, run more steps, or raise the stepsize as far as its conditions "
            "allow: its speed term is the largest."
        )
    if term.name == DATA_TERM:
        return (
            "To lower the bound, use a smaller stepsize and more steps. On non-IID data, the "
            "workers also need equal shares of the steps, as with shuffled or ace."
        )
    if "γ" in term.formula:
        return (
            f"To lower the bound, use a smaller stepsize and more steps: its {term.name} term is "
            "the largest."
        )
    return f"The {term.name} term of the bound is the largest, and does not depend on the stepsize."


def _is_exceeded(
    bound: Guarantee,
    certificate: Certificate,
    trace: Trace,
    problem: Problem,
    certify: Callable[..., Certificate],
) -> bool:
    """Return True if a replay at the stepsize of `bound` exceeds it."""
    constants = certificate.constants
    try:
        replayed = certify(
            trace, problem, bound.stepsize, constants=constants, along=False, trace_bound=False
        )
    except AsgradError:  # it diverged
        return True
    return replayed.slack(bound) < 1 - 1e-9


def _find_useful_trace_bound(
    certificate: Certificate, trace: Trace, problem: Problem
) -> Guarantee | None:
    """Halve the stepsize until the trace bound is not vacuous; give up when it stops falling."""
    previous = certificate.trace_bound
    if previous is None or previous.needs_iid_data:
        return None
    for _ in range(_MAX_HALVINGS):
        stepsize = float(f"{previous.stepsize / 2:.3g}")  # the value that is printed
        bound = compute_trace_bound(
            trace, certificate.constants, stepsize, lambda: problem.smoothness
        )
        if bound.value < certificate.initial:
            return bound
        if math.isfinite(previous.value) and bound.value >= previous.value:
            break
        previous = bound
    return None
