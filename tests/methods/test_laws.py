"""Invariants ("laws") that every method must satisfy, with one table row per method.

A row builds the method for n workers and a parameter k in [1, n], and states its expected
concurrency, gradient weights and maximum delay. Every row is checked against every law, for many
worker time models. A method with a gradient table supplies a function of (row, case, trace) that
checks its weights.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from fractions import Fraction
from typing import NamedTuple

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.testing import assert_allclose, assert_array_equal

from asgrad import methods, times
from asgrad.engine.simulation import simulate
from asgrad.trace import Trace
from asgrad.trace.tables import JobStatus
from support.server_methods import SERVER_METHODS

pytestmark = pytest.mark.slow

Law = Callable[["Row", "Case", Trace], None]


def returns_n(n: int, k: int) -> int:
    """Return n."""
    return n


def returns_k(n: int, k: int) -> int:
    """Return k."""
    return k


def one(n: int, k: int) -> int:
    """Return 1."""
    return 1


def zero(n: int, k: int) -> int:
    """Return 0."""
    return 0


class Row(NamedTuple):
    """Expected properties of a method with n workers and parameter k."""

    build: Callable[[int, int], methods.AnyMethod]
    concurrency: Callable[[int, int], int] = returns_n
    """Number of initial jobs, which is also the maximum in flight."""
    batch: Callable[[int, int], int] = one
    """Gradients per step, each with weight 1/batch."""
    max_delay: Callable[[int, int], int] | None = None
    """Largest delay of an applied gradient."""
    weights: Law | None = None
    """Check for the weights of a method with a table; None for plain batches."""
    queues: bool = False
    """Whether it assigns jobs to busy workers."""
    random: bool = False
    """Whether it makes random choices."""
    permutes: bool = False
    """Whether it assigns workers in permutation order."""
    drops: bool = False
    """Whether it drops gradients."""
    cancels: bool = False
    """Whether it cancels jobs."""
    blocks: bool = False
    """Whether a worker may have to wait for its next job although every arrival is a step."""
    timer_steps: bool = False
    """Whether it may step when a timer fires."""
    balanced: bool = False
    """Whether each arrival causes exactly one step and one assignment."""
    alone: Callable[[int], tuple[methods.AnyMethod, int]] | None = None
    """Maps b to a single-worker method with one job in flight, and its gradients per step. None
    uses `build` and one gradient per step.
    """


def step_weight_sums(trace: Trace) -> np.ndarray:
    """Return the sum of the weights that enter each step."""
    used = trace.contributions
    change = np.zeros(trace.n_steps + 1)
    np.add.at(change, used.first_step, used.weight)
    np.add.at(change, used.end_step, -used.weight)
    return np.cumsum(change)[: trace.n_steps]


def check_ace_weights(row: Row, case: Case, trace: Trace) -> None:
    """Step s uses the latest gradient of every worker that has reported."""
    used, n = trace.contributions, case.n_workers
    waited = n - 1 if row.build(n, case.k).wait and trace.n_steps else 0
    assert_array_equal(used.first_step, [*[0] * waited, *np.arange(trace.n_steps)])
    assert_array_equal(used.entry, trace.jobs.worker[used.job])
    assert_array_equal(used.weight, 1 / n)
    n_reported = [np.unique(used.entry[used.first_step <= s]).size for s in range(trace.n_steps)]
    assert_allclose(step_weight_sums(trace), np.array(n_reported) / n, rtol=1e-12)
    assert not waited or n_reported[0] == n
    for entry in range(n):
        in_entry = used.entry == entry
        follows = np.append(used.first_step[in_entry][1:], trace.n_steps)
        assert_array_equal(used.end_step[in_entry], follows[: in_entry.sum()])


def check_ringleader_weights(row: Row, case: Case, trace: Trace) -> None:
    """Each round takes n steps with one half of the table; the halves alternate."""
    used, n = trace.contributions, case.n_workers
    assert_allclose(step_weight_sums(trace), 1.0, rtol=1e-12)
    assert_array_equal(used.entry % n, trace.jobs.worker[used.job])
    for job in np.unique(used.job):
        rows = used.job == job
        assert np.unique(used.entry[rows]).size == 1
        assert_array_equal(used.first_step[rows][1:], used.end_step[rows][:-1])
        assert (np.diff(used.weight[rows]) < 0).all()  # its entry has grown
    for step in range(trace.n_steps):
        live = (used.first_step <= step) & (step < used.end_step)
        entries, sizes = np.unique(used.entry[live], return_counts=True)
        assert_array_equal(entries, np.arange(n) + n * (step // n % 2))
        weights = 1 / (n * sizes[used.entry[live] % n])
        assert_allclose(used.weight[live], weights, rtol=1e-15)


def check_malenia_weights(row: Row, case: Case, trace: Trace) -> None:
    """A step averages the workers' means at one model as soon as n/Σ(1/B_i) > S/n."""
    used, n = trace.contributions, case.n_workers
    batch = row.build(n, case.k).batch
    assert_allclose(step_weight_sums(trace), 1.0, rtol=1e-12)
    assert_array_equal(used.entry, trace.jobs.worker[used.job])
    assert_array_equal(used.end_step, used.first_step + 1)
    assert_array_equal(used.first_step, trace.jobs.read_step[used.job])
    for step in range(trace.n_steps):
        live = used.first_step == step
        sizes = np.bincount(used.entry[live], minlength=n)
        assert_array_equal(used.weight[live], 1 / (n * sizes[used.entry[live]]))
        assert is_enough(sizes, batch)
        last = trace.jobs.arrival_time[used.job[live]] == trace.step_times[step]
        ended = [sizes - (np.arange(n) == worker) for worker in used.entry[live][last]]
        assert not all(is_enough(before, batch) for before in ended)


def check_mindflayer_weights(row: Row, case: Case, trace: Trace) -> None:
    """With p_i = 1, each gradient that finishes in time has weight 1/B."""
    used, jobs, trials = trace.contributions, trace.jobs, row.build(case.n_workers, case.k).trials
    assert_array_equal(used.entry, 0)
    assert_array_equal(used.end_step, used.first_step + 1)
    assert_array_equal(used.first_step, jobs.read_step[used.job])
    assert_array_equal(used.weight, 1 / trials)
    assert (np.bincount(used.first_step, minlength=1) <= trials).all()
    durations = (jobs.arrival_time - jobs.start_time)[jobs.fate == JobStatus.CANCELLED]
    assert (durations <= ALLOTTED * (1 + 1e-9)).all()
    for step in range(trace.n_steps):  # every trial either finished or timed out
        in_step = jobs.read_step == step
        stopped = in_step & (jobs.fate == JobStatus.CANCELLED)
        before = stopped & (jobs.arrival_time < trace.step_times[step])
        ended = int((in_step & (jobs.fate == JobStatus.APPLIED)).sum() + before.sum())
        assert ended <= trials <= ended + int((stopped & ~before).sum())


def check_aced_weights(row: Row, case: Case, trace: Trace) -> None:
    """A step averages at most one gradient per worker, none older than the cap."""
    used, cap = trace.contributions, row.build(case.n_workers, case.k).max_delay
    assert_array_equal(used.entry, trace.jobs.worker[used.job])
    assert (used.end_step - 1 - trace.jobs.read_step[used.job] <= cap).all()
    for step in range(trace.n_steps):
        live = (used.first_step <= step) & (step < used.end_step)
        assert_array_equal(used.weight[live], 1 / np.unique(used.entry[live]).size)
    assert_allclose(step_weight_sums(trace), 1.0, rtol=1e-12)


def check_ca2fl_weights(row: Row, case: Case, trace: Trace) -> None:
    """A step has K new updates of weight 1/K; its weights sum to 1 once all caches are filled."""
    used, size = trace.contributions, row.build(case.n_workers, case.k).size
    is_new = used.first_step == trace.first_steps[used.job]
    assert_array_equal(used.weight[is_new], 1 / size)
    assert_array_equal(np.bincount(used.first_step[is_new], minlength=trace.n_steps), size)
    workers, sums = trace.jobs.worker[used.job], step_weight_sums(trace)
    for step in range(trace.n_steps):
        cached = np.unique(workers[used.first_step < step])
        uncached = ~np.isin(workers[is_new & (used.first_step == step)], cached)
        assert sums[step] == pytest.approx(cached.size / case.n_workers + uncached.mean())


def check_rescaled_weights(row: Row, case: Case, trace: Trace) -> None:
    """Step s has one gradient, weighted by its worker's mean time over the mean of jobs 0 to s."""
    used, jobs = trace.contributions, trace.jobs
    assert_array_equal(used.first_step, np.arange(trace.n_steps))
    assert_array_equal(used.end_step, used.first_step + 1)
    seconds, workers = (jobs.arrival_time - jobs.start_time)[used.job], jobs.worker[used.job]
    for step, weight in enumerate(used.weight):
        seen = seconds[: step + 1]
        own = seen[workers[: step + 1] == workers[step]]
        assert weight == pytest.approx(own.mean() / seen.mean() if seen.mean() else 1.0)


def check_rounds_weights(row: Row, case: Case, trace: Trace) -> None:
    """A step is the weighted mean of the replies that arrived since the previous step."""
    used, jobs = trace.contributions, trace.jobs
    by_samples = row.build(case.n_workers, case.k).weights == "samples"
    weights = jobs.work[used.job] if by_samples else np.ones(used.job.size)
    totals = np.bincount(used.first_step, weights, trace.n_steps)
    assert (totals > 0).all()
    assert_allclose(used.weight, weights / totals[used.first_step], rtol=1e-15)
    assert_array_equal(used.end_step, used.first_step + 1)
    assert (jobs.arrival_time[used.job] >= np.append(0, trace.step_times)[used.first_step]).all()


ALLOTTED = 1.5


def is_enough(sizes: np.ndarray, batch: int) -> bool:
    """Return True if the harmonic mean of the sizes exceeds batch/n, in exact arithmetic."""
    n = sizes.size
    return bool(sizes.all()) and n * n > batch * sum(Fraction(1, int(size)) for size in sizes)


ROWS: dict[str, Row] = {
    "pure": Row(lambda n, k: methods.Pure(), balanced=True),
    "pure, wait": Row(lambda n, k: methods.Pure(wait=k), batch=returns_k),
    "random": Row(lambda n, k: methods.Random(), queues=True, random=True, balanced=True),
    "random, wait": Row(
        lambda n, k: methods.Random(wait=k), batch=returns_k, queues=True, random=True
    ),
    "random, concurrency": Row(
        lambda n, k: methods.Random(concurrency=2 * k),
        concurrency=lambda n, k: 2 * k,
        queues=True,
        random=True,
        balanced=True,
        alone=lambda b: (methods.Random(concurrency=1), 1),
    ),
    "shuffled": Row(
        lambda n, k: methods.Shuffled(), queues=True, random=True, permutes=True, balanced=True
    ),
    "shuffled once": Row(
        lambda n, k: methods.Shuffled(once=True),
        queues=True,
        random=True,
        permutes=True,
        balanced=True,
    ),
    "shuffled, wait": Row(
        lambda n, k: methods.Shuffled(wait=k),
        batch=returns_k,
        queues=True,
        random=True,
        permutes=True,
    ),
    "shuffled, concurrency": Row(
        lambda n, k: methods.Shuffled(concurrency=k),
        concurrency=returns_k,
        queues=True,
        random=True,
        permutes=True,
        balanced=True,
    ),
    "reshuffling": Row(
        lambda n, k: methods.Reshuffling(),
        concurrency=one,
        max_delay=zero,
        random=True,
        permutes=True,
        balanced=True,
    ),
    "reshuffling once": Row(
        lambda n, k: methods.Reshuffling(once=True),
        concurrency=one,
        max_delay=zero,
        random=True,
        permutes=True,
        balanced=True,
    ),
    "minibatch": Row(
        lambda n, k: methods.Minibatch(batch=k),
        concurrency=returns_k,
        batch=returns_k,
        max_delay=zero,
        random=True,
    ),
    "sync": Row(lambda n, k: methods.Sync(), batch=returns_n, max_delay=zero),
    "m-sync": Row(lambda n, k: methods.MSync(m=k), batch=returns_k, max_delay=zero, cancels=True),
    "rennala": Row(
        lambda n, k: methods.Rennala(batch=2 * k),
        batch=lambda n, k: 2 * k,
        max_delay=zero,
        drops=True,
        alone=lambda b: (methods.Rennala(batch=b), b),
    ),
    "rennala, stop": Row(
        lambda n, k: methods.Rennala(batch=2 * k, stop_stale=True),
        batch=lambda n, k: 2 * k,
        max_delay=zero,
        cancels=True,
        alone=lambda b: (methods.Rennala(batch=b, stop_stale=True), b),
    ),
    "buffered": Row(
        lambda n, k: methods.Buffered(size=2 * k),
        batch=lambda n, k: 2 * k,
        alone=lambda b: (methods.Buffered(b), b),
    ),
    "buffered, concurrency": Row(
        lambda n, k: methods.Buffered(size=2, concurrency=k),
        random=True,
        concurrency=returns_k,
        batch=lambda n, k: 2,
        alone=lambda b: (methods.Buffered(b, concurrency=1), b),
    ),
    "ringmaster": Row(
        lambda n, k: methods.Ringmaster(max_delay=k),
        max_delay=lambda n, k: k - 1,
        drops=True,
        alone=lambda b: (methods.Ringmaster(max_delay=b), 1),
    ),
    "ringmaster, stop": Row(
        lambda n, k: methods.Ringmaster(max_delay=k, stop_stale=True),
        max_delay=lambda n, k: k - 1,
        cancels=True,
        alone=lambda b: (methods.Ringmaster(max_delay=b, stop_stale=True), 1),
    ),
    "ringleader": Row(
        lambda n, k: methods.Ringleader(),
        max_delay=lambda n, k: 2 * n - 2,
        weights=check_ringleader_weights,
    ),
    "malenia": Row(
        lambda n, k: methods.Malenia(batch=2 * k),
        max_delay=zero,
        weights=check_malenia_weights,
        drops=True,
        alone=lambda b: (methods.Malenia(batch=b), b + 1),  # the smallest count above S/1
    ),
    "malenia, stop": Row(
        lambda n, k: methods.Malenia(batch=2 * k, stop_stale=True),
        max_delay=zero,
        weights=check_malenia_weights,
        cancels=True,
        alone=lambda b: (methods.Malenia(batch=b, stop_stale=True), b + 1),
    ),
    "mindflayer": Row(
        lambda n, k: methods.MindFlayer(allotted=ALLOTTED, trials=2 * k, success=1.0),
        max_delay=zero,
        weights=check_mindflayer_weights,
        cancels=True,
        alone=lambda b: (methods.MindFlayer(trials=b), b),
    ),
    "ata": Row(
        lambda n, k: methods.ATA(batch=2 * k, width=0.1),
        concurrency=lambda n, k: 2 * k,
        batch=lambda n, k: 2 * k,
        max_delay=zero,
        queues=True,
        alone=lambda b: (methods.ATA(batch=1), 1),
    ),
    "rounds": Row(
        lambda n, k: methods.TimedRounds(steps=k, max_delay=k),
        max_delay=returns_k,
        weights=check_rounds_weights,
        drops=True,
        blocks=True,
        timer_steps=True,
        alone=lambda b: (methods.TimedRounds(1e-9), 1),
    ),
    "rounds, seconds": Row(
        lambda n, k: methods.TimedRounds(2.0, quorum=k, grace=0.5, weights="samples"),
        max_delay=lambda n, k: 4,
        weights=check_rounds_weights,
        drops=True,
        blocks=True,
        timer_steps=True,
        alone=lambda b: (methods.TimedRounds(1e-9), 1),
    ),
    "local-sgd": Row(
        lambda n, k: methods.LocalSGD(n=2 * k, least=1),
        balanced=True,
        alone=lambda b: (methods.LocalSGD(n=1, least=1), 1),
    ),
    "ssp": Row(
        lambda n, k: methods.SSP(k - 1), max_delay=lambda n, k: (2 * k - 1) * (n - 1), blocks=True
    ),
    "rescaled": Row(lambda n, k: methods.Rescaled(), weights=check_rescaled_weights, balanced=True),
    "aced": Row(
        lambda n, k: methods.ACED(2 * k),
        max_delay=lambda n, k: 2 * k,
        weights=check_aced_weights,
        drops=True,
    ),
    "ca2fl": Row(lambda n, k: methods.CA2FL(2 * k - 1), weights=check_ca2fl_weights),
    "ca2fl, concurrency": Row(
        lambda n, k: methods.CA2FL(n, concurrency=k),
        random=True,
        concurrency=returns_k,
        weights=check_ca2fl_weights,
    ),
    "ace": Row(lambda n, k: methods.ACE(), weights=check_ace_weights, drops=True),
    "ace, no wait": Row(lambda n, k: methods.ACE(wait=False), weights=check_ace_weights),
}


class Case(NamedTuple):
    """Parameters of one simulated run."""

    n_workers: int
    k: int
    times: times.Times
    seed: int
    steps: int


MAX_JOBS = 80
"""Stops runs that never step, such as Ringleader with a zero-time worker."""

SECONDS = st.one_of(st.sampled_from([0.0, 0.5, 1.0, 2.0, 3.0]), st.floats(0.0, 10.0))


@st.composite
def cases(draw: st.DrawFn) -> Case:
    """Generate worker time models and speeds, including ties and zeros."""
    n_workers = draw(st.integers(1, 6))
    scale = tuple(draw(st.lists(SECONDS, min_size=n_workers, max_size=n_workers)))
    kind = draw(
        st.sampled_from(
            [
                times.Fixed,
                times.Poisson,
                times.Normal,
                times.HalfNormal,
                times.Uniform,
                times.Exponential,
                times.LogNormal,
                straggling,
            ]
        )
    )
    return Case(
        n_workers,
        draw(st.integers(1, n_workers)),
        kind(scale),
        draw(st.integers(0, 2**32)),
        draw(st.integers(0, 25)),
    )


def straggling(scale: tuple[float, ...]) -> times.Times:
    """Return exponential times in which a third of the workers are four times slower."""
    return times.Stragglers(share=1 / 3, slowdown=4.0, times=times.Exponential(scale))


def simulate_case(row: Row, case: Case, **options):
    """Simulate a row's method on a case."""
    return simulate(
        row.build(case.n_workers, case.k),
        case.times,
        n_workers=case.n_workers,
        seed=case.seed,
        **{"steps": case.steps, "jobs": MAX_JOBS, **options},
    )


LAWS: list[Law] = []


def law(check: Law) -> Law:
    """Register a law that every row must satisfy."""
    LAWS.append(check)
    return check


@pytest.mark.parametrize("name", ROWS)
@settings(max_examples=25, deadline=None, derandomize=True)
@given(case=cases())
def test_method_satisfies_all_laws(name: str, case: Case):
    """Run the assertions of every `@law` function below on one simulated trace.

    The laws share one test, because generating cases dominates the run time.
    """
    assert LAWS
    trace = simulate_case(ROWS[name], case)
    for check in LAWS:
        check(ROWS[name], case, trace)


def jobs_by_worker(trace: Trace) -> list[np.ndarray]:
    """Return every worker's jobs in the order of assignment."""
    return [np.flatnonzero(trace.jobs.worker == worker) for worker in range(trace.n_workers)]


@law
def job_status_is_consistent(row: Row, case: Case, trace: Trace):
    """Each job has one status, which agrees with the trace tables."""
    jobs, used = trace.jobs, trace.contributions
    applied = jobs.fate == JobStatus.APPLIED
    assert set(jobs.fate.tolist()) <= {
        JobStatus.IN_FLIGHT,
        JobStatus.APPLIED,
        JobStatus.DROPPED,
        JobStatus.CANCELLED,
    }
    assert row.drops or not (jobs.fate == JobStatus.DROPPED).any()
    assert row.cancels or not (jobs.fate == JobStatus.CANCELLED).any()
    # A job is in the contributions if and only if it was applied.
    assert_array_equal(np.bincount(used.job, minlength=trace.n_jobs) > 0, applied)
    assert_array_equal(trace.first_steps >= 0, applied)
    # A settled job has an arrival time. An unsettled job may have arrived and await a step.
    ended = ~np.isnan(jobs.arrival_time)
    assert ended[jobs.fate != JobStatus.IN_FLIGHT].all()
    waiting = int((ended & (jobs.fate == JobStatus.IN_FLIGHT)).sum())
    if row.weights is None:
        assert waiting < row.batch(case.n_workers, case.k)
    # The run stops at the step limit or at the arrival limit.
    arrivals = int(ended.sum() - (jobs.fate == JobStatus.CANCELLED).sum())
    assert arrivals <= MAX_JOBS
    assert trace.n_steps <= case.steps
    assert arrivals == MAX_JOBS or trace.n_steps == case.steps


@law
def workers_run_jobs_sequentially(row: Row, case: Case, trace: Trace):
    """Draws count from 0; a job starts when it is assigned or when the previous job ends."""
    jobs = trace.jobs
    assert (np.diff(jobs.assign_time) >= 0).all()
    assert (np.diff(jobs.read_step) >= 0).all()
    for indices in jobs_by_worker(trace):
        assert_array_equal(jobs.draw[indices], np.cumsum(jobs.work[indices]) - jobs.work[indices])
        ends = jobs.arrival_time[indices]
        # np.maximum propagates the NaN of an unfinished job to the start of the next.
        free = np.concatenate([[0.0], ends])[: indices.size]
        assert_array_equal(jobs.start_time[indices], np.maximum(jobs.assign_time[indices], free))
        known = ~np.isnan(ends)
        assert (ends[known] >= jobs.start_time[indices][known]).all()
        assert (ends[known] <= trace.header.end_time).all()
    if not row.queues:
        assert_array_equal(jobs.start_time, jobs.assign_time)
    if isinstance(case.times, times.Fixed):
        scale = np.array(case.times.scale)
        arrived = ~np.isnan(jobs.arrival_time) & (jobs.fate != JobStatus.CANCELLED)
        due = jobs.start_time + scale[jobs.worker] * jobs.work
        # Timestamps that differ only by rounding are merged into the first.
        assert_allclose(jobs.arrival_time[arrived], due[arrived], rtol=2.0**-43, atol=1e-300)
        cut = jobs.fate == JobStatus.CANCELLED
        assert (jobs.arrival_time[cut] <= due[cut] * (1 + 2.0**-43)).all()


@law
def concurrency_is_bounded(row: Row, case: Case, trace: Trace):
    """The jobs in flight never exceed the initial number, and equal it at the end."""
    jobs, limit = trace.jobs, row.concurrency(case.n_workers, case.k)
    assert int((jobs.assign_time == 0.0).sum()) >= limit
    timestamps = np.unique(jobs.assign_time)
    assigned = np.searchsorted(jobs.assign_time, timestamps, side="right")
    ends = np.sort(jobs.arrival_time)  # NaN comes last
    in_flight = assigned - np.searchsorted(ends, timestamps, side="right")
    assert in_flight.max() <= limit
    assert trace.summary.tau_c == in_flight.max()
    if (row.batch(case.n_workers, case.k) == 1 or row.weights is not None) and not row.blocks:
        assert int(np.isnan(jobs.arrival_time).sum()) == limit
    if not row.queues:
        for indices in jobs_by_worker(trace):
            assert (jobs.assign_time[indices][1:] >= jobs.arrival_time[indices][:-1]).all()


@law
def delays_are_bounded(row: Row, case: Case, trace: Trace):
    """Delays are >= 0 and respect the method's bound."""
    jobs = trace.jobs
    assert (trace.delays >= 0).all()
    assert (jobs.read_step >= 0).all()
    assert (jobs.read_step <= trace.n_steps).all()
    if row.max_delay is not None:
        assert trace.delays.max(initial=0) <= row.max_delay(case.n_workers, case.k)
    # Steps occur at arrivals, in time order.
    assert (np.diff(trace.step_times) >= 0).all()
    assert row.timer_steps or np.isin(trace.step_times, jobs.arrival_time).all()
    # A job reads the model that is current when it is assigned.
    assert (np.searchsorted(trace.step_times, jobs.assign_time, "left") <= jobs.read_step).all()
    assert (np.searchsorted(trace.step_times, jobs.assign_time, "right") >= jobs.read_step).all()


@law
def weights_match_rule(row: Row, case: Case, trace: Trace):
    """Batched gradients have weight 1/b in one step; table methods use their row's check."""
    used = trace.contributions
    assert (np.diff(used.first_step) >= 0).all()
    assert (used.first_step < used.end_step).all()
    assert (used.end_step <= trace.n_steps).all()
    if row.weights is not None:
        row.weights(row, case, trace)
        return
    batch = row.batch(case.n_workers, case.k)
    assert_array_equal(used.entry, -1)
    assert_array_equal(used.end_step, used.first_step + 1)
    assert_array_equal(used.weight, 1 / batch)
    assert np.unique(used.job).size == used.job.size
    assert_array_equal(np.bincount(used.first_step, minlength=trace.n_steps), batch)
    assert_allclose(step_weight_sums(trace), 1.0, rtol=1e-12)


@law
def contributions_are_sorted(row: Row, case: Case, trace: Trace):
    """Within a first_step, contributions are sorted by entry; within that, by arrival."""
    used = trace.contributions
    arrived = trace.jobs.arrival_time[used.job]
    same_step = np.diff(used.first_step) == 0
    assert (np.diff(used.entry)[same_step] >= 0).all()
    same_entry = same_step & (np.diff(used.entry) == 0)
    assert (np.diff(arrived)[same_entry] >= 0).all()


@law
def equal_seeds_give_equal_traces(row: Row, case: Case, trace: Trace):
    """A run depends only on its arguments, not on earlier runs of the method."""
    assert trace.equals(simulate_case(row, case))
    method = row.build(case.n_workers, case.k)
    for _ in range(2):  # the same object is reusable
        again = simulate(
            method,
            case.times,
            n_workers=case.n_workers,
            seed=case.seed,
            steps=case.steps,
            jobs=MAX_JOBS,
        )
        assert trace.equals(again)


@law
def unrecorded_summary_matches_trace(row: Row, case: Case, trace: Trace):
    """All fields match; idle times match up to rounding."""
    summary = simulate_case(row, case, record=False)
    for field in dataclasses.fields(summary):
        actual, expected = getattr(summary, field.name), getattr(trace.summary, field.name)
        if field.name == "idle_times":
            slack = 1e-9 * max(1.0, trace.header.end_time)
            assert_allclose(actual, expected, rtol=0, atol=slack, err_msg=field.name)
        else:
            assert_array_equal(actual, expected, err_msg=field.name)
            assert np.asarray(actual).dtype == np.asarray(expected).dtype, field.name


@law
def shorter_run_is_prefix(row: Row, case: Case, trace: Trace):
    """The events of a run do not depend on its length."""
    longer = simulate_case(row, case, steps=case.steps + 5)
    n_jobs, n_steps = trace.n_jobs, trace.n_steps
    assert_array_equal(longer.step_times[:n_steps], trace.step_times)
    for column in ("worker", "read_step", "draw", "assign_time"):
        actual, expected = getattr(trace.jobs, column), getattr(longer.jobs, column)[:n_jobs]
        assert_array_equal(actual, expected, err_msg=column)
    for column in ("start_time", "arrival_time", "fate"):
        settled = trace.jobs.fate != JobStatus.IN_FLIGHT
        actual, expected = getattr(trace.jobs, column), getattr(longer.jobs, column)[:n_jobs]
        assert_array_equal(actual[settled], expected[settled], err_msg=column)


@pytest.mark.parametrize("name", ROWS)
def test_seed_affects_only_random_methods(name: str):
    """Worker times are fixed, so the method is the only source of randomness."""
    row = ROWS[name]
    runs = [simulate_case(row, Case(5, 2, times.Linear(), seed, 40), jobs=400) for seed in range(3)]
    same = [runs[0].jobs.worker.tolist() == run.jobs.worker.tolist() for run in runs[1:]]
    assert same == [not row.random] * 2


@pytest.mark.parametrize("kind", [times.Exponential, times.Normal, times.LogNormal])
@pytest.mark.parametrize("name", ROWS)
def test_seed_changes_random_times(name: str, kind: Callable[[], times.Times]):
    runs = [simulate_case(ROWS[name], Case(5, 2, kind(), seed, 20), jobs=400) for seed in (0, 1)]
    assert not np.array_equal(runs[0].step_times, runs[1].step_times)


# Laws that apply to specific methods or settings.


@pytest.mark.parametrize("batch", [1, 3])
@pytest.mark.parametrize("name", ROWS)
def test_one_worker_is_sequential(name: str, batch: int):
    """Step s averages the worker's next gradients, all computed at x_s."""
    row, steps = ROWS[name], 12
    method, size = row.alone(batch) if row.alone else (row.build(1, 1), 1)
    alone = row._replace(build=lambda n, k: method)
    trace = simulate_case(alone, Case(1, 1, times.Exponential(), 5, steps))
    jobs, used = trace.jobs, trace.contributions
    n_applied = steps * size
    assert_array_equal(jobs.read_step, np.append(np.repeat(np.arange(steps), size), steps))
    assert_array_equal(jobs.draw, np.arange(n_applied + 1))
    assert_array_equal(jobs.fate, [JobStatus.APPLIED] * n_applied + [JobStatus.IN_FLIGHT])
    assert_array_equal(used.job, np.arange(n_applied))
    assert_array_equal(used.first_step, np.repeat(np.arange(steps), size))
    assert_array_equal(used.end_step, used.first_step + 1)
    assert_array_equal(used.weight, 1 / size)
    assert_array_equal(jobs.start_time[1:], jobs.arrival_time[:-1])


BALANCED = [name for name, row in ROWS.items() if row.balanced]


@pytest.mark.parametrize("name", BALANCED)
@settings(max_examples=25, deadline=None, derandomize=True)
@given(case=cases())
def test_total_delay_matches_concurrency(name: str, case: Case):
    """Σ_{t<T} τ_t + Σ_{in flight}(T − r) = Σ_{t<T} (|in flight at t| − 1)."""
    row, n_steps = ROWS[name], case.steps
    trace = simulate_case(row, case, jobs=None)
    jobs = trace.jobs
    waiting = jobs.fate == JobStatus.IN_FLIGHT
    total_delay = trace.delays.sum() + (n_steps - jobs.read_step[waiting]).sum()
    # One assignment per arrival keeps the number of jobs in flight constant.
    assert trace.n_steps == n_steps
    assert total_delay == n_steps * (row.concurrency(case.n_workers, case.k) - 1)


@pytest.mark.parametrize("name", BALANCED)
def test_total_delay_matches_timestamps(name: str):
    """The same identity, counting jobs in flight by time; exponential times have no ties."""
    trace = simulate_case(ROWS[name], Case(6, 4, times.Exponential(), 3, 200), jobs=None)
    jobs, T = trace.jobs, trace.n_steps
    assert np.unique(trace.step_times).size == T
    in_flight = [
        int(((jobs.assign_time < now) & ~(jobs.arrival_time < now)).sum())
        for now in trace.step_times
    ]
    waiting = jobs.fate == JobStatus.IN_FLIGHT
    total_delay = trace.delays.sum() + (T - jobs.read_step[waiting]).sum()
    assert total_delay == sum(in_flight) - T


@pytest.mark.parametrize("n_workers", [1, 2, 5, 16])
def test_pure_delay_with_equal_workers(n_workers: int):
    """Step s has delay min(s, n − 1)."""
    trace = simulate(methods.Pure(), times.Fixed(0.5), n_workers=n_workers, steps=5 * n_workers)
    by_step = trace.contributions.first_step - trace.jobs.read_step[trace.contributions.job]
    assert_array_equal(by_step, np.minimum(np.arange(5 * n_workers), n_workers - 1))


@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if row.permutes])
@settings(max_examples=25, deadline=None, derandomize=True)
@given(case=cases())
def test_each_worker_assigned_once_per_epoch(name: str, case: Case):
    """Each epoch is a permutation; with once=True, the permutation repeats."""
    n = case.n_workers
    workers = simulate_case(ROWS[name], case).jobs.worker
    epochs = [workers[i : i + n] for i in range(0, workers.size, n)]
    for epoch in epochs[:-1]:
        assert sorted(epoch.tolist()) == list(range(n))
    assert np.unique(epochs[-1]).size == epochs[-1].size
    if ROWS[name].build(n, case.k).once:
        # The initial jobs are in index order; the permutation starts after them.
        first_epoch = int(ROWS[name].concurrency is returns_n)
        for epoch in epochs[first_epoch:]:
            assert_array_equal(epoch, epochs[first_epoch][: epoch.size])


@settings(max_examples=25, deadline=None, derandomize=True)
@given(case=cases())
def test_minibatch_samples_without_replacement(case: Case):
    jobs = simulate_case(ROWS["minibatch"], case).jobs
    batches = jobs.worker.reshape(-1, case.k)
    assert all(np.unique(batch).size == case.k for batch in batches)
    assert_array_equal(jobs.read_step, np.repeat(np.arange(len(batches)), case.k))


@pytest.mark.parametrize("name", ["random", "random, concurrency"])
def test_random_samples_uniformly(name: str):
    """Chi-square test on pairs of successive assignments."""
    n, steps = 3, 9000
    start = ROWS[name].concurrency(n, 2)
    workers = simulate_case(
        ROWS[name], Case(n, 2, times.Linear(), 0, steps), jobs=None
    ).jobs.worker[start:]
    pairs = np.bincount(n * workers[:-1] + workers[1:], minlength=n * n)
    expected = (steps - 1) / n**2
    # 8 degrees of freedom: chi-square stays below 26.1 with probability 0.999.
    assert ((pairs - expected) ** 2 / expected).sum() < 26.1


@pytest.mark.parametrize("stop_stale", [False, True])
@settings(max_examples=50, deadline=None, derandomize=True)
@given(
    speeds=st.lists(st.floats(0.1, 20.0), min_size=1, max_size=8),
    max_delay=st.integers(1, 12),
)
def test_ringmaster_meets_time_bound(stop_stale: bool, speeds: list[float], max_delay: int):
    """With fixed speeds, R consecutive steps take at most 2 min_m H_m (1 + R/m)."""
    trace = simulate(
        methods.Ringmaster(max_delay=max_delay, stop_stale=stop_stale),
        times.Fixed(tuple(speeds)),
        n_workers=len(speeds),
        steps=6 * max_delay + 40,
    )
    at = np.concatenate([[0.0], trace.step_times])
    longest = (at[max_delay:] - at[:-max_delay]).max()
    assert longest <= lemma_time(speeds, max_delay) * (1 + 1e-12)


def lemma_time(speeds: list[float], max_delay: int) -> float:
    """Return 2 min_m H_m (1 + R/m), H_m the harmonic mean of the m smallest job times."""
    ordered = sorted(speeds)
    bounds = []
    for m in range(1, len(ordered) + 1):
        harmonic_mean = m / sum(1 / seconds for seconds in ordered[:m])
        bounds.append(2 * harmonic_mean * (1 + max_delay / m))
    return min(bounds)


def test_lemma_time_by_hand():
    """Workers take 1 and 3 seconds; R = 2."""
    # m = 1: H = 1, 2 · 1 · (1 + 2) = 6.  m = 2: H = 2 / (1 + 1/3) = 3/2, 2 · 3/2 · (1 + 1) = 6.
    assert lemma_time([3.0, 1.0], 2) == pytest.approx(6.0)
    # R = 4. m = 1: 2 · 5 = 10.  m = 2: 3 · (1 + 2) = 9.
    assert lemma_time([3.0, 1.0], 4) == pytest.approx(9.0)


@pytest.mark.quick
def test_table_covers_all_methods():
    covered = {type(row.build(2, 1)).name for row in ROWS.values()}
    missing = sorted(set(SERVER_METHODS) - covered)  # test_simulated_threads.py has the others
    assert not missing, (
        f"no row for {missing}: add one to ROWS in tests/methods/test_laws.py that builds the "
        "method and states its expected properties."
    )


def test_pause_between_simultaneous_events_does_not_raise_the_concurrency():
    """All events are at time 0, when 14 rounds of six jobs are assigned and 80 jobs arrive."""
    case = Case(6, 1, times.Fixed(0.0), 0, 14)
    assert simulate_case(ROWS["rounds, seconds"], case, record=False).tau_c == 14 * 6 - MAX_JOBS
