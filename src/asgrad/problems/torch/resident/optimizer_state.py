"""The state of a user's optimizer as plain numbers, which training saves and rolls back.

The first number counts the saves, so a state of zeros is that of a new optimizer. Then follow the
length and the bytes of a JSON header, and the tensors in the order in which it lists them. A tensor
with another dtype than the model's takes one number per byte, so that no value is rounded.

The header is in the form of `state_encoding.py`. It lists the factor of the rates, the `state` of
each optimizer and the options of each group; those of wrapped optimizers come last. An optional
fourth item holds the attributes of the `ModuleOptimizer` and of each optimizer, the schedulers'
`state_dict`s, and each `requires_grad`.

Unless an optimizer runs only PyTorch's code, each save is also loaded into a second optimizer that
never steps. Any difference between the two is state that was not saved, and raises an error.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch

from asgrad._base.specs import ADDRESS
from asgrad.errors import AsgradError
from asgrad.problems.base import Problem
from asgrad.problems.torch.data.batch import get_tensors
from asgrad.problems.torch.gradients import GradientProblem
from asgrad.problems.torch.resident import state_encoding
from asgrad.problems.torch.resident.module_optimizer import ModuleOptimizer
from asgrad.problems.torch.resident.optimizer_parts import Build, list_reachable
from asgrad.problems.torch.resident.resident_model import Tensors
from asgrad.problems.torch.resident.state_comparison import find_difference

_N_BLOCKS: WeakKeyDictionary[object, dict[Build, int]] = WeakKeyDictionary()
_TWINS: WeakKeyDictionary[ModuleOptimizer, _Twin] = WeakKeyDictionary()
_TRIAL_RATE = 1e-3
_N_TRIAL_STEPS = 12  # Lookahead may create its slow weights only when it first uses them
_SPARE_NUMBERS = 256


class _Twin(NamedTuple):
    """A second result of the `build` of an optimizer, without memory for its parameters."""

    optimizer: ModuleOptimizer
    shared: dict[int, Any]
    """By id, the containers that both hold, such as a user's log. They are the state of neither."""

    @classmethod
    def of(cls, optimizer: ModuleOptimizer) -> _Twin:
        """Build the twin of `optimizer`."""
        twin = optimizer.build_again()
        for part in twin.parameters:
            part.data = part.new_zeros(()).expand_as(part)
        own, other = _list_containers(optimizer), _list_containers(twin)
        return cls(twin, {key: x for key, x in own.items() if key in other})


def _list_containers(optimizer: ModuleOptimizer) -> dict[int, Any]:
    found = list_reachable(optimizer.optimizers + optimizer.schedulers)
    return {id(x): x for x in found if isinstance(x, state_encoding.Mutable)}


def save_state(optimizer: ModuleOptimizer, blocks: np.ndarray) -> None:
    """Write the state of `optimizer` to the contiguous `blocks`, and count that save."""
    flat = torch.from_numpy(blocks).view(-1)
    pieces = _list_pieces(optimizer)
    if 1 + sum(map(len, pieces)) > len(flat):
        raise AsgradError(
            f"train: on workers, the state of {optimizer.name} must not grow after "
            f"{_N_TRIAL_STEPS} steps, except for lists of up to {state_encoding.MAX_LIST_LENGTH} "
            "numbers; allocate it earlier, or keep a history in a deque with maxlen."
        )
    _write(pieces, flat)


def export_state(optimizer: ModuleOptimizer) -> np.ndarray:
    """Return the state of `optimizer` as blocks of shape (n, dim, 1), for any size of it."""
    pieces, dim = _list_pieces(optimizer), sum(part.numel() for part in optimizer.parameters)
    n_blocks = -(-(1 + sum(map(len, pieces))) // dim)
    blocks = torch.zeros(n_blocks, dim, 1, dtype=optimizer.parameters[0].dtype, device="cpu")
    _write(pieces, blocks.view(-1))
    return blocks.numpy()


def _write(pieces: Tensors, flat: torch.Tensor) -> None:
    sizes = [len(piece) for piece in pieces]
    flat[0] = flat[0] % 2**23 + 1
    for out, piece in zip(flat[1 : 1 + sum(sizes)].split(sizes), pieces, strict=True):
        out.copy_(piece)


def _list_pieces(optimizer: ModuleOptimizer) -> Tensors:
    """Return the vectors to save; raise if they are not the whole state."""
    header, tensors = _encode(optimizer)
    if not optimizer.is_plain and _find_unsaved(optimizer, header, tensors):
        _TWINS[optimizer] = _Twin.of(optimizer)  # the last one may hold keys of earlier saves
        header, tensors = _encode(optimizer)
        if path := _find_unsaved(optimizer, header, tensors):
            raise _make_error(optimizer, f"in {path}")
    pieces = [torch.tensor([len(header)]), torch.frombuffer(header, dtype=torch.uint8)]
    for tensor in tensors:
        piece = tensor.detach().contiguous().view(-1)
        is_model_type = piece.dtype == optimizer.parameters[0].dtype
        pieces.append(piece if is_model_type else piece.view(torch.uint8))
    return pieces


def _find_unsaved(optimizer: ModuleOptimizer, header: bytearray, tensors: Tensors) -> str | None:
    twin, remaining = _TWINS[optimizer].optimizer, iter(tensors)
    _restore(twin, header, lambda *_: next(remaining))
    return find_difference(optimizer, twin)


def _make_error(optimizer: ModuleOptimizer, place: str) -> AsgradError:
    return AsgradError(
        f"train: {optimizer.name} has state that cannot be saved, {place}; keep it in the "
        "attributes of the optimizer or scheduler, as numbers, tensors, or lists or deques of them."
    )


def _encode(optimizer: ModuleOptimizer) -> tuple[bytearray, Tensors]:
    """Return the header of the state, and the tensors that it lists."""
    everyone, states = optimizer.optimizers + optimizer.wrapped, []
    for each in everyone:
        indices = {id(p): i for i, p in _number_parameters(each).items()}
        states.append({indices.get(id(key), key): x for key, x in _get_state(each).items()})
    groups = [group for each in everyone for group in each.param_groups]
    options = [
        {key: x for key, x in group.items() if key not in ("params", "param_names")}
        for group in groups
    ]
    rest = (
        [{key: vars(optimizer)[key] for key in ("rates", "n_steps")}]
        + [_get_attributes(each) for each in everyone],
        tuple(each.state_dict() for each in _list_schedulers(optimizer)),
        [part.requires_grad for part in optimizer.parameters],
    )
    # Loading updates these in place, so further references to them stay valid.
    kept = [*groups, *(vars(x).get(key) for x in everyone for key in ("param_groups", "state"))]
    omitted = set(map(id, kept))
    if not optimizer.is_plain:
        if optimizer not in _TWINS:
            _TWINS[optimizer] = _Twin.of(optimizer)
        omitted |= _TWINS[optimizer].shared.keys()
    root, dtype = [optimizer.factor, states, options, rest], optimizer.parameters[0].dtype
    value, tensors = state_encoding.encode(root, optimizer.parameters, dtype, omitted)
    return bytearray(json.dumps(value), "ascii"), tensors


def _number_parameters(optimizer: Any) -> dict[int, torch.Tensor]:
    return dict(enumerate(p for group in optimizer.param_groups for p in group["params"]))


def _get_state(optimizer: Any) -> dict[Any, Any]:
    return getattr(optimizer, "state", {})  # a wrapper may have none


def _get_attributes(optimizer: Any) -> dict[str, Any]:
    """Return the attributes that hold numbers or tensors, except PyTorch's tables of hooks."""
    return {
        key: x
        for key, x in vars(optimizer).items()
        if key not in ("state", "param_groups", "defaults")
        and not (key.startswith("_optimizer_") and key.endswith("_hooks"))
        and (isinstance(x, state_encoding.Scalar) or state_encoding.holds_data(x) or get_tensors(x))
    }


def _list_schedulers(optimizer: ModuleOptimizer) -> list[Any]:
    return optimizer.schedulers + optimizer.hidden + optimizer.nested


def load_state(optimizer: ModuleOptimizer, blocks: np.ndarray) -> None:
    """Give a new `optimizer` the state in `blocks`. `load_state_dict` would change dtypes."""
    flat = blocks.reshape(-1)
    if flat[0] == 0:
        return
    position = 2 + int(flat[1])

    def read_tensor(name: str, shape: list[int], is_cpu: bool, size: int) -> torch.Tensor:
        nonlocal position
        piece = flat[position : (position := position + size)]
        tensor = torch.from_numpy(piece.astype(name if name == flat.dtype.name else np.uint8))
        device = "cpu" if is_cpu else optimizer.parameters[0].device
        return tensor.view(getattr(torch, name)).view(shape).to(device)

    _restore(optimizer, bytearray(flat[2:position].astype(np.uint8)), read_tensor)


def _restore(
    optimizer: ModuleOptimizer, header: bytearray, read_tensor: Callable[..., torch.Tensor]
) -> None:
    merged: dict[int, Any] = {}

    def merge(new: Any, saved: Any) -> Any:
        return state_encoding.merge(new, saved, merged)

    state = state_encoding.decode(json.loads(header), optimizer.parameters, read_tensor)
    optimizer.factor, states, groups, *rest = state
    everyone = optimizer.optimizers + optimizer.wrapped
    for group, saved in zip([g for x in everyone for g in x.param_groups], groups, strict=False):
        group.update(merge(group, saved))
    for each, state in zip(everyone, states, strict=False):
        parameters, own = _number_parameters(each), _get_state(each)
        own.update(merge(own, {parameters.get(key, key): x for key, x in state.items()}))
    for attributes, schedulers, flags in rest:
        for each, saved in zip([optimizer, *everyone], attributes, strict=True):
            vars(each).update(merge(vars(each), saved))
        for each, saved in zip(_list_schedulers(optimizer), schedulers, strict=False):
            each.load_state_dict(merge(each.state_dict(), saved))
        for part, flag in zip(optimizer.parameters, flags, strict=True):
            part.requires_grad_(flag)


def count_state_blocks(problem: Problem, build: Build) -> int:
    """Return the model-sized vectors that hold the state; raise if the optimizer cannot step."""
    assert isinstance(problem, GradientProblem)
    known = _N_BLOCKS.setdefault(problem._module, {})
    if build not in known:
        trial = _Trial(problem, build)
        trial.run(1)
        early, _ = _encode(trial.optimizer)
        trial.run(0 if trial.optimizer.is_plain else _N_TRIAL_STEPS - 1)
        header, tensors = _encode(trial.optimizer)
        size = 2 + sum(x.numel() if x.dtype == trial.x.dtype else x.nbytes for x in tensors)
        size += 2 * len(header) + _SPARE_NUMBERS  # numbers may get more digits
        size += state_encoding.count_room(json.loads(early), json.loads(header))
        known[build] = -(-size // problem.dim)
    return known[build]


def check_saving(problem: Problem, build: Build) -> str:
    """Raise unless saving and loading preserves the optimizer's steps. Return its options."""
    assert isinstance(problem, GradientProblem)
    _N_BLOCKS.pop(problem._module, None)  # `build` may read variables that have changed
    # A resumed run builds its optimizer at another model.
    trials = first, second = _Trial(problem, build), _Trial(problem, build, scale=0.5)
    options = _describe(first.optimizer)
    n_steps = (1, 1) if first.optimizer.is_plain else (_N_TRIAL_STEPS, 3)
    first.run(n_steps[0])
    load_state(second.optimizer, export_state(first.optimizer))
    second.x.copy_(first.x)
    for trial in trials:
        trial.run(n_steps[1])
    if not torch.equal(first.x, second.x):
        raise _make_error(first.optimizer, "such as a global variable")
    return options


def _describe(optimizer: ModuleOptimizer) -> str:
    """Return the options of a new optimizer, whose hash a resumed run compares."""
    shapes = [[tuple(p.shape) for p in group["params"]] for group in optimizer.groups]
    text = f"{optimizer.optimizers} {shapes}"
    for each in optimizer.optimizers + optimizer.wrapped if optimizer.wrapped else ():
        scalars = {key: x for key, x in vars(each).items() if isinstance(x, state_encoding.Scalar)}
        text += f" {type(each).__name__} {scalars} {getattr(each, 'defaults', '')}"
    for each in _list_schedulers(optimizer):
        text += f" {type(each).__name__} {each.state_dict() | {'step': None}}"
    return ADDRESS.sub("", text)


class _Trial:
    """An optimizer at `scale` times the initial model, which steps with an arbitrary gradient."""

    def __init__(self, problem: GradientProblem, build: Build, scale: float = 1.0):
        self.x = scale * problem._module.start.to(problem.device)
        self._split = problem._module.split
        self.optimizer = ModuleOptimizer(problem, build, _TRIAL_RATE, self._split(self.x))

    def run(self, n_steps: int) -> None:
        """Take `n_steps`. Later ones may fail at a schedule's end, which a run then reports."""
        for _ in range(n_steps):
            with suppress(AsgradError) if self.optimizer.n_steps else nullcontext():
                self.optimizer.step(self._split(self.x), self._split(self.x.cos()), 1.0)
