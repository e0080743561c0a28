"""Asynchronous local SGD: slow workers take fewer local steps."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import AsgradError, check_integer
from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import apply, assign, job_time, take_step
from asgrad.methods.state import get_float, set_float
from asgrad.theorems import Theorem, several

# state: H, the least H_i, where the fastest worker stands; then of every worker its H_i, how many
# jobs it has done, and the mean over them of the time of a gradient
_MOST, _LEAST, _FASTEST, _OWN = 0, 1, 2, 3
_JOBS, _TIME, _EACH = 1, 2, 3


@inlined
def _mean_time(state, at, took):
    """Return a worker's mean time with one more; note who is fastest now."""
    state[at + _JOBS] += 1
    before = get_float(state, at + _TIME)
    own = took if state[at + _JOBS] == 1 else before + (took - before) / state[at + _JOBS]
    set_float(state, at + _TIME, own)
    is_passed = at == state[_FASTEST] and own > before  # perhaps, by any other
    for other in range(_OWN, state.size, _EACH) if is_passed else range(at, at + 1, 1):
        if get_float(state, other + _TIME) < get_float(state, state[_FASTEST] + _TIME):
            state[_FASTEST] = other
    return own


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Step with what arrived; its worker goes on with H_i steps by the time that it needed."""
    at = _OWN + _EACH * worker
    own = _mean_time(state, at, job_time(out) / state[at])
    # Times are differences of moments, and rounded: a whole quotient must not fall below itself.
    share = (1.0 + 1e-9) * get_float(state, state[_FASTEST] + _TIME)
    n_local = state[_MOST]
    if own > 0.0:
        n_local = max(state[_LEAST], min(state[_MOST], int(state[_MOST] * (share / own))))
    state[at] = n_local
    apply(out, 1.0)
    take_step(out)
    assign(out, worker, n_local)


@dataclass(frozen=True)
class LocalSGD(CompiledMethod):
    """Asynchronous local SGD: H_i gradients a job, fewer for slow workers; with +local-steps.

    H_i = max(H_min, ⌊H · fastest/own⌋), from the time that worker i needed for a gradient, in the
    mean over its jobs, and the least such mean; at first H for all. Whoever delivers gets the new
    model at once, as with `Pure`. How a local step moves says the recipe:
    `local-sgd:n=50+local-steps:stepsize=0.1`, of which n is not used; without it all gradients of a
    job are taken at one model.

    For networks so slow that a message costs more than many gradients. With unequal data every
    worker's model drifts to its own optimum, the farther the more steps it takes.

    Parameters
    ----------
    n : int >= 1
        H, of the fastest worker; at most 32767.
    least : int >= 1
        H_min.

    References
    ----------
    Liu et al.: Asynchronous Local-SGD Training for Language Modeling, arXiv 2401.09135 (dynamic
    local updates); its server's steps are `+delayed-nesterov`. Deviations: a worker's time is that
    until its job arrives, so that one whose uploads take long is taken for slow; and a mean, so
    that one lucky job does not make all others seem slow.
    """

    n: int = 50
    least: int = 5

    name: ClassVar[str] = "local-sgd"
    reference: ClassVar[str] = "Asynchronous local SGD, arXiv 2401.09135"
    refuses: ClassVar[Mapping[str, str]] = {
        "accumulation": "it says itself how many gradients a job adds up; set n"
    }

    theorems: ClassVar[tuple[Theorem, ...]] = (several(),)

    def __post_init__(self) -> None:
        check_integer("LocalSGD", "n", self.n, minimum=1, maximum=2**15 - 1)
        check_integer("LocalSGD", "least", self.least, minimum=1)
        if self.least > self.n:
            raise AsgradError(f"LocalSGD: least must be at most n = {self.n}, got {self.least}.")

    def symbols(self, n_workers: int) -> dict[str, float]:
        """Return what the formulas call the parameters; without +local-steps η = 0."""
        return {"H": self.n, "h": self.least, "η": 0.0}

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the opening: every worker has a job of H gradients at x_0."""
        each = np.array([self.n, 0, np.array(np.inf).view(np.int64)])
        state = np.concatenate([[self.n, self.least, _OWN], np.tile(each, n_workers)])
        return MethodInit(state, np.arange(n_workers), _rule, 0, says_work=True, work=self.n)
