"""Tests of `asgrad simulate`."""

from __future__ import annotations

import sys

import pytest

import asgrad as ag
from cli.helpers import asgrad, get_error


def test_saved_trace_is_replayable(tmp_path):
    path = tmp_path / "trace"
    created = asgrad("simulate", "ringmaster:max_delay=2", "--workers", "3", "--steps", "40",
                  "--times", "poisson", "--seed", "5", "--out", str(path))  # fmt: skip
    assert created.returncode == 0, created.stderr
    assert "steps 40" in created.stdout
    assert "steps 40" in asgrad("show", str(path)).stdout
    trace = ag.Trace.load(path)
    expected = ag.simulate(
        ag.methods.Ringmaster(max_delay=2), ag.times.Poisson(), n_workers=3, steps=40, seed=5
    )
    assert trace.equals(expected)
    for rule in ("constant", "koloskova:stale=drop"):
        result = asgrad("replay", str(path), "--stepsizes", "0.1,0.4", "--recipe", rule)
        assert result.returncode == 0, result.stderr
        assert result.stdout.count("finished") == 2


@pytest.mark.slow
def test_gossip_messages_are_reported():
    output = asgrad(
        "simulate", "detag:ring,weights=third", "--workers", "16", "--steps", "3"
    ).stdout
    assert "derived parameters: rounds=7, acceleration=0.521\n" in output  # λ = .9493
    assert f"exchanged {2 * 16 * 3 * 7 * 2} vectors, each the size of the model\n" in output
    output = asgrad("simulate", "choco:ring+top-k:k=2", "--workers", "4", "--steps", "3").stdout
    assert "exchanged 24 vectors, each compressed with top-k:k=2\n" in output


def test_existing_trace_is_checked_first(tmp_path, monkeypatch):
    old = ag.simulate("pure", "fixed", n_workers=2, steps=3)
    old.save(tmp_path / "trace")
    module = sys.modules["asgrad.engine.simulation.simulate"]
    with monkeypatch.context() as patched:
        patched.setattr(module, "_Simulation", None)
        output = get_error("simulate", "pure", "--steps", "5", "--out", "trace", cwd=tmp_path)
    assert "already holds a trace" in output
    assert "--overwrite" in output
    assert ag.Trace.load(tmp_path / "trace").equals(old)
    command = ["simulate", "pure", "--steps", "5", "--out", "trace", "--overwrite"]
    assert asgrad(*command, cwd=tmp_path).returncode == 0
    assert ag.Trace.load(tmp_path / "trace").n_steps == 5
