"""Fault injection on a real Ray cluster: processes and nodes are killed during training."""

from __future__ import annotations

import os
import random
import signal
import sys
import threading
from contextlib import suppress

import numpy as np
import pytest

import asgrad as ag
from asgrad.trace import JobStatus
from asgrad.training import StopReason
from asgrad.training.workers.ray.connection import local_only
from support.job_accounting import Account

pytest.importorskip("ray")
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("Ray")]


@pytest.fixture
def cluster():
    """A local cluster: a head node without CPUs and two worker nodes."""
    import ray
    from ray.cluster_utils import Cluster

    fast_checks = {"health_check_initial_delay_ms": 1000, "health_check_period_ms": 1000}
    head = {"num_cpus": 0, "_system_config": fast_checks}  # a node counts as dead after 5 periods
    with local_only(ray):  # stays active, because tests add nodes
        instance = Cluster(initialize_head=True, head_node_args=head)
        instance.nodes = [instance.add_node(num_cpus=2), instance.add_node(num_cpus=2)]
        ray.init(address=instance.address, log_to_driver=False, logging_level="critical")
        yield instance
        ray.shutdown()
        instance.shutdown()


def small() -> ag.Problem:
    """Four workers on the digits."""
    return ag.problems.Softmax("digits", n_workers=4, split="label", batch=16, regularization=0.01)


def large() -> ag.Problem:
    """Gradients of 160 kB, which are returned through shared memory."""
    return ag.problems.Tridiagonal(20_000, n_workers=4, noise=0.1)


def is_alive(pid: int) -> bool:
    """Return True if a process exists and is not a zombie."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


class Killer:
    """A step callback that kills processes and nodes on a schedule and records them."""

    def __init__(self, cluster, plan: list[tuple[float, str]]):
        self.cluster, self.plan = cluster, plan
        self.account = Account(4)
        self.killed: list[int] = []
        self.steps: list[int] = []
        self.n_lost: list[int] = []
        self.last = 0.0
        self.timers: list[threading.Timer] = []
        self.back: set[int] = set()

    def on_open(self, session) -> None:
        self.session = session
        self.account.on_open(session)

    def add_node(self) -> None:
        self.cluster.nodes.append(self.cluster.add_node(num_cpus=2, wait=False))

    def on_arrival(self, job) -> None:
        """Stop the run once the plan is complete and all workers are back.

        By then the processes of the last killed node have exited. How long that takes depends on
        Ray's health checks and on the load.
        """
        self.account.on_arrival(job)
        if not self.plan and job.assign_time > self.last + 6.0:
            self.back.add(job.worker)
        if len(self.back) == 4:
            self.back.clear()  # a second signal would abort the run
            signal.raise_signal(signal.SIGINT)

    def __call__(self, step: int, now: float) -> None:
        if step % 200 == 0 and self.steps:  # check repeatedly after each fault
            self.n_lost.append(self.account.check_now())
        if not self.plan or now < self.plan[0][0]:
            return
        self.n_lost.append(self.account.check_now())
        _, what = self.plan.pop(0)
        if what == "process":
            alive = [pid for pid in self.session.pids if pid and is_alive(pid)]
            if not alive:  # all are restarting
                self.plan.insert(0, (now + 0.5, what))
                return
            pid = random.choice(alive)
            os.kill(pid, signal.SIGKILL)
            self.killed.append(pid)
        else:
            node = self.cluster.nodes.pop(random.randrange(len(self.cluster.nodes)))
            raylet = node.all_processes["raylet"][0].process.pid
            assert is_alive(raylet)
            self.cluster.remove_node(node, allow_graceful=False)
            self.killed.append(raylet)
            # Ray starts nodes only from the main thread, where the run is waiting.
            post = self.session._calls.put
            self.timers.append(threading.Timer(0.5, post, [(self.add_node, ())]))
            self.timers[-1].start()
        self.steps.append(step)
        self.last = now


def check(run: ag.TrainingResult, killer: Killer, problem: ag.Problem) -> None:
    """Check that the faults occurred, each job has one status, and the replay is exact."""
    for timer in killer.timers:
        timer.join()
    for pid in killer.killed:
        assert not is_alive(pid)
    killer.account.check(run)
    assert killer.n_lost == sorted(killer.n_lost)
    assert killer.n_lost[-1] > 0
    jobs = run.trace.jobs
    counts = {fate: int((jobs.fate == fate).sum()) for fate in JobStatus}
    assert sum(counts.values()) == run.trace.n_jobs
    assert counts[JobStatus.LOST] >= 1
    keys = set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))
    assert len(keys) == run.trace.n_jobs
    assert run.trace.n_steps > max(killer.steps)
    replayed = ag.replay(run.trace, problem, 0.05, evaluations=1)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)


def descendants(pid: int) -> set[int]:
    """Return a process ID and those of its descendants."""
    parents = {}
    for entry in os.listdir("/proc"):
        if entry.isdecimal():
            with suppress(OSError), open(f"/proc/{entry}/stat") as file:
                parents[int(entry)] = int(file.read().rsplit(")", 1)[1].split()[1])
    pids = {pid}
    while more := {child for child, parent in parents.items() if parent in pids} - pids:
        pids |= more
    return pids


def listening(pids: set[int]) -> list[str]:
    """Return the addresses on which the processes listen, in hexadecimal."""
    sockets = set()
    for pid in pids:
        with suppress(OSError):
            for entry in os.scandir(f"/proc/{pid}/fd"):
                with suppress(OSError):
                    sockets.add(os.readlink(entry.path))
    addresses = []
    for table in ("tcp", "tcp6"):
        with open(f"/proc/net/{table}") as file:
            rows = [line.split() for line in file.readlines()[1:]]
        addresses += [row[1].partition(":")[0] for row in rows
                  if row[3] == "0A" and f"socket:[{row[9]}]" in sockets]  # fmt: skip
    return addresses


@pytest.mark.skipif(sys.platform != "linux", reason="read from /proc")
def test_local_ray_listens_on_loopback_only():
    addresses = []
    ag.train(
        small(), ag.methods.Pure(), 0.05, workers=ag.Ray(wait_timeout=600.0), steps=1,
        on_step=lambda step, now: addresses.append(listening(descendants(os.getpid()))),
    )  # fmt: skip
    loopback = {"0100007F", "0000000000000000FFFF00000100007F", "00000000000000000000000001000000"}
    assert len(addresses[-1]) >= 5  # the head, the node and four workers
    assert set(addresses[-1]) <= loopback


@pytest.mark.long
def test_killed_process_and_node_are_replaced(cluster):
    killer = Killer(cluster, [(1.0, "process"), (4.0, "node")])
    run = ag.train(
        small(), "pure", 0.05, workers=ag.Ray(restarts=20, wait_timeout=600.0), until_time=120.0,
        on_open=killer.on_open, on_step=killer, on_arrival=killer.on_arrival,
    )  # fmt: skip
    assert run.status == StopReason.INTERRUPTED
    assert len(killer.killed) == 2
    check(run, killer, small())


@pytest.mark.soak
@pytest.mark.parametrize(
    "method",
    [
        ag.methods.Sync(),
        ag.methods.Random(),
        ag.methods.Ringmaster(max_delay=3),
        ag.methods.Ringleader(),
        ag.methods.Shuffled(wait=2),
    ],
    ids=lambda method: method.label,
)
def test_run_survives_random_faults(method, cluster):
    random.seed(method.label)
    plan = []
    now = 1.0
    for _ in range(6):
        what = random.choice(["process", "process", "node"])
        plan.append((now, what))
        now += random.uniform(3.0, 8.0)
    killer = Killer(cluster, plan)
    run = ag.train(
        large(), method, 0.05, workers=ag.Ray(restarts=50), until_time=now + 600,
        on_open=killer.on_open, on_step=killer, on_arrival=killer.on_arrival,
    )  # fmt: skip
    assert run.status == StopReason.INTERRUPTED
    assert plan == []
    check(run, killer, large())


@pytest.mark.soak
def test_pairwise_run_keeps_progress_after_machine_loss(cluster):
    """No evaluation saved the models. The other node has capacity for replacements."""
    raylet = cluster.nodes[-1].all_processes["raylet"][0].process.pid

    def kill(step, now):
        if step == 200:
            os.kill(raylet, signal.SIGKILL)

    run = ag.train(
        large(), "ad-psgd", 0.05, workers=ag.Ray(cpus=0.5), until_time=600.0, evaluate_every=1e6,
        on_step=kill,
    )  # fmt: skip
    assert run.status == StopReason.TOO_FEW_WORKERS
    assert run.failures[-1].startswith("Ray: models were lost, and recovered up to step ")
    assert run.trace.n_steps >= 190  # the last few steps may be incomplete
    again = ag.replay(run.trace, large(), 0.05, evaluations=1)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
