"""Measuring whether a loss shifts its labels.

The cost of a label is the change of the loss when that label is replaced by another one. A loss
shifts if the cost of label j depends on the input j - 1, but not on the input j. Terms without
labels cancel in these second differences, so the form of the loss does not matter.

The dependence on the input j - 1 must be 30 times that on the input j and the rounding. The loss
does not shift if the dependence on the input j is an eighth of the other, and ten times the
rounding. Anything else is undecided.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from asgrad.problems.torch.checks.model_checks import perturb_zeros
from asgrad.problems.torch.data.batch import PADDING, Batch, get_token_labels, map_tensors
from asgrad.problems.torch.data.label_batches import get_tokens, replace_labels
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.modules.embeddings import PureEmbeddings
from asgrad.problems.torch.modules.flat_module import FlatModule
from asgrad.problems.torch.modules.replica import BATCH_NORMS
from asgrad.problems.torch.trials import may_fail

_N_TRIED, _N_MEASURED = 8, 4  # texts
_CLEAR_RATIO = 1000  # no further text is measured beyond it

type Arrange = Callable[[Batch, Batch], Batch]
"""Returns the module's batch, from a text with a changed label and the same text without."""


class _Effects(NamedTuple):
    """The changes in the cost of a label j."""

    same: float
    """From replacing the input j."""
    previous: float
    """From replacing the input j - 1."""
    rounding: float


def measure_shift(module: FlatModule, texts: Sequence[Batch], arrange: Arrange) -> bool | None:
    """Return whether the loss shifts its labels, or None if the `texts` do not tell."""
    flat = perturb_zeros(module.start.to(module.device))
    for layer in module.layers().modules():
        if isinstance(layer, BATCH_NORMS):  # its statistics would couple all positions
            layer.eval()

    def compute_loss(changed: Batch, original: Batch) -> Tensor:
        with torch.no_grad(), seed_global_rngs(0), PureEmbeddings():
            return module.losses(flat, *arrange(changed, original))[0]

    order = np.random.default_rng(0).permutation(len(texts))[:_N_TRIED]
    measured = filter(None, (_measure_effects(texts[i], compute_loss) for i in order))
    shifts, largest = None, _Effects(0, 0, 0)
    with may_fail():  # then the user must state the shift
        for effects in islice(measured, _N_MEASURED):
            largest = _Effects(*map(max, largest, effects, strict=True))
            if _is_clear(largest):
                break
        shifts = _decide(*largest)
    module.clear_replicas()
    return shifts


def _decide(same: float, previous: float, rounding: float) -> bool | None:
    if previous > 30 * max(same, rounding):
        return True
    if same > max(previous / 8, 10 * rounding):
        return False
    return None


def _is_clear(effects: _Effects) -> bool:
    """Return True if chance cannot explain which effect is the larger one."""
    same, previous, rounding = effects
    clearly_shifts = previous > _CLEAR_RATIO * max(same, rounding)
    return clearly_shifts or same > max(previous, _CLEAR_RATIO * rounding)


def _measure_effects(
    text: Batch, compute_loss: Callable[[Batch, Batch], Tensor]
) -> _Effects | None:
    """Return the effects on a late label that the loss scores, or None if none shows any."""
    tokens = get_tokens(text)[0].tolist()

    def compute_cost(batch: Batch, j: int, a: int, b: int) -> tuple[float, float]:
        first, second = (compute_loss(_with_label(batch, j, label), batch) for label in (a, b))
        return float(first - second), 2 * torch.finfo(first.dtype).eps * abs(float(first))

    for j in _list_positions(text):
        a = tokens[j]
        b = next((token for token in reversed(tokens[:j]) if token != a), abs(a - 1))
        cost, rounding = compute_cost(text, j, a, b)
        if cost == 0 or not np.isfinite(cost):
            continue
        with_same = _with_token(text, j, b)
        with_previous = _with_token(text, j - 1, a if tokens[j - 1] == b else b)
        same = abs(compute_cost(with_same, j, a, b)[0] - cost)
        previous = abs(compute_cost(with_previous, j, a, b)[0] - cost)
        if max(same, previous) > rounding:
            return _Effects(same, previous, rounding)
    return None


def _list_positions(text: Batch) -> list[int]:
    """Return the last two positions with a label, and earlier ones in case a mask hides those.

    Nothing follows the last label, so even a weighted mean gives exact zeros there.
    """
    labels = get_token_labels(text.targets)[0].tolist()
    scored = [j for j, label in enumerate(labels) if label != PADDING]
    earlier = [scored[len(scored) // 2**k] for k in range(1, len(scored).bit_length())]
    return list(dict.fromkeys([*reversed(scored[-2:]), *earlier]))


def _with_label(text: Batch, j: int, label: int) -> Batch:
    labels = get_token_labels(text.targets)
    changed = labels.clone()
    changed[:, j] = label
    return replace_labels(text, labels, changed)


def _with_token(text: Batch, j: int, token: int) -> Batch:
    changed = Batch(*map_tensors(torch.clone, text))
    get_tokens(changed)[:, j] = token
    return changed
