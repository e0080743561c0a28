"""The numbers of a replay: models, directions, tables, for some lanes."""

from __future__ import annotations

from math import isfinite
from typing import Any, NamedTuple

import numpy as np

from asgrad._utils.registry import label
from asgrad.encoders.base import n_remembered, strays_of
from asgrad.engine.replay.diagnostics import MODEL, N_MEASURED, NOISE
from asgrad.engine.replay.fused_step import allocate_sums
from asgrad.kernels.simd import SIMD_WIDTH
from asgrad.kernels.vectors import aligned_zeros
from asgrad.optimizers.sgd import has_momentum
from asgrad.problems.base import Problem
from asgrad.recipes import Parts
from asgrad.stepsizes import Constant
from asgrad.work.base import n_local_blocks

VIRTUAL_TABLE = 2
"""Where in `ReplayBuffers.followed` the table's sum stands, and behind it the entries."""
_RUN = 512  # numbers in a run of the stepsizes
_COLUMNS = 32  # models evaluated together
_SNAPSHOT_BYTES = 1 << 26
_WITHOUT_LANES = (
    *("runs", "paces", "shares", "distance_sums", "table_weights"),
    *("snapshots", "scratch", "picks", "encoder_scratch"),
)


class ReplayBuffers(NamedTuple):
    """The numbers of a replay; most arrays end with the axis of the lanes."""

    gammas: np.ndarray
    """γ of every lane, float of shape (n_lanes,)."""
    stepsizes: np.ndarray
    """What a schedule makes of them in the step at hand, of the same shape."""
    runs: np.ndarray
    """The stepsizes over and over, float of shape (a multiple of n_lanes,)."""
    paces: np.ndarray
    """For x̃: the factors of the stepsize rule, over and over for a period of `distance_sums`."""
    scales: np.ndarray
    """Working space, one number a lane."""
    shares: np.ndarray
    """Working space: an entry's old weight, its new one, and 1 if what it holds stays in it."""
    models: np.ndarray
    """Model versions, float of shape (n_slots, dim, n_lanes)."""
    gradient: np.ndarray
    """One job's gradient, (dim, n_lanes)."""
    direction: np.ndarray
    """d_s, (dim, n_lanes)."""
    version_sum: np.ndarray
    """Gradients of one model that are added up before their factor is applied, (dim, n_lanes); no
    row where each enters by itself."""
    table: np.ndarray
    """Sums of the gradients held in each entry, (n_entries, dim, n_lanes)."""
    table_sum: np.ndarray
    """Σ weight · entry, (dim, n_lanes); one row suffices when there is no table."""
    encoder_memory: np.ndarray
    """(n_workers, n_blocks, dim, n_lanes); no worker where nothing is remembered."""
    local: np.ndarray
    """A worker's own model within a job, and its gradient there, (2, dim, n_lanes); one row
    suffices where every job is one gradient."""
    correction_memory: np.ndarray
    """(n_blocks, dim, n_lanes)."""
    optimizer_memory: np.ndarray
    """(n_blocks, dim, n_lanes)."""
    virtual: np.ndarray
    """Where views are measured against x̃_s, and that does not follow from the momentum: x̃_s,
    (1, dim, n_lanes). It moves by gradients as they were computed: where they are encoded the sum
    of the step's comes next, then that of a table of them and its entries, if there is one."""
    distances: np.ndarray
    """What `replay` measures of views, squares as `Views` has them, float64 of shape
    (N_MEASURED, n_steps, n_lanes); no step where nobody asks."""
    distance_sums: np.ndarray
    """Working space for them, see `allocate_sums`."""
    table_weights: np.ndarray
    """float64 of shape (n_entries,)."""
    snapshots: np.ndarray
    """Models that wait to be evaluated, (dim, n_columns)."""
    scratch: np.ndarray
    picks: np.ndarray
    encoder_scratch: np.ndarray


def allocate_buffers(
    problem: Problem,
    parts: Parts,
    stepsizes: np.ndarray,
    dtype: Any,
    n_slots: int,
    n_entries: int,
    *,
    local: bool = False,
    n_measured: int = 0,
) -> ReplayBuffers:
    """Allocate the numbers of some lanes; the models are left to be filled in.

    `local`: there are jobs of several gradients. `n_measured`: steps whose views are measured.
    """
    dim, lanes = problem.dim, stepsizes.size
    n_floats, n_picks = problem.workspace(lanes)
    n_corrected, n_optimized = _remembered(problem, parts)
    n_encoded, n_local = n_remembered(parts.encoder), _n_local(parts, local)
    sums, distances = allocate_sums(lanes), np.zeros((N_MEASURED, n_measured, lanes))
    distances[: count_diagnostics(parts)] = 0.0  # a new page that is read first is made twice
    return ReplayBuffers(
        gammas=stepsizes.astype(dtype),
        stepsizes=stepsizes.astype(dtype),
        runs=_repeated(stepsizes.astype(dtype)),
        paces=np.ones(sums.shape[1], dtype),
        scales=np.zeros(lanes, dtype),
        shares=np.zeros(3, dtype),
        models=aligned_zeros((n_slots, dim, lanes), dtype),
        gradient=aligned_zeros((dim, lanes), dtype),
        direction=aligned_zeros((dim, lanes), dtype),
        version_sum=np.zeros((dim if sums_by_version(parts) else 0, lanes), dtype),
        table=aligned_zeros((n_entries, dim, lanes), dtype),
        table_sum=aligned_zeros((dim if n_entries else 1, lanes), dtype),
        encoder_memory=aligned_zeros(
            (problem.n_workers if n_encoded else 0, n_encoded, dim, lanes), dtype
        ),
        local=aligned_zeros((n_local or 2, dim if n_local else 1, lanes), dtype),
        correction_memory=aligned_zeros((n_corrected, dim, lanes), dtype),
        optimizer_memory=aligned_zeros((n_optimized, dim, lanes), dtype),
        virtual=aligned_zeros((_n_followed(parts, n_entries) if n_measured else 0, dim, lanes), dtype),
        distances=distances,
        distance_sums=sums,
        table_weights=np.zeros(n_entries),
        snapshots=np.empty((dim, 0), dtype),
        scratch=np.empty(n_floats, dtype),
        picks=np.arange(n_picks),
        encoder_scratch=np.zeros(parts.encoder.n_scratch(dim) if parts.encoder else 0, np.int64),
    )


def estimate_buffer_bytes(
    problem: Problem,
    parts: Parts,
    n_lanes: int,
    dtype: Any,
    n_slots: int,
    n_entries: int,
    *,
    local: bool = False,
    views: bool = False,
) -> int:
    """Return how many bytes `allocate_buffers` takes, and evaluations beside it, nearly."""
    n_blocks = n_slots + 2 + n_entries + (n_entries > 0)  # gradient, direction; the table's sum
    n_blocks += sum(_remembered(problem, parts)) + sums_by_version(parts)
    n_blocks += _n_local(parts, local) + views * _n_followed(parts, n_entries)
    n_blocks += problem.n_workers * n_remembered(parts.encoder)
    columns = evaluation_batch_size(problem.dim, n_lanes)
    n_floats, n_picks = problem.workspace(columns)
    evaluated = 3 * problem.dim * columns  # the models that wait, a copy, and their gradients
    size = np.dtype(dtype).itemsize
    n_integers = n_picks + (parts.encoder.n_scratch(problem.dim) if parts.encoder else 0)
    return size * (problem.dim * n_lanes * n_blocks + evaluated + n_floats) + 8 * n_integers


def describe_buffers(problem: Problem, parts: Parts, n_slots: int, n_entries: int) -> str:
    """Say what blocks there are; with what the optimizer remembers, if that is most of it."""
    named = f"{n_slots} models and {n_entries} table entries of dimension {problem.dim}"
    if parts.optimizer.n_blocks_of(problem.dim) <= n_slots + n_entries:
        return named
    return f"{named}, and what {label(parts.optimizer)} remembers,"


def sums_by_version(parts: Parts) -> bool:
    """Say whether gradients of one model are added up before their factor is applied.

    So a live run need not keep each of them until the step that says their delay. With a stepsize
    that does not depend on it they are added up in any case; a correction sees each by itself.
    """
    return parts.correction is None and not isinstance(parts.stepsize, Constant)


def has_virtual_iterate(parts: Parts) -> bool:
    """Say whether x̃ has to be followed beside x, and can be: gradients are encoded, or there is
    momentum; and what each brings in the end depends on no other."""
    return parts.correction is None and isfinite(parts.reach) and not parts.is_direct


def count_diagnostics(parts: Parts) -> int:
    """Return how many of `ReplayBuffers.distances` may be more than 0; they stand first."""
    return MODEL if not has_virtual_iterate(parts) else N_MEASURED if strays_of(parts.encoder) else NOISE


def _n_local(parts: Parts, several: bool) -> int:
    """Return how many blocks a worker needs for a model of its own."""
    return n_local_blocks(parts.work, several or strays_of(parts.encoder) > 0)


def _n_followed(parts: Parts, n_entries: int) -> int:
    """Return how many blocks it takes to follow x̃."""
    if not has_virtual_iterate(parts):
        return 0
    if parts.encoder is None:
        return int(parts.schedule is not None or not has_momentum(parts.optimizer))
    return VIRTUAL_TABLE + n_entries + (n_entries > 0)


def _remembered(problem: Problem, parts: Parts) -> tuple[int, int]:
    """Return how many model-sized blocks correction and optimizer remember."""
    correction = parts.correction
    corrected = correction.n_blocks(problem.n_workers) if correction else 0
    return corrected, parts.optimizer.n_blocks_of(problem.dim)


def evaluation_batch_size(dim: int, lanes: int) -> int:
    """Return how many models are evaluated together: some of every lane."""
    room = max(1, _SNAPSHOT_BYTES // (8 * dim * lanes))
    return lanes * min(max(1, _COLUMNS // lanes), room)


def _repeated(stepsizes: np.ndarray) -> np.ndarray:
    """Return the stepsizes over and over: a long run, but one that stays in the fastest cache."""
    return np.tile(stepsizes, max(SIMD_WIDTH, _RUN // max(1, stepsizes.size)))


def keep_lanes(blocks: ReplayBuffers, lanes: np.ndarray) -> ReplayBuffers:
    """Return the blocks of the lanes that are marked; those that have diverged are left out."""
    n_lanes = int(lanes.sum())
    kept = {
        name: np.ascontiguousarray(array[..., lanes])
        for name, array in blocks._asdict().items()
        if name not in _WITHOUT_LANES
    }
    kept["runs"] = _repeated(kept["stepsizes"])
    kept["distance_sums"] = allocate_sums(n_lanes)
    kept["paces"] = np.ones(kept["distance_sums"].shape[1], blocks.paces.dtype)
    return blocks._replace(**kept)
