"""Checkpoints: an interrupted run resumes and replays bit for bit."""

from __future__ import annotations

import json
import shutil
import threading
import time

import numpy as np
import pytest

import asgrad as ag
from asgrad.trace import JobStatus
from asgrad.trace.format_versions import Format
from asgrad.training import CheckpointWarning, StopReason
from asgrad.training.checkpoint import list_checkpoints, load_newest
from support.server_methods import SERVER_METHODS

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")

METHODS = [cls() for cls in SERVER_METHODS.values()] + [
    ag.methods.Shuffled(wait=2),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=5, stop_stale=True),
]


class Alternating(ag.Method):
    """A stateful, randomized Python method that drops every third gradient."""

    any_worker = True

    def start(self, server):
        self.seen = 0
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        self.seen += 1
        if self.seen % 3:
            server.apply()
            server.take_step()
        else:
            server.drop()
        server.assign(int(server.rng.integers(server.n_workers)))


def quadratic(n_workers: int = 3) -> ag.Problem:
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 12), n_workers=n_workers, heterogeneity=1.0, noise=0.1
    )


class Stop(Exception):
    """Simulates a crash."""


def train_until_crash(folder, method, at_step: int, **options) -> None:
    """Train with frequent checkpoints, and crash at `at_step`."""

    def die(step: int, now: float) -> None:
        time.sleep(0.002)  # a checkpoint takes about as long as this
        if step == at_step:
            raise Stop

    with pytest.raises(Stop):
        ag.train(
            quadratic(), method, 0.05, steps=10**6, on_step=die,
            checkpoints=ag.Checkpoints(folder, steps=3, keep=3), **options,
        )  # fmt: skip


@pytest.mark.parametrize("method", [*METHODS, Alternating()], ids=lambda m: m.label)
def test_resumed_run_replays_bit_for_bit(method, tmp_path):
    recipe = ag.Recipe(
        method, stepsize=ag.stepsizes.Mishchenko(), optimizer=ag.optimizers.HeavyBall(0.5)
    )
    train_until_crash(tmp_path, recipe, 25, seed=5)
    options = {"seed": 5, "checkpoints": ag.Checkpoints(tmp_path), "resume": True}
    first = ag.train(quadratic(), recipe, 0.05, steps=40, **options)
    assert first.status == StopReason.STEPS
    run = ag.train(quadratic(), recipe, 0.05, steps=60, **options)
    assert run.trace.n_steps == 60
    assert run.trace.header.end_time > first.trace.header.end_time
    jobs = run.trace.jobs
    keys = set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))
    assert len(keys) == run.trace.n_jobs
    again = ag.replay(run.trace, quadratic(), 0.05)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    # The earlier part of the trace is unchanged.
    early = first.trace.jobs
    settled = np.flatnonzero(early.fate == JobStatus.APPLIED)
    for name in ("worker", "draw", "read_step", "arrival_time", "start_time"):
        np.testing.assert_array_equal(getattr(jobs, name)[settled], getattr(early, name)[settled])
    assert (np.diff(run.trace.step_times) >= 0).all()
    run.trace.save(tmp_path / "trace")
    assert ag.Trace.load(tmp_path / "trace").equals(run.trace)


@pytest.mark.parametrize(
    "parts",
    [
        "delay-compensation:strength=2.0,decay=0.9",
        "nesterov",
        "adam",
        "clip+amsgrad:max_delay=1",
    ],
)
def test_optimizer_and_correction_state_is_restored(parts, tmp_path):
    recipe = f"pure+{parts}"
    train_until_crash(tmp_path, recipe, 25)
    again = {"checkpoints": ag.Checkpoints(tmp_path), "resume": True}
    run = ag.train(quadratic(), recipe, 0.05, steps=50, **again)
    replayed = ag.replay(run.trace, quadratic(), 0.05)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    with pytest.raises(ag.AsgradError, match="was written by a run with recipe = "):
        ag.train(quadratic(), "pure", 0.05, steps=60, **again)


def test_resumed_single_worker_matches_uninterrupted_run(tmp_path):
    problem = quadratic(1)
    uninterrupted = ag.train(problem, ag.methods.Pure(), 0.05, steps=50)
    saving = ag.Checkpoints(tmp_path / "kept", steps=7)
    ag.train(problem, ag.methods.Pure(), 0.05, steps=23, checkpoints=saving)
    resumed = ag.train(problem, ag.methods.Pure(), 0.05, steps=50, checkpoints=saving, resume=True)
    assert resumed.model.tobytes() == uninterrupted.model.tobytes()


def test_evaluations_survive_resume(tmp_path):
    train_until_crash(tmp_path, ag.methods.Pure(), 30, evaluate_every=0.0001)
    state, _, _ = load_newest(tmp_path)
    run = ag.train(
        quadratic(), ag.methods.Pure(), 0.05, steps=50, checkpoints=ag.Checkpoints(tmp_path),
        resume=True,
    )  # fmt: skip
    assert run.steps[0] == 0
    assert run.steps[-1] == 50
    assert (np.diff(run.steps) > 0).all()
    before = state["evaluations"]  # step, time, f, ‖∇f‖, ...
    assert len(before) > 1
    np.testing.assert_array_equal(run.steps[: len(before)], before[:, 0])
    np.testing.assert_array_equal(run.gradient_norm[: len(before)], before[:, 3])


def test_run_resumes_after_method_exception(tmp_path):
    method = Alternating()
    arrive = method.arrive

    def breaks(server, worker, read_step):
        if server.step == 30:
            raise ZeroDivisionError("a mistake")
        arrive(server, worker, read_step)

    method.arrive = breaks
    saving = ag.Checkpoints(tmp_path, steps=4)
    with pytest.raises(ZeroDivisionError, match="a mistake"):
        ag.train(
            quadratic(), method, 0.05, steps=60, checkpoints=saving,
            on_step=lambda step, now: time.sleep(0.002),
        )  # fmt: skip
    run = ag.train(quadratic(), Alternating(), 0.05, steps=60, checkpoints=saving, resume=True)
    again = ag.replay(run.trace, quadratic(), 0.05)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


@pytest.mark.parametrize("name", ["on_step", "on_arrival", "on_evaluation"])
def test_callback_exception_leaves_resumable_checkpoint(name, tmp_path):
    n_calls = 0

    def breaks(*of):
        nonlocal n_calls
        n_calls += 1
        if n_calls == 3:
            raise ZeroDivisionError("a mistake")

    saving = ag.Checkpoints(tmp_path, seconds=1000.0)  # save only at the start and the end
    options = {"evaluate_every": 0.001, "checkpoints": saving}
    with pytest.raises(ZeroDivisionError, match="a mistake") as raised:
        ag.train(quadratic(), ag.methods.Pure(), 0.05, steps=10**6, **{name: breaks}, **options)
    (note,) = raised.value.__notes__
    assert note.startswith(f"asgrad: the run is saved in {tmp_path}. Continue it with resume=True")
    at = int(list_checkpoints(tmp_path)[-1].name.removeprefix("step-"))
    assert at >= 1
    run = ag.train(quadratic(), ag.methods.Pure(), 0.05, steps=at + 20, resume=True, **options)
    assert run.trace.n_steps == at + 20
    again = ag.replay(run.trace, quadratic(), 0.05)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


@pytest.mark.usefixtures("all_checkpoints")
def test_only_newest_checkpoints_are_kept(tmp_path):
    rule = ag.Checkpoints(tmp_path, seconds=1e9, steps=5, keep=3)
    ag.train(quadratic(), ag.methods.Sync(), 0.05, steps=28, checkpoints=rule)
    assert [int(path.name[5:]) for path in list_checkpoints(tmp_path)] == [20, 25, 28]


def test_other_format_version_is_rejected_and_preserved(tmp_path, error_line, monkeypatch):
    saving = ag.Checkpoints(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("asgrad.training.checkpoint.CHECKPOINT_FORMAT", Format("version", 1000))
        ag.train(quadratic(), "sync", 0.05, steps=3, checkpoints=saving)
    paths = list_checkpoints(tmp_path)
    text = error_line(
        lambda: ag.train(quadratic(), "sync", 0.05, steps=5, checkpoints=saving, resume=True)
    )
    assert "newer release of asgrad (checkpoint version 1000;" in text
    assert "newer release" in error_line(lambda: saving.model)
    assert list_checkpoints(tmp_path) == paths


def test_final_evaluation_exception_saves_run_and_leaks_no_thread(tmp_path):

    def breaks(step, *of):
        if step == 20:
            raise ZeroDivisionError("a mistake")

    options = {"workers": ag.Virtual("fixed"), "steps": 20, "on_evaluation": breaks}
    saving = ag.Checkpoints(tmp_path / "kept", seconds=1e9)
    before = set(threading.enumerate())
    with pytest.raises(ZeroDivisionError):
        ag.train(quadratic(), "sync", 0.05, checkpoints=saving, **options)
    assert list_checkpoints(saving.folder)[-1].name.endswith("20")
    # an invalid signature is rejected before any worker starts
    with pytest.raises(ag.errors.ArgumentTypeError):
        ag.train(quadratic(), "sync", 0.05, steps=3, on_evaluation=lambda loss, other: None)
    assert set(threading.enumerate()) <= before


@pytest.mark.parametrize("workers", [ag.Virtual("fixed"), ag.Threads(), ag.SharedMemory(threads=3)])
def test_x0_is_evaluated_on_resume_if_missing(workers, tmp_path):
    options = {"workers": workers, "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(quadratic(), "pure", 0.05, steps=3, evaluate_every=None, **options)
    run = ag.train(quadratic(), "pure", 0.05, steps=6, resume=True, **options)
    assert (run.steps[0], run.times[0]) == (0, 0.0)
    assert run.loss[0] == quadratic().loss(quadratic().x0)


def damage_state(path):
    file = path / "state.safetensors"
    content = bytearray(file.read_bytes())
    content[-5] ^= 4
    file.write_bytes(content)


def cut_state(path):
    file = path / "state.safetensors"
    file.write_bytes(file.read_bytes()[:-100])


def delete_metadata(path):
    (path / "checkpoint.json").unlink()


def change_metadata(path):
    file = path / "checkpoint.json"
    metadata = json.loads(file.read_text())
    metadata["facts"]["n_arrived"] += 1
    file.write_text(json.dumps(metadata))


@pytest.mark.parametrize("damage", [damage_state, cut_state, delete_metadata, change_metadata])
def test_damaged_checkpoint_falls_back_to_previous(damage, tmp_path):
    train_until_crash(tmp_path, ag.methods.Pure(), 40)
    paths_before = list_checkpoints(tmp_path)
    damage(paths_before[-1])
    options = {"checkpoints": ag.Checkpoints(tmp_path), "resume": True}
    with pytest.warns(CheckpointWarning, match="damaged"):
        run = ag.train(quadratic(), ag.methods.Pure(), 0.05, steps=60, **options)
    again = ag.replay(run.trace, quadratic(), 0.05)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    for path in list_checkpoints(tmp_path):
        damage(path)
    with (
        pytest.warns(CheckpointWarning),
        pytest.raises(ag.AsgradError, match=r"every checkpoint in .* is damaged"),
    ):
        ag.train(quadratic(), ag.methods.Pure(), 0.05, steps=60, **options)


def test_invalid_resume_and_options_are_rejected(tmp_path):
    saving = ag.Checkpoints(tmp_path / "kept")
    pure = ag.methods.Pure()
    with pytest.raises(ag.AsgradError, match="no checkpoint in"):
        ag.train(quadratic(), pure, 0.05, steps=9, checkpoints=saving, resume=True)
    with pytest.raises(ag.AsgradError, match="resume=True requires checkpoints"):
        ag.train(quadratic(), pure, 0.05, steps=9, resume=True)
    ag.train(quadratic(), pure, 0.05, steps=9, checkpoints=saving)
    with pytest.raises(ag.AsgradError, match="holds the checkpoints of another run"):
        ag.train(quadratic(), pure, 0.05, steps=9, checkpoints=saving)
    with pytest.raises(ag.AsgradError, match=r"stepsize = 0\.05, this one has 0\.06"):
        ag.train(quadratic(), pure, 0.06, steps=9, checkpoints=saving, resume=True)
    with pytest.raises(ag.AsgradError, match="recipe = pure, this one has sync"):
        ag.train(quadratic(), ag.methods.Sync(), 0.05, steps=9, checkpoints=saving, resume=True)

    saving = ag.Checkpoints(tmp_path / "changed")
    ag.train(quadratic(), Alternating(), 0.05, steps=30, checkpoints=saving)
    changed = Alternating()
    changed.arrive = lambda server, worker, read_step: (server.drop(), server.assign(worker))
    with pytest.raises(
        ag.AsgradError, match=r"decisions differ from those logged.*upgrade of asgrad"
    ):
        ag.train(quadratic(), changed, 0.05, steps=60, checkpoints=saving, resume=True)
    for options, message in (
        ({"seconds": 0}, "seconds must be finite and > 0"),
        ({"steps": 0}, "steps must be an integer >= 1"),
        ({"keep": 0}, "keep must be an integer >= 1"),
        ({"folder": 3}, "folder must be a path, for instance 'runs/first', got 3"),
    ):
        with pytest.raises(ag.AsgradError, match=message):
            ag.Checkpoints(**{"folder": tmp_path, **options})


def test_two_runs_cannot_share_folder(tmp_path, error_line):
    options = {"checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(quadratic(), "pure", 0.05, steps=1, **options)
    options |= {"steps": 9, "resume": True}
    messages = []

    def second(*of):
        if not messages:
            messages.append(error_line(lambda: ag.train(quadratic(), "pure", 0.05, **options)))

    ag.train(quadratic(), "pure", 0.05, on_step=second, **options)
    assert "another run is writing to" in messages[0]
    ag.train(quadratic(), "pure", 0.05, **options)


def test_resume_requires_same_problem_and_x0(tmp_path):
    rows, labels = np.random.default_rng(0).normal(size=(60, 4)), np.arange(60) % 2 * 2 - 1.0
    same, other = rows.copy(), rows.copy()
    other[7, 2] = np.nextafter(other[7, 2], 1.0)
    options = {"steps": 20, "checkpoints": ag.Checkpoints(tmp_path / "kept")}
    pure = ag.methods.Pure()

    def problem(rows, **changed):
        arguments = {
            "n_workers": 2,
            "split": "shuffled",
            "batch": 4,
            "regularization": 0.1,
            **changed,
        }
        return ag.problems.Logistic((rows, labels), **arguments)

    ag.train(problem(rows), pure, 0.1, **options)
    options |= {"steps": 30, "resume": True}
    for changed, start, message in (
        (problem(other), None, "other data"),
        (problem(rows, batch=None), None, "batch = 4, this one has 0"),
        (
            problem(rows, regularization=0.2),
            None,
            r"strength = 0.1, this one has 0.2; .* the same\. To start a new",
        ),
        (problem(rows), np.full(4, 1e-12), "another x0; .*seed its initialization"),
    ):
        with pytest.raises(ag.AsgradError, match=f"written by a run with {message}"):
            ag.train(changed, pure, 0.1, x0=start, **options)
    assert ag.train(problem(same), pure, 0.1, **options).trace.n_steps == 30


def test_checkpoint_names_the_release(tmp_path):
    ag.train(quadratic(), "pure", 0.05, steps=2, checkpoints=ag.Checkpoints(tmp_path))
    metadata = json.loads((list_checkpoints(tmp_path)[-1] / "checkpoint.json").read_text())
    assert metadata["asgrad_version"] == ag.__version__


def test_unwritable_folder_warns_and_run_continues(tmp_path):
    (tmp_path / "taken").write_text("mine")
    with pytest.warns(CheckpointWarning, match="cannot write"):
        run = ag.train(
            quadratic(), ag.methods.Pure(), 0.05, steps=20,
            checkpoints=ag.Checkpoints(tmp_path / "taken"),
        )  # fmt: skip
    assert run.status == StopReason.STEPS
    assert any("cannot write" in failure for failure in run.failures)
    assert (tmp_path / "taken").read_text() == "mine"


def test_half_written_checkpoint_is_ignored_and_removed(tmp_path):
    train_until_crash(tmp_path, ag.methods.Pure(), 20)
    newest = list_checkpoints(tmp_path)[-1]
    half = tmp_path / f".{newest.name}.0123abcd.writing"
    shutil.copytree(newest, half)
    run = ag.train(
        quadratic(), ag.methods.Pure(), 0.05, steps=40, checkpoints=ag.Checkpoints(tmp_path),
        resume=True,
    )  # fmt: skip
    assert run.trace.n_steps == 40
    assert not half.exists()


def test_interrupted_rewrite_restores_old_checkpoint(tmp_path):
    saving = ag.Checkpoints(tmp_path)
    first = ag.train(quadratic(), ag.methods.Pure(), 0.05, steps=20, checkpoints=saving)
    newest = list_checkpoints(tmp_path)[-1]
    newest.rename(tmp_path / f".{newest.name}.0123abcd.old")
    assert list_checkpoints(tmp_path)[-1] == newest
    run = ag.train(quadratic(), ag.methods.Pure(), 0.05, steps=30, checkpoints=saving, resume=True)
    assert run.trace.step_times[:20].tolist() == first.trace.step_times.tolist()


def test_trace_until_replays_to_that_step():
    problem = quadratic()
    run = ag.train(problem, ag.methods.Ringleader(), 0.05, steps=40)
    early = run.trace.until(17)
    longer = ag.replay(run.trace, problem, 0.05, evaluations=40)
    short = ag.replay(early, problem, 0.05, evaluations=1)
    assert short.gradient_norm[-1, 0] == longer.gradient_norm[17, 0]
    with pytest.raises(ag.TraceError, match=r"step must lie in \[0, 40\], got 41"):
        run.trace.until(41)


def test_begun_makes_script_restartable(tmp_path):
    for steps in (20, 40):
        saving = ag.Checkpoints(tmp_path / "kept")
        assert saving.has_checkpoint == (steps == 40)
        options = {"workers": ag.Virtual("linear"), "steps": steps}
        run = ag.train(
            quadratic(), "pure", 0.1, checkpoints=saving, resume=saving.has_checkpoint, **options
        )
        assert run.trace.n_steps == steps
    other = ag.Checkpoints(tmp_path / "other")
    with pytest.raises(ag.AsgradError, match="no readable checkpoint"):
        _ = other.model
    new = ag.train(quadratic(5), "pure", 0.1, x0=saving.model, steps=0, checkpoints=other)
    np.testing.assert_array_equal(new.model, run.model)


@pytest.mark.parametrize("workers", [ag.SharedMemory(), None], ids=["shared memory", "gossip"])
def test_checkpoint_model_matches_result_without_server(workers, tmp_path):
    saving, recipe = ag.Checkpoints(tmp_path), "pure" if workers else "ad-psgd"
    run = ag.train(quadratic(2), recipe, 0.1, workers=workers, steps=30, checkpoints=saving)
    np.testing.assert_array_equal(saving.model, run.model)
