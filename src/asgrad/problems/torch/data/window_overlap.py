"""The check that test windows score other tokens of a text than the training windows.

A text is known by its place in memory or in a file, so copies of its tokens count as other texts.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from asgrad.errors import AsgradError
from asgrad.problems.torch.data.data_loading import as_dataset_list
from asgrad.problems.torch.data.lazy_dataset import LazyDataset
from asgrad.problems.torch.data.token_windows import TokenWindows, locate_in_file

type _Rows = range | np.ndarray
"""Indices in ascending order. A range may be too long for an array."""


class _Windows(NamedTuple):
    """Some windows of one shard."""

    tokens: np.ndarray
    length: int
    rows: _Rows


def check_separate_windows(data: Any, test: Any) -> None:
    """Raise if a target of a window of `test` is also one of `data`."""
    tested = _find_targets(test)
    for text, trained in _find_targets(data).items() if tested else ():
        if text in tested and _intersect(trained, tested[text]):
            raise AsgradError(
                "TorchProblem: the windows of test must not share tokens with those of data, as "
                "they do after random_split; slice the tokens instead, as in "
                "TokenWindows(tokens[:n], length) and test=TokenWindows(tokens[n:], length)."
            )


def _find_targets(data: Any) -> dict[tuple, np.ndarray]:
    """Return the first and the last target of each run of windows, as two rows for each text."""
    spans = defaultdict(list)
    for dataset in as_dataset_list(data) or [data]:
        for tokens, length, rows in _iter_windows(dataset, None):
            if not (len(rows) and (stride := tokens.strides[0])):
                continue
            place = locate_in_file(tokens)
            is_file = isinstance(place, tuple)
            address = place[3] if is_file else tokens.ctypes.data
            start, phase = divmod(address, stride)  # the columns of a matrix differ in phase
            if isinstance(rows, range) and rows.step <= length:
                firsts, lasts = np.array([rows[0]]), np.array([rows[-1]])
            else:
                firsts = lasts = _as_array(rows)
            text = os.path.realpath(place[0]) if is_file else None, stride, phase
            spans[text].append(start + np.stack([firsts + 1, lasts + length]))
    return {text: np.concatenate(parts, axis=1) for text, parts in spans.items()}


def _iter_windows(data: Any, rows: _Rows | None) -> Iterator[_Windows]:
    """Yield the windows among the items `rows` of a dataset; None stands for all items."""
    if isinstance(data, LazyDataset):
        yield from _iter_windows(data.data, rows)
    elif isinstance(data, Subset) and _has_windows(data.dataset):
        yield from _iter_windows(data.dataset, _select(data.indices, rows, len(data.dataset)))
    elif isinstance(data, ConcatDataset):
        parts = _divide(rows, [0, *data.cumulative_sizes])
        for dataset, part in zip(data.datasets, parts, strict=True):
            yield from _iter_windows(dataset, part)
    elif isinstance(data, TokenWindows):
        for tokens, part in zip(data._shards, _divide(rows, data._starts), strict=True):
            yield _Windows(tokens, data.length, part)


def _has_windows(data: Any) -> bool:
    return any(True for _ in _iter_windows(data, None))


def _select(indices: Any, rows: _Rows | None, n_items: int) -> _Rows:
    """Return the entries `rows` of the `indices` of a subset of `n_items` items."""
    rows = range(len(indices)) if rows is None else rows
    is_ascending = isinstance(indices, range) and indices.step > 0 and indices.start >= 0
    if is_ascending and isinstance(rows, range):
        return indices[rows.start : rows.stop : rows.step]  # type: ignore[no-any-return]
    if is_ascending:
        return indices.start + indices.step * rows  # type: ignore[no-any-return]
    return np.sort(np.asarray(indices, np.int64)[_as_array(rows)] % n_items)


def _divide(rows: _Rows | None, bounds: Sequence[int]) -> Iterator[_Rows]:
    """Yield the `rows` between each two `bounds`, counted from the lower one."""
    ordered: Any = range(bounds[-1]) if rows is None else rows
    for first, end in pairwise(bounds):
        part = ordered[bisect_left(ordered, first) : bisect_left(ordered, end)]
        if isinstance(part, range):
            yield range(part.start - first, part.stop - first, part.step)
        else:
            yield part - first


def _as_array(rows: _Rows) -> np.ndarray:
    return np.arange(rows.start, rows.stop, rows.step) if isinstance(rows, range) else rows


def _intersect(spans: np.ndarray, others: np.ndarray) -> bool:
    """Return True if one of the closed intervals `spans` meets one of the `others`."""
    n_begun = np.searchsorted(np.sort(spans[0]), others[1], side="right")
    n_ended = np.searchsorted(np.sort(spans[1]), others[0], side="left")
    return bool((n_begun > n_ended).any())
