"""Methods that set alarms or are told how long jobs took: traces and choices by hand."""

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
    """Workers of 1 and 2 s, both allotted 1.5 s, four trials a step.

    Worker 0 ends trials at 1, 2, 3 by gradients, worker 1 at 1.5 by its alarm: that is four at 3,
    where worker 0's arrival comes before worker 1's alarm, which is so set anew. p_0 = 3/3 and
    p_1 = 0/1 so far, so the weight is 1/(1 · 3 + 0 · 1). Then the same again.
    """
    trace = simulate(MindFlayer(allotted=1.5, trials=4), Fixed((1.0, 2.0)), n_workers=2, steps=2)
    jobs, used = trace.jobs, trace.contributions
    assert trace.step_times.tolist() == [3, 6]
    assert jobs.worker.tolist() == [0, 1, 0, 1, 0, 0, 1, 0, 1, 0, 0, 1]
    assert jobs.start_time.tolist() == [0, 0, 1, 1.5, 2, 3, 3, 4, 4.5, 5, 6, 6]
    ends = [1, 1.5, 2, 3, 3, 4, 4.5, 5, 6, 6, math.nan, math.nan]
    assert_array_equal(jobs.arrival_time, ends)
    done, off, now = JobStatus.APPLIED, JobStatus.CANCELLED, JobStatus.IN_FLIGHT
    assert jobs.fate.tolist() == [done, off, done, off, done] * 2 + [now, now]
    assert used.job.tolist() == [0, 2, 4, 5, 7, 9]
    assert_allclose(used.weight, 1 / 3)


def test_mindflayer_whose_alarm_is_the_last_trial():
    """One worker, 2 s a gradient, 1.5 s allotted: steps at 3 and 6 without a gradient."""
    trace = simulate(MindFlayer(allotted=1.5, trials=2), Fixed(2.0), n_workers=1, until_time=7.0)
    assert trace.step_times.tolist() == [3.0, 6.0]
    assert trace.contributions.job.size == 0
    problem = ag.problems.Tridiagonal(4, n_workers=1)
    models = ag.replay(trace, problem, 0.1, evaluations=1).models
    assert_array_equal(models[:, 0], problem.x0)


def test_mindflayer_without_a_limit_is_rennala():
    """t_i = ∞: B gradients make a step, with the weight 1/B each."""
    mine = simulate(MindFlayer(trials=5), Exponential(), n_workers=4, steps=20)
    theirs = simulate(Rennala(batch=5, stop_stale=True), Exponential(), n_workers=4, steps=20)
    for column in ("worker", "read_step", "draw", "start_time", "arrival_time", "fate"):
        assert_array_equal(getattr(mine.jobs, column), getattr(theirs.jobs, column), column)
    assert_array_equal(mine.step_times, theirs.step_times)
    assert_allclose(mine.contributions.weight, theirs.contributions.weight, rtol=1e-15)


@pytest.mark.parametrize(("n_workers", "mean"), [(1, 1), (2, 1 + math.exp(-1))])
def test_mindflayer_with_the_true_chances(n_workers, mean):
    """Exponential times of mean 1, allotted 1, so that p = 1 − 1/e; a step is one trial, B = 1.

    One worker's trial succeeds with the chance p: the weights of a step sum to 1 in the mean. The
    first of two to end does with 1 − 1/e², since whoever succeeds is sooner: to (1 − 1/e²)/p.
    """
    method = MindFlayer(allotted=1.0, trials=1, success=1 - math.exp(-1))
    trace = simulate(method, Exponential(1.0), n_workers=n_workers, steps=10_000)
    used = trace.contributions
    sums = np.bincount(used.first_step, used.weight, minlength=10_000)
    assert abs(sums.mean() - mean) < 4 * sums.std() / 100


def test_mindflayer_is_sooner_where_times_have_heavy_tails():
    """Pareto times of infinite mean: 300 steps of 10 trials against Rennala's of 10 gradients."""
    times = Pareto(1.0, 0.9)
    mine = simulate(MindFlayer(allotted=3.0, trials=10), times, n_workers=5, steps=300)
    theirs = simulate(Rennala(batch=10, stop_stale=True), times, n_workers=5, steps=300)
    assert mine.header.end_time < theirs.header.end_time


def twin_of_ata(times: np.ndarray, batch: int, width: float, rounds: int) -> list[list[int]]:
    """Return a_i of every round on workers of fixed times, by the formulas."""
    n = times.size
    counts, shares = np.zeros(n, int), []
    for k in range(1, rounds + 1):
        if (counts == 0).any():
            who = np.flatnonzero(counts == 0)
        else:
            log = math.log(2 * k * k)
            ratio = log / counts
            scores = times - width * 2 * times * (np.sqrt(ratio) + ratio)
            who = np.flatnonzero(scores <= 0)
        share = np.zeros(n, int)
        if who.size:
            np.add.at(share, who[np.arange(batch) % who.size], 1)
        else:
            for _ in range(batch):
                share[np.argmin((share + 1) * scores)] += 1
        counts += share
        shares.append(share.tolist())
    return shares


@pytest.mark.parametrize(("batch", "width"), [(6, 0.02), (2, 0.05), (7, 4 * math.e), (5, 0.0)])
def test_ata_shares_out_by_its_scores(batch, width):
    """On fixed times the means are exact; the shares are those of an independent computation."""
    times = np.array([1.0, 2.5, 4.0])
    trace = simulate(ATA(batch, width=width), Fixed(tuple(times)), n_workers=3, steps=60)
    expected = twin_of_ata(times, batch, width, 60)
    for k, share in enumerate(expected):
        asked = trace.jobs.worker[trace.jobs.read_step == k]
        assert np.bincount(asked, minlength=3).tolist() == share, k
    assert_allclose(trace.contributions.weight, 1 / batch)


@pytest.mark.parametrize("unit", [0.1, 1 / 60, 0.001])
def test_ata_shares_out_alike_in_any_unit(unit):
    """Times are differences of rounded moments; what is equal in whole seconds is a tie in all."""
    paces = [(each, each, 2 * each, 3 * each) for each in (1.0, unit)]
    runs = [simulate(ATA(7, width=0.0), Fixed(pace), n_workers=4, steps=50) for pace in paces]
    assert runs[0].jobs.worker.tolist() == runs[1].jobs.worker.tolist()


def test_ata_asks_slow_workers_little():
    """Speeds 1, 2, 4 and B = 7: with no width the best is 4, 2, 1, a round of 4 s."""
    trace = simulate(ATA(7, width=0.0), Fixed((1.0, 2.0, 4.0)), n_workers=3, steps=10)
    assert np.bincount(trace.jobs.worker[trace.jobs.read_step == 5]).tolist() == [4, 2, 1]
    assert_allclose(np.diff(trace.step_times)[3:], 4.0)


def test_local_sgd_gives_slow_workers_fewer_steps():
    """1, 2 and 3 s a gradient, H = 6, at least 2: jobs of 6 at first, then 6, 3 and 2.

    The first jobs end at 6, 12 and 18 s; worker 0 goes on with 6 of 1 s each.
    """
    trace = simulate(LocalSGD(n=6, least=2), Linear(), n_workers=3, until_time=24.0)
    jobs = trace.jobs
    for worker, works in ((0, [6] * 5), (1, [6, 3, 3, 3]), (2, [6, 2, 2])):
        assert jobs.work[jobs.worker == worker].tolist() == works
    assert jobs.draw[jobs.worker == 1].tolist() == [0, 6, 9, 12]
    assert trace.step_times.tolist() == [6, 12, 12, 18, 18, 18, 24, 24, 24]


class Patient(ag.Method):
    """Steps with whatever has arrived, every two seconds: a clock's method, in plain Python."""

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


def test_a_method_of_ones_own_sets_alarms_and_hears_times():
    """Workers of 1 and 1.5 s: three gradients by 2 s, three more by 4 s.

    Worker 0 arrives at 1, 2, 3, 4, worker 1 at 1.5, 3. What arrives at the alarm's moment is in.
    """
    method = Patient()
    trace = simulate(method, Fixed((1.0, 1.5)), n_workers=2, until_time=4.0)
    assert trace.step_times.tolist() == [2, 4]
    assert np.bincount(trace.contributions.first_step).tolist() == [3, 3]
    assert method.seen == [(1, 1), (1.5, 1.5), (2, 1), (3, 1.5), (3, 1), (4, 1)]
    problem = ag.problems.Tridiagonal(4, n_workers=2, noise=0.1)
    run = ag.train(problem, Patient(), 0.1, workers=ag.Virtual(Fixed((1.0, 1.5))), until_time=4.0)
    assert_array_equal(run.trace.step_times, trace.step_times)
    assert_array_equal(run.model, ag.replay(trace, problem, 0.1, evaluations=1).models[:, 0])


def test_alarms_go_off_on_threads():
    """About every 20 ms, whether gradients arrive or not; the run replays to the bit."""
    problem = ag.problems.Tridiagonal(4, n_workers=2, noise=0.1)
    run = ag.train(problem, Patient(0.02), 0.1, workers=ag.Threads(), steps=5)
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
        (lambda: ATA(batch=2**60).begin(3, 0), "first jobs would take .* take a smaller batch"),
        (lambda: Random(concurrency=2**60).begin(3, 0), "take a smaller concurrency"),
        (lambda: LocalSGD(n=3, least=4), "least must be at most n = 3, got 4"),
    ],
)
def test_what_they_cannot_be_is_refused(make, error):
    with pytest.raises(AsgradError, match=error):
        make()


def test_alarms_that_a_method_has_not_are_named():
    class Wrong(Patient):
        def n_alarms(self, n_workers):
            return 0

    with pytest.raises(AsgradError, match="to set alarms, let n_alarms"):
        simulate(Wrong(), Fixed(), n_workers=1, steps=1)

    class Applies(Patient):
        def alarm(self, server, alarm):
            server.apply()

    with pytest.raises(AsgradError, match=r"alarm\(\) has no gradient"):
        simulate(Applies(), Fixed(), n_workers=1, steps=1)


def test_a_cap_on_jobs_in_flight_by_hand():
    """Three workers of 1 s, two jobs at most: 0 and 1 deliver at 1, 2 and 0 go on; 2 and 0 at 2,
    1 and 2 go on. A step is two arrivals."""
    trace = simulate("fedbuff:size=2,concurrency=2", Fixed(), n_workers=3, steps=2)
    assert trace.jobs.worker.tolist() == [0, 1, 2, 0, 1, 2]
    assert trace.jobs.assign_time.tolist() == [0, 0, 1, 1, 2, 2]
    assert trace.jobs.read_step.tolist() == [0, 0, 0, 1, 1, 2]
    assert trace.summary.tau_c == 2
    assert trace.step_times.tolist() == [1, 2]


class AtOnce(ag.Method):
    """A step with all that arrived at one moment: an alarm goes off after everything else then."""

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


def test_an_alarm_comes_after_arrivals_of_its_moment_though_the_run_was_cut_off_between(tmp_path):
    pytest.importorskip("safetensors")
    problem = ag.problems.Tridiagonal(4, n_workers=4)
    options = {"workers": ag.Virtual("fixed"), "evaluate_every": None}
    whole = ag.train(problem, AtOnce(), 0.1, jobs=12, **options)
    assert whole.trace.n_steps == 2  # the third waits for its alarm
    kept = ag.Checkpoints(tmp_path)
    for jobs in (2, 7, 12):
        run = ag.train(
            problem, AtOnce(), 0.1, jobs=jobs, checkpoints=kept, resume=jobs > 2, **options
        )
    assert run.trace.equals(whole.trace)


@pytest.mark.parametrize(("scale", "steps"), [("0.1/0.3", [50, 16]), ("1.1/2.2", [50, 25])])
def test_rounded_moments_cost_local_sgd_no_step(scale, steps):
    """⌊50 · fastest/own⌋, where times are differences of moments."""
    trace = ag.simulate("local-sgd", f"fixed:scale={scale}", n_workers=2, steps=2000)
    for worker, expected in enumerate(steps):
        work = trace.jobs.work[trace.jobs.worker == worker]
        assert set(work[2:].tolist()) == {expected}


def test_ata_takes_whole_numbers_for_the_numbers_that_they_are():
    """With α = 3 s no score tells these workers apart yet: all are asked alike."""
    times = ag.times.Fixed((0.5, 1, 5, 2, 1))
    for alpha, width in ((3, 1), (3.0, 1.0)):
        method = ag.methods.ATA(batch=5, alpha=alpha, width=width)
        trace = ag.simulate(method, times, n_workers=5, steps=4)
        assert trace.jobs.worker[:20].tolist() == [0, 1, 2, 3, 4] * 4


@pytest.mark.parametrize("begins", [0, 100])
def test_ata_asks_nothing_of_who_is_away(begins):
    """Twelve gradients take three workers of a second 4 s, two of them 6 s; the fourth needs 50."""
    times = f"fixed:scale=1/1/1/50+away:workers=0,begins={begins},ends=1000"
    trace = simulate(ATA(12, width=0), times, n_workers=4, until_time=1100)
    rounds = np.diff(trace.step_times)
    assert set(rounds[(trace.step_times[1:] > 500) & (trace.step_times[1:] < 1000)]) == {6}
    assert rounds[-1] == 4
    assert trace.summary.n_lost <= 4


def test_a_lucky_job_does_not_make_local_sgd_take_all_for_slow():
    """Mean times of 1, 2 and 4 seconds: H_i comes to 48, 24 and 12, as far as means are known."""
    jobs = ag.simulate("local-sgd:n=48", "exponential:scale=1/2/4", n_workers=3, steps=6000).jobs
    last = [jobs.work[jobs.worker == worker][-1] for worker in range(3)]
    assert last[0] == 48
    assert last == pytest.approx([48, 24, 12], rel=0.15)


def test_local_sgd_goes_by_who_is_fastest_now():
    """Worker 0 took 1 s a gradient, then 9: its mean of 5 is beyond worker 1's 2."""
    opening = LocalSGD(n=10, least=1).begin(2, 0)
    said, out = [], np.zeros((8, 3))
    for worker, seconds in ((0, 10 * 1.0), (1, 10 * 2.0), (0, 10 * 9.0), (1, 5 * 2.0)):
        out[0] = 0, 0, seconds
        opening.rule(opening.state, worker, 0, 0, out)
        said.append(out[int(out[0, 0]), 2])
    assert said == [10, 5, 4, 10]
