"""Runs a subclass of a compiled method whose Python hooks call the rule through `super()`."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np

from asgrad.errors import AsgradError, check_parameters, check_positive
from asgrad.kernels import is_builtin
from asgrad.methods import decisions
from asgrad.methods.base import HOOKS, MethodInit
from asgrad.methods.python_method import HOOK_PARAMETERS, Server


def add_hooks(method: Any, base: MethodInit, n_workers: int, seed: int) -> MethodInit:
    """Return `base`, the result of `method.begin`, with the method's hooks around its rule."""
    caller = type(method).__name__
    for name in HOOKS:
        check_parameters(caller, name, getattr(method, name), *HOOK_PARAMETERS[name])
    server = _SubclassServer(method, base, n_workers, seed)
    workers, alarms = server.first_jobs()
    server.check_own_decisions()
    if not workers:
        raise AsgradError(f"{caller}: start() must call super().start(server).")
    work = [size for code, _, size in server._decisions if code == decisions.ASSIGN]
    # The engine trusts the functions of this package, but must check a user's compiled rule.
    is_trusted = is_builtin(getattr(base.rule, "py_func", type(method)))
    return base._replace(
        rule=server.rule if is_trusted else partial(server.rule),
        workers=np.array(workers, np.int64),
        work=np.array(work, np.int64),
        sets_work=True,
        alarms=alarms,
    )


class _SubclassServer(Server):
    """A `Server` that also records the decisions of a compiled rule."""

    def __init__(self, method: Any, base: MethodInit, n_workers: int, seed: int):
        self._base = base
        self._out = base.decision_table(n_workers)
        self._event: tuple[int, int] | None = None  # until the base class has seen it
        self._n_inherited = 0  # of the current decisions
        self.state = SimpleNamespace()  # the method is frozen
        super().__init__(method, n_workers, seed)

    def start_base(self) -> None:
        """Record the first jobs and timers of the base class."""
        jobs = np.broadcast(self._base.workers, self._base.work)
        self._decisions += [(decisions.ASSIGN, int(i), float(work)) for i, work in jobs]
        self._decisions += [(decisions.ALARM, i, t) for i, t in enumerate(self._base.alarms)]
        self._n_inherited = jobs.size + self._base.alarms.size

    def rule(
        self, state: np.ndarray, worker: int, read_step: int, step: int, out: np.ndarray
    ) -> None:
        """Pass an event to the hooks, which may pass it on to `call_base`."""
        self._event = worker, read_step
        self._n_inherited = 0
        super().rule(state, worker, read_step, step, out)
        self.check_own_decisions()

    def check_own_decisions(self) -> None:
        """Raise if a hook has bypassed a base class that keeps track of every job."""
        if self._base.sets_work and (self._event or len(self._decisions) != self._n_inherited):
            raise AsgradError(
                f"{self._name}: its base class sizes every job, so each hook must call super() and "
                "decide nothing itself; pass scale= to super().arrive, or subclass ag.Method."
            )

    def call_base(self, worker: int, read_step: int, scale: float = 1.0) -> None:
        """Record the decisions of the base class, with the gradient's weight times `scale`."""
        if (worker, read_step) != self._event:  # compiled code checks no indices
            raise AsgradError(f"{self._name}: call super() at most once, with the same arguments.")
        if self._base.averages:  # the weights are divided by their sum
            check_positive(self._name, "scale", scale)
        self._event = None
        out = self._out
        out[0] = 0, self.now, self.job_time
        self._base.rule(self._base.state, worker, read_step, self.step, out)
        self._n_inherited = int(out[0, 0])
        for code, target, value in out[1 : self._n_inherited + 1].tolist():
            if code == decisions.HOLD and scale != 1:
                raise AsgradError(
                    f"{self._name}: scale must be 1, because its base class stores gradients and "
                    "weighs them later; add a stepsize rule to the recipe instead."
                )
            if code == decisions.APPLY:
                value *= self._check_weight(scale)
            self.step += code == decisions.STEP
            if code == decisions.CANCEL_ALL:  # a hook may have made other decisions before it
                self._decisions += [(decisions.CANCEL, i, 0.0) for i in range(self.n_workers)]
            else:
                self._decisions.append((int(code), int(target), value))

    def sample_idle(self, *, reassign: bool | None = None) -> int:
        """Raise, because the pool of idle workers belongs to the base class."""
        raise AsgradError(
            f"{self._name}: its base class samples the workers, so use server.assign(worker) "
            "instead of sample_idle(). Under a concurrency, that draws an idle worker."
        )

    def set_alarm(self, alarm: int, seconds: float) -> None:
        """Set one of the timers of the base class."""
        self._check_inherited("timer", alarm, self.n_alarms)
        super().set_alarm(alarm, seconds)

    def _check_entry(self, entry: int) -> int:
        self._check_inherited("table entry", entry, self.n_entries)
        return super()._check_entry(entry)

    def _check_inherited(self, kind: str, index: int, count: int) -> None:
        if index not in range(count):
            raise AsgradError(
                f"{self._name}: its base class has no {kind} {index!r}; to add one, subclass "
                "ag.Method instead."
            )

    def _check_count(self, name: str) -> int:
        return self._base.n_entries if name == "n_entries" else self._base.alarms.size

    def _frozen_error(self, error: Exception) -> AsgradError:
        return AsgradError(
            f"{self._name}: {error}; keep a run's state in server.state, as in "
            "server.state.count = 0."
        )
