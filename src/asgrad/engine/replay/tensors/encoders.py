"""The encoders' kernels on tensors, with the arguments that `Encoder` describes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from asgrad.engine.replay.tensors.wire_formats import round_to_format
from asgrad.methods.parts.encoders import Clip, Int8, PrivateMomentum, TopK
from asgrad.methods.parts.encoders.download_compression import publish_model
from asgrad.methods.parts.encoders.private_momentum import _NESTEROV
from asgrad.methods.parts.encoders.sparse import n_kept
from asgrad.methods.parts.encoders.top_k import _PER_TENSOR

_NORM_CHUNK = 1 << 18  # on a CPU, the rounding error of a norm grows with its length


def _clip(parameters: np.ndarray, g: Tensor, *_: Any) -> None:
    threshold = parameters.item(0)
    if not g.is_cpu:  # dividing by the largest magnitude keeps the squares from overflowing
        largest = g.abs().max().clamp_(min=1.0)
        norm = torch.linalg.vector_norm(g / largest).mul_(largest)
        g.div_(norm.div_(threshold).clamp_(min=1.0))
        return
    norms = [torch.linalg.vector_norm(chunk).item() for chunk in g.split(_NORM_CHUNK)]
    if (norm := math.hypot(*norms)) == math.inf:
        norm = torch.linalg.vector_norm(g, dtype=torch.float64).item()
    if norm > threshold:
        g.mul_(threshold / norm)


def _add_momentum(
    parameters: np.ndarray,
    g: Tensor,
    worker: int,
    draw: int,
    key: int,
    memory: Tensor,
    scratch: Any,
) -> None:
    momentum, m = parameters.item(0), memory[0]
    torch.add(g, m, alpha=momentum, out=m)
    if parameters.size == 2 and parameters[1] == _NESTEROV:
        g.add_(m, alpha=momentum)
    else:
        g.copy_(m)


def _keep_largest(parameters: np.ndarray, g: Tensor, *_: Any) -> None:
    if parameters[0] == _PER_TENSOR:
        sizes, counts = parameters[1:].astype(np.int64).reshape(-1, 2).T.tolist()
    else:
        sizes, counts = [len(g)], [n_kept.py_func(parameters, len(g))]
    for values, k in zip(g.view(-1).split(sizes), counts, strict=True):
        magnitudes = values.abs().nan_to_num_(math.inf)
        # `topk` breaks ties in any order, but the kernel keeps the first of them.
        cutoff = magnitudes.topk(k, sorted=False).values.min()
        is_above, is_tied = magnitudes > cutoff, magnitudes == cutoff
        is_kept = is_above | (is_tied & (is_tied.cumsum(0) <= k - is_above.sum()))
        values.masked_fill_(~is_kept, 0)


def _round(parameters: np.ndarray, g: Tensor, *_: Any) -> None:
    round_to_format(int(parameters[0]), g)


def _publish(format: int, x: Tensor, x_new: Tensor, residual: Tensor, payload: Any) -> None:
    """Round a server step as `publish_model` does, without a `payload`."""
    x_new.copy_(residual.add_(x_new.sub_(x)))
    round_to_format(format, x_new)
    residual.sub_(x_new)
    x_new.add_(x)


RULES: dict[Any, Callable[..., None]] = {
    Clip.kernel: _clip,
    PrivateMomentum.kernel: _add_momentum,
    TopK.kernel: _keep_largest,
    publish_model: _publish,
    Int8.kernel: _round,  # all wire formats share this kernel
}
