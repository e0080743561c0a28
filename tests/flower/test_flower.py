"""Methods on a Flower federation: over real messages, and nodes that are threads."""

from __future__ import annotations

import ast
import itertools
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
import asgrad.flower.results
import asgrad.flower.session
from accounting import Account
from asgrad._runs.flower_folder import verify_flower_run
from asgrad._runs.load import load_traced_run
from asgrad._utils.files import write_arrays
from asgrad.cli.load_run import recorded
from asgrad.flower import transport as mail
from asgrad.flower.node_ids import NodeSlots
from asgrad.trace import JobStatus
from asgrad.training import StopReason

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from fake_grid import FakeGrid, Node, a_reply, record_of
from flwr.app import Message, MetricRecord, RecordDict
from flwr.supercore.run import RunNotRunningException

START = {"w": np.array([[1.0, -2.0], [0.5, 4.0]]), "b": np.zeros(3)}
METHODS = [
    ag.methods.Pure(),
    ag.methods.Sync(),
    ag.methods.Random(),
    ag.methods.Shuffled(wait=2),
    ag.methods.Minibatch(),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=4, stop_stale=True),
    ag.methods.Ringleader(),
]


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch):
    """Replies are looked for more often than over a network."""
    monkeypatch.setattr(asgrad.flower.session, "_MIN_POLL_INTERVAL", 0.01)


@pytest.fixture(autouse=True)
def nodes_as_if_apart(monkeypatch):
    """Nodes are threads here: they parse the heads of arrays in turn, since some Pythons
    may fail at two at once, and end with the test."""
    parse, turn, begin, nodes = ast.literal_eval, threading.RLock(), Node.__init__, []

    def in_turn(text):
        with turn:
            return parse(text)

    def noted(node, *said):
        begin(node, *said)
        nodes.append(node)

    monkeypatch.setattr(ast, "literal_eval", in_turn)
    monkeypatch.setattr(Node, "__init__", noted)
    yield
    for node in nodes:
        node.inbox.put(None)


def until(there, seconds: float = 60.0) -> None:
    """Wait for something, for a while."""
    end = time.monotonic() + seconds
    while not there():
        assert time.monotonic() < end
        time.sleep(0.001)


def jobs_of(node: Node) -> int:
    """How many jobs a node was given."""
    return sum(message.metadata.message_type == "train" for message in list(node.seen))


def trained(
    worker: int, rate: float = 0.2, seconds: float = 0.01, n_examples: int = 10, first=lambda: True
):
    """A ClientApp that moves every number by `rate` of the way to its own, once `first` is so."""

    def app(message):
        until(first)
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        time.sleep(seconds)
        moved = {name: x + rate * (worker - x) for name, x in arrays.items()}
        return a_reply(record_of(**moved), **{"num-examples": n_examples, "loss": float(worker)})

    return app


def federation(n=3, **options) -> FakeGrid:
    """Nodes with data of their own, each of which says its partition."""
    grid = FakeGrid()
    for worker in range(n):
        grid.add(trained(worker, **options), worker)
    return grid


def started(grid, method="pure", n=3, wait_timeout=2.0, stepsize=1.0, nodes=None, **options):
    """A run from `START`."""
    strategy = ag.Flower(method, n, stepsize, wait_timeout=wait_timeout, **(nodes or {}))
    return strategy.start(grid, record_of(**START), **options)


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_a_run_replays_bit_for_bit_from_what_clients_delivered(method, tmp_path):
    """Every method that a recipe may have; and all counts agree with what was seen."""
    account = Account(3)
    run = started(
        federation(), method, folder=tmp_path, jobs=12, on_open=account.on_open,
        on_arrival=account.on_arrival,
    ).run  # fmt: skip
    assert run.status == StopReason.JOBS
    account.check(run)
    problem = ag.problems.Remote.of_run(tmp_path)
    trace = ag.Trace.load(tmp_path / "trace")
    assert trace.header.quantity == "delta"
    assert trace.header.gradients == "stored"
    again = ag.replay(trace, problem, 1.0)
    assert np.array_equal(again.models[:, 0], run.model)


def test_a_replay_with_another_stepsize_is_refused_in_words(tmp_path, refused):
    """What clients delivered belongs to the models that they read."""
    started(federation(), folder=tmp_path, jobs=8)
    trace, problem = ag.Trace.load(tmp_path / "trace"), ag.problems.Remote.of_run(tmp_path)
    assert "own recipe, stepsize" in refused(lambda: ag.replay(trace, problem, 0.5))
    assert "own recipe, stepsize" in refused(
        lambda: ag.replay(trace, problem, 1.0, recipe="heavy-ball")
    )


def test_what_is_not_kept_serves_as_measured_times(tmp_path, refused):
    """Above the limit nothing is kept: a part would be of no use."""
    nodes = {"most_bytes": 7 * 8 * 5}  # five models
    run = started(federation(), folder=tmp_path, jobs=9, nodes=nodes).run
    assert run.trace.header.gradients == "not kept"
    assert not (tmp_path / "deltas").exists()
    trace, problem = run.trace, ag.problems.Remote(START, 3)
    assert "from-run" in refused(lambda: ag.replay(trace, problem, 1.0))
    times = ag.times.FromRun(str(tmp_path))
    assert ag.simulate("sync", times, n_workers=3, steps=5).n_steps == 5
    other = ag.problems.Tridiagonal(8, n_workers=3)  # the asynchrony serves any problem
    assert ag.replay(trace, other, 0.1).steps[-1] == trace.n_steps


def test_deltas_may_be_clipped(tmp_path):
    """min(1, c/‖Δ‖) Δ: the server does it for clients that know nothing of it."""
    result = started(
        federation(1, rate=0.5), "pure+clip:threshold=0.1", n=1, jobs=3, folder=tmp_path
    )
    x = np.concatenate([START["w"].reshape(-1), START["b"]])
    expected = x * (1 - 0.3 / np.sqrt(x @ x))  # three steps of length 0.1 to 0
    np.testing.assert_allclose(result.run.model, expected, rtol=1e-12)
    again = ag.replay(result.run.trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(again.models[:, 0], result.run.model)


def test_rounds_of_all_workers_are_fedavg():
    """x + Σ n_i (y_i − x) / Σ n_i, once every worker has said how many examples it has."""
    grid = FakeGrid()
    rates, n_examples = [0.5, 0.2, 0.1], [10, 30, 60]
    for worker in range(3):
        grid.add(trained(worker, rates[worker], n_examples=n_examples[worker]), worker)
    result = started(grid, "sync", num_rounds=3)
    assert result.run.trace.n_steps == 3
    read = {message.metadata.group_id: message for node in grid.nodes.values() for message in
            node.seen if message.metadata.message_type == "train"}  # fmt: skip
    x = read["2"].content["arrays"]["w"].numpy()
    moved = [rate * (worker - x) for worker, rate in enumerate(rates)]
    expected = x + np.average(moved, axis=0, weights=n_examples)
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-12)


def test_the_first_round_is_fedavg_where_clients_say_their_examples_before_it():
    """Otherwise those that deliver first are weighed by what is known until then."""
    grid = FakeGrid()
    for worker, n_examples in enumerate([10, 30, 60]):
        node = grid.add(trained(worker, 0.1, n_examples=n_examples), worker)
        grid.nodes[node].says = MetricRecord({"num-examples": n_examples})
    result = started(grid, "sync", num_rounds=1)
    mean = np.average([0, 1, 2], weights=[10, 30, 60])
    expected = START["w"] + 0.1 * (mean - START["w"])
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-12)


def test_fedasync_mixes_models_whatever_the_examples():
    """x ← (1 − α) x + α y with one worker, whose every model is current."""
    result = started(federation(1, rate=0.5), "fedasync", n=1, stepsize=0.5, jobs=3)
    expected = START["w"] * 0.75**3  # y = x/2, as worker 0 goes to 0
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-12)


def test_clients_are_told_what_fedavg_tells_them():
    """The configuration as it was given, and the step as the round; metrics come back by job."""
    grid = federation(2)
    evaluated = []

    def evaluate(step, arrays):
        evaluated.append(step)
        return MetricRecord(
            {"centralised_accuracy": 0.5, "loss": float(np.sum(arrays["w"].numpy()))}
        )

    result = started(grid, n=2, jobs=6, train_config={"lr": 0.1}, evaluate_fn=evaluate)
    for node in grid.nodes.values():
        for message in node.seen:
            config = message.content["config"]
            assert config["lr"] == 0.1
            if message.metadata.message_type == "train":
                assert str(config["server-round"]) == message.metadata.group_id
    jobs = result.run.trace.jobs
    said = result.train_metrics_clientapp
    assert len(said) == 6
    assert all(metrics["loss"] == jobs.worker[row] for row, metrics in said.items())
    assert evaluated == sorted(result.evaluate_metrics_serverapp)
    assert result.run.loss[0] == START["w"].sum()
    assert result.run.accuracy[0] == 0.5


def evaluating(worker: int, n_examples: int, loss: float):
    """A ClientApp that also evaluates."""
    whole = trained(worker)

    def app(message):
        if message.metadata.message_type == "train":
            return whole(message)
        if loss < 0:
            raise ValueError("no test data")
        assert message.content["config"]["split"] == "test"
        metrics = {
            "num-examples": n_examples,
            "eval_loss": loss,
            "eval_acc": 0.5,
            "accuracy": [1.0],
        }
        return RecordDict({"metrics": MetricRecord(metrics)})

    return app


def test_clients_evaluate_where_they_are_asked_to(tmp_path):
    """Σ n_i m_i / Σ n_i over those that answer; also where the server has no data."""
    grid = FakeGrid()
    grid.add(evaluating(0, 10, 1.0))
    grid.add(evaluating(1, 30, 5.0))
    grid.add(evaluating(2, 60, -1.0))
    options = {"folder": tmp_path, "evaluate_config": {"split": "test"}}
    result = started(grid, jobs=9, **options)
    said = result.evaluate_metrics_clientapp
    last = dict(said[result.run.trace.n_steps])
    assert last == {"eval_loss": 4.0, "eval_acc": 0.5, "accuracy": [1.0]}
    assert 0 not in said  # as in Flower's strategies
    assert (result.run.loss[-1], result.run.accuracy[-1]) == (4.0, 0.5)
    assert not result.evaluate_metrics_serverapp


def test_clients_of_a_grid_that_is_gone_are_not_waited_for(monkeypatch):
    """The last model is evaluated in any case, also of a run that ends so."""
    monkeypatch.setattr(mail, "_NODE_POLL_INTERVAL", 0.2)
    grid, began = federation(2), time.monotonic()

    def breaks(job):
        if job.row == 5:
            grid.broken = ConnectionError("no route")

    with pytest.raises(ag.AsgradError, match="the grid is gone"):
        started(
            grid, n=2, jobs=50, on_arrival=breaks, evaluate_config={}, nodes={"first_deadline": 600}
        )
    assert time.monotonic() - began < 300


def test_what_evaluations_say_may_differ_when_a_run_goes_on(tmp_path):
    """On a sample of the data, for instance; and what they said before is not lost."""
    losses = itertools.count(1)

    def evaluate(step, arrays):
        return MetricRecord({"loss": float(next(losses))})

    first = started(federation(), folder=tmp_path, jobs=4, evaluate_fn=evaluate)
    second = started(federation(), folder=tmp_path, jobs=8, evaluate_fn=evaluate, resume=True)
    then, now = first.evaluate_metrics_serverapp, second.evaluate_metrics_serverapp
    assert then.items() <= now.items()
    assert len(now) == len(then) + 1
    with pytest.raises(ag.AsgradError, match="evaluate_fn must return None or a MetricRecord"):
        started(federation(), jobs=8, evaluate_fn=lambda step, arrays: 0.5)


def test_a_node_that_dies_loses_its_job_and_another_takes_its_place(monkeypatch):
    """The trace says which node was which worker; the others go on meanwhile."""
    monkeypatch.setattr(mail, "_NODE_POLL_INTERVAL", 0.1)
    grid = federation(3)
    first = list(grid.nodes)

    def at(job):
        if job.row == 6:
            grid.kill(first[1])
            grid.add(trained(1), 1)
        if len(grid.nodes) == 4 and jobs_of(grid.nodes[max(grid.nodes)]) == 2:
            signal.raise_signal(signal.SIGINT)  # the new node has delivered

    run = started(grid, until_time=60.0, on_arrival=at).run
    nodes = run.trace.header.nodes
    assert [entry[:2] for entry in nodes[:3]] == [[i, str(node)] for i, node in enumerate(first)]
    assert [entry[0] for entry in nodes[3:]] == [1]
    jobs = run.trace.jobs
    assert np.sum(jobs.fate == JobStatus.LOST) >= 1
    assert np.all(jobs.worker[jobs.fate == JobStatus.LOST] == 1)
    assert np.any((jobs.worker == 1) & (jobs.assign_time >= nodes[3][2]) & (jobs.fate == 1))


def test_a_node_that_missed_a_heartbeat_gives_way_to_the_one_it_has_become(monkeypatch):
    """Flower lists it for another interval, and nobody says whose data the new node has."""
    monkeypatch.setattr(mail, "_NODE_POLL_INTERVAL", 0.05)
    grid, dead, beats, ended = FakeGrid(), set[int](), itertools.count(), threading.Event()
    first = [grid.add(trained(worker)) for worker in range(3)]
    grid.get_nodes = lambda: [
        SimpleNamespace(
            node_id=name, heartbeat_interval=0.2, online_until=-1.0 if name in dead else next(beats)
        )
        for name in grid.get_node_ids()
    ]

    def at(job):
        if job.row == 6:
            grid.nodes[first[1]].app = lambda message: ended.wait()
            dead.add(first[1])
            grid.add(trained(1))
        if len(grid.nodes) == 4 and jobs_of(grid.nodes[max(grid.nodes)]) == 2:
            signal.raise_signal(signal.SIGINT)  # the new node has delivered

    run = started(grid, until_time=60.0, on_arrival=at).run
    ended.set()
    assert run.status == StopReason.INTERRUPTED
    assert [entry[:2] for entry in run.trace.header.nodes[3:]] == [[1, str(max(grid.nodes))]]
    jobs = run.trace.jobs
    assert set(jobs.worker[jobs.fate == JobStatus.LOST]) == {1}


def test_a_node_that_keeps_its_id_comes_back(monkeypatch):
    """One that authenticates itself, and is there again before anybody has looked who is."""
    monkeypatch.setattr(mail, "_NODE_POLL_INTERVAL", 0.1)
    grid, may_look = federation(3), threading.Event()
    may_look.set()
    grid.get_node_ids = lambda: may_look.wait(60.0) and FakeGrid.get_node_ids(grid)
    name, before = list(grid.nodes.items())[1]

    def restarts(message):
        if jobs_of(before) == 3:
            may_look.clear()
            grid.kill(name)
            until(lambda: all(m.metadata.dst_node_id != name for m in list(grid.sent.values())))
            grid.nodes[name] = Node(grid, trained(1), 1)
            may_look.set()
        return trained(1)(message)

    def at(job):
        if grid.nodes[name] is not before and jobs_of(grid.nodes[name]) == 6:
            signal.raise_signal(signal.SIGINT)

    before.app = restarts
    run = started(grid, until_time=60.0, on_arrival=at).run
    jobs, places = run.trace.jobs, run.trace.header.nodes
    assert [entry[:2] for entry in places[3:]] == [[1, str(name)]]
    assert np.sum((jobs.worker == 1) & (jobs.arrival_time > places[3][2]) & (jobs.fate == 1)) > 3


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_whatever_happens_every_job_is_counted_once(method, tmp_path, monkeypatch):
    """Nodes die, come, raise and return NaN at random; fates are as seen, and the run replays."""
    monkeypatch.setattr(mail, "_NODE_POLL_INTERVAL", 0.1)
    rng, grid = random.Random(3), FakeGrid()

    def unsteady(worker):
        whole = trained(worker, seconds=0.0)

        def app(message):
            if rng.random() < 0.05:
                raise RuntimeError("bad luck")
            if rng.random() < 0.05:
                nan = {name: array * np.nan for name, array in START.items()}
                return a_reply(record_of(**nan), **{"num-examples": 1})
            return whole(message)

        return app

    for worker in range(4):
        grid.add(unsteady(worker), worker)

    def at(job):
        if rng.random() < 0.1:
            there = list(grid.get_node_ids())
            if len(there) > 1:
                lost = rng.choice(there)
                grid.kill(lost)
                worker = grid.nodes[lost].partition
                grid.add(unsteady(worker), worker)

    account = Account(4, at)
    run = started(
        grid, method, n=4, folder=tmp_path, jobs=40, until_time=60.0, max_nonfinite=1000,
        on_open=account.on_open, on_arrival=account.on_arrival, nodes={"restarts": 100},
    ).run  # fmt: skip
    assert run.trace.n_steps > 3
    account.check(run)
    again = ag.replay(run.trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(again.models[:, 0], run.model)


def test_a_pull_that_hangs_holds_up_nobody_else():
    """A node that died while it was sending: its reply is found, and never whole."""
    grid = federation(3)
    grid.blocked.clear()

    def dies(session):
        grid.blocking = next(iter(grid.nodes))

    def at(job):
        if jobs_of(last) == 12:
            signal.raise_signal(signal.SIGINT)

    last = grid.nodes[max(grid.nodes)]
    run = started(grid, until_time=60.0, on_open=dies, on_arrival=at).run
    grid.blocked.set()
    jobs = run.trace.jobs
    assert np.sum((jobs.fate == JobStatus.APPLIED) & (jobs.worker == 2)) > 10


def test_a_push_that_hangs_holds_up_nobody_else():
    """The message to one node is never taken."""
    grid, over = federation(3), threading.Event()
    push, unlucky = grid.push_messages, min(grid.nodes)

    def hangs(messages):
        (message,) = messages
        if (message.metadata.dst_node_id, message.metadata.message_type) == (unlucky, "train"):
            over.wait()
        return push(messages)

    grid.push_messages = hangs
    run = started(grid, jobs=10, until_time=30.0).run
    over.set()
    assert run.status == StopReason.JOBS
    assert set(run.trace.jobs.worker[run.trace.jobs.fate == JobStatus.APPLIED]) == {1, 2}


@pytest.mark.parametrize("part", ["sgd:weight_decay=0.1", "sign", "clip:0.5"])
def test_whole_numbers_are_not_taken_for_weights(part, tmp_path):
    """Indices stay, and a counter that leaps counts in no length: the weights are those of a model
    without them. So after a resume, and in a replay."""

    def app(message):
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        assert arrays.get("places", 999) == 999
        moves = {"weight": -1, "seen": 1000, "places": 0}
        new = {name: array + moves[name] for name, array in arrays.items()}
        return a_reply(record_of(**new), **{"num-examples": 1})

    def ended(folder, **arrays):
        for jobs in (2, 4):
            grid = FakeGrid()
            grid.add(app, 0)
            result = ag.Flower(f"pure+{part}", n_workers=1, stepsize=1.0).start(
                grid=grid, initial_arrays=record_of(**arrays), jobs=jobs, folder=folder,
                resume=jobs == 4,
            )  # fmt: skip
        return result

    weight = np.arange(4, dtype=np.float32)
    found = ended(tmp_path / "a", seen=5, weight=weight, places=999)
    plain = ended(tmp_path / "b", weight=weight)
    assert found.arrays["weight"].numpy().tolist() == plain.arrays["weight"].numpy().tolist()
    assert (found.arrays["seen"].numpy(), found.arrays["places"].numpy()) == (5, 999)
    again = ag.replay(found.run.trace, ag.problems.Remote.of_run(tmp_path / "a"), 1.0)
    assert np.array_equal(again.models[:, 0], found.run.model)


@pytest.mark.parametrize("says", ["no reply in time", "nothing was heard of it"])
def test_a_job_past_its_deadline_is_lost(says, monkeypatch):
    """Flower says so when the message's time is over; if it says nothing, a while later."""
    monkeypatch.setattr(asgrad.flower.session, "_GRACE", 0.3)
    grid = federation(2)

    def hangs(message):
        until(lambda: jobs_of(node) > 1 or not node.inbox.empty())  # which is for another job
        return trained(2)(message)

    node = grid.nodes[grid.add(hangs, 2)]
    if says.startswith("nothing"):
        grid.is_late = lambda message: False
    run = started(grid, "sync", jobs=3, nodes={"first_deadline": 1.0}).run
    assert run.failures == [f"worker 2, draw 0: {says}"]
    lost = run.trace.jobs.fate == JobStatus.LOST
    assert run.trace.jobs.worker[lost].tolist() == [2]
    assert run.trace.jobs.arrival_time[lost][0] >= 1.0


def test_a_client_that_returns_other_shapes_is_named(refused):
    """Nothing can be done with it, and the reason is one line."""
    grid = FakeGrid()
    grid.add(
        lambda message: a_reply(record_of(w=np.zeros(4), b=np.zeros(3)), **{"num-examples": 1})
    )
    line = refused(lambda: started(grid, n=1, wait_timeout=1.0, jobs=5))
    assert "'w' must hold real numbers of shape (2, 2), got float64 of shape (4,)" in line


def test_an_app_that_no_node_can_run_ends_the_run_at_once(refused):
    """Nobody waits for further nodes, which would have the same app; however patient they are."""

    def broken(message):
        raise ValueError("no such column")

    grid = FakeGrid()
    for worker in range(3):
        grid.add(broken, worker)
    began = time.monotonic()
    text = refused(lambda: started(grid, wait_timeout=60.0, num_rounds=2))
    assert time.monotonic() - began < 50
    assert "no node delivers anything: " in text
    assert "no such column" in text


def test_what_fedavg_would_take_is_refused_by_name(refused):
    """Options for rounds, and functions that are called with something else."""
    text = refused(lambda: ag.Flower("pure", 3, fraction_train=0.5))
    assert "unknown option of ag.Flower 'fraction_train'" in text
    text = refused(lambda: started(federation(), num_rounds=1, timeout=60))
    assert "start takes no timeout" in text
    assert "first_deadline=" in text
    text = refused(lambda: started(federation(), num_rounds=1, step=60))
    assert "unknown option of Flower.start 'step'" in text
    for function in (lambda arrays: None, lambda step, arrays, config: None):
        text = refused(partial(started, federation(), num_rounds=1, evaluate_fn=function))
        assert "evaluate_fn(step, arrays)" in text


def beside(app) -> FakeGrid:
    """A federation whose third client is `app`; the others wait until it has had four jobs."""
    grid = FakeGrid()
    last = grid.nodes[grid.add(app, 2)]
    for worker in range(2):
        grid.add(trained(worker, first=lambda: jobs_of(last) == 4), worker)
    return grid


def test_a_client_that_raises_loses_its_jobs_until_it_gets_no_more():
    """The others go on."""

    def broken(message):
        raise RuntimeError("out of memory")

    grid = beside(broken)
    run = started(grid, jobs=12).run
    assert [text for text in run.failures if "error 2: out of memory" in text] == run.failures
    assert len(run.failures) == 4  # restarts = 3
    assert np.sum(run.trace.jobs.worker == 2) <= 5


def test_a_client_that_returns_nan_gets_no_more_and_the_others_go_on():
    """As one that raises does, however long the run is; the model stays finite."""
    grid = beside(
        lambda m: a_reply(record_of(w=START["w"] * np.nan, b=np.zeros(3)), **{"num-examples": 1})
    )
    run = started(grid, jobs=60).run
    assert run.status == StopReason.JOBS
    assert run.n_refused == 4  # restarts = 3
    assert np.isfinite(run.model).all()


def test_a_client_that_fails_now_and_then_stays():
    """Only failures in a row put it out: a run may last for weeks."""
    grid, calls, whole = FakeGrid(), itertools.count(), trained(0)

    def fails(message):
        if next(calls) % 2 == 0:
            raise RuntimeError("busy")
        return whole(message)

    grid.add(fails, 0)
    run = started(grid, n=1, jobs=5, wait_timeout=1.0, nodes={"restarts": 1}).run
    assert run.status == StopReason.JOBS
    assert len(run.failures) == 5


def test_no_node_and_too_few_nodes(refused):
    """None at all is refused; with fewer than were asked for the run begins, and says so."""
    assert "no node answered within 0.3 s" in refused(
        lambda: started(FakeGrid(), wait_timeout=0.3, jobs=1)
    )
    grid = federation(1)
    grid.kill(next(iter(grid.nodes)))
    grid.get_node_ids = lambda: grid.nodes  # Flower has not noticed yet, or it installs the app
    assert "or give more patience" in refused(lambda: started(grid, wait_timeout=1.0, jobs=1))
    with pytest.warns(ag.errors.AsgradWarning, match="1 of 3 nodes"):
        run = started(federation(1), wait_timeout=1.0, jobs=3).run
    assert run.trace.n_steps == 3


def test_a_method_that_waits_for_a_node_that_is_missing_names_it(refused):
    """Others have delivered, so that nobody looks for the fault in the ClientApp."""
    with pytest.warns(ag.errors.AsgradWarning, match="2 of 3 nodes"):
        text = refused(lambda: started(federation(2), "sync", wait_timeout=1.0, num_rounds=2))
    assert "waits for worker 2: no node is there for it; start more of them" in text


def test_nodes_need_not_be_asked_for_their_partition():
    """A ClientApp that knows no queries then sees nothing but jobs."""
    grid = FakeGrid()
    for worker in range(3):
        grid.add(trained(worker))
    run = started(grid, jobs=9, nodes={"asks_partition": False}).run
    assert set(run.trace.jobs.worker) == {0, 1, 2}
    kinds = {m.metadata.message_type for node in grid.nodes.values() for m in node.seen}
    assert kinds == {"train"}


def test_nodes_of_one_partition_are_named():
    """A configuration that was copied from node to node: one of them works, and it is said why."""
    grid = FakeGrid()
    for _ in range(3):
        grid.add(trained(0), 0)
    with pytest.warns(ag.errors.AsgradWarning, match="2 more have partitions that are taken"):
        started(grid, wait_timeout=1.0, jobs=3)


def test_a_grid_that_is_gone_ends_the_run_which_goes_on_later(tmp_path, refused):
    """What was done is kept; the resumed run replays from its beginning."""
    grid = federation(3)

    def breaks(job):
        if job.row == 7:
            grid.broken = ConnectionError("no route to the SuperLink")

    line = refused(lambda: started(grid, folder=tmp_path, jobs=50, on_arrival=breaks))
    assert line == "Flower: the grid is gone: ConnectionError: no route to the SuperLink."
    other = {name: array + 1.0 for name, array in START.items()}  # a new process, a new start
    strategy = ag.Flower("pure", 3, wait_timeout=2.0)
    result = strategy.start(
        federation(3), record_of(**other), folder=tmp_path, resume=True, jobs=20
    )
    trace = ag.Trace.load(tmp_path / "trace")
    assert np.sum(trace.jobs.fate == JobStatus.APPLIED) == 20
    again = ag.replay(trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(again.models[:, 0], result.run.model)
    assert len(trace.header.nodes) == 6


def test_a_run_goes_on_with_fewer_nodes(tmp_path):
    """Its trace, which says who was away when, can be read."""
    started(federation(3), folder=tmp_path, jobs=9)
    with pytest.warns(ag.errors.AsgradWarning, match="1 of 3 nodes answered"):
        started(federation(1), folder=tmp_path, jobs=20, resume=True, wait_timeout=0.5)
    absences = ag.Trace.load(tmp_path / "trace").absences
    assert sorted(absences.worker) == [1, 2]
    assert np.isnan(absences.end_time).all()


KILLED = """
import os, sys
sys.path[:0] = sys.argv[1:3]
import test_flower as here
from asgrad.training import Checkpoints

def ends(job):
    if job.row == 40:
        os.kill(os.getpid(), 9)

import asgrad.flower.strategy as strategy
strategy.Checkpoints = lambda folder: Checkpoints(folder, steps=5)
here.started(here.federation(3), folder=sys.argv[3], jobs=100, on_arrival=ends)
"""


def test_a_server_that_is_killed_goes_on_and_replays(tmp_path):
    """From its last checkpoint, with all that was delivered before."""
    here = Path(__file__).parent
    words = [sys.executable, "-c", KILLED, str(here), str(here.parent), str(tmp_path)]
    killed = subprocess.run(words, capture_output=True, text=True, timeout=120)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    result = started(federation(3), folder=tmp_path, jobs=50, resume=True)
    trace = ag.Trace.load(tmp_path / "trace")
    assert np.sum(trace.jobs.fate == JobStatus.APPLIED) == 50
    assert set(trace.jobs.worker) == {0, 1, 2}
    said, jobs = result.train_metrics_clientapp, trace.jobs
    assert set(said) == set(np.flatnonzero(jobs.fate == JobStatus.APPLIED))  # also from before
    assert all(metrics["loss"] == jobs.worker[row] for row, metrics in said.items())
    again = ag.replay(trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(again.models[:, 0], result.run.model)


@pytest.mark.parametrize("how", ["signals", "grid"])
def test_a_run_that_is_stopped_ends_as_by_ctrl_c(how):
    """`flwr stop`: Flower says it by signals, and by what its grid raises."""
    grid, arrivals = federation(3), itertools.count(1)

    def stops(job):
        if next(arrivals) == 5:
            if how == "signals":
                for _ in range(3):
                    signal.raise_signal(signal.SIGINT)
            else:
                grid.broken = RunNotRunningException()

    before = signal.getsignal(signal.SIGINT)
    run = started(grid, jobs=1000, on_arrival=stops).run
    assert run.status == StopReason.INTERRUPTED
    assert run.trace.n_steps >= 5
    assert signal.getsignal(signal.SIGINT) is before


def one_at_a_time(grid: FakeGrid, node: Node):
    """The node's app, which ends nothing before its last reply was fetched."""
    app = node.app

    def waits(message):
        until(lambda: not any(one.metadata.message_id in grid.sent for one in node.seen[:-1]))
        return app(message)

    return waits


def test_two_jobs_a_node_are_two_workers(monkeypatch):
    """A node is at one while the next is on its way; it gets them one after the other."""
    monkeypatch.setattr(mail, "_STALL_SECONDS", 60.0)  # replies are read one after the other, too
    grid = federation(2, seconds=0.05)
    for node in grid.nodes.values():
        node.app = one_at_a_time(grid, node)
    run = started(grid, n=4, jobs=16, nodes={"jobs_per_node": 2}).run
    nodes = list(map(str, grid.nodes))
    assert [entry[:2] for entry in run.trace.header.nodes] == [
        [0, nodes[0]], [1, nodes[0]], [2, nodes[1]], [3, nodes[1]]
    ]  # fmt: skip
    assert run.trace.summary.tau_max >= 2
    jobs = run.trace.jobs
    for node in range(2):  # it is at one after the other
        rows = np.flatnonzero((jobs.worker // 2 == node) & ~np.isnan(jobs.finish_time))
        rows = rows[np.argsort(jobs.finish_time[rows])]
        assert np.all(jobs.start_time[rows][1:] >= jobs.finish_time[rows][:-1])


def test_clients_may_say_for_how_long_they_have_trained():
    """And how long they have waited before; what they say is not more than can be."""

    def said(reply, seconds):
        reply["metrics"]["train-time"] = seconds
        return reply

    grid = FakeGrid()
    grid.add(lambda message: said(trained(0)(message), 0.0), 0)
    grid.add(lambda message: said(trained(1)(message), 1e9), 1)
    jobs = started(grid, "sync", n=2, num_rounds=3).run.trace.jobs
    took = jobs.finish_time - jobs.start_time
    assert np.all(took[jobs.fate == JobStatus.APPLIED] >= 0)
    assert np.all(took[(jobs.fate == JobStatus.APPLIED) & (jobs.worker == 0)] == 0)


def test_what_a_client_has_to_say_is_not_said_by_a_recipe(refused):
    """Local steps and memories are the ClientApp's; and the problem has no gradients of its own."""
    grid = federation(1)
    for recipe in ("pure+top-k:k=2,feedback=true", "pure+local-steps"):
        assert "ClientApp's business" in refused(lambda: started(grid, recipe, n=1, jobs=1))  # noqa: B023
    assert "ClientApp to say" in refused(lambda: started(grid, "local-sgd", n=1, jobs=1))
    problem = ag.problems.Remote(START, 2)
    assert "ag.Flower" in refused(lambda: ag.train(problem, "pure", 1.0, steps=1))


def test_a_grid_that_fails_now_and_then_is_used_all_the_same():
    """A call that fails is made again; only a message that is not sent is a lost job."""
    grid = federation(3)
    pull, n_calls = grid.pull_messages, itertools.count()

    def fails(ids):
        if next(n_calls) % 3 == 0:
            raise ConnectionError("busy")
        return pull(ids)

    grid.pull_messages = fails
    run = started(grid, jobs=15).run
    assert run.status == StopReason.JOBS
    assert not run.failures


def test_a_state_dict_goes_and_comes_back():
    """As in Flower's apps for PyTorch: BatchNorm's counter stays a whole number."""
    torch = pytest.importorskip("torch")
    from flwr.app import ArrayRecord, ConfigRecord

    def net():
        return torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))

    def app(message):
        model = net()
        model.load_state_dict(message.content["arrays"].to_torch_state_dict(), strict=True)
        optimizer = torch.optim.SGD(model.parameters(), lr=message.content["config"]["lr"])
        for _ in range(5):
            optimizer.zero_grad()
            model(torch.randn(8, 4)).square().sum().backward()
            optimizer.step()
        return a_reply(ArrayRecord(model.state_dict()), **{"num-examples": 8})

    grid = FakeGrid()
    grid.add(app)
    start = ArrayRecord(net().state_dict())
    config = ConfigRecord({"lr": 0.01})
    result = ag.Flower("pure", 1).start(grid, start, num_rounds=3, train_config=config)
    last = net()
    last.load_state_dict(result.arrays.to_torch_state_dict(), strict=True)
    assert last[1].num_batches_tracked == 15
    assert last[1].num_batches_tracked.dtype == torch.int64


@pytest.mark.parametrize("recipe", ["pure", "ringmaster:max_delay=8", "fedbuff:size=2+heavy-ball"])
def test_running_statistics_are_a_mean_of_what_clients_return(recipe, tmp_path):
    """All three return 0.01 for a variance of 1: three such changes would end at −1.97."""

    def app(message):
        w = message.content["arrays"]["w"].numpy()
        seen.append(float(message.content["arrays"]["norm.running_var"].numpy()[0]))
        return a_reply(record_of(w=w / 2, **{"norm.running_var": [0.01]}), **{"num-examples": 1})

    start = record_of(w=np.ones(2), **{"norm.running_var": [1.0]})
    for jobs in (6, 9):
        grid, seen = FakeGrid(), []
        for worker in range(3):
            grid.add(app, worker)
        result = ag.Flower(recipe, 3).start(
            grid, start, jobs=jobs, folder=tmp_path, resume=jobs > 6
        )
        assert result.arrays["norm.running_var"].numpy() == pytest.approx(0.01)
    assert seen == pytest.approx([0.01] * len(seen))
    problem = ag.problems.Remote.of_run(tmp_path)
    again = problem.arrays(ag.replay(result.run.trace, problem, 1.0).models[:, 0])
    assert all(np.array_equal(again[name], result.arrays[name].numpy()) for name in again)


def test_a_run_that_loses_its_grid_is_written_and_the_commands_read_it(tmp_path, refused):
    grid = federation(3)

    def breaks(step, now):
        if step == 5:
            grid.broken = ConnectionError("no route")

    measured = {"evaluate_fn": lambda *_: MetricRecord({"loss": 1.0}), "on_step": breaks}
    assert "grid is gone" in refused(lambda: started(grid, folder=tmp_path, jobs=99, **measured))
    trace, page = load_traced_run(tmp_path), (tmp_path / "report.html").read_bytes()
    assert verify_flower_run(tmp_path) == trace.n_steps > 5
    assert ag.report.write_page(tmp_path).read_bytes() == page
    assert "whose data are at its clients" in refused(
        lambda: recorded("replay", tmp_path, None, {})
    )
    write_arrays(tmp_path / "arrays.safetensors", START)
    assert "is not what the run came to" in refused(lambda: verify_flower_run(tmp_path))
    shutil.move(tmp_path / "trace", tmp_path / "old")  # as if the next part were killed
    assert "was not finished" in refused(lambda: load_traced_run(tmp_path))
    assert started(federation(3), folder=tmp_path, resume=True, steps=0).run.trace.n_steps > 5
    started(federation(3), folder=tmp_path, resume=True, steps=trace.n_steps + 3)
    shutil.rmtree(tmp_path / "trace")
    shutil.move(tmp_path / "old", tmp_path / "trace")
    with pytest.warns(ag.errors.AsgradWarning, match="has gone on to step"):
        load_traced_run(tmp_path)


def test_a_run_goes_on_with_its_own_model_only(tmp_path, refused):
    started(federation(), folder=tmp_path, jobs=2)
    other = record_of(**{**START, "w": np.ones(77)})
    text = refused(
        lambda: ag.Flower("pure", 3).start(federation(), other, 1, folder=tmp_path, resume=True)
    )
    assert "must have the same model, of whose 'w' the shape is" in text


def test_nodes_that_name_no_partition_keep_their_workers_when_a_run_goes_on():
    seats = NodeSlots(3)
    seats.had = {0: 30, 1: 99, 2: 10}
    for node in seats.hear([5, 10, 30]):
        seats.apply(node, None)
        seats.taken(node)
    assert seats.nodes == [30, 5, 10]


def test_a_method_that_gathers_for_a_node_that_never_came_says_so(refused):
    with pytest.warns(ag.errors.AsgradWarning, match="2 of 3 nodes"):
        text = refused(lambda: started(federation(2), "ringleader", wait_timeout=1.0, num_rounds=2))
    assert "no step was taken, since the method waits for worker 2" in text


def test_a_run_that_cannot_be_written_is_returned(tmp_path):
    """Something else stands where its trace would."""
    (tmp_path / "trace").write_text("mine")
    result = started(federation(), folder=tmp_path, jobs=4)
    assert result.run.trace.n_steps == 4
    assert (tmp_path / "trace").read_text() == "mine"


def test_what_is_no_model_is_refused(refused):
    """A state_dict must be put into a record first."""
    strategy = ag.Flower("pure", 2)
    assert repr(strategy) == "Flower('pure', 2, stepsize=1)"
    assert "ArrayRecord(model.state_dict())" in refused(lambda: strategy.start(FakeGrid(), START))
    assert "Grid that a ServerApp's main" in refused(
        lambda: strategy.start(None, record_of(**START), jobs=1)
    )
    assert "train_config must hold numbers" in refused(
        lambda: started(FakeGrid(), jobs=1, train_config={"lr": None})
    )
    assert "train_config must be a mapping" in refused(
        lambda: started(FakeGrid(), jobs=1, train_config="lr")
    )


def test_folders_that_will_not_do_are_refused_before_nodes_are_awaited(tmp_path, refused):
    """A file, and one that holds nothing to go on with."""
    (tmp_path / "file").write_text("mine")
    start = lambda **options: started(FakeGrid(), wait_timeout=60, jobs=1, **options)  # noqa: E731
    assert "cannot write run" in refused(lambda: start(folder=tmp_path / "file"))
    assert "holds no run" in refused(lambda: start(folder=tmp_path / "none", resume=True))


@pytest.mark.parametrize("recipe", ["fedbuff:size=2", "fadas:size=2", "dc-asgd", "ringleader"])
def test_recipes_with_parts_at_the_server_run(recipe, tmp_path):
    """Rules for delays, corrections and optimizers see deltas as gradients; all replay."""
    run = started(federation(), recipe, folder=tmp_path, jobs=8, stepsize=0.5).run
    again = ag.replay(run.trace, ag.problems.Remote.of_run(tmp_path), 0.5)
    assert run.trace.n_steps > 1
    assert np.array_equal(again.models[:, 0], run.model)


def test_the_recipes_of_the_documentation_are_accepted():
    """All that its table names."""
    page = (Path(__file__).parents[2] / "docs/guide/flower.md").read_text("utf-8")
    recipes = re.findall(r'ag\.Flower\("([^"]+)"', page)
    assert len(recipes) > 4
    for recipe in recipes:
        ag.Flower(recipe, 10, 0.5)


def test_threads_end_with_a_run():
    """Nothing goes on sending, looking for replies or writing."""
    before = set(threading.enumerate())
    started(federation(2), n=2, jobs=4)

    def left():
        return [one.name for one in set(threading.enumerate()) - before]

    until(lambda: not any(name.startswith("asgrad-") for name in left()))


@pytest.mark.parametrize("other", [{"weighted_by_key": None}, {"jobs_per_node": 2}])
def test_a_run_goes_on_with_its_clients_weighed_as_they_were(other, tmp_path, refused):
    started(federation(2), n=2, folder=tmp_path, jobs=4)
    said = refused(
        lambda: started(federation(2), n=2, nodes=other, folder=tmp_path, jobs=8, resume=True)
    )
    assert f"must have the same {next(iter(other))}" in said


def test_a_test_loss_is_one_and_an_old_loss_is_not_the_last(tmp_path):
    losses = MetricRecord({"train_loss": 1.0, "test_loss": 2.0})
    run = started(federation(), folder=tmp_path, jobs=4, evaluate_fn=lambda *_: losses).run
    assert (run.loss[-1], run.test_loss[-1]) == (1.0, 2.0)
    assert "loss 1" in repr(run)
    assert "loss" not in repr(started(federation(), folder=tmp_path, jobs=8, resume=True).run)


@pytest.mark.parametrize(
    ("recipe", "n_said"), [("sync", 0), ("sync+sgd:weight_decay=0.01", 1), ("sync+clip", 1)]
)
def test_whole_numbers_that_stay_are_warned_of(recipe, n_said, monkeypatch):
    said = []
    monkeypatch.setattr(asgrad.flower.results.LOG, "warning", lambda *words: said.append(words))
    start = record_of(w=np.ones(2), position_ids=np.arange(3))
    ag.Flower(recipe, 1).start(federation(1), start, jobs=1)
    assert [words[1] for words in said] == ["position_ids"] * n_said


def test_jobs_that_are_called_off_do_not_line_up_at_a_node():
    """One node is held up at its first job, for thirty arrivals; it gets no other meanwhile."""
    arrived, grid = [], federation(2)
    slow = grid.nodes[grid.add(trained(2, first=lambda: len(arrived) >= 30), 2)]
    waiting = []

    def note(job):
        arrived.append(job.worker)
        waiting.append(slow.inbox.qsize())

    started(grid, "rennala:batch=2,stop_stale=true", jobs=90, on_arrival=note)
    assert max(waiting[:30]) == 0
    assert jobs_of(slow) > 1


def test_examples_of_a_reply_that_is_refused_change_no_weight():
    """Two clients move halfway to 0 and to 1, equally; a third says NaN, of many examples."""
    grid = federation(2, rate=0.5)
    grid.add(trained(2, rate=np.nan, n_examples=10_000), 2)
    run = started(grid, stepsize=0.3, jobs=60).run
    assert run.n_refused > 0
    assert np.abs(run.model - 0.5).max() < 0.4


def test_a_short_outage_of_the_grid_costs_nothing():
    grid = federation(10)

    def breaks(job):
        if job.row == 7:
            grid.broken = ConnectionError("no route to the SuperLink")
            threading.Timer(0.5, setattr, (grid, "broken", None)).start()

    run = started(grid, n=10, jobs=40, on_arrival=breaks).run
    assert (run.status, run.failures) == (StopReason.JOBS, [])


@pytest.mark.parametrize(("later", "status"), [(None, "jobs"), ({}, "jobs"), (np.nan, "diverged")])
def test_an_evaluation_without_a_loss_is_no_divergence(later, status):
    """Flower's users evaluate every few rounds, and return None in between."""

    def evaluate(step, arrays):
        said = 1.0 if step == 0 else later
        return MetricRecord({"loss": said}) if isinstance(said, float) else said

    run = started(federation(), jobs=30, evaluate_fn=evaluate, evaluate_every=0.01).run
    assert run.status == status
    assert run.loss[0] == 1


@pytest.mark.parametrize("method", ["ringleader", "malenia"])
def test_a_run_that_ends_before_the_slowest_has_delivered_says_so(method, refused):
    """Fast nodes have done all its jobs; the model of the start is no result."""
    grid, over = federation(2), threading.Event()
    grid.add(trained(2, first=over.is_set), 2)
    text = refused(lambda: started(grid, method, num_rounds=2))
    over.set()
    assert "over before its first step, and before worker 2 had delivered" in text


def test_a_table_that_waits_for_a_client_with_other_shapes_says_so(refused):
    grid = federation(2)
    grid.add(lambda message: a_reply(record_of(w=np.zeros(9)), **{"num-examples": 1}), 2)
    text = refused(lambda: started(grid, "ringleader", jobs=40))
    assert "no step was taken, since the method waits for worker 2" in text


def test_the_mod_of_the_documentation_says_how_long_a_client_has_trained():
    """What its node waits before is no part of that."""
    page = (Path(__file__).parents[2] / "docs/guide/flower.md").read_text("utf-8")
    made, inner = {}, []
    exec(re.search(r"```py\n(import time\n.*?)```", page, re.DOTALL)[1], made)

    def app(message, context):
        began = time.perf_counter()
        reply = Message(trained(0)(message), reply_to=message)
        inner.append(time.perf_counter() - began)
        return reply

    def node(message):
        time.sleep(0.3)
        return made["timed"](message, None, app).content

    grid = FakeGrid()
    grid.add(node, 0)
    jobs = started(grid, n=1, jobs=1).run.trace.jobs
    assert inner[0] <= jobs.finish_time[0] - jobs.start_time[0] + 1e-6 < inner[0] + 0.2
