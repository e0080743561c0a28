"""Conversion of job logs to trace tables."""

from __future__ import annotations

import numpy as np
import pytest

from asgrad.training.shared_memory.buffers import JOB_DTYPE
from asgrad.training.shared_memory.to_trace import logs_to_tables

pytestmark = pytest.mark.slow


def test_times_between_clock_reads_are_interpolated():
    """The clock is read after jobs 0 and 4, at 2 s and 10 s. Other jobs repeat the last reading."""
    log = np.zeros(6, JOB_DTYPE)
    log["read_step"] = log["step"] = np.arange(6)
    log["end"] = np.array([2, 2, 2, 2, 10, 10]) * 10**9
    tables = logs_to_tables([log], 1.0)
    np.testing.assert_array_equal(tables.jobs.arrival_time, [2, 4, 6, 8, 10, 10])
    np.testing.assert_array_equal(tables.jobs.start_time, [0, 2, 4, 6, 8, 10])
