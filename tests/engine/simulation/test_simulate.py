"""simulate: limits, errors, cost estimates, and equality of the compiled and Python loops."""

from __future__ import annotations

import sys
import tracemalloc

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import asgrad as ag
from asgrad.engine.simulation import cost
from asgrad.engine.simulation.simulate import _check_settings, expected_cost
from asgrad.times import Clock
from support.server_methods import SERVER_METHODS

pytestmark = pytest.mark.slow

METHODS = [cls() for cls in SERVER_METHODS.values()] + [
    ag.methods.Pure(wait=3),
    ag.methods.Random(concurrency=7, wait=2),
    ag.methods.Shuffled(once=True, concurrency=2),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=9, stop_stale=True),
]


class InPython(ag.times.AnyTimes):
    """Worker times whose kernel is called from Python: they force the plain Python loop."""

    def __init__(self, times: ag.times.AnyTimes):
        self.times = times

    @property
    def label(self):
        """The label of the times inside, so that headers are equal."""
        return self.times.label

    def begin(self, n_workers, seed) -> Clock:
        """The same clock with a Python function around its kernel."""
        clock = self.times.begin(n_workers, seed)
        return clock._replace(seconds=lambda *arguments: clock.seconds(*arguments))


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
@pytest.mark.parametrize("times", [ag.times.Linear(), ag.times.Poisson()], ids=lambda t: t.label)
def test_compiled_and_python_loops_match(method, times):
    options = {"n_workers": 5, "steps": 40, "seed": 3}
    compiled = ag.simulate(method, times, **options)
    assert compiled.equals(ag.simulate(method, InPython(times), **options))


def test_run_stops_at_first_limit():
    """Two workers of 1 and 2 seconds: arrivals at 1, 2, 2, 3, 4, 4, ..."""
    times = ag.times.Linear()
    by_time = ag.simulate(ag.methods.Pure(), times, n_workers=2, until_time=3.5)
    assert by_time.step_times.tolist() == [1, 2, 2, 3]
    assert (by_time.header.stopped_by, by_time.header.end_time) == ("time", 3.5)
    at_limit = ag.simulate(ag.methods.Pure(), times, n_workers=2, until_time=4)
    assert at_limit.step_times.tolist() == [1, 2, 2, 3, 4, 4]
    by_jobs = ag.simulate(ag.methods.Sync(), times, n_workers=2, jobs=3)
    assert (by_jobs.n_steps, by_jobs.header.stopped_by, by_jobs.header.end_time) == (1, "jobs", 3)
    both = ag.simulate(ag.methods.Pure(), times, n_workers=2, steps=2, until_time=100)
    assert (both.n_steps, both.header.stopped_by) == (2, "steps")


def test_growing_and_pausing_leave_trace_unchanged(monkeypatch):
    module = sys.modules["asgrad.engine.simulation.simulate"]
    whole = ag.simulate(ag.methods.Ringleader(), ag.times.Normal(), n_workers=7, steps=3000)
    monkeypatch.setattr(module, "MAX_RESERVED_JOBS", 1)
    monkeypatch.setattr(module, "_EVENTS_PER_CALL", 17)
    monkeypatch.setattr(module, "_PILOT", 5)
    pieces = ag.simulate(ag.methods.Ringleader(), ag.times.Normal(), n_workers=7, steps=3000)
    assert whole.equals(pieces)


class NeverReassigns(ag.Method):
    """Assigns nothing after the start."""

    def start(self, server):
        """One job a worker."""
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        """A step and no job."""
        server.apply()
        server.take_step()


class NoVerdict(NeverReassigns):
    """Neither applies, holds nor drops the gradient."""

    def arrive(self, server, worker, read_step):
        """Only a job."""
        server.assign(worker)


class AssignsMissingWorker(NeverReassigns):
    """Assigns a job to a nonexistent worker."""

    def arrive(self, server, worker, read_step):
        """Worker n does not exist."""
        server.drop()
        server.assign(server.n_workers)


class DropsAll(NeverReassigns):
    """Drops every gradient."""

    def arrive(self, server, worker, read_step):
        """Drop the gradient and reassign the worker."""
        server.drop()
        server.assign(worker)


class TooManyDecisions(NeverReassigns):
    """Makes more decisions than fit in one arrival."""

    def arrive(self, server, worker, read_step):
        """A thousand steps at once."""
        server.apply()
        for _ in range(1000):
            server.take_step()


class HoldsWithoutTable(NeverReassigns):
    """Holds a gradient without a table."""

    def arrive(self, server, worker, read_step):
        """There is no entry 0."""
        server.hold(0)


@pytest.mark.parametrize(
    ("method", "times", "message"),
    [
        (NeverReassigns(), ag.times.Linear(), "NeverReassigns: every worker is idle after 3 steps"),
        (NoVerdict(), ag.times.Linear(), "exactly one of server.apply, server.hold"),
        (AssignsMissingWorker(), ag.times.Linear(), "worker must be an integer <= 2, got 3"),
        (DropsAll(), ag.times.Fixed(0.0), "time does not advance at 0 s"),
        (TooManyDecisions(), ag.times.Linear(), "decisions are allowed per arrival"),
        (HoldsWithoutTable(), ag.times.Linear(), r"requires n_entries\(\) > 0"),
    ],
)
def test_faulty_method_is_reported(method, times, message):
    with pytest.raises(ag.AsgradError, match=message) as caught:
        ag.simulate(method, times, n_workers=3, steps=100)
    assert "\n" not in str(caught.value)


def test_unreachable_time_limit_is_an_error():
    """Either time does not advance, or every worker is idle."""
    with pytest.raises(ag.AsgradError, match="time does not advance"):
        ag.simulate(ag.methods.Pure(), ag.times.Fixed(0.0), n_workers=2, until_time=1)
    with pytest.raises(ag.AsgradError, match="every worker is idle"):
        ag.simulate(NeverReassigns(), ag.times.Linear(), n_workers=3, until_time=100)


class Reweighing(NeverReassigns):
    """Holds three thousand gradients, then changes their weight twelve times at one arrival."""

    def n_entries(self, n_workers):
        """One."""
        return 1

    def start(self, server):
        """Count from 0."""
        self.count = 0
        super().start(server)

    def arrive(self, server, worker, read_step):
        """Hold; at the last arrival weigh and step, again and again."""
        server.hold(0)
        self.count += 1
        if self.count == 3000:
            for i in range(12):
                server.weigh(0, 1.0 / (i + 1))
                server.take_step()
        server.assign(worker)


def test_tables_grow_for_many_steps_per_arrival():
    """One arrival adds twelve rows for each of 3000 gradients."""
    trace = ag.simulate(Reweighing(), ag.times.Linear(), n_workers=10, jobs=3005)
    assert trace.contributions.job.size == 12 * 3000
    assert trace.n_steps == 12


def test_assignment_order_holds_after_cancel():
    """cancel(1), cancel(2), then assign 0, 2, 1: at the next tie they arrive in that order."""

    class Shuffle(NeverReassigns):
        """On the first arrival, cancels the other workers and assigns in a different order."""

        def arrive(self, server, worker, read_step):
            """Record who arrives."""
            server.apply()
            server.take_step()
            order.append(worker)
            if len(order) == 1:
                server.cancel(1)
                server.cancel(2)
                for chosen in (0, 2, 1):
                    server.assign(chosen)

    order: list[int] = []
    ag.simulate(Shuffle(), ag.times.Fixed(1.0), n_workers=3, jobs=4)
    assert order == [0, 0, 2, 1]


def test_zero_job_times_work_with_step_limit():
    trace = ag.simulate(ag.methods.Pure(), ag.times.Fixed(0.0), n_workers=3, steps=500)
    assert trace.n_steps == 500
    np.testing.assert_array_equal(trace.step_times, 0.0)


@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    offsets=st.lists(st.sampled_from([0, 300, 512, 513, 800, 1024, 1025]), min_size=2, max_size=9)
)
@example(offsets=[800, 512, 0])  # 0 ties with 1 and 1 with 2, but 0 does not tie with 2
@example(offsets=[1024, 0, 800, 512])
def test_ties_are_relative_to_earliest_time(offsets):
    """Times within 512 ulps of the earliest are tied and ordered by start."""
    scale = (np.ones(1).view(np.int64) + np.array(offsets)).view(np.float64)
    n, left = scale.size, list(range(scale.size))
    order, timestamps = [], []
    while left:
        first = min(offsets[worker] for worker in left)
        group = [worker for worker in left if offsets[worker] <= first + 512]
        order += group
        timestamps += [scale[offsets.index(first)]] * len(group)
        left = [worker for worker in left if worker not in group]
    trace = ag.simulate(ag.methods.Pure(), ag.times.Fixed(scale), n_workers=n, jobs=n)
    assert trace.jobs.worker[trace.contributions.job].tolist() == order
    np.testing.assert_array_equal(trace.step_times, timestamps)


def test_many_tied_workers_arrive_in_order():
    # All n jobs of a round arrive at one moment and are taken in the order of their starts; from
    # the second round on, n - 1 steps lie between a job's assignment and its arrival.
    n = 40_001
    trace = ag.simulate(ag.methods.Pure(), ag.times.Fixed(1.0), n_workers=n, jobs=3 * n)
    k = np.arange(4 * n)
    np.testing.assert_array_equal(trace.jobs.worker, k % n)
    np.testing.assert_array_equal(trace.jobs.draw, k // n)
    np.testing.assert_array_equal(trace.jobs.assign_time, k // n)
    np.testing.assert_array_equal(trace.contributions.job, k[: 3 * n])
    np.testing.assert_array_equal(trace.delays, np.minimum(k[: 3 * n], n - 1))


def test_oversized_run_is_rejected(error_line, monkeypatch):
    """The error states the estimate, and force=True overrides it."""
    text = error_line(lambda: ag.simulate("pure", "fixed", n_workers=10, until_time=1e15))
    assert text.startswith("simulate: about 1e+16 jobs in about ")
    assert "of memory" in text
    assert "--force" in text
    long = error_line(
        lambda: ag.simulate("pure", "fixed", n_workers=10, steps=10**15, record=False)
    )
    assert "the run would take about 1e+15 jobs in about" in long
    monkeypatch.setattr(cost, "available_memory", lambda: 1e6)
    monkeypatch.setattr("asgrad._base.system.available_memory", lambda: 1e6)
    small = {"n_workers": 2, "jobs": 120_000}  # some 12 MB
    assert "12.6 MB of memory, 1 MB are available" in error_line(
        lambda: ag.simulate("pure", "fixed", **small)
    )
    assert ag.simulate("pure", "fixed", **small, force=True).n_steps == 120_000
    assert ag.simulate("pure", "fixed", **small, record=False).n_steps == 120_000


@pytest.mark.parametrize("method", ["rennala:batch=100000", "mindflayer:trials=100000"])
def test_cost_is_checked_after_slow_first_step(error_line, method):
    """No estimate exists before the first step."""
    text = error_line(lambda: ag.simulate(method, "linear", n_workers=4, steps=10**9))
    assert text.startswith("simulate: about 1")
    assert "e+14 jobs in about " in text


def test_slow_first_step_does_not_inflate_estimate():
    """Ace waits 549 990 s for worker 1; every arrival after that is a step."""
    times = ag.times.Fixed((1.0, 549_990.0))
    trace = ag.simulate("ace", times, n_workers=2, steps=600_000)
    assert trace.n_steps == 600_000


@pytest.mark.parametrize(
    ("limit", "jobs"),
    [
        ({"until_time": 1e30}, "1e+31"),
        ({"until_time": 1e308}, ""),
        ({"steps": 2**60}, "1.2e+18"),
        ({"jobs": 2**60, "until_time": 1e300}, "1.2e+18"),
    ],
)
def test_huge_limit_is_not_treated_as_missing(error_line, limit, jobs):
    """Ten workers of one second each complete ten jobs per second."""
    text = error_line(lambda: ag.simulate("pure", "fixed", n_workers=10, **limit))
    assert text.startswith(f"simulate: about {jobs}")
    assert "of memory" in text


def test_too_many_workers_are_rejected(error_line):
    text = error_line(lambda: ag.simulate("pure", "fixed", n_workers=10**12, steps=1))
    assert text == "simulate: n_workers must be an integer <= 10000000, got 1000000000000."


@pytest.mark.parametrize(
    ("method", "limits", "jobs"),
    [
        ("pure", {"steps": 10**9}, 1e9),
        ("sync", {"steps": 10**8}, 1e9),
        ("pure", {"jobs": 10**8}, 1e8),
        ("pure", {"until_time": 1e8}, 1e9),
        ("ringleader", {"until_time": 1e8, "steps": 10**12}, 1e9),
        ("pure", {"steps": 100}, 100),
    ],
)
def test_expected_cost(method, limits, jobs):
    """Ten equal workers of one second: ten jobs a second, and a step for one job or for ten."""
    estimate = expected_cost(method, "fixed", n_workers=10, **limits)
    assert estimate.jobs == pytest.approx(jobs, rel=1e-3)
    rows = {"sync": 105 - 8 + 0.8, "ringleader": None}.get(method, 105)
    if rows:
        assert estimate.n_bytes == pytest.approx(7000 + rows * jobs, rel=1e-3)
    assert 0 < estimate.seconds < 1e-4 * jobs
    plain = expected_cost(method, "fixed", n_workers=10, record=False, **limits)
    assert plain.n_bytes == 7000


@pytest.mark.parametrize("method", ["pure", "ringleader", "ace"])
@pytest.mark.parametrize("n_workers", [10, 300])
def test_memory_estimate_matches_trace_size(method, n_workers):
    """45 bytes per job, 16 per arrival, 8 per step, 36 per row, and 24 per row for sorting.

    With 300 workers, the slowest have not delivered when the estimate is made, so it sees few rows.
    """
    jobs = 150_000
    trace = ag.simulate(method, "exponential", n_workers=n_workers, jobs=jobs)
    row = 36 + (0 if method == "pure" else 24)
    expected_bytes = (
        700 * n_workers + 61 * jobs + row * trace.contributions.job.size + 8 * trace.n_steps
    )
    estimate = expected_cost(method, "exponential", n_workers=n_workers, jobs=jobs)
    assert estimate.n_bytes == pytest.approx(expected_bytes, rel=0.02 if n_workers == 10 else 0.4)


@pytest.mark.parametrize("method", ["ringleader", "ace"])
def test_rows_are_sorted_in_place(method):
    """Sorting needs an index of 8 bytes per row and one 8-byte column at a time."""
    arguments = _check_settings(method, "linear", 10, None, 100_000, None, None, True)
    run = arguments.make_simulation(0, True)
    run.run_to_limit(None, True)
    run.storage.close()
    n_rows = run.storage.count("rows")
    tracemalloc.start()
    trace = run.trace()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert trace.contributions.job.size == n_rows
    assert peak < 25 * n_rows


def test_progress_sums_to_one(monkeypatch):
    module = sys.modules["asgrad.engine.simulation.simulate"]
    monkeypatch.setattr(module, "_EVENTS_PER_CALL", 100)
    monkeypatch.setattr(module, "_PILOT", 100)
    for limits in ({"steps": 1000}, {"until_time": 100.0}, {"jobs": 1000, "until_time": 1e9}):
        fractions: list[float] = []
        ag.simulate("pure", "fixed", n_workers=10, progress=fractions.append, **limits)
        assert len(fractions) >= 9
        assert min(fractions) >= 0
        assert sum(fractions) == pytest.approx(1.0)


def test_ctrl_c_interrupts_long_run(monkeypatch):
    module = sys.modules["asgrad.engine.simulation.simulate"]
    monkeypatch.setattr(module, "_PILOT", 100)
    calls: list[float] = []

    def interrupt(share):
        calls.append(share)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        ag.simulate("pure", "fixed", n_workers=10, until_time=1e12, progress=interrupt, force=True)
    assert len(calls) == 1


@pytest.mark.parametrize("name", ["record", "force"])
@pytest.mark.parametrize("value", [None, 1, "no"])
def test_flags_must_be_bool(error_line, name, value):
    text = error_line(lambda: ag.simulate("pure", "fixed", n_workers=2, steps=3, **{name: value}))
    assert text.startswith(f"simulate: {name} must be true or false, got ")


def test_limit_is_required():
    with pytest.raises(ag.AsgradError, match="a limit is required"):
        ag.simulate(ag.methods.Pure(), ag.times.Fixed(), n_workers=2)


def test_zero_time_job_never_ends_before_start(tmp_path):
    """Its model may arrive one ulp after the timestamp at which tied events are processed."""
    links = ag.times.Links(latency=[0.1, 0.7, 0.1, 0.0], bandwidth=100.0, size=20.0)
    conditions = ag.times.Conditions(ag.times.Fixed([0.3, 0.1, 0.0, 0.1]), (links,))
    trace = ag.simulate(ag.methods.Pure(), conditions, n_workers=4, jobs=60)
    jobs = trace.jobs
    sent = ~np.isnan(jobs.finish_time)
    assert (jobs.start_time <= jobs.finish_time)[sent].all()
    # Worker 2: 0.2 s for the model, 0.1 s latency, no time; 0.2 s and 0.1 s for the gradient.
    own = sent & (jobs.worker == 2)
    assert np.diff(jobs.start_time[own]) == pytest.approx(0.6)
    problem = ag.problems.Quadratic(np.ones(2), n_workers=4)
    run = ag.train(
        problem, "pure", 0.1, workers=ag.Virtual(conditions), jobs=60, evaluate_every=None
    )
    assert run.trace.equals(trace)
    assert ag.Trace.load(trace.save(tmp_path / "trace")).equals(trace)


class RandomTable(ag.Method):
    """Randomly holds, reweights and clears entries that workers share."""

    name = "fickle"

    def n_entries(self, n_workers):
        return 3

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        rng = server.rng
        entry, other = (int(index) for index in rng.integers(3, size=2))
        server.apply() if rng.random() < 0.2 else server.hold(entry if worker else 0)
        if rng.random() < 0.3:
            server.weigh(other, float(rng.choice([0.0, 0.5, 1.0])))
        if rng.random() < 0.15:
            server.clear(other)
        for _ in range(int(rng.integers(3))):
            server.take_step()
        server.assign(worker)


@pytest.mark.parametrize("n_workers", [1, 3])
def test_table_summary_is_independent_of_record(n_workers):
    """Without a trace, consecutive gradients of one worker in an entry share a slot."""
    for seed in range(60):
        run = {"n_workers": n_workers, "jobs": 5 + seed, "seed": seed}
        long = ag.simulate(RandomTable(), "exponential", **run).summary
        short = ag.simulate(RandomTable(), "exponential", **run, record=False)
        for name in long.__dataclass_fields__:
            np.testing.assert_allclose(getattr(short, name), getattr(long, name), err_msg=name)
