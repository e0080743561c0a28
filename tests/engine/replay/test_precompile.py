"""Background compilation of the replay kernels."""

from __future__ import annotations

import subprocess
import sys
from contextlib import nullcontext

import pytest

import asgrad as ag
from asgrad.engine.replay import precompile
from asgrad.kernels.cache import is_cached
from asgrad.problems.linear import gradient


@pytest.mark.parametrize("n_cpus", [2, 3])
def test_subprocess_fills_the_kernel_cache(monkeypatch, n_cpus):
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1)
    start, processes = subprocess.Popen, []

    def begin(command, **options):
        processes.append(start(command, **options))
        assert processes[-1].wait(300) == 0
        return processes[-1]

    monkeypatch.setattr(precompile.subprocess, "Popen", begin)
    monkeypatch.setattr(precompile, "cpu_count", lambda: n_cpus)
    monkeypatch.setattr(precompile, "is_cached", lambda function: False)
    with precompile.compile_in_background(problem) as in_background:
        assert in_background
    assert processes[0].args[0] == sys.executable
    assert is_cached(gradient)
    monkeypatch.setattr(precompile, "is_cached", is_cached)
    with precompile.compile_in_background(problem) as in_background:
        assert not in_background
    assert len(processes) == 1


@pytest.mark.parametrize(
    ("n_cpus", "is_busy", "target"), [(2, True, "linear"), (2, False, "split"), (3, True, "split")]
)
def test_work_is_split_only_if_two_cores_are_free(monkeypatch, n_cpus, is_busy, target):
    problem, targets = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1), []
    monkeypatch.setattr(precompile, "_spawn", lambda name, _: nullcontext(targets.append(name)))
    monkeypatch.setattr(precompile, "cpu_count", lambda: n_cpus)
    monkeypatch.setattr(precompile, "is_cached", lambda function: False)
    with precompile.compile_in_background(problem, is_busy=is_busy):
        assert targets == [target]
