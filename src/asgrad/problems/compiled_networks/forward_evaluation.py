# mypy: allow-untyped-defs
"""Evaluation of compiled networks without a backward pass, on all or some samples.

The first layers of all perceptrons form one wide matrix, so the samples are read only once.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

import numpy as np

from asgrad.kernels import noinline
from asgrad.kernels.matrix_product import FUSED, IN_PANELS, UNFUSED_NONZERO, multiply_matrices
from asgrad.kernels.tiles import PANEL_BYTES
from asgrad.kernels.vectors import aligned_zeros, flattened, shifted
from asgrad.problems.compiled_networks.layers import (
    MAX_ROWS,
    N_CONVOLUTIONS,
    NO_GRADIENT,
    ROUNDING,
    forward_pass,
    gather_samples,
    locate_samples,
    process_samples,
    row_size,
)
from asgrad.problems.fingerprint import stored_as
from asgrad.problems.kernel_signatures import CORRECT, LOSS_SUM, PRODUCT
from asgrad.problems.linear import kernels as linear
from asgrad.problems.linear.panels import to_panels
from asgrad.problems.samples import Limit, list_rows
from asgrad.problems.sampling import FEATURES, HEAD, N_SHARDS, N_STORED


@lru_cache(maxsize=8)
def select_rows(bounds: tuple[int, ...], limits: tuple[Limit, ...]) -> list[np.ndarray]:
    """Return the evaluated rows of each shard and of the test set, applying `limits` in turn."""
    parts = list_rows(bounds)
    for limit in limits:
        parts = [np.sort(rows) for rows in limit.draw(parts[:-1], parts[-1])]
    return parts


def count_rows(bounds: tuple[int, ...], limits: tuple[Limit, ...]) -> int:
    """Return the number of training and test samples in an evaluation."""
    return sum(map(len, select_rows(bounds, limits)))


@noinline
def _compute_logits(sizes, tails, products, logits, scratch, is_fused):
    """Finish the forward passes from the first layers' `products`, with one model per `tails` row.

    A tail is a model from its first bias on, and `sizes` has the outputs of each layer. `logits`
    gets the layout of a linear model's scores.
    """
    n_units = sizes[0]
    n_classes = sizes[sizes.size - 1]
    floor = scratch.dtype.type(0 if sizes.size > 1 else -np.inf)
    for lane in range(len(tails)):
        tail = tails[lane]
        for r in range(len(products)):
            row = shifted(products[r], lane * n_units)
            units = shifted(scratch, r * row_size(n_units))
            for j in range(n_units):
                units[j] = max(row[j] + tail[j], floor)
        at = forward_pass(sizes, tail[n_units:], scratch, len(products), is_fused)
        for r in range(len(products)):
            for k in range(n_classes):
                logits[r, k * len(tails) + lane] = scratch[at + r * row_size(n_classes) + k]


@noinline
def _add_samples(samples, targets, picks, sizes, models, totals, scratch, buffers, is_fused):
    """Add each model's losses and correct predictions on samples[picks] to `totals`."""
    first_layers, tails = models
    products, logits, aux = buffers
    n_panels, n_features, width = first_layers.shape
    inputs = scratch, row_size(n_features), 1
    weights = flattened(first_layers), width, IN_PANELS
    rounding = FUSED if is_fused else UNFUSED_NONZERO
    no_indices = picks[:0]  # `picks` are stored positions already
    for begin in range(0, picks.size, MAX_ROWS):
        end = min(begin + MAX_ROWS, picks.size)
        gather_samples(samples, n_features, no_indices, 0, picks[begin:end], end - begin, scratch)
        shape = end - begin, n_panels * width, n_features
        multiply_matrices(products[0], products.shape[1], inputs, weights, shape, False, rounding)
        _compute_logits(sizes, tails, products[: end - begin], logits, scratch, is_fused)
        for lane in range(len(tails)):
            totals[PRODUCT, lane] = 1.0
        linear.softmax_slopes(targets, 0, picks, begin, end, 1.0, logits, totals, linear.TEST, aux)
        for lane in range(len(tails)):
            totals[LOSS_SUM, lane] += np.log(totals[PRODUCT, lane])


def _make_averaging(
    values: np.ndarray, layout: np.ndarray, x: np.ndarray, scratch: np.ndarray
) -> Callable[[np.ndarray], np.ndarray]:
    """Return a function of packed rows that gives the mean loss and accuracy of the models `x`."""
    sizes = layout[HEAD + layout[N_SHARDS] + 2 :]
    n_features, n_units = sizes[:2].tolist()
    n_lanes = x.shape[1]
    is_fused = bool(layout[ROUNDING] == FUSED)
    samples, targets = np.split(values[FEATURES:], [layout[N_STORED]])
    weights, tails = np.split(x, [n_features * n_units])
    weights = weights.reshape(n_features, n_units, n_lanes).swapaxes(1, 2)
    panels = to_panels(weights.reshape(n_features, -1), PANEL_BYTES // x.itemsize)
    models = panels, tails.T.copy()
    buffers = (
        aligned_zeros((MAX_ROWS, row_size(panels[:, 0].size)), x.dtype),
        aligned_zeros((MAX_ROWS, n_lanes * sizes[-1]), x.dtype),
        np.empty(2 * n_lanes, x.dtype),
    )

    def average(rows: np.ndarray) -> np.ndarray:
        totals = np.zeros((4, n_lanes))
        _add_samples(samples, targets, rows, sizes[1:], models, totals, scratch, buffers, is_fused)
        return totals[[LOSS_SUM, CORRECT]] / rows.size

    return average


def _make_averaging_in_turn(
    values: np.ndarray, layout: np.ndarray, x: np.ndarray, scratch: np.ndarray
) -> Callable[[np.ndarray], np.ndarray]:
    """Like `_make_averaging`, for networks with convolutions, which take one model at a time."""
    packed, models = (values, np.zeros(1, np.int32), layout), x.T.copy()  # rows are positions

    def average(rows: np.ndarray) -> np.ndarray:
        totals = [
            process_samples(packed, model, 0, rows, rows.size, 1.0, model, scratch, NO_GRADIENT)
            for model in models
        ]
        return np.transpose(totals) / rows.size

    return average


def make_evaluation(limits: tuple[Limit, ...]) -> Callable:
    """Return an evaluation kernel for the samples within `limits`."""

    @stored_as("asgrad.problems._forward_evaluation.make_evaluation.<locals>.without_gradient_norm")
    def without_gradient_norm(*arguments: np.ndarray) -> None:
        values, indices, layout, x, metrics, out, scratch, _ = arguments
        make = _make_averaging_in_turn if layout[N_CONVOLUTIONS] else _make_averaging
        average = make(values, layout, x, scratch)
        bounds = layout[HEAD : HEAD + layout[N_SHARDS] + 2].tolist()
        parts = select_rows(tuple(bounds), limits)
        *shards, test = (locate_samples(indices, rows).astype(np.int64) for rows in parts)
        out[:] = np.nan
        metrics[:] = [[0.0], [np.nan], [0.0], [np.nan]]
        for shard, picks in enumerate(shards):
            loss, accuracy = average(picks)
            metrics[0] += loss / len(shards)
            metrics[2] += accuracy * (bounds[shard + 1] - bounds[shard])
        metrics[2] /= bounds[-2]
        if test.size:
            metrics[3], metrics[2] = average(test)

    return without_gradient_norm
