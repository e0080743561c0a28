# mypy: allow-untyped-defs
"""ACED: ACE restricted to the workers whose latest gradient is recent."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_flag, check_integer
from asgrad.kernels import compiled, inlined
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.methods.decisions import assign, clear, drop, hold, take_step, weigh
from asgrad.methods.tuning import TuningRange, scale_by_workers

# State layout: the cap, the number of entries needed for a step, the number of filled entries now
# and in the last step, a lower bound on their read steps, and each entry's read step (or _EMPTY).
_MAX_DELAY, _NEEDED, _FILLED, _AVERAGED, _OLDEST, _READ_STEPS = range(6)
_EMPTY = -1


@inlined
def _remove_stale(state, read_steps, step, out):
    """Discard stored gradients older than `max_delay`, and find the oldest remaining one."""
    state[_OLDEST] = step
    for i in range(read_steps.size):
        if read_steps[i] == _EMPTY:
            continue
        if step - read_steps[i] > state[_MAX_DELAY]:
            clear(out, i)
            read_steps[i] = _EMPTY
            state[_FILLED] -= 1
        else:
            state[_OLDEST] = min(state[_OLDEST], read_steps[i])


@compiled(RULE)
def _rule(state, worker, read_step, step, out):
    """Store the gradient as its worker's latest, and step with the mean of all recent ones."""
    if step - read_step > state[_MAX_DELAY]:
        drop(out)
        assign(out, worker)
        return
    read_steps = state[_READ_STEPS:]
    clear(out, worker)
    hold(out, worker)
    state[_FILLED] += read_steps[worker] == _EMPTY
    state[_OLDEST] = min(state[_OLDEST], read_step)
    read_steps[worker] = read_step
    if step - state[_OLDEST] > state[_MAX_DELAY]:
        _remove_stale(state, read_steps, step, out)
    filled = state[_FILLED]
    if filled >= state[_NEEDED]:
        if filled == state[_AVERAGED]:
            weigh(out, worker, 1.0 / filled)
        else:
            for i in range(read_steps.size):
                if read_steps[i] != _EMPTY:
                    weigh(out, i, 1.0 / filled)
        state[_NEEDED], state[_AVERAGED] = 1, filled
        take_step(out)
    assign(out, worker)


@dataclass(frozen=True)
class ACED(CompiledMethod):
    """ACED is ACE without the gradients that are older than a cap.

    x_{t+1} = x_t − (γ/|A|) Σ_{i ∈ A} G_i, where G_i is the latest gradient of worker i and A holds
    the workers whose G_i was computed at x_r with t − r <= τ_cap. Each arrival takes one step,
    except that a gradient that is already too old is dropped without a step.

    A worker that is very slow or goes offline thus leaves the average, instead of contributing the
    same gradient forever. On non-IID data, this biases the result toward the remaining workers.
    Each change of |A| reweights the whole table, so a step can cost n times as much as in `ACE`.

    Examples
    --------
    The slow worker's gradient at x_0 leaves the average after step 2. `ACE` would use it in all
    five steps.

    >>> import asgrad as ag
    >>> method = ag.methods.ACED(max_delay=2)  # or "aced:max_delay=2"
    >>> trace = ag.simulate(method, ag.times.Fixed([2, 9]), n_workers=2, steps=5)
    >>> int(trace.first_steps[1]), int(trace.last_steps[1])  # job 1 is the slow worker's first
    (0, 2)

    Parameters
    ----------
    max_delay : int >= 1, optional
        The cap τ_cap, in steps. Defaults to 2n, at which equally fast workers give `ACE`.
    wait : bool
        Wait for a gradient of every worker before the first step. Use False if a worker may be
        offline from the start.

    References
    ----------
    Chang et al.: ACE, arXiv 2511.19066. Deviations: the rule follows a secondary source. The table
    is initialized as in `ACE`. That a dropped gradient causes no step is our choice.
    """

    max_delay: int | None = None
    wait: bool = True

    name: ClassVar[str] = "aced"
    reference: ClassVar[str] = "ACED, arXiv 2511.19066"
    favors_fast_workers: ClassVar[bool] = False

    def __post_init__(self) -> None:
        check_flag("ACED", "wait", self.wait)
        if self.max_delay is not None:
            check_integer("ACED", "max_delay", self.max_delay, minimum=1)

    def tuning_range(self, n_workers: int) -> TuningRange | None:
        """Return n, 2n and 8n for `max_delay`, unless the user set it."""
        if self.max_delay is not None:
            return None
        return TuningRange("max_delay", scale_by_workers(n_workers, 1, 2, 8), minimum=1)

    def defaults(self, n_workers: int) -> str:
        """Describe the default of `max_delay` for display; empty if the user set it."""
        text = f"max_delay = {2 * n_workers} (twice the number of workers)"
        return text if self.max_delay is None else ""

    def begin(self, n_workers: int, seed: int) -> MethodInit:
        """Return the initial state: no stored gradients, and one job per worker at x_0."""
        state = np.zeros(_READ_STEPS + n_workers, np.int64)
        state[_MAX_DELAY] = self.max_delay or 2 * n_workers
        state[_NEEDED], state[_READ_STEPS:] = n_workers if self.wait else 1, _EMPTY
        return MethodInit(state, np.arange(n_workers), _rule, n_workers)
