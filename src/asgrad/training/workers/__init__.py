"""Who computes in a live run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._utils.lazy import imported_on_use

if TYPE_CHECKING:
    from asgrad.flower import SuperNodes
    from asgrad.training.workers.ray import Ray
    from asgrad.training.workers.threads import Threads
    from asgrad.training.workers.virtual import Virtual

__all__ = ["Ray", "SuperNodes", "Threads", "Virtual"]

# A worker in a process of its own needs none of them.
__getattr__ = imported_on_use(
    __name__, {"Ray": "ray", "SuperNodes": "flower", "Threads": "threads", "Virtual": "virtual"}
)
