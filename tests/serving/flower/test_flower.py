"""`ag.Flower` with real messages and nodes that are threads."""

from __future__ import annotations

import ast
import itertools
import os
import random
import re
import runpy
import shutil
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
import asgrad.serving.flower.results
import asgrad.serving.flower.session
from asgrad._base.files import write_arrays
from asgrad._run_kinds import load_run
from asgrad.cli.load_recording import load_recording
from asgrad.serving.flower import transport
from asgrad.serving.flower.node_slots import NodeSlots
from asgrad.serving.flower.run_folder import verify_flower_run
from asgrad.trace import JobStatus
from asgrad.trace.format_versions import CHECKPOINT_FORMAT
from asgrad.training import StopReason, checkpoint
from support.job_accounting import Account
from support.shown_output import check_output, find_block
from support.waiting import LIMIT, wait_for, wait_until

pytest.importorskip("flwr")
sys.path.insert(0, os.path.dirname(__file__))
from deployment import APP
from fake_grid import FakeGrid, Node, make_record, make_reply
from flwr.app import Error, Message, MetricRecord, RecordDict
from flwr.proto.node_pb2 import NodeInfo
from flwr.supercore.run import RunNotRunningException

# In these short runs, it depends on thread timing whether every node delivers.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:train. the run ended without the data"),
]

START = {"w": np.array([[1.0, -2.0], [0.5, 4.0]]), "b": np.zeros(3)}
METHODS = [
    ag.methods.Pure(),
    ag.methods.Sync(),
    ag.methods.Random(),
    ag.methods.Shuffled(wait=2),
    ag.methods.Minibatch(),
    ag.methods.MSync(1, concurrency=2),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=4, stop_stale=True),
    ag.methods.Ringleader(),
]


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch):
    monkeypatch.setattr(asgrad.serving.flower.session, "_MIN_POLL_INTERVAL", 0.01)


@pytest.fixture(autouse=True)
def isolated_nodes(monkeypatch):
    """Serialize array header parsing, which is not thread-safe in some Python versions.

    Also stops the node threads after the test.
    """
    parse, lock, begin, nodes = ast.literal_eval, threading.RLock(), Node.__init__, []

    def locked_parse(text):
        with lock:
            return parse(text)

    def recording_init(node, *arguments):
        begin(node, *arguments)
        nodes.append(node)

    monkeypatch.setattr(ast, "literal_eval", locked_parse)
    monkeypatch.setattr(Node, "__init__", recording_init)
    yield
    for node in nodes:
        node.inbox.put(None)


def count_jobs(node: Node) -> int:
    """Return the number of training messages that a node has received."""
    return sum(message.metadata.message_type == "train" for message in list(node.seen))


def make_app(
    worker: int, rate: float = 0.2, seconds: float = 0.01, n_examples: int = 10, first=lambda: True
):
    """Return an app that waits for `first`, then moves all values toward `worker` by `rate`."""

    def app(message):
        wait_until(first)
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        time.sleep(seconds)
        moved = {name: x + rate * (worker - x) for name, x in arrays.items()}
        return make_reply(
            make_record(**moved), **{"num-examples": n_examples, "loss": float(worker)}
        )

    return app


def federation(n=3, **options) -> FakeGrid:
    """Return a grid of `n` nodes that report their partitions."""
    grid = FakeGrid()
    for worker in range(n):
        grid.add(make_app(worker, **options), worker)
    return grid


def run_flower(grid, method="pure", n=3, wait_timeout=2.0, stepsize=1.0, nodes=None, **options):
    """Train from `START` and return the result."""
    strategy = ag.Flower(method, n, stepsize, wait_timeout=wait_timeout, **(nodes or {}))
    return strategy.start(grid, make_record(**START), **options)


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_run_replays_exactly_from_stored_updates(method, tmp_path):
    account = Account(3)
    run = run_flower(
        federation(), method, folder=tmp_path, jobs=12, on_open=account.on_open,
        on_arrival=account.on_arrival,
    ).run  # fmt: skip
    assert run.status == StopReason.JOBS
    account.check(run)
    problem = ag.problems.Remote.of_run(tmp_path)
    trace = ag.Trace.load(tmp_path / "trace")
    assert trace.header.quantity == "delta"
    assert trace.header.gradients == "stored"
    replayed = ag.replay(trace, problem, 1.0)
    assert np.array_equal(replayed.models[:, 0], run.model)


def test_replay_rejects_other_stepsize_or_recipe(tmp_path, error_line):
    run_flower(federation(), folder=tmp_path, jobs=8)
    trace, problem = ag.Trace.load(tmp_path / "trace"), ag.problems.Remote.of_run(tmp_path)
    assert "original recipe, stepsize" in error_line(lambda: ag.replay(trace, problem, 0.5))
    assert "original recipe, stepsize" in error_line(
        lambda: ag.replay(trace, problem, 1.0, recipe="heavy-ball")
    )


def test_trace_without_updates_serves_as_worker_times(tmp_path, error_line):
    nodes = {"most_bytes": 7 * 8 * 5}  # five models
    run = run_flower(federation(), "sync", folder=tmp_path, jobs=9, nodes=nodes).run
    assert run.trace.header.gradients == "not kept"
    assert not (tmp_path / "deltas").exists()
    trace, problem = run.trace, ag.problems.Remote(START, 3)
    assert "from-run" in error_line(lambda: ag.replay(trace, problem, 1.0))
    times = ag.times.FromRun(str(tmp_path))
    assert ag.simulate("sync", times, n_workers=3, steps=5).n_steps == 5
    other = ag.problems.Tridiagonal(8, n_workers=3)  # the trace works for any problem
    assert ag.replay(trace, other, 0.1).steps[-1] == trace.n_steps


def test_server_clips_deltas(tmp_path):
    """The expected update is min(1, c/‖Δ‖) Δ."""
    result = run_flower(
        federation(1, rate=0.5), "pure+clip:threshold=0.1", n=1, jobs=3, folder=tmp_path
    )
    x = np.concatenate([START["w"].reshape(-1), START["b"]])
    expected = x * (1 - 0.3 / np.sqrt(x @ x))  # three steps of length 0.1 to 0
    np.testing.assert_allclose(result.run.model, expected, rtol=1e-12)
    replayed = ag.replay(result.run.trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(replayed.models[:, 0], result.run.model)


RATES = 0.5, 0.2, 0.1


def make_counting_grid(counts):
    """Return three clients whose example counts in round r are `counts[r]`."""

    def app(worker, message):
        n_examples = counts[message.content["config"]["server-round"] % len(counts)][worker]
        return make_app(worker, RATES[worker], 0.0, n_examples)(message)

    grid = FakeGrid()
    for worker in range(3):
        grid.add(partial(app, worker), worker)
    return grid


def fedavg(x, counts):
    """Return the model after one round of FedAvg per entry of `counts`."""
    for weights in counts:
        models = [x + rate * (worker - x) for worker, rate in enumerate(RATES)]
        x = np.average(models, axis=0, weights=weights)
    return x


@pytest.mark.parametrize(
    "counts",
    [
        [(10, 30, 60)],
        [(0, 0, 7)],
        [(1, 10**9, 0)],
        [(10, 30, 60)] * 3,
        [(10, 30, 60), (500, 0, 60), (1, 2.5, 3)],
    ],
)
def test_sync_equals_fedavg(counts, tmp_path):
    result = run_flower(make_counting_grid(counts), "sync", num_rounds=len(counts), folder=tmp_path)
    np.testing.assert_allclose(result.arrays["w"].numpy(), fedavg(START["w"], counts), rtol=1e-12)
    assert verify_flower_run(tmp_path) == len(counts)


def test_sync_equals_fedavg_if_resumed_within_rounds(tmp_path):
    counts = [(10, 30, 60), (500, 20, 60)]
    for jobs in (1, 2, 4, 6):
        grid = make_counting_grid(counts)
        result = run_flower(grid, "sync", jobs=jobs, folder=tmp_path, resume=jobs > 1)
    np.testing.assert_allclose(result.arrays["w"].numpy(), fedavg(START["w"], counts), rtol=1e-12)
    assert verify_flower_run(tmp_path) == 2


def test_first_round_equals_fedavg_with_queried_counts():
    grid = FakeGrid()
    for worker, n_examples in enumerate([10, 30, 60]):
        node = grid.add(make_app(worker, 0.1, n_examples=n_examples), worker)
        grid.nodes[node].query_metrics = MetricRecord({"num-examples": n_examples})
    result = run_flower(grid, "sync", num_rounds=1)
    mean = np.average([0, 1, 2], weights=[10, 30, 60])
    expected = START["w"] + 0.1 * (mean - START["w"])
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-12)


def test_fedasync_mixes_models():
    """x ← (1 − α) x + α y, with one worker and so no staleness."""
    result = run_flower(federation(1, rate=0.5), "fedasync", n=1, stepsize=0.5, jobs=3)
    expected = START["w"] * 0.75**3  # y = x/2, as worker 0 goes to 0
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-12)


def test_config_and_metrics_follow_fedavg_conventions():
    grid = federation(2)
    evaluated = []

    def evaluate(step, arrays):
        evaluated.append(step)
        return MetricRecord(
            {"centralised_accuracy": 0.5, "loss": float(np.sum(arrays["w"].numpy()))}
        )

    result = run_flower(grid, n=2, jobs=6, train_config={"lr": 0.1}, evaluate_fn=evaluate)
    for node in grid.nodes.values():
        for message in node.seen:
            config = message.content["config"]
            assert config["lr"] == 0.1
            if message.metadata.message_type == "train":
                assert str(config["server-round"]) == message.metadata.group_id
    jobs = result.run.trace.jobs
    reported = result.train_metrics_clientapp
    assert len(reported) == 6
    assert all(metrics["loss"] == jobs.worker[row] for row, metrics in reported.items())
    assert evaluated == sorted(result.evaluate_metrics_serverapp)
    assert result.run.loss[0] == START["w"].sum()
    assert result.run.accuracy[0] == 0.5


def make_evaluating_app(worker: int, n_examples: int, loss: float):
    """A ClientApp that also evaluates."""
    healthy = make_app(worker)

    def app(message):
        if message.metadata.message_type == "train":
            return healthy(message)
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


def test_client_evaluation_is_weighted_mean(tmp_path):
    """Σ n_i m_i / Σ n_i over the clients that succeed."""
    grid = FakeGrid()
    grid.add(make_evaluating_app(0, 10, 1.0))
    grid.add(make_evaluating_app(1, 30, 5.0))
    grid.add(make_evaluating_app(2, 60, -1.0))
    options = {"folder": tmp_path, "evaluate_config": {"split": "test"}}
    result = run_flower(grid, jobs=9, **options)
    reported = result.evaluate_metrics_clientapp
    last = dict(reported[result.run.trace.n_steps])
    assert last == {"eval_loss": 4.0, "eval_acc": 0.5, "accuracy": [1.0]}
    assert 0 not in reported  # as in Flower's strategies
    assert (result.run.loss[-1], result.run.accuracy[-1]) == (4.0, 0.5)
    assert not result.evaluate_metrics_serverapp


def test_evaluation_does_not_wait_for_unreachable_grid(monkeypatch):
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.2)
    grid = federation(2)

    def breaks(job):
        if job.row == 5:
            grid.broken = ConnectionError("no route")

    with pytest.raises(ag.AsgradError, match=r"the grid is unreachable: .*no route"):
        run_flower(
            grid, n=2, jobs=50, on_arrival=breaks, evaluate_config={}, nodes={"first_deadline": 600}
        )


@pytest.mark.parametrize("restarts", [False, True])
def test_evaluation_does_not_wait_for_lost_node(restarts, monkeypatch):
    """Otherwise it would take `first_deadline`, an hour."""
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.05)
    monkeypatch.setattr("asgrad.serving.flower.evaluation._POLL_INTERVAL", 0.05)
    grid = FakeGrid()
    grid.add(make_evaluating_app(0, 10, 1.0))

    def dies(message):
        if message.metadata.message_type == "evaluate":
            old = grid.nodes[name]
            if restarts:
                grid.nodes[name] = Node(grid, make_app(1), None)
            old.online = False
        return make_evaluating_app(1, 30, 5.0)(message)

    name = grid.add(dies)
    result = run_flower(grid, "sync", n=2, steps=2, evaluate_config={"split": "test"})
    assert result.evaluate_metrics_clientapp[2]["eval_loss"] == 1.0


@pytest.mark.filterwarnings("ignore:Flower. 1 of 2 nodes answered")
def test_node_that_misses_queries_is_asked_again_with_more_time(monkeypatch):
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.05)
    grid, timeouts = federation(2), []
    late, push = max(grid.nodes), grid.push_messages

    def lose_two_queries(messages):
        (metadata,) = (message.metadata for message in messages)
        if (metadata.dst_node_id, metadata.message_type) == (late, "query"):
            timeouts.append(metadata.ttl)
            if len(timeouts) <= 2:
                metadata.created_at -= metadata.ttl
        return push(messages)

    def on_arrival(job):
        if job.worker == 1:
            signal.raise_signal(signal.SIGINT)

    grid.push_messages = lose_two_queries
    run = run_flower(grid, n=2, until_time=30.0, on_arrival=on_arrival).run
    assert run.status == StopReason.INTERRUPTED
    assert timeouts == [2.0, 4.0, 8.0]


def test_resume_keeps_earlier_evaluations(tmp_path):
    losses = itertools.count(1)

    def evaluate(step, arrays):
        return MetricRecord({"loss": float(next(losses))})

    first = run_flower(federation(), folder=tmp_path, jobs=4, evaluate_fn=evaluate)
    second = run_flower(federation(), folder=tmp_path, jobs=8, evaluate_fn=evaluate, resume=True)
    then, now = first.evaluate_metrics_serverapp, second.evaluate_metrics_serverapp
    assert then.items() <= now.items()
    assert len(now) == len(then) + 1
    with pytest.raises(ag.AsgradError, match="evaluate_fn must return None or a MetricRecord"):
        run_flower(federation(), jobs=8, evaluate_fn=lambda step, arrays: 0.5)


def test_new_node_replaces_dead_node(monkeypatch):
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.1)
    grid = federation(3)
    first = list(grid.nodes)

    def on_arrival(job):
        if job.row == 6:
            grid.kill(first[1])
            grid.add(make_app(1), 1)
        if len(grid.nodes) == 4 and count_jobs(grid.nodes[max(grid.nodes)]) == 2:
            signal.raise_signal(signal.SIGINT)  # the new node has delivered

    run = run_flower(grid, until_time=60.0, on_arrival=on_arrival).run
    nodes = run.trace.header.nodes
    initial = sorted(entry[:2] for entry in nodes[:3])  # the nodes may answer in any order
    assert initial == [[i, str(node)] for i, node in enumerate(first)]
    assert [entry[0] for entry in nodes[3:]] == [1]
    jobs = run.trace.jobs
    assert np.sum(jobs.fate == JobStatus.LOST) >= 1
    assert np.all(jobs.worker[jobs.fate == JobStatus.LOST] == 1)
    assert np.any((jobs.worker == 1) & (jobs.assign_time >= nodes[3][2]) & (jobs.fate == 1))


def test_new_node_replaces_node_with_missed_heartbeat(monkeypatch):
    """Flower still lists the old node, and the new one reports no partition."""
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.05)
    grid, dead, beats, ended = FakeGrid(), set[int](), itertools.count(), threading.Event()
    first = [grid.add(make_app(worker)) for worker in range(3)]
    grid.get_nodes = lambda: [
        NodeInfo(
            node_id=name, heartbeat_interval=0.2, online_until=-1.0 if name in dead else next(beats)
        )
        for name in grid.get_node_ids()
    ]

    def on_arrival(job):
        if job.row == 6:
            grid.nodes[first[1]].app = lambda message: ended.wait()
            dead.add(first[1])
            grid.add(make_app(1))
        if len(grid.nodes) == 4 and count_jobs(grid.nodes[max(grid.nodes)]) == 2:
            signal.raise_signal(signal.SIGINT)  # the new node has delivered

    run = run_flower(grid, until_time=60.0, on_arrival=on_arrival).run
    ended.set()
    assert run.status == StopReason.INTERRUPTED
    # Without partitions, nodes get their slots in the order in which they answer the handshake.
    nodes = run.trace.header.nodes
    (slot,) = (entry[0] for entry in nodes[:3] if entry[1] == str(first[1]))
    assert [entry[:2] for entry in nodes[3:]] == [[slot, str(max(grid.nodes))]]
    jobs = run.trace.jobs
    assert set(jobs.worker[jobs.fate == JobStatus.LOST]) == {slot}


def test_node_with_same_id_rejoins(monkeypatch):
    """It restarts between two polls of the node list."""
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.1)
    grid, may_look = federation(3), threading.Event()
    may_look.set()
    grid.get_node_ids = lambda: wait_for(may_look.wait, 60.0) and FakeGrid.get_node_ids(grid)
    name, before = list(grid.nodes.items())[1]

    def restarts(message):
        if count_jobs(before) == 3:
            may_look.clear()
            grid.kill(name)
            grid.nodes[name] = Node(grid, make_app(1), 1)
            may_look.set()
        return make_app(1)(message)

    def on_arrival(job):
        if grid.nodes[name] is not before and count_jobs(grid.nodes[name]) == 6:
            signal.raise_signal(signal.SIGINT)

    before.app = restarts
    run = run_flower(grid, until_time=60.0, on_arrival=on_arrival).run
    jobs, places = run.trace.jobs, run.trace.header.nodes
    assert [entry[:2] for entry in places[3:]] == [[1, str(name)]]
    assert np.sum((jobs.worker == 1) & (jobs.arrival_time > places[3][2]) & (jobs.fate == 1)) > 3


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_random_faults_count_every_job_once(method, tmp_path, monkeypatch):
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.1)
    rng, grid = random.Random(3), FakeGrid()

    def unsteady(worker):
        healthy = make_app(worker, seconds=0.0)

        def app(message):
            if rng.random() < 0.05:
                raise RuntimeError("bad luck")
            if rng.random() < 0.05:
                nan = {name: array * np.nan for name, array in START.items()}
                return make_reply(make_record(**nan), **{"num-examples": 1})
            return healthy(message)

        return app

    for worker in range(4):
        grid.add(unsteady(worker), worker)

    def on_arrival(job):
        if rng.random() < 0.1:
            online_ids = list(grid.get_node_ids())
            if len(online_ids) > 1:
                lost = rng.choice(online_ids)
                grid.kill(lost)
                worker = grid.nodes[lost].partition
                grid.add(unsteady(worker), worker)

    account = Account(4, on_arrival)
    run = run_flower(
        grid, method, n=4, folder=tmp_path, jobs=40, until_time=60.0, max_nonfinite=1000,
        on_open=account.on_open, on_arrival=account.on_arrival, nodes={"restarts": 100},
    ).run  # fmt: skip
    assert run.trace.n_steps > 3
    account.check(run)
    replayed = ag.replay(run.trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(replayed.models[:, 0], run.model)


def test_blocked_pull_does_not_block_other_nodes():
    grid = federation(3)
    grid.blocked.clear()

    def dies(session):
        grid.blocking = next(iter(grid.nodes))

    def on_arrival(job):
        if count_jobs(last) == 12:
            signal.raise_signal(signal.SIGINT)

    last = grid.nodes[max(grid.nodes)]
    run = run_flower(grid, until_time=60.0, on_open=dies, on_arrival=on_arrival).run
    grid.blocked.set()
    jobs = run.trace.jobs
    assert np.sum((jobs.fate == JobStatus.APPLIED) & (jobs.worker == 2)) > 10


def test_blocked_push_does_not_block_other_nodes():
    grid, over = federation(3), threading.Event()
    push, unlucky = grid.push_messages, min(grid.nodes)

    def hangs(messages):
        (message,) = messages
        if (message.metadata.dst_node_id, message.metadata.message_type) == (unlucky, "train"):
            over.wait()
        return push(messages)

    grid.push_messages = hangs
    run = run_flower(grid, jobs=10, until_time=30.0).run
    over.set()
    assert run.status == StopReason.JOBS
    assert set(run.trace.jobs.worker[run.trace.jobs.fate == JobStatus.APPLIED]) == {1, 2}


@pytest.mark.parametrize("part", ["sgd:weight_decay=0.1", "sign", "clip:0.5"])
def test_integer_arrays_are_not_treated_as_weights(part, tmp_path):
    """The weights equal those of a model without integer arrays, also after resume and replay."""

    def app(message):
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        assert arrays.get("places", 999) == 999
        moves = {"weight": -1, "seen": 1000, "places": 0}
        new = {name: array + moves[name] for name, array in arrays.items()}
        return make_reply(make_record(**new), **{"num-examples": 1})

    def train_and_resume(folder, **arrays):
        for jobs in (2, 4):
            grid = FakeGrid()
            grid.add(app, 0)
            result = ag.Flower(f"pure+{part}", n_workers=1, stepsize=1.0).start(
                grid=grid, initial_arrays=make_record(**arrays), jobs=jobs, folder=folder,
                resume=jobs == 4,
            )  # fmt: skip
        return result

    weight = np.arange(4, dtype=np.float32)
    mixed = train_and_resume(tmp_path / "a", seen=5, weight=weight, places=999)
    plain = train_and_resume(tmp_path / "b", weight=weight)
    assert mixed.arrays["weight"].numpy().tolist() == plain.arrays["weight"].numpy().tolist()
    assert (mixed.arrays["seen"].numpy(), mixed.arrays["places"].numpy()) == (5, 999)
    replayed = ag.replay(mixed.run.trace, ag.problems.Remote.of_run(tmp_path / "a"), 1.0)
    assert np.array_equal(replayed.models[:, 0], mixed.run.model)


@pytest.mark.parametrize("reason", ["no reply in time", "no response from Flower"])
def test_timed_out_job_is_lost(reason, monkeypatch):
    grid = federation(2)

    def hangs(message):
        wait_until(
            lambda: count_jobs(node) > 1 or not node.inbox.empty()
        )  # until the next job is sent
        return make_app(2)(message)

    node = grid.nodes[grid.add(hangs, 2)]
    if reason.startswith("no response"):  # as if the pull blocked
        monkeypatch.setattr(transport._Request, "find_failure", lambda *arguments: None)
        monkeypatch.setattr(asgrad.serving.flower.session, "_GRACE", 0.3)
    run = run_flower(grid, "sync", jobs=3, nodes={"first_deadline": 1.0}).run
    assert run.failures == [f"worker 2, draw 0: {reason}"]
    lost = run.trace.jobs.fate == JobStatus.LOST
    assert run.trace.jobs.worker[lost].tolist() == [2]
    assert run.trace.jobs.arrival_time[lost][0] >= 1.0


def test_wrong_shapes_error_names_array(error_line):
    grid = FakeGrid()
    grid.add(
        lambda message: make_reply(make_record(w=np.zeros(4), b=np.zeros(3)), **{"num-examples": 1})
    )
    line = error_line(lambda: run_flower(grid, n=1, wait_timeout=1.0, jobs=5))
    assert "'w' must hold real numbers of shape (2, 2), got float64 of shape (4,)" in line


def test_app_failing_on_all_nodes_ends_run_immediately(error_line, monkeypatch):
    may_join = asgrad.serving.flower.session.FlowerSession.may_join
    answers = []

    def record_answer(session):
        answers.append(may_join(session))
        return False

    monkeypatch.setattr("asgrad.serving.flower.session.FlowerSession.may_join", record_answer)

    def broken(message):
        raise ValueError("no such column")

    grid = FakeGrid()
    for worker in range(3):
        grid.add(broken, worker)
    text = error_line(lambda: run_flower(grid, wait_timeout=LIMIT, num_rounds=2))
    assert answers[-1] is False  # without waiting for wait_timeout
    assert "no node returned an update: " in text
    assert "no such column" in text


def test_fedavg_options_are_rejected(error_line):
    text = error_line(lambda: ag.Flower("pure", 3, fraction_train=0.5))
    assert "unknown option of ag.Flower 'fraction_train'" in text
    text = error_line(lambda: run_flower(federation(), num_rounds=1, timeout=60))
    assert "start takes no timeout" in text
    assert "first_deadline=" in text
    text = error_line(lambda: run_flower(federation(), num_rounds=1, step=60))
    assert "unknown option of Flower.start 'step'" in text
    for function in (lambda arrays: None, lambda step, arrays, config: None):
        text = error_line(partial(run_flower, federation(), num_rounds=1, evaluate_fn=function))
        assert "evaluate_fn(step, arrays)" in text


def federation_with(app) -> FakeGrid:
    """Return a grid whose third node runs `app`. The others wait until it has had four jobs."""
    grid = FakeGrid()
    last = grid.nodes[grid.add(app, 2)]
    for worker in range(2):
        grid.add(make_app(worker, first=lambda: count_jobs(last) == 4), worker)
    return grid


def test_raising_client_is_dropped():

    def broken(message):
        raise RuntimeError("out of memory")

    grid = federation_with(broken)
    run = run_flower(grid, jobs=12).run
    assert [text for text in run.failures if "error 2: out of memory" in text] == run.failures
    assert len(run.failures) == 4  # restarts = 3
    assert np.sum(run.trace.jobs.worker == 2) <= 5


def test_nan_client_is_dropped():
    grid = federation_with(
        lambda m: make_reply(
            make_record(w=START["w"] * np.nan, b=np.zeros(3)), **{"num-examples": 1}
        )
    )
    run = run_flower(grid, jobs=60).run
    assert (run.status, run.trace.header.stopped_by) == (StopReason.MISSING_DATA, "jobs")
    assert run.n_nonfinite == 4  # restarts = 3
    assert np.isfinite(run.model).all()


def test_intermittently_failing_client_stays():
    grid, calls, healthy = FakeGrid(), itertools.count(), make_app(0)

    def fails(message):
        if next(calls) % 2 == 0:
            raise RuntimeError("busy")
        return healthy(message)

    grid.add(fails, 0)
    run = run_flower(grid, n=1, jobs=5, wait_timeout=1.0, nodes={"restarts": 1}).run
    assert run.status == StopReason.JOBS
    assert len(run.failures) == 5


def test_no_nodes_raise_and_too_few_warn(error_line):
    assert "no node answered within 0.3 s" in error_line(
        lambda: run_flower(FakeGrid(), wait_timeout=0.3, jobs=1)
    )
    grid = federation(1)
    grid.kill(next(iter(grid.nodes)))
    grid.get_node_ids = lambda: grid.nodes  # listed but not responding
    assert "or increase wait_timeout" in error_line(
        lambda: run_flower(grid, wait_timeout=1.0, jobs=1)
    )
    with (
        pytest.warns(ag.errors.AsgradWarning, match="without the data of workers 1, 2"),
        pytest.warns(ag.errors.AsgradWarning, match="1 of 3 nodes"),
    ):
        run = run_flower(federation(1), wait_timeout=1.0, jobs=3).run
    assert run.trace.n_steps == 3


def test_error_names_worker_without_node(error_line):
    with pytest.warns(ag.errors.AsgradWarning, match="2 of 3 nodes"):
        text = error_line(lambda: run_flower(federation(2), "sync", wait_timeout=1.0, num_rounds=2))
    assert "waits for worker 2: it has no node; start more nodes" in text


def test_partition_query_can_be_disabled():
    grid = FakeGrid()
    for worker in range(3):
        grid.add(make_app(worker))
    run = run_flower(grid, jobs=9, nodes={"asks_partition": False}).run
    assert set(run.trace.jobs.worker) == {0, 1, 2}
    kinds = {m.metadata.message_type for node in grid.nodes.values() for m in node.seen}
    assert kinds == {"train"}


def test_duplicate_partitions_warn():
    grid = FakeGrid()
    for _ in range(3):
        grid.add(make_app(0), 0)
    with pytest.warns(ag.errors.AsgradWarning, match="2 more reported a partition that is already"):
        run_flower(grid, wait_timeout=1.0, jobs=3)


def test_resume_after_grid_failure(tmp_path, error_line):
    grid = federation(3)

    def breaks(job):
        if job.row == 7:
            grid.broken = ConnectionError("no route to the SuperLink")

    line = error_line(lambda: run_flower(grid, folder=tmp_path, jobs=50, on_arrival=breaks))
    assert line == "Flower: the grid is unreachable: ConnectionError: no route to the SuperLink."
    other = {name: array + 1.0 for name, array in START.items()}  # ignored when resuming
    strategy = ag.Flower("pure", 3, wait_timeout=2.0)
    result = strategy.start(
        federation(3), make_record(**other), folder=tmp_path, resume=True, jobs=20
    )
    trace = ag.Trace.load(tmp_path / "trace")
    assert np.sum(trace.jobs.fate == JobStatus.APPLIED) == 20
    replayed = ag.replay(trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(replayed.models[:, 0], result.run.model)
    assert len(trace.header.nodes) == 6


@pytest.mark.parametrize("recipe", ["pure", "sync"])
def test_resumed_run_notices_that_its_updates_were_deleted(recipe, tmp_path, error_line):
    """A server that exceeds most_bytes, and is killed before its next checkpoint, leaves that."""
    run_flower(federation(3), recipe, folder=tmp_path, jobs=6)
    shutil.rmtree(tmp_path / "deltas")
    with pytest.warns(ag.errors.AsgradWarning, match="earlier deltas were deleted"):
        run = run_flower(federation(3), recipe, folder=tmp_path, jobs=12, resume=True).run
    assert run.trace.header.gradients == "not kept"
    assert not (tmp_path / "deltas").exists()
    assert "exceeded most_bytes" in error_line(lambda: verify_flower_run(tmp_path))


def test_resume_with_fewer_nodes_records_absences(tmp_path):
    run_flower(federation(3), folder=tmp_path, jobs=9)
    with pytest.warns(ag.errors.AsgradWarning, match="1 of 3 nodes answered"):
        run_flower(federation(1), folder=tmp_path, jobs=20, resume=True, wait_timeout=0.5)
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

import asgrad.serving.flower.strategy as strategy
strategy.Checkpoints = lambda folder: Checkpoints(folder, steps=5)
here.run_flower(here.federation(3), folder=sys.argv[3], jobs=100, on_arrival=ends)
"""


@pytest.mark.long
def test_resume_after_server_is_killed(tmp_path):
    here = Path(__file__).parent
    command = [sys.executable, "-c", KILLED, str(here), str(here.parents[1]), str(tmp_path)]
    killed = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    result = run_flower(federation(3), folder=tmp_path, jobs=50, resume=True)
    trace = ag.Trace.load(tmp_path / "trace")
    assert np.sum(trace.jobs.fate == JobStatus.APPLIED) == 50
    assert set(trace.jobs.worker) == {0, 1, 2}
    reported, jobs = result.train_metrics_clientapp, trace.jobs
    # including those before the kill
    assert set(reported) == set(np.flatnonzero(jobs.fate == JobStatus.APPLIED))
    assert all(metrics["loss"] == jobs.worker[row] for row, metrics in reported.items())
    replayed = ag.replay(trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert np.array_equal(replayed.models[:, 0], result.run.model)


@pytest.mark.parametrize("how", ["signals", "grid"])
def test_flwr_stop_interrupts_run(how):
    """Flower reports a stop both by signals and by an exception from the grid."""
    grid, arrivals = federation(3), itertools.count(1)

    def stops(job):
        if next(arrivals) == 5:
            if how == "signals":
                for _ in range(3):
                    signal.raise_signal(signal.SIGINT)
            else:
                grid.broken = RunNotRunningException()

    before = signal.getsignal(signal.SIGINT)
    run = run_flower(grid, jobs=1000, on_arrival=stops).run
    assert run.status == StopReason.INTERRUPTED
    assert run.trace.n_steps >= 5
    assert signal.getsignal(signal.SIGINT) is before


def one_at_a_time(grid: FakeGrid, node: Node):
    """Wrap the node's app so that it waits until its previous reply has been fetched."""
    app = node.app

    def waits(message):
        wait_until(lambda: not any(old.metadata.message_id in grid.sent for old in node.seen[:-1]))
        return app(message)

    return waits


def test_two_jobs_per_node_run_in_sequence(monkeypatch):
    monkeypatch.setattr(transport, "_STALL_SECONDS", 60.0)  # also read replies in sequence
    grid = federation(2, seconds=0.05)
    for node in grid.nodes.values():
        node.app = one_at_a_time(grid, node)
    run = run_flower(grid, n=4, jobs=16, nodes={"jobs_per_node": 2}).run
    nodes = list(map(str, grid.nodes))
    slots = sorted(entry[:2] for entry in run.trace.header.nodes)  # they may answer in any order
    assert slots == [[0, nodes[0]], [1, nodes[0]], [2, nodes[1]], [3, nodes[1]]]
    assert run.trace.summary.tau_max >= 2
    jobs = run.trace.jobs
    for node in range(2):  # a node's jobs do not overlap
        rows = np.flatnonzero((jobs.worker // 2 == node) & ~np.isnan(jobs.finish_time))
        rows = rows[np.argsort(jobs.finish_time[rows])]
        assert np.all(jobs.start_time[rows][1:] >= jobs.finish_time[rows][:-1])


def test_reported_train_time_is_used_and_clamped():

    def with_train_time(reply, seconds):
        reply["metrics"]["train-time"] = seconds
        return reply

    grid = FakeGrid()
    grid.add(lambda message: with_train_time(make_app(0)(message), 0.0), 0)
    grid.add(lambda message: with_train_time(make_app(1)(message), 1e9), 1)
    jobs = run_flower(grid, "sync", n=2, num_rounds=3).run.trace.jobs
    took = jobs.finish_time - jobs.start_time
    assert np.all(took[jobs.fate == JobStatus.APPLIED] >= 0)
    assert np.all(took[(jobs.fate == JobStatus.APPLIED) & (jobs.worker == 0)] == 0)


def test_local_steps_and_stateful_encoders_are_rejected(error_line):
    grid = federation(1)
    for recipe in ("pure+top-k:k=2,feedback=true", "pure+local-steps"):
        text = error_line(partial(run_flower, grid, recipe, n=1, jobs=1))
        assert "must be implemented in the ClientApp" in text
    assert "ClientApp must control" in error_line(
        lambda: run_flower(grid, "local-sgd", n=1, jobs=1)
    )
    problem = ag.problems.Remote(START, 2)
    assert "ag.Flower" in error_line(lambda: ag.train(problem, "pure", 1.0, steps=1))


def test_failed_pulls_are_retried():
    grid = federation(3)
    pull, n_calls = grid.pull_messages, itertools.count()

    def fails(ids):
        if next(n_calls) % 3 == 0:
            raise ConnectionError("busy")
        return pull(ids)

    grid.pull_messages = fails
    run = run_flower(grid, jobs=15).run
    assert run.status == StopReason.JOBS
    assert not run.failures


def test_state_dict_round_trip():
    """BatchNorm's counter stays an integer."""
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
        return make_reply(ArrayRecord(model.state_dict()), **{"num-examples": 8})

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
def test_running_statistics_are_averaged(recipe, tmp_path):
    """Three clients move a variance from 1 to 0.01. Summing the changes would give −1.97."""

    def app(message):
        w = message.content["arrays"]["w"].numpy()
        seen.append(float(message.content["arrays"]["norm.running_var"].numpy()[0]))
        return make_reply(
            make_record(w=w / 2, **{"norm.running_var": [0.01]}), **{"num-examples": 1}
        )

    start = make_record(w=np.ones(2), **{"norm.running_var": [1.0]})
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
    replayed = problem.arrays(ag.replay(result.run.trace, problem, 1.0).models[:, 0])
    assert all(np.array_equal(replayed[name], result.arrays[name].numpy()) for name in replayed)


def make_replacing_grid(values, n_examples=(1, 1, 1)):
    """Return clients that return `values[name]` in every entry of these arrays, else the model."""

    def app(count, message):
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        arrays |= {name: np.full_like(arrays[name], value) for name, value in values.items()}
        return make_reply(make_record(**arrays), **{"num-examples": count})

    grid = FakeGrid()
    for worker, count in enumerate(n_examples):
        grid.add(partial(app, count), worker)
    return grid


def make_layer(*values):
    """Return a numbered list of a kernel and one constant vector per value, as Keras sends it."""
    arrays = [np.ones((2, 2)), *(np.full(2, float(value)) for value in values)]
    return make_record(**{str(index): array for index, array in enumerate(arrays)})


@pytest.mark.parametrize(
    ("recipe", "options"),
    [
        ("pure", {}),
        ("sync+heavy-ball", {}),
        ("sync+sgd:weight_decay=0.1", {}),
        ("fedasync", {"weighted_by_key": "num-examples"}),
    ],
)
def test_unnamed_statistics_are_averaged(recipe, options):
    grid = make_replacing_grid({"3": 0.5, "4": 0.01}, n_examples=(1, 1, 100))
    result = ag.Flower(recipe, 3, **options).start(grid, make_layer(1, 0, 0, 1), jobs=6)
    assert result.arrays["3"].numpy() == pytest.approx(0.5)
    assert result.arrays["4"].numpy() == pytest.approx(0.01)


def test_unrecognized_variance_that_becomes_negative_raises(tmp_path, error_line):
    """The layer is pretrained, so its values do not identify it."""

    def train(recipe, **options):
        grid = make_replacing_grid({"4": 0.0}, n_examples=(10, 30, 60))
        return ag.Flower(recipe, 3).start(grid, make_layer(0.9, -0.1, 0.3, 2), jobs=9, **options)

    for resume in (False, True):
        text = error_line(partial(train, "sync+heavy-ball", folder=tmp_path, resume=resume))
        assert "'4' looks like a variance" in text
        assert verify_flower_run(tmp_path) == 2
    assert train("sync").arrays["4"].numpy() == pytest.approx(0.0)


def test_weights_that_clients_make_negative_are_trained(tmp_path):
    for steps in (1, 2):
        grid = make_replacing_grid({"3": -1.0})
        result = ag.Flower("sync", 3, 1.5).start(
            grid, make_layer(1, 1, 1), steps=steps, folder=tmp_path, resume=steps > 1
        )
        assert result.arrays["3"].numpy() == pytest.approx(-1 + 2 * (-0.5) ** steps)


@pytest.mark.parametrize("is_variance", [False, True])
def test_negative_array_in_a_checkpoint_without_the_list_of_variances(
    is_variance, tmp_path, monkeypatch, error_line
):
    """Version 7 stored neither that list nor the round. Only a known variance raises."""
    session = asgrad.serving.flower.session.FlowerSession
    name, state = "bn.running_var" if is_variance else "log_var", session.state

    def train(**options):
        grid, start = make_replacing_grid({name: -1.0}), make_record(**{name: np.ones(2)})
        return ag.Flower("sync", 3, 0.75).start(grid, start, folder=tmp_path, **options)

    def get_old_state(self):
        return {k: value for k, value in state(self).items() if k not in ("variances", "round")}

    with monkeypatch.context() as patch:
        patch.setattr(session, "state", get_old_state)
        patch.setattr(checkpoint, "CHECKPOINT_FORMAT", replace(CHECKPOINT_FORMAT, version=7))
        train(jobs=4)
    if is_variance:
        assert "looks like a variance" in error_line(partial(train, jobs=6, resume=True))
    else:
        assert train(jobs=6, resume=True).arrays[name].numpy() == pytest.approx(-1 + 2 * 0.25**2)


def test_failed_run_is_saved_and_readable(tmp_path, error_line):
    grid = federation(3)

    def breaks(step, now):
        if step == 5:
            grid.broken = ConnectionError("no route")

    measured = {"evaluate_fn": lambda *_: MetricRecord({"loss": 1.0}), "on_step": breaks}
    assert "unreachable" in error_line(
        lambda: run_flower(grid, folder=tmp_path, jobs=99, **measured)
    )
    trace, page = load_run(tmp_path), (tmp_path / "report.html").read_bytes()
    assert verify_flower_run(tmp_path) == trace.n_steps > 5
    assert ag.report.write_page(tmp_path).read_bytes() == page
    assert "whose data stays on its clients" in error_line(
        lambda: load_recording("replay", tmp_path, None, {})
    )
    write_arrays(tmp_path / "arrays.safetensors", START)
    assert "differs from the replay" in error_line(lambda: verify_flower_run(tmp_path))
    shutil.move(tmp_path / "trace", tmp_path / "old")  # as if a resumed run had been killed
    assert "holds an unfinished ag.Flower run" in error_line(lambda: load_run(tmp_path))
    assert run_flower(federation(3), folder=tmp_path, resume=True, steps=0).run.trace.n_steps > 5
    run_flower(federation(3), folder=tmp_path, resume=True, steps=trace.n_steps + 3)
    shutil.rmtree(tmp_path / "trace")
    shutil.move(tmp_path / "old", tmp_path / "trace")
    with pytest.warns(ag.errors.AsgradWarning, match="later than its trace"):
        load_run(tmp_path)


def test_resume_requires_same_model(tmp_path, error_line):
    run_flower(federation(), folder=tmp_path, jobs=2)
    other = make_record(**{**START, "w": np.ones(77)})
    text = error_line(
        lambda: ag.Flower("pure", 3).start(federation(), other, 1, folder=tmp_path, resume=True)
    )
    assert "must have the same model, but 'w' was saved with shape" in text


def test_nodes_without_partition_keep_slots_on_resume():
    slots = NodeSlots(3)
    slots.previous = {0: 30, 1: 99, 2: 10}
    for node in slots.update([5, 10, 30]):
        slots.request(node, None)
        slots.assign(node)
    assert slots.nodes == [30, 5, 10]


def test_ringleader_error_names_missing_node(error_line):
    with pytest.warns(ag.errors.AsgradWarning, match="2 of 3 nodes"):
        text = error_line(
            lambda: run_flower(federation(2), "ringleader", wait_timeout=1.0, num_rounds=2)
        )
    assert "no step was taken, because the method waits for worker 2" in text


def test_result_is_returned_if_saving_fails(tmp_path):
    (tmp_path / "trace").write_text("mine")
    result = run_flower(federation(), folder=tmp_path, jobs=4)
    assert result.run.trace.n_steps == 4
    assert (tmp_path / "trace").read_text() == "mine"


def test_invalid_start_arguments_are_rejected(error_line):
    strategy = ag.Flower("pure", 2)
    assert repr(strategy) == "Flower('pure', 2, stepsize=1)"
    assert "ArrayRecord(model.state_dict())" in error_line(
        lambda: strategy.start(FakeGrid(), START)
    )
    assert "Grid passed to the ServerApp's main" in error_line(
        lambda: strategy.start(None, make_record(**START), jobs=1)
    )
    assert "train_config must map names to numbers" in error_line(
        lambda: run_flower(FakeGrid(), jobs=1, train_config={"lr": None})
    )
    assert "train_config must be a mapping" in error_line(
        lambda: run_flower(FakeGrid(), jobs=1, train_config="lr")
    )


def test_bad_folder_fails_before_waiting_for_nodes(tmp_path, error_line):
    (tmp_path / "file").write_text("mine")
    start = lambda **options: run_flower(FakeGrid(), wait_timeout=60, jobs=1, **options)  # noqa: E731
    assert "cannot write run" in error_line(lambda: start(folder=tmp_path / "file"))
    assert "contains no ag.Flower run" in error_line(
        lambda: start(folder=tmp_path / "none", resume=True)
    )


@pytest.mark.parametrize("recipe", ["fedbuff:size=2", "fadas:size=2", "dc-asgd", "ringleader"])
def test_server_side_parts_run_and_replay(recipe, tmp_path):
    run = run_flower(federation(), recipe, folder=tmp_path, jobs=8, stepsize=0.5).run
    replayed = ag.replay(run.trace, ag.problems.Remote.of_run(tmp_path), 0.5)
    assert run.trace.n_steps > 1
    assert np.array_equal(replayed.models[:, 0], run.model)


def test_guide_recipes_are_accepted():
    page = (Path(__file__).parents[3] / "docs/guide/federated.md").read_text("utf-8")
    recipes = re.findall(r'ag\.Flower\("([^"]+)"', page)
    assert len(recipes) > 4
    for recipe in recipes:
        ag.Flower(recipe, 10, 0.5)


def test_guide_app_prints_what_the_guide_shows(tmp_path, capsys):
    page = Path(__file__).parents[3] / "docs/guide/federated.md"
    server, client = (runpy.run_path(str(APP / f"{n}_app.py")) for n in ("server", "client"))

    def train(index, message):
        context = SimpleNamespace(node_config={"partition-id": index, "num-partitions": 3})
        return client["train"](message, context).content

    grid = FakeGrid()
    for index in range(3):
        grid.add(partial(train, index), index)
    run_config = {"seconds": 3, "folder": str(tmp_path / "run")}
    server["main"](grid, SimpleNamespace(run_config=run_config))
    check_output(find_block(page, "flwr run"), capsys.readouterr().out)


def test_threads_end_with_run():
    before, during = set(threading.enumerate()), set()

    def get_new_threads():
        names = [thread.name for thread in set(threading.enumerate()) - before]
        return {name for name in names if name.startswith("asgrad-")}

    run_flower(federation(2), n=2, jobs=4, on_step=lambda *_: during.update(get_new_threads()))
    assert "asgrad-transport" in during
    wait_until(lambda: not get_new_threads())


@pytest.mark.parametrize("other", [{"weighted_by_key": None}, {"jobs_per_node": 2}])
def test_resume_requires_same_weighting(other, tmp_path, error_line):
    run_flower(federation(2), n=2, folder=tmp_path, jobs=4)
    text = error_line(
        lambda: run_flower(federation(2), n=2, nodes=other, folder=tmp_path, jobs=8, resume=True)
    )
    assert f"must have the same {next(iter(other))}" in text


def test_test_loss_is_separate_and_stale_loss_is_hidden(tmp_path):
    losses = MetricRecord({"train_loss": 1.0, "test_loss": 2.0})
    run = run_flower(federation(), folder=tmp_path, jobs=4, evaluate_fn=lambda *_: losses).run
    assert (run.loss[-1], run.test_loss[-1]) == (1.0, 2.0)
    assert "loss 1" in repr(run)
    assert "loss" not in repr(run_flower(federation(), folder=tmp_path, jobs=8, resume=True).run)


@pytest.mark.parametrize(
    ("recipe", "n_warnings"), [("sync", 0), ("sync+sgd:weight_decay=0.01", 1), ("sync+clip", 1)]
)
def test_frozen_integer_arrays_warn(recipe, n_warnings, monkeypatch):
    logged = []
    monkeypatch.setattr(
        asgrad.serving.flower.results.LOG, "warning", lambda *arguments: logged.append(arguments)
    )
    start = make_record(w=np.ones(2), position_ids=np.arange(3))
    ag.Flower(recipe, 1).start(federation(1), start, jobs=1)
    assert [arguments[1] for arguments in logged] == ["position_ids"] * n_warnings


def test_canceled_jobs_do_not_queue_at_node():
    """One node is blocked in its first job for 30 arrivals."""
    arrived, grid, started, waiting = [], federation(2), threading.Event(), []

    def is_released():
        started.set()
        return len(arrived) >= 30

    slow = grid.nodes[grid.add(make_app(2, first=is_released), 2)]

    def note(job):
        arrived.append(job.worker)
        waiting.append(slow.inbox.qsize() if started.is_set() else 0)  # else its first job waits

    run_flower(grid, "rennala:batch=2,stop_stale=true", jobs=90, on_arrival=note)
    assert max(waiting[:30]) == 0
    assert count_jobs(slow) > 1


def test_rejected_reply_does_not_change_weights():
    """Two clients pull toward 0 and 1. A third returns NaN with a large example count."""
    grid = federation(2, rate=0.5)
    grid.add(make_app(2, rate=np.nan, n_examples=10_000), 2)
    run = run_flower(grid, stepsize=0.3, jobs=60).run
    assert run.n_nonfinite > 0
    assert np.abs(run.model - 0.5).max() < 0.4


def test_short_grid_outage_loses_no_jobs():
    grid = federation(10)

    def breaks(job):
        if job.row == 7:
            grid.broken = ConnectionError("no route to the SuperLink")
            threading.Timer(0.5, setattr, (grid, "broken", None)).start()

    run = run_flower(grid, n=10, jobs=40, on_arrival=breaks).run
    assert (run.status, run.failures) == (StopReason.JOBS, [])


@pytest.mark.parametrize(("later", "status"), [(None, "jobs"), ({}, "jobs"), (np.nan, "diverged")])
def test_evaluation_without_loss_is_not_divergence(later, status):

    def evaluate(step, arrays):
        value = 1.0 if step == 0 else later
        return MetricRecord({"loss": value}) if isinstance(value, float) else value

    run = run_flower(federation(), jobs=30, evaluate_fn=evaluate, evaluate_every=0.01).run
    assert run.status == status
    assert run.loss[0] == 1


@pytest.mark.parametrize("method", ["ringleader", "malenia"])
def test_run_ending_before_slowest_reply_raises(method, error_line):
    grid, over = federation(2), threading.Event()
    grid.add(make_app(2, first=over.is_set), 2)
    text = error_line(lambda: run_flower(grid, method, num_rounds=2))
    over.set()
    assert "before its first step because worker 2 had not replied" in text


def test_ringleader_error_names_client_with_wrong_shapes(error_line):
    grid = federation(2)
    grid.add(lambda message: make_reply(make_record(w=np.zeros(9)), **{"num-examples": 1}), 2)
    text = error_line(lambda: run_flower(grid, "ringleader", jobs=40))
    assert "no step was taken, because the method waits for worker 2" in text


def test_guide_mod_reports_train_time():
    namespace, inner = runpy.run_path(str(APP / "client_app.py")), []

    def app(message, context):
        began = time.perf_counter()
        reply = Message(make_app(0)(message), reply_to=message)
        inner.append(time.perf_counter() - began)
        return reply

    def node(message):
        time.sleep(0.3)
        return namespace["timed"](message, None, app).content

    grid = FakeGrid()
    grid.add(node, 0)
    jobs = run_flower(grid, n=1, jobs=1).run.trace.jobs
    assert inner[0] <= jobs.finish_time[0] - jobs.start_time[0] + 1e-6 < inner[0] + 0.2


@pytest.mark.parametrize(
    ("metrics", "loss", "accuracy"),
    [
        ({"top5_acc": 0.9, "accuracy": 0.6, "loss": 1.0}, 1.0, 0.6),
        ({"top-5-acc": 0.9, "top1_accuracy": 0.6, "kl_loss": 3.0, "eval_loss": 1.0}, 1.0, 0.6),
        ({"train_acc": 0.9, "val/Accuracy": 0.6, "test-loss": 1.0}, 1.0, 0.6),
        ({"top10_accuracy": 0.9, "test_loss": 2.0, "train_loss": 1.0}, 1.0, None),
        ({"balanced_acc": 0.6, "f1": 0.9}, None, 0.6),
    ],
)
def test_standard_metrics_prefer_plain_names(metrics, loss, accuracy):
    chosen = asgrad.serving.flower.results._extract_standard_metrics(metrics)
    assert (chosen.get("loss"), chosen.get("accuracy")) == (loss, accuracy)


def make_weighted_grid(empty_value: float) -> FakeGrid:
    """Return clients that return 1, 2 and `empty_value`, with 10, 30 and 0 examples."""

    def app(value, n_examples, message):
        arrays = {n: np.full(a.shape, value) for n, a in message.content["arrays"].items()}
        return make_reply(make_record(**arrays), **{"num-examples": n_examples, "loss": value})

    grid = FakeGrid()
    for worker, (value, n_examples) in enumerate([(1.0, 10), (2.0, 30), (empty_value, 0)]):
        node = grid.add(partial(app, value, n_examples), worker)
        grid.nodes[node].query_metrics = MetricRecord({"num-examples": n_examples})
    return grid


@pytest.mark.parametrize("empty_value", [5.0, np.nan])
def test_client_without_examples_has_weight_zero(empty_value):
    result = run_flower(make_weighted_grid(empty_value), "sync", steps=1, evaluate_config={})
    fedavg = (10 * 1 + 30 * 2) / 40
    np.testing.assert_allclose(result.run.model, fedavg)
    assert result.evaluate_metrics_clientapp[1]["loss"] == fedavg
    assert not result.run.failures


@pytest.mark.parametrize("method", ["ace", "ringleader", "sync+clip:threshold=5"])
def test_client_without_examples_does_not_stall(method, tmp_path):
    grid = make_weighted_grid(5.0)
    run = run_flower(grid, method, stepsize=0.1, steps=4, folder=tmp_path).run
    assert (run.trace.n_steps, run.n_nonfinite, len(run.failures)) == (4, 0, 0)
    replayed = ag.replay(run.trace, ag.problems.Remote.of_run(tmp_path), 0.1)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


@pytest.mark.parametrize("code", [0, 1, 8])
def test_node_that_crashes_at_query_is_asked_again(code, monkeypatch):
    monkeypatch.setattr(transport, "_NODE_POLL_INTERVAL", 0.02)
    grid = federation(2)
    push, crashes = grid.push_messages, [code]

    def crash_once(messages):
        if not crashes:
            return push(messages)
        (message,) = messages
        message.metadata.__dict__["_message_id"] = "first"
        grid.replies["first"] = Message(Error(crashes.pop(), "crashed"), reply_to=message)
        grid.sent["first"] = message
        return ["first"]

    grid.push_messages = crash_once
    run_flower(grid, "sync", n=2, wait_timeout=30.0, steps=2)
    assert all(count_jobs(node) >= 2 for node in grid.nodes.values())


def test_infinite_buffers_survive_training_and_resuming(tmp_path):
    """A causal mask is constant, and the bounds of a quantization observer start at infinity."""
    mask = np.triu(np.full((3, 3), -np.inf), 1)

    def app(message):
        arrays = {name: array.numpy() for name, array in message.content["arrays"].items()}
        arrays |= {"w": arrays["w"] + 1, "bounds": np.array([2.0, -np.inf])}
        return make_reply(make_record(**arrays), **{"num-examples": 1})

    start = make_record(w=np.zeros(2), mask=mask, bounds=[np.inf, -np.inf])
    for steps in (2, 4):
        grid = FakeGrid()
        grid.add(app, 0)
        result = ag.Flower("sync", 1).start(
            grid, start, steps=steps, folder=tmp_path, resume=steps == 4
        )
        assert result.arrays["w"].numpy().tolist() == [steps, steps]
        assert result.arrays["bounds"].numpy().tolist() == [2.0, -np.inf]
        np.testing.assert_array_equal(result.arrays["mask"].numpy(), mask)
    replayed = ag.replay(result.run.trace, ag.problems.Remote.of_run(tmp_path), 1.0)
    assert replayed.models[:, 0].tolist() == [4, 4]
