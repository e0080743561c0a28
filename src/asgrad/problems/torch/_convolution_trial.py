"""The trial that decides whether `fast_convolutions` applies to a module."""

from __future__ import annotations

import copy

import numpy as np
import torch

from asgrad.errors import describe_error
from asgrad.problems.torch._fast_convolutions import FastConvolutions, UnsupportedModuleError
from asgrad.problems.torch.batch import Batch
from asgrad.problems.torch.flat_module import PREDICT, FlatModule, as_array
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.model_checks import perturb_zeros, uses_checkpointing

_TENSOR_TOLERANCE = 0.05  # rounding can switch a ReLU or the maximum of a window
_LOSS_TOLERANCE = 1e-3
_NOISE = 1e-4  # of the whole gradient; that of a bias before BatchNorm is only rounding error


def find_obstacle(module: FlatModule, batch: Batch, *, backward: bool = True) -> str:
    """Return why `module` cannot use fast convolutions, or "" if they give its results.

    With `backward=False`, only losses are compared. Some of PyTorch's channels-last backward
    passes crash the process, which a run without the option must not risk.
    """
    if module.device.type != "cpu":
        return f"the device is {module.device}, not a CPU"
    if module.dtype != torch.float32 or module.autocast:
        return "the module does not compute in float32"
    try:
        with seed_global_rngs(0):
            return _run_trial(copy.copy(module), batch, backward)  # the copy has its own replicas
    except UnsupportedModuleError as error:
        return str(error.args[0])
    except Exception as error:
        return f"the module fails with it ({describe_error(error)})"


def _run_trial(module: FlatModule, batch: Batch, backward: bool) -> str:
    """Compare results without and with the option, which is left set in `module`."""
    flat = perturb_zeros(module.start)
    with torch.no_grad(), FastConvolutions() as mode:
        module.outputs(flat, batch.inputs)
        module.outputs(flat, batch.inputs, PREDICT)
    if not mode.has_convolved:
        return "the module has no 2D convolution"
    if uses_checkpointing(module, flat, batch):
        return "the module uses activation checkpointing"
    if not backward:
        usual = _compute_loss(module, flat, batch)
        module.fast_convolutions = True
        is_same = torch.allclose(_compute_loss(module, flat, batch), usual, rtol=_LOSS_TOLERANCE)
        return "" if is_same else "the loss depends on the memory format of images"
    expected = _compute_gradient(module, flat, batch)
    module.fast_convolutions = True
    errors = _compute_gradient(module, flat, batch) - expected
    noise = _NOISE * expected.norm()
    parts = zip(module.names, module.split(errors), module.split(expected), strict=True)
    for name, error, part in parts:
        if not error.norm() <= _TENSOR_TOLERANCE * part.norm() + noise:
            return f"the gradient of {name} depends on the memory format of images"
    return ""


def _compute_loss(module: FlatModule, flat: torch.Tensor, batch: Batch) -> torch.Tensor:
    x = as_array(flat)
    replica = module.get_replica(x.dtype)
    with seed_global_rngs(0):
        return module.call_with_loss(replica.prepare(x), *batch)[0].detach()


def _compute_gradient(module: FlatModule, flat: torch.Tensor, batch: Batch) -> torch.Tensor:
    x = as_array(flat)
    out = np.empty_like(x)
    replica = module.get_replica(x.dtype)
    with seed_global_rngs(0):
        replica.differentiate(module.call_with_loss(replica.prepare(x), *batch)[0], out)
    return torch.from_numpy(out)
