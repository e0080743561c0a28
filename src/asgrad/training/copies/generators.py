"""Undoing the draws that the check of copies takes from the user's own random generators."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np

from asgrad.training.copies.pickling import Sender


@contextmanager
def keeping_generators(values: Iterable[object]) -> Iterator[None]:
    """Restore the generators that `values` hold, or that their code reads, on exit."""
    import cloudpickle

    torch = sys.modules.get("torch")

    def keep(item: Any) -> None:
        if isinstance(item, np.random.BitGenerator):
            stack.callback(setattr, item, "state", item.state)
        elif isinstance(item, np.random.Generator):
            keep(item.bit_generator)
        elif isinstance(item, np.random.RandomState):
            stack.callback(item.set_state, item.get_state(legacy=False))
        elif isinstance(item, random.Random) and not isinstance(item, random.SystemRandom):
            stack.callback(item.setstate, item.getstate())
        elif torch and isinstance(item, torch.Generator):
            stack.callback(item.set_state, item.get_state())

    with ExitStack() as stack:
        Sender(cloudpickle, []).visit(values, keep)
        yield
