"""Simulated timing of decentralized methods: hand-computed traces and invariants."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.trace.tables import JobStatus
from asgrad.trace.validation import check_tables

PATH = "d-psgd:graph=path"  # 0 – 1 – 2


def starts(trace: ag.Trace, worker: int) -> list[float]:
    """Return the start times of a worker's jobs."""
    return trace.jobs.start_time[trace.jobs.worker == worker].tolist()


def test_round_waits_only_for_neighbors():
    """Workers take 1, 1 and 5 s. Round k + 1 needs the local gradient and the neighbors' models,
    which they send at the start of round k.

    Node 2 starts at 0, 5 and 10. Node 1 starts at 0 and 1, then waits for node 2 until 5 and 10.
    Node 0 waits only for node 1, so it starts at 0, 1, 2, 5 and 10.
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


def test_communication_overlaps_computation():
    """A D-PSGD round takes the longer of gradient and message; a D² round takes their sum.

    Sending to a ring's two neighbors takes 0.5 s + 2 · 16 B / (8 B/s). DSGT sends two vectors to
    each. The complete graph of `local-gossip` has three neighbors.
    """
    links = "fixed:2+links:latency=0.5,bandwidth=8,size=16"
    for text, seconds in {
        "d-psgd": 4.5,
        "dsgt": 8.5,
        "d2": 6.5,
        "local-gossip:every=1": 8.5,
    }.items():
        trace = ag.simulate(text, links, n_workers=4, steps=3)
        assert_allclose(trace.step_times, seconds * np.arange(1, 4))
    busy = ag.simulate("d-psgd", "fixed+links:server_bandwidth=8,size=80", n_workers=4, steps=3)
    assert_array_equal(busy.step_times, [1.0, 2.0, 3.0])  # gossip bypasses the server link
    # The slower of the two nodes' links determines a message's duration.
    uneven = ag.times.Conditions(ag.times.Fixed(1.0), (ag.times.Links(latency=(0.0, 3.0, 0.0)),))
    trace = ag.simulate(PATH, uneven, n_workers=3, steps=1)
    assert_array_equal(trace.step_times, [3.0])


@pytest.mark.parametrize(("graph", "degree"), [("ring", 2), ("complete", 7), ("star", 7)])
def test_a_node_pays_for_each_neighbor(graph, degree):
    """A model takes 2 s, and the latency of 0.5 s counts once."""
    times = "fixed+links:latency=0.5,bandwidth=8,size=16"
    trace = ag.simulate(f"d-psgd:{graph}", times, n_workers=8, steps=3)
    assert_allclose(trace.step_times, (0.5 + 2 * degree) * np.arange(1, 4))


def test_pairs_send_one_message():
    times = "fixed+links:bandwidth=8,size=16"
    trace = ag.simulate("ad-psgd:complete", times, n_workers=8, steps=1)
    pair = ag.simulate("ad-psgd:complete", times, n_workers=2, steps=1)
    assert_array_equal(trace.step_times, pair.step_times)


@pytest.mark.slow
def test_compare_sets_message_size():
    """A model with 3 parameters has 24 bytes, which take 3 s per neighbor at 8 B/s."""
    problem = ag.problems.Quadratic([1.0, 2.0, 3.0], n_workers=4)
    result = ag.compare(
        problem, "fixed+links:bandwidth=8", ["d-psgd", "pure"], steps=5, seeds=1, stepsizes=[0.1]
    )
    assert_allclose(result.traces["d-psgd", 0].step_times, 6.0 * np.arange(1, 6))


def test_choco_sends_compressed_payloads():
    """Top-10 of 100 sends 8 bytes per value and 4 per index to two neighbors, at 8 B/s."""
    links = "fixed+links:bandwidth=8,size=800"
    for text, n_bytes in {"choco+top-k:k=10": 120, "choco": 800}.items():
        trace = ag.simulate(text, links, n_workers=4, steps=2)
        assert_allclose(trace.step_times, np.array([1, 2]) * 2 * n_bytes / 8)


def test_defacto_reduces_over_tree():
    """On a path of height 3: six 1 s gradients, then three 1 s messages up and three down."""
    trace = ag.simulate("defacto:graph=path", "fixed+links:latency=1", n_workers=4, steps=2)
    assert_array_equal(trace.step_times, [12.0, 24.0])
    assert trace.contributions.job.size == 2 * 6 * 4
    assert trace.n_sent == 2 * 2 * 3


@pytest.mark.parametrize(("graph", "seconds"), [("star", 2 * 11.5), ("path", 2 * 11 * 1.5)])
def test_children_of_defacto_share_their_parents_link(graph, seconds):
    """A message takes 1 s after a latency of 0.5 s. The hub of the star has 11 children."""
    links = "fixed:1e-9+links:latency=0.5,bandwidth=800,size=800"
    trace = ag.simulate(f"defacto:graph={graph}", links, n_workers=12, steps=1)
    assert_allclose(trace.step_times, [seconds])


def test_ad_psgd_never_waits():
    trace = ag.simulate("ad-psgd", "linear", n_workers=4, until_time=24)
    for worker in range(4):
        assert_allclose(starts(trace, worker), np.arange(0, 25, worker + 1.0))
    assert trace.n_steps == 24 + 12 + 8 + 6
    assert trace.header.stopped_by == "time"
    pair_distances = np.abs(trace.mixings.worker - trace.mixings.other)
    assert set(pair_distances.tolist()) == {1, 3}  # the ring's edges
    assert (trace.jobs.fate == JobStatus.IN_FLIGHT).sum() == 4


def test_gradient_finishes_before_averaging():
    """Merging timestamps that differ by rounding must not reorder finish and arrival."""
    trace = ag.simulate("ad-psgd", "poisson+links:latency=0.3", n_workers=4, steps=200, seed=1)
    jobs = trace.jobs
    sent = ~np.isnan(jobs.finish_time + jobs.arrival_time)
    assert (jobs.finish_time <= jobs.arrival_time)[sent].all()


@pytest.mark.parametrize("text", ["d-psgd", "detag", "defacto", "local-gossip:every=3", "ad-psgd"])
@pytest.mark.parametrize("times", ["exponential", "linear+links:latency=0.4", "sqrt+phases"])
def test_laws(text, times, tmp_path):
    """Runs are reproducible and storable, limits agree, and a worker's jobs do not overlap."""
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
        indices = np.flatnonzero(jobs.worker == worker)
        assert_array_equal(jobs.draw[indices], np.arange(indices.size))
        finished = np.fmin(jobs.finish_time, jobs.arrival_time)[indices]
        assert (jobs.start_time[indices][1:] >= finished[:-1]).all()
    early = ag.simulate(text, times, jobs=17, **options)
    assert early.summary.n_computed >= 17
    assert ag.simulate(text, times, jobs=early.summary.n_computed, **options).equals(early)
    assert early.header.stopped_by == "jobs"
    assert_array_equal(trace.until(7).step_times, trace.step_times[:7])


def test_python_time_model():

    class Doubling(ag.Times):
        """Each job takes twice as long as the previous one."""

        def seconds(self, worker, draw, start):
            return 2.0**draw

    for text in ("d-psgd", "ad-psgd"):
        trace = ag.simulate(text, Doubling(), n_workers=3, until_time=7)
        assert starts(trace, 1) == [0.0, 1.0, 3.0, 7.0]


@pytest.mark.parametrize(
    ("times", "limit", "line"),
    [
        ("fixed:0", {"until_time": 3}, "job times must be > 0"),
        (ag.times.Fixed((1.0, np.inf, 1.0)), {"steps": 9}, "no job in flight will ever finish"),
    ],
)
def test_rejects_invalid_times(times, limit, line, error_line):
    assert line in error_line(lambda: ag.simulate("d-psgd", times, n_workers=3, **limit))


def test_hung_worker_blocks_by_distance():
    """A worker at distance k from the hung worker starts k + 1 rounds."""
    times = ag.times.Fixed((np.inf, 1.0, 1.0, 1.0, 1.0))
    trace = ag.simulate("d-psgd:graph=path", times, n_workers=5, until_time=50)
    assert trace.n_steps == 0
    assert [len(starts(trace, worker)) for worker in range(5)] == [1, 2, 3, 4, 5]


def test_rejects_run_exceeding_memory(error_line):
    """The size is extrapolated from the first rounds, for every kind of limit."""
    for text in ("d-psgd", "ad-psgd"):
        for limit in ({"steps": 10**15}, {"jobs": 10**15}, {"until_time": 1e15}):
            line = error_line(
                lambda t=text, many=limit: ag.simulate(t, "fixed", n_workers=4, **many)
            )
            assert "jobs would take" in line
    for text in ("detag:rounds=1000000000000", "defacto:rounds=1000000000000"):  # a single step
        line = error_line(lambda t=text: ag.simulate(t, "fixed", n_workers=4, steps=1))
        assert "jobs would take" in line


def test_progress_sums_to_one():
    for text in ("d-psgd", "ad-psgd"):
        for limit in ({"steps": 3000}, {"until_time": 700.0}):
            increments: list[float] = []
            ag.simulate(text, "exponential", n_workers=4, progress=increments.append, **limit)
            assert_allclose(sum(increments), 1.0)
            assert min(increments) >= 0


def test_load_requires_mixings(error_line, tmp_path):
    """The file is required even if the table is empty."""
    for steps in (0, 3):
        trace = ag.simulate("d-psgd", "fixed", n_workers=3, steps=steps)
        path = trace.save(tmp_path / str(steps))
        assert ag.Trace.load(path).equals(trace)
        (path / "mixings.parquet").unlink()
        assert "mixings.parquet is missing" in error_line(lambda p=path: ag.Trace.load(p))


def test_unrecorded_summary_matches_trace():
    for text in ("d-psgd", "ad-psgd"):
        options = {"n_workers": 3, "steps": 9}
        trace = ag.simulate(text, "linear", **options)
        assert repr(ag.simulate(text, "linear", record=False, **options)) == repr(trace.summary)


def test_zero_duration_jobs(error_line):
    """A step or job limit ends the run; a time limit alone is rejected."""
    for text in ("d-psgd", "ad-psgd", "detag:rounds=2"):
        trace = ag.simulate(text, "fixed:0", n_workers=3, steps=1000)
        assert (trace.n_steps, trace.summary.n_in_flight <= 9) == (1000, True)
        few = ag.simulate(text, "fixed:0", n_workers=3, jobs=12)
        assert few.n_steps == {"d-psgd": 4, "ad-psgd": 12, "detag:rounds=2": 2}[text]
        line = error_line(lambda t=text: ag.simulate(t, "fixed:0", n_workers=3, until_time=3))
        assert "job times must be > 0" in line


@pytest.mark.slow
def test_compare_reports_gossip_traffic():
    """Three edges, two directions and five rounds give 30 messages of 800 or 120 bytes."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 100), n_workers=3)
    methods = ["sync", "d-psgd", "choco:share=0.2+top-k:k=10"]
    result = ag.compare(problem, "fixed", methods, steps=5, seeds=1, stepsizes=[0.1])
    (sent,) = (note for note in result.notes if "Sent between workers" in note)
    assert sent.endswith(": d-psgd 24 kB; choco:share=0.2+top-k:k=10 3.6 kB.")


def test_defacto_sends_dense_sums():
    """On a path of three, each of 5 steps sends 4 vectors of 800 B, despite top-k."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 100), n_workers=3)
    methods = ["defacto:path+top-k:k=10"]
    result = ag.compare(problem, "fixed", methods, steps=5, seeds=1, stepsizes=[0.1])
    (sent,) = (note for note in result.notes if "Sent between workers" in note)
    assert sent.endswith("top-k:k=10 16 kB.")


def test_simultaneous_averages():
    """0.1 + 0.1 + 0.1 and 0.3 are recorded as the same timestamp."""
    trace = ag.simulate("ad-psgd:ring", "fixed:scale=0.1/0.3/0.7", n_workers=3, steps=60)
    check_tables(trace.tables, 3, "test")
