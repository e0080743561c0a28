"""The state of the compiled event loop and its calls, which `simulate` and `train` share."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from asgrad.engine.simulation import event_loop as events
from asgrad.engine.simulation.event_queue import new_tree
from asgrad.engine.simulation.python_times import PythonTimes, call_times
from asgrad.engine.simulation.state_storage import StateStorage, describe_invalid_decision
from asgrad.errors import AsgradError
from asgrad.kernels import KernelPointer, entry_point, is_builtin, is_compiled
from asgrad.kernels.decorators import Kernel
from asgrad.kernels.struct_ref import LayoutCache
from asgrad.methods.base import RULE, MethodInit
from asgrad.times.base import SECONDS, AnyTimes, Clock, endless_run_error, invalid_duration_error


class Simulator:
    """A simulation of a parameter server that has not started yet.

    Parameters
    ----------
    name : str
        The name of the method, for error messages.
    times : AnyTimes
        The worker time model.
    clock : Clock
        The result of its `begin`.
    init, n_workers, record, works, any_worker, forgets
        As in `StateStorage`.
    """

    decides = True
    """Whether the method's rule is called. Otherwise `run_loop` returns DECIDE at each event."""

    def __init__(
        self, name: str, times: AnyTimes, clock: Clock, init: MethodInit, n_workers: int, *,
        record: bool, works: np.ndarray | None, any_worker: bool, forgets: bool = False,
    ):  # fmt: skip
        self.name, self.times, self.worker_times, self.init = name, times, clock, init
        self.storage = StateStorage(
            init, n_workers, record, works=works, any_worker=any_worker, links=clock.links,
            server=clock.server, forgets=forgets, step_seconds=clock.step_seconds,
            interrupts=clock.interrupts, shares=clock.shares, overlap=clock.overlap,
            downloads=clock.downloads,
        )  # fmt: skip
        self.storage.set_count("pending", events.DECIDED)
        self.storage.set_count("varying", clock._varying_directions)
        self.clock = np.zeros(3)
        self.layout = layout = events.QueueLayout.of(clock, n_workers)
        self.tree = new_tree(layout.alarms + init.alarms.size)
        if init.alarms.size or clock.changes.own.size:  # avoids compiling it otherwise
            entry_point(events.schedule_initial_events)(
                self.storage.state, self.tree, clock.changes, clock.key, layout
            )
        self._has_compiled_rule = self.decides and is_compiled(init.rule)
        self._python_times: list[PythonTimes] = []
        seconds, scales = self._bind(clock.seconds, clock.scales)
        sending, transfers = [], []
        for kernel, own in clock.transfers:
            pointer, own_scales = self._bind(kernel, own.scales) if kernel else (0, own.scales)
            sending.append(pointer)
            transfers.append(own._replace(scales=own_scales))
        timing = events.TimingModel(
            scales, clock.shape, clock.key, clock.slowing, clock.changes, layout,
            clock.per_gradient, clock.overlap, clock.accumulate, *transfers,
        )  # fmt: skip
        self._timing = LayoutCache()(timing)
        self._calls = events.EventCalls(
            KernelPointer(init.rule if self._has_compiled_rule else events.defer_decision, RULE),
            seconds,
            _point_to(events.change_membership) if layout.changes < layout.alarms else 0,
            _point_to(events.serve_link) if layout.link < layout.changes else 0,
            *sending,
        )
        self._run = entry_point(events.run)

    def _bind(self, seconds: Callable, scales: np.ndarray) -> tuple[int, np.ndarray]:
        """Return the pointer through which the loop calls a time model, and its first argument."""
        # Together with a Python rule, a user's kernel may have any signature.
        if is_compiled(seconds) and (self._has_compiled_rule or is_builtin(seconds)):
            return KernelPointer(seconds, SECONDS), scales
        self._python_times.append(PythonTimes(seconds, scales))
        return KernelPointer(call_times, SECONDS), self._python_times[-1].buffer

    @property
    def calls_python(self) -> bool:
        """Whether events need Python code, for the method or for the worker times."""
        return bool(self._python_times) or not self._has_compiled_rule

    def run_loop(self, limits: events.LoopLimits) -> int:
        """Run the event loop until one of `limits`, and return its status."""
        storage, method_state = self.storage, self.init.state
        while True:
            resume = partial(
                self._run, self._calls, storage.layout_cache(storage.state), self.tree,
                method_state, self._timing, self.clock, storage.record, limits,
            )  # fmt: skip
            out = storage.state.out
            status: int
            while (status := resume()) == events.DECIDE and self.decides:
                # A rule may divide by a delay of 0, which `int` rejects.
                event = out[1].astype(np.int64)
                out[0, 0] = 0
                self.init.rule(method_state, event[0], event[1], event[2], out)
            if status != events.GROW:
                return status
            storage.grow()

    def raise_on_error(self, status: int) -> None:
        """Raise AsgradError if the `status` code that the event loop returned is an error."""
        count, out = self.storage.count, self.storage.state.out
        if status == events.STALLED:
            is_sending = count("varying") and count("in_flight")
            if is_sending or (self.storage.state.workers["running"] >= 0).any():
                raise endless_run_error(self.times, float(self.clock[events.NOW]))
            if count("n_offline"):
                is_sync = self.name.lower().partition(":")[0] == "sync"
                hint = ", or a lower min_workers in the recipe" if is_sync else ""
                raise AsgradError(
                    f"{self.times.label}: at least one worker with a job must stay online or "
                    "rejoin, but all were permanently offline after "
                    f"{self.clock[events.NOW]:g} s; set an earlier limit{hint}."
                )
            raise AsgradError(
                f"{self.name}: every worker is idle after {count('steps')} "
                "steps; a method must assign a new job no later than when the last job in "
                "flight arrives."
            )
        if status == events.OVERFLOW:
            raise AsgradError(
                f"{self.name}: at most {out.shape[0] - 1} decisions are "
                f"allowed per arrival, got {out[0, 0]:.0f}."
            )
        if status == events.INVALID:
            raise AsgradError(describe_invalid_decision(self.name, self.storage.state))
        if status == events.BAD_TIME:
            seconds = float(self.clock[events.DURATION])
            raise invalid_duration_error(self.times, seconds, count("worker"), count("draw"))


def _point_to(kernel: Kernel) -> KernelPointer:
    """Return the pointer to a kernel that has one signature."""
    return KernelPointer(kernel, kernel._signatures[0])
