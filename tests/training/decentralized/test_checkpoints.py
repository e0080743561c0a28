"""Checkpointing and resuming decentralized runs."""

from __future__ import annotations

import itertools
import threading
import time

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad._runs.config import TrainConfig
from asgrad.trace.validation import check_tables
from asgrad.training.checkpoint import digest, list_checkpoints, load_checkpoint
from asgrad.training.from_config import run_training
from asgrad.training.run_folder import resume_training
from asgrad.training.stored_run import StoredTraining, save_training
from support.waiting import wait_for

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")

N, GAMMA = 4, 0.1
NOISY = ag.problems.Quadratic(np.linspace(0.2, 1.0, 6), n_workers=N, heterogeneity=1.0, noise=0.3)


@pytest.mark.parametrize("text", ["d-psgd", "dsgt", "d2", "detag", "choco+top-k:k=2", "ad-psgd"])
def test_resumed_run_matches_uninterrupted_run(text, tmp_path):
    for n, steps in enumerate((7, 8, 30, 60)):
        run = ag.train(
            NOISY, text, GAMMA, steps=steps, checkpoints=ag.Checkpoints(tmp_path), resume=n > 0
        )
    assert run.trace.n_steps == 60
    assert run.steps.tolist() == [0, 7, 8, 30, 60]
    check_tables(run.trace.tables, N, text)
    assert_array_equal(ag.replay(run.trace, NOISY, GAMMA).models[:, 0], run.model)
    if text != "ad-psgd":
        assert_array_equal(ag.train(NOISY, text, GAMMA, steps=60).model, run.model)


def test_resume_checks_edge_file_and_replay_does_not_need_it(tmp_path, error_line):
    (graph := tmp_path / "graph.txt").write_text("0 1\n1 2\n2 3\n")
    options = {"steps": 5, "checkpoints": ag.Checkpoints(tmp_path / "kept")}
    run = ag.train(NOISY, f"d-psgd:edges:{graph}", GAMMA, **options)
    graph.write_text("0 1\n1 2\n2 3\n3 0\n")
    message = error_line(
        lambda: ag.train(NOISY, f"d-psgd:edges:{graph}", GAMMA, resume=True, **options)
    )
    assert "a resumed run must have the same" in message
    graph.unlink()
    run.trace.save(tmp_path / "trace")
    trace = ag.Trace.load(tmp_path / "trace")
    assert_array_equal(ag.replay(trace, NOISY, GAMMA).models[:, 0], run.model)


class Breaks(ag.Problem):
    """f(x) = ‖x‖²/2, where worker 1 fails from draw 7 on unless `mended` is set.

    Other workers wait at draw 50 for that failure, or a pairwise run could finish first.
    """

    n_workers, dim, mended = N, 3, False
    is_split = False  # so that runs continue without a worker whose gradients fail

    def __init__(self):
        self._counts, self._is_gone = itertools.count(1), threading.Event()

    @property
    def x0(self):
        return np.ones(3)

    def gradient(self, x, worker, draw=0, rng=None):
        if worker == 1 and draw >= 7 and not self.mended:
            if next(self._counts) == 4:
                self._is_gone.set()
            raise ZeroDivisionError("a mistake")
        if draw == 50 and not self.mended:
            assert wait_for(self._is_gone.wait, 60.0)
            time.sleep(0.05)  # until the other nodes have noticed
        return x * (1 + worker)

    def loss(self, x):
        return float(x @ x) / 2

    def full_gradient(self, x):
        return x


@pytest.mark.parametrize("text", ["d-psgd", "ad-psgd"])
def test_failed_node_stays_failed_after_resume(text, tmp_path):
    problem, checkpoints = Breaks(), ag.Checkpoints(tmp_path, steps=1)
    for resume in (False, True):
        steps = 700 if resume else 400
        run = ag.train(problem, text, GAMMA, steps=steps, checkpoints=checkpoints, resume=resume)
        assert len(run.failures) == 4
    problem.mended = True
    check_tables(run.trace.tables, N, text)
    assert run.trace.absences.worker.tolist() == [1]
    assert_array_equal(ag.replay(run.trace, problem, GAMMA).models[:, 0], run.model)


def test_run_with_too_few_workers_resumes_after_fix(tmp_path):
    problem, checkpoints = Breaks(), ag.Checkpoints(tmp_path)
    run = ag.train(problem, "dsgt", GAMMA, steps=50, checkpoints=checkpoints)
    assert run.status == "too few workers"
    problem.mended = True
    run = ag.train(problem, "dsgt", GAMMA, steps=50, checkpoints=checkpoints, resume=True)
    assert (run.status, run.trace.n_steps, run.trace.summary.n_lost) == ("steps", 50, 0)
    assert_array_equal(ag.train(problem, "dsgt", GAMMA, steps=50).model, run.model)


@pytest.mark.parametrize("text", ["d2", "ad-psgd"])
def test_periodic_checkpoints_match_trace(text, tmp_path):
    checkpoints = ag.Checkpoints(tmp_path, steps=1, keep=1000)
    run = ag.train(
        NOISY, text, GAMMA, jobs=10**9, checkpoints=checkpoints, evaluate_every=0.001,
        on_evaluation=lambda **_: len(list(tmp_path.glob("step-*"))) > 4,
    )  # fmt: skip
    assert run.status == "callback"
    for folder in list_checkpoints(tmp_path)[-4:]:
        state, head = load_checkpoint(folder)
        early = ag.replay(run.trace.until(head["step"]), NOISY, GAMMA)
        assert digest(early.models[:, 0]) == digest(state["models"][-1])


@pytest.mark.parametrize("text", ["d-psgd:ring", "ad-psgd", "defacto"])
def test_run_folder_verifies_before_and_after_resume(text, tmp_path):
    config = TrainConfig(
        method=text, data="digits", workers=N, steps=30, stepsize=0.05, out=str(tmp_path / "run"),
        checkpoint_steps=10,
    )  # fmt: skip
    for steps in (30, 50):
        problem = config.build_problem()
        done = run_training(config, problem, resume=steps > 30)
        stored = StoredTraining.load(save_training(done, config, problem))
        assert stored.trace.n_steps == steps
        assert {0, steps} <= set(stored.verify(problem))
        config = resume_training(tmp_path / "run", {"steps": 50})
