"""Detection of a loop's training steps, whichever way the loop updates the model.

A step is reported by the first of these that applies:

1. The loop calls `Worker.step`.
2. An optimizer steps that holds one of the model's parameters. The hook is global, so it also sees
   an optimizer that replaces the given one, or that the given one wraps (as in SAM). One that takes
   turns with a given one on the same parameters (as in Reptile) is ignored.
3. The parameters keep changing between reads of `Worker.done`. This covers CUDA graphs and
   hand-written updates, which run no hook. Changes that are soon followed by a step of the first
   two kinds, such as clipping or loading a checkpoint, belong to that step.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from types import FrameType
from typing import ClassVar

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from asgrad.serving.worker.optimizer_tensors import get_parameters
from asgrad.serving.worker.replica import Replica
from asgrad.serving.worker.tensors import is_capturing

_MAX_WAIT = 20  # updates after which an optimizer that has not stepped counts as retired
_MAX_UNREPORTED = 100  # updates after which a loop counts as having stopped calling Worker.step
_STEP_WRAPPER = Optimizer.profile_hook_step(lambda: None).__code__


class StepCounter:
    """Reports a loop's steps at the end of its iterations, when the model may be replaced.

    With several optimizers, an iteration ends with the one whose first step came last. Loading a
    model any earlier could fall between a forward pass and its backward pass, as in a GAN.

    Parameters
    ----------
    replica : Replica
        The worker's model.
    optimizers : sequence of torch.optim.Optimizer
        The optimizers given to `join`. Without any, the loop is expected to call `Worker.step`.
    on_steps : callable
        Receives the number of steps since its last call.
    on_any_step : callable
        Receives every optimizer that has stepped, and whether that was inside another one's step.
    """

    _active: ClassVar[tuple[StepCounter, ...]] = ()
    _lock: ClassVar[threading.Lock] = threading.Lock()
    _handle: ClassVar[torch.utils.hooks.RemovableHandle]

    def __init__(
        self,
        replica: Replica,
        optimizers: Sequence[Optimizer],
        on_steps: Callable[[int], None],
        on_any_step: Callable[[Optimizer, bool], None],
    ):
        self._replica = replica
        self._given = optimizers
        self._on_steps = on_steps
        self.on_any_step = on_any_step
        self._thread: int | None = None
        self._seen: list[Optimizer] = []
        """The optimizers in use, in the order of their first steps."""
        self._pending: Counter[Optimizer] = Counter()
        """Steps of each optimizer in the current iteration."""
        self._unreported = 0
        self._tolerance = 0 if optimizers else 1
        """Detected steps that await a call of `Worker.step`, and how many of them may do so."""
        self._awaited = list(optimizers)
        """The given optimizers that may still take their first step in the first iteration."""
        self._n_changes = 0
        self._change_tolerance = 1
        """Changes of the parameters since the last step, and how many may belong to the next."""
        self._just_counted = self._has_inner_optimizer = False
        self._idle_polls = self._usual_idle_polls = 0
        self._checksums: list[int] | None = None

    def start(self) -> None:
        """Start observing optimizers.

        All counters share one hook: PyTorch raises if hooks are added while one of them runs, and
        the hook of a worker in another thread may be waiting for the server.
        """
        self._thread = threading.get_ident()
        self._checksums = self._replica.sum_bits()
        with self._lock:
            if not self._active:
                hook = torch.compiler.disable(_notify_counters)
                StepCounter._handle = register_optimizer_step_post_hook(hook)
            StepCounter._active += (self,)

    def stop(self) -> None:
        """Stop observing optimizers."""
        with self._lock:
            StepCounter._active = tuple(other for other in self._active if other is not self)
            if not self._active:
                self._handle.remove()

    def count_explicit_step(self) -> None:
        """Handle a call of `Worker.step`, without counting a detected step twice."""
        is_counted = self._just_counted
        self._just_counted = False
        if not self._given:
            self._unreported = 0
            self._tolerance = _MAX_UNREPORTED
        self._pending.clear()
        self._reset_polls()
        if not is_counted:
            self._on_steps(1)

    def poll(self) -> None:
        """Count a step if the parameters have changed although no step was reported."""
        if threading.get_ident() != self._thread:
            return
        if self._seen and self._seen[-1] in self._pending:
            self._end_iteration()
        self._idle_polls += 1
        # A checksum waits for the device, so a loop that accumulates gradients is spared.
        if self._pending or self._idle_polls <= self._usual_idle_polls:
            return
        previous = self._checksums
        self._checksums = self._replica.sum_bits()
        self._n_changes += previous is not None and previous != self._checksums
        if self._n_changes > self._change_tolerance:
            n_steps = self._n_changes
            self._n_changes = 0
            self._change_tolerance = 0
            self._idle_polls = self._usual_idle_polls = 0
            self._report(n_steps)
            self._checksums = self._replica.sum_bits()
            self._just_counted = False

    def is_between_steps(self) -> bool:
        """Return True if the loop's own thread runs, with no step pending or being captured."""
        return threading.get_ident() == self._thread and not (self._pending or is_capturing())

    def take_unreported(self) -> int:
        """Return the number of detected steps that have not been reported, and reset it."""
        n_steps = self._unreported + self._n_changes + self._take_pending()
        self._unreported = self._n_changes = 0
        return n_steps

    def observe(self, optimizer: Optimizer) -> None:
        """Handle a step of any optimizer in this process."""
        if optimizer not in self._seen:
            if not (self._is_relevant(optimizer) and self._add_optimizer(optimizer)):
                return
        else:
            self._pending[optimizer] += 1
        if self._pending[optimizer] > _MAX_WAIT:
            self._seen = [optimizer]
            self._awaited = []
        self._awaited = [other for other in self._awaited if not _overlaps(other, self._seen)]
        if optimizer is self._seen[-1] and not self._awaited:
            self._end_iteration()

    def _is_relevant(self, optimizer: Optimizer) -> bool:
        """Return True if the steps of `optimizer` can count."""
        if optimizer in self._given:
            others = [old for old in self._seen if old not in self._given]
            self._has_inner_optimizer |= _overlaps(optimizer, others)
            return True
        is_inner = self._has_inner_optimizer and _overlaps(optimizer, self._given)
        return not is_inner and self._replica.is_trained_by(optimizer)

    def _add_optimizer(self, optimizer: Optimizer) -> bool:
        """Record the first step of an optimizer; return True if it surely ends an iteration."""
        others = [old for old in self._seen if not _overlaps(optimizer, [old])]
        extends_counted_iteration = others == self._seen != [] and not self._pending
        self._seen = [*others, optimizer]
        self._replica.optimizers = list(dict.fromkeys([*self._given, *self._seen]))
        if extends_counted_iteration:
            return False
        self._pending[optimizer] += 1
        return self._replica.is_covered_by(self._seen)

    def _take_pending(self) -> int:
        """Return the steps of the current iteration: those of the given optimizer that ran last."""
        given = [count for optimizer, count in self._pending.items() if optimizer in self._given]
        n_steps = given[-1] if given else max(self._pending.values(), default=0)
        self._pending.clear()
        return n_steps

    def _end_iteration(self) -> None:
        self._reset_polls()
        self._report(self._take_pending())

    def _reset_polls(self) -> None:
        self._usual_idle_polls = max(self._usual_idle_polls, self._idle_polls, 1)
        self._idle_polls = 0
        self._checksums = None
        self._awaited = []
        self._n_changes = 0
        self._change_tolerance = _MAX_WAIT

    def _report(self, n_steps: int) -> None:
        """Report detected steps, unless the loop may still do so itself."""
        self._unreported += n_steps
        if self._unreported > self._tolerance:
            n_steps = self._unreported
            self._unreported = 0
            self._tolerance = 0
            self._just_counted = True
            self._on_steps(n_steps)


def _overlaps(optimizer: Optimizer, others: Sequence[Optimizer]) -> bool:
    """Return True if `optimizer` is among `others`, or shares a parameter with one of them."""
    own = set(get_parameters([optimizer]))
    return optimizer in others or not own.isdisjoint(get_parameters(others))


def _notify_counters(optimizer: Optimizer, *_: object) -> None:
    """Pass an optimizer's step to the counters (a global post-hook)."""
    if is_capturing():
        return  # the step is being recorded in a CUDA graph, and has not run
    is_nested = _is_nested_step()
    for counter in StepCounter._active:
        counter.on_any_step(optimizer, is_nested)
        if not is_nested:
            counter.observe(optimizer)


def _is_nested_step() -> bool:
    """Return True inside the step of a wrapping optimizer, or of a subclass, which is yet to end.

    A depth counter in a pre-hook would go wrong after a step that raises.
    """
    frame: FrameType | None = sys._getframe()
    depth = 0
    while frame is not None:
        depth += frame.f_code is _STEP_WRAPPER
        frame = frame.f_back
    return depth > 1
