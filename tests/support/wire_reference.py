"""NumPy references for the wire formats and the compressed download."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np


def rounded(format: str, values: np.ndarray) -> np.ndarray:
    """Return the decoded values of a vector, in its dtype."""
    if format == "bf16":  # 8 significant bits, ties to even
        mantissa, exponent = np.frexp(values.astype(np.float32))
        return np.ldexp(np.rint(mantissa * 256) / 256, exponent).astype(values.dtype)
    if format in ("int2", "int2z"):
        blocks = np.split(values, range(1024, values.size, 1024))
        return np.concatenate([*map(_two_bits if format == "int2" else _four_levels, blocks)])
    blocks = []
    for block in np.split(values, range(1024, values.size, 1024)):
        scale = values.dtype.type(np.float32(abs(block).max()) / np.float32(127))
        blocks.append(np.rint(block * (1 / scale)) * scale if scale else 0 * block)
    return np.concatenate(blocks)


def _two_bits(block: np.ndarray) -> np.ndarray:
    """Return each value's sign times the mean of the magnitudes on its side of their RMS."""
    magnitudes = abs(block).astype(float)
    is_high = magnitudes > math.sqrt(math.fsum(magnitudes**2) / block.size)
    levels = np.zeros(block.size, np.float32)
    for group in (is_high, ~is_high):
        levels[group] = math.fsum(magnitudes[group]) / max(group.sum(), 1)
    levels[levels < np.finfo(np.float32).tiny] = 0
    return np.where(block < 0, -levels, levels).astype(block.dtype)


def _four_levels(block: np.ndarray) -> np.ndarray:
    """Return each value's nearest level: the mean of one of four parts, or 0 for that of zeros."""
    wide = block.astype(float)
    rms = math.sqrt(math.fsum(wide**2) / max(np.count_nonzero(block), 1))
    splits = [-1, 0, 1]
    if not block.all():
        splits = [-1.4, -0.45, 0.7] if math.fsum(wide * abs(wide)) < 0 else [-0.7, 0.45, 1.4]
    thresholds = rms * np.array(splits)
    parts = np.searchsorted(thresholds.astype(block.dtype), block)
    levels = thresholds[[0, 1, 2, 2]].astype(np.float32)
    for part in set(parts):
        rows = np.pad(np.where(parts == part, block, 0), (0, -block.size % 8)).reshape(-1, 8)
        total = rows.cumsum(axis=0)[-1].cumsum(dtype=float)[-1]  # in the format's order
        levels[part] = total / np.sum(parts == part) if block[parts == part].all() else 0
    levels[abs(levels) < 4 * np.finfo(np.float32).tiny] = 0
    midpoints = (levels[:-1].astype(float) + levels[1:]) / 2
    return levels[np.searchsorted(midpoints.astype(block.dtype), block)].astype(block.dtype)


class Published:
    """x + Q(e) with e the sum of all steps of `optimizer`, less everything sent before."""

    def __init__(self, format: str, optimizer: Callable[..., np.ndarray]) -> None:
        self.format, self.optimizer, self.error = format, optimizer, 0.0

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next published model."""
        total = self.error + (self.optimizer(x, d, gamma, delay) - x)
        sent = rounded(self.format, total)
        self.error = total - sent
        return x + sent
