"""The tensors that optimizers hold besides the model's: master weights and extra parameters.

Master weights are copies of the parameters, usually in higher precision. The optimizer updates them
and writes them over the model, so the server's model must be loaded into them too.
"""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress

import torch
from torch.optim import Optimizer

from asgrad.errors import AsgradError
from asgrad.serving.worker.module_names import Tensors

_LOG = logging.getLogger("asgrad")
_SAMPLED_TENSORS, _SAMPLED_VALUES = 8, 256
_PERIOD = 8  # after this many loads, only one in so many is checked
_MIN_MOVED_VALUES = 4  # fewer could return by chance
_MIN_MOVED_IN_FULL_PRECISION = 64  # a few parameters can converge in one step
_ADAPTIVE_OPTIONS = {"betas", "eps", "epsilon"}
_PLAIN_STATE = re.compile(
    r"step|momentum_buffer|(max_)?exp_(avg|avg_sq|inf)|(square|grad)_avg|acc_delta|sum|(row|col)_var"
    r"|variance|mu_product"
)
"""The keys in the state of PyTorch's optimizers that start at 0, or at 1 for NAdam's product."""


def get_parameters(optimizers: Iterable[Optimizer]) -> list[torch.Tensor]:
    """Return the tensors that the optimizers update, each once."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    return list(dict.fromkeys(tensor for group in groups for tensor in group["params"]))


def reset_state(optimizer: Optimizer) -> None:
    """Reset an optimizer's state, in place if its initial values are known.

    A captured CUDA graph keeps writing to the same tensors. Other state is deleted, so that the
    optimizer creates it again.
    """
    for parameter, state in list(optimizer.state.items()):
        if isinstance(state, Mapping) and all(
            _PLAIN_STATE.fullmatch(str(key)) and torch.is_tensor(value)
            for key, value in state.items()
        ):
            for key, value in state.items():
                value.detach().zero_()
                if key == "mu_product":
                    value.detach().fill_(1)
        else:
            del optimizer.state[parameter]


def split_outside_parameters(
    module: torch.nn.Module, optimizers: Sequence[Optimizer]
) -> tuple[Tensors, list[torch.Tensor]]:
    """Classify the optimizers' parameters that are not in `module`.

    Returns the master weights by the name of the parameter that they copy, and the other trainable
    tensors, such as a learned loss scale.
    """
    held, inside = dict.fromkeys(get_parameters(optimizers)), set(module.parameters())
    outside = [tensor for tensor in held if tensor not in inside]
    unused, masters = dict.fromkeys(outside), {}
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and parameter not in held:
            master = next((tensor for tensor in unused if _is_copy(tensor, parameter)), None)
            if master is not None:
                masters[name] = master
                del unused[master]
    if not any(master.any() for master in masters.values()):  # zeros are equal by coincidence
        unused, masters = dict.fromkeys(outside), {}
    return masters, [tensor for tensor in unused if tensor.requires_grad]


def find_private_masters(parameters: Tensors, optimizers: Sequence[Optimizer]) -> Tensors:
    """Return the master weights that optimizers keep outside their parameter groups, by name.

    A collection of tensors qualifies only while all of it equals the parameters, in higher
    precision. Moments and snapshots of earlier weights therefore never do during training.
    """
    names = {tensor: name for name, tensor in parameters.items()}
    masters: Tensors = {}
    for optimizer in optimizers:
        for candidates in _iter_collections(optimizer):
            pairs = [
                (parameter, copy)
                for parameter, copy in candidates
                if parameter in names and copy.element_size() > parameter.element_size()
            ]
            if all(_is_copy(copy, p) for p, copy in pairs) and any(p.any() for p, _ in pairs):
                masters |= {names[parameter]: copy for parameter, copy in pairs}
    return masters


def _iter_collections(optimizer: Optimizer) -> Iterator[list[tuple[torch.Tensor, torch.Tensor]]]:
    """Yield the collections in an optimizer that have a tensor per parameter, paired with these.

    They are the keys of its state, its attributes, and the variables that its `step` refers to.
    """
    states = optimizer.state.items()
    for key in {key for _, state in states if isinstance(state, Mapping) for key in state}:
        pairs = ((p, state.get(key)) for p, state in states if isinstance(state, Mapping))
        yield [(p, value) for p, value in pairs if torch.is_tensor(p) and torch.is_tensor(value)]
    variables = list(vars(optimizer).values())
    with suppress(TypeError, ValueError):  # not a Python function, or an unassigned variable
        closure = inspect.getclosurevars(inspect.unwrap(type(optimizer).step))
        variables += [*closure.nonlocals.values(), *closure.globals.values()]
    parameters = get_parameters([optimizer])
    for value in variables:
        tensors = _flatten(list(value.values()) if isinstance(value, dict) else value)
        if len(tensors) == len(parameters):
            yield list(zip(parameters, tensors, strict=True))


def _flatten(value: object) -> list[torch.Tensor]:
    """Return the tensors in nested lists. The first item decides, as a list may be a data set."""
    if not (isinstance(value, list | tuple) and value):
        return []
    if torch.is_tensor(value[0]):
        return [item for item in value if torch.is_tensor(item)]
    return [tensor for item in value for tensor in _flatten(item)] if _flatten(value[0]) else []


def _is_copy(copy: torch.Tensor, parameter: torch.Tensor) -> bool:
    """Return True if `parameter` is `copy` rounded to its dtype, in either direction."""
    if copy.shape != parameter.shape or not copy.is_floating_point():
        return False
    precision = torch.finfo(parameter.dtype)
    rounded = copy.detach().to(parameter.device, parameter.dtype)
    return torch.allclose(rounded, parameter, precision.eps, precision.tiny, equal_nan=True)


class OverwriteCheck:
    """Detects master weights that were not found, by their effect on a sample of the parameters.

    The first step after a model is loaded then jumps back to the previous values, and the second
    step stays there.
    """

    def __init__(self) -> None:
        self._samples: list[torch.Tensor] = []
        """The parameters before loading, after loading, and after each following step."""
        self._has_warned = False
        self._n_loads = 0

    def start(self, parameters: Tensors) -> bool:
        """Record the parameters before a load, and return True, if this load is to be checked.

        A load between its two steps ends a check: a slow worker's loads may undo each of its steps,
        which looks the same. The first load follows no step, so its check goes on.
        """
        self._n_loads += 1
        if len(self._samples) > 2 and self._n_loads == 2:
            return False
        is_due = self._n_loads < _PERIOD or self._n_loads % _PERIOD == 0
        self._samples = [_sample(parameters)] if is_due else []
        return is_due

    def end_iteration(self, parameters: Tensors) -> None:
        """Give up the check if the loop has changed the loaded model, as a clamp does.

        That may well lead back to the previous values.
        """
        if len(self._samples) == 2 and not torch.equal(self._samples[1], _sample(parameters)):
            self._samples = []

    def record(self, parameters: Tensors) -> None:
        """Record the parameters after a load or a step, and report if they were overwritten."""
        if not self._samples or self._has_warned:
            return
        self._samples.append(_sample(parameters))
        if len(self._samples) < 4:
            return
        (old, loaded, first, second) = self._samples
        self._samples = []
        rounding = 2 * max(torch.finfo(parameter.dtype).eps for parameter in parameters.values())
        is_narrow = any(parameter.element_size() < 4 for parameter in parameters.values())
        n_moved = ((loaded - old).abs() > rounding * old.abs()).sum()
        if n_moved < (_MIN_MOVED_VALUES if is_narrow else _MIN_MOVED_IN_FULL_PRECISION):
            return
        if max((first - old).norm(), (second - first).norm()) < (loaded - old).norm() / 4:
            text = (
                "join: the first step after loading the server's model restored the previous "
                "weights, so master weights seem to overwrite it. Keep them in optimizer.state or "
                "optimizer.param_groups, or train a float32 model under torch.autocast."
            )
            if is_narrow:
                raise AsgradError(text)
            _LOG.warning(text)  # an exact solver such as L-BFGS behaves the same way
            self._has_warned = True


def _sample(parameters: Tensors) -> torch.Tensor:
    """Return the first values of a few parameters from all over the model."""
    tensors = list(parameters.values())
    chosen = tensors[:: -(-len(tensors) // _SAMPLED_TENSORS)]
    return torch.cat([t.detach().reshape(-1)[:_SAMPLED_VALUES].cpu().double() for t in chosen])


def are_adaptive(optimizers: Iterable[Optimizer]) -> bool:
    """Return True if there are optimizers, and all of them normalize their steps as Adam does."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return bool(groups) and not any(map(_ADAPTIVE_OPTIONS.isdisjoint, groups))
