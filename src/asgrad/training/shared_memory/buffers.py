"""The arrays that the threads of a run share, and those that each has for itself."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from asgrad.encoders.base import Encoder, n_remembered
from asgrad.kernels.atomics import MUTEX_WORDS
from asgrad.kernels.vectors import aligned_zeros, new_norm_buffer
from asgrad.memory.constants import GROUPS, N_SETTINGS, NEVER
from asgrad.problems.base import N_TOLD

LINE = 16
"""Numbers between two cells that different threads write: two cache lines, which come together."""
_ALIGNED = 64  # bytes
LOG_ROWS = 1 << 14
"""Jobs after which a thread hands in its log."""
JOB_DTYPE = np.dtype(
    [
        ("read_step", np.int64),
        ("step", np.int64),
        ("retries", np.int64),
        ("end", np.int64),
        ("worker", np.int64),
        ("view", np.float64),
        ("length", np.float64),
    ]
)
"""A row of a log: the step that the job read, and the one that it made, or what became of it; how
often it tried in vain; the clock's nanoseconds at its end; ‖x_now − view‖² where that was measured,
else NaN; ‖g‖²."""
_MEASURED_FROM = 5  # of these columns

# cells: counters, and what is published, each on lines of its own
STEP, STOP, ARRIVED, NONFINITE_JOBS, PUBLISHED, AVERAGING, RESERVED_STEPS, LOCK, N_CELLS = (
    i * LINE for i in range(9)
)
SLOT_BITS = 16
"""Of what stands in PUBLISHED those that say the place; 47 are left for the step."""
# In the cell STOP: why threads begin no other job.
FINISHED, PAUSED = 1, 2
# cursor: who a thread is, where its job stands, and the block of coordinates that it owns
WORKER, DRAW, LOGGED, VIEW_SLOT, READ_STEP, WRITTEN, MEASURED, BLOCK_START, BLOCK_END = range(9)
MODEL_SLOT, GROUP_READ_STEP = 9, 10
DRAW_LIMIT, MAX_DELAY = 11, 12  # the draw before which it waits for the others; its longest delay so far
# and of a thread with a copy of its own, see `downpour`: steps that it may still make, and has made
# since it read the model; numbers that it has written since; up to where its log knows its steps,
# and where the job stands whose view it has noted
STEPS_LEFT, LOCAL_STEPS, WRITTEN_SINCE_EXCHANGE, NUMBERED_ROWS, MEASURED_ROW = range(13, 18)
# the threads with which it shares its rows: the first, and how many, see `groups.owner_of`
GROUP_START, GROUP_SIZE, N_CURSORS = range(18, 21)
NOTHING_READ = -1
# In a log, in the place of the step that a gradient made, where it made none.
DROPPED, NONFINITE, IN_FLIGHT = -1, -2, -3


_NOTHING = np.zeros(1)


class SharedBuffers(NamedTuple):
    """What all threads read and write."""

    models: np.ndarray
    """float of shape (n_places, dim and a little more, 1): each vector begins with a cache line, as
    PyTorch's own tensors do, whose bits may depend on that. Leashed-SGD publishes one after the
    other; else the model stands in the first place, and behind it what each thread has read."""
    dim: int
    residuals: np.ndarray
    """float of shape (n_threads, dim, 1), by which x̃ is followed, see `auxiliary`; without an
    encoder of no thread."""
    references: np.ndarray
    """int64 of shape (n_places · LINE,): how many hold each place; it is free at 0."""
    cells: np.ndarray
    """int64."""
    counts: np.ndarray
    """int64 of shape (n_groups · LINE,): how many steps each group has made, and behind it at how
    many its copy was last averaged."""
    settings: np.ndarray
    """int64; nobody changes them."""
    stepsize: np.ndarray
    """float of shape (1,): γ."""
    rule: np.ndarray
    """float64: what the stepsize rule reads."""
    encoder: np.ndarray
    """float64: what the encoder reads."""
    reach: float
    """See `Encoder.reach`."""


class ThreadBuffers(NamedTuple):
    """What one thread has for itself."""

    gradient: np.ndarray
    """float of shape (dim, 1)."""
    scale: np.ndarray
    """float of shape (1,): the factor of the stepsize rule."""
    scratch: np.ndarray
    picks: np.ndarray
    cursor: np.ndarray
    """int64."""
    touched: np.ndarray
    """int64: where a sparse gradient stands, see `problems.base.sparse_type`."""
    memory: np.ndarray
    """What the encoder remembers, float of shape (n_blocks, dim, 1)."""
    previous_memory: np.ndarray
    """What it did before the job: a gradient may be dropped in the end, or come too late."""
    encoder_scratch: np.ndarray
    computed: np.ndarray
    """The gradient before it was encoded, float of shape (dim, 1); without an encoder `gradient`
    itself."""
    residuals: np.ndarray
    """Its part of `SharedBuffers.residuals`; of a thread with a copy of its own, until it brings it."""
    log: np.ndarray
    """int64 of shape (LOG_ROWS, 7), a row a job: the numbers of `JOB_DTYPE`."""
    distances: np.ndarray
    """float64 of shape (LOG_ROWS, 2): the last two of them."""
    sums: np.ndarray
    """Working space for them."""


def make_shared_buffers(
    n_places: int,
    x: np.ndarray,
    settings: dict[int, int],
    stepsize: float,
    rule: np.ndarray = _NOTHING,
    encoder: np.ndarray = _NOTHING,
    n_encoding: int = 0,
    reach: float = 1.0,
) -> SharedBuffers:
    """Return what the threads of a run share, with the model `x`, of shape (dim,), in the first
    place, published. `n_encoding` threads have an encoder."""
    models = aligned_zeros((n_places, x.size + -x.size % (_ALIGNED // x.itemsize), 1), x.dtype)
    kept_back = np.zeros((n_encoding, x.size, 1), x.dtype)
    references = aligned_zeros(n_places * LINE, np.int64)
    references[0] = 1
    cells = aligned_zeros(N_CELLS + MUTEX_WORDS, np.int64)
    chosen = np.zeros(N_SETTINGS, np.int64)
    chosen[GROUPS] = 1
    for which, value in settings.items():
        chosen[which] = value
    models[: chosen[GROUPS], : x.size, 0] = x
    counts = aligned_zeros(int(chosen[GROUPS]) * LINE, np.int64)
    gamma = np.array([stepsize], x.dtype)
    return SharedBuffers(
        models, x.size, kept_back, references, cells, counts, chosen, gamma, rule, encoder, reach
    )


def make_thread_buffers(
    worker: int,
    places: tuple[int, int],
    block: tuple[int, int],
    dim: int,
    dtype: Any,
    buffers: tuple[Any, Any],
    encoder: Encoder | None = None,
    kept_back: np.ndarray | None = None,
) -> ThreadBuffers:
    """Return what a thread has for itself.

    `places` are those of the model that it changes and of its copies of that; it owns the
    coordinates of `block`, from the first to before the last.
    """
    cursor, touched = _apart(N_CURSORS, np.int64), _apart(N_TOLD + buffers[1].size, np.int64)
    picks = touched[N_TOLD : N_TOLD + buffers[1].size]
    picks[:] = buffers[1]
    cursor[WORKER], cursor[MODEL_SLOT], cursor[VIEW_SLOT] = worker, *places
    cursor[BLOCK_START], cursor[BLOCK_END] = block
    cursor[GROUP_START], cursor[GROUP_SIZE] = worker, 1
    cursor[DRAW_LIMIT] = NEVER
    cursor[WRITTEN] = NEVER  # so that the first job's view is measured
    cursor[READ_STEP], cursor[WRITTEN_SINCE_EXCHANGE], cursor[MEASURED_ROW] = NOTHING_READ, NEVER, -1
    log = np.empty(LOG_ROWS, JOB_DTYPE)
    log["worker"] = worker
    gradient = np.zeros((dim, 1), dtype)
    return ThreadBuffers(
        gradient=gradient,
        scale=_apart(1, dtype),
        scratch=buffers[0],
        picks=picks,
        cursor=cursor,
        touched=touched,
        memory=np.zeros((n_remembered(encoder), dim, 1), dtype),
        before=np.zeros((n_remembered(encoder), dim, 1), dtype),
        encoder_scratch=np.zeros(encoder.n_scratch(dim) if encoder else 0, np.int64),
        computed=np.zeros_like(gradient) if encoder else gradient,
        kept_back=np.zeros((dim if encoder else 0, 1), dtype) if kept_back is None else kept_back,
        log=log.view(np.int64).reshape(LOG_ROWS, -1),
        distances=log.view(np.float64).reshape(LOG_ROWS, -1)[:, _MEASURED_FROM:],
        sums=new_norm_buffer(1),
    )


def _apart(size: int, dtype: Any) -> np.ndarray:
    """Return zeros on lines of their own: what one thread writes may not slow another down."""
    return aligned_zeros(-(-size // LINE) * LINE, dtype)
