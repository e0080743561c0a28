"""Replays of a comparison as tasks on a Ray cluster."""

from __future__ import annotations

import dataclasses
import pickle
import secrets
import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np

from asgrad.engine.replay import Interrupted, Result
from asgrad.errors import AsgradError, describe_error
from asgrad.experiments.comparison.executor import ReplayChunk, draw_problem, replay_chunk
from asgrad.problems import Problem
from asgrad.training.workers.ray.environment import ActorEnvironment, explain_code_mismatch

_RETRIES = 5  # of a task whose worker process or node died
_POLL_SECONDS = 0.2  # between checks for Ctrl-C
_CACHED_PROBLEMS = 4
_problems: dict[str, Problem] = {}
"""In a worker process, the most recently unpickled problems."""


class RayReplay:
    """A function that computes replays as Ray tasks.

    The problems stay in Ray's object store while this object exists.
    """

    def __init__(self, ray: Any, problems: Mapping[str, Problem]):
        self._ray, self._environment = ray, ActorEnvironment.for_actor(0)
        self._tasks = {
            name: _make_task(ray, _count_gpus(ray, problem)) for name, problem in problems.items()
        }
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

    def __call__(self, chunk: ReplayChunk, stop: threading.Event) -> Result:
        """Replay `chunk` on Ray with its scenario's problem; abort once `stop` is set."""
        ray, payload = self._ray, self._pickle("recipe", chunk)
        scenario = chunk.key.scenario
        task = self._tasks[scenario].remote(self._environment, *self._problems[scenario], payload)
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


def _count_gpus(ray: Any, problem: Problem) -> int:
    """Return the GPUs that a replay reserves. Without a reservation, all would share the first."""
    if not getattr(problem, "_takes_any_gpu", False):
        return 0
    nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
    return int(any(node.get("GPU", 0) >= 1 and node.get("CPU", 0) >= 1 for node in nodes))


@cache
def _make_task(ray: Any, n_gpus: int) -> Any:
    """Return `_replay_task` as a remote function. Exceptions are not retried; lost workers are."""
    # Ray gives each GPU task a new process. Keep that: CUDA reads its visible devices only once.
    return ray.remote(num_cpus=1, num_gpus=n_gpus, max_retries=_RETRIES)(_replay_task)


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
    drawn = draw_problem(_problems[key], chunk.problem_seed, chunk.validation)
    trace = dataclasses.replace(chunk.trace, recipe=chunk.recipe)  # traces are pickled without it
    return pickle.dumps(replay_chunk(chunk._replace(trace=trace), drawn))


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
