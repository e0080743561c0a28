"""Elastic scheduling: data-parallel SGD that need not wait for every layer's update."""
# ruff: noqa: F401, F403

from typing import TYPE_CHECKING

from asgrad.training.elastic import __all__, __dir__, __getattr__

if TYPE_CHECKING:
    from asgrad.training.elastic import *
