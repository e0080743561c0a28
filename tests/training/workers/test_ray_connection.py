"""Connecting to Ray. A local instance contacts nothing outside the machine and leaves no token."""

from __future__ import annotations

import importlib
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from asgrad.training.workers.ray.connection import connect, local_only

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import FakeRay
from loopback import run_isolated

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("Ray")]

TRAIN = """
import os
import asgrad as ag

problem = ag.problems.Quadratic([1.0, 2.0], n_workers=1)
run = ag.train(problem, "pure", 0.01, workers=ag.Ray(wait_timeout=200), steps=5)
assert run.status == "steps", run
assert not [name for name in os.environ if name.startswith("RAY_AUTH")]
"""
FAILED_START = """
import ray
import psutil
from asgrad import AsgradError
from asgrad.training.workers.ray.connection import connect

def fail(*arguments, **options):
    started.extend(psutil.Process().children())
    raise TimeoutError("too slow")

started = []
{} = fail
try:
    connect(ray, "local", 1)
except AsgradError as error:
    assert "too slow" in str(error), error
assert started
assert not psutil.wait_procs(started, timeout=20)[1]
assert not ray.is_initialized()
"""
OPEN_CLUSTER = """
import os
import pytest
import asgrad as ag
from asgrad.serving.server.launcher import open_local_ray

os.environ["RAY_AUTH_MODE"] = "disabled"
with open_local_ray():
    with pytest.raises(ag.AsgradError, match="no worker joined"):
        ag.serve({out!r}, idle_timeout=0.1)
    del os.environ["RAY_AUTH_MODE"]
    with pytest.raises(ag.AsgradError, match="requires no token.*RAY_AUTH_MODE=disabled"):
        ag.serve({out!r}, idle_timeout=0.1)
"""
START_SCRIPT = """
import contextlib, subprocess, sys

with contextlib.suppress(PermissionError):
    subprocess.run([sys.executable, "-c", "pass", "dashboard.py"])
"""


def test_local_ray_starts_no_dashboard_and_leaves_no_token(tmp_path, monkeypatch):
    """Uses a long TMPDIR. Also fails if the private hooks are gone, as Ray is then not started."""
    pytest.importorskip("ray")
    home, scratch = tmp_path / "home", tmp_path / ("slurm" * 12)
    for name, folder in (("HOME", home), ("TMPDIR", scratch)):
        folder.mkdir()
        monkeypatch.setenv(name, str(folder))
    for name in ("RAY_TMPDIR", "RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    assert not run_isolated(TRAIN, tmp_path)
    assert not (home / ".ray" / "auth_token").exists()
    assert list(scratch.glob("ray/session_2*/logs/raylet.out"))


@pytest.mark.slow
@pytest.mark.parametrize("step", ["node.Node.start_ray_processes", "worker.connect"])
def test_failed_start_leaves_no_process(step, tmp_path):
    pytest.importorskip("ray")
    assert not run_isolated(FAILED_START.format(f"ray._private.{step}"), tmp_path)


@pytest.mark.slow
def test_serve_refuses_a_cluster_without_a_token_unless_allowed(tmp_path):
    pytest.importorskip("ray")
    assert not run_isolated(OPEN_CLUSTER.format(out=str(tmp_path / "run")), tmp_path)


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
def test_ray_is_not_started_without_a_hook(hook, error_line):
    fake = FakeRay()
    private = fake._private
    delattr(private.node.Node if hook == "start_api_server" else private.ray_constants, hook)
    assert hook in error_line(lambda: connect(fake, None, 1))
    assert not fake.is_initialized()


@pytest.mark.parametrize(
    ("variable", "address", "expected"),
    [
        ("auto", None, "auto"),
        ("auto", "local", "local"),
        ("local", "auto", "auto"),
        ("", None, "local"),
    ],
)
def test_address_defaults_to_environment(variable, address, expected, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", variable)
    fake = FakeRay()
    connect(fake, address, 1).close()
    assert fake.init_options["address"] == expected
    assert ("num_cpus" in fake.init_options) == (expected == "local")


@pytest.mark.skipif(sys.platform == "win32", reason="Ray uses no Unix sockets on Windows")
@pytest.mark.parametrize("variable", ["TMPDIR", "RAY_TMPDIR"])
def test_long_temporary_directory_gets_short_link(variable, tmp_path, monkeypatch, error_line):
    monkeypatch.delenv("RAY_TMPDIR", raising=False)
    monkeypatch.setenv(variable, str(scratch := tmp_path / ("é" * 30)))
    fake = FakeRay()
    connection = connect(fake, "local", 1)
    link = Path(fake.init_options["_temp_dir"])
    target = link.resolve()
    connection.close()
    assert (len(str(link)) < 35, target) == (True, scratch.resolve() / "ray")
    assert (link.parent.exists(), target.exists()) == (False, True)
    monkeypatch.setattr("asgrad.training.workers.ray.connection._SHORT_DIRECTORIES", ())
    assert "Set RAY_TMPDIR" in error_line(lambda: connect(fake, "local", 1))


def test_token_of_address_auto_is_checked_before_ray_init(error_line):
    """Ray 2.61 has this function, but no longer the one that turns tokens on."""

    def ensure(create_token_if_missing):
        raise RuntimeError("InvalidAuthToken")

    fake, setup = FakeRay(), SimpleNamespace(ensure_token_if_auth_enabled=ensure)
    fake._private.authentication = SimpleNamespace(authentication_token_setup=setup)
    fake._private.services = SimpleNamespace(canonicalize_bootstrap_address=str)
    assert "RAY_AUTH_MODE=disabled" in error_line(lambda: connect(fake, "auto", 1))
    assert not fake.is_initialized()


@pytest.mark.parametrize("token", [None, "chosen by the user"])
def test_local_token_is_not_left_in_environment(token, monkeypatch):
    for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    if token:
        monkeypatch.setenv("RAY_AUTH_TOKEN", token)
    with local_only(FakeRay()):
        assert os.environ["RAY_AUTH_MODE"] == "token"
        inside = os.environ["RAY_AUTH_TOKEN"]
    assert inside == token if token else len(inside) == 64
    assert (os.environ.get("RAY_AUTH_TOKEN"), os.environ.get("RAY_AUTH_MODE")) == (token, None)


def test_imported_user_modules_are_uploaded(tmp_path, monkeypatch):
    monkeypatch.setenv("ASGRAD_SEND_MODULES", "0")
    folder = tmp_path.resolve()
    names = ["my_data_package", "my_model", "my_package"]
    for name in ("my_data_package/__init__", "my_model", "my_package/__init__", "not_imported"):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / f"{name}.py").touch()
    with open(folder / "my_data_package" / "data", "wb") as file:
        file.truncate(60_000_000)
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    fake = FakeRay()
    try:
        for name in names:
            importlib.import_module(name)
        connect(fake, "auto", 1).close()
    finally:
        for name in names:
            sys.modules.pop(name, None)
    expected = [str(folder / "my_model.py"), str(folder / "my_package")]
    assert fake.init_options["runtime_env"] == {"py_modules": expected}
