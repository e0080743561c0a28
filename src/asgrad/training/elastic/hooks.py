"""Hooks through which asgrad observes a module without being copied or saved with it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any
from weakref import WeakSet, ref

import torch
from torch.utils.hooks import RemovableHandle


class Hook:
    """Callback wrapper that becomes a no-op when its module is deep-copied or pickled."""

    def __init__(self, function: Callable[..., None] | None = None):
        self._function = function

    def __call__(self, *args: Any) -> None:
        """Call the wrapped function, if there is one."""
        if self._function:
            self._function(*args)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a hook without a function."""
        return Hook, ()


class HiddenHook:
    """Keeps the hook of `handle` out of deep copies and pickles of its module, until `remove`.

    The module keeps its own hook dicts, because the user's handles refer to them.
    """

    def __init__(self, handle: RemovableHandle):
        self._handle = handle
        tables = [reference() for reference in (handle.hooks_dict_ref, *handle.extra_dict_ref)]
        self._tables = [table for table in tables if isinstance(table, OrderedDict)]
        for table in self._tables:
            vars(table).setdefault("__reduce_ex__", _TableReducer(table)).hidden.add(handle.id)

    def remove(self) -> None:
        """Remove the hook."""
        self._handle.remove()
        while self._tables:
            attributes = vars(self._tables.pop())
            hidden = attributes["__reduce_ex__"].hidden
            hidden.remove(self._handle.id)
            if not hidden:
                del attributes["__reduce_ex__"]


class _TableReducer:
    """The `__reduce_ex__` of one dict of hooks, which omits the `hidden` keys."""

    def __init__(self, table: OrderedDict[int, Any]):
        self._table = ref(table)
        self.hidden: set[int] = set()

    def __call__(self, protocol: int) -> tuple[Any, ...]:
        items = [item for item in (self._table() or {}).items() if item[0] not in self.hidden]
        return OrderedDict, (), None, None, iter(items)


class ObservedParameters(dict[str, Any]):
    """Parameter dict of a module that calls a function whenever a parameter is read by name."""

    def __init__(self, parameters: dict[str, Any], on_read: Callable[[Any], None]):
        super().__init__(parameters)
        self._on_read = on_read

    def __getitem__(self, name: str) -> Any:
        """Return a parameter and report the read."""
        parameter = super().__getitem__(name)
        self._on_read(parameter)
        return parameter

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle and copy as a plain dict."""
        return dict, (), None, None, iter(self.items())


class _GraphMarker:
    """Marker stored in an autograd node, so that it lives exactly as long as the node."""


class GraphTracker:
    """Tracker of the autograd graphs of training passes that still await a backward pass."""

    def __init__(self) -> None:
        self._markers = WeakSet[_GraphMarker]()

    @property
    def any_alive(self) -> bool:
        """Whether a tracked graph is alive; its backward pass needs the parameters unchanged."""
        return bool(self._markers)

    def track_outputs(self, module: torch.nn.Module, inputs: Any, outputs: Any) -> None:
        """Track the autograd graphs of a module's outputs (a forward hook)."""
        for output in outputs if isinstance(outputs, (tuple, list)) else [outputs]:
            if module.training and isinstance(output, torch.Tensor) and output.grad_fn is not None:
                self._markers.add(output.grad_fn.metadata.setdefault("asgrad", _GraphMarker()))

    def clear(self) -> None:
        """Stop tracking all autograd graphs; called when the backward pass starts."""
        self._markers.clear()
