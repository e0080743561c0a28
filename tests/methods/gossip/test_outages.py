"""Worker outages in decentralized methods: waiting times and resulting models."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.trace.tables import JobStatus

pytestmark = pytest.mark.slow

N, DIM, SEED, GAMMA = 4, 5, 3, 0.1
PROBLEM = ag.problems.Quadratic(
    np.linspace(0.2, 1.0, DIM), n_workers=N, heterogeneity=1.0, noise=0.3
)
ONE_OUTAGE = "fixed+away:workers=1,begins=3.5,ends=6.2"
"""With 1 s gradients, worker 1 fails in round 3, returns during round 6 and rejoins in round 7."""
OUTAGES = "exponential:scale=1+outages:uptime=6,downtime=3"
FAULT_TOLERANT = ["d-psgd", "choco", "local-gossip:graph=ring,every=2"]
BLOCKING = ["dsgt", "d2", "detag:rounds=2", "defacto"]


def worker_jobs(trace: ag.Trace, worker: int) -> list[tuple[float, ...]]:
    """Return the draw, start, end and status of each job of a worker."""
    jobs, mask = trace.jobs, trace.jobs.worker == worker
    columns = jobs.draw[mask], jobs.start_time[mask], jobs.arrival_time[mask], jobs.fate[mask]
    return list(zip(*(column.tolist() for column in columns), strict=True))


def mean_models(trace: ag.Trace, **options) -> np.ndarray:
    """Return the mean model after every step, shape (n_steps + 1, dim)."""
    seen = []
    ag.replay(
        trace, PROBLEM, GAMMA, evaluations=trace.n_steps,
        probe=lambda step, lanes, models, gradients: seen.append(models[:, 0].copy()), **options,
    )  # fmt: skip
    return np.array(seen)


def round_gradients(x: np.ndarray, k: int) -> np.ndarray:
    """Return all workers' gradients of round k, each at its local model."""
    key = stream_key(SEED, Purpose.GRADIENT)
    return np.array([PROBLEM.gradient(x[i], i, k, key=key) for i in range(N)])


@pytest.mark.parametrize("text", FAULT_TOLERANT)
def test_fault_tolerant_methods_continue(text):
    """Steps continue once per second; the gradient in progress is lost."""
    trace = ag.simulate(text, ONE_OUTAGE, n_workers=N, steps=9)
    assert_allclose(trace.step_times, np.arange(1.0, 10.0))
    done, lost = int(JobStatus.APPLIED), int(JobStatus.LOST)
    mixed = 8.0 if text.startswith("local") else 7.2  # waits for neighbors in round 7
    assert worker_jobs(trace, 1)[3:5] == [(3, 3.0, 3.5, lost), (7, 6.2, mixed, done)]
    assert [x.tolist() for x in trace.absences] == [[1], [3.5], [6.2]]
    n_online = np.where((np.arange(9) >= 3) & (np.arange(9) < 7), 3, 4)
    assert_array_equal(np.bincount(trace.contributions.first_step), n_online)
    assert_allclose(trace.contributions.weight, 1 / n_online[trace.contributions.first_step])


def ring_matrix(silent: bool) -> np.ndarray:
    """Return W for a ring of 4; if worker 1 is silent, its neighbors keep its weight."""
    w = np.array([[1, 1, 0, 1], [1, 1, 1, 0], [0, 1, 1, 1], [1, 0, 1, 1]]) / 3
    if silent:
        w[[0, 2], [0, 2]] += w[[0, 2], 1]
        w[1], w[:, 1] = 0, 0
        w[1, 1] = 1
    return w


@pytest.mark.parametrize("text", FAULT_TOLERANT)
def test_models_match_reference(text):
    """Worker 1 keeps its model from x_3 to x_7; a message sent in step 3 still counts.

    The mean is taken over the workers that participated in the previous step.
    """
    trace = ag.simulate(text, ONE_OUTAGE, n_workers=N, steps=12, seed=SEED)
    x, estimates, expected = np.zeros((N, DIM)), np.zeros((N, DIM)), [np.zeros(DIM)]
    for step in range(12):
        online = np.array([True, not 3 <= step < 7, True, True])
        late = text.startswith("local")
        w = ring_matrix(silent=(3 if late else 4) <= step < 7)
        g = round_gradients(x, step)
        if text == "d-psgd":
            new = w @ x - GAMMA * g
        elif text == "choco":
            new = x - GAMMA * g + 0.5 * (w @ estimates - estimates)
            estimates[online] = new[online]  # no compression
        else:
            new = np.where(online[:, None], x - GAMMA * g, x)
            new = w @ new if step % 2 else new
        x = np.where(online[:, None], new, x)
        expected.append(x[online].mean(axis=0))
    assert_allclose(mean_models(trace), expected, atol=1e-13)


def test_messages_count_in_consecutive_outages():
    """Worker 1 fails in round 3, returns at 3.9 s and fails again in round 4.

    It sent its model at the start of both rounds, so it is missing only in rounds 5 and 6.
    """
    times = "fixed+away:workers=1/1,begins=3.5/4.5,ends=3.9/6.2"
    trace = ag.simulate("d-psgd", times, n_workers=N, steps=9)
    assert [job[:3] for job in worker_jobs(trace, 1)[3:6]] == [
        (3, 3, 3.5),
        (4, 3.9, 4.5),
        (7, 6.2, 7.2),
    ]
    table = trace.mixings
    involved = (table.worker == 1) | (table.other == 1)
    steps = {s for row in np.flatnonzero(involved) for s in range(*(x[row] for x in table[2:4]))}
    assert steps == {0, 1, 2, 3, 4, 7, 8}


def test_step_waits_until_participants_known():
    """Worker 1 fails at 4.5 s, during its first round; the others finished that round at 1 s.

    x̄_1 excludes worker 1, which is only known at 4.5 s. Its neighbors wait just as long.
    """
    times = ag.times.Fixed((1.0, 5.0, 1.0, 1.0)), ag.times.ScheduledOutages(1, 4.5)
    for steps, seconds in ((1, [4.5]), (4, [4.5, 4.5, 5.5, 6.5])):
        trace = ag.simulate("d-psgd", times, n_workers=N, steps=steps, seed=SEED)
        assert_allclose(trace.step_times, seconds)
        mean = -GAMMA * round_gradients(np.zeros((N, DIM)), 0)[[0, 2, 3]].mean(axis=0)
        assert_allclose(mean_models(trace)[1], mean, atol=1e-15)


@pytest.mark.parametrize("text", BLOCKING)
def test_blocking_methods_wait(text):
    """Outages change the timing but not the models."""
    trace = ag.simulate(text, OUTAGES, n_workers=N, steps=12, seed=SEED)
    baseline = ag.simulate(text, "exponential:scale=1", n_workers=N, steps=12, seed=SEED)
    assert (trace.jobs.fate == JobStatus.LOST).sum() > 0
    assert trace.header.end_time > baseline.header.end_time
    # DeFacto sums gradients in order of arrival.
    rounding = 1e-14 if text == "defacto" else 0
    assert_allclose(mean_models(trace), mean_models(baseline), rtol=0, atol=rounding)
    assert trace.n_sent == baseline.n_sent


def test_dsgt_waiting_times_by_hand():
    """Worker 1 restarts its fourth round and sends its message at 6.2 s.

    Its neighbors 0 and 2 start the next round at 6.2 s, and worker 1 at 7.2 s.
    """
    trace = ag.simulate("dsgt", ONE_OUTAGE, n_workers=N, steps=5)
    assert_allclose(trace.step_times, [1.0, 2.0, 3.0, 7.2, 8.2])
    done, lost = int(JobStatus.APPLIED), int(JobStatus.LOST)
    assert worker_jobs(trace, 1)[3:5] == [(3, 3.0, 3.5, lost), (3, 6.2, 7.2, done)]
    assert worker_jobs(trace, 0)[3:5] == [(3, 3.0, 6.2, done), (4, 6.2, 7.2, done)]
    assert worker_jobs(trace, 3)[3:5] == [(3, 3.0, 4.0, done), (4, 4.0, 6.2, done)]


def test_ad_psgd_never_waits():
    """A worker whose partner is offline steps alone; the partner restarts its job on return."""
    trace = ag.simulate("ad-psgd", ONE_OUTAGE, n_workers=N, until_time=9, seed=SEED)
    done, lost = int(JobStatus.APPLIED), int(JobStatus.LOST)
    assert worker_jobs(trace, 1)[3:5] == [(3, 3.0, 3.5, lost), (3, 6.2, 7.2, done)]
    assert [len(worker_jobs(trace, worker)) for worker in (0, 2, 3)] == [10, 10, 10]
    times = trace.step_times[trace.mixings.first_step]
    involved = (trace.mixings.worker == 1) | (trace.mixings.other == 1)
    assert not (involved & (times > 3.5) & (times < 6.2)).any()
    assert involved.any()
    assert trace.mixings.first_step.size < trace.n_steps


@pytest.mark.parametrize("text", [*FAULT_TOLERANT, *BLOCKING, "ad-psgd"])
def test_laws(text, tmp_path):
    """Runs are reproducible, storable and causal, with the same outages as a server's run."""
    options = {"n_workers": N, "seed": SEED}
    trace = ag.simulate(text, OUTAGES, steps=20, **options)
    assert ag.simulate(text, OUTAGES, steps=20, **options).equals(trace)
    assert ag.Trace.load(trace.save(tmp_path / "trace")).equals(trace)
    end = trace.header.end_time
    assert_array_equal(ag.simulate(text, OUTAGES, until_time=end, **options).step_times,
                       trace.step_times)  # fmt: skip
    with_server = ag.simulate("pure", OUTAGES, until_time=end, **options)
    for actual, expected in zip(trace.absences, with_server.absences, strict=True):
        assert_array_equal(actual, expected)
    longer = ag.simulate(text, OUTAGES, steps=60, **options)
    assert_array_equal(mean_models(longer)[:21], mean_models(trace))
    lanes = ag.replay(trace, PROBLEM, [0.05, GAMMA]).models[:, 1]
    assert_array_equal(lanes, ag.replay(trace, PROBLEM, GAMMA).models[:, 0])
    jobs, absences = trace.jobs, trace.absences
    for worker in range(N):
        actual = jobs.worker == worker
        start = jobs.start_time[actual]
        stop = np.fmin(jobs.finish_time, jobs.arrival_time)[actual]
        assert (start[1:] >= stop[:-1]).all()
        for begin, back in zip(*(x[absences.worker == worker] for x in absences[1:]), strict=True):
            computes = (start < np.nan_to_num(back, nan=end)) & (stop > begin) & (stop > start)
            assert not computes.any()
    early = ag.simulate(text, OUTAGES, jobs=17, **options)
    assert early.header.stopped_by == "jobs"
    assert early.summary.n_computed <= 17


def test_single_worker_restarts_job():
    """The fourth job is lost at 3.5 s and restarted at 6.2 s."""
    trace = ag.simulate("d-psgd", "fixed+away:workers=0,begins=3.5,ends=6.2", n_workers=1, steps=5)
    assert_allclose(trace.step_times, [1.0, 2.0, 3.0, 7.2, 8.2])


def test_permanent_failure(error_line):
    """The other workers either continue or wait forever."""
    times = "fixed+away:workers=1,begins=3.5"
    trace = ag.simulate("d-psgd", times, n_workers=N, steps=50)
    assert trace.header.end_time == 50
    assert np.isnan(trace.absences.end_time).all()
    assert trace.n_sent == 2 * (4 * 4 + 2 * 46)
    line = error_line(lambda: ag.simulate("dsgt", times, n_workers=N, steps=50))
    assert "no job in flight will ever finish" in line
    assert ag.simulate("dsgt", times, n_workers=N, until_time=50).n_steps == 3
    always_failing = "fixed:1000+outages:uptime=1,downtime=1"
    assert "no job in flight will ever finish" in error_line(
        lambda: ag.simulate("dsgt", always_failing, n_workers=2, steps=1)
    )


def test_python_time_model():

    class OneSecond(ag.Times):
        """Every job takes one second."""

        def seconds(self, worker, draw, start):
            return 1.0

    outage = ag.times.ScheduledOutages(1, 3.5, 6.2)
    for text in ("d-psgd", "dsgt", "ad-psgd"):
        trace = ag.simulate(text, (OneSecond(), outage), n_workers=N, steps=12)
        assert trace.equals(ag.simulate(text, ("fixed", outage), n_workers=N, steps=12))


@pytest.mark.parametrize("text", ["d-psgd", "local-gossip:graph=ring,every=2", "ad-psgd"])
def test_outages_void_consistency_bound(text):
    bounds = []
    for times in ("exponential:scale=1", OUTAGES):
        trace = ag.simulate(text, times, n_workers=N, steps=200, seed=SEED)
        bounds.append(ag.theory.consistency(trace, PROBLEM, GAMMA).bound)
    assert bounds[0] < np.inf
    assert bounds[1] == np.inf
