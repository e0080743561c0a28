"""When workers without a server compute and wait: traces worked out by hand, and laws of time."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.trace.tables import JobStatus
from asgrad.trace.validation import check

PATH = "d-psgd:graph=path"  # 0 – 1 – 2


def starts(trace: ag.Trace, worker: int) -> list[float]:
    """When a worker began its jobs."""
    return trace.jobs.start_time[trace.jobs.worker == worker].tolist()


def test_a_round_waits_for_neighbours_only():
    """Workers 0, 1, 2 take 1, 1 and 5 s. A node begins round k + 1 once it has its gradient and its
    neighbours have begun round k, since they send their models then.

    Node 2 begins at 0, 5, 10. Node 1 waits for it: 0, 1 (both neighbours began at 0), then for node
    2's second model, of second 5: 5, then 10. Node 0 waits for node 1 alone: 0, 1, 2 (node 1 began
    its second round at 1), then 5, since node 1 begins its third round then, and 10.
    """
    trace = ag.simulate(PATH, ag.times.Fixed((1.0, 1.0, 5.0)), n_workers=3, steps=2)
    assert_array_equal(trace.step_times, [5.0, 10.0])
    assert starts(trace, 2) == [0.0, 5.0, 10.0]
    assert starts(trace, 1) == [0.0, 1.0, 5.0, 10.0]
    assert starts(trace, 0) == [0.0, 1.0, 2.0, 5.0, 10.0]
    assert trace.header.end_time == 10.0
    applied = trace.jobs.fate == JobStatus.APPLIED
    assert applied.sum() == 6
    assert trace.n_sent == 2 * 2 * 2  # two edges, two steps, both ways


def test_messages_travel_while_gradients_are_computed():
    """D-PSGD: the longer of both; D²: both, one after the other. A message is latency + 16 B/8 B/s.

    DSGT sends two vectors: 0.5 + 2 · 2 s.
    """
    links = "fixed:2+links:latency=0.5,bandwidth=8,size=16"
    for text, seconds in {
        "d-psgd": 2.5,
        "dsgt": 4.5,
        "d2": 4.5,
        "local-gossip:every=1": 4.5,
    }.items():
        trace = ag.simulate(text, links, n_workers=4, steps=3)
        assert_allclose(trace.step_times, seconds * np.arange(1, 4))
    busy = ag.simulate("d-psgd", "fixed+links:server_bandwidth=8,size=80", n_workers=4, steps=3)
    assert_array_equal(busy.step_times, [1.0, 2.0, 3.0])  # no message takes the server's link
    # Of two nodes the one with the slower link says how long their message takes.
    uneven = ag.times.Conditions(ag.times.Fixed(1.0), (ag.times.Links(latency=(0.0, 3.0, 0.0)),))
    trace = ag.simulate(PATH, uneven, n_workers=3, steps=1)
    assert_array_equal(trace.step_times, [3.0])


def test_compare_says_how_large_messages_are():
    """A model of 3 numbers has 24 bytes: 3 s at 8 B/s."""
    problem = ag.problems.Quadratic([1.0, 2.0, 3.0], n_workers=4)
    found = ag.compare(
        problem, "fixed+links:bandwidth=8", ["d-psgd", "pure"], steps=5, seeds=1, stepsizes=[0.1]
    )
    assert_allclose(found.traces["d-psgd", 0].step_times, 3.0 * np.arange(1, 6))


def test_choco_sends_codes():
    """100 numbers of 8 bytes, of which 10 are sent, with their places: at 8 B/s, the code's length.

    The code of top-k has 8 bytes for a number and 4 for its place.
    """
    links = "fixed+links:bandwidth=8,size=800"
    for text, n_bytes in {"choco+top-k:k=10": 120, "choco": 800}.items():
        trace = ag.simulate(text, links, n_workers=4, steps=2)
        assert_allclose(trace.step_times, np.array([1, 2]) * n_bytes / 8)


def test_defacto_gathers_along_a_tree():
    """A path of height 3: 6 gradients of 1 s, then 3 messages to node 0 and 3 back, of 1 s."""
    trace = ag.simulate("defacto:graph=path", "fixed+links:latency=1", n_workers=4, steps=2)
    assert_array_equal(trace.step_times, [12.0, 24.0])
    assert trace.contributions.job.size == 2 * 6 * 4
    assert trace.n_sent == 2 * 2 * 3


def test_ad_psgd_waits_for_nobody():
    """Each worker begins its next gradient when it has used its last, however slow the others."""
    trace = ag.simulate("ad-psgd", "linear", n_workers=4, until_time=24)
    for worker in range(4):
        assert_allclose(starts(trace, worker), np.arange(0, 25, worker + 1.0))
    assert trace.n_steps == 24 + 12 + 8 + 6
    assert trace.header.stopped_by == "time"
    met = np.abs(trace.mixings.worker - trace.mixings.other)
    assert set(met.tolist()) == {1, 3}  # the ring's edges
    assert (trace.jobs.fate == JobStatus.IN_FLIGHT).sum() == 4


def test_who_meets_at_one_moment_has_its_gradient_by_then():
    """Of moments that are one but for rounding the first is recorded, and nothing ends after it."""
    trace = ag.simulate("ad-psgd", "poisson+links:latency=0.3", n_workers=4, steps=200, seed=1)
    jobs = trace.jobs
    sent = ~np.isnan(jobs.finish_time + jobs.arrival_time)
    assert (jobs.finish_time <= jobs.arrival_time)[sent].all()


@pytest.mark.parametrize("text", ["d-psgd", "detag", "defacto", "local-gossip:every=3", "ad-psgd"])
@pytest.mark.parametrize("times", ["exponential", "linear+links:latency=0.4", "sqrt+phases"])
def test_laws(text, times, tmp_path):
    """Equal seeds give equal traces, also from disk; limits agree; and nobody does two things."""
    options = {"n_workers": 6, "seed": 4}
    trace = ag.simulate(text, times, steps=20, **options)
    assert ag.simulate(text, times, steps=20, **options).equals(trace)
    assert ag.Trace.load(trace.save(tmp_path / "trace")).equals(trace)
    end = trace.header.end_time
    again = ag.simulate(text, times, until_time=end, **options)
    assert_array_equal(again.step_times, trace.step_times)
    jobs = trace.jobs
    assert (np.diff(jobs.assign_time) >= 0).all()
    for worker in range(6):
        mine = np.flatnonzero(jobs.worker == worker)
        assert_array_equal(jobs.draw[mine], np.arange(mine.size))
        finished = np.fmin(jobs.finish_time, jobs.arrival_time)[mine]
        assert (jobs.start_time[mine][1:] >= finished[:-1]).all()
    early = ag.simulate(text, times, jobs=17, **options)
    assert early.summary.n_computed >= 17
    assert ag.simulate(text, times, jobs=early.summary.n_computed, **options).equals(early)
    assert early.header.stopped_by == "jobs"
    assert_array_equal(trace.until(7).step_times, trace.step_times[:7])


def test_times_of_ones_own():
    """In plain Python, with the same loop."""

    class Mine(ag.Times):
        """Twice as long each time."""

        def seconds(self, worker, draw, start):
            """2^draw."""
            return 2.0**draw

    for text in ("d-psgd", "ad-psgd"):
        trace = ag.simulate(text, Mine(), n_workers=3, until_time=7)
        assert starts(trace, 1) == [0.0, 1.0, 3.0, 7.0]


@pytest.mark.parametrize(
    ("times", "limit", "line"),
    [
        ("fixed:0", {"until_time": 3}, "jobs must take time"),
        (ag.times.Fixed((1.0, np.inf, 1.0)), {"steps": 9}, "at least one job must end"),
    ],
)
def test_times_that_do_not_go_with_gossip_are_refused(times, limit, line, refused):
    """In one line."""
    assert line in refused(lambda: ag.simulate("d-psgd", times, n_workers=3, **limit))


def test_a_worker_that_never_answers_stops_its_neighbours_only():
    """On a path of 5 the far end goes on as long as its neighbours can."""
    times = ag.times.Fixed((np.inf, 1.0, 1.0, 1.0, 1.0))
    trace = ag.simulate("d-psgd:graph=path", times, n_workers=5, until_time=50)
    assert trace.n_steps == 0
    assert [len(starts(trace, worker)) for worker in range(5)] == [1, 2, 3, 4, 5]


def test_what_memory_cannot_hold_is_refused(refused):
    """Guessed from the first rounds, whatever the limit."""
    for text in ("d-psgd", "ad-psgd"):
        for limit in ({"steps": 10**15}, {"jobs": 10**15}, {"until_time": 1e15}):
            line = refused(lambda t=text, many=limit: ag.simulate(t, "fixed", n_workers=4, **many))
            assert "jobs would take" in line
    for text in ("detag:rounds=1000000000000", "defacto:rounds=1000000000000"):  # a single step
        line = refused(lambda t=text: ag.simulate(t, "fixed", n_workers=4, steps=1))
        assert "jobs would take" in line


def test_progress_makes_a_whole():
    """Shares sum to 1."""
    for text in ("d-psgd", "ad-psgd"):
        for limit in ({"steps": 3000}, {"until_time": 700.0}):
            told: list[float] = []
            ag.simulate(text, "exponential", n_workers=4, progress=told.append, **limit)
            assert_allclose(sum(told), 1.0)
            assert min(told) >= 0


def test_a_trace_without_its_mixings_is_damaged(refused, tmp_path):
    """Who mixed with whom cannot be guessed; an empty table is one."""
    for steps in (0, 3):
        trace = ag.simulate("d-psgd", "fixed", n_workers=3, steps=steps)
        path = trace.save(tmp_path / str(steps))
        assert ag.Trace.load(path).equals(trace)
        (path / "mixings.parquet").unlink()
        assert "mixings.parquet is missing" in refused(lambda p=path: ag.Trace.load(p))


def test_a_summary_without_a_trace():
    """It says the same."""
    for text in ("d-psgd", "ad-psgd"):
        options = {"n_workers": 3, "steps": 9}
        trace = ag.simulate(text, "linear", **options)
        assert repr(ag.simulate(text, "linear", record=False, **options)) == repr(trace.summary)


def test_jobs_that_take_no_time(refused):
    """A limit on a count ends the run all the same; time alone never would."""
    for text in ("d-psgd", "ad-psgd", "detag:rounds=2"):
        trace = ag.simulate(text, "fixed:0", n_workers=3, steps=1000)
        assert (trace.n_steps, trace.summary.n_in_flight <= 9) == (1000, True)
        few = ag.simulate(text, "fixed:0", n_workers=3, jobs=12)
        assert few.n_steps == {"d-psgd": 4, "ad-psgd": 12, "detag:rounds=2": 2}[text]
        line = refused(lambda t=text: ag.simulate(t, "fixed:0", n_workers=3, until_time=3))
        assert "jobs must take time" in line


def test_a_comparison_says_what_workers_sent_one_another():
    """Three edges, both ways, five rounds: 30 models of 800 bytes, or codes of 120."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 100), n_workers=3)
    methods = ["sync", "d-psgd", "choco:share=0.2+top-k:k=10"]
    found = ag.compare(problem, "fixed", methods, steps=5, seeds=1, stepsizes=[0.1])
    (sent,) = (note for note in found.notes if "Sent from worker to worker" in note)
    assert sent.endswith(": d-psgd 24 kB; choco:share=0.2+top-k:k=10 3.6 kB.")


def test_defacto_sends_whole_sums_whatever_its_gradients_were_cut_to():
    """On a path of three the sum goes two edges up, and the mean down: 4 · 5 vectors of 800 B."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 100), n_workers=3)
    methods = ["defacto:path+top-k:k=10"]
    found = ag.compare(problem, "fixed", methods, steps=5, seeds=1, stepsizes=[0.1])
    (sent,) = (note for note in found.notes if "Sent from worker to worker" in note)
    assert sent.endswith("top-k:k=10 16 kB.")


def test_meetings_at_one_moment():
    """0.1 + 0.1 + 0.1 and 0.3 are one to the clock, and the trace has one number for both."""
    trace = ag.simulate("ad-psgd:ring", "fixed:scale=0.1/0.3/0.7", n_workers=3, steps=60)
    check(trace.tables, 3, "test")
