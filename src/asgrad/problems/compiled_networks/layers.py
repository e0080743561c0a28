# mypy: allow-untyped-defs
"""The forward and backward passes of the compiled networks, on blocks of samples.

`scratch` holds the units of each layer in turn, with one padded row per sample. Stored runs rely
on the order of every sum, with and without fused multiply-adds.

The packed `indices` give the stored position of each sample, so that draws can share their
`values`. If there are fewer than two, the samples are stored in order.

`layout` begins with the `HEAD` fields of `sampling`. A network has a fixed loss and no regularizer,
so it reuses those two fields:

======================  ===================================================================
Position                Content
======================  ===================================================================
`ROUNDING`              `FUSED` for fused multiply-adds; otherwise the code of the loss
`N_CONVOLUTIONS`        The number of convolutions
From `HEAD`             The first sample of each shard and of the test set, and their total
Then, per convolution   Height, width, input channels and output channels
The rest                The inputs of the first dense layer, and the outputs of each
======================  ===================================================================
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, jitable, noinline
from asgrad.kernels.matrix_product import FUSED, multiply_matrices
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    add,
    load,
    maximum,
    select_greater,
    store,
    subtract,
    zero_vector,
)
from asgrad.kernels.tiles import BLOCK, load_first, store_first
from asgrad.kernels.vectors import exp_nonpositive, shifted
from asgrad.problems.compiled_networks.convolutions import (
    backpropagate,
    convolve,
    count_patches,
    count_weights,
)
from asgrad.problems.sampling import (
    FEATURES,
    HEAD,
    LOSS,
    N_FEATURES,
    N_SHARDS,
    N_STORED,
    REGULARIZER,
)

MAX_ROWS = BLOCK  # samples that pass through the layers together
ROUNDING = LOSS
N_CONVOLUTIONS = REGULARIZER
NO_GRADIENT, SET_GRADIENT, ADD_GRADIENT = range(3)


@jitable
def row_size(n_units):
    """Return the floats in a row of units. An odd multiple of 16 spreads rows over the cache."""
    return ((n_units + 15) >> 4 | 1) << 4


@inlined
def _copy_row(target, source, size):
    """Copy `size` floats, and pad them with zeros to a whole SIMD vector."""
    end = size - size % SIMD_WIDTH
    for j in range(0, end, SIMD_WIDTH):
        store(target, j, load(source, j))
    if end < size:
        store(target, end, load_first(source, end, zero_vector(source), size - end))


@jitable
def locate_samples(indices, rows):
    """Return the stored position of one sample or, in Python, of an array of samples."""
    return indices[rows] if indices.size > 1 else rows


@noinline
def gather_samples(samples, n_features, indices, first, picks, n_rows, scratch):
    """Copy the samples `first` + `picks` to `scratch`; repeat the last one up to `n_rows`."""
    for r in range(n_rows):
        row = locate_samples(indices, first + picks[min(r, picks.size - 1)])
        sample = shifted(samples, row * n_features)
        _copy_row(shifted(scratch, r * row_size(n_features)), sample, n_features)


@inlined
def _cross_entropy(scores, label, scale):
    """Replace logits by scale · d(cross-entropy)/d(logits); return (loss, is_correct)."""
    top, rank, total = scores[0], 0, 0.0
    for k in range(scores.size):
        top = max(top, scores[k])
        rank += scores[k] >= scores[label]
    margin = np.float64(top - scores[label])
    for k in range(0, scores.size, SIMD_WIDTH):  # also in the row's padding
        store(scores, k, exp_nonpositive(subtract(load(scores, k), top)))
    for k in range(scores.size):
        total += scores[k]
    for k in range(scores.size):
        scores[k] *= scale / total
    scores[label] -= scale
    return margin + np.log(total), rank == 1  # a tie counts as incorrect


@noinline
def forward_pass(sizes, x, scratch, n_rows, is_fused):
    """Run the forward pass on `n_rows` samples in `scratch`; return the logits' offset."""
    at = offset = 0
    for layer in range(sizes.size - 1):
        n_in, n_out = sizes[layer], sizes[layer + 1]
        inputs = shifted(scratch, at), row_size(n_in), 1
        weights = shifted(x, offset), n_out, 1
        at += n_rows * row_size(n_in)
        offset += (n_in + 1) * n_out
        outputs = shifted(scratch, at)
        step = row_size(n_out)
        for r in range(n_rows):
            _copy_row(shifted(outputs, r * step), shifted(x, offset - n_out), n_out)
        rounding = FUSED if is_fused else n_in - n_in % 4
        multiply_matrices(outputs, step, inputs, weights, (n_rows, n_out, n_in), True, rounding)
        if layer < sizes.size - 2:
            for i in range(0, n_rows * step, SIMD_WIDTH):
                store(outputs, i, maximum(load(outputs, i), zero_vector(x)))
    return at


@noinline
def _backward_pass(sizes, x, scratch, at, out, n_rows, adds, is_fused):
    """Backpropagate the loss derivatives at scratch[at:]; write or add the gradient to `out`.

    The layers are the last ones of `x`. If others precede them, their input gets its derivatives.
    """
    offset = x.size
    zero = zero_vector(x)
    spare = shifted(scratch, at + n_rows * row_size(sizes[sizes.size - 1]))
    for layer in range(sizes.size - 2, -1, -1):
        n_in, n_out = sizes[layer], sizes[layer + 1]
        slopes = shifted(scratch, at), row_size(n_out), 1
        for j in range(0, n_out, SIMD_WIDTH):  # the bias
            total = load_first(out, offset - n_out + j, zero, n_out - j) if adds else zero
            for r in range(n_rows):
                total = add(total, load(scratch, at + r * row_size(n_out) + j))
            store_first(out, offset - n_out + j, total, n_out - j)
        step = row_size(n_in)
        at -= n_rows * step
        offset -= (n_in + 1) * n_out
        units = shifted(scratch, at)
        sums = shifted(out, offset)
        shape = n_in, n_out, n_rows
        rounding = FUSED if is_fused else n_rows
        multiply_matrices(sums, n_out, (units, 1, step), slopes, shape, adds, rounding)
        if offset > 0:  # replace the units by their derivatives
            weights = shifted(x, offset), 1, n_out
            shape = n_rows, n_in, n_out
            multiply_matrices(spare, step, slopes, weights, shape, False, FUSED if is_fused else 0)
            for i in range(0, n_rows * step, SIMD_WIDTH):
                store(units, i, select_greater(load(units, i), zero, load(spare, i), zero))


@inlined
def _read_convolution(table, index):
    """Return a convolution, and the floats in a row of its inputs and of its outputs."""
    layer = table[4 * index], table[4 * index + 1], table[4 * index + 2], table[4 * index + 3]
    height, width, depth, n_out = layer
    return layer, row_size(height * width * depth), row_size(count_patches(layer) * n_out)


@noinline
def _convolve_forward(table, x, scratch, n_rows, rounding):
    """Apply the convolutions; return the offsets of their output and of the dense layers in `x`."""
    at = offset = 0
    for index in range(table.size >> 2):
        layer, in_step, out_step = _read_convolution(table, index)
        inputs = shifted(scratch, at), in_step
        at += n_rows * in_step
        outputs, buffers = (shifted(scratch, at), out_step), scratch[at + n_rows * out_step :]
        convolve(layer, shifted(x, offset), inputs, outputs, n_rows, buffers, rounding)
        offset += count_weights(layer)
    return at, offset


@noinline
def _convolve_backward(table, x, scratch, ends, out, n_rows, adds, rounding):
    """Continue `_backward_pass` through the convolutions, from the offsets `ends`."""
    at, offset = ends
    for index in range((table.size >> 2) - 1, -1, -1):
        layer, in_step, out_step = _read_convolution(table, index)
        slopes, buffers = (shifted(scratch, at), out_step), scratch[at + n_rows * out_step :]
        at -= n_rows * in_step
        offset -= count_weights(layer)
        inputs, weights = (shifted(scratch, at), in_step), shifted(x, offset)
        sums, flags = shifted(out, offset), (adds, index > 0)
        backpropagate(layer, weights, inputs, slopes, n_rows, buffers, rounding, sums, flags)


@noinline
def process_samples(packed, x, shard, picks, count, scale, out, scratch, mode):
    """Return the summed loss times `scale`, and the number of correct predictions, on a batch.

    The batch consists of the samples picks[:count] of a shard. `mode` says whether the gradient of
    that loss is written or added to `out`.
    """
    values, indices, layout = packed
    layers, n_entries = layout[HEAD + layout[N_SHARDS] + 2 :], 4 * layout[N_CONVOLUTIONS]
    table, sizes = layers[:n_entries], layers[n_entries:]
    is_fused = layout[ROUNDING] == FUSED
    rounding = FUSED if is_fused else 0
    first = layout[HEAD + shard]
    samples = shifted(values, FEATURES)
    targets = values[FEATURES + layout[N_STORED] :]
    loss, n_correct = 0.0, 0
    n_outputs = sizes[sizes.size - 1]
    step = row_size(n_outputs)
    for begin in range(0, count, MAX_ROWS):
        n_rows = min(MAX_ROWS, count - begin)
        n_padded = n_rows if is_fused else n_rows + -n_rows % 4
        rows = picks[begin : begin + n_rows]
        gather_samples(samples, layout[N_FEATURES], indices, first, rows, n_padded, scratch)
        ends = _convolve_forward(table, x, scratch, n_padded, rounding)
        at = ends[0] + forward_pass(sizes, x[ends[1] :], scratch[ends[0] :], n_padded, is_fused)
        for r in range(n_rows):
            scores = scratch[at + r * step : at + r * step + n_outputs]
            label = int(targets[locate_samples(indices, first + rows[r])])
            sample_loss, is_correct = _cross_entropy(scores, label, scale)
            loss += scale * sample_loss
            n_correct += is_correct
        for i in range(at + n_rows * step, at + n_padded * step):
            scratch[i] = 0
        if mode != NO_GRADIENT:
            adds = mode == ADD_GRADIENT or begin > 0
            _backward_pass(sizes, x, scratch, at, out, n_padded, adds, is_fused)
            _convolve_backward(table, x, scratch, ends, out, n_padded, adds, rounding)
    return loss, n_correct
