"""Base class of shared-memory schemes; `training.shared_memory` runs the threads."""

from __future__ import annotations

from abc import ABC
from typing import ClassVar

import numpy as np

from asgrad._base.specs import label
from asgrad.errors import AsgradError
from asgrad.methods.memory.constants import ALTERNATING, BLOCKS, GROUPS, KIND, OWN_BLOCK
from asgrad.methods.parts.encoders.base import Shapes


class Scheme(ABC):
    """Base class of the protocols by which threads read and update a shared model."""

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    kind: ClassVar[int]
    """The update protocol's constant in `memory.constants`, for the compiled thread loop."""
    is_consistent: ClassVar[bool] = False
    """Whether every read returns a complete model version, which makes the run replayable."""

    takes_sparse: ClassVar[bool] = True
    """Whether the cost of a sparse update is proportional to its number of nonzeros."""
    knows_delays: ClassVar[bool] = True
    """Whether a thread knows the delay of a gradient when it applies it."""
    lag: ClassVar[str] = "τ_max + P − 1"
    """Formula for the most steps by which the model that a thread read lags the shared one."""

    @property
    def why_unbounded(self) -> str:
        """Reason why the delays do not bound a thread's read error; empty if they do.

        The read error is the distance between the model that the thread read and the shared model.
        """
        return ""

    @property
    def why_feedback_fails(self) -> str:
        """Reason why error feedback may never apply its residual, or "" if it always does."""
        alternates = self.settings().get(BLOCKS) == ALTERNATING
        return (
            "the residual may be discarded along with other threads' blocks" if alternates else ""
        )

    def lags(
        self, step: np.ndarray, read_step: np.ndarray, worker: np.ndarray, n_threads: int
    ) -> np.ndarray:
        """Return a bound on the number of steps between each gradient's view and the model.

        The bound includes writes that other threads had started but not finished at the read.

        Parameters
        ----------
        step, read_step, worker : numpy.ndarray of int, shape (n_gradients,)
            The step that applied each gradient, the step that it read, and its thread.
        n_threads : int
            Number of threads P.
        """
        return step - read_step + n_threads - 1

    @property
    def n_copies(self) -> int:
        """Number of model copies that thread groups update and average; 1 without groups."""
        return self.settings().get(GROUPS, 1)

    @property
    def updates_all_coordinates(self) -> bool:
        """Whether every gradient updates all coordinates, rather than only its thread's block."""
        return BLOCKS not in self.settings()

    @property
    def needs_same_data(self) -> bool:
        """Whether threads need IID data, because each coordinate is trained by one thread only."""
        return self.settings().get(BLOCKS) == OWN_BLOCK

    @property
    def label(self) -> str:
        """The shared-memory scheme and its options in command-line syntax."""
        return label(self)

    def n_model_vectors(self, n_threads: int) -> int:
        """Return the number of model-sized vectors to allocate for `n_threads` threads."""
        return 1 + n_threads

    def vector_indices(self, worker: int, n_threads: int) -> tuple[int, int]:
        """Return the indices of two model-sized vectors used by thread `worker` of `n_threads`.

        The thread writes its updates to the first, and computes its gradients at the second.
        """
        return 0, 1 + worker

    def shard_group(self, worker: int, n_threads: int) -> range:
        """Return the threads that share their data shards with thread `worker` of `n_threads`."""
        return range(worker, worker + 1)

    def block(self, worker: int, dim: int, n_threads: int, shapes: Shapes = ()) -> tuple[int, int]:
        """Return the coordinate range [start, end) owned by a thread.

        Each block has ⌊d/P⌋ coordinates, and the last thread also gets the remainder.

        Parameters
        ----------
        worker : int
            Index of the thread.
        dim : int
            Model dimension d.
        n_threads : int
            Number of threads P.
        shapes : tuple of tuple of int
            Shapes of the model's tensors. Only schemes with groups use them.
        """
        size = dim // n_threads
        if size == 0 and BLOCKS in self.settings():
            raise AsgradError(
                f"{type(self).__name__}: the model needs at least one coordinate per thread, "
                f"got dimension {dim} for {n_threads} threads. Use fewer workers."
            )
        return worker * size, dim if worker == n_threads - 1 else (worker + 1) * size

    def settings(self) -> dict[int, int]:
        """Return the scheme's options for the compiled loop, keyed by `memory.constants` index."""
        return {KIND: self.kind}
