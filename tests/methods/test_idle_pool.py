"""Rounds, buffers and a user's `sample_idle` replace offline clients by the same rule."""

from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.trace import JobStatus

pytestmark = pytest.mark.filterwarnings("ignore:.*without the data")

OUTAGES = "+outages:uptime=6,downtime=6"


@dataclass
class OwnFedAvg(ag.Method):
    concurrency: int = 4
    reassign: bool = True

    def start(self, server):
        self.count = 0
        self.sampled = []
        for _ in range(self.concurrency):
            self.sampled.append(server.sample_idle(reassign=self.reassign))
            server.assign(self.sampled[-1])

    def arrive(self, server, worker, read_step):
        assert self.reassign or worker in self.sampled
        self.count += 1
        server.apply(1 / self.concurrency)
        if self.count == self.concurrency:
            server.take_step()
            self.start(server)


class OwnFedBuff(OwnFedAvg):
    def arrive(self, server, worker, read_step):
        self.count += 1
        server.apply(1 / 2)
        if self.count % 2 == 0:
            server.take_step()
        server.assign(server.sample_idle(reassign=True))


class SamplesLate(OwnFedBuff):
    def start(self, server):
        self.count = 0
        for worker in range(self.concurrency):
            server.assign(worker)


class TakesFirst(OwnFedAvg):
    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        for other in self.sampled:
            server.cancel(other)
        self.start(server)


@pytest.mark.parametrize("outages", ["", OUTAGES])
@pytest.mark.parametrize(
    ("built_in", "own"),
    [
        ("fedavg:concurrency=4,local_steps=1", OwnFedAvg()),
        ("fedbuff:size=2,concurrency=4", OwnFedBuff()),
        ("fedbuff:size=2,concurrency=4", SamplesLate()),
    ],
)
def test_copy_ties_with_the_built_in_method(built_in, own, outages):
    times = "exponential:scale=sqrt" + outages
    first, second = (ag.simulate(m, times, n_workers=12, jobs=8000) for m in (built_in, own))
    assert first.n_steps == second.n_steps
    assert set(first.contributions.weight) == set(second.contributions.weight)
    assert second.header.end_time == pytest.approx(first.header.end_time, rel=0.06)
    trips = [np.bincount(trace.jobs.worker[trace.jobs.delivered]) for trace in (first, second)]
    np.testing.assert_allclose(*trips, rtol=0.2)


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("make", [ag.methods.Minibatch, OwnFedAvg, OwnFedBuff, TakesFirst])
def test_job_waits_only_if_no_client_can_take_it(make, seed):
    rng = np.random.default_rng(seed)
    n = int(rng.integers(2, 10))
    concurrency = int(rng.integers(1, n + 1))
    steps = rng.integers(1, 4, n)
    recipe = make(concurrency), ag.work.LocalSteps(steps.tolist())
    times = ("exponential", "fixed:1")[seed % 2] + OUTAGES
    trace = ag.simulate(recipe, times, n_workers=n, steps=40, seed=seed)
    jobs, away = trace.jobs, trace.absences
    np.testing.assert_array_equal(jobs.work, steps[jobs.worker])
    for now in rng.uniform(0, trace.header.end_time, 200):
        offline = set(away.worker[(away.begin_time < now) & ~(away.end_time < now)])
        busy = list(jobs.worker[(jobs.assign_time < now) & ~(jobs.arrival_time < now)])
        assert not offline.intersection(busy)
        if make is not OwnFedBuff:
            in_round = jobs.read_step == np.searchsorted(trace.step_times, now)
            busy += list(jobs.worker[in_round & jobs.delivered & (jobs.arrival_time < now)])
        assert len(set(busy)) == len(busy) == min(concurrency, n - len(offline - set(busy)))


def test_replacements_do_not_depend_on_the_numbering():
    jobs = ag.simulate("minibatch:batch=1", "fixed:5" + OUTAGES, n_workers=8, steps=8000).jobs
    shifts = np.diff(jobs.worker)[jobs.fate[:-1] == JobStatus.LOST] % 8
    counts = np.bincount(shifts)[1:]
    np.testing.assert_allclose(counts, counts.mean(), rtol=0.12)


def test_drawing_an_offline_client_counts_as_a_lost_job():
    # The theorems on non-IID data tell from the wasted jobs that the sample was not uniform.
    jobs = ag.simulate("minibatch:batch=2", "fixed:1" + OUTAGES, n_workers=8, steps=50).jobs
    assert (jobs.arrival_time == jobs.assign_time)[jobs.fate == JobStatus.LOST].any()


def test_full_participation_is_synchronous():
    first, second = (
        ag.simulate(method, "fixed:1" + OUTAGES, n_workers=5, steps=50).step_times
        for method in ("minibatch:batch=5", "sync")
    )
    np.testing.assert_allclose(first, second)


def test_options_keep_the_earlier_rules():
    options = {"times": "fixed:1" + OUTAGES, "n_workers": 6, "steps": 50}
    assert ag.simulate(OwnFedAvg(reassign=False), **options).n_steps == 50
    jobs = ag.simulate("minibatch:batch=4,distinct=false", **options).jobs
    assert np.bincount((6 * jobs.read_step + jobs.worker)[jobs.delivered]).max() > 1


@pytest.mark.parametrize("times", ["exponential", "fixed:1"])
@pytest.mark.parametrize("make", [ag.methods.Minibatch, OwnFedAvg, SamplesLate, TakesFirst])
def test_resumed_training_matches_the_simulation(make, times, tmp_path):
    problem = ag.problems.Softmax("digits", n_workers=7, batch=4)
    options = {"evaluate_every": None, "checkpoints": ag.Checkpoints(tmp_path)}
    options["workers"] = ag.Virtual(times + OUTAGES)
    ag.train(problem, make(4), 0.1, steps=30, **options)
    run = ag.train(problem, make(4), 0.1, steps=60, resume=True, **options)
    trace = ag.simulate(make(4), times + OUTAGES, n_workers=7, steps=60)
    np.testing.assert_array_equal(run.trace.jobs.worker, trace.jobs.worker)
    np.testing.assert_array_equal(run.trace.step_times, trace.step_times)


@pytest.mark.parametrize("seed", range(20))
def test_rounds_continue_after_clients_leave_for_good(seed):
    rng = np.random.default_rng(seed)
    begins = rng.uniform(0, 10, 5)
    ends = begins + rng.uniform(0, 10, 5)
    ends[rng.permutation(5)[: rng.integers(2, 5)]] = np.inf
    times = ag.times.Exponential(), ag.times.ScheduledOutages(np.arange(5), begins, ends)
    trace = ag.simulate("minibatch:batch=4", times, n_workers=5, steps=30)
    assert list(np.bincount(trace.jobs.read_step[trace.jobs.delivered])) == [4] * 30
    problem = ag.problems.Softmax("digits", n_workers=5, batch=4)
    options = {"workers": ag.Virtual(times), "evaluate_every": None}
    run = ag.train(problem, "minibatch:batch=4", 0.1, steps=30, **options)
    np.testing.assert_array_equal(run.trace.jobs.worker, trace.jobs.worker)


class TracksClients(ag.Method):
    def start(self, server):
        self.pending = set()
        for _ in range(4):
            self.pending.add(worker := server.sample_idle(reassign=False))
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply()
        self.pending.discard(worker)
        if not self.pending:
            server.take_step()
            self.start(server)


def test_method_that_expects_its_sampled_clients_waits_for_them(tmp_path):
    options = {"times": "exponential" + OUTAGES, "n_workers": 12, "until_time": 300}
    expected = ag.simulate(OwnFedAvg(reassign=False), **options).step_times
    np.testing.assert_array_equal(ag.simulate(TracksClients(), **options).step_times, expected)
    problem = ag.problems.Softmax("digits", n_workers=12, batch=4)
    options = {"workers": ag.Virtual(options["times"]), "checkpoints": ag.Checkpoints(tmp_path)}
    run = ag.train(problem, TracksClients(), 0.1, until_time=300, **options)
    np.testing.assert_array_equal(run.trace.step_times, expected)


def test_sampling_requires_the_rule_for_offline_workers():
    class Undecided(TracksClients):
        def start(self, server):
            server.assign(server.sample_idle())

    with pytest.raises((TypeError, ag.AsgradError), match="reassign"):
        ag.simulate(Undecided(), "exponential", n_workers=12, steps=5)
