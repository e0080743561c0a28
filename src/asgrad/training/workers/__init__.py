"""Worker backends of `train`: virtual time, threads and Ray."""

from __future__ import annotations

from typing import TYPE_CHECKING

from asgrad._base.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad.training.workers.ray import Ray
    from asgrad.training.workers.threads import Threads
    from asgrad.training.workers.virtual import Virtual

__all__ = ["Ray", "Threads", "Virtual"]

# Imported lazily, because a remote worker process needs none of the backends.
__getattr__ = lazy_exports(__name__, {"Ray": ".ray", "Threads": ".threads", "Virtual": ".virtual"})
