"""How the scheduler learns what a module does, without becoming a part of it; needs `torch`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import torch


class Hook:
    """Calls a function; of a module that is copied or saved it calls nothing."""

    def __init__(self, function: Callable[..., None] | None = None):
        self._function = function

    def __call__(self, *told: Any) -> None:
        """Call it."""
        if self._function:
            self._function(*told)

    def __reduce__(self) -> tuple[Any, ...]:
        """Return one without a function."""
        return Hook, ()


class Watched(dict[str, Any]):
    """A module's parameters, which tell when one is read by name; a copy tells nothing."""

    def __init__(self, parameters: dict[str, Any], tell: Callable[[Any], None]):
        super().__init__(parameters)
        self._tell = tell

    def __getitem__(self, name: str) -> Any:
        """Return a parameter."""
        found = super().__getitem__(name)
        self._tell(found)
        return found

    def __reduce__(self) -> tuple[Any, ...]:
        """Return a plain one."""
        return dict, (), None, None, iter(self.items())


class _Mark:
    """What lives as long as a node of a graph does."""


class Graphs:
    """The graphs of forward passes in training that may yet be gone through backwards."""

    def __init__(self) -> None:
        self._marks = WeakSet[_Mark]()

    @property
    def any_waits(self) -> bool:
        """Whether somebody keeps one: it needs the parameters as they were used."""
        return bool(self._marks)

    def note(self, module: torch.nn.Module, inputs: Any, outputs: Any) -> None:
        """Mark the graph of what a module has returned."""
        for each in outputs if isinstance(outputs, (tuple, list)) else [outputs]:
            if module.training and isinstance(each, torch.Tensor) and each.grad_fn is not None:
                self._marks.add(each.grad_fn.metadata.setdefault("asgrad", _Mark()))

    def forget(self) -> None:
        """Let none count any more: the backward pass has come."""
        self._marks.clear()
