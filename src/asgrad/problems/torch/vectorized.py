"""Gradients and evaluations of a PyTorch module at many models; needs the extra `torch`."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch.utils.flop_counter import FlopCounterMode

from asgrad.errors import AsgradError, GradientError, ArgumentTypeError, describe_error, short_repr
from asgrad.kernels.random import job_stream
from asgrad.problems.base import WHOLE, NeededRange, Problem, is_diverged
from asgrad.problems.torch.batch import Batch, map_tensors, get_tensors
from asgrad.problems.torch.evaluation import ModuleEvaluator
from asgrad.problems.torch.gradient import ModuleReplica, backward, is_large
from asgrad.problems.torch.model_checks import is_vmap_faster
from asgrad.problems.torch.module import FlatModule, as_array
from asgrad.problems.torch.random import seed_global_rngs
from asgrad.problems.torch.sampling import BatchSampler
from asgrad.problems.torch.settings import reproducible_settings
from asgrad.problems.torch.shards import ShardedData, TensorSource, BatchBuffer

MEMORY_BUDGET = 1 << 26
"""Bytes that what is computed together may hold, unless a single batch needs more."""
_FEW_ROWS = 256
_FEW_FLOPS = 4_000_000
_TIMING = threading.Lock()  # one thread decides for all, so that they compute the same bits


class VectorizedProblem(Problem):
    """What runs and replays ask of a module: one model after the other, or many at once.

    `TorchProblem` sets what stands here without a value.
    """

    device: torch.device
    batch: int
    _module: FlatModule
    _training: ShardedData
    _evaluation: ModuleEvaluator
    _augment: Callable[..., Any] | None
    _augments_targets: bool
    _augments_bytes = False
    """Whether `augment` makes real numbers of bytes, which are still to be divided by 255."""
    _uses_global_rng: bool
    """Whether something draws from the global generators in a gradient."""
    _backward_uses_global_rng: bool
    """Whether a backward pass may draw as well, since it calls layers once more."""
    _bytes_per_sample: int
    """What a row needs while a gradient is computed."""
    _supports_vmap: bool
    """Whether the module can be computed at several models together."""
    _needed: NeededRange | None = None
    _vmap_is_faster: bool | None = None
    """Whether lanes are faster together than one by one; None until there are some."""

    @cached_property
    def gains_by_threads(self) -> bool:
        """Whether a gradient is large enough that it is not mostly torch's own bookkeeping.

        That holds the interpreter's lock, so that lanes are better kept together.
        """
        # It stops counting where a module computes slopes itself.
        with FlopCounterMode(display=False) as counter, suppress(RuntimeError):
            self.gradient(as_array(self._module.start), 0)
        return bool(counter.get_total_flops() > _FEW_FLOPS)

    def gradient(
        self, x: np.ndarray, worker: int, draw: int = 0, rng: np.random.Generator | None = None
    ) -> np.ndarray:
        """Return a stochastic gradient of f_worker at x, of shape (dim,) and the type of x."""
        x = np.asarray(x)
        out = np.empty(self.dim, x.dtype if x.dtype.kind == "f" else self.dtype)
        self._differentiate(x, worker, draw, rng or np.random.default_rng(0), out)
        return out

    def _differentiate(
        self, x: np.ndarray, worker: int, draw: int, rng: np.random.Generator, out: np.ndarray
    ) -> None:
        """Write a stochastic gradient of f_worker at x into `out`, in whose type it is computed."""
        with reproducible_settings(self.device):
            learner = self._module.get_replica(out.dtype)
            module, needed = learner.prepare(x), self._needed and self._needed(worker, draw)
            with self._seeded(rng):
                batch = self._sample(worker, draw, rng, self._get_batch_buffer(learner))
                loss = self._module.call_with_loss(module, *batch, learner.dtype)[0]
                if self._backward_uses_global_rng:
                    learner.differentiate(loss, out, needed)
                    return
            learner.differentiate(loss, out, needed)

    def _gradient_of_lanes(
        self, values: Any, indices: Any, layout: Any, x: Any, worker: Any, draw: Any, key: Any,
        out: Any, scratch: Any, picks: Any,
    ) -> None:  # fmt: skip
        """Compute the gradient in as many lanes at once as fit, if the module can."""
        if draw == WHOLE:
            super()._gradient_of_lanes(
                values, indices, layout, x, worker, draw, key, out, scratch, picks
            )
            return
        seed, n_lanes = job_stream(key, worker, draw) & (2**63 - 1), x.shape[1]
        together = 1
        if n_lanes > 1 and self._supports_vmap:
            together = min(n_lanes, self._max_models_per_call(self._get_batch_size(int(worker))))
        if together == 1 or not self._gains_by_lanes(x[:, :together], int(worker)):
            self._gradients_one_by_one(x, int(worker), int(draw), seed, out)
            return
        rng = self._generator(seed)
        try:
            with reproducible_settings(self.device):
                with self._seeded(rng):  # of a module that draws no lanes are computed together
                    batch = self._sample(int(worker), int(draw), rng)
                for first in range(0, n_lanes, together):
                    lanes = slice(first, first + together)
                    flats = self._rows(x[:, lanes]).requires_grad_()
                    backward(self._module.sum_of_losses(flats, *batch))
                    out[:, lanes] = as_array(flats.grad).T
        except Exception:  # no batching rule, or it only fits one by one, or one lane fails
            self._supports_vmap = self._supports_vmap and is_diverged(x)
            self._gradients_one_by_one(x, int(worker), int(draw), seed, out)

    def _gradients_one_by_one(
        self, x: np.ndarray, worker: int, draw: int, seed: int, out: np.ndarray
    ) -> None:
        """Compute the gradient lane by lane."""
        for lane in range(x.shape[1]):
            rng = self._generator(seed)
            try:
                self._differentiate(x[:, lane], worker, draw, rng, out[:, lane])
            except AsgradError:
                raise
            except Exception as error:
                if not is_diverged(x[:, lane]):
                    raise GradientError.of("TorchProblem", worker, draw, error) from error
                out[:, lane] = np.nan

    def _gains_by_lanes(self, x: np.ndarray, worker: int) -> bool:
        """Say whether lanes are computed faster together; they are timed when there are some."""
        with _TIMING, suppress(Exception):  # the gradient itself says better what is wrong
            if self._vmap_is_faster is None:
                with reproducible_settings(self.device):
                    batch = self._training.shard(worker, self._get_batch_size(worker))
                    flats = self._rows(x)
                    on_cpu = self.device.type == "cpu"
                    self._vmap_is_faster = not on_cpu or is_vmap_faster(self._module, flats, batch)
            return self._vmap_is_faster
        return True

    def _evaluate_columns(
        self, values: Any, indices: Any, layout: Any, x: Any, metrics: Any, out: Any, scratch: Any,
        picks: Any,
    ) -> None:  # fmt: skip
        """Evaluate one by one, models of small networks as many at once as fit."""
        n_columns = x.shape[1]
        can = self._supports_vmap and self._vmap_is_faster is not False
        can = can and not self._evaluation.updates_buffers and not self.gains_by_threads
        together = min(n_columns, self._max_models_per_call(self._evaluation.chunk_size)) if can else 1
        for first in range(0, n_columns, together):
            some = slice(first, first + together)
            try:
                with reproducible_settings(self.device):
                    self._evaluate_together(
                        x[:, some], metrics[:, some], out[:, some], together > 1
                    )
            except Exception as error:
                if together > 1:  # no batching rule, or it only fits one by one, or one model fails
                    self._supports_vmap = is_diverged(x[:, some])
                    for i in range(first, n_columns):
                        one = slice(i, i + 1)
                        self._evaluate_columns(
                            values, indices, layout, x[:, one], metrics[:, one], out[:, one],
                            scratch, picks,
                        )  # fmt: skip
                    return
                if not is_diverged(x[:, some]):
                    if isinstance(error, AsgradError):  # of a row that cannot be read
                        raise
                    raise AsgradError(
                        f"TorchProblem: an evaluation failed: {describe_error(error)}"
                    ) from error
                metrics[:, first] = np.nan

    def _evaluate_together(self, x: Any, metrics: Any, out: Any, lanes: bool) -> None:
        """Evaluate some columns at once, or a single one."""
        block = np.ascontiguousarray(x.T)
        if lanes or self.evaluates_gradient:
            flat = self._flat(block if lanes else block[0]).requires_grad_(self.evaluates_gradient)
        elif is_large(block):  # no copy, where its losses are computed with it
            flat = torch.from_numpy(block[0]).to(self.device)
        else:
            flat = self._module.get_replica(block.dtype).load_parameters(block[0])
        metrics[0], metrics[2], metrics[3] = self._evaluation.measure(flat)
        metrics[1] = np.nan
        if self.evaluates_gradient:
            out[:] = as_array(flat.grad).reshape(-1, self.dim).T
            metrics[1] = np.square(out, dtype=np.float64).sum(axis=0)

    def _max_models_per_call(self, n_rows: int) -> int:
        """Return how many models may go through batches of so many rows together."""
        return max(1, MEMORY_BUDGET // (n_rows * self._bytes_per_sample))

    def _get_batch_size(self, worker: int) -> int:
        """Return how many rows a stochastic gradient takes."""
        return self._training.get_batch_size(worker, self.batch)

    def _generator(self, seed: int) -> Any:
        """Return the generator of one gradient, or what stands for it where it only picks rows."""
        others_draw = self._uses_global_rng or self._augment is not None
        return np.random.default_rng(seed) if others_draw else BatchSampler(seed)

    def _seeded(self, rng: np.random.Generator) -> AbstractContextManager[None]:
        """Seed the global generators for one gradient, if something draws from them."""
        return seed_global_rngs(int(rng.integers(2**63))) if self._uses_global_rng else nullcontext()

    def _get_batch_buffer(self, learner: ModuleReplica) -> BatchBuffer | None:
        """Return where a thread's batches are gathered, if they are small and stay as they are."""
        source = self._training.source
        if not (type(source) is TensorSource and self._augment is None and 0 < self.batch <= _FEW_ROWS):
            return None
        if learner.batch_buffer is None or learner.batch_buffer.source is not source:
            learner.batch_buffer = BatchBuffer(source, self.batch)
        return learner.batch_buffer

    def _sample(
        self, worker: int, draw: int, rng: np.random.Generator, tray: BatchBuffer | None = None
    ) -> Batch:
        """Return the rows of one stochastic gradient."""
        batch = self._training.sample_batch(worker, draw, self.batch, rng, tray)
        if self._augment is None:
            return batch
        if self._get_batch_size(worker) == self._training.size(worker):
            batch = Batch(*map_tensors(torch.clone, batch))  # not to change the data themselves
        made = self._augmented(batch, rng)
        if not self._augments_bytes:
            return made
        given = iter(get_tensors(batch.inputs))

        def scaled(part: torch.Tensor) -> torch.Tensor:
            was_bytes = next(given, part).dtype == torch.uint8
            return part / 255 if was_bytes and part.is_floating_point() else part

        return made._replace(inputs=map_tensors(scaled, made.inputs))

    def _augmented(self, batch: Batch, rng: np.random.Generator) -> Batch:
        """Return what `augment` makes of some rows."""
        assert self._augment is not None
        if not self._augments_targets:
            return batch._replace(inputs=self._augment(batch.inputs, rng))
        made = self._augment(*batch, rng)
        if not (isinstance(made, tuple | list) and len(made) == 2):
            raise ArgumentTypeError(
                "TorchProblem: augment(inputs, targets, rng) must return (inputs, targets), "
                f"got {short_repr(made)}; one that changes inputs alone is to take (inputs, rng)."
            )
        return Batch(*made)

    def _rows(self, x: np.ndarray) -> torch.Tensor:
        """Return a copy of models, of shape (dim, n_lanes), with a row for each, on the device."""
        rows = torch.empty(x.shape[::-1], dtype=getattr(torch, x.dtype.name))
        rows.numpy()[:] = x.T
        return rows.to(self.device)

    def _flat(self, x: np.ndarray) -> torch.Tensor:
        """Return a copy of x as a tensor on the device."""
        numbers = np.asarray(x)
        if numbers.dtype.kind != "f":
            numbers = numbers.astype(self.dtype)
        return torch.tensor(numbers, device=self.device)
