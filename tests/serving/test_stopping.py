"""Stopping and restarting a server as a batch system does, against mock workers.

Both workers always send the update (1, 1), so the model after n steps is (−n, −n).
"""

import os
import shutil
import signal
import sys
from unittest.mock import Mock

import pytest
from safetensors.numpy import load_file

import asgrad as ag
from asgrad._base.system import handle_as_ctrl_c
from asgrad.serving import messages
from asgrad.serving.server import results, serve, server, server_endpoint
from asgrad.serving.server.run_folder import read_state
from cli.helpers import get_error
from serving.test_session import TwoWorkers

pytestmark = pytest.mark.slow

needs_signals = pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM")


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def run_server(monkeypatch, folder):
    """Return a function that runs a server with resume="auto". It lists the `posted` messages."""
    monkeypatch.setattr(results, "write_served_page", lambda *_: None)

    def run_server(on_post=lambda endpoint, message: False, idle_timeout=None, **settings):
        """`on_post` sees each message to a worker, which does not answer if it returns True."""
        posted = run_server.posted = []

        class Workers(TwoWorkers):
            def post(self, worker, message):
                posted.append(message)
                if not on_post(self, message):
                    super().post(worker, message)

            def leave_final_model(self, final, architecture):
                run_server.left_behind = final

        monkeypatch.setattr(server, "ServerEndpoint", Workers)
        settings = {"stepsize": 1.0, "workers": 2, "steps": 5, "keep_payloads": 0} | settings
        options = server.UnsavedOptions(quiet=True, idle_timeout=idle_timeout)
        with server.open_server(folder, "sync", settings, "auto", options) as opened:
            return opened.run(ray=None, name="mock")

    return run_server


@pytest.fixture
def set_handler():
    """Return a function that sets a signal handler until the end of the test."""
    previous = {}
    yield lambda number, handler: previous.setdefault(number, signal.signal(number, handler))
    for number, handler in previous.items():
        signal.signal(number, handler)


def read_model(folder):
    return load_file(folder / "model.safetensors")["x"].tolist()


def list_assignments(messages_):
    return [message for message in messages_ if isinstance(message, messages.Assignment)]


def at_step(step, action):
    """Return an `on_post` that calls `action(endpoint)` instead of running the jobs of `step`."""

    def on_post(endpoint, message):
        is_due = isinstance(message, messages.Assignment) and message.step == step
        if is_due:
            action(endpoint)
        return is_due

    return on_post


def test_model_is_saved_before_the_workers_hear_of_the_end(run_server, folder):
    saved = []

    def on_post(endpoint, message):
        if isinstance(message, messages.Assignment) and message.is_final:
            saved.append((read_model(folder), read_state(folder)))

    run_server(on_post)
    assert saved == [([-5, -5], "steps")] * 2


@needs_signals
@pytest.mark.parametrize("on_ctrl_c", [signal.default_int_handler, signal.SIG_IGN])
def test_sigterm_saves_despite_further_signals(
    run_server, folder, set_handler, monkeypatch, on_ctrl_c
):
    """A shell starts background jobs with SIGINT ignored."""
    set_handler(signal.SIGINT, on_ctrl_c)
    set_handler(signal.SIGTERM, handle_as_ctrl_c)
    replace = os.replace

    def replace_under_signals(*paths, **options):
        if len(list_assignments(run_server.posted)) == 8:
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGINT):
                signal.raise_signal(number)
        replace(*paths, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", replace_under_signals)
        run = run_server(at_step(3, lambda _: signal.raise_signal(signal.SIGTERM)))
    assert (run.status, read_state(folder)) == ("interrupted", "interrupted")
    assert read_model(folder) == [-3, -3]
    assert not any(assignment.is_final for assignment in list_assignments(run_server.posted))
    assert signal.getsignal(signal.SIGINT) is on_ctrl_c

    assert run_server().status == "steps"
    assert list_assignments(run_server.posted)[0].step == 3
    assert read_model(folder) == [-5, -5]


@needs_signals
def test_program_gets_its_sigterm_after_the_save(run_server, folder, set_handler):
    set_handler(signal.SIGTERM, lambda *_: sys.exit(read_state(folder)))
    with pytest.raises(SystemExit, match="interrupted"):
        run_server(at_step(2, lambda _: signal.raise_signal(signal.SIGTERM)))
    assert read_model(folder) == [-2, -2]


def test_serve_warns_only_if_interrupted(folder, monkeypatch, set_handler, recwarn):
    interrupt = at_step(2, lambda _: signal.raise_signal(signal.SIGINT))

    class Interrupting(TwoWorkers):
        def post(self, worker, message):
            if not interrupt(self, message):
                super().post(worker, message)

    set_handler(signal.SIGINT, signal.default_int_handler)
    monkeypatch.setattr(results, "write_served_page", lambda *_: None)
    monkeypatch.setattr(serve, "import_ray", Mock())
    monkeypatch.setattr(serve, "connect", Mock())
    monkeypatch.setattr(server, "ServerEndpoint", Interrupting)
    options = {"address": "mock", "workers": 2, "steps": 5, "keep_payloads": 0, "quiet": True}
    assert ag.serve(folder, "sync", **options).status == "interrupted"
    assert str(recwarn.pop().message).startswith("serve: interrupted at step 2 of sync")

    monkeypatch.setattr(server, "ServerEndpoint", TwoWorkers)
    assert ag.serve(folder, resume=True, **options).status == "steps"
    assert not recwarn.list


def test_loss_of_ray_saves_the_model(run_server, folder, error_line):
    error = ag.AsgradError("serve: lost the connection to Ray.")
    on_post = at_step(2, lambda endpoint: endpoint.on_error(error))
    assert "Ray. Progress is saved" in error_line(lambda: run_server(on_post))
    assert read_model(folder) == [-2, -2]


def test_failed_call_to_ray_is_reported_between_steps(monkeypatch):
    class Broken:
        def __getattr__(self, name):
            raise ConnectionError("Ray is gone")

    monkeypatch.setattr(server_endpoint, "_start_mailbox", lambda *_: Broken())
    monkeypatch.setattr(server_endpoint.ServerEndpoint, "_listen", lambda self: None)
    endpoint = server_endpoint.ServerEndpoint(Broken(), "mock", "run")
    errors = []
    endpoint.on_error = errors.append
    endpoint.post("worker", messages.Eviction())
    assert endpoint.receive(60) is None
    assert "Ray is gone" in str(errors[0])


def test_finished_run_stays_as_it_is_until_a_limit_changes(run_server, folder, error_line):
    first = run_server(steps=None, samples=8)
    files = ["model.safetensors", "run.json", "status.json", "metrics.parquet"]
    written = [(folder / name).stat().st_mtime_ns for name in files]
    again = run_server(steps=None, samples=8, worker_timeout=5)
    assert [(folder / name).stat().st_mtime_ns for name in files] == written
    assert (again.status, again.result.status, again.trace.n_steps) == ("budget", "budget", 4)
    assert (again.workers, again.seconds) == (first.workers, first.seconds)
    assert all(assignment.is_final for assignment in list_assignments(run_server.posted))
    assert run_server.left_behind.model.tolist() == [-4, -4]

    assert "another folder" in error_line(lambda: run_server(stepsize=0.5))
    run_server(steps=None, samples=12)
    assert read_model(folder) == [-6, -6]


def test_run_that_its_workers_ended_does_not_continue(run_server, folder):
    def leave(endpoint):
        endpoint.inbox += [(worker, messages.Goodbye("")) for worker in ("first", "second")]

    assert run_server(at_step(2, leave), steps=None).status == "workers finished"
    assert run_server(at_step(9, leave), steps=None).status == "workers finished"
    assert read_model(folder) == [-2, -2]


def test_larger_limit_survives_a_kill_right_after_the_start(run_server, folder):
    run_server()
    with server.open_server(folder, None, {"steps": 7}, "auto", server.UnsavedOptions()):
        pass
    run_server(steps=7)
    assert read_model(folder) == [-7, -7]


@pytest.mark.parametrize("function", ["write_initial_arrays", "SERVED", "checkpoints"])
def test_restart_before_the_first_checkpoint(run_server, folder, monkeypatch, function):
    if function == "checkpoints":
        run_server(steps=0)
        shutil.rmtree(folder / "checkpoints")
    else:  # the first server dies before the initial model is written, or before the manifest
        with monkeypatch.context() as patch:
            patch.setattr(results, function, None)
            with pytest.raises((TypeError, AttributeError), match="NoneType"):
                run_server()
    assert any(folder.iterdir())
    run_server()
    assert read_model(folder) == [-5, -5]


def test_automatic_resume_keeps_the_files_of_others(run_server, folder, error_line):
    folder.mkdir()
    (folder / "config.json").write_text("mine")
    (folder / "status.json").write_text('{"state": "starting"}')
    assert "is not empty" in error_line(run_server)
    assert (folder / "config.json").read_text() == "mine"


def test_server_without_workers_stops_and_resumes(run_server, folder, monkeypatch, error_line):
    def fail(endpoint):
        endpoint.inbox += [(worker, messages.Goodbye("crash")) for worker in ("first", "second")]

    def fail_at_once(endpoint, message):
        if isinstance(message, messages.ModelRequest):
            fail(endpoint)
        return True

    monkeypatch.setattr("asgrad.serving.server.session._TICK_SECONDS", 0.0)
    assert "no worker joined" in error_line(lambda: run_server(fail_at_once, idle_timeout=0.01))
    assert not folder.exists()
    assert run_server(at_step(2, fail), idle_timeout=0.01).status == "no workers"
    assert read_model(folder) == [-2, -2]
    assert run_server(idle_timeout=60).status == "steps"
    assert read_model(folder) == [-5, -5]


@pytest.mark.parametrize("options", [[], ["--resume", "run"]])
def test_auto_resume_option_needs_a_folder(options):
    assert "requires --out" in get_error("serve", "--auto-resume", *options)
