"""From what threads have written down to the tables of a trace."""

from __future__ import annotations

import numpy as np

from asgrad.training.shared_memory.buffers import JOB_DTYPE
from asgrad.training.shared_memory.to_trace import logs_to_tables


def test_jobs_between_two_looks_at_the_clock_took_the_same_time():
    """A thread looks after its jobs 0 and 4, at 2 and 10 s, and writes 2 s down for those between;
    after the last look it has only that."""
    log = np.zeros(6, JOB_DTYPE)
    log["read_step"] = log["step"] = np.arange(6)
    log["end"] = np.array([2, 2, 2, 2, 10, 10]) * 10**9
    found = logs_to_tables([log], 1.0)
    np.testing.assert_array_equal(found.jobs.arrival_time, [2, 4, 6, 8, 10, 10])
    np.testing.assert_array_equal(found.jobs.start_time, [0, 2, 4, 6, 8, 10])
