"""What a trace says to compute, and computing it."""

from asgrad.engine.replay.batching import Interrupted
from asgrad.engine.replay.prepared import Prepared, prepare
from asgrad.engine.replay.replay import replay
from asgrad.engine.replay.result import Result, Status

__all__ = ["Interrupted", "Prepared", "Result", "Status", "prepare", "replay"]
