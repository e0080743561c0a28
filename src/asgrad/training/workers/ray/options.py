"""Workers that are actors of a Ray cluster, or of a Ray that is started on this machine."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from asgrad._compat.members import has_deprecated_members
from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad.errors import AsgradError, ArgumentTypeError, check_choice, check_positive, short_repr
from asgrad.problems.base import CompiledProblem
from asgrad.recipes.validation import check_pack_roundtrip
from asgrad.training.workers.base import (
    FailurePolicy,
    WorkerHealth,
    RunContext,
    Workers,
    check_slowdown,
    warm_up,
)
from asgrad.training.workers.ray.connection import connect, import_ray
from asgrad.training.workers.ray.session import RaySession


@has_deprecated_members
@accepts_deprecated_keywords
@dataclass(frozen=True)
class Ray(Workers):
    """Workers that are actors of Ray, one call in flight each.

    Arrivals are taken in the order in which they reach the server; where several wait for it, the
    jobs that they lead to all read the model after the last of them. A model version above 100 kB
    (1 MB in a Ray that is started here) is put into Ray's object store once, for all jobs that read
    it, and freed with the last of them; a smaller one travels with the call. A worker on this
    machine writes gradients above 100 kB where the server reads them. A job lasts from the call to
    its result's arrival.

    A job that is called off before it is sent is not computed; one that an actor is at is, to its
    end, and what comes of it is thrown away.

    An actor that dies is started anew, up to `restarts` times in a row; until it is there, and
    while the cluster has no room for it, its worker is away. Nodes may come and go during a run.

    Parameters
    ----------
    n_workers : int, optional
        If given, must be the problem's.
    address : str, optional
        Of a running cluster, "auto" for the one of this machine; by default, unless Ray is
        connected already, a Ray of its own is started here and stopped in the end.
    cpus, gpus : float >= 0 or a sequence of them, one a worker
        What each actor asks for.
    resources : mapping, or a sequence of them, one a worker, optional
        Custom resources, by which Ray chooses the node, for instance {"a100": 1}.
    strategy : "DEFAULT" or "SPREAD"
        Ray's scheduling strategy.
    slowdown : sequence of float >= 1, optional
        Each worker's factor, to stage unequal machines.
    timeout_factor, min_timeout, first_deadline, restarts
        As for `Threads`; a worker that hangs is killed and started anew.
    start_deadline : float > 0
        Seconds that an actor may take from the start of its process to the end of its first
        gradient, data and compilation included; past them it is killed and started anew. While the
        cluster has no room for it, it waits as long as others work.
    wait_timeout : float > 0
        Seconds to wait for workers at the start; those that come later join then. If none is ready
        by then, those whose process runs are waited for as `start_deadline` says. A run in which
        nobody works any more waits as long for one that has left, or for room for one.
        Without a server: how long the driver may compute again what a lost machine had.
    """

    n_workers: int | None = None
    address: str | None = None
    cpus: float | Sequence[float] = 1.0
    gpus: float | Sequence[float] = 0.0
    resources: Mapping[str, float] | Sequence[Mapping[str, float]] | None = None
    strategy: str = "DEFAULT"
    slowdown: Sequence[float] | None = None
    timeout_factor: float = 50.0
    min_timeout: float = 10.0
    first_deadline: float = 3600.0
    restarts: int = 3
    wait_timeout: float = 60.0
    start_deadline: float = 300.0

    def __post_init__(self) -> None:
        FailurePolicy.of(self)
        check_positive("Ray", "wait_timeout", self.wait_timeout)
        check_positive("Ray", "start_deadline", self.start_deadline)
        check_choice("strategy", self.strategy, ("DEFAULT", "SPREAD"))

    def open(self, context: RunContext) -> RaySession:
        """Start the actors and wait until they are ready."""
        n, limits = context.problem.n_workers, FailurePolicy.of(self)
        limits.check_workers(n)
        slowdown = check_slowdown("Ray", self.slowdown, n)
        options = [self.actor_options(worker, n) for worker in range(n)]
        ray = import_ray()
        if isinstance(context.problem, CompiledProblem):
            warm_up(context)  # what is compiled here the workers of this machine need only load
        encoder, dim = context.encoder, context.problem.dim
        if encoder and encoder.sends_codes:  # what reads them is compiled before the clock starts
            check_pack_roundtrip(encoder, dim, context.dtype)
        connection = connect(ray, self.address, sum(each["num_cpus"] for each in options))
        session = RaySession(connection, context, self.wait_timeout, self.start_deadline)
        try:
            session.start(options, slowdown, [WorkerHealth(limits) for _ in range(n)])
        except BaseException:
            session.close()
            raise
        return session

    def actor_options(self, worker: int, n: int) -> dict[str, Any]:
        """Return Ray's options of a worker's actors; Ray itself is to repeat nothing."""
        return {
            "num_cpus": _of(self.cpus, "cpus", worker, n),
            "num_gpus": _of(self.gpus, "gpus", worker, n),
            "resources": _of(self.resources or {}, "resources", worker, n),
            "scheduling_strategy": self.strategy,
            "max_restarts": 0,
            "max_task_retries": 0,
        }


def _of(value: Any, name: str, worker: int, n: int) -> Any:
    """Return a worker's own value."""
    if isinstance(value, Sequence) and not isinstance(value, str):
        if len(value) != n:
            raise AsgradError(
                f"Ray: {name} must hold one value for each of the {n} workers, got {len(value)}."
            )
        value = value[worker]
    if name != "resources":
        return check_positive("Ray", name, value, zero=True)
    if not isinstance(value, Mapping):
        raise ArgumentTypeError(
            f"Ray: resources must map names to amounts, for instance {{'a100': 1}}, got "
            f"{short_repr(value)}."
        )
    return {key: check_positive("Ray", key, amount, zero=True) for key, amount in value.items()}
