"""Tests of merging scheduled outages."""

from __future__ import annotations

import math

import pytest

import asgrad as ag


@pytest.mark.parametrize(
    ("spans", "merged"),
    [
        ([(1, 3), (2, 4)], [1, 4]),
        ([(2, 3), (1, 6), (4, 5), (7, 8)], [1, 6, 7, 8]),
        ([(1, 2), (2, 3), (1, 2)], [1, 3]),
        ([(1, 1), (2, 3), (5, 5)], [2, 3]),
        ([(4, 4)], []),
        ([(1, math.inf), (2, 3)], [1, math.inf]),
    ],
)
def test_outages_are_merged_per_worker(tmp_path, spans, merged):
    path = tmp_path / "away.csv"
    path.write_text("worker,begin,end\n1,1.5,2.5\n" + "".join(f"0,{a},{b}\n" for a, b in spans))
    begins, ends = zip((1.5, 2.5), *spans, strict=True)
    listed = ag.times.ScheduledOutages([1] + [0] * len(spans), begins, ends)
    for condition in (listed, ag.times.Availability(str(path))):
        clock = ag.times.parse_times("test", ("fixed", condition)).begin(2, 0)
        assert clock.changes.moments.tolist() == [*merged, 1.5, 2.5, math.inf]


def test_outage_of_zero_length_loses_no_job():
    trace = ag.simulate("pure", "fixed+away:workers=0,begins=1.5,ends=1.5", n_workers=1, steps=3)
    assert trace.step_times.tolist() == [1, 2, 3]
