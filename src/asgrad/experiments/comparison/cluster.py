"""The backends that compute the replays of a comparison: local threads or a Ray cluster.

With Ray, simulation, tuning and saving stay on the driver. Each task is awaited by one of the
threads that would otherwise compute it, so both backends share their scheduling and give the same
results.
"""

from __future__ import annotations

import dataclasses
import pickle
import secrets
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np

from asgrad._runs.compare_folder import ComparisonWriter
from asgrad._runs.stepsize_grid import Key
from asgrad.engine.replay import Interrupted, Result
from asgrad.engine.replay.replay import resolve_threads
from asgrad.errors import AsgradError, check_choice, check_type, describe_error, short_repr, warn
from asgrad.experiments.comparison.executor import ReplayChunk, ReplayPool, replay_chunk
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.problems import Problem
from asgrad.trace import Trace
from asgrad.training.workers.ray.connection import connect, import_ray
from asgrad.training.workers.ray.environment import ActorEnvironment, explain_code_mismatch

_RETRIES = 5  # of a task whose worker process or node died
_POLL_SECONDS = 0.2  # between checks for Ctrl-C
_TASKS_PER_CPU = 2  # a queued task hides the round trip to the driver
_CACHED_PROBLEMS = 4
_problems: dict[str, Problem] = {}
"""In a worker process, the most recently unpickled problems."""


@dataclass(frozen=True)
class ReplayBackend:
    """The place where replays are computed: threads of this process, or Ray tasks.

    Attributes
    ----------
    cores : int
        Number of replays that are computed at the same time.
    slots : int
        Number of replays that are submitted at the same time.
    ray : module or None
        The connected `ray` module; None for threads.
    """

    cores: int
    slots: int
    ray: Any = None

    def make_pool(
        self,
        plan: ComparisonPlan,
        traces: Mapping[Key, Trace],
        writer: ComparisonWriter | None,
        progress: Callable[[float], None] | None,
        force: bool,
    ) -> ReplayPool:
        """Return the pool that replays the `traces` of the comparison `plan` on this backend.

        `writer`, if any, supplies saved results and saves new ones. `progress` and `force` are as
        in `ReplayPool`.
        """
        return ReplayPool(
            plan.problems,
            {recipe.label: recipe for recipe in plan.recipes},
            traces,
            plan.horizon,
            self.cores,
            cached=writer.cached if writer else {},
            on_result=writer.save_piece if writer else None,
            progress=progress,
            force=force,
            remote=_RayReplay(self.ray, plan.problems) if self.ray else None,
        )


def check_backend(caller: str, on: str, address: str | None, threads: int | None) -> None:
    """Validate the arguments `on`, `address` and `threads` of `compare` or `sweep`."""
    resolve_threads(caller, threads)
    if check_choice("value of on", on, ("threads", "ray")) == "ray":
        import_ray()
    if address is not None:
        check_type(caller, "address", address, str, "'HOST:PORT'")
        if on != "ray":
            raise AsgradError(
                f"{caller}: address requires on='ray' (--on ray), got {short_repr(address)} "
                "without it."
            )


@contextmanager
def open_backend(on: str, address: str | None, threads: int | None) -> Iterator[ReplayBackend]:
    """Yield the thread or Ray backend that the validated options of `compare` select.

    With ``on="ray"``, the connection to the cluster is open during the block.
    """
    if on == "threads":
        cores = resolve_threads("compare", threads)
        yield ReplayBackend(cores, cores)
        return
    ray = import_ray()
    with closing(connect(ray, address, threads or 1)):
        cpus = int(ray.cluster_resources().get("CPU", 0))
        if not cpus:
            warn("Ray: the cluster has no CPUs; replays wait until a node with CPUs joins.")
        cores = threads or max(cpus, 1)
        yield ReplayBackend(cores, threads or _TASKS_PER_CPU * cores, ray)


class _RayReplay:
    """A function that computes replays as Ray tasks.

    The problems stay in Ray's object store while this object exists.
    """

    def __init__(self, ray: Any, problems: Mapping[str, Problem]):
        self._ray, self._environment = ray, ActorEnvironment.for_actor(0)
        self._task = _make_task(ray)
        by_id = {id(problem): problem for problem in problems.values()}
        stored = {
            key: (secrets.token_hex(8), ray.put(self._pickle("problem", problem)))
            for key, problem in by_id.items()
        }
        self._problems = {name: stored[id(problem)] for name, problem in problems.items()}

    def _pickle(self, what: str, value: object) -> np.ndarray:
        """Serialize `value`. Ray itself would make its arrays read-only, which kernels reject."""
        try:
            return np.frombuffer(self._ray.cloudpickle.dumps(value), np.uint8)
        except Exception as error:  # from pickle or __getstate__
            raise AsgradError(
                f"Ray: the {what} cannot be sent to workers in other processes: "
                f"{describe_error(error).rstrip('.')}. Make it picklable, or use on='threads'."
            ) from error

    def __call__(self, scenario: str, chunk: ReplayChunk, stop: threading.Event) -> Result:
        """Replay `chunk` on Ray with the problem of `scenario`; abort once `stop` is set."""
        ray, payload = self._ray, self._pickle("recipe", chunk)
        task = self._task.remote(self._environment, *self._problems[scenario], payload)
        while not stop.is_set():
            try:
                result: Result = pickle.loads(ray.get(task, timeout=_POLL_SECONDS))
            except ray.exceptions.GetTimeoutError:
                continue
            except ray.exceptions.RayError as error:
                raise _explain(ray, chunk, error) from error
            return result
        with suppress(Exception):  # Ctrl-C may have ended a local Ray as well
            ray.cancel(task, force=True)
        raise Interrupted


@cache
def _make_task(ray: Any) -> Any:
    """Return `_replay_task` as a remote function. Exceptions are not retried; lost workers are."""
    return ray.remote(num_cpus=1, max_retries=_RETRIES)(_replay_task)


def _replay_task(
    environment: ActorEnvironment, key: str, problem: np.ndarray, payload: np.ndarray
) -> bytes:
    """In a Ray worker, run the pickled replay `payload` on a pickled problem; pickle the result.

    The unpickled problem is cached under `key`.
    """
    environment.check_version()
    if key not in _problems:
        if len(_problems) >= _CACHED_PROBLEMS:
            del _problems[next(iter(_problems))]
        _problems[key] = pickle.loads(problem.data)
    chunk: ReplayChunk = pickle.loads(payload.data)
    trace = dataclasses.replace(chunk.trace, recipe=chunk.recipe)  # traces are pickled without it
    return pickle.dumps(replay_chunk(chunk._replace(trace=trace), _problems[key]))


def _explain(ray: Any, chunk: ReplayChunk, error: Exception) -> AsgradError:
    """Return a one-line error that explains why the Ray task of a replay failed."""
    cause = getattr(error, "cause", None)
    if reason := explain_code_mismatch(error):
        return AsgradError(f"Ray: {reason}")
    if isinstance(cause, AsgradError):
        return cause
    reason = f"{describe_error(error).rstrip('.')}."
    if isinstance(error, ray.exceptions.WorkerCrashedError):
        reason = f"its worker died {_RETRIES + 1} times. Check the memory of the nodes."
    return AsgradError(f"Ray: a replay of {chunk.recipe.label} failed: {reason}")
