"""Rounding tensors to the wire formats; `methods.parts.encoders.wire_formats` defines them.

Sums have another order than in the kernels, so a level may differ in its last digit.
"""

from __future__ import annotations

import torch
from torch import Tensor

from asgrad.methods.parts.encoders.four_levels import _INNER, _MIN_LEVEL, _ONLY, _OUTER
from asgrad.methods.parts.encoders.wire_formats import BF16, BLOCK, INT2, INT2Z, INT8, INT8_LEVELS

_MAX_BLOCKS = 1 << 14  # at once, which limits the size of the temporary tensors
_TINY = torch.finfo(torch.float32).tiny


def round_to_format(format: int, values: Tensor) -> None:
    """Replace the contiguous `values` by what the receiver of their payload decodes."""
    if format == BF16:
        values.copy_(values.float().bfloat16())
        return
    flat = values.view(-1)
    end = len(flat) - len(flat) % BLOCK
    for blocks in *flat[:end].view(-1, BLOCK).split(_MAX_BLOCKS), flat[None, end:]:
        if blocks.numel():
            blocks.copy_(_ROUNDINGS[format](blocks))


def _round_int8(blocks: Tensor) -> Tensor:
    largest = blocks.abs().amax(1, keepdim=True).float()
    # CUDA would multiply by the inverse of a Python number, which rounds differently.
    scale = (largest / torch.full_like(largest, INT8_LEVELS)).to(blocks.dtype)
    return (blocks * scale.reciprocal()).round_().mul_(scale).masked_fill_(scale < _TINY, 0)


def _round_int2(blocks: Tensor) -> Tensor:
    magnitudes = blocks.abs()
    is_high = magnitudes > _measure_rms(magnitudes, blocks.shape[1])
    low, high = (_mean(magnitudes, part, 0.0, _TINY) for part in (~is_high, is_high))
    levels = high.where(is_high, low)
    return levels.where(blocks >= 0, -levels)


def _round_int2z(blocks: Tensor) -> Tensor:
    n_nonzero = (blocks != 0).sum(1, keepdim=True)
    rms, has_zero = _measure_rms(blocks.abs(), n_nonzero.clamp(min=1)), n_nonzero < blocks.shape[1]
    is_mirrored = has_zero & ((blocks / rms * blocks.abs()).sum(1, keepdim=True) < 0)
    splits = zip((-1, 0, 1), (-_ONLY, _INNER, _OUTER), (-_OUTER, -_INNER, _ONLY), strict=True)
    low, middle, high = (
        (mirrored * rms).where(is_mirrored, (usual * rms).where(has_zero, dense * rms))
        for dense, usual, mirrored in splits
    )
    above = [blocks > split for split in (low, middle, high)]
    parts = ~above[0], above[0] & ~above[1], above[1] & ~above[2], above[2]
    levels = [
        _mean(blocks, part, default, _MIN_LEVEL)
        for part, default in zip(parts, (low, middle, high, high), strict=True)
    ]
    levels[1].masked_fill_(has_zero & ~is_mirrored, 0)
    levels[2].masked_fill_(is_mirrored, 0)
    low, middle, high = (levels[i] / 2 + levels[i + 1] / 2 for i in range(3))
    upper, lower = (
        levels[3].where(blocks > high, levels[2]),
        levels[1].where(blocks > low, levels[0]),
    )
    return upper.where(blocks > middle, lower).masked_fill_(~rms.isfinite(), torch.nan)


def _measure_rms(magnitudes: Tensor, counts: Tensor | int) -> Tensor:
    """Return each block's root mean square over `counts` values, without overflow or underflow."""
    largest = magnitudes.amax(1, keepdim=True).clamp_(min=_TINY)
    return largest * ((magnitudes / largest).square_().sum(1, keepdim=True) / counts).sqrt_()


def _mean(blocks: Tensor, part: Tensor, default: Tensor | float, least: float) -> Tensor:
    """Return the level of a `part` of each block: its mean as a float32, or 0 below `least`."""
    counts = part.sum(1, keepdim=True)
    level = (
        (blocks.where(part, 0.0).sum(1, keepdim=True) / counts).where(counts > 0, default).float()
    )
    return level.masked_fill_(level.abs() < least, 0).to(blocks.dtype)


_ROUNDINGS = {INT8: _round_int8, INT2: _round_int2, INT2Z: _round_int2z}
