"""A PyTorch module and its loss as functions of one flat vector; needs the extra `torch`."""

from __future__ import annotations

import copy
import inspect
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch.func import vmap
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrize import is_parametrized

from asgrad.errors import AsgradError, ArgumentTypeError, describe_error, short_repr
from asgrad.problems.torch.batch import map_tensors
from asgrad.problems.torch.gradient import ModuleReplica
from asgrad.problems.torch.state import COMPILED, load_state

# What a copy of the module is for: stochastic gradients; an evaluation that also updates buffers,
# in the modes that the module was given in; predictions, all of it in evaluation mode.
TRAIN, UPDATE_BUFFERS, PREDICT = "learns", "counts", "predicts"

HALF_DTYPES = torch.bfloat16, torch.float16
_BATCH_NORMS = (torch.nn.BatchNorm1d, torch.nn.BatchNorm2d, torch.nn.BatchNorm3d)


class Buffers:
    """The buffers of a module as they change, call by call."""

    def __init__(self, values: dict[str, torch.Tensor]):
        self.values, self.n_calls = values, 0


class FlatModule:
    """A module whose parameters are one vector, and that is the same before and after every call.

    Every thread has its own copies, of the layers only: parameters and buffers are put in at every
    call. They stay there until the next, where torch.func.functional_call would take them out
    again: a backward pass may call layers once more (checkpointing). What computes one gradient
    after the other is a copy with parameters too, see `learner`.

    Parameters
    ----------
    module : torch.nn.Module
        Copied.
    loss : callable
    state : dict or path, optional
        A state_dict that the copy takes over.
    autocast : "bfloat16", optional
        What operations compute in, as far as PyTorch lets them; parameters stay as they are.

    Attributes
    ----------
    dim : int
    dtype : torch.dtype
        float32 or float64, of the parameters that require a gradient.
    shapes : tuple of tuples of int
        Theirs.
    scales_bytes : bool
        Whether inputs that are bytes are given to the module as numbers in [0, 1].
    keeps_halves : bool
        Whether real numbers of 16 bits are given to it as they are.
    writes : bool
        Whether module or loss may write to what they are given, and get copies of it.
    differentiates : bool
        Whether the module computes slopes itself, as of a potential, for which autograd must be on.
    read_by_loss : set of str
        Attributes that the loss reads, if it has the module at hand that was given.
    """

    scales_uint8, keeps_half_dtypes, writes, differentiates = False, False, True, False
    scales_targets = False
    """Whether targets in bytes are images, and divided by 255 like the inputs."""
    _places: Sequence[np.ndarray] = ()

    def __init__(
        self,
        module: torch.nn.Module,
        loss: Callable[[Any, Any], torch.Tensor],
        state: Any = None,
        autocast: Any = None,
    ):
        if not callable(loss) or isinstance(loss, type):
            made = f"; make one: {loss.__name__}()" if isinstance(loss, type) else ""
            raise ArgumentTypeError(f"TorchProblem: loss must be a function, got {short_repr(loss)}{made}.")
        self.loss = loss
        if autocast is not None and str(autocast).removeprefix("torch.") != "bfloat16":
            raise AsgradError(
                f"TorchProblem: autocast must be 'bfloat16', got {short_repr(autocast)}; float16 would "
                "need losses to be scaled."
            )
        self.autocast = autocast is not None
        if not isinstance(module, torch.nn.Module):
            raise ArgumentTypeError(f"TorchProblem: module must be an nn.Module, got {short_repr(module)}.")
        if any(isinstance(part, torch.jit.ScriptModule) for part in module.modules()):
            raise AsgradError(
                "TorchProblem: the module must be one of Python, got TorchScript; give that from "
                "which it was made."
            )
        if any(map(is_lazy, chain(module.parameters(), module.buffers()))):
            raise AsgradError(
                "TorchProblem: the module has parameters without a shape; call it once on some "
                "inputs."
            )
        _check_that_gradients_stay(module)
        self.read_by_loss = _names_read(loss, module)
        try:
            self.module = copy_module(module)
        except Exception as error:
            raise AsgradError(
                f"TorchProblem: the module must be one that can be copied: {describe_error(error)}"
            ) from error
        if state is not None:
            load_state(self.module, state)
        parameters = list(self.module.named_parameters())
        for name, part in (*parameters, *self.module.named_buffers()):
            if part.is_meta:
                raise AsgradError(
                    f"TorchProblem: {name} of the module has a shape but no numbers, got device "
                    "'meta'; build it on another, or call module.to_empty(device='cpu') and give "
                    "it a state_dict."
                )
        named = [(name, parameter) for name, parameter in parameters if parameter.requires_grad]
        if not named:
            raise AsgradError("TorchProblem: the module has no parameters that require a gradient.")
        kinds = sorted({str(parameter.dtype).removeprefix("torch.") for _, parameter in named})
        if kinds not in (["float32"], ["float64"]):
            remedy = (
                "keep pairs of real numbers, of which forward() makes complex ones with "
                "torch.view_as_complex"
                if any(part.is_complex() for _, part in named)
                else "bring them to one, with module.float() or part.data = part.data.float() for "
                "those that are trained, and give autocast='bfloat16' to compute in that"
            )
            raise AsgradError(
                "TorchProblem: the module's parameters must all be float32 or all be float64, got "
                f"{' and '.join(kinds)}; {remedy}."
            )
        self.dtype: torch.dtype = named[0][1].dtype
        self._names = [name for name, _ in named]
        self.shapes = tuple(tuple(parameter.shape) for _, parameter in named)
        self._sizes = [parameter.numel() for _, parameter in named]
        self.dim = sum(self._sizes)

    @property
    def start(self) -> torch.Tensor:
        """A copy of the parameters that require a gradient, of shape (dim,), on the CPU."""
        trained = (part for part in self.module.parameters() if part.requires_grad)
        return torch.cat([part.detach().reshape(-1) for part in trained]).cpu()

    def move_to(self, device: torch.device) -> None:
        """Bring the module to a device."""
        self.device = device
        self.module.to(device)
        named = self.module.named_parameters()
        self.frozen = {name: part.detach() for name, part in named if not part.requires_grad}
        self.buffers = dict(self.module.named_buffers())
        self.clear_replicas()

    def clear_replicas(self) -> None:
        """Let go of the threads' own copies, and of the models that were last put into them."""
        self._local = threading.local()

    def with_shared_models(self, places: Sequence[np.ndarray]) -> FlatModule:
        """Return the same, whose learners compute at models in these arrays without a copy."""
        lying = copy.copy(self)  # with learners of its own
        lying._places = places
        return lying

    def release_model(self) -> None:
        """Let go of the model that `outputs` was last called with in this thread, here alone."""
        for use in (TRAIN, UPDATE_BUFFERS, PREDICT):
            vars(self._local).pop(use, None)

    def __getstate__(self) -> dict[str, Any]:
        """Return all but the threads' own copies, which are made again where they are needed."""
        return {name: value for name, value in self.__dict__.items() if name != "_local"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Take over what `__getstate__` returned."""
        self.__dict__.update(state)
        self._local = threading.local()

    def new_buffers(self, dtype: torch.dtype) -> Buffers:
        """Return the buffers that the module was given with, for a model of this dtype."""
        return Buffers({name: self._as(part, dtype).clone() for name, part in self.buffers.items()})

    def losses(
        self,
        flat: torch.Tensor,
        inputs: Any,
        targets: Any,
        use: str = TRAIN,
        buffers: Buffers | None = None,
    ) -> tuple[torch.Tensor, Any]:
        """Return loss and outputs on some rows, for parameters `flat` or for each row of it."""
        if flat.ndim == 2:
            each = vmap(lambda one: self.losses(one, inputs, targets, use))
            return each(flat)  # type: ignore[no-any-return]
        outputs = self.outputs(flat, inputs, use, buffers)
        with self.autocast_context():
            return self.loss(outputs, self.as_targets(targets, flat.dtype)), outputs

    def sum_of_losses(self, flats: torch.Tensor, inputs: Any, targets: Any) -> torch.Tensor:
        """Return the sum of the losses on some rows, of each row of parameters in `flats`.

        PyTorch's cross-entropy is taken of all lanes' rows at once, of which it is a mean: vmap
        takes it apart in Python, which is a quarter of the time of a small network's gradients.
        """
        if flats.ndim == 1 or not _is_cross_entropy(self.loss):
            return self.losses(flats, inputs, targets)[0].sum()
        outputs = vmap(lambda one: self.outputs(one, inputs))(flats)
        targets = self.as_targets(targets, flats.dtype)
        with self.autocast_context():
            if outputs.ndim < 3:  # one score a row: to the loss the rows are the classes
                return torch.stack([self.loss(one, targets) for one in outputs]).sum()
            return len(flats) * self.loss(outputs.flatten(0, 1), torch.cat([targets] * len(flats)))

    @property
    def arg_names(self) -> tuple[str, ...]:
        """What the parameters of the module's `forward` are called; "**" where it takes any."""
        with suppress(TypeError, ValueError):  # it has no signature
            found = inspect.signature(self.module.forward).parameters.values()
            return tuple("**" if one.kind is one.VAR_KEYWORD else one.name for one in found)
        return ()

    def as_targets(self, targets: Any, dtype: torch.dtype) -> Any:
        """Return targets as the loss takes them: real numbers in the dtype of the model."""
        if self.scales_targets and targets.dtype == torch.uint8:
            return targets.to(dtype) / 255
        if type(targets) is torch.Tensor:
            return self._own(_in_dtype(targets, dtype), targets)
        return map_tensors(lambda part: self._own(_in_dtype(part, dtype), part), targets)

    def outputs(
        self,
        flat: torch.Tensor,
        inputs: Any,
        use: str = TRAIN,
        buffers: Buffers | None = None,
    ) -> Any:
        """Return what the module says with the parameters `flat`.

        A tuple of inputs is several arguments, a dict arguments by name.

        Buffers are those that the module was given with, unless there are others; with COUNTS,
        `buffers` are updated: running statistics become the mean of those of all calls so far.
        """
        module, places = self._copy_for(use)
        pieces = torch.split(flat, self._sizes)
        tensors = {
            name: piece.view(shape)
            for name, piece, shape in zip(self._names, pieces, self.shapes, strict=True)
        }
        tensors.update({name: self._as(part, flat.dtype) for name, part in self.frozen.items()})
        tensors.update((buffers or self.new_buffers(flat.dtype)).values)
        in_order, by_name = self._arguments(inputs, flat.dtype)
        if use == UPDATE_BUFFERS and buffers is not None:
            buffers.n_calls += 1
            for part in module.modules():
                if hasattr(part, "track_running_stats") and hasattr(part, "momentum"):
                    part.momentum = 1.0 / buffers.n_calls
        for place, leaf, name in places:
            place[leaf] = tensors[name]
        with self.autocast_context():
            said = self._said(module, in_order, by_name)
        if use == UPDATE_BUFFERS and buffers is not None:  # a module may also set new tensors
            found = {name: place[leaf] for place, leaf, name in places}
            buffers.values = {name: found[name].detach() for name in buffers.values}
        return said

    def call_with_loss(
        self, module: torch.nn.Module, inputs: Any, targets: Any, dtype: torch.dtype | None = None
    ) -> tuple[torch.Tensor, Any]:
        """Return loss and outputs of another module on some rows, which is called like this one."""
        in_order, by_name = self._arguments(inputs, dtype or self.dtype)
        with self.autocast_context():
            outputs = self._said(module, in_order, by_name)
            return self.loss(outputs, self.as_targets(targets, dtype or self.dtype)), outputs

    def _said(self, module: torch.nn.Module, in_order: tuple, by_name: dict[str, Any]) -> Any:
        """Call a module, with autograd if it needs that itself; what it returns is as ever."""
        if not self.differentiates or torch.is_grad_enabled():
            return module(*in_order, **by_name)
        with torch.enable_grad():
            said = module(*in_order, **by_name)
        return map_tensors(torch.Tensor.detach, said)

    def get_replica(self, dtype: np.dtype) -> ModuleReplica:
        """Return this thread's copy of the module that computes gradients at models of a dtype."""
        known: dict[np.dtype, ModuleReplica] = self._local.__dict__.setdefault("learners", {})
        if dtype not in known:
            own = getattr(torch, dtype.name)
            others = {id(part): self._as(part, own) for part in self.buffers.values()}
            trained = []
            for part in self.module.parameters():
                if part.requires_grad:
                    trained.append(part)
                else:
                    frozen = self._as(part.detach(), own)
                    others[id(part)] = torch.nn.Parameter(frozen, requires_grad=False)
            layers = self._new_copy(TRAIN)
            known[dtype] = ModuleReplica(layers, trained, others, own, self.device, self._places)
        return known[dtype]

    def _arguments(self, inputs: Any, dtype: torch.dtype) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the inputs as the module's arguments, in order and by name."""
        if type(inputs) is torch.Tensor:
            return (self._as_input(inputs, dtype),), {}
        inputs = map_tensors(lambda part: self._as_input(part, dtype), inputs)
        if isinstance(inputs, Mapping):
            return (), dict(inputs)
        return tuple(inputs) if type(inputs) in (tuple, list) else (inputs,), {}

    def autocast_context(self) -> AbstractContextManager[Any]:
        """Have operations compute in bfloat16, if they are to."""
        if not self.autocast:
            return nullcontext()
        # Parameters are others at every call: casts of them must not be kept.
        return torch.autocast(self.device.type, torch.bfloat16, cache_enabled=False)

    def with_parameters(self, flat: torch.Tensor, buffers: Buffers | None) -> torch.nn.Module:
        """Return a module of its own with these parameters, and buffers where there are others."""
        module = copy_module(self.module)
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        torch.nn.utils.vector_to_parameters(flat.to(self.dtype), trained)
        for name, value in (buffers.values if buffers else {}).items():
            place, _, leaf = name.rpartition(".")
            given = self.buffers[name].dtype
            module.get_submodule(place)._buffers[leaf] = value.to(given, copy=True)
        return module

    def _as_input(self, part: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Return a tensor as the module takes it."""
        if self.scales_uint8 and part.dtype == torch.uint8:
            return part.to(dtype) / 255
        stays = self.keeps_half_dtypes and part.dtype in HALF_DTYPES
        return self._own(part if stays else _in_dtype(part, dtype), part)

    def _own(self, part: torch.Tensor, given: torch.Tensor) -> torch.Tensor:
        """Return a tensor to which may be written, if that is done: not what was given itself."""
        return part.clone() if self.writes and part is given else part

    def _as(self, tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Return a tensor of the parameters' dtype in that of the model; others stay as they are.

        So a module computes in its own dtype just as it does without asgrad.
        """
        return tensor.to(dtype) if tensor.dtype == self.dtype else tensor

    def layers(self) -> torch.nn.Module:
        """Return this thread's copy of the module that `outputs` calls for gradients."""
        return self._copy_for(TRAIN)[0]

    def _copy_for(self, use: str) -> tuple[torch.nn.Module, list[tuple[dict[str, Any], str, str]]]:
        """Return this thread's copy of the module for a use, and where its tensors belong.

        That is, for each, a dict of a layer, the key there, and the tensor's name, which tied ones
        share.
        """
        if not hasattr(self._local, use):
            made = self._new_copy(use)
            named = chain(made.named_parameters(), made.named_buffers())
            names = {id(part): name for name, part in named}
            places = [
                (place, leaf, names[id(part)])
                for layer in made.modules()
                for place in (layer._parameters, layer._buffers)
                for leaf, part in place.items()
                if part is not None
            ]
            setattr(self._local, use, (made, places))
        found: tuple[torch.nn.Module, list[Any]] = getattr(self._local, use)
        return found

    def _new_copy(self, use: str) -> torch.nn.Module:
        """Return a copy of the layers, which have the module's own parameters and buffers."""
        shared = chain(self.module.parameters(), self.module.buffers())
        made = copy.deepcopy(self.module, {id(part): part for part in shared})
        if use == PREDICT:
            made.eval()
        if use == TRAIN:  # what it would count is thrown away, and stands in the way of vmap
            for part in made.modules():
                if type(part) in _BATCH_NORMS and part.training:
                    part.track_running_stats = False
        for part in made.modules():
            if isinstance(part, torch.nn.Embedding | torch.nn.EmbeddingBag):
                part.sparse = False  # a model's gradient is one vector
            if self.autocast and isinstance(part, torch.nn.TransformerEncoder):
                part.use_nested_tensor = False  # there PyTorch mixes up the dtypes of padded rows
        return made


def _is_cross_entropy(loss: Any) -> bool:
    """Say whether a loss is PyTorch's own cross-entropy, and nothing that is made of it."""
    if type(loss) is torch.nn.CrossEntropyLoss:
        changes = (part for name, part in vars(loss).items() if name.endswith(("hooks", "forward")))
        return loss.reduction == "mean" and not any(changes)
    return loss is torch.nn.functional.cross_entropy


def _check_that_gradients_stay(module: torch.nn.Module) -> None:
    """Refuse parameters with hooks that change their gradients: copies of them have none."""
    for name, part in module.named_parameters():
        if part._backward_hooks or getattr(part, "_post_accumulate_grad_hooks", None):
            raise AsgradError(
                f"TorchProblem: {name} must have no hook of its own, which copies of the module "
                "would lack, got one from register_hook or the like; mask or scale the parameter "
                "in forward(), or by torch.nn.utils.parametrize."
            )


def _names_read(loss: Any, module: torch.nn.Module) -> set[str]:
    """Return the attributes that a loss reads, of whatever, if it has the module or a part of it
    at hand: as its method, or by a name that stands in it."""
    function = getattr(loss, "__func__", loss)
    try:
        names = inspect.getclosurevars(function)
    except (TypeError, ValueError):  # no function, or one that is not whole yet
        return set()
    known = [getattr(loss, "__self__", None), *names.nonlocals.values(), *names.globals.values()]
    if not any(one is part for one in known for part in module.modules()):
        return set()
    return set(function.__code__.co_names)


def copy_module(module: torch.nn.Module, same: Iterable[torch.Tensor] = ()) -> torch.nn.Module:
    """Return a copy that its owner may change in any way, but for tensors that are to be the same.

    Parametrized layers get classes of their own: PyTorch has copies share them, and changes the
    class when somebody takes the parametrization off one of them. What `torch.compile` made is left
    for that of which it was made: every copy would be compiled anew, and threads stand in each
    other's way there.
    """
    known = {id(part): part for part in same}
    for part in module.buffers():
        if part.layout != torch.strided:  # PyTorch does not copy all of them by itself
            known[id(part)] = part.clone()
    for layer in module.modules():  # what hooks compute from parameters, as for pruned layers
        for part in vars(layer).values():
            if isinstance(part, torch.Tensor) and not part.is_leaf:
                known[id(part)] = part.detach().clone()
    made = copy.deepcopy(module, known)
    made = made._modules.get(COMPILED, made) or made
    for part in made.modules():
        for name, layer in part._modules.items():
            if layer is not None:
                part._modules[name] = layer._modules.get(COMPILED, layer)
        if is_parametrized(part):
            shared, left_out = type(part), ("__dict__", "__weakref__")
            own = {name: value for name, value in vars(shared).items() if name not in left_out}
            part.__class__ = type(shared.__name__, shared.__bases__, own)
    return made


def _in_dtype(part: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return real numbers in a dtype, all else as it is."""
    if part.dtype == dtype or not part.is_floating_point():
        return part
    return part.to(dtype)


def as_array(tensor: torch.Tensor) -> np.ndarray:
    """Return a tensor's numbers."""
    found: np.ndarray = tensor.detach().cpu().numpy()
    return found
