# mypy: allow-untyped-defs
"""Weighting of workers by their sample counts, as in FedAvg."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_choice,
    check_positive,
    safe_ndim,
    short_repr,
)
from asgrad.kernels import inlined
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.corrections.base import Correction


@inlined
def _weigh(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    """Multiply g by its worker's weight."""
    flat, weight = flattened(g), parameters[worker]
    for i in range(flat.size):
        flat[i] *= weight


@dataclass(frozen=True)
class SampleWeights(Correction):
    """Sample weighting scales each worker's gradients by its share of the training samples.

    g ← (n m_i/Σ_j m_j) g for worker i with m_i samples. A mean over all n workers then becomes
    FedAvg's weighted mean, and the method minimizes the mean loss over all samples. The reported
    loss and gradient norm remain those of f = (1/n) Σ f_i, in which workers have equal weight.

    Examples
    --------
    The two workers' losses have their minima at 0 and 1. The second has three quarters of the
    samples, so the model moves to 0.75.

    >>> import asgrad as ag
    >>> correction = ag.corrections.SampleWeights(counts=(1, 3))  # or "sample-weights:counts=1/3"
    >>> def gradient(x, worker):
    ...     return x - worker
    >>> problem = ag.Problem(gradient=gradient, loss=lambda x: x @ (x - 1) / 2, dim=1, n_workers=2)
    >>> trace = ag.simulate(("sync", correction), "fixed", n_workers=2, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].tolist()
    [0.75]

    Parameters
    ----------
    counts : sequence of float > 0, optional
        The m_i, one per worker. Defaults to the problem's `sample_counts`.
    normalize : "round" or "all", optional
        "round" rescales each step so that its gradients keep their total weight: a mean over the
        workers S gets the weights m_i/Σ_{j in S} m_j. It does not rescale gradients that a method
        holds in its table. "all" rescales nothing, which is unbiased but varies the steps' length.
        Default: "round" if `minibatch` averages model differences, as in FedAvg; otherwise "all".
        The control variate of SCAFFOLD always uses "all".

    References
    ----------
    FedAvg's aggregation rule: McMahan et al., arXiv 1602.05629, from a secondary source.
    Deviations: none.
    """

    counts: Sequence[float] | None = None
    normalize: str | None = field(default=None, kw_only=True)

    name: ClassVar[str] = "sample-weights"
    reference: ClassVar[str] = "FedAvg, arXiv 1602.05629"
    kernel: ClassVar = _weigh

    def __post_init__(self) -> None:
        if self.normalize is not None:
            check_choice("normalize", self.normalize, ("round", "all"))
        if self.counts is None:
            return
        if safe_ndim(self.counts) != 1 or len(self.counts) == 0:
            raise ArgumentTypeError(
                "SampleWeights: counts must be one number per worker, as in 100/50/200, got "
                f"{short_repr(self.counts)}."
            )
        counts = [check_positive("SampleWeights", "counts", count) for count in self.counts]
        object.__setattr__(self, "counts", tuple(int(m) if m % 1 == 0 else m for m in counts))

    def parameters(self) -> np.ndarray:
        """Return each worker's weight: its entry of `counts` divided by their mean."""
        return self.parameters_for(len(self.counts or ()), ())

    def parameters_for(self, n_workers: int, sample_counts: Sequence[int]) -> np.ndarray:
        """Return the weights of `n_workers` workers; `counts` overrides their `sample_counts`."""
        counts = np.array(self.counts or sample_counts, np.float64)
        if counts.size == 0:
            raise AsgradError(
                "SampleWeights: the problem has no sample_counts; give one count per worker, as in "
                "fedavg+sample-weights:counts=100/50/200."
            )
        if counts.shape != (n_workers,):
            raise AsgradError(
                f"SampleWeights: counts must have one value for each of the {n_workers} workers, "
                f"got {counts.size}."
            )
        return counts / counts.mean()
