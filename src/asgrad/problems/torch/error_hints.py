"""Hints for error messages about a module that fails on its first batch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from asgrad.errors import short_repr
from asgrad.problems.torch.batch import Batch, iter_arrays
from asgrad.problems.torch.flat_module import FlatModule
from asgrad.problems.torch.model_checks import NO_GRAD_MESSAGE, TARGETS_HINT


def get_error_hint(error: Exception, batch: Batch, module: FlatModule) -> str:
    """Return a suffix for the error message that suggests a fix, or "" if none is known."""
    if isinstance(error, TypeError) and (returned := _get_output_type(module, batch.inputs)):
        return (
            f"; the loss receives the module's output, a {returned}: pass lambda outputs, "
            "targets: loss(outputs.logits, targets), or select another field"
        )
    inputs, targets = (b"".join(part.tobytes() for part in iter_arrays(side)) for side in batch)
    if inputs == targets:
        return "; the data have no targets, so the inputs are used as targets: is that intended?"
    inputs = batch.inputs
    if isinstance(error, TypeError) and "missing" in str(error):
        return (
            "; the last entry of an item is the target: if the module takes all entries, use "
            "items ((input, input), target) with any target"
        )
    if isinstance(error, TypeError) and isinstance(inputs, Mapping):
        return (
            "; dict entries are passed as keyword arguments: drop the others in collate_fn, "
            "or return ((inputs,), targets) if the module takes the dict itself"
        )
    if isinstance(error, TypeError) and isinstance(inputs, tuple | list):
        return (
            "; the last entry of an item is the target and the others are positional "
            "arguments: in collate_fn, drop unused entries and make one tensor per input, or "
            "return ((inputs,), targets) if the module takes the list itself"
        )
    if isinstance(error, ValueError) and isinstance(inputs, Mapping):
        return TARGETS_HINT
    if isinstance(inputs, torch.Tensor | Mapping) and (wanted := _find_required_key(module)):
        return (
            f"; the module looks for {short_repr(wanted)} in a dict: to pass it the dict, "
            "return ((inputs,), targets) from collate_fn"
        )
    if NO_GRAD_MESSAGE in str(error):
        return "; compute derivatives in the module's forward() and return them"
    if module.autocast:
        return "; some operations do not support bfloat16: omit autocast"
    return ""


def _get_output_type(module: FlatModule, inputs: Any) -> str:
    """Return the type name of the module's output if it has a `logits` attribute, else ""."""
    try:
        with torch.no_grad():
            outputs = module.outputs(module.start.to(module.device), inputs)
    except Exception:  # the module itself fails
        return ""
    return type(outputs).__name__ if hasattr(outputs, "logits") else ""


def _find_required_key(module: FlatModule) -> str:
    """Return the first key that the module looks up in a dict argument, or "" if there is none."""
    try:
        with torch.no_grad():
            module.outputs(module.start.to(module.device), ({},))
    except Exception as error:
        # The caller reports the failure on the real batch. Only a KeyError here adds a hint to it.
        return str(error.args[0]) if isinstance(error, KeyError) and error.args else ""
    return ""
