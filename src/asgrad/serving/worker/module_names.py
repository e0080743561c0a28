"""The names under which a module's tensors are shared and saved."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch.nn.parallel import DataParallel, DistributedDataParallel

type Tensors = dict[str, torch.Tensor]

_WRAPPED = "_orig_mod", "_checkpoint_wrapped_module"  # torch.compile, activation checkpointing


class ModuleNames:
    """Names a module's tensors as if neither it nor its submodules were wrapped.

    Parameters
    ----------
    model : torch.nn.Module
        The user's model.

    Attributes
    ----------
    module : torch.nn.Module
        The model without its outer wrappers.
    """

    def __init__(self, model: torch.nn.Module):
        self._model = model
        self._outer_path: list[str] = []
        while child := "module" if _is_parallel(model) else _find_compiled(model):
            self._outer_path.append(child)
            model = getattr(model, child)
        self.module = model
        self._parallel = {path for path, child in model.named_modules() if _is_parallel(child)}
        self._names: dict[str, str] = {}

    def iter_namings(self) -> Iterator[dict[str, str]]:
        """Yield the keys of `module` by the names that a file may have: plain, or with wrappers."""
        keys = list(self.module.state_dict())
        yield {self.get_name(key): key for key in keys}
        for start in range(len(self._outer_path) + 1):
            yield {".".join([*self._outer_path[start:], key]): key for key in keys}

    def find_wrapped_paths(self) -> dict[str, str]:
        """Return the state dict's path of each submodule whose name omits a wrapper.

        The paths start inside an outermost `torch.compile` and DDP, which keys never included.
        """
        start = int(bool(_find_compiled(self._model)))
        model = getattr(self._model, "_orig_mod", self._model)
        if isinstance(model, DistributedDataParallel):
            start += 1 + bool(_find_compiled(model.module))
        prefix = "".join(f"{child}." for child in self._outer_path[start:])
        paths = {
            self.get_name(key).rpartition(".")[0]: (prefix + key).rpartition(".")[0]
            for key in self.module.state_dict(keep_vars=True)
        }
        return {name: path for name, path in paths.items() if name != path}

    def get_name(self, path: str) -> str:
        """Return the name of the tensor that has the attribute path `path` in `module`."""
        if path not in self._names:
            parts = path.split(".")
            self._names[path] = ".".join(
                part
                for depth, part in enumerate(parts)
                if part not in _WRAPPED
                and not (part == "module" and ".".join(parts[:depth]) in self._parallel)
            )
        return self._names[path]

    def find_path(self, name: str) -> str:
        """Return the attribute path for `name`, or "" if no submodule could hold that tensor."""
        leaf = name.rpartition(".")[2]
        paths = (f"{owner}.{leaf}".lstrip(".") for owner, _ in self.module.named_modules())
        matching = [path for path in paths if self.get_name(path) == name]
        return max(matching, key=len, default="")  # a shorter one belongs to a wrapper

    def get_parameters(self) -> Tensors:
        """Return the parameters by name."""
        return {self.get_name(path): p for path, p in self.module.named_parameters()}

    def get_buffers(self) -> Tensors:
        """Return the buffers by name."""
        return {self.get_name(path): buffer for path, buffer in self.module.named_buffers()}

    def get_state_dict(self) -> Tensors:
        """Return the entries of the state dict by name."""
        state = self.module.state_dict(keep_vars=True)
        return {self.get_name(key): value for key, value in state.items()}


def _is_parallel(module: torch.nn.Module) -> bool:
    """Return True for a data-parallel wrapper that holds nothing but the wrapped module."""
    is_wrapper = isinstance(module, DataParallel | DistributedDataParallel)
    return is_wrapper and [*module._modules, *module._parameters, *module._buffers] == ["module"]


def _find_compiled(module: torch.nn.Module) -> str:
    return "_orig_mod" if "_orig_mod" in module._modules else ""
