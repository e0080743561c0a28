"""The Ray worker backend. Ray itself is imported only when a run starts."""

from asgrad.training.workers.ray.options import Ray

__all__ = ["Ray"]
