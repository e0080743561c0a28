"""The gradients of the MLP and the transformer in NumPy, for runs in virtual time.

These models are so small that autograd spends most of its time on overhead. Each function takes
the parameters in the order of `Module.parameters`, and writes into arrays of the same shapes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, reduce

import numpy as np
import torch

Arrays = Sequence[np.ndarray]
Backward = Callable[[np.ndarray], np.ndarray]
"""Maps the gradient of a layer's output to that of its input, and writes the parameters'."""
_N_HEADS = 2
_LAYER_TENSORS = 12


def _sum_rows(x: np.ndarray) -> np.ndarray:
    """Return the sums over the last axis. A product with ones is faster than `sum`."""
    width = x.shape[-1]
    return (x.reshape(-1, width) @ np.ones(width, x.dtype)).reshape(*x.shape[:-1], 1)


def _sum_columns(x: np.ndarray, out: np.ndarray) -> None:
    np.dot(np.ones(len(x), x.dtype), x, out=out)


def _linear(x: np.ndarray, parameters: Arrays, out: Arrays) -> tuple[np.ndarray, Backward]:
    weight, bias = parameters

    def backward(d: np.ndarray) -> np.ndarray:
        np.dot(d.T, x, out=out[0])
        _sum_columns(d, out[1])
        return d @ weight

    y = x @ weight.T
    y += bias
    return y, backward


def _layer_norm(x: np.ndarray, parameters: Arrays, out: Arrays) -> tuple[np.ndarray, Backward]:
    weight, bias = parameters
    width = x.shape[1]
    z = x - _sum_rows(x) / width
    scale = 1 / np.sqrt(_sum_rows(z * z) / width + 1e-5)
    z *= scale

    def backward(d: np.ndarray) -> np.ndarray:
        product = d * z
        _sum_columns(product, out[0])
        _sum_columns(d, out[1])
        mean_weight = weight[:, None] / width
        return (d * weight - d @ mean_weight - z * (product @ mean_weight)) * scale

    return z * weight + bias, backward


def _softmax(logits: np.ndarray) -> np.ndarray:
    """Overwrite `logits`. PyTorch's kernel is several times as fast as NumPy's operations."""
    tensor = torch.from_numpy(logits)
    return torch.softmax(tensor, -1, out=tensor).numpy()


def _attend(x: np.ndarray, length: int) -> tuple[np.ndarray, Backward]:
    """Apply causal attention to rows of queries, keys and values."""
    size = x.shape[1] // 3 // _N_HEADS
    scale = size**-0.5

    def split(rows: np.ndarray) -> np.ndarray:
        n_parts = rows.shape[1] // (_N_HEADS * size)
        return rows.reshape(-1, length, n_parts, _N_HEADS, size).transpose(2, 0, 3, 1, 4)

    queries, keys, values = split(x)
    weights = queries @ keys.swapaxes(2, 3)
    weights *= scale
    weights += _make_mask(length)
    weights = _softmax(weights)

    def backward(d: np.ndarray) -> np.ndarray:
        (d_output,) = split(d)
        d_logits = d_output @ values.swapaxes(2, 3)
        d_logits -= _sum_rows(d_logits * weights)
        d_logits *= weights
        d_logits *= scale
        result = np.empty_like(x)
        d_queries, d_keys, d_values = split(result)
        np.matmul(d_logits, keys, out=d_queries)
        np.matmul(d_logits.swapaxes(2, 3), queries, out=d_keys)
        np.matmul(weights.swapaxes(2, 3), d_output, out=d_values)
        return result

    y = np.empty((len(x), x.shape[1] // 3), x.dtype)
    np.matmul(weights, values, out=split(y)[0])
    return y, backward


@cache
def _make_mask(length: int) -> np.ndarray:
    return np.triu(np.full((length, length), -np.inf, np.float32), 1)


def _relu(x: np.ndarray) -> tuple[np.ndarray, Backward]:
    is_active = (x > 0).astype(x.dtype)
    x *= is_active
    return x, lambda d: np.multiply(d, is_active, out=d)


def _differentiate_loss(logits: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Return the gradient of the mean cross-entropy with respect to the logits."""
    d = _softmax(logits)
    d[np.arange(len(labels)), labels] -= 1
    d /= len(labels)
    return d


def differentiate_mlp(parameters: Arrays, batch: Arrays, out: Arrays) -> None:
    """Write the gradient of the MLP's loss on images and their labels."""
    images, labels = batch
    hidden, relu = _relu(images @ parameters[0].T + parameters[1])
    logits, head = _linear(hidden, parameters[2:], out[2:])
    d = relu(head(_differentiate_loss(logits, labels)))
    np.dot(d.T, images, out=out[0])
    _sum_columns(d, out[1])


def differentiate_transformer(parameters: Arrays, batch: Arrays, out: Arrays) -> None:
    """Write the gradient of the transformer's loss on a batch of passages."""
    (passages,) = batch
    positions, embeddings = parameters[:2]
    tokens = passages[:, :-1]
    x = (embeddings[tokens] + positions).reshape(tokens.size, -1)

    def get_pair(index: int) -> tuple[Arrays, Arrays]:
        return parameters[index : index + 2], out[index : index + 2]

    branches: list[list[Backward]] = []
    for first in range(2, len(parameters) - 4, _LAYER_TENSORS):
        y, norm = _layer_norm(x, *get_pair(first + 8))
        y, before = _linear(y, *get_pair(first))
        y, attention = _attend(y, len(positions))
        y, after = _linear(y, *get_pair(first + 2))
        x += y
        branches.append([after, attention, before, norm])
        y, norm = _layer_norm(x, *get_pair(first + 10))
        y, before = _linear(y, *get_pair(first + 4))
        y, relu = _relu(y)
        y, after = _linear(y, *get_pair(first + 6))
        x += y
        branches.append([after, relu, before, norm])
    y, norm = _layer_norm(x, *get_pair(len(parameters) - 4))
    logits, head = _linear(y, *get_pair(len(parameters) - 2))
    d = norm(head(_differentiate_loss(logits, passages[:, 1:].ravel())))
    for branch in reversed(branches):
        d += reduce(lambda value, backward: backward(value), branch, d)
    d.reshape(-1, *positions.shape).sum(0, out=out[0])
    out[1][:] = 0
    torch.from_numpy(out[1]).index_add_(0, torch.from_numpy(tokens.ravel()), torch.from_numpy(d))
