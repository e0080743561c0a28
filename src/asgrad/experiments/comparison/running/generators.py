"""Undoing the draws that the check of copies takes from the user's own random generators."""

from __future__ import annotations

import io
import random
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.training.workers.ray.module_values import list_values
from asgrad.training.workers.ray.user_modules import list_user_modules


@contextmanager
def keeping_generators(plan: ComparisonPlan) -> Iterator[None]:
    """Restore the generators that `plan` holds, or the user's modules to which it refers, on exit.

    Pickle the copies inside the block. They then draw other numbers than the sample, and fail.
    """
    import cloudpickle

    torch, modules = sys.modules.get("torch"), list_user_modules()
    values: list[object] = [*plan.problems.values(), *plan.times.values(), *plan.recipes]
    unseen = set(modules)

    class Search(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, item: Any) -> str | None:
            if isinstance(item, ModuleType | type | FunctionType):
                name = item.__name__ if isinstance(item, ModuleType) else item.__module__
                if name in unseen:
                    unseen.remove(name)
                    values.extend(list_values(name, modules).values())
            if isinstance(item, np.random.Generator):
                item = item.bit_generator
            if isinstance(item, np.random.BitGenerator):
                stack.callback(setattr, item, "state", item.state)
            elif isinstance(item, np.random.RandomState):
                stack.callback(item.set_state, item.get_state(legacy=False))
            elif isinstance(item, random.Random):
                stack.callback(item.setstate, item.getstate())
            elif torch and isinstance(item, torch.Generator):
                stack.callback(item.set_state, item.get_state())
            elif not isinstance(item, np.ndarray | (torch.Tensor if torch else np.ndarray)):
                return None
            return ""

    with ExitStack() as stack:
        search = Search(io.BytesIO())
        for value in values:
            with suppress(Exception):  # reported when the value is sent
                search.dump(value)
        yield
