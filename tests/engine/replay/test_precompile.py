"""Background compilation of the replay kernels."""

from __future__ import annotations

import subprocess
import sys

import pytest

import asgrad as ag
from asgrad.engine.replay import precompile
from asgrad.kernels.cache import is_cached
from asgrad.problems.linear.kernels import gradient

pytestmark = pytest.mark.slow


def test_subprocess_fills_the_kernel_cache(monkeypatch):
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1)
    start, processes = subprocess.Popen, []

    def begin(command, **options):
        processes.append(start(command, **options))
        assert processes[-1].wait(300) == 0
        return processes[-1]

    monkeypatch.setattr(precompile.subprocess, "Popen", begin)
    monkeypatch.setattr(precompile, "cpu_count", lambda: 2)
    monkeypatch.setattr(precompile, "is_cached", lambda function: False)
    with precompile.compile_in_background(problem) as in_background:
        assert in_background
    assert processes[0].args[0] == sys.executable
    assert is_cached(gradient)
    monkeypatch.setattr(precompile, "is_cached", is_cached)
    with precompile.compile_in_background(problem) as in_background:
        assert not in_background
    assert len(processes) == 2


def test_failure_to_start_a_process_is_not_an_error(monkeypatch):
    def fail(*arguments, **options):
        raise OSError("no more processes")

    monkeypatch.setattr(precompile.subprocess, "Popen", fail)
    monkeypatch.setattr(precompile, "cpu_count", lambda: 2)
    monkeypatch.setattr(precompile, "is_cached", lambda function: False)
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1)
    with precompile.compile_in_background(problem) as in_background:
        assert not in_background
