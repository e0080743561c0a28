"""The accuracy of a module that predicts a label per token or pixel.

Shapes do not tell which axis holds the classes, whether the labels are shifted, or which are
padding. The derivative of the loss does: at equal scores, it raises that of each label most.

The loss is differentiated on random labels. The classes may be on the second or the last axis, and
the labels may be shifted by one position. The eight smallest, largest and most frequent labels are
tried as padding, and the result is checked on every evaluated batch.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import product
from typing import Any, NamedTuple

import torch
from torch import Tensor

from asgrad.problems.torch.data.batch import map_tensors
from asgrad.problems.torch.targets import IGNORE_INDEX, get_logits, replace_logits
from asgrad.problems.torch.trials import may_fail

_N_TRIAL_LABELS = 256
_N_CANDIDATES = 8  # of the smallest, of the largest and of the most frequent labels
_UNSCORED = -1


class TokenRule(NamedTuple):
    """Rule that pairs a module's scores with the labels of a sample."""

    class_axis: int
    """Axis of the classes, counted from the end."""
    shift: int
    """Position i predicts the label i + shift."""
    padding: tuple[int, ...] = ()
    """The labels that the loss ignores."""

    def count_correct(self, outputs: Any, targets: Tensor) -> Tensor:
        """Count each sample's correct labels."""
        predicted = get_scores(outputs).argmax(self.class_axis)
        predicted = predicted.reshape(len(targets), -1)
        labels = self.get_labels(targets)
        return (predicted[:, : labels.shape[1]] == labels).sum(-1)

    def count_scored(self, targets: Tensor) -> Tensor:
        """Count each sample's labels, without padding."""
        return (self.get_labels(targets) != _UNSCORED).sum(-1)

    def explains(self, outputs: Any, targets: Tensor, loss: Any) -> bool:
        """Return True if the loss scores the same labels of a batch as this rule."""
        with may_fail(), torch.enable_grad():  # if the loss rejects them, the accuracy is NaN
            raised = find_raised(outputs, targets, loss, [self.class_axis])[self.class_axis]
            return self.matches(raised, targets)
        return False

    def matches(self, raised: Tensor, targets: Tensor) -> bool:
        """Return True if the `raised` classes are the labels, and -1 at all other positions."""
        labels = self.get_labels(targets)
        paired, surplus = raised.view(len(targets), -1).tensor_split([labels.shape[1]], dim=1)
        return torch.equal(paired, labels) and bool((surplus == _UNSCORED).all())

    def get_labels(self, targets: Tensor) -> Tensor:
        """Return the label that each position predicts, with one row per sample; -1 for padding."""
        labels = targets.reshape(len(targets), -1)[:, self.shift :].long()
        for value in self.padding:
            labels = labels.masked_fill(labels == value, _UNSCORED)
        return labels


def infer_token_rule(
    outputs: Any, batch_targets: Any, targets: Sequence[Any], loss: Any
) -> TokenRule | None:
    """Return the rule that explains the loss on one batch and on random labels, or None.

    `targets` holds the known targets of the training data and of the test data.
    """
    scores = get_scores(outputs)
    if scores is None or scores.ndim < 2 or not isinstance(batch_targets, Tensor):
        return None
    if batch_targets.is_floating_point() or scores.numel() <= batch_targets.numel():
        return None
    with may_fail():  # if the loss rejects such labels, the accuracy is NaN
        trials = [batch_targets, *_draw_labels(batch_targets, targets)]
        axes = sorted({-1, 1 - scores.ndim})
        raised = [find_raised(outputs, labels, loss, axes) for labels in trials]
        for axis, shift in product(axes, (0, 1)):
            classes = torch.cat([each[axis] for each in raised])
            if rule := _fit_padding(TokenRule(axis, shift), classes, torch.cat(trials)):
                ignored = getattr(loss, "ignore_index", IGNORE_INDEX)  # the trials may lack it
                return rule._replace(padding=tuple({*rule.padding, ignored} - {None}))
    return None


def get_scores(outputs: Any) -> Any:
    """Return the logits, which are the first entry of a tuple; None if there are none."""
    is_tuple = isinstance(outputs, tuple | list) and not hasattr(outputs, "logits")
    return get_logits(outputs[0] if is_tuple and outputs else outputs)


def _draw_labels(like: Tensor, targets: Sequence[Tensor]) -> Tensor:
    """Return batches of random labels, among which are all likely values of padding."""
    candidates = []
    for known in targets:
        values, counts = known.cpu().unique(return_counts=True)
        frequent = values[counts.argsort(stable=True)[-_N_CANDIDATES:]]
        candidates += [values[:_N_CANDIDATES], values[-_N_CANDIDATES:], frequent]
    values = torch.cat(candidates).unique()
    n_batches = math.ceil(_N_TRIAL_LABELS / like.numel())
    generator = torch.Generator().manual_seed(0)
    order = torch.randperm(n_batches * like.numel(), generator=generator, device="cpu")
    return values[order % len(values)].view(n_batches, *like.shape).to(like)


def find_raised(outputs: Any, labels: Any, loss: Any, axes: list[int]) -> dict[int, Tensor]:
    """Return, for each axis, the class that the loss raises most at each position, or -1."""
    original = get_scores(outputs)
    leaf = torch.full_like(original, 0.5, requires_grad=True)  # also a valid probability
    outputs = replace_logits(outputs, original, leaf.clone())  # the loss may work in place
    value, slopes = loss(outputs, map_tensors(torch.clone, labels)), torch.zeros_like(leaf)
    if value.requires_grad:
        (slopes,) = torch.autograd.grad(value, leaf, materialize_grads=True)
    raised = {}
    for axis in axes:
        least, classes = slopes.min(axis)
        raised[axis] = torch.where(least < 0, classes, _UNSCORED).flatten()
    return raised


def _fit_padding(rule: TokenRule, raised: Tensor, targets: Tensor) -> TokenRule | None:
    """Return `rule` with the padding under which its labels are the `raised` classes, or None."""
    labels = rule.get_labels(targets)
    if raised.numel() not in (labels.numel(), targets.numel()):
        return None
    is_scored = raised.view(len(targets), -1)[:, : labels.shape[1]] != _UNSCORED
    rule = rule._replace(padding=tuple(labels[~is_scored].unique().tolist()))
    return rule if rule.matches(raised, targets) and len(labels[is_scored].unique()) > 1 else None
