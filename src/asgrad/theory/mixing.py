"""After how many steps of a run whatever one worker knew is spread to all: t_mix."""

from __future__ import annotations

from typing import Any

import numpy as np

from asgrad.engine.replay.gossip_plan import mixing_matrices
from asgrad.engine.replay.gossip_task import get_gossip_method
from asgrad.errors import AsgradError, check_type
from asgrad.recipes import parts_of
from asgrad.trace import Trace

_STARTS = 200  # at which a run whose mixings change is looked at: more would take minutes
MOST_WORKERS = 2000  # every worker's share in every model is kept


def mixing_time(trace: Trace) -> float:
    """Return t_mix of a run in its steps; infinity if it ended before anything was spread.

    The least t such that for every start k and every distribution μ over the workers
    ‖(Π_{s=k}^{k+t−1} W_s) μ − 1/n‖₁ <= ½, W_s as the workers mixed in step s. It is exact where
    they do the same in every step, and in runs of up to 200; of others 200 starts are looked at,
    evenly spread, and fewer where there are 100 workers or more. With a server it is one more than
    the age of the oldest view that a step used.

    Parameters
    ----------
    trace : Trace

    Raises
    ------
    AsgradError
        If there are more than 2000 workers without a server, or they told one another codes.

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
    if n_workers > MOST_WORKERS:
        raise AsgradError(
            f"mixing_time: a run must have at most {MOST_WORKERS} workers, got {n_workers}; "
            "ag.graphs.Network.of(...).mixing_time bounds that of its graph."
        )
    parts = parts_of("mixing_time", trace.recipe, trace.header)
    if parts.encoder is not None:
        raise AsgradError(
            "mixing_time: workers must tell one another whole models, for what codes leave out "
            f"comes later or never, got {trace.header.recipe}; simulate it without the encoder."
        )
    pull = get_gossip_method(trace.header, parts).pull()
    which, matrices = mixing_matrices(trace.mixings, n_steps, n_workers)
    matrices = [_talking(matrix) for matrix in matrices]
    n_starts = 0
    if n_steps:
        n_starts = min(n_steps, _STARTS // (1 + n_workers // 100)) if np.ptp(which) else 1
    longest = 0
    for start in np.linspace(0, n_steps - 1, n_starts).astype(int):
        took = _spread(trace, which[start:], matrices, pull)
        if took is None:  # the run ended first, as it will for all later starts
            return float(max(longest, n_steps - start + 1)) if longest else np.inf
        longest = max(longest, took)
    return float(longest or np.inf)


def _spread(trace: Trace, which: np.ndarray, matrices: list[Any], pull: float) -> int | None:
    """Return after how many steps every worker's part is everywhere; `which` is W by step.

    Models go so far towards what W makes of them, see `Gossip.pull`.
    """
    bound, even = trace.header.bound, 1.0 / trace.n_workers
    eta, n_rounds = bound.get("acceleration", 0.0), int(bound.get("rounds", 1))
    shares = np.eye(trace.n_workers)  # a column for each μ that is one worker; others lie between
    apart = np.abs(shares - even).sum(axis=0)
    for step, matrix in enumerate(which):
        if matrix < 0:  # nobody talks
            continue
        mixing, rows = matrices[matrix]
        before = shares[rows]
        apart -= np.abs(before - even).sum(axis=0)
        for _ in range(n_rounds):
            now = shares[rows]
            mixed = now + pull * (mixing @ shares - now)
            shares[rows] = (1.0 + eta) * mixed - eta * before
            before = now
        apart += np.abs(shares[rows] - even).sum(axis=0)
        if apart.max() <= 0.5 + 1e-9:
            return step + 1
    return None


def _talking(matrix: Any) -> tuple[Any, np.ndarray]:
    """Return the rows of W that belong to workers who talk, and which these are."""
    rows = np.flatnonzero(np.diff(matrix.indptr) > 1)
    return matrix[rows], rows
