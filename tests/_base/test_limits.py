"""Tests of the limits on workers, threads and input files."""

from __future__ import annotations

import os
import threading

import numpy as np
import pytest

import asgrad as ag
from asgrad._base import limits, system
from asgrad._base.files import read_arrays, read_json, read_table, write_arrays, write_table
from asgrad._runs.toml import read_toml
from asgrad.problems import Logistic, Quadratic, Tridiagonal
from asgrad.problems.initialization import make_x0


def write_sparse_file(path, size):
    with open(path, "ab") as file:
        file.truncate(size)
    return path


@pytest.mark.parametrize(
    "make",
    [
        lambda n: Tridiagonal(4, n_workers=n),
        lambda n: Quadratic([1.0], n_workers=n),
        lambda n: Logistic("breast-cancer", n_workers=n, split="shared"),
        lambda n: ag.Threads(n),
        lambda n: ag.Virtual("fixed", n_workers=n),
        lambda n: ag.simulate("pure", "fixed", n_workers=n, steps=1),
    ],
)
def test_too_many_workers_are_rejected(error_line, make):
    text = error_line(lambda: make(10**7 + 1))
    assert text.endswith("n_workers must be an integer <= 10000000, got 10000001.")


def test_user_problem_with_too_many_workers_is_rejected(error_line):
    problem = Tridiagonal(4)
    vars(problem)["n_workers"] = 10**9
    assert "<= 10000000" in error_line(lambda: ag.train(problem, "pure", 0.1, steps=1))
    assert "<= 10000000" in error_line(lambda: ag.compare(problem, "fixed", ["pure"], steps=1))


def test_too_many_threads_are_rejected(error_line, monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", lambda self: pytest.fail("started a thread"))
    problem = Tridiagonal(4, n_workers=10_001)
    text = error_line(lambda: ag.train(problem, "pure", 0.1, steps=1))
    assert text.startswith("train: Threads supports at most 10000 workers, got 10001;")
    text = error_line(lambda: ag.compare(problem, "fixed", ["pure"], steps=1, threads=10_001))
    assert text == "compare: threads must be an integer <= 10000, got 10001."


def test_virtual_workers_must_fit_into_memory(error_line, monkeypatch):
    problem, workers = Tridiagonal(2, n_workers=10**6), ag.Virtual("fixed")
    monkeypatch.setattr(system, "available_memory", lambda: 1e9)
    text = error_line(lambda: ag.train(problem, "pure", 0.1, steps=1, workers=workers))
    assert text.startswith("train: 1000000 virtual workers would take 4 GB of memory, 1 GB are")


def test_thread_stacks_must_fit_the_address_space(error_line, monkeypatch):
    monkeypatch.setattr(limits, "_get_stack_bytes", lambda: 8_000_000)
    monkeypatch.setattr(system, "free_address_space", lambda: 800_000_000)
    limits.check_backend_size("Threads", 100)
    limits.check_backend_size("Ray", 101)
    text = error_line(lambda: limits.check_backend_size("Threads", 101))
    assert "101 threads would take 808 MB of address space, ulimit leaves 800 MB" in text


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (MemoryError(), "out of memory;"),
        (RuntimeError("can't start new thread"), "the system cannot start another thread;"),
    ],
)
def test_exhaustion_is_explained(error_line, error, text):
    def fail(error):
        with limits.explain_exhaustion():
            raise error

    assert error_line(lambda: fail(error)).startswith(text)
    assert error_line(lambda: fail(RuntimeError("a bug")), RuntimeError) == "a bug"


def test_file_at_the_limit_is_read(error_line, tmp_path):
    path = write_sparse_file(tmp_path / "file", 3_000_000)
    assert limits.read_limited(path, 3_000_000) == bytes(3_000_000)
    assert "exceeds the limit" in error_line(lambda: limits.read_limited(path, 2_999_999), OSError)


def test_large_config_and_metadata_are_rejected(error_line, tmp_path):
    path = write_sparse_file(tmp_path / "config.toml", 50_000_001)
    text = error_line(lambda: read_toml(path))
    assert text == f"cannot read {path}: the file exceeds the limit of 50 MB."
    path = write_sparse_file(tmp_path / "run.json", 500_000_001)
    assert "exceeds the limit of 500 MB" in error_line(lambda: read_json(path), OSError)


@pytest.mark.skipif(not os.path.exists("/dev/zero"), reason="needs /dev/zero")
def test_endless_file_is_rejected(error_line):
    text = error_line(lambda: limits.read_limited("/dev/zero", 2_000_000), OSError)
    assert text == "/dev/zero: the file exceeds the limit of 2 MB"


def test_arrays_and_tables_must_fit_into_memory(error_line, tmp_path, monkeypatch):
    table, arrays = tmp_path / "metrics.parquet", tmp_path / "model.safetensors"
    write_table(table, {"step": np.zeros(10**6)})
    write_arrays(arrays, {"model": np.zeros(250_000)})
    assert table.stat().st_size < 100_000
    monkeypatch.setattr(system, "available_memory", lambda: 1.5e6)
    for read, size in ((lambda: read_table(table), 16), (lambda: read_arrays(arrays), 2)):
        text = error_line(read)
        assert "cannot be read" in text
        assert f"would take {size} MB of memory, 1.5 MB are available" in text


def test_trace_must_fit_into_memory(error_line, tmp_path, monkeypatch):
    ag.simulate("pure", "fixed", n_workers=2, steps=30_000).save(tmp_path / "trace")
    monkeypatch.setattr(system, "available_memory", lambda: 1e6)
    text = error_line(lambda: ag.Trace.load(tmp_path / "trace"))
    assert "cannot be read: jobs.parquet" in text
    assert "1 MB are available" in text


def test_x0_of_the_wrong_shape_is_not_converted(error_line):
    x0 = np.broadcast_to(np.float32(0), 10**15)
    text = error_line(lambda: make_x0("Thing", x0, 3, 0))
    assert text == f"Thing: x0 must have shape (3,), got ({10**15},)."
