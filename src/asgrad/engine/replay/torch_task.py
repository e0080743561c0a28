"""The `ReplayTask` of `torch_steps`: one run at a time, with its evaluations and divergence."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass, field, fields
from typing import Any

import numpy as np
import torch

from asgrad.engine.replay.averaging import POWER
from asgrad.engine.replay.batching import DIVERGENCE_FACTOR, Interrupted, LaneResults, ReplayTask
from asgrad.engine.replay.buffers import count_worker_blocks
from asgrad.engine.replay.preparation import Prepared
from asgrad.engine.replay.result import Status
from asgrad.engine.replay.torch_loop import TorchLoop
from asgrad.engine.replay.torch_support import estimate_torch_bytes
from asgrad.errors import AsgradError
from asgrad.kernels.random import Purpose, stream_key
from asgrad.problems.torch.flat_module import as_array
from asgrad.problems.torch.reproducibility import reproducible_settings
from asgrad.problems.torch.resident_model import ResidentModel, is_out_of_memory


@dataclass
class TorchTask(ReplayTask):
    """A replay by `TorchLoop`. Each of its batches is a single lane."""

    problem: Any
    has_score: bool = field(kw_only=True)
    """Whether evaluations call a user's `Score`, which needs the model as an array."""
    isolates_lanes = True

    def count_bytes(self, n_lanes: int) -> int:
        """Return the main memory of one run."""
        return estimate_torch_bytes(self.problem, self.parts, self.plan, self.dtype, self.average)

    def run_batch(self, seed: int, first: int, stepsizes: np.ndarray) -> LaneResults:
        """Replay the only one of `stepsizes`; `first` is its column in the result."""
        key = stream_key(seed, Purpose.GRADIENT)
        try:
            with (
                reproducible_settings(self.problem.device),
                np.errstate(all="ignore"),
                closing(ResidentModel(self.problem, self.x0, self.dtype)) as model,
            ):
                return self._run(model, key, first, float(stepsizes[0]))
        except Exception as error:
            if not is_out_of_memory(error):
                raise
        # Raised here, so that no traceback keeps the tensors of the run alive.
        raise AsgradError(
            f"replay: the device {self.problem.device} ran out of memory; free some and resume, or "
            "use fewer threads or workers, a smaller batch or evaluation_batch, or no torch_steps."
        )

    def _run(self, model: ResidentModel, key: int, lane: int, stepsize: float) -> LaneResults:
        rows = {step: row for row, step in enumerate(self.plan.evaluated.tolist())}
        n_steps = self.n_steps if self.ends_unevaluated else max(rows)
        loop = TorchLoop(self, model, key, stepsize, n_steps)
        x = _start_average(model.vector) if self.average else model.vector
        metrics, limit, is_bounded = np.full((len(rows), 4, 1), np.nan), np.inf, True
        for step in range(n_steps + 1):
            if self.stop.is_set():
                raise Interrupted
            if step in rows or step == n_steps:
                model.check_writes()
            if step in rows or (rows and step == n_steps):
                values, arrays = self._evaluate(x.to(model.vector.dtype))
                loss, square = values[0, :2, 0]
                size = np.sqrt(square) if self.problem.evaluates_gradient else abs(loss)
                limit = limit if step else DIVERGENCE_FACTOR * max(1.0, size)
                if not (is_bounded := bool(np.isfinite([loss, size]).all() and size <= limit)):
                    break
                if step in rows:
                    metrics[rows[step]] = values[0]
                    if self.probe:
                        self.call_probe(rows[step], np.array([lane]), np.ones((1, 1), bool), arrays)
                del arrays
            if step < n_steps:
                loop.step(step)
                if self.average:
                    weight = (POWER + 1) / (step + 1 + POWER)
                    x.mul_(1 - weight).add_(model.vector, alpha=weight)
                self.report_progress(1 / n_steps)
        self.report_progress(1 - step / max(n_steps, 1))
        del loop
        final = as_array(x.to(model.vector.dtype)).copy()[:, None]
        model.check_drift()
        is_bounded = is_bounded if rows else bool(np.isfinite(final).all())
        status = Status.FINISHED if is_bounded else Status.DIVERGED
        return LaneResults(metrics, final, [status], np.zeros((0, 0, 1)))

    def _evaluate(self, x: torch.Tensor) -> tuple[np.ndarray, list[np.ndarray]]:
        """Return the metrics of `x`, of shape (1, 4, 1), and the arrays for `call_probe`."""
        evaluate = self._evaluation or self.problem._get_replay_evaluation()
        values = np.full((1, 4, 1), np.nan)
        if not (self.probe or self.has_score):
            evaluate(*self.packed, x[:, None], values[0], np.zeros((0, 1)), None, None)
            return values, []
        model = as_array(x).copy()[:, None]
        gradient = np.full_like(model, np.nan)
        evaluate(*self.packed, model, values[0], gradient, None, None)
        return values, [model[None], gradient[None]]


def make_torch_task(task: ReplayTask, prepared: Prepared, has_score: bool) -> TorchTask:
    """Return the form of `task` whose steps are those of `torch.optim`."""
    arguments = {item.name: getattr(task, item.name) for item in fields(task) if item.init}
    has_state = count_worker_blocks(task.problem, task.parts.encoder, task.parts.work) > 0
    arguments["plan"] = prepared.get_plan(has_state, False, False)[0]  # without `with_means`
    return TorchTask(**arguments, has_score=has_score)


def _start_average(x: torch.Tensor) -> torch.Tensor:
    """Return a copy of `x`, in float64 if its device has that type; see `averaging`."""
    try:
        return x.to(torch.float64, copy=True)
    except TypeError:
        return x.clone()
