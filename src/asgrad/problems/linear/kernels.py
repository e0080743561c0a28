# mypy: allow-untyped-defs
"""Compiled gradient and evaluation kernels of the linear models, for many models per call.

A model with F features and K outputs is a flat vector with entry (feature, output) at index feature
· K + output. The models that are replayed together (lanes) therefore form a matrix with F rows and
W = K · lanes contiguous columns. Samples are processed in tiles of 64: compute the scores z = A x,
replace them in place by the derivatives dℓ/dz, then accumulate out += Aᵀ z. The samples of a batch
are the rows first + picks[i] of the sparse matrix A.

With few lanes the products are limited by branch mispredictions at row ends, so `LinearModel.pack`
sorts rows by length when all are used. The exponential is the project's own `exp_nonpositive`,
which gives identical results in every lane.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import inlined, noinline
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    add,
    add_product,
    count_at_least,
    divide,
    keep_last,
    load,
    maximum,
    multiply,
    narrow_zeros,
    select_greater,
    store,
    subtract,
    to_float64,
    zero_vector,
)
from asgrad.kernels.vectors import exp_nonpositive, flattened, set_zero
from asgrad.problems.fingerprint import stored_as
from asgrad.problems.kernel_signatures import CORRECT, LOSS_SUM, N_METRICS, NORM, PRODUCT, TEST_LOSS
from asgrad.problems.sampling import (
    FEATURES,
    HEAD,
    LOSS,
    N_FEATURES,
    N_OUTPUTS,
    N_SHARDS,
    N_STORED,
    REGULARIZATION,
    REGULARIZER,
    restore_picks,
    sample_batch,
)

_TILE = 64  # rows

LOGISTIC, SOFTMAX, SQUARES = 0, 1, 2
L2, NONCONVEX = 0, 1
# Modes of a pass: gradient only; gradient, loss and accuracy; loss and accuracy only (test rows).
GRADIENT, EVALUATION, TEST = 0, 1, 2
# A running product is folded into the log before it can overflow; each factor is below 2^32.
_MAX_PRODUCT = 1e290
_EXP_BATCH = 1024  # number of scores whose exponentials are computed in one batch


def n_floats(n_outputs: int, n_columns: int) -> int:
    """Return the size of the float scratch buffer for `n_columns` models."""
    # `powers`, the space for exponentials, is float64 and so takes up to two entries per value.
    tile, powers = _TILE * n_outputs * n_columns, 2 * max(_EXP_BATCH, n_columns)
    return tile + 2 * n_columns + powers


@inlined
def _group_ends(width):
    """Return the columns at which the groups of four and of two SIMD vectors end.

    The last vector of a group may extend beyond `width`, and is then moved back. At most one
    vector's columns remain after the groups.
    """
    rounded = width + SIMD_WIDTH - 1
    return rounded - rounded % (4 * SIMD_WIDTH), rounded - rounded % (2 * SIMD_WIDTH)


@noinline
def compute_scores(values, indices, starts, x, first, picks, begin, end, z):
    """Compute the scores z = A x for the data rows first + picks[begin:end].

    Columns of x are processed in groups, so that their part of the model stays in the L1 cache. A
    group is four or two SIMD vectors where possible, to hide the latency of dependent additions.
    """
    width, table, scores = x.shape[1], flattened(x), flattened(z)
    unrolled, paired = _group_ends(width)
    for w in range(0, unrolled, 4 * SIMD_WIDTH):
        last = min(3 * SIMD_WIDTH, width - SIMD_WIDTH - w)  # may overlap; same result
        for r in range(end - begin):
            row = first + picks[begin + r]
            sums = sums1 = sums2 = sums3 = zero_vector(table)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _get_entry(values, indices, p)
                at = feature * width + w
                sums = add_product(sums, value, load(table, at))
                sums1 = add_product(sums1, value, load(table, at + SIMD_WIDTH))
                sums2 = add_product(sums2, value, load(table, at + 2 * SIMD_WIDTH))
                sums3 = add_product(sums3, value, load(table, at + last))
            store(scores, r * width + w, sums)
            store(scores, r * width + w + SIMD_WIDTH, sums1)
            store(scores, r * width + w + 2 * SIMD_WIDTH, sums2)
            store(scores, r * width + w + last, sums3)
    for r in range(end - begin):
        row = first + picks[begin + r]
        for w in range(unrolled, paired, 2 * SIMD_WIDTH):
            column = min(w + SIMD_WIDTH, width - SIMD_WIDTH)  # may overlap; same result
            sums = sums1 = zero_vector(table)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _get_entry(values, indices, p)
                sums = add_product(sums, value, load(table, feature * width + w))
                sums1 = add_product(sums1, value, load(table, feature * width + column))
            store(scores, r * width + w, sums)
            store(scores, r * width + column, sums1)
        if paired < width and width >= SIMD_WIDTH:
            column, sums = width - SIMD_WIDTH, zero_vector(table)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _get_entry(values, indices, p)
                sums = add_product(sums, value, load(table, feature * width + column))
            store(scores, r * width + column, sums)
        entries, (two, four) = (values, indices, starts[row], starts[row + 1]), narrow_zeros(x)
        if width == 1:
            zero = table.dtype.type(0)
            scores[r] = _finish_row(values, indices, table, starts[row], starts[row + 1], zero)
        elif 2 <= width < 4:
            _score_narrow(entries, x, z[r], two, width - 2)
        elif 4 <= width < SIMD_WIDTH:
            _score_narrow(entries, x, z[r], four, width - 4)


@inlined
def _score_narrow(entries, x, z, zero, last):
    """Compute a row's scores with two vectors like `zero`, at the columns 0 and `last`."""
    values, indices, begin, end = entries
    sums = sums1 = zero
    for p in range(begin, end):
        value, feature = _get_entry(values, indices, p)
        sums = add_product(sums, value, load(x, feature * z.size, zero))
        sums1 = add_product(sums1, value, load(x, feature * z.size + last, zero))
    store(z, 0, sums)
    store(z, last, sums1)


@inlined
def _add_narrow(entries, z, out, zero, last):
    """Add the outer product of a row and its slopes `z` to `out`; see `_score_narrow`."""
    values, indices, begin, end = entries
    entry, entry1 = load(z, 0, zero), load(z, last, zero)
    for p in range(begin, end):
        value, feature = _get_entry(values, indices, p)
        at = feature * z.size
        overlapping = add_product(load(out, at + last, zero), value, entry1)
        store(out, at, add_product(load(out, at, zero), value, entry))
        store(out, at + last, overlapping)


@noinline
def _single_column_scores(values, indices, starts, x, first, picks, begin, end, z):
    """Compute `compute_scores` for a single column, bit-identically, four rows at a time.

    The additions within a row depend on each other, so interleaving four rows hides their latency.
    """
    flat, scores, last = flattened(x), flattened(z), end - begin - 1
    for r in range(0, last + 1, 4):
        r1, r2, r3 = min(r + 1, last), min(r + 2, last), min(r + 3, last)
        row = first + picks[begin + r]
        row1, row2 = first + picks[begin + r1], first + picks[begin + r2]
        row3 = first + picks[begin + r3]
        p, p1, p2, p3 = starts[row], starts[row1], starts[row2], starts[row3]
        n_common = min(
            min(starts[row + 1] - p, starts[row1 + 1] - p1),
            min(starts[row2 + 1] - p2, starts[row3 + 1] - p3),
        )
        total = total1 = total2 = total3 = flat.dtype.type(0)
        for _ in range(n_common):
            total += values[FEATURES + p] * flat[indices[p]]
            total1 += values[FEATURES + p1] * flat[indices[p1]]
            total2 += values[FEATURES + p2] * flat[indices[p2]]
            total3 += values[FEATURES + p3] * flat[indices[p3]]
            p, p1, p2, p3 = p + 1, p1 + 1, p2 + 1, p3 + 1
        scores[r] = _finish_row(values, indices, flat, p, starts[row + 1], total)
        scores[r1] = _finish_row(values, indices, flat, p1, starts[row1 + 1], total1)
        scores[r2] = _finish_row(values, indices, flat, p2, starts[row2 + 1], total2)
        scores[r3] = _finish_row(values, indices, flat, p3, starts[row3 + 1], total3)


@inlined
def _finish_row(values, indices, x, begin, end, total):
    """Return `total` plus the products of x with the stored features begin, ..., end − 1."""
    for p in range(begin, end):
        total += values[FEATURES + p] * x[indices[p]]
    return total


@noinline
def _add_transposed_product(values, indices, starts, z, first, picks, begin, end, out):
    """Add Aᵀ z to `out`, where A has the data rows first + picks[begin:end].

    Columns are grouped as in `compute_scores`.
    """
    width, sums, scores = out.shape[1], flattened(out), flattened(z)
    unrolled, paired = _group_ends(width)
    for w in range(0, unrolled, 4 * SIMD_WIDTH):
        shift = min(3 * SIMD_WIDTH, width - SIMD_WIDTH - w)
        for r in range(end - begin):
            row = first + picks[begin + r]
            entry = load(scores, r * width + w)
            entry1 = load(scores, r * width + w + SIMD_WIDTH)
            entry2 = load(scores, r * width + w + 2 * SIMD_WIDTH)
            entry3 = load(scores, r * width + w + shift)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _get_entry(values, indices, p)
                at = feature * width + w
                _accumulate(sums, at, value, entry)
                _accumulate(sums, at + SIMD_WIDTH, value, entry1)
                # The last two vectors may overlap, so both are read before either is written.
                last = add_product(load(sums, at + shift), value, entry3)
                _accumulate(sums, at + 2 * SIMD_WIDTH, value, entry2)
                store(sums, at + shift, last)
    for r in range(end - begin):
        row = first + picks[begin + r]
        for w in range(unrolled, paired, 2 * SIMD_WIDTH):
            column = min(w + SIMD_WIDTH, width - SIMD_WIDTH)
            entry, entry1 = load(scores, r * width + w), load(scores, r * width + column)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _get_entry(values, indices, p)
                # The vectors may overlap, so both are read before either is written.
                last = add_product(load(sums, feature * width + column), value, entry1)
                _accumulate(sums, feature * width + w, value, entry)
                store(sums, feature * width + column, last)
        if paired < width and width >= SIMD_WIDTH:
            column = width - SIMD_WIDTH  # overlapping columns get +0; no sum is −0
            entry = keep_last(load(scores, r * width + column), width - paired)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _get_entry(values, indices, p)
                _accumulate(sums, feature * width + column, value, entry)
        entries, (two, four) = (values, indices, starts[row], starts[row + 1]), narrow_zeros(z)
        if width == 1:
            score = scores[r]
            for p in range(starts[row], starts[row + 1]):
                value, feature = _get_entry(values, indices, p)
                sums[feature] += value * score
        elif 2 <= width < 4:
            _add_narrow(entries, z[r], out, two, width - 2)
        elif 4 <= width < SIMD_WIDTH:
            _add_narrow(entries, z[r], out, four, width - 4)


@inlined
def _get_entry(values, indices, p):
    """Return the value and the column of nonzero entry `p` of the sparse feature matrix."""
    return values[FEATURES + p], indices[p]


@inlined
def _accumulate(array, at, factor, vector):
    """Add factor · vector to the SIMD vector that starts at array[at]."""
    store(array, at, add_product(load(array, at), factor, vector))


@inlined
def logistic_slope(y, t, e, scale):
    """Return scale · d log(1 + exp(−y z))/dz, where t = y z and e = exp(−|t|)."""
    return multiply(-y * scale, divide(select_greater(to_float64(t), 0.0, e, 1.0), add(1.0, e)))


@noinline
def _logistic(targets, first, picks, begin, end, scale, z, metrics, mode, powers):
    """Replace the scores z by the derivatives of the logistic loss log(1 + exp(−y z)).

    Unless `mode` is GRADIENT, also add the loss and the correct predictions to `metrics`. Rows are
    processed in groups that fit in the L1 cache. `powers` is scratch for exp(−|z|).
    """
    width, scores = z.shape[1], flattened(z)
    n_rows, vectorized = max(1, _EXP_BATCH // width), width - width % SIMD_WIDTH
    for row in range(0, end - begin, n_rows):
        stop = min(row + n_rows, end - begin)
        chunk = scores[row * width : stop * width]
        for i in range(chunk.size):
            powers[i] = -abs(chunk[i])
        _exponentials(powers, 0, chunk.size)
        for r in range(stop - row):
            y = np.float64(targets[first + picks[begin + row + r]])
            for w in range(0, vectorized, SIMD_WIDTH):
                _logistic_step(
                    y, scale, chunk, r * width + w, load(powers, r * width + w), metrics, w, mode
                )
            for w in range(vectorized, width):
                _logistic_step(
                    y, scale, chunk, r * width + w, powers[r * width + w], metrics, w, mode
                )


@inlined
def _logistic_step(y, scale, scores, at, e, metrics, lane, mode):
    """Apply `_logistic` to one score or one SIMD vector of scores; e = exp(−|z|) and y = ±1."""
    t = multiply(y, to_float64(load(scores, at, e)))
    store(scores, at, logistic_slope(y, t, e, scale))
    if mode:
        products, losses, correct = metrics[PRODUCT], metrics[LOSS_SUM], metrics[CORRECT]
        hinge = maximum(subtract(0.0, t), 0.0)
        store(products, lane, multiply(to_float64(load(products, lane, e)), add(1.0, e)))
        store(losses, lane, add_product(to_float64(load(losses, lane, e)), scale, hinge))
        is_correct = select_greater(t, 0.0, 1.0, 0.0)
        store(correct, lane, add(to_float64(load(correct, lane, e)), is_correct))


@inlined
def _exponentials(x, begin, end):
    """Exponentiate the nonpositive values x[begin:end] in place, using SIMD vectors."""
    vectorized = end - (end - begin) % SIMD_WIDTH
    for i in range(begin, vectorized, SIMD_WIDTH):
        store(x, i, exp_nonpositive(load(x, i)))
    for i in range(vectorized, end):
        x[i] = exp_nonpositive(x[i])


@noinline
def softmax_slopes(targets, first, picks, begin, end, scale, z, metrics, mode, aux):
    """Replace the scores z by the derivatives of the softmax cross-entropy.

    Unless `mode` is GRADIENT, also add the loss and the correct predictions to `metrics`. Rows are
    processed in groups that fit in the L1 cache.
    """
    width, n_lanes, scores = z.shape[1], aux.size // 2, flattened(z)
    n_rows, vectorized = max(1, _EXP_BATCH // width), n_lanes - n_lanes % SIMD_WIDTH
    vectors, scalars = (0, vectorized, SIMD_WIDTH), (vectorized, n_lanes, 1)
    vector, scalar = zero_vector(z), z.dtype.type(0)
    for row in range(0, end - begin, n_rows):
        stop = min(row + n_rows, end - begin)
        labels = targets, first, picks, begin
        _subtract_max(labels, row, stop, scale, z, metrics, mode, aux, vectors, vector)
        _subtract_max(labels, row, stop, scale, z, metrics, mode, aux, scalars, scalar)
        _exponentials(scores, row * width, stop * width)
        _normalize_softmax(labels, row, stop, scale, z, metrics, mode, aux, vectors, vector)
        _normalize_softmax(labels, row, stop, scale, z, metrics, mode, aux, scalars, scalar)


@inlined
def _subtract_max(labels, row, stop, scale, z, metrics, mode, aux, lanes, zero):
    """Subtract each sample's largest score from its scores, so that the softmax cannot overflow.

    `lanes` is the range (begin, end, step) of the models. `step` of them are processed at a time,
    and `zero` is a zero scalar or SIMD vector of that width.
    """
    (targets, first, picks, begin), (first_lane, end_lane, step) = labels, lanes
    if first_lane == end_lane:
        return
    width, n_lanes, scores = z.shape[1], aux.size // 2, flattened(z)
    margins, ranks = aux[:n_lanes], aux[n_lanes:]
    n_classes = width // n_lanes  # a range with the step `n_lanes` would divide for every sample
    for r in range(row, stop):
        label = int(targets[first + picks[begin + r]])
        for lane in range(first_lane, end_lane, step):
            at = r * width + lane
            top = load(scores, at, zero)
            for k in range(1, n_classes):
                top = maximum(top, load(scores, at + k * n_lanes, zero))
            if mode:
                label_score, rank = load(scores, at + label * n_lanes, zero), zero
                for k in range(n_classes):
                    rank = count_at_least(rank, load(scores, at + k * n_lanes, zero), label_score)
                store(margins, lane, subtract(top, label_score))
                store(ranks, lane, rank)
                for i in range(lane, lane + step):
                    metrics[LOSS_SUM, i] += scale * margins[i]
                    metrics[CORRECT, i] += ranks[i] == 1  # a tie counts as incorrect
            for k in range(n_classes):
                i = at + k * n_lanes
                store(scores, i, subtract(load(scores, i, zero), top))


@inlined
def _normalize_softmax(labels, row, stop, scale, z, metrics, mode, aux, lanes, zero):
    """Replace exponentiated scores by scale · (softmax − one-hot label); see `_subtract_max`."""
    (targets, first, picks, begin), (first_lane, end_lane, step) = labels, lanes
    if first_lane == end_lane:
        return
    width, n_lanes, scores = z.shape[1], aux.size // 2, flattened(z)
    factors, totals = aux[:n_lanes], aux[n_lanes:]
    n_classes = width // n_lanes
    for r in range(row, stop):
        label = int(targets[first + picks[begin + r]])
        for lane in range(first_lane, end_lane, step):
            at = r * width + lane
            total = zero
            for k in range(n_classes):
                total = add(total, load(scores, at + k * n_lanes, zero))
            store(totals, lane, total)
            for i in range(lane, lane + step):
                factors[i] = scale / totals[i]
            factor = load(factors, lane, zero)
            for k in range(n_classes):
                i = at + k * n_lanes
                store(scores, i, multiply(load(scores, i, zero), factor))
            for i in range(lane, lane + step):
                z[r, label * n_lanes + i] -= scale
                if mode:
                    metrics[PRODUCT, i] *= totals[i]
                    if metrics[PRODUCT, i] > _MAX_PRODUCT:
                        metrics[LOSS_SUM, i] += scale * np.log(metrics[PRODUCT, i])
                        metrics[PRODUCT, i] = 1.0


@noinline
def _squares(targets, first, picks, begin, end, scale, z, metrics, mode):
    """Replace the scores z by the derivatives of (z − y)²/2; in evaluations, also sum the loss."""
    for r in range(end - begin):
        y = targets[first + picks[begin + r]]
        for w in range(z.shape[1]):
            residual = z[r, w] - y
            z[r, w] = scale * residual
            if mode:
                metrics[LOSS_SUM, w] += 0.5 * scale * residual * residual


@inlined
def _divide_scratch(scratch, width, n_lanes):
    """Return the space for the scores of a tile, and that for `_apply_loss`."""
    z = scratch[: _TILE * width].reshape(_TILE, width)
    aux = scratch[_TILE * width : _TILE * width + 2 * n_lanes]
    powers = scratch[_TILE * width + 2 * n_lanes :].view(np.float64)  # only for logistic loss
    return z, (aux, powers)


@inlined
def _apply_loss(kind, tile, scale, z, metrics, mode, work):
    """Replace the scores z of a tile by the loss's derivatives; in evaluations, add its metrics."""
    targets, first, picks, begin, end = tile
    aux, powers = work
    n_lanes = aux.size // 2
    if mode:
        for lane in range(n_lanes):
            metrics[PRODUCT, lane] = 1.0
    if kind == LOGISTIC:
        _logistic(targets, first, picks, begin, end, scale, z, metrics, mode, powers)
    elif kind == SOFTMAX:
        softmax_slopes(targets, first, picks, begin, end, scale, z, metrics, mode, aux)
    else:
        _squares(targets, first, picks, begin, end, scale, z, metrics, mode)
    if mode:
        # Taking the log of a product costs one logarithm per tile instead of one per row.
        for lane in range(n_lanes):
            metrics[LOSS_SUM, lane] += scale * np.log(metrics[PRODUCT, lane])


@noinline
def accumulate_gradient(data, x, shard, picks, count, scale, out, metrics, mode, scratch):
    """Add `scale` times the summed loss gradient of a shard's samples picks[:count] to `out`.

    `mode` is GRADIENT (only the gradient), EVALUATION (also `metrics`) or TEST (only `metrics`).
    """
    values, indices, layout = data
    n_shards, n_outputs = layout[N_SHARDS], layout[N_OUTPUTS]
    bounds = layout[HEAD : HEAD + n_shards + 2]
    starts = layout[HEAD + n_shards + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    width = x.shape[1]
    z, work = _divide_scratch(scratch, width, width // n_outputs)
    first = bounds[shard]
    for begin in range(0, count, _TILE):
        end = min(begin + _TILE, count)
        if width == 1:
            _single_column_scores(values, indices, starts, x, first, picks, begin, end, z)
        else:
            compute_scores(values, indices, starts, x, first, picks, begin, end, z)
        _apply_loss(
            layout[LOSS], (targets, first, picks, begin, end), scale, z, metrics, mode, work
        )
        if mode != TEST:
            _add_transposed_product(values, indices, starts, z, first, picks, begin, end, out)


@inlined
def get_center(values, layout):
    """Return the weight whose penalty has a center, or -1 if there is none, and that center.

    It is the last of the `values`, or follows the strength in a dense table.
    """
    return layout[REGULARIZER] // 2 - 1, values[1 if layout[N_STORED] < 0 else values.size - 1]


@inlined
def _regularize(values, layout, x, out, metrics, add_loss):
    """Add the regularizer's gradient to `out`, and its value to the losses if `add_loss`."""
    kind, strength = layout[REGULARIZER] % 2, values[REGULARIZATION]
    _add_penalty(kind, strength, get_center(values, layout), x, out, metrics, add_loss)


@noinline
def _add_penalty(kind, strength, center, x, out, metrics, add_loss):
    """Do the work of `_regularize`, with the result `center` of `get_center`."""
    centered, value = center
    if kind == L2 and not add_loss:  # one contiguous loop, which is vectorized even for one lane
        flat, sums = flattened(x), flattened(out)
        for i in range(flat.size):
            sums[i] += strength * flat[i]
        for lane in range(x.shape[1] if centered >= 0 else 0):
            out[centered, lane] -= strength * value
        return
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            v = x[i, lane] - value if i == centered else x[i, lane]
            if kind == L2:  # (λ/2) ‖x‖²
                out[i, lane] += strength * v
                metrics[LOSS_SUM, lane] += 0.5 * strength * v * v
            else:  # λ Σ x²/(1 + x²)
                q = 1.0 / (1.0 + v * v)
                out[i, lane] += 2.0 * strength * v * q * q
                if add_loss:
                    metrics[LOSS_SUM, lane] += strength * v * v * q


@inlined
@stored_as("asgrad.problems.linear.gradient")
def gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """Write a stochastic gradient of f_worker at each column of `x` into `out`.

    It uses a minibatch or all of the worker's samples. See `gradient_type` for the arguments.
    """
    n_features, n_outputs = layout[N_FEATURES], layout[N_OUTPUTS]
    width = n_outputs * x.shape[1]
    table, sums = x.reshape(n_features, width), out.reshape(n_features, width)
    set_zero(out)
    shard, count = sample_batch(layout, worker, draw, key, picks)
    scale = 1.0 / count
    data = values, indices, layout
    accumulate_gradient(data, table, shard, picks, count, scale, sums, out, GRADIENT, scratch)
    restore_picks(layout, worker, draw, key, picks, shard, count)
    if values[REGULARIZATION] > 0:
        _regularize(values, layout, x, out, out, False)


@inlined
@stored_as("asgrad.problems.linear.evaluate")
def evaluate(values, indices, layout, x, metrics, out, scratch, picks):
    """Write f, ‖∇f‖², accuracy and test loss of each column of `x` to `metrics`, ∇f to `out`."""
    n_shards, n_features = layout[N_SHARDS], layout[N_FEATURES]
    width = layout[N_OUTPUTS] * x.shape[1]
    table, sums = x.reshape(n_features, width), out.reshape(n_features, width)
    set_zero(out)
    set_zero(metrics)
    n_test = layout[HEAD + n_shards + 1] - layout[HEAD + n_shards]
    for shard in range(n_shards + (n_test > 0)):
        size, scale, mode = _begin_shard(layout, shard, metrics)
        data = values, indices, layout
        accumulate_gradient(data, table, shard, picks, size, scale, sums, metrics, mode, scratch)
    _finish_evaluation(values, layout, x, metrics, out)


@inlined
def _begin_shard(layout, shard, metrics):
    """Prepare the evaluation of a shard; return its size, the weight of a sample, and the mode."""
    size = layout[HEAD + shard + 1] - layout[HEAD + shard]
    if shard < layout[N_SHARDS]:
        if metrics.shape[0] > N_METRICS:
            for lane in range(metrics.shape[1]):
                metrics[N_METRICS + shard, lane] = metrics[CORRECT, lane]
        return size, 1.0 / (layout[N_SHARDS] * size), EVALUATION
    # The accuracy is measured on the test rows. Meanwhile f is saved in the unused NORM row.
    for lane in range(metrics.shape[1]):
        metrics[NORM, lane] = metrics[LOSS_SUM, lane]
        metrics[LOSS_SUM, lane] = 0.0
        metrics[CORRECT, lane] = 0.0
    return size, 1.0 / size, TEST


@inlined
def _finish_evaluation(values, layout, x, metrics, out):
    """Turn the sums over all shards into the metrics and ∇f, with the regularizer."""
    n_training = layout[HEAD + layout[N_SHARDS]]
    n_test = layout[HEAD + layout[N_SHARDS] + 1] - n_training
    n_rows = n_test if n_test > 0 else n_training
    for lane in range(metrics.shape[1]):
        metrics[TEST_LOSS, lane] = np.nan
        if n_test > 0:
            metrics[TEST_LOSS, lane] = metrics[LOSS_SUM, lane]
            metrics[LOSS_SUM, lane] = metrics[NORM, lane]
            metrics[NORM, lane] = 0.0
    if values[REGULARIZATION] > 0:
        _regularize(values, layout, x, out, metrics, True)
    for i in range(out.shape[0]):
        for lane in range(out.shape[1]):
            metrics[NORM, lane] += np.float64(out[i, lane]) ** 2
    for lane in range(metrics.shape[1]):
        metrics[CORRECT, lane] /= n_rows
        if layout[LOSS] == SQUARES:
            metrics[CORRECT, lane] = np.nan
