"""Training on real or virtual workers, with evaluation, checkpoints and a recorded trace.

`settings.py` validates the arguments of `train`, `resume.py` loads the checkpoint, and `run.py`
opens the runtime that `supervisor.py` drives. On the command line, `from_config.py` builds the
arguments from a configuration, and `stored_run.py` saves, loads and verifies the run.
"""

from asgrad._compat.names import deprecated_names
from asgrad.training.checkpoint import Checkpoints, CheckpointWarning
from asgrad.training.early_stop import EarlyStop
from asgrad.training.result import TrainingResult
from asgrad.training.stopping import StopReason
from asgrad.training.train import train

__all__ = ["CheckpointWarning", "Checkpoints", "EarlyStop", "StopReason", "TrainingResult", "train"]


__getattr__ = deprecated_names(__name__)
