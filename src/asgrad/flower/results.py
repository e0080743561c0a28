"""What a run on a federation came to, and what it leaves in its folder."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._utils.files import write_arrays
from asgrad.errors import AsgradError, ArgumentTypeError, describe_error, short_repr
from asgrad.flower.messages import to_flower_array
from asgrad.flower.session import LOG
from asgrad.problems.remote import LAST, Remote, is_negative_variance
from asgrad.report import write_page_if_available
from asgrad.training import TrainingResult
from asgrad.training.workers.base import Job, Session

Evaluate = Callable[[int, Any], Any]
"""Takes a step and its model, an ArrayRecord; returns metrics or None."""
_TRACE = "trace"
_ENDS = {
    "loss": ("loss",),
    "accuracy": ("accuracy", "acc"),
    "test_loss": ("test_loss", "test-loss"),
}
_TRAINED, _ON_CLIENTS, _ON_SERVER = "clients", "evaluations-of-clients", "evaluations"


@dataclass(frozen=True, eq=False)
class FlowerRun:
    """What a run on a federation came to; the first four as in the result of Flower's strategies.

    Attributes
    ----------
    arrays : ArrayRecord
        The last model.
    train_metrics_clientapp : dict of int to MetricRecord
        What clients said of their training, by job: the row in `run.trace.jobs`.
    evaluate_metrics_clientapp : dict of int to MetricRecord
        What clients said on average, by step, if they were asked to evaluate.
    evaluate_metrics_serverapp : dict of int to MetricRecord
        What `evaluate_fn` said, by step.
    run : Training
        Trace, model, evaluations and failures.
    """

    arrays: Any
    train_metrics_clientapp: dict[int, Any]
    evaluate_metrics_clientapp: dict[int, Any]
    evaluate_metrics_serverapp: dict[int, Any]
    run: TrainingResult

    def __repr__(self) -> str:
        """What it is, in one line."""
        return f"<FlowerRun: {self.run!r}>"


class MetricsLog:
    """Metrics by row or step, each on disk as soon as it is noted: nobody can ask for it again.

    Parameters
    ----------
    path : Path, optional
        A line for each; where two have the same number the later one counts.
    resume : bool
        What stands there is kept.
    """

    def __init__(self, path: Path | None, resume: bool):
        self.records: dict[int, dict[str, Any]] = {}
        self._path = path
        if path and resume and path.exists():
            for line in path.read_text("utf-8").splitlines():
                with suppress(ValueError):  # the last one, cut off with its process
                    number, metrics = json.loads(line)
                    self.records[number] = metrics
        elif path:
            path.unlink(missing_ok=True)

    def append(self, number: int, metrics: Mapping[str, Any]) -> None:
        """Keep what was said of a job or a step."""
        self.records[number] = dict(metrics)
        if self._path:
            with _told(), self._path.open("a", encoding="utf-8") as file:
                # A line break comes first, so that one which was cut off spoils no other.
                file.write(f"\n{json.dumps([number, self.records[number]])}")


class FlowerRecorder:
    """Notes what is said in a run, beside what `train` keeps, and writes the rest in the end.

    Parameters
    ----------
    folder : Path, optional
    resume : bool
        The run that stands there goes on.
    """

    def __init__(self, folder: Path | None, resume: bool):
        self._folder, self._resume = folder, resume
        self._notes = {name: MetricsLog(None, resume) for name in (_TRAINED, _ON_CLIENTS, _ON_SERVER)}
        self._session: Any = None

    @property
    def has_started(self) -> bool:
        """Whether nodes are there, so that the run can begin."""
        return self._session is not None

    def evaluation(
        self, on_server: Evaluate | None, on_clients: Evaluate | None
    ) -> Callable[[int, dict[str, np.ndarray]], dict[str, float]] | None:
        """Return a function of Flower's apps as a `Remote` takes it; note all its metrics.

        Clients are not asked about the model at the start, as by Flower's strategies.
        """
        if on_server is None and on_clients is None:
            return None

        def evaluate(step: int, arrays: dict[str, np.ndarray]) -> dict[str, float]:
            model, measures = _record_of(arrays), dict[str, float]()
            for name, ask in ((_ON_SERVER, on_server), (_ON_CLIENTS, on_clients)):
                if ask is None or (name == _ON_CLIENTS and step <= 0):
                    continue
                if (found := ask(step, model)) is not None:
                    record = _metrics_of(found)
                    self._notes[name].append(step, record)
                    LOG.info("step %d: %s", step, dict(record))
                    measures = _measures_in(record) | measures
            return measures

        return evaluate

    def on_open(self, problem: Remote, session: Session) -> None:
        """Take the run's session, which hears what clients say; write down how the run begins."""
        self._session, place = session, self._folder
        if place:
            session.rescue = partial(self._write, problem)
            if not self._resume:
                problem.write_start(place)
        for name in self._notes:
            self._notes[name] = MetricsLog(place and place / f"{name}.jsonl", self._resume)

    def on_arrival(self, job: Job) -> None:
        """Note what a client has said of a job."""
        self._notes[_TRAINED].append(job.row, self._session.metrics.pop(job.row))

    def _write(self, problem: Remote, run: TrainingResult) -> None:
        """Write trace, last model and page, if there is a folder."""
        if self._folder:
            with _told():
                run.trace.save(self._folder / _TRACE)
                write_arrays(self._folder / LAST, problem.arrays(run.model))
                write_page_if_available(run, self._folder)

    def result(self, problem: Remote, run: TrainingResult) -> FlowerRun:
        """Return what the run came to, and write it."""
        arrays = problem.arrays(run.model)
        for name in [name for name in arrays if is_negative_variance(name, arrays[name])][:1]:
            LOG.warning(
                "%s fell below 0: until all clients have said how many examples they have, a round "
                "is no mean; take more rounds, or let them say so when they are greeted", name,
            )  # fmt: skip
        self._write(problem, run)
        # What a process had done after its last checkpoint did not happen: others have the numbers.
        arrived = np.flatnonzero(run.trace.jobs.delivered)
        return FlowerRun(
            _record_of(arrays),
            _records(self._notes[_TRAINED], arrived),
            _records(self._notes[_ON_CLIENTS], run.steps),
            _records(self._notes[_ON_SERVER], run.steps),
            run,
        )


def _metrics_of(found: Any) -> Any:
    """Return what `evaluate_fn` has found as Flower has it."""
    from flwr.app import MetricRecord

    try:
        return MetricRecord({**found})
    except (TypeError, ValueError) as error:
        raise ArgumentTypeError(
            "Flower: evaluate_fn must return None or a MetricRecord, for instance "
            f"MetricRecord({{'loss': 0.5}}), got {short_repr(found)}."
        ) from error


def _records(notes: MetricsLog, numbers: np.ndarray) -> dict[int, Any]:
    """Return what was said of these jobs or steps, as Flower has it."""
    from flwr.app import MetricRecord

    return {n: MetricRecord(notes.records[n]) for n in numbers.tolist() if n in notes.records}


def _measures_in(record: Any) -> dict[str, float]:
    """Return loss, accuracy and test loss, which may have longer names; a list is none."""
    measures, numbers = {}, [name for name in record if not isinstance(record[name], list)]
    for measure, ends in _ENDS.items():
        names = [name for name in numbers if name.endswith(ends)]
        if names:  # a test loss is the loss only where there is no other
            name = min(names, key=lambda name: (name.endswith(_ENDS["test_loss"]), len(name)))
            measures[measure] = float(record[name])
    return measures


@contextmanager
def _told() -> Iterator[None]:
    """Go on where something cannot be written, and say so: the run itself is returned."""
    try:
        yield
    except (OSError, AsgradError) as error:
        LOG.warning("the run could not be written: %s", describe_error(error))


def to_numpy_arrays(record: Any) -> dict[str, np.ndarray]:
    """Return the arrays of a model that Flower's apps hold."""
    try:
        return {name: array.numpy() for name, array in record.items()}
    except (AttributeError, TypeError) as error:
        raise ArgumentTypeError(
            "Flower: initial_arrays must be an ArrayRecord, for instance "
            f"ArrayRecord(model.state_dict()), got {short_repr(record)}."
        ) from error


def _record_of(arrays: dict[str, np.ndarray]) -> Any:
    """Return a model as Flower's apps take it."""
    from flwr.app import ArrayRecord

    return ArrayRecord({name: to_flower_array(array) for name, array in arrays.items()})
