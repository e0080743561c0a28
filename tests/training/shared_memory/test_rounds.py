"""A run on non-IID data proceeds in short rounds, whether or not the cores are free."""

from __future__ import annotations

import time

import numpy as np
import pytest

import asgrad as ag
from asgrad.methods.memory.constants import NEVER
from asgrad.trace import JobStatus
from asgrad.training.shared_memory import rounds

pytestmark = pytest.mark.slow

N_THREADS, ROUND_JOBS = 6, 4


@pytest.fixture(autouse=True, params=[2, N_THREADS], ids=["few cores", "busy cores"])
def n_cores(request, monkeypatch):
    """The number of cores that asgrad sees. The machine may have fewer."""
    monkeypatch.setattr(rounds, "cpu_count", lambda: request.param)
    return request.param


def make_problem(split="contiguous", n_workers=N_THREADS, **options):
    """Return f(x) = mean (x − y)²/2 for the targets y = 0, ..., 11, with optimum 5.5."""
    options = {"n_workers": n_workers, "split": split, "regularization": 0} | options
    return ag.problems.LeastSquares(np.ones((12, 1)), np.arange(12.0), **options)


def train(problem, scheme="leashed", *, record=True, balanced=False, **options):
    workers = ag.SharedMemory(scheme=scheme, record=record, balanced=balanced)
    return ag.train(problem, "pure", 0.002, workers=workers, evaluate_every=None, **options)


def count_steps(run):
    jobs = run.trace.jobs
    return np.bincount(jobs.worker[jobs.fate == JobStatus.APPLIED], minlength=N_THREADS)


@pytest.mark.parametrize("record", [True, False])
@pytest.mark.parametrize("scheme", ["leashed", "locked", "hogwild", "downpour", "lap"])
def test_run_reaches_the_optimum_of_all_shards(scheme, record):
    """Two rounds move the model by at most γ · 8 · (1 + 3 + 5) = 0.14; the shards are 2 apart."""
    run = train(make_problem(batch=1), scheme, record=record, steps=4800)
    assert run.model[0] == pytest.approx(5.5, abs=0.3)


def test_lazy_regularizer_reaches_the_optimum_of_all_shards():
    problem = make_problem(batch=1, regularization=1.0, regularizer="lazy-l2")
    run = train(problem, "hogwild", record=False, steps=4800)
    assert run.model[0] == pytest.approx(5.5 / 2, abs=0.3)


def test_no_thread_gets_far_ahead_and_the_run_replays(n_cores):
    problem = make_problem()
    run = train(problem, steps=1000)
    order = run.trace.jobs.worker[run.trace.contributions.job]
    counts = np.cumsum(order[:, None] == np.arange(N_THREADS), axis=0)
    assert np.ptp(counts, axis=1).max() <= ROUND_JOBS * (1 + (n_cores == N_THREADS))
    assert ag.replay(run.trace, problem, 0.002).models[:, 0].tolist() == run.model.tolist()


@pytest.mark.parametrize("scheme", ["leashed", "downpour"])
def test_balanced_run_pauses_and_resumes_within_a_round(scheme, tmp_path):
    options = {"balanced": True, "checkpoints": ag.Checkpoints(tmp_path, steps=10)}
    train(make_problem(), scheme, steps=N_THREADS * 2001, **options)
    run = train(make_problem(), scheme, steps=N_THREADS * 2007, resume=True, **options)
    assert count_steps(run).tolist() == [2007] * N_THREADS


def test_thread_that_often_loses_its_core_keeps_its_weight():
    """The optimum of the two shards is 0.5. Eight steps move the model by at most 0.008."""

    def gradient(x, worker, draw):
        if worker == 1 and draw % 50 == 0:
            time.sleep(0.01)
        return x - worker

    problem = ag.Problem(gradient=gradient, loss=lambda x: x @ x, x0=[0.5], n_workers=2)
    assert train(problem, steps=2000).model[0] == pytest.approx(0.5, abs=0.02)


def test_error_in_a_gradient_wakes_the_waiting_threads():
    def gradient(x, worker, draw):
        return [x][worker == 3 and draw == 7]

    problem = ag.Problem(gradient=gradient, loss=lambda x: x @ x, x0=[1.0], n_workers=N_THREADS)
    with pytest.raises(Exception, match="list index out of range"):
        train(problem, steps=1000)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (make_problem, ROUND_JOBS),
        (lambda: make_problem(n_workers=2), ROUND_JOBS),
        (lambda: make_problem(n_workers=1), NEVER),
        (lambda: make_problem("iid"), NEVER),
        (lambda: make_problem("shared"), NEVER),
        (lambda: ag.problems.Quadratic([1.0], n_workers=3, heterogeneity=1.0), ROUND_JOBS),
        (lambda: ag.problems.Quadratic([1.0], n_workers=3), NEVER),
        (lambda: ag.Problem(gradient=lambda x: x, loss=sum, dim=1, n_workers=3), NEVER),
    ],
)
def test_threads_run_freely_only_on_iid_data(make, expected):
    assert rounds.choose_round_length(make()) == expected


def test_threads_sleep_for_a_while_after_spinning_fails_at_once(monkeypatch):
    monkeypatch.setattr(rounds, "cpu_count", lambda: 2)
    cells = np.zeros(rounds.N_ROUNDS + 2 * rounds.LINE, np.int64)
    meeting = rounds.Rounds([np.zeros(32, np.int64)] * 2, cells, ROUND_JOBS, NEVER)

    def spins_after(n_rounds):
        cells[rounds.ROUND_END] = n_rounds
        meeting.begin()
        return cells[rounds.ROUND_END] == NEVER

    assert spins_after(1000)
    assert [spins_after(n) for n in [1] + [0] * 16] == [False] * 16 + [True]
