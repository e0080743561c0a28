"""Training on real or virtual workers, with evaluation, checkpoints and a recorded trace."""

from asgrad._compat.names import deprecated_names
from asgrad.training.checkpoint import Checkpoints, CheckpointWarning
from asgrad.training.early_stop import EarlyStop
from asgrad.training.result import TrainingResult
from asgrad.training.stopping import StopReason
from asgrad.training.train import train

__all__ = ["CheckpointWarning", "Checkpoints", "EarlyStop", "StopReason", "TrainingResult", "train"]


__getattr__ = deprecated_names(__name__)
