"""Asynchronous training inside a Flower ServerApp."""
# ruff: noqa: F401, F403

from typing import TYPE_CHECKING

from asgrad.serving.flower import __all__, __dir__, __getattr__

if TYPE_CHECKING:
    from asgrad.serving.flower import *
