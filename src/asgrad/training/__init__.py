"""A method over real workers, recorded as a trace."""

from asgrad.training.checkpoint import Checkpoints, CheckpointWarning
from asgrad.training.early_stop import EarlyStop
from asgrad.training.stopping import Ending
from asgrad.training.train import Training, train

__all__ = ["CheckpointWarning", "Checkpoints", "EarlyStop", "Ending", "Training", "train"]
