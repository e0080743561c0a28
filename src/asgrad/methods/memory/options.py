"""Options for training on threads that share one model."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from asgrad._base.spec_parser import build
from asgrad.errors import check_flag, check_integer, check_type
from asgrad.methods.memory import schemes
from asgrad.methods.memory.base import Scheme
from asgrad.methods.memory.schemes import Leashed

_MAX_THREADS = 1024


@dataclass(frozen=True)
class SharedMemory:
    """Threads that update one shared model directly, without a parameter server.

    Only the method `pure` is supported: each thread starts its next gradient as soon as it has
    applied the previous one. Gradients, reads and writes are compiled and run without the GIL. A
    Python or PyTorch problem computes its gradients in Python and still shares the model. For a
    given seed, the result depends only on the timing of the reads and writes.

    A gradient that Leashed-SGD drops does not change the encoder's state. A gradient that misses
    the last step of a run is recomputed on resume. A PyTorch module is copied for every gradient if
    it keeps views of its parameters, writes to them in every call, or is on a GPU.

    Parameters
    ----------
    threads : int in [1, 1024], optional
        Number of threads P. Must equal `problem.n_workers`, the default, because thread i computes
        gradients of f_i. With more threads than cores, preemption causes long delays.
    scheme : Scheme or str, default Leashed()
        Protocol for reading and writing the model: "leashed", "locked", "assm", "atomic",
        "hogwild", "downpour", "passm", "lap", "lpp" or "fsgdla", optionally with options, as in
        "leashed:max_retries=0".
    measure_every : int >= 1, default 32
        Measure ‖x_now − view‖/γ, the quantity bounded by the elastic consistency constant B, once
        every `measure_every` jobs of a thread on average. For dense in-place updates it is also
        measured whenever a thread's delay reaches a new maximum. The norm of every gradient is
        recorded, for the bound M.
    balanced : bool, default False
        Give every thread an equal share of the run's `steps` or `jobs`; fast threads wait at the
        end. With `reshuffle` and one step per batch, this gives exactly one epoch. Otherwise fast
        threads repeat samples and slow threads skip some.
    record : bool, default True
        With False, memory and disk use do not grow with the number of steps, but the run cannot be
        replayed, verified or certified. Its `trace` has only `header`, `n_steps`, `n_jobs`,
        `mean_delay` and `max_delay`. The regularizer "lazy-l2" needs False. See the notes.

    Notes
    -----
    **Non-IID data.** Unless the data is shared or split at random, no thread gets more than eight
    jobs ahead of another. Otherwise, whenever a thread lacks a free core, the model would fit the
    shard of the thread that ran last. The slowest thread therefore sets the pace, and waiting costs
    microseconds per job. With more threads than cores, the limit is four jobs. A `downpour` thread
    merges before it sleeps.

    **Stepsizes.** A thread evaluates the schedule and the stepsize rule when it numbers its step,
    and `leashed` does so again on every retry. `downpour` supports neither, because it numbers
    steps afterward. `+tail` and `+mind-the-step` learn from past delays. Until their estimates are
    final, every scheme numbers its steps under a short lock, so that replays see the same order.

    **Optimizers.** The momentum of `+heavy-ball` and `+nesterov` has the same protection as the
    model: none with `hogwild`, the lock with `assm` and `locked`, and one copy per model version
    with `leashed`. Encoders, such as `+private-momentum`, keep separate state per thread.

    **Checkpoints.** Threads finish their current gradient and pause briefly, so checkpoints are
    consistent with every scheme. A hung gradient blocks checkpoints and the end of the run; asgrad
    warns after a minute.

    **Errors.** An exception in a gradient ends the run. Non-finite gradients are dropped, up to
    `max_nonfinite`.

    **PyTorch.** Modules that change their own parameters are rejected. For partial gradients,
    PyTorch differentiates only the block's tensors.

    **Distances.** In ‖x_now − view‖/γ, x_now is the current model, the mean of the copies for
    grouped schemes, or the auxiliary sequence when there is an encoder and no optimizer. Sparse
    gradients are measured less often than `measure_every` says.

    **Memory.** A thread needs four model-sized vectors with `leashed` and `downpour`, and two with
    other schemes. `lap` adds two per group. An encoder adds two or three per thread, and twice its
    state. An optimizer adds one per thread. Its momentum takes one more in all, or 3P + 1 with
    `leashed`.

    **Unrecorded runs.** With `record=False`, the delays are those of the applied jobs, whereas
    `Trace.summary` also counts jobs in flight. There is no warning of missing workers, or of
    threads that ran in turns. A resumed run cannot change `record`; start a new one with
    `x0=checkpoints.model`. The evaluations and a hash of each checkpoint still accumulate, so raise
    `evaluate_every` for a run of weeks.
    """

    threads: int | None = None
    scheme: Any = field(default_factory=Leashed)
    measure_every: int = 32
    balanced: bool = False
    record: bool = True

    def __post_init__(self) -> None:
        caller = type(self).__name__
        if self.threads is not None:
            check_integer(caller, "threads", self.threads, minimum=1, maximum=_MAX_THREADS)
        check_integer(caller, "measure_every", self.measure_every, minimum=1)
        check_flag(caller, "balanced", self.balanced)
        check_flag(caller, "record", self.record)
        if isinstance(self.scheme, str):
            object.__setattr__(self, "scheme", build("scheme", schemes, self.scheme))
        check_type(caller, "scheme", self.scheme, Scheme, "ag.memory.Leashed()")

    @property
    def times_label(self) -> str:
        """The trace header's description of the worker times: "measured:" and the scheme."""
        return f"measured:{self.scheme.label}"
