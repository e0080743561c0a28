# mypy: allow-untyped-defs
"""Running totals of the threads' job logs: all that a resumed run needs from them."""

from __future__ import annotations

from numba import types

from asgrad.kernels import compiled
from asgrad.training.shared_memory.buffers import IN_FLIGHT, NONFINITE

# Columns of a thread's totals. Checkpoints store them, so their order is fixed.
N_STEPS, N_ARRIVED, N_NONFINITE, DELAY_SUM, LONGEST_DELAY, N_TOTALS = range(6)


@compiled(types.void(types.int64[:, ::1], types.int64[::1]))
def add_totals(log, totals):
    """Add a thread's `log`, whose columns are those of `JOB_DTYPE`, to its `totals`."""
    for job in range(log.shape[0]):
        read_step, step = log[job, 0], log[job, 1]
        totals[N_ARRIVED] += step != IN_FLIGHT
        totals[N_NONFINITE] += step == NONFINITE
        if step >= 0:
            totals[N_STEPS] += 1
            totals[DELAY_SUM] += step - read_step
            totals[LONGEST_DELAY] = max(totals[LONGEST_DELAY], step - read_step)
