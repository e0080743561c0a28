"""Finding and replacing the tokens and labels in the batches of a language model."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from asgrad.problems.torch.data.batch import (
    CAUSAL,
    PADDING,
    Batch,
    are_equal,
    as_batch,
    get_tensors,
    get_token_labels,
    map_tensors,
)


@dataclass(frozen=True)
class LabelCollate:
    """A collate function that fits the labels of another one's batches to a module and its loss."""

    collate: Callable[[list], Any]
    arg_names: Sequence[str]
    input_type: type
    """The type of the inputs that `collate` gives, which `augment` must receive."""
    passes_labels: bool = False
    """Whether the module also receives the targets, as `labels`."""
    shift: int = 0
    """The positions by which the targets move to the right: -1, 0 or 1."""
    shifts_argument: bool = False
    """Whether `labels` is the targets moved to the right, while the loss gets them unmoved."""

    def __call__(self, items: list) -> Batch:
        """Collate items into a batch."""
        batch = as_batch(self.collate(items), self.arg_names)
        if self.shift:
            moved = _move_right(batch) if self.shift > 0 else _move_left(batch)
            batch = replace_labels(batch, batch.targets, moved)
        return self.attach(batch)

    def attach(self, batch: Batch) -> Batch:
        """Return `batch` with the argument `labels`, if the module needs it."""
        if not self.passes_labels:
            return batch
        inputs = batch.inputs
        if not isinstance(inputs, Mapping):
            first = "input_ids" if CAUSAL in self.arg_names else self.arg_names[0]
            values = inputs if type(inputs) in (tuple, list) else [inputs]
            inputs = dict(zip((first, *self.arg_names[1:]), values, strict=False))
        labels = _move_right(batch) if self.shifts_argument else batch.targets
        return batch._replace(inputs={**inputs, "labels": labels})

    def detach(self, batch: Batch) -> Batch:
        """Return the batch that `attach` received."""
        if not self.passes_labels:
            return batch
        inputs: Any = {name: part for name, part in batch.inputs.items() if name != "labels"}
        if self.input_type in (tuple, list):
            inputs = self.input_type(inputs.values())
        elif not issubclass(self.input_type, Mapping):
            (inputs,) = inputs.values()
        return batch._replace(inputs=inputs)


def _move_right(batch: Batch) -> Tensor:
    """Return the labels that equal the inputs, for targets that are the next tokens."""
    first = get_tokens(batch)[:, :1].to(batch.targets.dtype)
    return torch.cat([first, batch.targets[:, :-1]], 1)


def _move_left(batch: Batch) -> Tensor:
    """Return the next tokens, for targets that equal the inputs."""
    return torch.nn.functional.pad(batch.targets[:, 1:], (0, 1), value=PADDING)


def get_tokens(batch: Batch) -> Any:
    """Return the first input that has the shape of targets with an integer per token, or None."""
    labels = get_token_labels(batch.targets)
    if labels is None or labels.ndim != 2:
        return None
    parts = _list_main_inputs(batch.inputs)
    return next((x for x in parts if x.shape == labels.shape and not x.is_floating_point()), None)


def _list_main_inputs(inputs: Any) -> list[Tensor]:
    """Return the tensors among the inputs that may be the tokens."""
    if isinstance(inputs, Mapping):
        inputs = inputs.get("input_ids", [inputs[name] for name in inputs if name != "labels"])
    return get_tensors(inputs)


def replace_labels(batch: Batch, labels: Tensor, others: Tensor) -> Batch:
    """Return `batch` with `others` for every copy of its `labels`, except for the first input."""
    inputs = map_tensors(Tensor.detach, batch.inputs)  # two entries may be one object
    first = next(iter(_list_main_inputs(inputs)), None)

    def pick(part: Tensor) -> Tensor:
        is_copy = part is not first and not part.is_floating_point() and are_equal(part, labels)
        return others if is_copy else part

    return Batch(map_tensors(pick, inputs), map_tensors(pick, batch.targets))
