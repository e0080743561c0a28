"""The result of a Flower run and the files in its run folder."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from asgrad._base.files import write_arrays
from asgrad._display.page.training import write_training_page
from asgrad._runs.folder import TRACE_FOLDER
from asgrad._runs.metrics_log import MetricsLog
from asgrad.errors import ArgumentTypeError, AsgradError, describe_error, short_repr
from asgrad.problems.remote_model import FINAL_ARRAYS_FILE, Remote
from asgrad.serving.flower.messages import to_array_record
from asgrad.serving.flower.run_folder import FLOWER
from asgrad.serving.flower.session import LOG
from asgrad.training import TrainingResult
from asgrad.training.workers.base import Job, Session

if TYPE_CHECKING:
    from flwr.app import ArrayRecord, MetricRecord

Evaluate = Callable[[int, "ArrayRecord"], Mapping[str, Any] | None]
"""Takes a step and the model as an ArrayRecord. Returns metrics or None."""
_METRIC_SUFFIXES = {"loss": ("loss",), "accuracy": ("accuracy", "acc"), "test_loss": ("test_loss",)}
_TOP_K = re.compile(r"(top|_at|@)_?(?!1(?!\d))\d")
_NEUTRAL_PREFIX = re.compile(
    r"((e?val|valid|validation|evaluation|test|central(i[sz]ed)?|global|server|mean|avg|top_?1)_?)*"
)
"""Prefixes that say where a metric was measured, as opposed to naming a different metric."""
_TRAINED, _ON_CLIENTS, _ON_SERVER = "clients", "evaluations-of-clients", "evaluations"


@dataclass(frozen=True, eq=False)
class FlowerRun:
    """The result of `Flower.start`. The first four attributes match Flower's strategy results.

    Attributes
    ----------
    arrays : ArrayRecord
        The final model.
    train_metrics_clientapp : dict of int to MetricRecord
        Training metrics reported by clients, keyed by the job's row in `run.trace.jobs`.
    evaluate_metrics_clientapp : dict of int to MetricRecord
        Weighted mean of the clients' evaluation metrics by step, if client evaluation is enabled.
    evaluate_metrics_serverapp : dict of int to MetricRecord
        Results of `evaluate_fn` by step.
    run : TrainingResult
        The trace, model, evaluations and failures.
    """

    arrays: ArrayRecord
    train_metrics_clientapp: dict[int, MetricRecord]
    evaluate_metrics_clientapp: dict[int, MetricRecord]
    evaluate_metrics_serverapp: dict[int, MetricRecord]
    run: TrainingResult

    def __repr__(self) -> str:
        """Return a one-line summary."""
        return f"<FlowerRun: {self.run!r}>"


class FlowerRecorder:
    """Records the metrics of a Flower run, and writes the remaining files when it ends.

    Parameters
    ----------
    folder : Path or None
        The run folder. With None, nothing is written.
    resume : bool
        Whether the run in that folder is resumed.
    """

    def __init__(self, folder: Path | None, resume: bool):
        self._folder = folder
        self._resume = resume
        names = _TRAINED, _ON_CLIENTS, _ON_SERVER
        self._logs = {name: MetricsLog(None, resume) for name in names}
        self._session: Any = None

    @property
    def has_started(self) -> bool:
        """True once nodes have connected and the session is open."""
        return self._session is not None

    def make_evaluation(
        self, on_server: Evaluate | None, on_clients: Evaluate | None
    ) -> Callable[[int, dict[str, np.ndarray]], dict[str, float]] | None:
        """Return an evaluation function for `Remote` that also records all metrics.

        It calls `on_server` and `on_clients`, and is None if both are None. As in Flower's
        strategies, clients do not evaluate the initial model.
        """
        if on_server is None and on_clients is None:
            return None

        def evaluate(step: int, arrays: dict[str, np.ndarray]) -> dict[str, float]:
            model, measures = to_array_record(arrays), dict[str, float]()
            for name, function in ((_ON_SERVER, on_server), (_ON_CLIENTS, on_clients)):
                if function is None or (name == _ON_CLIENTS and step <= 0):
                    continue
                if (result := function(step, model)) is not None:
                    record = _to_metric_record(result)
                    with _log_write_errors():
                        self._logs[name].append(step, record)
                    LOG.info("step %d: %s", step, dict(record))
                    measures = _extract_standard_metrics(record) | measures
            return measures

        return evaluate

    def on_open(self, problem: Remote, session: Session) -> None:
        """Keep `session` for its client metrics, and write the initial model and manifest."""
        self._session = session
        folder = self._folder
        if folder:
            session.rescue = partial(self._write, problem)
            if not self._resume:
                problem.write_start(folder)
                FLOWER.create(folder)
        for name in self._logs:
            self._logs[name] = MetricsLog(folder and folder / f"{name}.jsonl", self._resume)

    def on_arrival(self, job: Job) -> None:
        """Record the training metrics of `job`."""
        with _log_write_errors():
            self._logs[_TRAINED].append(job.row, self._session.metrics.pop(job.row))

    def _write(self, problem: Remote, run: TrainingResult) -> None:
        """Write the trace, final model and report, if there is a run folder."""
        if self._folder:
            with _log_write_errors():
                run.trace.save(self._folder / TRACE_FOLDER)
                write_arrays(self._folder / FINAL_ARRAYS_FILE, problem.arrays(run.model))
                write_training_page(run, self._folder)

    def result(self, problem: Remote, run: TrainingResult) -> FlowerRun:
        """Write the outputs of `run` on `problem` and return its result."""
        arrays = problem.arrays(run.model)
        self._write(problem, run)
        self._session.check_variances(run.model)
        # Ignore metrics logged after the checkpoint that was resumed: those jobs were rolled back.
        arrived = np.flatnonzero(run.trace.jobs.delivered)
        return FlowerRun(
            to_array_record(arrays),
            _select_records(self._logs[_TRAINED], arrived),
            _select_records(self._logs[_ON_CLIENTS], run.steps),
            _select_records(self._logs[_ON_SERVER], run.steps),
            run,
        )


def _to_metric_record(result: Mapping[str, Any]) -> MetricRecord:
    """Convert the result of `evaluate_fn` to a MetricRecord."""
    from flwr.app import MetricRecord

    try:
        return MetricRecord({**result})
    except (TypeError, ValueError) as error:
        raise ArgumentTypeError(
            "Flower: evaluate_fn must return None or a MetricRecord, for instance "
            f"MetricRecord({{'loss': 0.5}}), got {short_repr(result)}."
        ) from error


def _select_records(log: MetricsLog, indices: np.ndarray) -> dict[int, MetricRecord]:
    """Return the logged metrics of the given jobs or steps as MetricRecords."""
    from flwr.app import MetricRecord

    return {n: MetricRecord(log.records[n]) for n in indices.tolist() if n in log.records}


def _extract_standard_metrics(record: MetricRecord) -> dict[str, float]:
    """Pick the loss, accuracy and test loss from a MetricRecord, by the suffixes of its names.

    The exact name is preferred, then one such as "val_acc", then any other, such as "train_acc".
    A top-k metric with k > 1 is never used, and a test loss is the loss only if there is no other.
    """
    scalars = {
        re.sub(r"[-/. ]", "_", name.lower()): value
        for name, value in record.items()
        if not isinstance(value, list)
    }
    measures = {}
    for measure, suffixes in _METRIC_SUFFIXES.items():
        ranked = [
            (name.endswith("test_loss"), not _NEUTRAL_PREFIX.fullmatch(prefix), len(prefix), name)
            for name in scalars
            for suffix in suffixes
            if (prefix := name.removesuffix(suffix)) != name and not _TOP_K.search(prefix)
        ]
        if ranked:
            measures[measure] = float(scalars[min(ranked)[-1]])
    return measures


@contextmanager
def _log_write_errors() -> Iterator[None]:
    """Log write errors instead of raising them, so that the result is still returned."""
    try:
        yield
    except (OSError, AsgradError) as error:
        LOG.warning("the run could not be written: %s", describe_error(error))


def to_numpy_arrays(record: ArrayRecord) -> dict[str, np.ndarray]:
    """Return the contents of `record`, an ArrayRecord, as NumPy arrays by name."""
    try:
        return {name: array.numpy() for name, array in record.items()}
    except (AttributeError, TypeError) as error:
        raise ArgumentTypeError(
            "Flower: initial_arrays must be an ArrayRecord, for instance "
            f"ArrayRecord(model.state_dict()), got {short_repr(record)}."
        ) from error
