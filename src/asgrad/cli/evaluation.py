"""The option --evaluate of `asgrad serve` and `asgrad launch`, and the output of evaluations."""

from __future__ import annotations

import math
import sys
import traceback
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from asgrad._base.plugins import execute_file
from asgrad.errors import AsgradError, describe_error, short_repr

if TYPE_CHECKING:
    import numpy as np

    from asgrad.problems.remote_model import Evaluate

METRICS = ("loss", "test_loss", "accuracy")


def load_evaluate(spec: str) -> Evaluate:
    """Return the function that FILE.py:FUNCTION names; FILE.py alone names `evaluate`."""
    from asgrad.training.workers.ray.environment import temporary_environment

    path, colon, name = spec.rpartition(":")
    if not (colon and name.isidentifier()):
        path, name = spec, "evaluate"
    try:
        # With this address `join` fails at once, instead of waiting for the server that loads it.
        with temporary_environment({"RAY_ADDRESS": "local"}):
            function = getattr(execute_file(path), name, None)
    except AsgradError as error:
        if str(error.__cause__).startswith("join:"):
            raise AsgradError(
                f"--evaluate: {path} calls ag.join when it is imported; put the training under "
                '`if __name__ == "__main__":`.'
            ) from None
        raise AsgradError(f"--evaluate: {error}") from error
    if not callable(function):
        raise AsgradError(
            f"--evaluate: {path} must define a function {name}(step, arrays), got "
            f"{short_repr(function)}; name another one with {path}:FUNCTION."
        )

    def evaluate(step: int, arrays: dict[str, np.ndarray]) -> object:
        try:
            return function(step, arrays)
        except (Exception, SystemExit) as error:
            frames = traceback.extract_tb(error.__traceback__)
            where = [f", line {frame.lineno}" for frame in frames if frame.filename == path]
            raise AsgradError(
                f"--evaluate: {name}(step, arrays) in {path}{''.join(where[-1:])} failed at step "
                f"{step}: {describe_error(error).rstrip('.')}."
            ) from error

    return evaluate


def log_evaluation(step: int, time: float, **metrics: float) -> None:
    """Print an evaluation on stderr, as an `on_evaluation` callback."""
    with suppress(OSError):  # a closed stderr must not stop the run
        sys.stderr.write(f"asgrad: evaluation at step {step}, {time:.0f} s: {describe(metrics)}\n")


def describe(metrics: Mapping[str, float]) -> str:
    """List the metrics that an evaluation has reported."""
    reported = (name for name in METRICS if not math.isnan(metrics[name]))
    return ", ".join(f"{name.replace('_', ' ')} {metrics[name]:.4g}" for name in reported) or "none"
