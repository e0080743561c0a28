"""A worker's PyTorch module, and the copy of the server's model from which its job started."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from asgrad.encoders import wire_formats
from asgrad.errors import ArgumentTypeError, AsgradError, short_repr
from asgrad.serving.messages import Architecture, Arrays, Assignment, InitialModel

_CHUNK = 1 << 22  # values per transfer, which bounds the size of temporaries


class Replica:
    """Moves the trainable parameters and buffers of a module to and from flat CPU arrays.

    Parameters
    ----------
    module : torch.nn.Module
        The user's model, on any device.

    Attributes
    ----------
    x : numpy.ndarray of shape (dim,)
        The last model received from the server, bit for bit.
    """

    def __init__(self, module: Any):
        if not isinstance(module, torch.nn.Module):
            raise ArgumentTypeError(
                f"join: model must be a torch.nn.Module, got {short_repr(module)}."
            )
        self.module = module = getattr(module, "_orig_mod", module)  # names without torch.compile
        self._parameters = {n: p for n, p in module.named_parameters() if p.requires_grad}
        _check_parameters(dict(module.named_parameters()), self._parameters)
        is_double = any(p.dtype == torch.float64 for p in self._parameters.values())
        self._dtype = "float64" if is_double else "float32"
        self._state_dict_keys = module.state_dict(keep_vars=True).keys()
        self._sent_buffers = self._read_buffers()
        self._changed_buffer_names: set[str] = set()
        self.x = np.empty(sum(p.numel() for p in self._parameters.values()), self._dtype)
        self._y_sent: np.ndarray | None = None

    def describe(self) -> Architecture:
        """Return the shapes, dtype and frozen-weight checksum that all workers must share."""
        frozen = 0
        for parameter in self.module.parameters():
            if not parameter.requires_grad:
                for chunk in parameter.detach().reshape(-1).split(_CHUNK):
                    frozen = zlib.crc32(chunk.contiguous().view(torch.uint8).cpu().numpy(), frozen)
        trainable = {name: tuple(p.shape) for name, p in self._parameters.items()}
        buffers = {name: array.shape for name, array in self._sent_buffers.items()}
        return Architecture(trainable, buffers, frozen, self._dtype)

    def make_initial_model(self) -> InitialModel:
        """Copy the module's parameters to the flat array `x`, and return them for the server."""
        for y, x in self._iter_chunks(self.x):
            x.copy_(y)
        return InitialModel(self.x, self._read_buffers(), *self._describe_files())

    def load(self, assignment: Assignment, wire_format: str, keep_progress: bool = False) -> None:
        """Load the server's model from `assignment` into the flat copy `x` and into the module.

        `wire_format` is the format of compressed model differences. With `keep_progress`, the
        module also keeps the change in its parameters since `mark_sent` was called.
        """
        if assignment.model is not None:
            self.x[:] = assignment.model
        for payload in assignment.differences:
            wire_formats.add_decoded(wire_format, payload, self.x)
        if keep_progress and self._y_sent is not None:
            for y, x, sent in self._iter_chunks(self.x, self._y_sent):
                y.copy_(sent.neg_().add_(y.cpu()).add_(x))
        else:
            self.restore()
        buffers = dict(self.module.named_buffers())
        for name, array in assignment.buffers.items():
            buffers[name].detach().copy_(torch.from_numpy(array.copy()))
            self._sent_buffers[name] = array.copy()

    def restore(self) -> None:
        """Reset the module's parameters to `x`, the last model received from the server."""
        for y, x in self._iter_chunks(self.x):
            y.copy_(x)

    def mark_sent(self) -> None:
        """Copy the parameters when an update is sent, to measure later progress against them."""
        if self._y_sent is None:
            self._y_sent = np.empty_like(self.x)
        for y, sent in self._iter_chunks(self._y_sent):
            sent.copy_(y)

    def add_pseudo_gradient(self, out: np.ndarray) -> None:
        """Add the pseudo-gradient x − y, the server's model minus the module's, to the array `out`.

        x is first rounded to each parameter's dtype. Otherwise a half-precision worker would undo
        the small updates that it cannot represent yet.
        """
        for name, parameter in self.module.named_parameters():
            if parameter.requires_grad and name not in self._parameters:
                raise AsgradError(
                    f"join: {name!r} became trainable after joining, so it would not be shared. "
                    "Set requires_grad=True before join, and give it a learning rate of 0 at first."
                )
        for y, x, total in self._iter_chunks(self.x, out):
            total.add_(x.to(y.dtype).to(x.dtype) - y.cpu().to(x.dtype))

    def read_changed_buffers(self) -> Arrays:
        """Return the float buffers that have ever changed, omitting constants such as masks."""
        current = self._read_buffers()
        for name, array in current.items():
            if array.dtype.kind == "f" and not np.array_equal(array, self._sent_buffers[name]):
                self._changed_buffer_names.add(name)
        return {name: current[name] for name in self._changed_buffer_names}

    def _iter_chunks(self, *flats: np.ndarray) -> Iterator[tuple[Any, ...]]:
        """Yield chunks of the parameters, each with views of the same chunk of the flat arrays."""
        begin = 0
        for parameter in self._parameters.values():
            y, end = torch.atleast_1d(parameter.detach()), begin + parameter.numel()
            views = [y, *(torch.from_numpy(flat[begin:end]).view(y.shape) for flat in flats)]
            rows = max(1, _CHUNK * len(y) // max(y.numel(), 1))
            yield from zip(*(view.split(rows) for view in views), strict=True)
            begin = end

    def _read_buffers(self) -> Arrays:
        """Return copies of the buffers in the state dict, with half precision as float32."""
        arrays = {}
        for name, buffer in self.module.named_buffers():
            if name in self._state_dict_keys and not buffer.is_complex():
                values = buffer.detach().cpu()
                is_narrow = values.is_floating_point() and values.element_size() < 4
                arrays[name] = (values.float() if is_narrow else values).numpy().copy()
        return arrays

    def _describe_files(self) -> tuple[dict[str, dict[str, str]], dict[str, str]]:
        """Return the tensor names for each safetensors file, and the Hugging Face config files."""
        buffers = {n: b for n, b in self.module.named_buffers() if n in self._sent_buffers}
        names = {id(tensor): name for name, tensor in {**self._parameters, **buffers}.items()}

        def by_key(state: Mapping[str, Any]) -> dict[str, str]:  # tied weights have several keys
            return {key: names[id(value)] for key, value in state.items() if id(value) in names}

        module, state = self.module, self.module.state_dict(keep_vars=True)
        exports, files = {"model.safetensors": by_key(state)}, {}
        # With frozen weights missing, from_pretrained would silently reinitialize them.
        is_whole = len(by_key(state)) == len(state)
        if hasattr(module, "active_peft_config"):
            from peft import get_peft_model_state_dict

            adapter = get_peft_model_state_dict(module, state, save_embedding_layers=False)
            exports["adapter_model.safetensors"] = by_key(adapter)
            settings = module.active_peft_config.to_dict()
            files["adapter_config.json"] = json.dumps(settings, indent=2, default=sorted)
        elif is_whole and hasattr(getattr(module, "config", None), "to_json_string"):
            files["config.json"] = module.config.to_json_string()
        return exports, files


def _check_parameters(parameters: Mapping[str, Any], trainable: Mapping[str, Any]) -> None:
    """Raise unless there is something to train and every parameter holds plain real numbers."""
    for name, parameter in parameters.items():
        if torch.nn.parameter.is_lazy(parameter) or parameter.is_meta:
            raise AsgradError(
                f"join: {name!r} is not initialized; run one forward pass before joining."
            )
        if name in trainable and (parameter.is_complex() or hasattr(parameter, "to_local")):
            raise AsgradError(
                f"join: {name!r} must be a real tensor on one device, got a complex or sharded one."
            )
    if not any(parameter.numel() for parameter in trainable.values()):
        raise AsgradError("join: model must have a parameter with requires_grad=True, got none.")
