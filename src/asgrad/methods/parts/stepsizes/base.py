# mypy: allow-untyped-defs
"""Base classes of stepsize rules, which scale each gradient according to its delay."""

from __future__ import annotations

import inspect
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

import numpy as np
from numba import types

from asgrad._base.component import Component
from asgrad._base.specs import label
from asgrad.errors import AsgradError
from asgrad.kernels import HasKernel, inlined
from asgrad.methods.theorems import HasTheorems

FACTOR = types.float64(types.float64[::1], types.float64, types.int64)
"""The signature of the kernel of a stepsize rule; see `Stepsize`."""
OBSERVE = types.boolean(types.float64[::1], types.float64, types.int64)
"""The signature of `StatefulStepsize.observe`."""

# The range of L in which 1/L and its multiples are finite.
_MIN_SMOOTHNESS, _MAX_SMOOTHNESS = 1e-300, 1e300


class Stepsize(HasKernel, HasTheorems, Component):
    """Base class of rules that map the base stepsize γ and a job's delay τ to that job's stepsize.

    kernel(parameters, stepsize, delay) returns the factor by which the job's gradient is
    multiplied. `parameters` is the array returned by the method of that name.

    Examples
    --------
    This rule halves the stepsize for each step of delay.

    >>> import asgrad as ag
    >>> class Halving(ag.stepsizes.Stepsize):
    ...     def parameters(self, run):
    ...         return [0.5]
    ...
    ...     @staticmethod
    ...     def kernel(parameters, stepsize, delay):
    ...         return parameters[0] ** delay
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 2, 3])
    >>> x = ag.replay(trace, problem, 1.0, recipe=Halving()).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 0.5, 0.25, 0.125]
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""

    @abstractmethod
    def parameters(self, run: Mapping[str, float]) -> np.ndarray:
        """Return the stepsize rule's settings as the float64 array that its kernel receives.

        Parameters
        ----------
        run : Mapping[str, float]
            Constants of the run: "concurrency" (τ_C), "n_workers" and "smoothness" (the problem's
            L). The values that are read are stored in the trace of a training run.
        """

    @property
    def label(self) -> str:
        """The stepsize rule and its parameters in command-line syntax."""
        return label(self)


class StatefulStepsize(Stepsize):
    """Base class of stepsize rules that also depend on the delays of earlier gradients.

    `parameters` returns the initial state, and each lane of a run works on its own copy. Two
    kernels receive it for each gradient, in the order in which the steps first use them:

    - kernel(state, stepsize, delay) returns the gradient's factor. It must not change the state,
      because Leashed-SGD calls it once for each attempt.
    - observe(state, stepsize, delay) then updates the state in place. It returns False if the state
      will never change again, and otherwise True.

    Checkpoints include the state. Shared-memory threads call both kernels under a lock until
    `observe` returns False. A server stores the gradients of a pending step separately instead of
    summing them on arrival.

    Examples
    --------
    This rule divides the stepsize by 1 plus the longest delay so far.

    >>> import asgrad as ag
    >>> class LongestDelay(ag.stepsizes.StatefulStepsize):
    ...     def parameters(self, run):
    ...         return [0.0]
    ...
    ...     @staticmethod
    ...     def kernel(state, stepsize, delay):
    ...         return 1 / (1 + max(state[0], delay))
    ...
    ...     @staticmethod
    ...     def observe(state, stepsize, delay):
    ...         state[0] = max(state[0], delay)
    ...         return True
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=1)  # f(x) = x
    >>> trace = ag.Trace.from_delays([0, 1, 0, 3, 0])
    >>> x = ag.replay(trace, problem, 1.0, recipe=LongestDelay()).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 0.5, 0.5, 0.25, 0.25]
    """

    observe: ClassVar[Callable]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        attribute = vars(cls).get("observe")
        if inspect.isfunction(function := getattr(attribute, "__func__", attribute)):
            cls.observe = inlined(function)

    def check_kernel(self) -> None:
        """Raise if a user-defined stepsize rule lacks its `kernel` or its `observe` function."""
        super().check_kernel()
        if not callable(getattr(self, "observe", None)):
            raise AsgradError(
                f"{type(self).__name__}: observe must be a function, got none; see "
                "help(ag.stepsizes.StatefulStepsize) for its arguments."
            )


def get_observer(rule: Stepsize) -> Callable | None:
    """Return the `observe` kernel of a stepsize rule, or None if the rule has no state."""
    return type(rule).observe if isinstance(rule, StatefulStepsize) else None


def compute_factors(
    rule: Stepsize, run: Mapping[str, float], stepsize: float, delays: np.ndarray
) -> np.ndarray:
    """Return the factors that a rule gives to a run's gradients.

    Parameters
    ----------
    rule : Stepsize
        The stepsize rule.
    run : Mapping[str, float]
        Constants of the run, as in `Stepsize.parameters`.
    stepsize : float
        The base stepsize γ.
    delays : ndarray of int, shape (n_gradients,)
        The delays of all gradients, in order of first use.
    """
    state, observe = rule.numbers(rule.parameters(run)).copy(), get_observer(rule)
    kernel, factors, done = type(rule).kernel, np.empty(len(delays)), 0
    while observe and done < len(delays):
        factors[done] = kernel(state, stepsize, int(delays[done]))
        observe = observe if observe(state, stepsize, int(delays[done])) else None
        done += 1
    distinct, which = np.unique(delays[done:], return_inverse=True)
    factors[done:] = np.array([kernel(state, stepsize, int(delay)) for delay in distinct])[which]
    return factors


@inlined
def observe_nothing(state, stepsize, delay):
    """Return False; the `observe` kernel of rules without state."""
    return False


def resolve_smoothness(caller: str, given: float | None, run: Mapping[str, float]) -> float:
    """Return the smoothness constant L for a stepsize rule.

    Parameters
    ----------
    caller : str
        Class name of the rule, for the error message.
    given : float or None
        The value passed by the user, which takes precedence.
    run : Mapping[str, float]
        Constants of the run. Its "smoothness" must be known if `given` is None.
    """
    hint = f"smoothness=... (on the command line, for example, {caller.lower()}:smoothness=10)"
    return require_smoothness(caller, run["smoothness"], hint) if given is None else given


def require_smoothness(caller: str, smoothness: float, hint: str) -> float:
    """Return a problem's smoothness constant, or raise if no stepsize can be derived from it.

    Parameters
    ----------
    caller : str
        Name of the function or class, for the error message.
    smoothness : float
        The problem's L; NaN if unknown.
    hint : str
        The argument that the error message asks the user to pass.
    """
    if not _MIN_SMOOTHNESS <= smoothness <= _MAX_SMOOTHNESS:
        reason = (
            "is unknown; set the problem's `smoothness` attribute or"
            if np.isnan(smoothness)
            else f"must be finite and > 0 to derive a stepsize, got {smoothness:g};"
        )
        raise AsgradError(f"{caller}: the problem's smoothness constant {reason} pass {hint}.")
    return smoothness
