"""Perceptrons with hidden layers, compiled: threads compute at once, whatever Python does."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any, ClassVar

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.errors import ArgumentTypeError, check_integer, short_repr
from asgrad.kernels import noinline, inlined
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.kernels.simd import SIMD_WIDTH, load, zero_vector, plus_product, store
from asgrad.kernels.vectors import exp_nonpositive
from asgrad.problems.base import Kernels, Packed
from asgrad.problems.models import Softmax
from asgrad.problems.sampling import FEATURES, HEAD, N_SHARDS, N_STORED, put_back, take_rows

_ROWS = 2 * SIMD_WIDTH  # that go through the layers together
_AT_ONCE = 4  # products that are added to a sum before it goes back to memory


@inlined
def _add_four(sums, a, at, step, table, row):
    """sums += Σ a[at + i · step] · table[row + i] over i < 4: one visit to the sums."""
    a0, a1, a2, a3 = a[at], a[at + step], a[at + 2 * step], a[at + 3 * step]
    t0, t1, t2, t3 = table[row], table[row + 1], table[row + 2], table[row + 3]
    for j in range(sums.size):
        sums[j] += (a0 * t0[j] + a1 * t1[j]) + (a2 * t2[j] + a3 * t3[j])


@noinline
def _forward(units, weights, n_in, n_out):
    """Take the rows through a layer: its outputs stand behind its inputs, b behind W."""
    inputs, outputs = units[: _ROWS * n_in], units[_ROWS * n_in : _ROWS * (n_in + n_out)]
    table, sums = weights.reshape(n_in + 1, n_out), outputs.reshape(_ROWS, n_out)
    for r in range(_ROWS):
        for j in range(n_out):
            sums[r, j] = table[n_in, j]
    whole = n_in - n_in % _AT_ONCE
    for i in range(0, whole, _AT_ONCE):  # four rows of W stay near while all inputs meet them
        for r in range(_ROWS):
            _add_four(sums[r], inputs, r * n_in + i, 1, table, i)
    for i in range(whole, n_in):
        for r in range(_ROWS):
            for j in range(n_out):
                sums[r, j] += inputs[r * n_in + i] * table[i, j]


@noinline
def _spread(units, out, n_in, n_out):
    """Add inputsᵀ slopes to the gradient of W, and the slopes to that of b."""
    inputs = units[: _ROWS * n_in]
    slopes = units[_ROWS * n_in : _ROWS * (n_in + n_out)].reshape(_ROWS, n_out)
    sums = out.reshape(n_in + 1, n_out)
    for i in range(n_in):
        for r in range(0, _ROWS, _AT_ONCE):
            _add_four(sums[i], inputs, r * n_in + i, n_in, slopes, r)
    for r in range(_ROWS):
        for j in range(n_out):
            sums[n_in, j] += slopes[r, j]


@noinline
def _backward(units, weights, n_in, n_out, spare):
    """inputs ← slopes Wᵀ where the inputs are above zero, else 0: the slopes one layer before."""
    inputs = units[: _ROWS * n_in].reshape(_ROWS, n_in)
    slopes = units[_ROWS * n_in : _ROWS * (n_in + n_out)].reshape(_ROWS, n_out)
    table, turned, sums = weights.reshape(n_in + 1, n_out), spare[_ROWS:], spare[:_ROWS]
    for r in range(_ROWS):  # rows beside each other, to be added up at once
        for j in range(n_out):
            turned[j * _ROWS + r] = slopes[r, j]
    for i in range(n_in):
        low, high = zero_vector(sums), zero_vector(sums)  # of the rows, two eights that stay in registers
        for j in range(n_out):
            low = plus_product(low, table[i, j], load(turned, j * _ROWS))
            high = plus_product(high, table[i, j], load(turned, j * _ROWS + SIMD_WIDTH))
        store(sums, 0, low)
        store(sums, SIMD_WIDTH, high)
        for r in range(_ROWS):
            inputs[r, i] = sums[r] if inputs[r, i] > 0 else 0


@inlined
def _judge(scores, label, scale):
    """Scores of a row → scale · slope of the cross-entropy; return its loss, and whether the row
    was right."""
    top, rivals, total = scores[0], 0, 0.0
    for k in range(scores.size):
        top = max(top, scores[k])
        rivals += scores[k] >= scores[label]
    ahead = np.float64(top - scores[label])
    for k in range(scores.size):
        scores[k] = exp_nonpositive(scores[k] - top)
        total += scores[k]
    for k in range(scores.size):
        scores[k] *= scale / total
    scores[label] -= scale
    return ahead + np.log(total), rivals == 1  # a tie is no right answer


@noinline
def _climb(sizes, x, scratch):
    """Take the rows at the front of `scratch` through the layers; return where the scores begin."""
    at = place = 0
    for layer in range(sizes.size - 1):
        n_in, n_out = sizes[layer], sizes[layer + 1]
        size = (n_in + 1) * n_out
        _forward(scratch[at:], x[place : place + size], n_in, n_out)
        at, place = at + _ROWS * n_in, place + size
        if layer < sizes.size - 2:
            outputs = scratch[at : at + _ROWS * n_out]
            for i in range(outputs.size):
                outputs[i] = max(outputs[i], 0)
    return at


@noinline
def _descend(sizes, x, scratch, at, out):
    """Add the gradient to `out`; the slopes of the scores begin at `at`, behind all other units."""
    place, spare = x.size, scratch[at + _ROWS * sizes[sizes.size - 1] :]
    for layer in range(sizes.size - 2, -1, -1):
        n_in, n_out = sizes[layer], sizes[layer + 1]
        size = (n_in + 1) * n_out
        at, place = at - _ROWS * n_in, place - size
        _spread(scratch[at:], out[place : place + size], n_in, n_out)
        if layer > 0:
            _backward(scratch[at:], x[place : place + size], n_in, n_out, spare)


@noinline
def _pass(values, layout, x, shard, picks, count, scale, out, scratch, is_test):
    """Add scale · Σ of the loss's gradient over `count` picked rows of a shard to `out`, unless
    they are for testing; return scale · Σ of the losses, and how many were right."""
    sizes = layout[HEAD + layout[N_SHARDS] + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    loss, n_right, n_features, n_outputs = 0.0, 0, sizes[0], sizes[sizes.size - 1]
    for begin in range(0, count, _ROWS):
        n_rows = min(_ROWS, count - begin)
        for r in range(_ROWS):  # the last row again where there are no more
            row = layout[HEAD + shard] + picks[begin + min(r, n_rows - 1)]
            features, copy = values[FEATURES + row * n_features :], scratch[r * n_features :]
            for i in range(n_features):
                copy[i] = features[i]
        at = _climb(sizes, x, scratch)
        for r in range(n_rows):
            label = int(targets[layout[HEAD + shard] + picks[begin + r]])
            scores = scratch[at + r * n_outputs : at + (r + 1) * n_outputs]
            found, is_right = _judge(scores, label, scale)
            loss += scale * found
            n_right += is_right
        for i in range(at + n_rows * n_outputs, at + _ROWS * n_outputs):
            scratch[i] = 0
        if not is_test:
            _descend(sizes, x, scratch, at, out)
    return loss, n_right


@inlined
def _gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """Gradient of f_worker over its whole data, or over a batch, lane after lane."""
    dim, n_lanes = x.shape
    shard, count = take_rows(layout, worker, draw, key, picks)
    for lane in range(n_lanes):
        model, g, rest = scratch[:dim], scratch[dim : 2 * dim], scratch[2 * dim :]
        if n_lanes == 1:  # others may be reading x: it is not to be written to, not even as it is
            model, g, rest = x.reshape(dim), out.reshape(dim), scratch
        else:
            for i in range(dim):
                model[i] = x[i, lane]
        for i in range(dim):
            g[i] = 0
        _pass(values, layout, model, shard, picks, count, 1.0 / count, g, rest, False)
        if n_lanes > 1:
            for i in range(dim):
                out[i, lane] = g[i]
    put_back(layout, worker, draw, key, picks, shard, count)


@inlined
def _evaluate(values, indices, layout, x, metrics, out, scratch, picks):
    """f, ‖∇f‖², share of right answers, test loss, and ∇f, lane after lane."""
    (dim, n_lanes), n_shards = x.shape, layout[N_SHARDS]
    bounds = layout[HEAD : HEAD + n_shards + 2]
    n_test = bounds[n_shards + 1] - bounds[n_shards]
    for lane in range(n_lanes):
        model, g, rest = scratch[:dim], scratch[dim : 2 * dim], scratch[2 * dim :]
        for i in range(dim):
            model[i], g[i] = x[i, lane], 0
        loss, n_right, norm = 0.0, 0, 0.0
        for shard in range(n_shards):
            size = bounds[shard + 1] - bounds[shard]
            scale = 1.0 / (n_shards * size)
            found = _pass(values, layout, model, shard, picks, size, scale, g, rest, False)
            loss, n_right = loss + found[0], n_right + found[1]
        for i in range(dim):
            out[i, lane] = g[i]
            norm += np.float64(g[i]) ** 2
        metrics[0, lane], metrics[1, lane] = loss, norm
        metrics[2, lane], metrics[3, lane] = n_right / bounds[n_shards], np.nan
        if n_test > 0:  # then their answers count
            scale = 1.0 / n_test
            found = _pass(values, layout, model, n_shards, picks, n_test, scale, g, rest, True)
            metrics[2, lane], metrics[3, lane] = found[1] * scale, found[0]


class Perceptron(Softmax):
    """A network of fully connected layers with rectified units; cross-entropy of K scores.

    a_0 = the features, a_l = max(a_{l−1} W_l + b_l, 0), and the last layer's a W + b are the
    scores. Gradients are compiled and hold no lock of Python's, so that threads really compute at
    once: what a network of `TorchProblem` of this size cannot do. Layers stand one after the other,
    each W_l, n_{l−1} × n_l, before its b_l.

    Parameters
    ----------
    data, targets
        As of `Softmax`; features are held densely.
    hidden : sequence of int >= 1
        Units of each hidden layer.
    n_workers, split, alpha, equal, test, batch, reshuffle
        As of `Softmax`.
    x0 : str, path or array, optional
        By default W_l and b_l are uniform within ±1/√n_{l−1}, drawn from `seed`, as PyTorch draws
        them.
    seed : int >= 0
        Fixes the split, the test rows and a random start.

    Raises
    ------
    AsgradError
        If the data, the labels or a parameter are refused.

    Examples
    --------
    >>> Perceptron("digits", hidden=(32,), n_workers=4).dim
    2410
    """

    name: ClassVar[str] = "perceptron"
    dtype = "float32"
    lanes_at_once: ClassVar[int] = 1

    def __init__(
        self,
        data: Any,
        targets: Any = None,
        *,
        hidden: Any = (32,),
        n_workers: int | None = None,
        split: str = "shuffled",
        alpha: float | None = None,
        equal: bool = False,
        test: Any = None,
        batch: int | None = 32,
        reshuffle: bool | int = False,
        x0: Any = None,
        seed: int = 0,
    ):
        if not isinstance(hidden, list | tuple):
            raise ArgumentTypeError(
                f"Perceptron: hidden must be a list of layers' units, such as (32,), got "
                f"{short_repr(hidden)}."
            )
        self.hidden = tuple(
            check_integer("Perceptron", "units of a hidden layer", n, minimum=1) for n in hidden
        )
        super().__init__(
            data, targets, n_workers=n_workers, split=split, alpha=alpha, equal=equal, test=test,
            batch=batch, reshuffle=reshuffle, x0=x0, seed=seed,
        )  # fmt: skip
        n_features = self.features.shape[1]
        n_rows = self.targets.size + self.test_targets.size
        check_memory("Perceptron", f"{n_rows} dense rows", 8.0 * n_rows * n_features)
        self.sizes = (n_features, *self.hidden, self.n_outputs)
        self.shapes = tuple(
            shape for n_in, n_out in pairwise(self.sizes) for shape in ((n_in, n_out), (n_out,))
        )
        if self._x0 is None:
            rng = generator(stream_key(seed, Purpose.START))
            self._x0 = np.concatenate(
                [
                    rng.uniform(-1, 1, (n_in + 1) * n_out) / math.sqrt(n_in)
                    for n_in, n_out in pairwise(self.sizes)
                ]
            )

    def _size(self, n_features: int) -> int:
        """Return how many numbers a model has."""
        sizes = (n_features, *self.hidden, self.n_outputs)
        return sum((n_in + 1) * n_out for n_in, n_out in pairwise(sizes))

    @property
    def smoothness(self) -> float:
        """L, which nobody knows."""
        return math.nan

    @property
    def smoothness_source(self) -> str:
        """How L is got, in a few words."""
        return "not known"

    def known_constants(self) -> dict[str, Any]:
        """Return nothing: the loss is not convex."""
        return {}

    @property
    def measure(self) -> str:
        """The loss: a network of which a part is dead has a small gradient as well."""
        return "loss"

    def pack(self, dtype: Any) -> Packed:
        """Return the data that the kernels read, with floats of `dtype`."""
        rows = [part.toarray().ravel() for part in (self.features, self.test_features)]
        head = np.array(super().pack(dtype).layout[:HEAD])
        head[N_STORED] = sum(part.size for part in rows)
        ends = [*self.shards.bounds, self.targets.size + self.test_targets.size]
        values = np.concatenate([[0.0], *rows, self.targets, self.test_targets])
        layout = np.concatenate([head, ends, self.sizes]).astype(np.int64)
        return Packed(values.astype(dtype), np.zeros(1, np.int32), layout)

    def workspace(self, n_columns: int) -> tuple[int, int]:
        """Return how many floats and how many integers the kernels need beside their arguments."""
        units = _ROWS * (sum(self.sizes) + max(self.sizes[1:]) + 1)
        return 2 * self.dim + units, int(max(self.shards.sizes.max(), self.test_targets.size))

    def kernels(self) -> Kernels:
        """Return what computes gradients and evaluations."""
        return Kernels(_gradient, _evaluate)
