"""The `+server` that the times of real workers imply.

Without it, the server's steps would be free, and a canceled job would stop at once.
"""

from __future__ import annotations

from asgrad.kernels import is_builtin
from asgrad.methods import MindFlayer, MSync
from asgrad.methods.gossip import Gossip
from asgrad.methods.hogwild import MemoryMethod
from asgrad.methods.recipes import Recipe
from asgrad.times import AnyTimes, FromRun, ServerTime
from asgrad.times.measured import SERVER_STEP
from asgrad.trace import Trace


def find_server(times: AnyTimes) -> ServerTime | None:
    """Return the server of the real run that gave `times`; None if they state one, or have none."""
    model, *conditions = times.components
    run = getattr(model, "times", model)  # a sweep may repeat it
    if not isinstance(run, FromRun) or any(isinstance(part, ServerTime) for part in conditions):
        return None
    header = Trace.load(run._folder()).header
    if SERVER_STEP in header.constants:
        interrupts = bool(header.constants.get("server_interrupts"))
        return ServerTime(header.constants[SERVER_STEP], interrupts)
    return ServerTime() if header.times.startswith("measured:") else None


def is_affected(recipe: Recipe, server: ServerTime) -> bool:
    """Return True if `recipe` has a server whose steps take time, or that may cancel jobs."""
    method = recipe.method
    cancels = isinstance(method, MSync | MindFlayer) or getattr(method, "stop_stale", False)
    matters = server.step or cancels or not is_builtin(type(method))
    return bool(matters) and not isinstance(method, Gossip | MemoryMethod)
