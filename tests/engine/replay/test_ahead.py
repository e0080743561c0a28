"""What another process compiles is there afterwards, and nobody compiles it again."""

from __future__ import annotations

import subprocess
import sys

import asgrad as ag
from asgrad.engine.replay import precompile as ahead
from asgrad.kernels.cache import is_cached
from asgrad.problems.linear import gradient


def test_another_process_compiles_the_numerics_of_a_linear_model(monkeypatch):
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1)
    start, begun = subprocess.Popen, []

    def begin(command, **options):
        begun.append(start(command, **options))
        assert begun[-1].wait(300) == 0
        return begun[-1]

    monkeypatch.setattr(ahead.subprocess, "Popen", begin)
    monkeypatch.setattr(ahead, "cpu_count", lambda: 2)
    monkeypatch.setattr(ahead, "is_cached", lambda function: False)
    with ahead.compile_in_background(problem) as is_beside:
        assert is_beside
    assert begun[0].args[0] == sys.executable
    assert is_cached(gradient)
    monkeypatch.setattr(ahead, "is_cached", is_cached)
    with ahead.compile_in_background(problem) as is_beside:
        assert not is_beside
    assert len(begun) == 1
