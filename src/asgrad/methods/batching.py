# mypy: allow-untyped-defs
"""Batching of b arrivals into one step, shared by several rules."""

from __future__ import annotations

from asgrad.kernels import inlined
from asgrad.methods.decisions import apply, take_step


@inlined
def add_to_batch(state, size, count, out):
    """Add the arrived gradient to a batch of b; if that fills it, take a step and return True.

    Each gradient has weight 1/b. `size` and `count` are non-negative indices into the method's
    `state`: state[size] is b, and state[count] is the number of arrivals since the last step.
    Decisions are written to `out`.
    """
    apply(out, 1.0 / state[size])
    state[count] += 1
    if state[count] < state[size]:
        return False
    take_step(out)
    state[count] = 0
    return True
