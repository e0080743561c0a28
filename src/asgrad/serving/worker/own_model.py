"""The trainable parameters of a `Learner`, which keeps its own model in the loop's module."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import torch

from asgrad.serving.worker.replica import Replica
from asgrad.serving.worker.tensors import copy_all, iter_chunks, view_as_chunks


class OwnModel:
    """Reads and changes the model y in the module of `replica`, in the layout of its `x`."""

    def __init__(self, replica: Replica):
        self._replica = replica
        self.x = replica.x

    def read(self) -> np.ndarray:
        """Return a copy of y."""
        y, tensors = np.empty_like(self.x), self._replica.list_trained()
        copy_all(view_as_chunks(y, tensors), iter_chunks(tensors))
        return y

    def write(self, y: np.ndarray) -> None:
        """Overwrite y."""
        with self._replica.edit() as tensors:
            copy_all(iter_chunks(tensors), view_as_chunks(y, tensors))

    @torch.no_grad()
    def add_change(self, spans: Sequence[slice], out: np.ndarray) -> None:
        """Add the values of x − y in `spans` to `out`, which holds them one after the other."""
        rest = torch.from_numpy(out)
        for chunk, part, x in self._split(self._replica.list_trained(), spans):
            rest[: len(x)].add_(x - chunk.reshape(-1)[part].cpu())
            rest = rest[len(x) :]

    @torch.no_grad()
    def blend(self, spans: Sequence[slice], weight: float) -> None:
        """Move y toward x in `spans`, by the fraction `weight` of their distance."""
        with self._replica.edit() as tensors:
            for chunk, part, x in self._split(tensors, spans):
                flat = chunk.detach().reshape(-1)
                flat[part].lerp_(x.to(flat.dtype).to(flat.device), weight)
                if not chunk.is_contiguous():  # `flat` may be a copy
                    chunk.copy_(flat.view(chunk.shape).clone())

    def _split(
        self, tensors: Sequence[torch.Tensor], spans: Sequence[slice]
    ) -> Iterator[tuple[torch.Tensor, slice, torch.Tensor]]:
        """Yield each chunk that overlaps the ascending `spans`, its part in them, and that of x."""
        x, begin = torch.from_numpy(self.x), 0
        for chunk in iter_chunks(tensors):
            end = begin + chunk.numel()
            for span in spans:
                start, stop = max(span.start, begin), min(span.stop, end)
                if start < stop:
                    yield chunk, slice(start - begin, stop - begin), x[start:stop]
            begin = end
