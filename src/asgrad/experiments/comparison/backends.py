"""The backends that compute the replays of a comparison: local threads or a Ray cluster.

With Ray, simulation, tuning and saving stay on the driver. Each task is awaited by one of the
threads that would otherwise compute it, so both backends share their scheduling and give the same
results.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

from asgrad._runs.compare_folder import ComparisonWriter
from asgrad._runs.stepsize_grid import Key
from asgrad.engine.replay.replay import resolve_threads
from asgrad.errors import AsgradError, check_choice, check_type, short_repr, warn
from asgrad.experiments.comparison.executor import ReplayPool
from asgrad.experiments.comparison.plan import ComparisonPlan
from asgrad.trace import Trace

_TASKS_PER_CPU = 2  # a queued task hides the round trip to the driver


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
        remote = None
        if self.ray:  # imported here, because it loads the whole training package
            from asgrad.experiments.comparison.ray_replay import RayReplay

            remote = RayReplay(self.ray, plan.problems)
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
            remote=remote,
        )


def check_backend(caller: str, on: str, address: str | None, threads: int | None) -> None:
    """Validate the arguments `on`, `address` and `threads` of `compare` or `sweep`."""
    resolve_threads(caller, threads)
    if check_choice("value of on", on, ("threads", "ray")) == "ray":
        from asgrad.training.workers.ray.connection import import_ray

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
    from asgrad.training.workers.ray.connection import connect, import_ray

    ray = import_ray()
    with closing(connect(ray, address, threads or 1)):
        cpus = int(ray.cluster_resources().get("CPU", 0))
        if not cpus:
            warn("Ray: the cluster has no CPUs; replays wait until a node with CPUs joins.")
        cores = threads or max(cpus, 1)
        yield ReplayBackend(cores, threads or _TASKS_PER_CPU * cores, ray)
