"""Asynchronous training inside a Flower ServerApp."""

from asgrad.flower.results import FlowerRun
from asgrad.flower.strategy import Flower

__all__ = ["Flower", "FlowerRun"]
