"""The kernels of linear models: one pass over sparse rows for many lanes at once.

A model of F features and K outputs is a flat vector; entry (feature, output) stands at
feature · K + output, so that a block of lanes is a table of F rows and W = K · lanes contiguous
columns. Rows are taken in tiles: scores z = A x of the tile, then coefficients dℓ/dz in place, then
out += Aᵀ z.
"""

from __future__ import annotations

import numpy as np

from asgrad.kernels import noinline, inlined
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    count_at_least,
    maximum,
    keep_last,
    load,
    minus,
    zero_vector,
    divide,
    plus,
    plus_product,
    store,
    times,
    select_greater,
    to_float64,
)
from asgrad.kernels.vectors import exp_nonpositive, flattened, set_zero
from asgrad.problems.sampling import (
    FEATURES,
    HEAD,
    LOSS,
    N_FEATURES,
    N_OUTPUTS,
    N_SHARDS,
    N_STORED,
    REGULARIZER,
    STRENGTH,
    put_back,
    take_rows,
)

_TILE = 64  # rows

LOGISTIC, SOFTMAX, SQUARES = 0, 1, 2
L2, NONCONVEX = 0, 1
# Rows of the metrics; the last holds a product of a tile before it gets the test loss.
LOSS_SUM, NORM, CORRECT, PRODUCT, TEST_LOSS = 0, 1, 2, 3, 3
# What a pass computes: only gradients; losses and right answers, too; only these, of test rows.
GRADIENT, EVALUATION, TEST = 0, 1, 2
# A product is taken to the logarithm before it can overflow: a factor is below 2^32.
_FULL = 1e290
_TOGETHER = 1024  # scores of rows whose exponentials are computed together


def n_floats(n_outputs: int, n_columns: int) -> int:
    """Return how many floats these kernels need beside their arguments, for so many models."""
    tile, powers = _TILE * n_outputs * n_columns, 2 * max(_TOGETHER, n_columns)  # those are float64
    return tile + 2 * n_columns + powers


@noinline
def take_scores(values, indices, starts, x, first, picks, begin, end, z):
    """z[r] = a_row · x for the picked rows begin, ..., end − 1.

    Of a few columns at a time, so that their part of the model stays in the fastest cache. Of four
    eights, where there are as many: additions to one sum wait for each other.
    """
    width, table, scores = x.shape[1], flattened(x), flattened(z)
    fours, is_narrow = width - width % (4 * SIMD_WIDTH), width < SIMD_WIDTH
    for w in range(0, fours, 4 * SIMD_WIDTH):
        for r in range(end - begin):
            row = first + picks[begin + r]
            sums = sums1 = sums2 = sums3 = zero_vector(table)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _entry(values, indices, p)
                at = feature * width + w
                sums = plus_product(sums, value, load(table, at))
                sums1 = plus_product(sums1, value, load(table, at + SIMD_WIDTH))
                sums2 = plus_product(sums2, value, load(table, at + 2 * SIMD_WIDTH))
                sums3 = plus_product(sums3, value, load(table, at + 3 * SIMD_WIDTH))
            store(scores, r * width + w, sums)
            store(scores, r * width + w + SIMD_WIDTH, sums1)
            store(scores, r * width + w + 2 * SIMD_WIDTH, sums2)
            store(scores, r * width + w + 3 * SIMD_WIDTH, sums3)
    for r in range(end - begin):
        row = first + picks[begin + r]
        for w in range(fours, 0 if is_narrow else width, SIMD_WIDTH):
            column = min(w, width - SIMD_WIDTH)  # some are computed twice, to the same
            sums = zero_vector(table)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _entry(values, indices, p)
                sums = plus_product(sums, value, load(table, feature * width + column))
            store(scores, r * width + column, sums)
        for w in range(width if is_narrow else 0):
            total = table.dtype.type(0)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _entry(values, indices, p)
                total += value * table[feature * width + w]
            scores[r * width + w] = total


@noinline
def _scores_of_one(values, indices, starts, x, first, picks, begin, end, z):
    """What `take_scores` computes, with the same bits, for one lane: four rows at a time.

    In the sum of a row every addition waits for the one before; of four rows they do not.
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
        scores[r] = _rest_of_row(values, indices, flat, p, starts[row + 1], total)
        scores[r1] = _rest_of_row(values, indices, flat, p1, starts[row1 + 1], total1)
        scores[r2] = _rest_of_row(values, indices, flat, p2, starts[row2 + 1], total2)
        scores[r3] = _rest_of_row(values, indices, flat, p3, starts[row3 + 1], total3)


@inlined
def _rest_of_row(values, indices, x, begin, end, total):
    """Add the products of a row's features begin, ..., end − 1 to `total`."""
    for p in range(begin, end):
        total += values[FEATURES + p] * x[indices[p]]
    return total


@noinline
def _spread(values, indices, starts, z, first, picks, begin, end, out):
    """Add Aᵀ z over the picked rows to `out`, of as many columns at a time."""
    width, sums, scores = out.shape[1], flattened(out), flattened(z)
    fours, is_narrow = width - width % (4 * SIMD_WIDTH), width < SIMD_WIDTH
    for w in range(0, fours, 4 * SIMD_WIDTH):
        for r in range(end - begin):
            row = first + picks[begin + r]
            entry = load(scores, r * width + w)
            entry1 = load(scores, r * width + w + SIMD_WIDTH)
            entry2 = load(scores, r * width + w + 2 * SIMD_WIDTH)
            entry3 = load(scores, r * width + w + 3 * SIMD_WIDTH)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _entry(values, indices, p)
                at = feature * width + w
                _add_product(sums, at, value, entry)
                _add_product(sums, at + SIMD_WIDTH, value, entry1)
                _add_product(sums, at + 2 * SIMD_WIDTH, value, entry2)
                _add_product(sums, at + 3 * SIMD_WIDTH, value, entry3)
    for r in range(end - begin):
        row = first + picks[begin + r]
        for w in range(fours, 0 if is_narrow else width, SIMD_WIDTH):
            column = min(w, width - SIMD_WIDTH)  # to some, zeros are added: no sum is −0
            entry = keep_last(load(scores, r * width + column), width - w)
            for p in range(starts[row], starts[row + 1]):
                value, feature = _entry(values, indices, p)
                _add_product(sums, feature * width + column, value, entry)
        for w in range(width if is_narrow else 0):
            score = scores[r * width + w]
            for p in range(starts[row], starts[row + 1]):
                value, feature = _entry(values, indices, p)
                sums[feature * width + w] += value * score


@inlined
def _entry(values, indices, p):
    """Return a stored number and its feature."""
    return values[FEATURES + p], indices[p]


@inlined
def _add_product(array, at, factor, eight):
    """array[at : at + 8] += factor · eight."""
    store(array, at, plus_product(load(array, at), factor, eight))


@inlined
def logistic_slope(y, t, e, scale):
    """Return scale · d log(1 + exp(−y z))/dz, where t = y z and e = exp(−|t|)."""
    return times(-y * scale, divide(select_greater(to_float64(t), 0.0, e, 1.0), plus(1.0, e)))


@noinline
def _logistic(targets, first, picks, begin, end, scale, z, metrics, wanted, powers):
    """Scores to coefficients of log(1 + exp(−y z)); with `wanted`, add losses and right answers.

    Of as many rows at a time as stay in the fastest cache; `powers` has room for exp(−|z|).
    """
    width, scores = z.shape[1], flattened(z)
    n_rows, eights = max(1, _TOGETHER // width), width - width % SIMD_WIDTH
    for row in range(0, end - begin, n_rows):
        past = min(row + n_rows, end - begin)
        some = scores[row * width : past * width]
        for i in range(some.size):
            powers[i] = -abs(some[i])
        _exponentials(powers, 0, some.size)
        for r in range(past - row):
            y = np.float64(targets[first + picks[begin + row + r]])
            for w in range(0, eights, SIMD_WIDTH):
                _slopes(
                    y, scale, some, r * width + w, load(powers, r * width + w), metrics, w, wanted
                )
            for w in range(eights, width):
                _slopes(y, scale, some, r * width + w, powers[r * width + w], metrics, w, wanted)


@inlined
def _slopes(y, scale, scores, at, e, metrics, lane, wanted):
    """Do that for eight neighbouring scores, or for one, whose exp(−|z|) is `e`; y = ±1."""
    t = times(y, to_float64(load(scores, at, e)))
    store(scores, at, logistic_slope(y, t, e, scale))
    if wanted:
        products, losses, right = metrics[PRODUCT], metrics[LOSS_SUM], metrics[CORRECT]
        short = maximum(minus(0.0, t), 0.0)
        store(products, lane, times(to_float64(load(products, lane, e)), plus(1.0, e)))
        store(losses, lane, plus_product(to_float64(load(losses, lane, e)), scale, short))
        store(right, lane, plus(to_float64(load(right, lane, e)), select_greater(t, 0.0, 1.0, 0.0)))


@inlined
def _exponentials(x, begin, end):
    """Numbers <= 0 to their exponentials, eight at a time: these do not wait for each other."""
    eights = end - (end - begin) % SIMD_WIDTH
    for i in range(begin, eights, SIMD_WIDTH):
        store(x, i, exp_nonpositive(load(x, i)))
    for i in range(eights, end):
        x[i] = exp_nonpositive(x[i])


@noinline
def softmax_slopes(targets, first, picks, begin, end, scale, z, metrics, wanted, aux):
    """Scores to coefficients of the cross-entropy; with `wanted`, add losses and right answers.

    Of as many rows at a time as stay in the fastest cache.
    """
    width, n_lanes, scores = z.shape[1], aux.size // 2, flattened(z)
    n_rows = max(1, _TOGETHER // width)
    for row in range(0, end - begin, n_rows):
        past = min(row + n_rows, end - begin)
        labels = targets, first, picks, begin
        if n_lanes % SIMD_WIDTH == 0:
            _below_top(labels, row, past, scale, z, metrics, wanted, aux, SIMD_WIDTH, zero_vector(z))
        else:
            _below_top(labels, row, past, scale, z, metrics, wanted, aux, 1, z.dtype.type(0))
        _exponentials(scores, row * width, past * width)
        if n_lanes % SIMD_WIDTH == 0:
            _shares(labels, row, past, scale, z, metrics, wanted, aux, SIMD_WIDTH, zero_vector(z))
        else:
            _shares(labels, row, past, scale, z, metrics, wanted, aux, 1, z.dtype.type(0))


@inlined
def _below_top(labels, row, past, scale, z, metrics, wanted, aux, at_once, none):
    """Scores to their distance from a row's largest one, `at_once` lanes beside each other.

    `none` is as many zeros.
    """
    targets, first, picks, begin = labels
    width, n_lanes, scores = z.shape[1], aux.size // 2, flattened(z)
    ahead, rivals = aux[:n_lanes], aux[n_lanes:]
    for r in range(row, past):
        label = int(targets[first + picks[begin + r]])
        for lane in range(0, n_lanes, at_once):
            at, end = r * width + lane, (r + 1) * width
            top = load(scores, at, none)
            for i in range(at + n_lanes, end, n_lanes):
                top = maximum(top, load(scores, i, none))
            if wanted:
                own, reached = load(scores, at + label * n_lanes, none), none
                for i in range(at, end, n_lanes):
                    reached = count_at_least(reached, load(scores, i, none), own)
                store(ahead, lane, minus(top, own))
                store(rivals, lane, reached)
                for i in range(lane, lane + at_once):
                    metrics[LOSS_SUM, i] += scale * ahead[i]
                    metrics[CORRECT, i] += rivals[i] == 1  # a tie is no right answer
            for i in range(at, end, n_lanes):
                store(scores, i, minus(load(scores, i, none), top))


@inlined
def _shares(labels, row, past, scale, z, metrics, wanted, aux, at_once, none):
    """Exponentials to coefficients, `at_once` lanes beside each other."""
    targets, first, picks, begin = labels
    width, n_lanes, scores = z.shape[1], aux.size // 2, flattened(z)
    factors, totals = aux[:n_lanes], aux[n_lanes:]
    for r in range(row, past):
        label = int(targets[first + picks[begin + r]])
        for lane in range(0, n_lanes, at_once):
            at, end, total = r * width + lane, (r + 1) * width, none
            for i in range(at, end, n_lanes):
                total = plus(total, load(scores, i, none))
            store(totals, lane, total)
            for i in range(lane, lane + at_once):
                factors[i] = scale / totals[i]
            factor = load(factors, lane, none)
            for i in range(at, end, n_lanes):
                store(scores, i, times(load(scores, i, none), factor))
            for i in range(lane, lane + at_once):
                z[r, label * n_lanes + i] -= scale
                if wanted:
                    metrics[PRODUCT, i] *= totals[i]
                    if metrics[PRODUCT, i] > _FULL:
                        metrics[LOSS_SUM, i] += scale * np.log(metrics[PRODUCT, i])
                        metrics[PRODUCT, i] = 1.0


@noinline
def _squares(targets, first, picks, begin, end, scale, z, metrics, wanted):
    """Scores to coefficients of (z − y)²/2; with `wanted`, add losses."""
    for r in range(end - begin):
        y = targets[first + picks[begin + r]]
        for w in range(z.shape[1]):
            residual = z[r, w] - y
            z[r, w] = scale * residual
            if wanted:
                metrics[LOSS_SUM, w] += 0.5 * scale * residual * residual


@noinline
def pass_rows(data, x, shard, picks, count, scale, out, metrics, wanted, scratch):
    """Add scale · Σ over `count` picked rows of a shard of the loss's gradient to `out`."""
    values, indices, layout = data
    n_shards, n_outputs = layout[N_SHARDS], layout[N_OUTPUTS]
    bounds = layout[HEAD : HEAD + n_shards + 2]
    starts = layout[HEAD + n_shards + 2 :]
    targets = values[FEATURES + layout[N_STORED] :]
    width = x.shape[1]
    n_lanes = width // n_outputs
    z = scratch[: _TILE * width].reshape(_TILE, width)
    aux = scratch[_TILE * width : _TILE * width + 2 * n_lanes]
    powers = scratch[_TILE * width + 2 * n_lanes :].view(np.float64)  # for one output alone
    first = bounds[shard]
    for begin in range(0, count, _TILE):
        end = min(begin + _TILE, count)
        if width == 1:
            _scores_of_one(values, indices, starts, x, first, picks, begin, end, z)
        else:
            take_scores(values, indices, starts, x, first, picks, begin, end, z)
        if wanted:
            for lane in range(n_lanes):
                metrics[PRODUCT, lane] = 1.0
        if layout[LOSS] == LOGISTIC:
            _logistic(targets, first, picks, begin, end, scale, z, metrics, wanted, powers)
        elif layout[LOSS] == SOFTMAX:
            softmax_slopes(targets, first, picks, begin, end, scale, z, metrics, wanted, aux)
        else:
            _squares(targets, first, picks, begin, end, scale, z, metrics, wanted)
        if wanted:
            # The logarithm of a product: one logarithm a tile instead of one a row.
            for lane in range(n_lanes):
                metrics[LOSS_SUM, lane] += scale * np.log(metrics[PRODUCT, lane])
        if wanted != TEST:
            _spread(values, indices, starts, z, first, picks, begin, end, out)


@noinline
def _regularize(kind, strength, x, out, metrics, wanted):
    """Add the regulariser's gradient to `out`; with `wanted`, its value to the losses."""
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            v = x[i, lane]
            if kind == L2:  # (λ/2) ‖x‖²
                out[i, lane] += strength * v
                if wanted:
                    metrics[LOSS_SUM, lane] += 0.5 * strength * v * v
            else:  # λ Σ x²/(1 + x²)
                q = 1.0 / (1.0 + v * v)
                out[i, lane] += 2.0 * strength * v * q * q
                if wanted:
                    metrics[LOSS_SUM, lane] += strength * v * v * q


@inlined
def gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks):
    """Gradient of f_worker over its whole data, or over a batch drawn without replacement."""
    n_features, n_outputs = layout[N_FEATURES], layout[N_OUTPUTS]
    width = n_outputs * x.shape[1]
    table, sums = x.reshape(n_features, width), out.reshape(n_features, width)
    set_zero(out)
    shard, count = take_rows(layout, worker, draw, key, picks)
    scale = 1.0 / count
    data = values, indices, layout
    pass_rows(data, table, shard, picks, count, scale, sums, out, GRADIENT, scratch)
    put_back(layout, worker, draw, key, picks, shard, count)
    if values[STRENGTH] > 0:
        _regularize(layout[REGULARIZER], values[STRENGTH], x, out, out, False)


@inlined
def evaluate(values, indices, layout, x, metrics, out, scratch, picks):
    """f, ‖∇f‖², share of right answers, test loss, and ∇f, for every column of `x`."""
    n_shards, n_features = layout[N_SHARDS], layout[N_FEATURES]
    width = layout[N_OUTPUTS] * x.shape[1]
    table, sums = x.reshape(n_features, width), out.reshape(n_features, width)
    set_zero(out)
    set_zero(metrics)
    n_test = layout[HEAD + n_shards + 1] - layout[HEAD + n_shards]
    n_rows = layout[HEAD + n_shards]
    for shard in range(n_shards + (n_test > 0)):
        size = layout[HEAD + shard + 1] - layout[HEAD + shard]
        scale, wanted = 1.0 / (n_shards * size), EVALUATION
        if shard == n_shards:  # the test rows, whose answers count; f waits in a row that is free
            scale, wanted, n_rows = 1.0 / size, TEST, size
            for lane in range(metrics.shape[1]):
                metrics[NORM, lane] = metrics[LOSS_SUM, lane]
                metrics[LOSS_SUM, lane] = 0.0
                metrics[CORRECT, lane] = 0.0
        data = values, indices, layout
        pass_rows(data, table, shard, picks, size, scale, sums, metrics, wanted, scratch)
    for lane in range(metrics.shape[1]):
        metrics[TEST_LOSS, lane] = np.nan
        if n_test > 0:
            metrics[TEST_LOSS, lane] = metrics[LOSS_SUM, lane]
            metrics[LOSS_SUM, lane] = metrics[NORM, lane]
            metrics[NORM, lane] = 0.0
    if values[STRENGTH] > 0:
        _regularize(layout[REGULARIZER], values[STRENGTH], x, out, metrics, True)
    for i in range(out.shape[0]):
        for lane in range(out.shape[1]):
            metrics[NORM, lane] += np.float64(out[i, lane]) ** 2
    for lane in range(metrics.shape[1]):
        metrics[CORRECT, lane] /= n_rows
        if layout[LOSS] == SQUARES:
            metrics[CORRECT, lane] = np.nan
