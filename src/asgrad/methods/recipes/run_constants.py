"""Constants of a run that recipe parts may depend on: τ_C, n and L."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from asgrad.errors import AsgradError


class RunConstants(dict[str, float]):
    """A dictionary of run constants, each computed on first access and then cached.

    A training run stores the constants that it used in its trace header. A replay starts from
    those, so it matches the run even if, for example, the concurrency changed later.

    Parameters
    ----------
    known : mapping
        Constants that are already known. Other keys are ignored.
    concurrency : callable
        Returns the maximum concurrency τ_C.
    n_workers : callable
        Returns the number of workers n.
    smoothness : callable
        Returns the smoothness constant L, which may be expensive to compute.
    """

    def __init__(
        self,
        known: Mapping[str, Any],
        *,
        concurrency: Callable[[], float],
        n_workers: Callable[[], float],
        smoothness: Callable[[], float],
    ):
        self._getters = {
            "concurrency": concurrency,
            "n_workers": n_workers,
            "smoothness": smoothness,
        }
        super().__init__({name: known[name] for name in self._getters if name in known})

    def __missing__(self, name: str) -> float:
        """Compute and cache the run constant `name`, such as "smoothness", on its first access."""
        if name not in self._getters:
            raise AsgradError(
                f"parameters: the available run constants are {', '.join(self._getters)}, got "
                f"{name!r}."
            )
        self[name] = number = float(self._getters[name]())
        return number
