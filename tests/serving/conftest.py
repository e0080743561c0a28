"""A local Ray for the whole module, and servers and workers that run in threads."""

import importlib
import os
import subprocess
import threading
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

import asgrad as ag
from asgrad.serving.server.launcher import open_local_ray
from serving import in_process
from support.waiting import wait_for


@pytest.fixture(scope="module")
def cluster():
    """Start Ray, and return the environment of a process that joins it."""
    with open_local_ray() as (_, variables):
        yield {**os.environ, **variables, "OMP_NUM_THREADS": "1"}


@pytest.fixture
def real_ray(cluster, monkeypatch, tmp_path):
    """Return that environment with a server name of this test's own."""
    monkeypatch.setenv("ASGRAD_NAME", tmp_path.name)
    return {**cluster, "ASGRAD_NAME": tmp_path.name}


class PatientFuture(Future):
    """A future whose timeouts exclude compilation."""

    def exception(self, timeout=None):
        return wait_for(super().exception, timeout) if timeout else super().exception(timeout)

    def result(self, timeout=None):
        self.exception(timeout)
        return super().result()


def submit(function, *arguments, **options):
    """Run in a thread that, unlike a pool's, does not keep the process alive after a failure."""

    def run():
        try:
            future.set_result(function(*arguments, **options))
        except BaseException as error:
            future.set_exception(error)

    future = PatientFuture()
    threading.Thread(target=run, daemon=True).start()
    return future


@pytest.fixture
def threads():
    return SimpleNamespace(submit=submit)


@pytest.fixture
def serve(monkeypatch, threads, tmp_path):
    """Return a function that starts a server without Ray; see `in_process.start`."""
    return partial(in_process.start, monkeypatch, threads, tmp_path / "run")


@pytest.fixture
def virtual(monkeypatch):
    """Return the module that runs a server and its workers in virtual time.

    Use it wherever the result depends on how long steps take or on who arrives first.
    """
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return importlib.import_module("bench.own_loop.threads")


@pytest.fixture
def serve_loops(virtual, tmp_path):
    """Return a function that serves a list of loops in virtual time, and returns the run."""
    costs = virtual.Costs(latency=0.0005)
    return partial(virtual.serve_threads, tmp_path / "run", costs=costs, stepsize=1.0)


@pytest.fixture
def start_server(real_ray, threads, tmp_path):
    """Return a function that starts `ag.serve` and returns its future."""

    def start_server(*arguments, until_time=120, **options):
        return threads.submit(
            ag.serve, tmp_path / "run", *arguments, until_time=until_time, **options
        )

    return start_server


@pytest.fixture
def start(real_ray):
    """Return a function that starts a process, which is killed after the test."""
    processes = []

    def start(*command, variables=None, **options):
        environment = real_ray | (variables or {})
        processes.append(subprocess.Popen(list(map(str, command)), env=environment, **options))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.communicate()
