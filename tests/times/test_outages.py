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


@pytest.mark.parametrize("start", [1_700_000_000, 1_700_000_000_000])
def test_unix_times_are_rejected(tmp_path, start):
    path = tmp_path / "away.csv"
    path.write_text(f"worker,begin,end\n0,0,1\n0,{start},{start + 60}\n1,{start + 20},\n")
    for condition in (ag.times.Availability(str(path)), ag.times.ScheduledOutages(0, start)):
        with pytest.raises(ag.AsgradError, match=f"got {start}, which looks like a Unix"):
            ag.simulate("pure", ("fixed", condition), n_workers=2, steps=1)


def test_distant_end_is_accepted():
    trace = ag.simulate("pure", "fixed+away:begins=1.5,ends=1e12", n_workers=2, steps=4)
    assert trace.step_times.tolist() == [1, 1, 2, 3]
