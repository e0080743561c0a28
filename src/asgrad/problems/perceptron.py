# mypy: allow-untyped-defs
"""A compiled multilayer perceptron whose gradients run in parallel threads, without the GIL.

The module and the names of `_gradient` and `_evaluate` are stored in fingerprints.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import ClassVar

import numpy as np
from numpy.typing import ArrayLike, DTypeLike

from asgrad._utils.system import check_memory
from asgrad.errors import ArgumentTypeError, check_flag, check_integer, short_repr
from asgrad.kernels import inlined, noinline
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.kernels.simd import SIMD_WIDTH, add_product, load, store, zero_vector
from asgrad.kernels.vectors import exp_nonpositive
from asgrad.problems.base import Kernels, Packed
from asgrad.problems.datasets.dataset import Features
from asgrad.problems.datasets.loading import DataSource
from asgrad.problems.datasets.table_options import Column, Columns, Marks
from asgrad.problems.linear_models import Softmax
from asgrad.problems.redrawing import ModelOrigin, make_model_origin
from asgrad.problems.sampling import FEATURES, HEAD, N_SHARDS, N_STORED, restore_picks, sample_batch
from asgrad.problems.split import DEFAULT_SPLIT

_TILE = 2 * SIMD_WIDTH  # samples that pass through the layers together
_UNROLL = 4  # products added to a sum before it is written back to memory


@inlined
def _add_four(sums, a, at, step, table, row):
    """Add Σ a[at + i · step] · table[row + i] over i < 4 to `sums`, in one pass over it."""
    a0, a1, a2, a3 = a[at], a[at + step], a[at + 2 * step], a[at + 3 * step]
    t0, t1, t2, t3 = table[row], table[row + 1], table[row + 2], table[row + 3]
    for j in range(sums.size):
        sums[j] += (a0 * t0[j] + a1 * t1[j]) + (a2 * t2[j] + a3 * t3[j])


@noinline
def _forward(units, weights, n_in, n_out):
    """Apply one linear layer. `units` holds inputs, then outputs; `weights` holds W, then b."""
    inputs, outputs = units[: _TILE * n_in], units[_TILE * n_in : _TILE * (n_in + n_out)]
    table, sums = weights.reshape(n_in + 1, n_out), outputs.reshape(_TILE, n_out)
    for r in range(_TILE):
        for j in range(n_out):
            sums[r, j] = table[n_in, j]
    unrolled = n_in - n_in % _UNROLL
    for i in range(0, unrolled, _UNROLL):  # four rows of W stay in cache for all samples
        for r in range(_TILE):
            _add_four(sums[r], inputs, r * n_in + i, 1, table, i)
    for i in range(unrolled, n_in):
        for r in range(_TILE):
            for j in range(n_out):
                sums[r, j] += inputs[r * n_in + i] * table[i, j]


@noinline
def _add_layer_gradient(units, out, n_in, n_out):
    """Add one layer's gradients of W and b to `out`.

    `units` holds the layer's inputs, then the loss's derivatives with respect to its outputs.
    """
    inputs = units[: _TILE * n_in]
    slopes = units[_TILE * n_in : _TILE * (n_in + n_out)].reshape(_TILE, n_out)
    sums = out.reshape(n_in + 1, n_out)
    for i in range(n_in):
        for r in range(0, _TILE, _UNROLL):
            _add_four(sums[i], inputs, r * n_in + i, n_in, slopes, r)
    for r in range(_TILE):
        for j in range(n_out):
            sums[n_in, j] += slopes[r, j]


@noinline
def _backward(units, weights, n_in, n_out, spare):
    """Backpropagate through a linear layer and the ReLU before it, in place.

    `units` holds the layer's inputs, then the derivatives D of the loss with respect to its
    outputs. The inputs are replaced by D Wᵀ where they are positive, and by 0 elsewhere.
    """
    inputs = units[: _TILE * n_in].reshape(_TILE, n_in)
    slopes = units[_TILE * n_in : _TILE * (n_in + n_out)].reshape(_TILE, n_out)
    table, transposed, sums = weights.reshape(n_in + 1, n_out), spare[_TILE:], spare[:_TILE]
    for r in range(_TILE):  # transpose, so that SIMD runs over the samples
        for j in range(n_out):
            transposed[j * _TILE + r] = slopes[r, j]
    for i in range(n_in):
        low, high = zero_vector(sums), zero_vector(sums)  # two SIMD vectors, kept in registers
        for j in range(n_out):
            low = add_product(low, table[i, j], load(transposed, j * _TILE))
            high = add_product(high, table[i, j], load(transposed, j * _TILE + SIMD_WIDTH))
        store(sums, 0, low)
        store(sums, SIMD_WIDTH, high)
        for r in range(_TILE):
            inputs[r, i] = sums[r] if inputs[r, i] > 0 else 0


@inlined
def _cross_entropy(scores, label, scale):
    """Replace logits by scale · d(cross-entropy)/d(logits); return (loss, is_correct)."""
    top, rank, total = scores[0], 0, 0.0
    for k in range(scores.size):
        top = max(top, scores[k])
        rank += scores[k] >= scores[label]
    margin = np.float64(top - scores[label])
    for k in range(scores.size):
        scores[k] = exp_nonpositive(scores[k] - top)
        total += scores[k]
    for k in range(scores.size):
        scores[k] *= scale / total
    scores[label] -= scale
    return margin + np.log(total), rank == 1  # a tie counts as incorrect


@noinline
def _forward_pass(sizes, x, scratch):
    """Run the forward pass on the samples at the front of `scratch`; return the logits' offset."""
    at = offset = 0
    for layer in range(sizes.size - 1):
        n_in, n_out = sizes[layer], sizes[layer + 1]
        size = (n_in + 1) * n_out
        _forward(scratch[at:], x[offset : offset + size], n_in, n_out)
        at, offset = at + _TILE * n_in, offset + size
        if layer < sizes.size - 2:
            outputs = scratch[at : at + _TILE * n_out]
            for i in range(outputs.size):
                outputs[i] = max(outputs[i], 0)
    return at


@noinline
def _backward_pass(sizes, x, scratch, at, out):
    """Backpropagate the loss derivatives stored at scratch[at:], and add the gradient to `out`."""
    offset, spare = x.size, scratch[at + _TILE * sizes[sizes.size - 1] :]
    for layer in range(sizes.size - 2, -1, -1):
        n_in, n_out = sizes[layer], sizes[layer + 1]
        size = (n_in + 1) * n_out
        at, offset = at - _TILE * n_in, offset - size
        _add_layer_gradient(scratch[at:], out[offset : offset + size], n_in, n_out)
        if layer > 0:
            _backward(scratch[at:], x[offset : offset + size], n_in, n_out, spare)


@noinline
def _process_samples(values, layout, x, shard, picks, count, scale, out, scratch, is_test):
    """Return the summed loss times `scale`, and the number of correct predictions, on a batch.

    The batch consists of the samples picks[:count] of a shard. Unless `is_test`, the gradient of
    that loss is added to `out`.
    """
    sizes = layout[HEAD + layout[N_SHARDS] + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    loss, n_correct, n_features, n_outputs = 0.0, 0, sizes[0], sizes[sizes.size - 1]
    for begin in range(0, count, _TILE):
        n_rows = min(_TILE, count - begin)
        for r in range(_TILE):  # pad an incomplete tile with its last sample
            row = layout[HEAD + shard] + picks[begin + min(r, n_rows - 1)]
            features, copy = values[FEATURES + row * n_features :], scratch[r * n_features :]
            for i in range(n_features):
                copy[i] = features[i]
        at = _forward_pass(sizes, x, scratch)
        for r in range(n_rows):
            label = int(targets[layout[HEAD + shard] + picks[begin + r]])
            scores = scratch[at + r * n_outputs : at + (r + 1) * n_outputs]
            sample_loss, is_correct = _cross_entropy(scores, label, scale)
            loss += scale * sample_loss
            n_correct += is_correct
        for i in range(at + n_rows * n_outputs, at + _TILE * n_outputs):
            scratch[i] = 0
        if not is_test:
            _backward_pass(sizes, x, scratch, at, out)
    return loss, n_correct


@inlined
def _gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """Write a stochastic gradient of f_worker at each column of `x` into `out`, one at a time."""
    dim, n_lanes = x.shape
    shard, count = sample_batch(layout, worker, draw, key, picks)
    for lane in range(n_lanes):
        model, g, rest = scratch[:dim], scratch[dim : 2 * dim], scratch[2 * dim :]
        if n_lanes == 1:  # other threads may be reading x, so never write to it
            model, g, rest = x.reshape(dim), out.reshape(dim), scratch
        else:
            for i in range(dim):
                model[i] = x[i, lane]
        for i in range(dim):
            g[i] = 0
        _process_samples(values, layout, model, shard, picks, count, 1.0 / count, g, rest, False)
        if n_lanes > 1:
            for i in range(dim):
                out[i, lane] = g[i]
    restore_picks(layout, worker, draw, key, picks, shard, count)


@inlined
def _evaluate(values, indices, layout, x, metrics, out, scratch, picks):
    """Write f, ‖∇f‖², accuracy and test loss of each column of `x` to `metrics`, ∇f to `out`."""
    (dim, n_lanes), n_shards = x.shape, layout[N_SHARDS]
    bounds = layout[HEAD : HEAD + n_shards + 2]
    n_test = bounds[n_shards + 1] - bounds[n_shards]
    for lane in range(n_lanes):
        model, g, rest = scratch[:dim], scratch[dim : 2 * dim], scratch[2 * dim :]
        for i in range(dim):
            model[i], g[i] = x[i, lane], 0
        loss, n_correct, norm = 0.0, 0, 0.0
        for shard in range(n_shards):
            size = bounds[shard + 1] - bounds[shard]
            scale = 1.0 / (n_shards * size)
            totals = _process_samples(
                values, layout, model, shard, picks, size, scale, g, rest, False
            )
            loss, n_correct = loss + totals[0], n_correct + totals[1]
        for i in range(dim):
            out[i, lane] = g[i]
            norm += np.float64(g[i]) ** 2
        metrics[0, lane], metrics[1, lane] = loss, norm
        metrics[2, lane], metrics[3, lane] = n_correct / bounds[n_shards], np.nan
        if n_test > 0:  # the accuracy is then measured on the test set
            scale = 1.0 / n_test
            totals = _process_samples(
                values, layout, model, n_shards, picks, n_test, scale, g, rest, True
            )
            metrics[2, lane], metrics[3, lane] = totals[1] * scale, totals[0]


def _draw_layers(sizes: Sequence[int], seed: int) -> np.ndarray:
    """Return the default initial model of a network with layers of these `sizes`."""
    rng = generator(stream_key(seed, Purpose.START))
    return np.concatenate(
        [
            rng.uniform(-1, 1, (n_in + 1) * n_out) / math.sqrt(n_in)
            for n_in, n_out in pairwise(sizes)
        ]
    )


class Perceptron(Softmax):
    """A multilayer perceptron with ReLU activations and cross-entropy loss.

    a_0 is the feature vector, a_l = max(a_{l−1} W_l + b_l, 0), and the last layer's a W + b gives
    the logits. Gradients are compiled and release the GIL, so threads compute in parallel, which a
    `TorchProblem` of this size cannot do. The model vector holds the layers in order, each as W_l
    (n_{l−1} × n_l) followed by b_l.

    Parameters
    ----------
    data, targets, label, owner, drop, features, missing, decimal, header
        See `Softmax`. The features are stored densely.
    hidden : sequence of int >= 1
        Width of each hidden layer.
    n_workers, split, alpha, equal, test, batch, reshuffle
        See `Softmax`.
    x0 : str, path or array, optional
        The initial model. By default W_l and b_l are uniform in ±1/√n_{l−1}, as in PyTorch.
    redraw_x0 : bool
        Whether each seed of a comparison draws its own initial model.
    seed : int >= 0
        Seeds the split, the test set and the initial model.

    Raises
    ------
    AsgradError
        If the data, the labels or a parameter are invalid.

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
        data: DataSource | Features,
        targets: ArrayLike | None = None,
        *,
        label: Column | None = None,
        owner: Column | None = None,
        drop: Columns | None = None,
        features: Columns | None = None,
        missing: Marks | None = None,
        decimal: str | None = None,
        header: bool | None = None,
        hidden: Sequence[int] = (32,),
        n_workers: int | None = None,
        split: str | ArrayLike = DEFAULT_SPLIT,
        alpha: float | None = None,
        equal: bool = False,
        test: float | DataSource | None = None,
        batch: int | None = 32,
        reshuffle: bool | int = False,
        x0: ArrayLike | Path | None = None,
        redraw_x0: bool = False,
        seed: int = 0,
    ):
        if not isinstance(hidden, list | tuple):
            raise ArgumentTypeError(
                "Perceptron: hidden must be a list of layer widths, such as (32,), got "
                f"{short_repr(hidden)}."
            )
        self.hidden = tuple(
            check_integer("Perceptron", "a hidden layer's width", n, minimum=1) for n in hidden
        )
        super().__init__(
            data, targets, label=label, owner=owner, drop=drop, features=features, missing=missing,
            decimal=decimal, header=header, n_workers=n_workers, split=split, alpha=alpha,
            equal=equal, test=test, batch=batch, reshuffle=reshuffle, x0=x0, seed=seed,
        )  # fmt: skip
        n_features = self.features.shape[1]
        n_rows = self.targets.size + self.test_targets.size
        check_memory("Perceptron", f"{n_rows} dense rows", 8.0 * n_rows * n_features)
        self.sizes = (n_features, *self.hidden, self.n_outputs)
        self.shapes = tuple(
            shape for n_in, n_out in pairwise(self.sizes) for shape in ((n_in, n_out), (n_out,))
        )
        if self._x0 is None:
            self._x0 = _draw_layers(self.sizes, seed)
            if check_flag("Perceptron", "redraw_x0", redraw_x0):
                self._model_origin = ModelOrigin(partial(_draw_layers, self.sizes), seed)
        else:
            hint = "omit x0"
            self._model_origin = make_model_origin(
                "Perceptron", redraw_x0, x0, self.dim, seed, hint
            )

    def _size(self, n_features: int) -> int:
        """Return the number of model parameters."""
        sizes = (n_features, *self.hidden, self.n_outputs)
        return sum((n_in + 1) * n_out for n_in, n_out in pairwise(sizes))

    @property
    def smoothness(self) -> float:
        """NaN, because the smoothness constant of a neural network is unknown."""
        return math.nan

    @property
    def smoothness_source(self) -> str:
        """A short description of how L was obtained."""
        return "not known"

    def known_constants(self) -> dict[str, float | np.ndarray]:
        """Return no constants, because the loss is not convex."""
        return {}

    @property
    def default_metric(self) -> str:
        """The default tuning metric: "loss", since dead units give a small gradient too."""
        return "loss"

    def pack(self, dtype: DTypeLike) -> Packed:
        """Return the data that the kernels read, with floats of type `dtype`."""
        rows = [part.toarray().ravel() for part in (self.features, self.test_features)]
        head = np.array(super().pack(dtype).layout[:HEAD])
        head[N_STORED] = sum(part.size for part in rows)
        ends = [*self.shards.bounds, self.targets.size + self.test_targets.size]
        values = np.concatenate([[0.0], *rows, self.targets, self.test_targets])
        layout = np.concatenate([head, ends, self.sizes]).astype(np.int64)
        return Packed(values.astype(dtype), np.zeros(1, np.int32), layout)

    def workspace(self, n_columns: int) -> tuple[int, int]:
        """Return the sizes of the kernels' float and integer buffers for `n_columns` models."""
        units = _TILE * (sum(self.sizes) + max(self.sizes[1:]) + 1)
        return 2 * self.dim + units, int(max(self.shards.sizes.max(), self.test_targets.size))

    def kernels(self) -> Kernels:
        """Return the gradient and evaluation kernels."""
        return Kernels(_gradient, self._on_subsample(_evaluate))
