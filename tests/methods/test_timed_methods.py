"""Methods that use timers or job durations, checked against hand-computed traces."""

from __future__ import annotations

import math

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError
from asgrad.methods import ATA, LocalSGD, MindFlayer, Random, Rennala
from asgrad.times import Exponential, Fixed, Linear, Pareto
from asgrad.trace import JobStatus


def test_mindflayer_by_hand():
    """Workers take 1 and 2 s, with a limit of 1.5 s and four trials per step.

    Worker 0 finishes at 1, 2 and 3 s, and worker 1 times out at 1.5 s. At 3 s, worker 0's arrival
    precedes worker 1's timer, which is reset. With p_0 = 3/3 and p_1 = 0/1, the weight is 1/(1 · 3
    + 0 · 1). The second step repeats this.
    """
    trace = simulate(MindFlayer(allotted=1.5, trials=4), Fixed((1.0, 2.0)), n_workers=2, steps=2)
    jobs, used = trace.jobs, trace.contributions
    assert trace.step_times.tolist() == [3, 6]
    assert jobs.worker.tolist() == [0, 1, 0, 1, 0, 0, 1, 0, 1, 0, 0, 1]
    assert jobs.start_time.tolist() == [0, 0, 1, 1.5, 2, 3, 3, 4, 4.5, 5, 6, 6]
    ends = [1, 1.5, 2, 3, 3, 4, 4.5, 5, 6, 6, math.nan, math.nan]
    assert_array_equal(jobs.arrival_time, ends)
    done, cancelled, running = JobStatus.APPLIED, JobStatus.CANCELLED, JobStatus.IN_FLIGHT
    assert jobs.fate.tolist() == [done, cancelled, done, cancelled, done] * 2 + [running, running]
    assert used.job.tolist() == [0, 2, 4, 5, 7, 9]
    assert_allclose(used.weight, 1 / 3)


@pytest.mark.filterwarnings("ignore:.*no gradient arrived")
def test_mindflayer_steps_on_timeout():
    """Gradients take 2 s with a limit of 1.5 s, so the steps at 3 and 6 s are empty."""
    trace = simulate(MindFlayer(allotted=1.5, trials=2), Fixed(2.0), n_workers=1, until_time=7.0)
    assert trace.step_times.tolist() == [3.0, 6.0]
    assert trace.contributions.job.size == 0
    problem = ag.problems.Tridiagonal(4, n_workers=1)
    models = ag.replay(trace, problem, 0.1, evaluations=1).models
    assert_array_equal(models[:, 0], problem.x0)


def test_mindflayer_without_limit_matches_rennala():
    mindflayer = simulate(MindFlayer(trials=5), Exponential(), n_workers=4, steps=20)
    rennala = simulate(Rennala(batch=5, stop_stale=True), Exponential(), n_workers=4, steps=20)
    for column in ("worker", "read_step", "draw", "start_time", "arrival_time", "fate"):
        assert_array_equal(getattr(mindflayer.jobs, column), getattr(rennala.jobs, column), column)
    assert_array_equal(mindflayer.step_times, rennala.step_times)
    assert_allclose(mindflayer.contributions.weight, rennala.contributions.weight, rtol=1e-15)


@pytest.mark.parametrize(("n_workers", "mean"), [(1, 1), (2, 1 + math.exp(-1))])
def test_mindflayer_with_true_probabilities(n_workers, mean):
    """Exponential times with mean 1 and limit 1 give p = 1 − 1/e; B = 1.

    With one worker, a step's weights sum to 1 on average. With two, the first trial to end succeeds
    with probability 1 − 1/e², so they sum to (1 − 1/e²)/p.
    """
    method = MindFlayer(allotted=1.0, trials=1, success=1 - math.exp(-1))
    trace = simulate(method, Exponential(1.0), n_workers=n_workers, steps=10_000)
    used = trace.contributions
    sums = np.bincount(used.first_step, used.weight, minlength=10_000)
    assert abs(sums.mean() - mean) < 4 * sums.std() / 100


def test_mindflayer_beats_rennala_on_heavy_tails():
    """These Pareto times have an infinite mean."""
    times = Pareto(1.0, 0.9)
    mindflayer = simulate(MindFlayer(allotted=3.0, trials=10), times, n_workers=5, steps=300)
    rennala = simulate(Rennala(batch=10, stop_stale=True), times, n_workers=5, steps=300)
    assert mindflayer.header.end_time < rennala.header.end_time


def reference_ata(times: np.ndarray, batch: int, width: float, rounds: int) -> list[list[int]]:
    """Return the allocation a_i of every round for fixed worker times."""
    n = times.size
    counts, shares = np.zeros(n, int), []
    for k in range(1, rounds + 1):
        if (counts == 0).any():
            preferred = np.flatnonzero(counts == 0)
        else:
            log = math.log(2 * k * k)
            ratio = log / counts
            scores = times - width * 2 * times * (np.sqrt(ratio) + ratio)
            preferred = np.flatnonzero(scores <= 0)
        share = np.zeros(n, int)
        if preferred.size:
            np.add.at(share, preferred[np.arange(batch) % preferred.size], 1)
        else:
            for _ in range(batch):
                share[np.argmin((share + 1) * scores)] += 1
        counts += share
        shares.append(share.tolist())
    return shares


@pytest.mark.parametrize(("batch", "width"), [(6, 0.02), (2, 0.05), (7, 4 * math.e), (5, 0.0)])
def test_ata_allocation_matches_reference(batch, width):
    times = np.array([1.0, 2.5, 4.0])
    trace = simulate(ATA(batch, width=width), Fixed(tuple(times)), n_workers=3, steps=60)
    expected = reference_ata(times, batch, width, 60)
    for k, share in enumerate(expected):
        assigned = trace.jobs.worker[trace.jobs.read_step == k]
        assert np.bincount(assigned, minlength=3).tolist() == share, k
    assert_allclose(trace.contributions.weight, 1 / batch)


@pytest.mark.parametrize("unit", [0.1, 1 / 60, 0.001])
def test_ata_is_invariant_to_time_unit(unit):
    """Ties must survive the rounding of timestamps."""
    scales = [(seconds, seconds, 2 * seconds, 3 * seconds) for seconds in (1.0, unit)]
    runs = [simulate(ATA(7, width=0.0), Fixed(scale), n_workers=4, steps=50) for scale in scales]
    assert runs[0].jobs.worker.tolist() == runs[1].jobs.worker.tolist()


def test_ata_gives_slow_workers_less():
    """For times 1, 2, 4 and B = 7, the best allocation is 4, 2, 1, which takes 4 s."""
    trace = simulate(ATA(7, width=0.0), Fixed((1.0, 2.0, 4.0)), n_workers=3, steps=10)
    assert np.bincount(trace.jobs.worker[trace.jobs.read_step == 5]).tolist() == [4, 2, 1]
    assert_allclose(np.diff(trace.step_times)[3:], 4.0)


def test_local_sgd_gives_slow_workers_fewer_steps():
    """With 1, 2 and 3 s per gradient and H = 6, jobs shrink from 6 to 6, 3 and 2 steps.

    The first jobs end at 6, 12 and 18 s.
    """
    trace = simulate(LocalSGD(n=6, least=2), Linear(), n_workers=3, until_time=24.0)
    jobs = trace.jobs
    for worker, works in ((0, [6] * 5), (1, [6, 3, 3, 3]), (2, [6, 2, 2])):
        assert jobs.work[jobs.worker == worker].tolist() == works
    assert jobs.draw[jobs.worker == 1].tolist() == [0, 6, 9, 12]
    assert trace.step_times.tolist() == [6, 12, 12, 18, 18, 18, 24, 24, 24]


class Periodic(ag.Method):
    """Steps every `period` seconds with the gradients that have arrived."""

    name = "patient"

    def __init__(self, period: float = 2.0):
        self.period = period

    def n_alarms(self, n_workers):
        return 1

    def n_entries(self, n_workers):
        return 1

    def start(self, server):
        self.n = 0
        self.seen = []
        server.set_alarm(0, self.period)
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        self.seen.append((server.now, server.job_time))
        server.hold(0)
        self.n += 1
        server.assign(worker)

    def alarm(self, server, alarm):
        server.weigh(0, 1.0 / max(1, self.n))
        server.take_step()
        server.clear(0)
        self.n = 0
        server.set_alarm(0, self.period)


def test_python_method_uses_timers_and_times():
    """Worker 0 arrives at 1, 2, 3 and 4 s, and worker 1 at 1.5 and 3 s.

    An arrival at a timer's timestamp is included, so each step has three gradients.
    """
    method = Periodic()
    trace = simulate(method, Fixed((1.0, 1.5)), n_workers=2, until_time=4.0)
    assert trace.step_times.tolist() == [2, 4]
    assert np.bincount(trace.contributions.first_step).tolist() == [3, 3]
    assert method.seen == [(1, 1), (1.5, 1.5), (2, 1), (3, 1.5), (3, 1), (4, 1)]
    problem = ag.problems.Tridiagonal(4, n_workers=2, noise=0.1)
    run = ag.train(problem, Periodic(), 0.1, workers=ag.Virtual(Fixed((1.0, 1.5))), until_time=4.0)
    assert_array_equal(run.trace.step_times, trace.step_times)
    assert_array_equal(run.model, ag.replay(trace, problem, 0.1, evaluations=1).models[:, 0])


def test_timers_fire_on_threads():
    """The timer fires about every 20 ms, and the run replays bitwise."""
    problem = ag.problems.Tridiagonal(4, n_workers=2, noise=0.1)
    run = ag.train(problem, Periodic(0.02), 0.1, workers=ag.Threads(), steps=5)
    assert run.trace.n_steps == 5
    assert (np.diff(run.trace.step_times) > 0.019).all()
    again = ag.replay(run.trace, problem, 0.1, recipe=(), evaluations=1)
    assert_array_equal(again.models[:, 0], run.model)


@pytest.mark.parametrize(
    ("make", "error"),
    [
        (lambda: MindFlayer(allotted=0.0), "allotted must be > 0, got 0"),
        (lambda: MindFlayer(success=1.5), r"success must be in \(0, 1\], got 1.5"),
        (lambda: MindFlayer(allotted=(1.0, 2.0)).begin(3, 0), "for each of the 3 workers, got 2"),
        (lambda: MindFlayer(trials=0), "trials must be an integer >= 1, got 0"),
        (lambda: ATA(batch=0), "batch must be an integer >= 1, got 0"),
        (lambda: ATA(alpha=-1.0), "alpha must be"),
        (lambda: ATA(batch=2**60).begin(3, 0), "initial jobs .* use a smaller batch"),
        (lambda: Random(concurrency=2**60).begin(3, 0), "use a smaller concurrency"),
        (lambda: LocalSGD(n=3, least=4), "least must be at most n = 3, got 4"),
    ],
)
def test_rejects_invalid_parameters(make, error):
    with pytest.raises(AsgradError, match=error):
        make()


def test_rejects_timer_misuse():
    class Wrong(Periodic):
        def n_alarms(self, n_workers):
            return 0

    with pytest.raises(AsgradError, match=r"set_alarm\(\) requires n_alarms\(\) > 0"):
        simulate(Wrong(), Fixed(), n_workers=1, steps=1)

    class Applies(Periodic):
        def alarm(self, server, alarm):
            server.apply()

    with pytest.raises(AsgradError, match=r"alarm\(\) has no gradient"):
        simulate(Applies(), Fixed(), n_workers=1, steps=1)


def test_buffered_concurrency_by_hand():
    """Of three 1 s workers, two run at a time: (0, 1), then (2, 0), then (1, 2)."""
    trace = simulate("fedbuff:size=2,concurrency=2,sampling=queue", Fixed(), n_workers=3, steps=2)
    assert trace.jobs.worker.tolist() == [0, 1, 2, 0, 1, 2]
    assert trace.jobs.assign_time.tolist() == [0, 0, 1, 1, 2, 2]
    assert trace.jobs.read_step.tolist() == [0, 0, 0, 1, 1, 2]
    assert trace.summary.tau_c == 2
    assert trace.step_times.tolist() == [1, 2]


class SameTimestamp(ag.Method):
    """Steps with all arrivals of one timestamp, using a timer that fires after them."""

    name = "at-once"

    def n_alarms(self, n_workers):
        return 1

    def start(self, server):
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply(1 / server.n_workers)
        server.set_alarm(0, 0.0)

    def alarm(self, server, alarm):
        server.take_step()
        for worker in range(server.n_workers):
            server.assign(worker)


@pytest.mark.slow
def test_timer_order_survives_resume(tmp_path):
    pytest.importorskip("safetensors")
    problem = ag.problems.Tridiagonal(4, n_workers=4)
    options = {"workers": ag.Virtual("fixed"), "evaluate_every": None}
    uninterrupted = ag.train(problem, SameTimestamp(), 0.1, jobs=12, **options)
    assert uninterrupted.trace.n_steps == 2  # the third step waits for its timer
    checkpoints = ag.Checkpoints(tmp_path)
    for jobs in (2, 7, 12):
        run = ag.train(
            problem,
            SameTimestamp(),
            0.1,
            jobs=jobs,
            checkpoints=checkpoints,
            resume=jobs > 2,
            **options,
        )
    assert run.trace.equals(uninterrupted.trace)


@pytest.mark.parametrize(("scale", "steps"), [("0.1/0.3", [50, 16]), ("1.1/2.2", [50, 25])])
def test_local_sgd_is_robust_to_rounding(scale, steps):
    """⌊50 t_min/t_i⌋ must be exact although times are differences of rounded timestamps."""
    trace = ag.simulate("local-sgd", f"fixed:scale={scale}", n_workers=2, steps=2000)
    for worker, expected in enumerate(steps):
        work = trace.jobs.work[trace.jobs.worker == worker]
        assert set(work[2:].tolist()) == {expected}


def test_ata_accepts_integer_parameters():
    """With α = 3 s, the scores do not yet distinguish the workers."""
    times = ag.times.Fixed((0.5, 1, 5, 2, 1))
    for alpha, width in ((3, 1), (3.0, 1.0)):
        method = ag.methods.ATA(batch=5, alpha=alpha, width=width)
        trace = ag.simulate(method, times, n_workers=5, steps=4)
        assert trace.jobs.worker[:20].tolist() == [0, 1, 2, 3, 4] * 4


@pytest.mark.parametrize("begins", [0, 100])
def test_ata_skips_offline_workers(begins):
    """Twelve gradients take 4 s on three 1 s workers and 6 s on two."""
    times = f"fixed:scale=1/1/1/50+away:workers=0,begins={begins},ends=1000"
    trace = simulate(ATA(12, width=0), times, n_workers=4, until_time=1100)
    rounds = np.diff(trace.step_times)
    assert set(rounds[(trace.step_times[1:] > 500) & (trace.step_times[1:] < 1000)]) == {6}
    assert rounds[-1] == 4
    assert trace.summary.n_lost <= 4


def test_local_sgd_uses_mean_times():
    """Mean times of 1, 2 and 4 s give H_i near 48, 24 and 12."""
    jobs = ag.simulate("local-sgd:n=48", "exponential:scale=1/2/4", n_workers=3, steps=6000).jobs
    last = [jobs.work[jobs.worker == worker][-1] for worker in range(3)]
    assert last[0] == 48
    assert last == pytest.approx([48, 24, 12], rel=0.15)


def test_local_sgd_updates_fastest_worker():
    """Worker 0 takes 1 s per gradient and then 9 s, so its mean exceeds worker 1's 2 s."""
    init = LocalSGD(n=10, least=1).begin(2, 0)
    local_steps, out = [], np.zeros((8, 3))
    for worker, seconds in ((0, 10 * 1.0), (1, 10 * 2.0), (0, 10 * 9.0), (1, 5 * 2.0)):
        out[0] = 0, 0, seconds
        init.rule(init.state, worker, 0, 0, out)
        local_steps.append(out[int(out[0, 0]), 2])
    assert local_steps == [10, 5, 4, 10]
