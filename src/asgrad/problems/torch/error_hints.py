"""What a user may do about a module that fails on its first rows; needs the extra `torch`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from asgrad.errors import short_repr
from asgrad.problems.torch.batch import Batch, iter_arrays
from asgrad.problems.torch.model_checks import TARGETS_HINT, NO_GRAD_MESSAGE
from asgrad.problems.torch.module import FlatModule


def get_error_hint(error: Exception, few: Batch, module: FlatModule) -> str:
    """Return what may be done about a gradient that fails on a few rows."""
    if isinstance(error, TypeError) and (returned := _named_outputs(module, few.inputs)):
        return (
            f"; the loss gets what the module returns, a {returned}: give lambda outputs, targets: "
            "loss(outputs.logits, targets), or what else of it is needed"
        )
    inputs, targets = (b"".join(part.tobytes() for part in iter_arrays(side)) for side in few)
    if inputs == targets:
        return "; data without targets have the inputs in their place: is that meant?"
    inputs = few.inputs
    if isinstance(error, TypeError) and "missing" in str(error):
        return (
            "; of an item the last entry is the target: for a module that takes all of them let "
            "items be ((input, input), target), whatever the target"
        )
    if isinstance(error, TypeError) and isinstance(inputs, Mapping):
        return (
            "; a dict's entries are the module's arguments by name: let collate_fn leave others "
            "out, or return ((inputs,), targets) for a module that takes the dict itself"
        )
    if isinstance(error, TypeError) and isinstance(inputs, tuple | list):
        return (
            "; of an item the last entry is the target, the others are the module's arguments in "
            "their order: let collate_fn leave out what is neither, and make one tensor of an "
            "input's numbers, or return ((inputs,), targets) for a module that takes the list"
        )
    if isinstance(error, ValueError) and isinstance(inputs, Mapping):
        return TARGETS_HINT
    if isinstance(inputs, torch.Tensor | Mapping) and (wanted := _looks_for(module)):
        return (
            f"; the module looks for {short_repr(wanted)} in a dict, which it gets if collate_fn "
            "returns ((inputs,), targets)"
        )
    if NO_GRAD_MESSAGE in str(error):
        return "; let the module's forward() compute derivatives, and return them"
    if module.autocast:
        return "; not every operation takes bfloat16 everywhere: leave autocast out"
    return ""


def _named_outputs(module: FlatModule, inputs: Any) -> str:
    """Return the kind of an object with logits that the module returns; "" if it is none."""
    try:
        with torch.no_grad():
            outputs = module.outputs(module.start.to(module.device), inputs)
    except Exception:  # it is the module that fails
        return ""
    return type(outputs).__name__ if hasattr(outputs, "logits") else ""


def _looks_for(module: FlatModule) -> str:
    """Return the first name for which a module looks in a dict that it takes; "" if it does not."""
    try:
        with torch.no_grad():
            module.outputs(module.start.to(module.device), ({},))
    except KeyError as error:
        return str(error.args[0])
    except Exception:  # it takes something else
        pass
    return ""
