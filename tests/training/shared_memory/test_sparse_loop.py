"""Sparse gradients in shared memory, which read and write only their nonzeros."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key

pytestmark = pytest.mark.slow

_NUMBERS = np.random.default_rng(0).random((2, 300, 200))
ROWS = sparse.csr_array(_NUMBERS[0] * (_NUMBERS[1] < 0.05))
CLASSES = np.arange(300) % 3
KINDS = {"logistic": CLASSES > 0, "softmax": CLASSES, "least-squares": CLASSES - 0.5}


def make_problem(kind: str, n_workers: int, batch: int = 1, **options) -> ag.Problem:
    """Return a problem with 300 samples of about 10 nonzeros in 200 columns (800 with batches)."""
    rows = ROWS if batch == 1 else sparse.kron(ROWS, np.eye(1, 4), format="csr")
    rows.eliminate_zeros()
    class_name = {"logistic": "Logistic", "softmax": "Softmax", "least-squares": "LeastSquares"}[
        kind
    ]
    return getattr(ag.problems, class_name)(
        rows, KINDS[kind].astype(float), n_workers=n_workers, batch=batch, **options
    )


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("scheme", ["hogwild", "atomic", "downpour", "passm", "lap:groups=1"])
@pytest.mark.parametrize("reshuffle", [True, False, 16])
@pytest.mark.parametrize("batch", [1, 7])
def test_one_thread_is_sequential_sgd(kind, scheme, reshuffle, batch):
    problem = make_problem(kind, 1, batch, reshuffle=reshuffle)
    assert problem.kernels().sparse is not None
    run = ag.train(problem, "pure", 0.5, workers=ag.SharedMemory(scheme=scheme), steps=700)
    x, key = problem.x0, stream_key(0, Purpose.GRADIENT)
    for draw in range(700):
        x = x - 0.5 * problem.gradient(x, 0, draw, key=key)
    np.testing.assert_array_equal(run.model, x)


@pytest.mark.parametrize("n_rows", [2, 3, 5, 17])
def test_tiny_dataset_keeps_sample_order(n_rows):
    """The kernel prefetches four draws, which here wraps past the last sample."""
    classes = KINDS["least-squares"][:n_rows]
    problem = ag.problems.LeastSquares(ROWS[:n_rows], classes, batch=1, reshuffle=True, n_workers=1)
    run = ag.train(problem, "pure", 0.1, workers=ag.SharedMemory(scheme="hogwild"), steps=200)
    x, key = problem.x0, stream_key(0, Purpose.GRADIENT)
    for draw in range(200):
        x = x - 0.1 * problem.gradient(x, 0, draw, key=key)
    np.testing.assert_array_equal(run.model, x)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("batch", [1, 3])
def test_locked_runs_replay_bit_for_bit(kind, dtype, batch):
    problem = make_problem(kind, 2, batch)
    workers = ag.SharedMemory(scheme="locked", measure_every=2)
    run = ag.train(problem, "pure+polynomial", 0.05, workers=workers, steps=20_000, dtype=dtype)
    replayed = ag.replay(run.trace, problem, 0.05, views=True, dtype=dtype)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    measured = run.trace.jobs.view_distance
    which = ~np.isnan(measured)
    assert 20_000 / 100 < which.sum() < 20_000 / 10
    seen = replayed.views.largest[run.trace.first_steps[which], 0]
    np.testing.assert_allclose(measured[which], seen, rtol=1e-9)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("scheme", "share"), [("passm", 1.0), ("lap", 0.5), ("fsgdla", 0.5)])
@pytest.mark.parametrize("batch", [1, 5])
def test_first_step_updates_expected_coordinates(kind, scheme, share, batch):
    """PASSM updates half of the coordinates, and LAP one of two averaged copies."""
    problem = make_problem(kind, 2, batch)
    run = ag.train(problem, "pure", 0.5, workers=ag.SharedMemory(scheme=scheme), steps=1)
    worker = int(run.trace.jobs.worker[run.trace.contributions.job[0]])
    gradient = problem.gradient(problem.x0, worker, 0, key=stream_key(0, Purpose.GRADIENT))
    if scheme == "passm":
        half = problem.dim // 2
        gradient[slice(half, None) if worker == 0 else slice(half)] = 0
    assert gradient.any()
    np.testing.assert_allclose(run.model, problem.x0 - 0.5 * share * gradient, rtol=1e-14)


@pytest.mark.parametrize("scheme", ["passm", "passm:alternate=true", "lap", "fsgdla:every=50"])
def test_blocks_and_groups_learn(scheme):
    problem = make_problem("logistic", 2, split="shared")
    run = ag.train(problem, "pure", 1.0, workers=ag.SharedMemory(scheme=scheme), steps=500_000)
    plain = ag.replay(ag.simulate("pure", "fixed", n_workers=2, steps=20_000), problem, 1.0)
    start, end = problem.loss(problem.x0), plain.loss[-1, 0]
    assert problem.loss(run.model) < 0.5 * (start + end)


def test_regularization_makes_gradient_dense():
    assert make_problem("logistic", 2).kernels().sparse is not None
    assert make_problem("logistic", 2, regularization=0.1).kernels().sparse is None


def test_batch_covering_an_eighth_of_columns_is_dense():
    assert make_problem("logistic", 2, 9).kernels().sparse is not None
    assert make_problem("logistic", 2, 11).kernels().sparse is None


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_batch_lists_each_column_once(dtype):
    rows = sparse.hstack([ROWS[:9], sparse.csr_array((9, 1001))], format="csr")
    problem = ag.problems.Logistic(rows, np.arange(9) % 2, n_workers=2, batch=4)
    workers = ag.SharedMemory(scheme="locked", balanced=True)  # both shards must contribute
    run = ag.train(problem, "pure", 0.5, workers=workers, steps=20_000, dtype=dtype)
    assert problem.kernels().sparse is not None
    assert np.array_equal(run.model != 0, rows.sum(axis=0) != 0)
    replayed = ag.replay(run.trace, problem, 0.5, views=True, dtype=dtype)
    np.testing.assert_array_equal(replayed.models[:, 0], run.model)
    used = run.trace.contributions.job
    lengths = run.trace.jobs.gradient_length[used]
    np.testing.assert_allclose(lengths, replayed.views.direction[:, 0], rtol=1e-6)
