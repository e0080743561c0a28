"""`m-sync` under a concurrency, and the output that keeps federated comparisons fair."""

import time
from dataclasses import dataclass, replace

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.verdicts.verdict import Ranking
from asgrad.kernels.random import shuffle
from asgrad.methods import decisions, sync
from asgrad.methods.batching import add_to_batch
from asgrad.trace import JobStatus
from cli.helpers import asgrad

TIMES = "exponential:scale=sqrt"
CONDITIONS = ["", "+outages:uptime=5,downtime=5", "+outages:uptime=2,downtime=20"]
PROBLEM = ag.problems.Softmax("digits", n_workers=12, split="dirichlet", batch=8)
SETTING = {
    "clients": "concurrency=4,steps=2,stepsize=0.1",
    "stepsizes": [1.0],
    "metric": "loss",
    "until_time": 200,
    "seeds": 6,
}


@dataclass
class Grows(ag.Method):
    """Assigns `extra` further jobs in its first steps."""

    concurrency: int = 1
    extra: int = 0

    def start(self, server):
        for _ in range(self.concurrency):
            server.assign(server.sample_idle(reassign=True))

    def arrive(self, server, worker, read_step):
        server.apply(0.25)
        server.take_step()
        for _ in range(1 + (server.step <= self.extra)):
            server.assign(server.sample_idle(reassign=True))


def test_round_ends_with_the_mth_fastest_of_its_sample():
    seconds = np.arange(1.0, 9.0)
    trace = ag.simulate("m-sync:m=3,concurrency=5", ag.times.Fixed(seconds), n_workers=8, steps=400)
    sampled = trace.jobs.worker[:2000].reshape(400, 5)
    ranks = sampled.argsort().argsort()
    expected = np.where(ranks < 3, JobStatus.APPLIED, JobStatus.CANCELLED)
    assert (np.diff(np.sort(sampled)) > 0).all()
    assert np.bincount(sampled.ravel()) == pytest.approx(250, abs=40)
    assert (trace.jobs.fate[:2000].reshape(400, 5) == expected).all()
    assert (trace.step_times == seconds[sampled[ranks == 2]].cumsum()).all()
    assert (trace.contributions.weight == 1 / 3).all()


@pytest.mark.parametrize("conditions", CONDITIONS)
@pytest.mark.parametrize("parts", ["", "+sample-weights"])
def test_waiting_for_all_is_fedavg(conditions, parts):
    options = {"clients": SETTING["clients"], "workers": ag.Virtual(TIMES + conditions), "steps": 9}
    runs = [ag.train(PROBLEM, name + parts, 1.0, **options) for name in ("m-sync:m=4", "fedavg")]
    np.testing.assert_array_equal(runs[0].model, runs[1].model)


@pytest.mark.parametrize("conditions", CONDITIONS)
@pytest.mark.parametrize("seed", range(5))
def test_rounds_keep_their_size_in_outages(conditions, seed):
    n, m = 5 + seed, 1 + seed % 3
    method = ag.methods.MSync(m, concurrency=4)
    trace = ag.simulate(method, TIMES + conditions, n_workers=n, steps=200, seed=seed)
    rows = trace.contributions
    assert trace.summary.tau_c == 4
    assert not trace.delays.any()
    assert (np.diff(np.sort(trace.jobs.worker[rows.job].reshape(200, m))) > 0).all()


def _cancel_every_worker(state, worker, read_step, step, out):
    """The rule of release 0.16.0, which canceled each worker by name."""
    if add_to_batch.py_func(state, sync._WAIT, sync._N_ARRIVED, out):
        order, n_sampled = state[sync._ORDER :], state[sync._N_SAMPLED]
        for i in range(order.size):
            decisions.cancel(out, i)
        shuffle(state, order, n_sampled)
        for i in order[:n_sampled]:
            decisions.assign(out, i)


class Hooked(ag.methods.MSync):
    def arrive(self, server, worker, read_step):
        super().arrive(server, worker, read_step)


@pytest.mark.parametrize("conditions", CONDITIONS)
@pytest.mark.parametrize("links", ["", "+links:latency=0.5"])
@pytest.mark.parametrize("n_workers", [12, 80])
def test_idle_workers_need_no_cancellation(conditions, links, n_workers, monkeypatch):
    def simulate(kind):
        times = "exponential" + conditions + links
        trace = ag.simulate(kind(4, concurrency=9), times, n_workers=n_workers, steps=40)
        return *trace.jobs, *trace.contributions

    actual = simulate(ag.methods.MSync), simulate(Hooked)
    monkeypatch.setattr(sync, "_sampling_rule", _cancel_every_worker)
    np.testing.assert_equal(actual, (simulate(ag.methods.MSync),) * 2)


def test_round_costs_no_time_for_idle_workers():
    def measure(method):
        start = time.process_time()
        ag.simulate(method, "exponential", n_workers=50_000, steps=1000)
        return time.process_time() - start

    costs = [min(map(measure, [f"{name}concurrency=10"] * 2)) for name in ("m-sync:", "fedavg:")]
    assert costs[0] < 5 * costs[1] + 0.2  # canceling all workers takes 2 s


def test_checkpoint_that_names_every_worker_resumes(tmp_path, monkeypatch):
    def train(steps, **options):
        workers, clients = ag.Virtual(TIMES + CONDITIONS[1]), SETTING["clients"]
        return ag.train(
            PROBLEM, "m-sync:m=2", 1.0, workers=workers, clients=clients, steps=steps, **options
        )

    checkpoints = ag.Checkpoints(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(sync, "_sampling_rule", _cancel_every_worker)
        train(5, checkpoints=checkpoints)
    for steps in 10, 15:  # the second log has both forms
        resumed = train(steps, checkpoints=checkpoints, resume=True)
    np.testing.assert_array_equal(resumed.model, train(15).model)


def test_threads_replay_exactly():
    clients = "concurrency=4,steps=2,optimizer=adam"
    run = ag.train(PROBLEM, "m-sync:m=2", 1.0, clients=clients, steps=30)
    assert (run.trace.jobs.fate == JobStatus.CANCELLED).sum() >= 60
    np.testing.assert_array_equal(ag.replay(run.trace, PROBLEM, 1.0).models[:, 0], run.model)


@pytest.mark.parametrize("spec", ["m-sync:m=5,concurrency=4", "m-sync:concurrency=9"])
def test_round_that_is_too_large_is_rejected(spec):
    with pytest.raises(ag.AsgradError, match="must be at most"):
        ag.simulate(spec, "fixed", n_workers=8, steps=1)


@pytest.mark.parametrize("conditions", CONDITIONS[::2])
def test_m_is_tuned_up_to_the_concurrency(conditions):
    setting = SETTING | {"seeds": 1}
    run = ag.compare(PROBLEM, TIMES + conditions, ["m-sync"], **setting)
    assert run.lines[0].parameter in ("m=1", "m=2", "m=3", "m=4")


def test_output_names_the_missing_baseline_once():
    def count_hints(*methods, **changes):
        problems = {"a": PROBLEM, "b": PROBLEM}
        run = ag.compare(problems, TIMES, list(methods), **SETTING | changes)
        return " ".join(ag.report.table_text(run, verbose=True).split()).count("Add m-sync")

    assert count_hints("fedavg", "pure") == 1
    assert count_hints("fedavg", "pure", "m-sync:m=4") == 0
    assert count_hints("fedavg", "pure", stepsizes={"fedavg": 1, "pure": 1e-3}) == 0


def test_exports_name_it_only_under_clients():
    for clients, name in (SETTING["clients"], "FedAvg, over-selection"), (None, "m-Sync SGD"):
        run = ag.compare(PROBLEM, TIMES, ["m-sync:m=3"], **SETTING | {"clients": clients})
        assert f"| {name} (m=3) |" in run.to_markdown()


@pytest.mark.parametrize("limit", [{"jobs": 30}, {"gradients": 60}])
def test_budget_of_trips_names_the_canceled_ones(limit):
    setting = SETTING | {"until_time": None} | limit
    table = ag.compare(PROBLEM, TIMES, ["m-sync:m=3", "m-sync:m=4"], **setting).to_markdown()
    assert table.count("also starts and cancels") == 1
    assert "over-selection (m=3) also starts and cancels 10 per run." in table


def test_exceeded_concurrency_is_reported():
    finding = "runs up to 7 jobs at a time, but the clients' concurrency is 4."
    with pytest.warns(AsgradWarning, match=finding):
        run = ag.compare(PROBLEM, TIMES, [Grows(extra=3)], **SETTING)
    assert finding in run.to_markdown()
    assert finding in run.to_latex()
    options = {"clients": SETTING["clients"], "steps": 50}
    with pytest.warns(AsgradWarning, match=finding):
        ag.train(PROBLEM, Grows(extra=3), 1.0, workers=ag.Virtual(TIMES), **options)
    for workers in ag.Virtual(TIMES + CONDITIONS[1]), ag.Threads():  # any warning fails the test
        ag.train(PROBLEM, Grows(), 1.0, workers=workers, **options)


@pytest.mark.filterwarnings("default:.*runs up to 7 jobs")
def test_command_line_reports_exceeded_concurrency(tmp_path):
    for extra in (0, 3):
        options = f"--method Grows:extra={extra} --clients concurrency=4 --on virtual --steps 20"
        result = asgrad("train", *options.split(), "--out", tmp_path / str(extra))
        assert result.returncode == 0, result.stderr
        assert ("runs up to 7 jobs at a time" in result.stderr) == bool(extra)


@pytest.mark.slow
@pytest.mark.parametrize("clients", [SETTING["clients"], None])
def test_report_and_figures_name_it_only_under_clients(clients, tmp_path, monkeypatch):
    from matplotlib.text import Text

    drawn, set_text = set(), Text.set_text
    monkeypatch.setattr(Text, "set_text", lambda *args: (drawn.add(args[1]), set_text(*args)))
    setting = SETTING | {"clients": clients, "seeds": 1}
    ag.compare(PROBLEM, TIMES, ["m-sync:m=3", "sync"], **setting, out=tmp_path / "run")
    for text in str(drawn), (tmp_path / "run" / "report.html").read_text("utf-8"):
        assert ("over-selection (m=3)" in text) == bool(clients)
        assert ("m-Sync SGD (m=3)" in text) != bool(clients)


@pytest.mark.parametrize("clients", [SETTING["clients"], None])
def test_loss_to_fedavg_is_blamed_on_tuning_only_under_clients(clients):
    setting = SETTING | {"clients": clients, "target": 2.0}
    ranking = ag.compare(PROBLEM, TIMES, ["fedavg"], **setting).rankings[0]
    fast = ranking.outcomes["fedavg"]
    fast = replace(fast, times=[20.0] * 6, earliest=None, stages=())
    slow = replace(fast, method="m-sync", parameter="m=1", times=[80.0] * 6, is_baseline=False)
    notes = " ".join(Ranking.from_outcomes([fast, slow], ranking.criterion).notes())
    assert ("slower than fedavg only because its best setting" in notes) == bool(clients)


def test_tuning_calls_the_constructor_of_a_subclass():
    class Halved(ag.methods.MSync):
        def __init__(self, m=None, concurrency=None):
            super().__init__(m, concurrency=concurrency)
            self.half = m and m / 2

    recipe = ag.methods.recipes.parse_recipe("test", Halved()).with_parameter("m", 6)
    assert (recipe.method.m, recipe.method.half) == (6, 3)
