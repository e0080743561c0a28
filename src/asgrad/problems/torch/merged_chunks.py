"""Evaluation chunks that span several shards, so that many small workers cost few forward passes.

f weights a sample by the inverse of its shard's number of evaluated samples. A loss returns only
the mean of a chunk, so a chunk joins shards that have the same number.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from asgrad.problems.torch.shards import ShardedData


class MergedChunk(NamedTuple):
    """Samples that count equally in f."""

    rows: slice | np.ndarray
    loss_weight: float
    """The weight of their mean loss in f."""
    accuracy_weights: np.ndarray
    """For each of them, the number of samples that it stands for."""


def merge_chunks(data: ShardedData, chunk_size: int) -> list[MergedChunk]:
    """Divide the evaluated samples of all shards into chunks of at most `chunk_size`."""
    counts = np.array([len(rows) for rows in data.evaluated])
    sizes = np.diff(data.bounds)
    chunks = []
    for count in np.unique(counts):
        shards = np.flatnonzero(counts == count)
        samples = np.concatenate([data.evaluated[i] for i in shards])
        weights = np.repeat(sizes[shards] / count, count)
        for part in np.array_split(np.arange(samples.size), -(-samples.size // chunk_size)):
            rows = samples[part]
            is_contiguous = (np.diff(rows) == 1).all()  # a slice needs no copy
            chunks.append(
                MergedChunk(
                    slice(rows[0], rows[-1] + 1) if is_contiguous else rows,
                    float(part.size / (count * counts.size)),
                    weights[part],
                )
            )
    return chunks
