"""Workers without a server that are away for a while: who waits, and what models become."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.trace.tables import JobStatus

N, DIM, SEED, GAMMA = 4, 5, 3, 0.1
PROBLEM = ag.problems.Quadratic(
    np.linspace(0.2, 1.0, DIM), n_workers=N, heterogeneity=1.0, noise=0.3
)
AWAY = "fixed+away:workers=1,begins=3.5,ends=6.2"
"""A gradient takes 1 s, so that worker 1 is lost in round 3, begun at second 3, and is back after
round 6 has begun: the first round that it can have a part in is the 7th."""
OUTAGES = "exponential:scale=1+outages:uptime=6,downtime=3"
GO_ON = ["d-psgd", "choco", "local-gossip:graph=ring,every=2"]
WAIT = ["dsgt", "d2", "detag:rounds=2", "defacto"]


def jobs_of(trace: ag.Trace, worker: int) -> list[tuple[float, ...]]:
    """Draw, start, end and fate of a worker's jobs."""
    jobs, mine = trace.jobs, trace.jobs.worker == worker
    columns = jobs.draw[mine], jobs.start_time[mine], jobs.arrival_time[mine], jobs.fate[mine]
    return list(zip(*(column.tolist() for column in columns), strict=True))


def mean_models(trace: ag.Trace, **options) -> np.ndarray:
    """x̄ after every step, (n_steps + 1, dim)."""
    seen = []
    ag.replay(
        trace, PROBLEM, GAMMA, evaluations=trace.n_steps,
        probe=lambda step, lanes, models, gradients: seen.append(models[:, 0].copy()), **options,
    )  # fmt: skip
    return np.array(seen)


def drawn(x: np.ndarray, k: int) -> np.ndarray:
    """All workers' gradients of a round, each at its own model."""
    key = stream_key(SEED, Purpose.GRADIENT)
    return np.array([PROBLEM.gradient(x[i], i, k, key=key) for i in range(N)])


@pytest.mark.parametrize("text", GO_ON)
def test_others_go_on(text):
    """A step a second, whoever is away; the gradient at hand is lost."""
    trace = ag.simulate(text, AWAY, n_workers=N, steps=9)
    assert_allclose(trace.step_times, np.arange(1.0, 10.0))
    done, lost = int(JobStatus.APPLIED), int(JobStatus.LOST)
    mixed = 8.0 if text.startswith("local") else 7.2  # in round 7 it waits for others' gradients
    assert jobs_of(trace, 1)[3:5] == [(3, 3.0, 3.5, lost), (7, 6.2, mixed, done)]
    assert [x.tolist() for x in trace.absences] == [[1], [3.5], [6.2]]
    there = np.where((np.arange(9) >= 3) & (np.arange(9) < 7), 3, 4)
    assert_array_equal(np.bincount(trace.contributions.first_step), there)
    assert_allclose(trace.contributions.weight, 1 / there[trace.contributions.first_step])


def w_without(silent: bool) -> np.ndarray:
    """W of a ring of 4 with weights ⅓; where worker 1 is silent, others keep its weight."""
    w = np.array([[1, 1, 0, 1], [1, 1, 1, 0], [0, 1, 1, 1], [1, 0, 1, 1]]) / 3
    if silent:
        w[[0, 2], [0, 2]] += w[[0, 2], 1]
        w[1], w[:, 1] = 0, 0
        w[1, 1] = 1
    return w


@pytest.mark.parametrize("text", GO_ON)
def test_models_are_their_twins(text):
    """Worker 1 keeps its model from x_3 to x_7; what it had told in step 3 still counts if it had.

    The mean is that of the workers that had a part in the step before.
    """
    trace = ag.simulate(text, AWAY, n_workers=N, steps=12, seed=SEED)
    x, known, wanted = np.zeros((N, DIM)), np.zeros((N, DIM)), [np.zeros(DIM)]
    for step in range(12):
        there = np.array([True, not 3 <= step < 7, True, True])
        late = text.startswith("local")
        w = w_without(silent=(3 if late else 4) <= step < 7)
        g = drawn(x, step)
        if text == "d-psgd":
            new = w @ x - GAMMA * g
        elif text == "choco":
            new = x - GAMMA * g + 0.5 * (w @ known - known)
            known[there] = new[there]  # without an encoder all is told
        else:
            new = np.where(there[:, None], x - GAMMA * g, x)
            new = w @ new if step % 2 else new
        x = np.where(there[:, None], new, x)
        wanted.append(x[there].mean(axis=0))
    assert_allclose(mean_models(trace), wanted, atol=1e-13)


def test_who_is_lost_twice_in_a_row_has_told_its_model_each_time():
    """Worker 1 is back at 3.9, before the others begin round 4, and is lost in that, too.

    It had told its model when it began either; so only in rounds 5 and 6 do the others lack it.
    """
    away = "fixed+away:workers=1/1,begins=3.5/4.5,ends=3.9/6.2"
    trace = ag.simulate("d-psgd", away, n_workers=N, steps=9)
    assert [job[:3] for job in jobs_of(trace, 1)[3:6]] == [
        (3, 3, 3.5),
        (4, 3.9, 4.5),
        (7, 6.2, 7.2),
    ]
    table = trace.mixings
    with_it = (table.worker == 1) | (table.other == 1)
    told = {s for row in np.flatnonzero(with_it) for s in range(*(x[row] for x in table[2:4]))}
    assert told == {0, 1, 2, 3, 4, 7, 8}


def test_a_step_is_over_once_it_is_known_who_has_a_part_in_it():
    """Worker 1 needs 5 s and is lost at 4.5, in its first round, which the others end at 1 s.

    x̄_1 is theirs alone, but only from then on; its neighbours wait as long for its second message.
    """
    times = ag.times.Fixed((1.0, 5.0, 1.0, 1.0)), ag.times.ScheduledOutages(1, 4.5)
    for steps, seconds in ((1, [4.5]), (4, [4.5, 4.5, 5.5, 6.5])):
        trace = ag.simulate("d-psgd", times, n_workers=N, steps=steps, seed=SEED)
        assert_allclose(trace.step_times, seconds)
        mean = -GAMMA * drawn(np.zeros((N, DIM)), 0)[[0, 2, 3]].mean(axis=0)
        assert_allclose(mean_models(trace)[1], mean, atol=1e-15)


@pytest.mark.parametrize("text", WAIT)
def test_others_wait(text):
    """The numbers are those of a run without outages; only time is not."""
    trace = ag.simulate(text, OUTAGES, n_workers=N, steps=12, seed=SEED)
    calm = ag.simulate(text, "exponential:scale=1", n_workers=N, steps=12, seed=SEED)
    assert (trace.jobs.fate == JobStatus.LOST).sum() > 0
    assert trace.header.end_time > calm.header.end_time
    # DeFacto adds up gradients in the order in which they came.
    rounding = 1e-14 if text == "defacto" else 0
    assert_allclose(mean_models(trace), mean_models(calm), rtol=0, atol=rounding)
    assert trace.n_sent == calm.n_sent


def test_who_waits_for_whom():
    """DSGT: worker 1 begins its fourth round anew at 6.2, and sends its message then.

    Its neighbours 0 and 2 have that at 6.2 and begin the next round; worker 1 does at 7.2.
    """
    trace = ag.simulate("dsgt", AWAY, n_workers=N, steps=5)
    assert_allclose(trace.step_times, [1.0, 2.0, 3.0, 7.2, 8.2])
    done, lost = int(JobStatus.APPLIED), int(JobStatus.LOST)
    assert jobs_of(trace, 1)[3:5] == [(3, 3.0, 3.5, lost), (3, 6.2, 7.2, done)]
    assert jobs_of(trace, 0)[3:5] == [(3, 3.0, 6.2, done), (4, 6.2, 7.2, done)]
    assert jobs_of(trace, 3)[3:5] == [(3, 3.0, 4.0, done), (4, 4.0, 6.2, done)]


def test_ad_psgd_waits_for_nobody():
    """Who would meet a worker that is away steps alone; it begins its gradient anew when back."""
    trace = ag.simulate("ad-psgd", AWAY, n_workers=N, until_time=9, seed=SEED)
    done, lost = int(JobStatus.APPLIED), int(JobStatus.LOST)
    assert jobs_of(trace, 1)[3:5] == [(3, 3.0, 3.5, lost), (3, 6.2, 7.2, done)]
    assert [len(jobs_of(trace, worker)) for worker in (0, 2, 3)] == [10, 10, 10]
    times = trace.step_times[trace.mixings.first_step]
    with_it = (trace.mixings.worker == 1) | (trace.mixings.other == 1)
    assert not (with_it & (times > 3.5) & (times < 6.2)).any()
    assert with_it.any()
    assert trace.mixings.first_step.size < trace.n_steps


@pytest.mark.parametrize("text", [*GO_ON, *WAIT, "ad-psgd"])
def test_laws(text, tmp_path):
    """Equal seeds, limits, files; the outages are those that workers with a server would have; and
    what is known of a run does not depend on what comes later."""
    options = {"n_workers": N, "seed": SEED}
    trace = ag.simulate(text, OUTAGES, steps=20, **options)
    assert ag.simulate(text, OUTAGES, steps=20, **options).equals(trace)
    assert ag.Trace.load(trace.save(tmp_path / "trace")).equals(trace)
    end = trace.header.end_time
    assert_array_equal(ag.simulate(text, OUTAGES, until_time=end, **options).step_times,
                       trace.step_times)  # fmt: skip
    served = ag.simulate("pure", OUTAGES, until_time=end, **options)
    for mine, theirs in zip(trace.absences, served.absences, strict=True):
        assert_array_equal(mine, theirs)
    longer = ag.simulate(text, OUTAGES, steps=60, **options)
    assert_array_equal(mean_models(longer)[:21], mean_models(trace))
    lanes = ag.replay(trace, PROBLEM, [0.05, GAMMA]).models[:, 1]
    assert_array_equal(lanes, ag.replay(trace, PROBLEM, GAMMA).models[:, 0])
    jobs, gone = trace.jobs, trace.absences
    for worker in range(N):
        mine = jobs.worker == worker
        start = jobs.start_time[mine]
        stop = np.fmin(jobs.finish_time, jobs.arrival_time)[mine]
        assert (start[1:] >= stop[:-1]).all()
        for begin, back in zip(*(x[gone.worker == worker] for x in gone[1:]), strict=True):
            computes = (start < np.nan_to_num(back, nan=end)) & (stop > begin) & (stop > start)
            assert not computes.any()
    early = ag.simulate(text, OUTAGES, jobs=17, **options)
    assert early.header.stopped_by == "jobs"
    assert early.summary.n_computed <= 17


def test_a_worker_alone_begins_anew():
    """Nobody could go on without it: second 3.5 of its fourth gradient, again from 6.2 on."""
    trace = ag.simulate("d-psgd", "fixed+away:workers=0,begins=3.5,ends=6.2", n_workers=1, steps=5)
    assert_allclose(trace.step_times, [1.0, 2.0, 3.0, 7.2, 8.2])


def test_workers_that_never_come_back(refused):
    """The others go on for good, or wait for good."""
    gone = "fixed+away:workers=1,begins=3.5"
    trace = ag.simulate("d-psgd", gone, n_workers=N, steps=50)
    assert trace.header.end_time == 50
    assert np.isnan(trace.absences.end_time).all()
    assert trace.n_sent == 2 * (4 * 4 + 2 * 46)
    line = refused(lambda: ag.simulate("dsgt", gone, n_workers=N, steps=50))
    assert "at least one job must end" in line
    assert ag.simulate("dsgt", gone, n_workers=N, until_time=50).n_steps == 3
    hopeless = "fixed:1000+outages:uptime=1,downtime=1"
    assert "at least one job" in refused(
        lambda: ag.simulate("dsgt", hopeless, n_workers=2, steps=1)
    )


def test_times_of_ones_own():
    """In plain Python, with the same loop."""

    class Mine(ag.Times):
        """One second."""

        def seconds(self, worker, draw, start):
            """1."""
            return 1.0

    gone = ag.times.ScheduledOutages(1, 3.5, 6.2)
    for text in ("d-psgd", "dsgt", "ad-psgd"):
        mine = ag.simulate(text, (Mine(), gone), n_workers=N, steps=12)
        assert mine.equals(ag.simulate(text, ("fixed", gone), n_workers=N, steps=12))


@pytest.mark.parametrize("text", ["d-psgd", "local-gossip:graph=ring,every=2", "ad-psgd"])
def test_nothing_bounds_how_far_models_are_that_stayed_behind(text):
    """Without outages the same methods have a bound."""
    bounds = []
    for times in ("exponential:scale=1", OUTAGES):
        trace = ag.simulate(text, times, n_workers=N, steps=200, seed=SEED)
        bounds.append(ag.theory.consistency(trace, PROBLEM, GAMMA).bound)
    assert bounds[0] < np.inf
    assert bounds[1] == np.inf
