"""The synthetic classification dataset Syn(α, β), whose heterogeneity is adjustable."""

from __future__ import annotations

import numpy as np

from asgrad._base.limits import check_worker_count
from asgrad._base.system import check_memory
from asgrad.errors import check_integer, check_positive
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.datasets.dataset import Dataset


def synthetic(
    alpha: float,
    beta: float,
    *,
    n_workers: int = 10,
    n_rows: int = 200,
    n_features: int = 300,
    seed: int = 0,
) -> Dataset:
    """Generate the heterogeneous binary classification dataset Syn(α, β).

    B_i ~ N(0, β²); v_i ~ N(B_i, 1)^d; a_ij ~ N(v_i, diag(k^{−1.2})); u_i ~ N(0, α²);
    c_i ~ N(u_i, 1); w_i ~ N(u_i, 1)^d. The label is −1 with probability sigmoid(w_i·a_ij + c_i),
    and +1 otherwise.

    Parameters
    ----------
    alpha : float >= 0
        Standard deviation that controls how much the workers' true models differ.
    beta : float >= 0
        Standard deviation that controls how much the workers' features differ.
    n_workers : int >= 1
        Number of workers.
    n_rows : int >= 1
        Number of samples per worker.
    n_features : int >= 1
        Number of features d.
    seed : int >= 0
        Random seed.

    Returns
    -------
    Dataset
        The samples are grouped by worker, so use it with split="contiguous".

    References
    ----------
    AsGrad, arXiv 2310.20452, experiments. Deviations: none.
    """
    check_positive("synthetic", "alpha", alpha, zero=True)
    check_positive("synthetic", "beta", beta, zero=True)
    check_worker_count("synthetic", n_workers)
    for name, value in (("n_rows", n_rows), ("n_features", n_features)):
        check_integer("synthetic", name, value, minimum=1)
    n_numbers = n_workers * n_rows * n_features
    # Bytes per value: 8 in the blocks, 8 in their concatenation and 12 in the CSR matrix.
    check_memory(
        "synthetic", f"{n_numbers} features", 28 * n_numbers, "use fewer samples or features"
    )
    rng = generator(stream_key(seed, Purpose.DATA))
    spread = np.arange(1, n_features + 1) ** -0.6  # standard deviations: variances are k^-1.2
    blocks, labels = [], []
    for _ in range(n_workers):
        center = rng.normal(beta * rng.normal(), 1.0, n_features)
        rows = center + spread * rng.normal(size=(n_rows, n_features))
        offset = alpha * rng.normal()
        intercept = rng.normal(offset, 1.0)
        model = rng.normal(offset, 1.0, n_features)
        logits = np.clip(rows @ model + intercept, -700.0, 700.0)
        negative = rng.random(n_rows) < 1.0 / (1.0 + np.exp(-logits))
        blocks.append(rows)
        labels.append(np.where(negative, -1.0, 1.0))
    name = f"syn({alpha:g},{beta:g})"
    return Dataset.of(np.concatenate(blocks), np.concatenate(labels), name)
