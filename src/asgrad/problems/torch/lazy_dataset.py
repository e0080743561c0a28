"""Data sets that every process opens for itself; needs the extra `torch`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from torch.utils.data import IterableDataset

from asgrad.errors import AsgradError, describe_error


class LazyDataset:
    """The map-style data set that a function returns. Another process is sent the function."""

    def __init__(self, factory: Callable[[], Any]):
        self._factory = factory

    @cached_property
    def data(self) -> Any:
        """What the function returns, which is called once in a process."""
        try:
            return self._factory()
        except Exception as error:
            raise AsgradError(
                "TorchProblem: a function that is given for data must return a data set when it is "
                f"called without arguments, got {describe_error(error)}"
            ) from error

    def __len__(self) -> int:
        """Return how many items there are."""
        return len(self.data)

    def __getitem__(self, index: int) -> Any:
        """Return one of them."""
        return self.data[index]

    def __getstate__(self) -> dict[str, Any]:
        """Return the function alone."""
        return {"_factory": self._factory}


def resolve_factories(data: Any) -> Any:
    """Return data, or a list of them, with data sets in the place of functions that make them.

    Tensors stay what they are, of which every worker is sent its rows; a stream opens its own.
    """
    if isinstance(data, list) and data and all(map(_is_factory, data)):
        return [resolve_factories(one) for one in data]
    if not _is_factory(data):
        return data
    made = LazyDataset(data)
    is_map_style = hasattr(made.data, "__getitem__") and not hasattr(made.data, "__array__")
    is_other = isinstance(made.data, tuple | Mapping | IterableDataset)
    return made if is_map_style and not is_other else made.data


def _is_factory(data: Any) -> bool:
    """Say whether something is a function or a class, and no data set."""
    return isinstance(data, type) or (callable(data) and not hasattr(data, "__getitem__"))
