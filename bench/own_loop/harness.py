"""Runs trials on four long-lived worker processes, and measures their loss and time."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import tempfile
import threading
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

import asgrad as ag
from asgrad.serving.server.launcher import open_local_ray
from bench.own_loop.systems import Job, run_worker
from bench.own_loop.trial import SLOWDOWNS, Result, Trial
from bench.own_loop.virtual import count_rounds

CLIENT_PORT = 10001


def start_client_server(ray: Any) -> str:
    """Let the local Ray accept ray:// connections, as `ray start --head` does; return the URL."""
    node = ray._private.worker._global_node
    node._ray_params.ray_client_server_port = CLIENT_PORT
    node.start_ray_client_server()
    return f"ray://127.0.0.1:{CLIENT_PORT}"


@contextmanager
def limit_link(megabits: int, port: int | None) -> Iterator[None]:
    """Send loopback traffic, or only that of `port`, through one queue of this bandwidth."""

    def tc(command: str) -> None:
        subprocess.run(["tc", *command.split()], check=True, capture_output=True)

    if not megabits:
        yield
        return
    tc(f"qdisc add dev lo root handle 1: htb default {0 if port else 1}")
    try:
        tc(f"class add dev lo parent 1: classid 1:1 htb rate {megabits}mbit")
        for end in ("sport", "dport") if port else ():
            match = f"protocol ip u32 match ip {end} {port} 0xffff"
            tc(f"filter add dev lo parent 1: {match} flowid 1:1")
        yield
    finally:
        tc("qdisc del dev lo root")


@contextmanager
def _mute_stderr() -> Iterator[None]:
    """Discard the log of torchft's native code, which has several lines per round."""
    saved = os.dup(2)
    with open(os.devnull, "w") as null:
        os.dup2(null.fileno(), 2)
    try:
        yield
    finally:
        os.dup2(saved, 2)
        os.close(saved)


def _work(rank: int, pipe: Any, barrier: Any, variables: dict[str, str]) -> None:
    """Run the jobs that arrive through `pipe`."""
    os.environ.update(variables, GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    while job := pipe.recv():
        try:
            with _mute_stderr():
                pipe.send(run_worker(rank, job, barrier))
        except Exception:
            barrier.abort()
            pipe.send(traceback.format_exc())


class Harness:
    """Four worker processes, and a local Ray for asgrad. Use it inside a network namespace.

    Parameters
    ----------
    remote : bool
        Whether asgrad's workers connect through ray://. Otherwise they would exchange models in
        shared memory, which a limit on the link does not affect.
    has_ray : bool
        Whether to start Ray. Only asgrad needs it.
    """

    def __init__(self, remote: bool, has_ray: bool = True):
        torch.set_num_threads(1)
        self._cleanup, self._n_trials, self._warm = ExitStack(), 0, set()
        self._folder = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()))
        self._address = ""
        variables: dict[str, str] = {}
        if has_ray:
            ray, variables = self._cleanup.enter_context(open_local_ray())
            os.environ.update(variables)  # the client server needs the token too
            self._address = start_client_server(ray) if remote else variables["RAY_ADDRESS"]
        context = multiprocessing.get_context("spawn")
        self._barrier, self._pipes = context.Barrier(len(SLOWDOWNS) + 1), []
        for rank in range(len(SLOWDOWNS)):
            ours, theirs = context.Pipe()
            process = context.Process(target=_work, args=(rank, theirs, self._barrier, variables))
            process.start()
            self._cleanup.callback(process.kill)
            self._pipes.append(ours)
        self._cleanup.callback(lambda: [os.environ.pop(name) for name in variables])

    def close(self) -> None:
        """Stop the workers and Ray."""
        self._cleanup.close()

    def measure(self, trial: Trial) -> Result:
        """Run a trial. Its time and loss are those of worker 0."""
        if trial.system not in self._warm:  # imports, compilation and connecting are not timed
            self._warm.add(trial.system)
            self.measure(replace(trial, seconds=2.0, megabits=0, local_steps=4))
        self._n_trials += 1
        name, is_asgrad, served = f"trial-{self._n_trials}", trial.system == "asgrad", []
        addresses = {"name": name, "ray": self._address, "store": f"file://{self._folder}/{name}"}

        def serve() -> None:
            try:
                out = self._folder / f"{name}-run"
                options = {"until_time": trial.seconds, "own_data": trial.own_data}
                served.append(ag.serve(out, name=name, quiet=True, **options))
            except Exception:
                self._barrier.abort()
                raise

        with ExitStack() as servers:
            if trial.system == "torchft":
                from torchft._torchft import LighthouseServer

                servers.enter_context(_mute_stderr())
                lighthouse = LighthouseServer("127.0.0.1:0", len(SLOWDOWNS), quorum_tick_ms=10)
                servers.callback(lighthouse.shutdown)
                addresses["lighthouse"] = f"http://127.0.0.1:{lighthouse.address().split(':')[-1]}"
            if is_asgrad:
                server = threading.Thread(target=serve, daemon=True)
                server.start()
            for pipe in self._pipes:
                pipe.send(Job(trial, 0 if is_asgrad else count_rounds(trial), addresses))
            try:
                self._barrier.wait()
                self._barrier.wait()
                with limit_link(trial.megabits, CLIENT_PORT if is_asgrad else None):
                    self._barrier.wait()
                    self._barrier.wait(3 * trial.seconds + 60)
            except threading.BrokenBarrierError:
                errors = [pipe.recv() for pipe in self._pipes if pipe.poll(2)]
                raise RuntimeError("\n".join(map(str, [f"{trial} failed.", *errors]))) from None
            results = [pipe.recv() for pipe in self._pipes]
        result = {
            key: results[0][key] for key in results[0].keys() & {"loss", "accuracy", "seconds"}
        }
        possible = trial.capacity * result["seconds"] / trial.step_seconds
        result["share"] = sum(other["batches"] for other in results) / possible
        result["overruns"] = sum(other["overruns"] for other in results)
        if is_asgrad:
            server.join()
            result["rounds"] = served[0].trace.n_steps
            result["received"] = sum(worker.steps for worker in served[0].workers) / possible
            result["adapted"] = served[0].workers[0].n_adapted
            result["corrected"] = any(worker.own_data_rule for worker in served[0].workers)
        return result
