"""The breakdown of the workers' time by activity."""

from types import SimpleNamespace

import numpy as np
import pytest

from asgrad.serving.server.goodput import split_time
from asgrad.trace import JobStatus

pytestmark = pytest.mark.slow


def test_time_split_of_a_trace_worked_out_by_hand():
    nan = np.nan
    jobs = SimpleNamespace(
        worker=np.array([0, 1, 0]),
        assign_time=np.array([0.0, 0, 8]),
        start_time=np.array([1.0, 1, 9]),
        finish_time=np.array([5.0, nan, nan]),
        arrival_time=np.array([7.0, 4, nan]),
        fate=np.array([JobStatus.APPLIED, JobStatus.LOST, JobStatus.IN_FLIGHT]),
    )
    absences = SimpleNamespace(begin_time=np.array([4.0]), end_time=np.array([nan]))
    header = SimpleNamespace(end_time=10.0)
    trace = SimpleNamespace(jobs=jobs, absences=absences, header=header, n_workers=2)
    rest = {"discarded": 4, "unfinished": 2}
    assert split_time(trace) == {"training": 4, "download": 1, "upload": 2, "waiting": 1, **rest}
    halved = {"training": 6, "download": 0.5, "upload": 1, "waiting": 0.5, **rest}
    assert split_time(trace, overlapped_seconds=2) == halved
