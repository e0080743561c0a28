"""The mixing time t_mix: the number of steps until each worker's update has reached all others.

B is the elastic consistency constant, and M the largest norm of a gradient.

A view lacks at most the last t_mix steps, and a worker's local change adds at most M, so B ≤ 2 M
t_mix.

In decentralized methods each worker's view is its local model, and x̃ is their mean. A round of
`d-psgd` contracts the deviation by λ and a step adds at most γM, so B ≤ M/(1 − λ) in mean square
over the workers. With H steps between mixing rounds, the bound is H times larger.

For `d-psgd`, `local-gossip` and `ad-psgd`, a gradient stays unmixed for at most t_mix steps, half
of it for another t_mix steps, and so on. The sum is 2 M t_mix, provided that no worker went
offline. For `ad-psgd` this bounds the current models; a straggler's gradient was computed at an
older model, which may be farther away. If every worker contributes a gradient to every step, the
convergence bound holds for the mean model with the mean square of B, also on non-IID data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from asgrad.engine.replay.gossip_plan import mixing_matrices
from asgrad.engine.replay.gossip_task import get_gossip_method
from asgrad.errors import AsgradError, check_type
from asgrad.methods.recipes import parse_trace_parts
from asgrad.trace import Trace

if TYPE_CHECKING:
    from scipy.sparse import csr_array
_MAX_STARTS = 200  # start steps checked if the mixing matrix varies; more would take minutes
MAX_WORKERS = 2000  # the computation stores an n × n matrix


def mixing_time(trace: Trace) -> float:
    """Return the mixing time t_mix of a run in steps, or infinity if the run ended before mixing.

    t_mix is the smallest t such that ‖(Π_{s=k}^{k+t−1} W_s) μ − 1/n‖₁ <= ½ for every start k and
    every distribution μ over workers, where W_s is the mixing matrix of step s. The result is exact
    if W_s is constant or the run has at most 200 steps. Otherwise 200 evenly spaced starts are
    checked, and fewer with 100 or more workers. With a parameter server, t_mix is one more than the
    age of the oldest view that a step used.

    Parameters
    ----------
    trace : Trace
        The run.

    Raises
    ------
    AsgradError
        If a decentralized run has more than 2000 workers or uses compression.

    References
    ----------
    Lu, Nash and De Sa, MixML, arXiv 2005.06706.

    Examples
    --------
    >>> import asgrad as ag
    >>> mixing_time(ag.simulate("d-psgd:complete", "fixed", n_workers=4, steps=9))
    1.0
    """
    check_type("mixing_time", "trace", trace, Trace, "ag.Trace.load(path)")
    if not trace.header.own_models:
        return 1.0 + trace.oldest
    n_workers, n_steps = trace.n_workers, trace.n_steps
    if n_workers > MAX_WORKERS:
        raise AsgradError(
            f"mixing_time: a run must have at most {MAX_WORKERS} workers, got {n_workers}; "
            "ag.graphs.Network.of(...).mixing_time bounds that of its graph."
        )
    parts = parse_trace_parts("mixing_time", trace)
    if parts.encoder is not None:
        raise AsgradError(
            "mixing_time: workers must exchange uncompressed models, got "
            f"{trace.header.recipe}; simulate it without the encoder."
        )
    pull = get_gossip_method(trace.header, parts).pull()
    matrix_indices, matrices = mixing_matrices(trace.mixings, n_steps, n_workers)
    active = [_active_rows(matrix) for matrix in matrices]
    n_starts = min(n_steps, 1)
    if n_steps and np.ptp(matrix_indices):
        n_starts = min(n_steps, _MAX_STARTS // (1 + n_workers // 100))
    longest = 0
    for start in np.linspace(0, n_steps - 1, n_starts).astype(int):
        duration = _steps_to_mix(trace, matrix_indices[start:], active, pull)
        if duration is None:  # the run ended before mixing, and will for all later starts too
            return float(max(longest, n_steps - start + 1)) if longest else np.inf
        longest = max(longest, duration)
    return float(longest or np.inf)


def _steps_to_mix(
    trace: Trace,
    matrix_indices: np.ndarray,
    matrices: list[tuple[csr_array, np.ndarray]],
    pull: float,
) -> int | None:
    """Return the number of steps until all workers are mixed, or None if the run ends first.

    `matrix_indices` selects each step's matrix, and `pull` is the consensus stepsize (see
    `Gossip.pull`).
    """
    bound, uniform = trace.header.constants, 1.0 / trace.n_workers
    eta, n_rounds = bound.get("acceleration", 0.0), int(bound.get("rounds", 1))
    # One column per point mass μ; every other μ is a convex combination of them.
    shares = np.eye(trace.n_workers)
    distances = np.abs(shares - uniform).sum(axis=0)
    for step, matrix in enumerate(matrix_indices):
        if matrix < 0:  # no communication in this step
            continue
        mixing, rows = matrices[matrix]
        before = shares[rows]
        distances -= np.abs(before - uniform).sum(axis=0)
        for _ in range(n_rounds):
            now = shares[rows]
            mixed = now + pull * (mixing @ shares - now)
            shares[rows] = (1.0 + eta) * mixed - eta * before
            before = now
        distances += np.abs(shares[rows] - uniform).sum(axis=0)
        if distances.max() <= 0.5 + 1e-9:
            return step + 1
    return None


def _active_rows(matrix: csr_array) -> tuple[csr_array, np.ndarray]:
    """Return the rows of a mixing matrix for the workers that communicate, and their indices."""
    rows = np.flatnonzero(np.diff(matrix.indptr) > 1)
    return matrix[rows], rows
