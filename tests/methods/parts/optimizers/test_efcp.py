"""Sparse GGT and sparse M-FAC (EFCP)."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.optimizers import Optimizer, SparseGGT, SparseMFAC
from support.part_table import Preconditioned

pytestmark = pytest.mark.slow


def steps(optimizer: Optimizer, stepsizes: np.ndarray, directions: np.ndarray) -> np.ndarray:
    """Return the models after every step, starting from 0, shape (n_steps, dim, n_lanes)."""
    _, dim, lanes = directions.shape
    memory = np.zeros((optimizer.count_blocks(dim), dim, lanes), directions.dtype)
    x, models = np.zeros((dim, lanes), directions.dtype), []
    for step, direction in enumerate(directions):
        type(optimizer).kernel(
            optimizer.parameters(), np.tile(stepsizes, 3), step, 0, direction, memory, x, x
        )
        models.append(x.copy())
    return np.array(models)


@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize("n_lanes", [1, 3])
@pytest.mark.parametrize(
    "optimizer", [SparseGGT(4, 0.2), SparseMFAC(4, 0.2)], ids=lambda optimizer: optimizer.name
)
def test_matches_dense_reference(optimizer, n_lanes, dtype):
    """Covers a full window, and single precision with ε = 1e-5."""
    rng = np.random.default_rng(n_lanes)
    stepsizes = rng.uniform(0.1, 1.0, n_lanes).astype(dtype)
    directions = rng.normal(size=(11, 31, n_lanes)).astype(dtype)
    models = steps(optimizer, stepsizes, directions)
    for lane in range(n_lanes):
        reference, x, expected = Preconditioned(optimizer.name, 4, 0.2, 1e-5), np.zeros(31), []
        for direction in directions[:, :, lane].astype(np.float64):
            x = reference(x, direction, float(stepsizes[lane]), 0)
            expected.append(x)
        precision = (1e-8 if dtype == np.float64 else 1e-5) * np.abs(expected).max()
        np.testing.assert_allclose(models[:, :, lane], expected, atol=precision)


def test_ggt_first_step_has_unit_norm():
    """For d = (3, 4, 1), c = (3, 4, 0), G = c and Σ² = 25 + 1e-6.

    The step is c/ε (1 − 25/(Σ (Σ + ε))) ≈ c (1e-6 + 5e-5)/(25 · 1e-5) = 0.204 c.
    """
    models = steps(SparseGGT(share=0.6), np.ones(1), np.array([[[3.0], [4.0], [1.0]]]))
    np.testing.assert_allclose(models[0, :, 0], [-0.612, -0.816, 0], atol=1e-5)


def test_worker_side_top_k_is_equivalent():
    """With error feedback on the worker, the server's residual stays 0."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 20), n_workers=1, noise=0.1)
    on_server, on_worker = (
        ag.train(problem, f"pure{encoder}+s-mfac:window=5,share=0.2", 1e-5, steps=30).model
        for encoder in ("", "+top-k:share=0.2,feedback=true")
    )
    np.testing.assert_array_equal(on_server, on_worker)


@pytest.mark.parametrize(
    ("construct", "text"),
    [
        (lambda: SparseGGT(0), "SparseGGT: window must be an integer >= 1, got 0."),
        (lambda: SparseMFAC(share=1.5), "SparseMFAC: share must lie in (0, 1], got 1.5."),
        (lambda: SparseGGT(epsilon=0), "SparseGGT: epsilon must be finite and > 0, got 0."),
    ],
)
def test_rejects_invalid_parameters(construct, text, error_line):
    assert error_line(construct) == text
