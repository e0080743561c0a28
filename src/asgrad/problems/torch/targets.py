"""What targets are to a loss: classes, or left out of its mean; needs the extra `torch`."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import Any, NamedTuple

import torch

from asgrad.problems.torch.batch import Batch, are_equal, map_tensors, get_tensors
from asgrad.problems.torch.module import FlatModule
from asgrad.problems.torch.random import seed_global_rngs

IGNORE_INDEX = -100  # by PyTorch's losses, unless they are told otherwise


class DecisionRule(NamedTuple):
    """How an output becomes a class."""

    threshold: float | None
    """Above it a row's one output says class 1; None: the largest of several outputs counts, and
    where targets are shares of the classes, the largest share."""

    def count_correct(self, outputs: torch.Tensor, targets: torch.Tensor, lanes: bool) -> Any:
        """Return how many predictions are right, for each lane if `outputs` begins with lanes."""
        if self.threshold is None:
            right = outputs.argmax(dim=-1) == (targets.argmax(-1) if targets.ndim > 1 else targets)
        else:
            of_rows = outputs.reshape(*outputs.shape[:lanes], len(targets))
            right = (of_rows > self.threshold) == (targets.reshape(-1) == 1)
        return right.sum(dim=-1).double().cpu().numpy()


def get_logits(outputs: Any) -> torch.Tensor | None:
    """Return the tensor that classes are read off: the output, or what it calls its logits."""
    if isinstance(outputs, dict):
        outputs = outputs.get("logits")
    found = getattr(outputs, "logits", outputs)
    return found.detach() if isinstance(found, torch.Tensor) else None


def infer_decision_rule(outputs: Any, some: Any, targets: Any, loss: Any) -> DecisionRule | None:
    """Return how the outputs for rows with targets `some` become classes; None if they do not.

    Several outputs a row, and integers, or as many shares of 1 (one-hot or soft labels): the
    largest. One output and targets 0 and 1, or -1 and 1:
    above 0 it says 1, unless the loss likes no output above 1 (probabilities, least squares): then
    above the middle of the targets.
    """
    outputs = get_logits(outputs)
    if outputs is None or not isinstance(some, torch.Tensor) or some.ndim == 0:
        return None
    n_rows = len(some)
    if outputs.ndim == 0 or outputs.shape[0] != n_rows:
        return None
    if outputs.ndim == 2 and outputs.shape[1] > 1:
        whole = not targets.is_floating_point() and targets.ndim == 1
        return DecisionRule(None) if whole or _are_shares(targets, outputs.shape[1]) else None
    if outputs.numel() != n_rows or some.numel() != n_rows:
        return None
    values = {float(value) for value in torch.unique(targets)}
    if values <= {-1.0, 1.0} and -1.0 in values:
        return DecisionRule(0.0)
    if not values <= {0.0, 1.0}:
        return None
    if isinstance(loss, torch.nn.Module):
        loss = copy.deepcopy(loss).cpu()
    output, target = outputs[:1].cpu(), torch.ones_like(some[:1].cpu())
    if target.is_floating_point():
        target = target.to(output.dtype)
    try:
        at_one, beyond = (float(loss(torch.full_like(output, at), target)) for at in (1.0, 2.0))
    except Exception:  # no loss beyond 1: probabilities
        return DecisionRule(0.5)
    return DecisionRule(0.0 if beyond < at_one else 0.5)


def infer_ignore_index(outputs: Any, some: Any, targets: Any, loss: Any) -> int | None:
    """Return the target that the loss leaves out of its mean, if there is one among `targets`.

    A loss that is a function does not say which; of targets that are all left out it is the mean of
    nothing, NaN. What fills rows up is the most frequent one, the smallest or the largest.
    """
    if not isinstance(targets, torch.Tensor) or targets.is_floating_point():
        return None
    ignored = int(getattr(loss, "ignore_index", IGNORE_INDEX))
    others = targets[targets != ignored]
    if len(others) < targets.numel() and bool((others >= 0).all()):  # no numbers of a regression
        return ignored
    if targets.dtype == torch.bool:
        return None
    values = {int(found) for found in (targets.min(), targets.max(), some.flatten().mode()[0])}
    of_nothing = []
    for value in values:
        try:
            if bool(torch.isnan(loss(outputs, torch.full_like(some, value)))):
                of_nothing.append(value)
        except Exception:  # no such target in every place
            continue
    # Where it is none of any target, something else is the reason.
    return of_nothing[0] if 0 < len(of_nothing) < len(values) else None


def has_uint8_image_targets(batch: Batch, loss: Any) -> bool:
    """Say whether targets are images like the inputs, which the loss takes as they are: it is 0
    of outputs that are the same numbers, up to 255. Masks of 0 and 1 are none."""
    targets = batch.targets
    if not (isinstance(targets, torch.Tensor) and targets.dtype == torch.uint8):
        return False
    shapes = [part.shape for part in get_tensors(batch.inputs) if part.dtype == torch.uint8]
    if targets.shape not in shapes or targets.max() <= 1:
        return False
    some = (torch.arange(targets.numel()) * 7 % 250 + 3).reshape(targets.shape).to(targets)
    with suppress(Exception):  # it takes other outputs
        return bool(loss(some.float(), some) == 0 < loss(some / 255, some))
    return False


def count_unscored(
    module: FlatModule, flat: torch.Tensor, batch: Batch, ignored: int | None
) -> int:
    """Return how many targets at the beginning of every row the loss never looks at.

    That of next words has none for the first. Where only such a place has a target, the loss is
    what it is without any. A module that computes its loss has the targets among its inputs.
    """
    given = batch.targets
    if ignored is None or given.ndim != 2 or bool((given == ignored).all()):
        return 0

    def of_outputs(targets: torch.Tensor) -> torch.Tensor:
        with module.autocast_context():
            return module.loss(outputs, targets)

    def of_inputs(targets: torch.Tensor) -> torch.Tensor:
        inputs = map_tensors(lambda part: targets if are_equal(part, given) else part, batch.inputs)
        with seed_global_rngs(0):
            return module.losses(flat, inputs, targets)[0]

    def only(place: slice) -> torch.Tensor:
        targets = torch.full_like(given, ignored)
        targets[:, place] = given[given != ignored][0]
        return targets

    with torch.no_grad(), suppress(Exception):  # of a loss that takes no such targets
        outputs = module.outputs(flat, batch.inputs)
        for loss in (of_outputs, of_inputs):
            of_none = loss(only(slice(0)))
            if not are_equal(loss(only(slice(None))), of_none):
                places = range(given.shape[1])
                return next(k for k in places if not are_equal(loss(only(slice(k + 1))), of_none))
    return 0


def _are_shares(targets: torch.Tensor, n_classes: int) -> bool:
    """Say whether targets have a share >= 0 for each class, which sum to 1 in every row."""
    if targets.ndim != 2 or targets.shape[1] != n_classes:
        return False
    sums = targets.double().sum(dim=1)
    return bool((targets >= 0).all()) and bool(((sums - 1).abs() < 1e-3).all())
