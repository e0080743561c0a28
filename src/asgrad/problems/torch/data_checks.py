"""What is asked of the data of a PyTorch problem before they are dealt out to its workers."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from torch import nn
from torch.utils.data import IterableDataset

from asgrad.errors import AsgradError, ArgumentTypeError, check_integer, short_repr
from asgrad.problems.split import default_n_workers
from asgrad.problems.torch.batch import get_tensors
from asgrad.problems.torch.data import as_dataset_list
from asgrad.problems.torch.shards import TensorSource


def is_iterable(data: Any) -> bool:
    """Say whether data come one item after the other, or are a list of data sets that do."""
    kinds = {isinstance(one, IterableDataset) for one in (as_dataset_list(data) or [data])}
    if len(kinds) > 1:
        raise ArgumentTypeError(
            "TorchProblem: the data sets of a list must all be iterable or all be map-style, got "
            "both; make one of them the other."
        )
    return kinds == {True}


def check_not_list_pair(name: str, data: Any) -> None:
    """Refuse [inputs, targets]: a list holds items, here two of them, without targets."""
    several = data if isinstance(data, list) else []
    lengths: list[Any] = [getattr(one, "shape", ())[:1] for one in several]
    if len(lengths) == 2 and lengths[0] == lengths[1] != ():
        raise ArgumentTypeError(
            f"TorchProblem: {name} must be a tuple (inputs, targets), got a list of two, of "
            f"{lengths[0][0]} rows each; a list is one of items. If they are two items, stack them."
        )


def count_workers(given: int | None, data: Any, split: Any) -> int:
    """Return how many workers there are, each with a data set of its own if there are several."""
    if given is not None:
        check_integer("TorchProblem", "n_workers", given, minimum=1)
    several = as_dataset_list(data)
    if several is None:
        count = given or default_n_workers(split)
        are_lists = isinstance(data, list) and all(isinstance(one, tuple | list) for one in data)
        is_shared = isinstance(split, str) and split == "shared"
        if are_lists and not is_shared and 0 < len(data) < count:
            raise ArgumentTypeError(
                f"TorchProblem: data must have a row for each of {count} workers, got a list of "
                f"{len(data)} items. If each has all rows of a worker, make a data set of it: "
                "TensorDataset(inputs, targets), or Subset(rows, range(len(rows)))."
            )
        return count
    if given not in (None, len(several)):
        raise AsgradError(
            f"TorchProblem: n_workers must be the number of data sets, {len(several)}, got "
            f"{given}; leave it out."
        )
    if not (isinstance(split, str) and split == "shuffled"):
        raise AsgradError(
            f"TorchProblem: split is for one data set, got {short_repr(split)} with {len(several)}, one "
            "a worker; leave it out."
        )
    return len(several)


def takes_targets(augment: Callable[..., Any] | None) -> bool:
    """Say whether `augment` is called as augment(inputs, targets, rng)."""
    if augment is None:
        return False
    try:
        signature = inspect.signature(getattr(augment, "forward", augment))
    except ValueError:  # written in another language
        return False
    kinds = {one.kind for one in signature.parameters.values()}
    is_transform = isinstance(augment, nn.Module) and inspect.Parameter.VAR_POSITIONAL in kinds
    for given in () if is_transform else (2, 3):
        try:
            signature.bind(*range(given))
            return given == 3
        except TypeError:
            continue
    raise ArgumentTypeError(
        "TorchProblem: augment must take (inputs, rng) or (inputs, targets, rng), got "
        f"{signature}; give lambda inputs, rng: transform(inputs)."
    )


def check_test_data(test: Any, training: Any) -> None:
    """Refuse test rows that are not like the training rows, where both are tensors."""
    if not (isinstance(test, TensorSource) and isinstance(training, TensorSource)):
        return
    for what in ("inputs", "targets"):
        ones, others = (get_tensors(getattr(rows, what)) for rows in (test, training))
        for one, other in zip(ones, others, strict=False):
            if one.shape[1:] != other.shape[1:]:
                raise AsgradError(
                    f"TorchProblem: test must have {what} of the data's shape "
                    f"{tuple(other.shape[1:])}, got {tuple(one.shape[1:])}."
                )
            if what == "targets" and one.is_floating_point() != other.is_floating_point():
                raise AsgradError(
                    f"TorchProblem: test must have targets like the data's, of {other.dtype}, got "
                    f"{one.dtype}."
                )
        if len(ones) != len(others):
            raise AsgradError(
                f"TorchProblem: test must have {what} like the data's, {len(others)} tensors, got "
                f"{len(ones)}."
            )
