"""A live run that is stored, and the proof that its trace gives back its model."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._runs.config import KEYWORDS, TrainConfig
from asgrad._runs.folder import (
    METRICS,
    RunFolder,
    RunKind,
    check_config,
    lock_folder,
    quoted,
    remove_unfinished,
    unfinished_path,
)
from asgrad._runs.theory_inputs import ProblemDifficulty, TheoryInputs
from asgrad._runs.train_folder import (
    CHECKPOINTS,
    KIND,
    LOGS,
    MODEL,
    TRACE,
    TRAINING,
    folder_guard,
    is_training,
    open_training,
    read_metadata,
    reject_unfinished_training,
)
from asgrad._utils.files import (
    FALLBACK_FOLDER,
    copy_folder,
    new_folder,
    read_arrays,
    read_table,
    write_arrays,
    write_table,
    write_with_fallback,
)
from asgrad._utils.registry import command_prefix
from asgrad.engine.replay.replay import replayed_models
from asgrad.errors import AsgradError
from asgrad.memory import SharedMemory
from asgrad.methods import LocalSGD, Pure
from asgrad.problems import Problem
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.recipes import Recipe, parse_recipe
from asgrad.stepsizes.base import usable_smoothness
from asgrad.times import parse_times
from asgrad.times.measured import measured_times
from asgrad.trace import Trace
from asgrad.training import Checkpoints, TrainingResult, train
from asgrad.training.checkpoint import digest, list_checkpoints, load_checkpoint, load_metadata
from asgrad.training.evaluation import OnEvaluation
from asgrad.training.tensorboard import tensorboard_callback
from asgrad.training.workers import Ray, Threads, Virtual
from asgrad.training.workers.base import Job, Workers

_OF_RAY = ("address", "cpus", "gpus", "resources", "strategy", "patience", "start_deadline")
_OF_REAL = ("slowdown", "deadline", "least_deadline", "first_deadline")
_KNOWN_ON = {
    **dict.fromkeys(_OF_REAL, ("threads", "ray")),
    **dict.fromkeys(_OF_RAY, ("ray",)),
    **dict.fromkeys(("scheme", "measure_every", "evenly"), ("memory",)),
    "restarts": ("threads", "ray", "virtual"),
    "sleep": ("threads",),
    "times": ("virtual",),
}
"""Of the keys that not all workers know, which do."""
_WRITTEN = (f"{TRACE}/header.json", METRICS)  # which no replay proves


@dataclass(frozen=True, eq=False)
class StoredTraining:
    """A live run, read from its folder.

    Attributes
    ----------
    folder : Path
    config : TrainConfig
    trace : Trace
    model : numpy.ndarray
        float of shape (dim,).
    stepsize : float
    facts : dict
        What run.json holds: status, stepsize, failures, n_refused, ...
    metrics : dict of str to numpy.ndarray
        The evaluations: step, time, loss, gradient_norm, accuracy, test_loss.
    """

    folder: Path
    config: TrainConfig
    trace: Trace
    model: np.ndarray
    stepsize: float
    metadata: dict[str, Any]
    metrics: dict[str, np.ndarray]

    def __repr__(self) -> str:
        """What it is, in one line."""
        return f"<StoredTraining in {self.folder}: stepsize {self.stepsize:g}; {self.trace!r}>"

    @classmethod
    def load(cls, path: str | Path) -> StoredTraining:
        """Read a run.

        Raises
        ------
        AsgradError
            If there is none at `path`, it was not finished, or it is damaged.
        """
        folder = Path(path)
        if not is_training(folder):
            reject_unfinished_training(folder)
            raise AsgradError(f"no training run of asgrad at {folder}.")
        facts = read_metadata(folder)
        model = read_arrays(folder / MODEL).get("model")
        if model is None or model.ndim != 1:
            raise AsgradError(f"run {folder} is damaged: {MODEL} holds no model.")
        metrics = read_table(folder / METRICS)
        config = TrainConfig.read(check_config(folder, "train"), {})
        trace = Trace.load(folder / TRACE)
        return cls(folder, config, trace, model, facts["stepsize"], facts, metrics)

    def verify(self, problem: Problem) -> list[int]:
        """Recompute the run from its trace and compare the bits of its models.

        Returns
        -------
        list of int
            The steps whose models were compared: those of all checkpoints, also of those that newer
            ones have replaced, and the last.

        Raises
        ------
        AsgradError
            If the problem is another one, or a bit differs.
        """
        known = fingerprint(problem)
        if text := difference(self.metadata["problem"], known):
            raise AsgradError(
                f"verify: {self.folder} is of a run with {text}; it is verified with its own "
                "problem only."
            )
        for name, found in self.metadata["written"].items():
            if _file_digest(self.folder / name) != found:
                raise AsgradError(f"verify: {self.folder / name} is not what the run wrote.")
        noted = [(self.trace.n_steps, digest(self.model)), *self.metadata["digests"].items()]
        for path in list_checkpoints(self.folder / CHECKPOINTS):
            state, head = load_checkpoint(path)
            noted.append((head["step"], digest(state["models"][-1])))
            noted += head["facts"]["digests"].items()
        of_step: dict[int, set[str]] = {}
        for step, found in noted:
            of_step.setdefault(int(step), set()).add(found)
        steps = sorted(of_step)
        dtype = requested_dtype(self.config)
        again = replayed_models(self.trace, problem, self.stepsize, steps, dtype=dtype)
        for step, model in zip(steps, again, strict=True):
            if {digest(model)} != of_step[step]:
                why = "was the run made on another processor, or with other data or versions?"
                if type(problem).parts is Problem.parts and "gradients" not in known:
                    why = "its gradients change when asked for again: draw random numbers from rng."
                raise AsgradError(
                    f"verify: the model at step {step} differs from the replay, the first of the "
                    f"{len(steps)} compared; {why}"
                )
        return steps


def _digests(checkpoints: Path) -> dict[str, str]:
    """Return the digests of the models of all checkpoints, as the newest whole one has them."""
    for path in reversed(list_checkpoints(checkpoints)):
        with suppress(AsgradError):
            return load_metadata(path)["facts"]["digests"]
    return {}


def _file_digest(path: Path) -> str:
    """Return the SHA-256 of a file, "" if there is none."""
    return hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else ""


def requested_dtype(config: TrainConfig) -> str | None:
    """Return the dtype that is asked for; None: the problem's own."""
    return None if config.dtype == "auto" else config.dtype


def run_training(
    config: TrainConfig,
    problem: Problem,
    *,
    resume: bool = False,
    on_step: Callable[[int, float], None] | None = None,
    on_arrival: Callable[[Job], None] | None = None,
    on_evaluation: OnEvaluation | None = None,
) -> TrainingResult:
    """Run what the configuration says, with checkpoints in its unfinished folder."""
    stepsize = config.stepsize
    if stepsize is None:
        stepsize = 0.25 / usable_smoothness("train", problem.smoothness, "--stepsize")
    config = config.model_copy(update={"stepsize": stepsize})
    workers = make_workers(config)
    has_server = not isinstance(workers, SharedMemory)  # which calls at every step
    callbacks: Any = {"on_step": on_step, "on_arrival": on_arrival} if has_server else {}
    looked_at = None if has_server else on_step
    with (
        _way_on(config),
        open_training(config, resume) as folder,
        tensorboard_callback(
            folder / LOGS, folder_guard(folder, config, on_evaluation, looked_at)
        ) as tell,
    ):
        checkpoints = Checkpoints(
            folder / CHECKPOINTS, seconds=config.checkpoint_seconds, steps=config.checkpoint_steps
        )
        return train(
            problem,
            config.method,
            stepsize,
            workers=workers,
            steps=config.steps,
            until_time=config.until_time,
            target=config.target,
            seed=config.seed,
            dtype=requested_dtype(config),
            evaluate_every=config.evaluate_every or None,
            max_nonfinite=config.max_refused,
            on_evaluation=tell,
            checkpoints=checkpoints,
            resume=resume and bool(list_checkpoints(checkpoints.folder)),
            **callbacks,
        )


@contextmanager
def _way_on(config: TrainConfig) -> Iterator[None]:
    """Let what breaks off a run that is kept say with which command it goes on."""
    try:
        yield
    except (AsgradError, KeyboardInterrupt) as error:
        if hasattr(error, "__notes__"):  # by `train`, if it had begun
            again = f"{command_prefix()} train --resume {quoted(config.out)}"
            error.args = (f"{error} What was done is kept; go on with: {again}".lstrip(),)
        raise


def profile(
    config: TrainConfig, problem: Problem, seconds: float, **callbacks: Any
) -> TrainingResult:
    """Run the workers that the configuration asks for, only to see how long they take.

    Raises
    ------
    AsgradError
        If one delivers nothing, or their times are known without measuring.
    """
    if config.on in ("virtual", "memory"):
        why = "whose times are given" if config.on == "virtual" else "who write to the model"
        raise AsgradError(
            f"profile: it measures workers on threads or ray, got on = {config.on!r}, {why}; leave "
            "it out."
        )
    recipe = parse_recipe("profile", config.method)
    # A method that says itself how large jobs are has them as large as they may be.
    asked = recipe.method
    method = LocalSGD(asked.n, least=asked.n) if isinstance(asked, LocalSGD) else Pure()
    run = train(
        problem,
        Recipe(method, work=recipe.work, encoder=recipe.encoder),  # all that workers have to do
        1e-9,  # the model hardly moves
        workers=make_workers(config),
        until_time=seconds,
        dtype=requested_dtype(config),
        seed=config.seed,
        evaluate_every=None,
        **callbacks,
    )
    silent = [worker for worker, took in enumerate(measured_times(run.trace)) if took.size == 0]
    if silent:
        why = run.failures[0] if run.failures else "it needs more time: --seconds"
        raise AsgradError(
            f"profile: worker {silent[0]} delivered nothing in {run.trace.header.end_time:.3g} s: "
            f"{why}."
        )
    return run


def make_workers(config: TrainConfig) -> Workers | SharedMemory:
    """Return the workers that the configuration asks for."""
    for key, on in _KNOWN_ON.items():
        said = getattr(config, key)
        if config.on not in on and said != TrainConfig.model_fields[key].default:
            raise AsgradError(
                f"{key}: is for workers on {' or '.join(on)} only, got {said!r}; leave it out, or "
                f"choose those: --on {on[0]}."
            )
    if config.on == "memory":
        scheme = config.scheme or "leashed"
        return SharedMemory(
            scheme=scheme, measure_every=config.measure_every, balanced=config.evenly
        )
    if config.on == "virtual":
        return Virtual(parse_times("train", config.times or "linear"), restarts=config.restarts)
    shared = {KEYWORDS.get(key, key): getattr(config, key) for key in (*_OF_REAL, "restarts")}
    if config.on == "ray":
        return Ray(**{KEYWORDS.get(key, key): getattr(config, key) for key in _OF_RAY}, **shared)
    sleep = parse_times("sleep", config.sleep) if config.sleep else None
    return Threads(sleep=sleep, **shared)


def save_training(
    training: TrainingResult, config: TrainConfig, problem: Problem | None = None
) -> Path:
    """Write the finished run; it takes the place of its unfinished folder. Return where it is.

    Where it cannot be written, on a full disk for instance, it is saved among the temporary files
    of the system, and its unfinished folder stays. With the `problem` it also says what theory must
    know of it.

    Raises
    ------
    AsgradError
        If neither can be written.
    """
    beside = unfinished_path(config.out)
    grounds = None
    if problem is not None:
        speeds = [took.mean() if took.size else np.inf for took in measured_times(training.trace)]
        n_rounds = -(-training.trace.n_gradients // problem.n_workers)
        demands = ProblemDifficulty.of(problem, n_rounds)
        grounds = TheoryInputs.of(demands, np.array(speeds), training.trace).to_dict()
    with lock_folder(beside):
        path = write_with_fallback(
            lambda place: _written(training, config, place, beside, grounds),
            Path(config.out),
            "run",
        )
        if path.parent.name != FALLBACK_FOLDER:
            remove_unfinished(beside, path, TRAINING.parts)
    return path


def _written(
    training: TrainingResult, config: TrainConfig, path: Path, beside: Path, grounds: dict | None
) -> Path:
    """Write a finished run to `path`, or beside it; return where it is."""
    with new_folder(path, TRAINING, overwrite=True, elsewhere=True) as folder:
        training.trace.save(folder / TRACE)
        write_table(
            folder / METRICS,
            {
                "step": training.steps,
                "time": training.times,
                "loss": training.loss,
                "gradient_norm": training.gradient_norm,
                "accuracy": training.accuracy,
                "test_loss": training.test_loss,
                **{f"own.{name}": column for name, column in training.metrics.items()},
            },
        )
        write_arrays(folder / MODEL, {"model": training.model})
        for name in (CHECKPOINTS, LOGS):
            if (beside / name).is_dir():
                copy_folder(beside / name, folder / name)
        facts = {
            "kind": KIND,
            "status": str(training.status),
            "stepsize": training.stepsize,
            "failures": training.failures,
            "n_refused": training.n_refused,
            "problem": training.settings["problem"],
            "digests": _digests(beside / CHECKPOINTS),
            "written": {name: _file_digest(folder / name) for name in _WRITTEN},
            "grounds": grounds,
        }
        settings = {**config.model_dump(), "stepsize": training.stepsize}
        RunFolder.create(folder.folder, RunKind.TRAINING, settings, facts)
    return folder.path
