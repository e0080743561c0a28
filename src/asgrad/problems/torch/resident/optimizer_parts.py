"""Calling a user's `build` on a copy of the module, and finding the objects in its result."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.nn import Module, Parameter
from torch.optim.lr_scheduler import (
    CyclicLR,
    LambdaLR,
    LRScheduler,
    MultiplicativeLR,
    ReduceLROnPlateau,
)
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from asgrad.errors import AsgradError, describe_error, short_repr
from asgrad.problems.torch.modules.copying import deep_copy, get_references
from asgrad.problems.torch.resident.resident_model import Tensors

Build = Callable[[Module, float], Any]


class OptimizerParts:
    """The result of ``build(module, lr)`` on a copy of `original` whose model is `pieces`.

    Attributes
    ----------
    parameters : list of torch.nn.Parameter
        One for each of `pieces`, with its own memory.
    optimizers, schedulers : list
        Those that `build` has returned.
    wrapped, hidden : list
        The further optimizers and schedulers in the attributes and hooks of `optimizers`.
    nested : list
        The further schedulers that the `state_dict` of a scheduler holds as objects.
    is_standard : bool
        Whether all `optimizers` are PyTorch's own, without hooks. Their steps then draw no random
        numbers, set no rate, and keep no reference to the memory of a gradient or a parameter.
    has_user_schedule : bool
        Whether the steps of `schedulers` may run a user's code.
    """

    def __init__(self, original: Module, build: Build, lr: float, pieces: Tensors):
        name, remaining = f"the optimizer {build}", iter(pieces)
        copies = {
            id(p): Parameter(
                next(remaining).clone() if p.requires_grad else p.data, p.requires_grad
            )
            for p in original.parameters()
        }
        for p in original.parameters():  # a subclass may mark a group
            if type(copies[id(p)]) is Parameter and issubclass(type(p), Parameter):
                copies[id(p)].__class__ = type(p)
        self.parameters = [p for p in copies.values() if p.requires_grad]
        module = deep_copy(original, copies | {id(part): part for part in original.buffers()})
        frozen, n_hooks = [p for p in copies.values() if not p.requires_grad], _count_hooks(module)
        try:
            built = build(module, lr)
        except AsgradError:
            raise
        except Exception as error:
            raise AsgradError(
                f"{name} must be a function of (module, lr), but calling it raises "
                f"{describe_error(error)}"
            ) from error
        items = list(built) if isinstance(built, list | tuple) else [built]
        self.schedulers = [each for each in items if isinstance(each, LRScheduler)]
        self.optimizers = [each for each in items if each not in self.schedulers]
        if not (self.optimizers and all(map(_is_optimizer, self.optimizers))):
            raise AsgradError(
                f"{name} must return a torch.optim optimizer, or a list of optimizers and "
                f"schedulers, got {short_repr(built)}."
            )
        if any(isinstance(each, ReduceLROnPlateau) for each in self.schedulers):
            raise AsgradError(f"{name} must not return ReduceLROnPlateau, which needs a metric.")
        own = set(map(id, module.parameters()))

        def is_own(optimizer: Any) -> bool:
            return all(id(p) in own for group in optimizer.param_groups for p in group["params"])

        if not all(map(is_own, self.optimizers)):
            raise AsgradError(f"{name} must use only parameters of the module that it gets.")
        is_changed = any(p.requires_grad for p in frozen) or _count_hooks(module) != n_hooks
        if is_changed or not all(map(_is_same, self.parameters, pieces, strict=True)):
            raise AsgradError(
                f"{name} gets a copy of the module that computes no gradients, so it must not set "
                "weights, unfreeze them or add hooks there; do that before you create the problem."
            )
        self.is_standard = all(map(_is_standard, self.optimizers))
        found = [] if self.is_standard else list(list_reachable(self.optimizers))
        others = [each for each in found if _is_optimizer(each) and is_own(each)]
        self.wrapped = [each for each in others if each not in self.optimizers]
        self.hidden = [x for x in found if isinstance(x, LRScheduler) and is_own(x.optimizer)]
        known = self.schedulers + self.hidden
        held = _find_schedulers([each.state_dict() for each in self.schedulers])
        self.nested = [each for each in held if each not in known and is_own(each.optimizer)]
        self.has_user_schedule = any(map(_runs_user_code, _find_schedulers(self.schedulers)))

    @property
    def is_plain(self) -> bool:
        """Whether a step runs only PyTorch's code, all of whose state can be saved."""
        return self.is_standard and not self.has_user_schedule


def list_reachable(root: Any) -> Iterator[Any]:
    """Yield the values in an object's attributes, containers and closures, except in modules."""
    seen, stack = set(), [root]
    while stack:
        value = stack.pop()
        if isinstance(value, int | float | str | None):
            yield value
        elif id(value) not in seen and not isinstance(value, Module):
            seen.add(id(value))
            stack += get_references(value, set())
            yield value


def _find_schedulers(root: Any) -> list[LRScheduler]:
    return [each for each in list_reachable(root) if isinstance(each, LRScheduler)]


def _runs_user_code(scheduler: LRScheduler) -> bool:
    takes_function = isinstance(scheduler, LambdaLR | MultiplicativeLR | CyclicLR)
    return takes_function or type(scheduler).__module__ != LRScheduler.__module__


def _is_optimizer(value: Any) -> bool:
    """Return True also for a wrapper that is no subclass of `torch.optim.Optimizer`."""
    return hasattr(type(value), "step") and hasattr(value, "param_groups")


def _is_standard(optimizer: Any) -> bool:
    if not type(optimizer).__module__.startswith("torch.optim."):
        return False
    has_hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
    has_hooks = has_hooks or _global_optimizer_pre_hooks or _global_optimizer_post_hooks
    wrapper = vars(optimizer).get("step")  # a scheduler's only notes the call
    source = getattr(wrapper, "__globals__", {}).get("__name__")
    return not has_hooks and (wrapper is None or source == LRScheduler.__module__)


def _count_hooks(module: Module) -> int:
    hooks = [x for layer in module.modules() for key, x in vars(layer).items() if "ward_" in key]
    for p in module.parameters():
        hooks += [p._backward_hooks, p._post_accumulate_grad_hooks]
    return sum(len(each) for each in hooks if isinstance(each, dict))


def _is_same(p: torch.Tensor, piece: torch.Tensor) -> bool:
    return torch.equal(p, piece) or bool(piece.isnan().any())
