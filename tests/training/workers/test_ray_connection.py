"""A Ray instance started by asgrad contacts nothing outside the machine."""

from __future__ import annotations

import os
import sys

import pytest

from asgrad.training.workers.ray.connection import connect, local_only

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import FakeRay
from loopback import run_isolated

pytestmark = pytest.mark.xdist_group("Ray")

TRAIN = """
import asgrad as ag

problem = ag.problems.Quadratic([1.0, 2.0], n_workers=1)
run = ag.train(problem, "pure", 0.01, workers=ag.Ray(wait_timeout=200), steps=5)
assert run.status == "steps", run
"""
START_SCRIPT = """
import contextlib, subprocess, sys

with contextlib.suppress(PermissionError):
    subprocess.run([sys.executable, "-c", "pass", "dashboard.py"])
"""


def test_local_ray_starts_no_dashboard(tmp_path):
    """Also fails if the private hooks are gone, because asgrad then does not start Ray."""
    pytest.importorskip("ray")
    assert not run_isolated(TRAIN, tmp_path)


def test_isolation_detects_dashboard_start(tmp_path):
    """Uses a harmless command, and checks that Ray's script has the name that is blocked."""
    ray = pytest.importorskip("ray")
    assert os.path.isfile(os.path.join(ray.__path__[0], "dashboard", "dashboard.py"))
    assert run_isolated(START_SCRIPT, tmp_path)


def test_hooks_are_restored_after_an_error(monkeypatch):
    monkeypatch.delenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", raising=False)
    fake = FakeRay()
    node, constants = fake._private.node.Node, fake._private.ray_constants
    original, inside = node.start_api_server, []

    def start():
        with local_only(fake):
            inside.extend([node.start_api_server is original, constants.ENABLE_RAY_CLUSTER])
            raise RuntimeError("startup failed")

    with pytest.raises(RuntimeError, match="startup failed"):
        start()
    assert inside == [False, False]
    assert (node.start_api_server, constants.ENABLE_RAY_CLUSTER) == (original, True)
    assert "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER" not in os.environ


@pytest.mark.parametrize("hook", ["start_api_server", "ENABLE_RAY_CLUSTER"])
def test_ray_is_not_started_without_a_hook(hook, refused):
    fake = FakeRay()
    private = fake._private
    delattr(private.node.Node if hook == "start_api_server" else private.ray_constants, hook)
    assert hook in refused(lambda: connect(fake, None, 1))
    assert not fake.is_initialized()
