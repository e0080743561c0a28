"""The scheduler's gradients in flight: sending them, waiting for them and applying their averages.

All processes start the same all-reduces in the same order, and every layer group applies all steps
in order. Requires `torch`.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress

import torch

from asgrad.errors import AsgradError
from asgrad.training.elastic.layer_groups import Exchange, LayerGroup
from asgrad.training.elastic.layerwise_optimizer import LayerwiseOptimizer
from asgrad.training.elastic.process_group import GlooGroup
from asgrad.training.elastic.step_log import StepLog


class UpdatePipeline:
    """Averages each layer group's gradients across processes, and applies them as they arrive.

    Parameters
    ----------
    groups : list of LayerGroup
        The layer groups of the model, in module order.
    optimizer : LayerwiseOptimizer
        Applies the updates.
    processes : GlooGroup
        Carries the all-reduces.
    log : StepLog
        Receives the statistics. Its `rule` decides when to wait for a late layer group.
    """

    def __init__(
        self,
        groups: list[LayerGroup],
        optimizer: LayerwiseOptimizer,
        processes: GlooGroup,
        log: StepLog,
    ):
        self._groups, self._optimizer, self._processes = groups, optimizer, processes
        self._log, self._rule = log, log.rule
        self.n_steps = 0
        self.error: AsgradError | None = None
        """The error that any further training raises, after a failure or `Scheduler.finish`."""
        self._in_flight: deque[Exchange] = deque()
        self._order = groups[::-1]
        """Order in which all processes send their gradients."""
        self._n_sent = 0
        """Number of layer groups that have sent their gradient for this step."""
        self._completed: list[int] = []
        """Indices of the layer groups, in the order in which the first backward pass ended them."""

    def wait_for_old_steps(self) -> None:
        """Wait until few enough steps are in flight for the rule to allow a forward pass."""
        limit = self._rule.max_outstanding
        if self._rule.beta > 0:  # only the last step may be late; gloo may finish it first
            limit = min(2, limit)
        oldest = self.n_steps - limit
        with self._log.waiting():
            while self._in_flight and (
                self._in_flight[0].step <= oldest or self._in_flight[0].has_arrived
            ):
                self._await(self._in_flight.popleft())

    def prepare(self, group: LayerGroup) -> None:
        """Bring a layer group up to date for a forward pass, as far as the elastic rule requires.

        It waits for the group's averaged gradients unless the rule allows stale parameters, and
        applies those that have arrived. The parameters then stay fixed for the rest of the step.
        """
        if group.used_at == self.n_steps:
            return
        with self._log.waiting():
            while any(item.is_missing for item in group.in_flight) and not self._may_continue():
                self._await(self._in_flight.popleft())
        if group.has_update:  # other groups usually have one too, so update them together
            self._apply_arrived([other for other in self._groups if other.used_at < self.n_steps])
        group.used_at = self.n_steps
        self._log.record_use(len(group.in_flight))
        if not group.in_flight:
            return
        if self._rule.substitutes:
            (late,) = group.in_flight
            assert late.local is not None
            assert late.hyperparameters is not None
            self._optimizer.save(group)
            gradients = group.unpack_gradients(late.local, 1)
            self._optimizer.step([(group, gradients)], late.hyperparameters)
        if self._log.measures:
            group.save_view(self.n_steps)

    def submit(self, group: LayerGroup) -> None:
        """Send a layer group's completed gradient once all groups before it have been sent."""
        if self.n_steps == 0:
            self._completed.append(self._groups.index(group))
        while self._n_sent < len(self._order) and self._order[self._n_sent].is_ready:
            self._send(self._order[self._n_sent], takes_part=True)

    def end_step(self) -> None:
        """Record an `optimizer.step()`, whose update is applied when its gradients arrive."""
        self._send_remaining(takes_part=True)
        hyperparameters = self._optimizer.copy_hyperparameters()
        for exchange in self._in_flight:
            if exchange.step == self.n_steps:
                exchange.hyperparameters = hyperparameters
        if self.n_steps == 0:
            self._agree_on_order()
        self.n_steps += 1
        self._n_sent = 0
        self._log.end_step(len(self._groups))
        for group in self._groups:
            group.ready.clear()

    def drain(self, groups: list[LayerGroup]) -> None:
        """Wait for the gradients of all recorded steps, and apply them to the layer `groups`."""
        while self._in_flight and self._in_flight[0].hyperparameters is not None:
            self._await(self._in_flight.popleft())
        self._apply_arrived(groups)

    def finish(self) -> None:
        """Apply all pending updates, and raise if another process has not finished training."""
        self.drain(self._groups)
        self._send_remaining(takes_part=False)  # detects a process that takes one more step
        while self._in_flight:
            self._await(self._in_flight.popleft(), n_taking_part=0)

    def _may_continue(self) -> bool:
        """Return True if the rule lets this process continue without the late layer groups."""
        missing = {
            exchange.layer_group
            for exchange in self._in_flight
            if exchange.step == self.n_steps - 1 and exchange.is_missing
        }
        norms = [group.norm for group in self._groups]
        return self._rule.passes(norms, [group not in missing for group in self._groups])

    def _apply_arrived(self, groups: list[LayerGroup]) -> None:
        """Apply the arrived updates of layer `groups` in order, in one optimizer call per step."""
        while arrived := [group.in_flight[0] for group in groups if group.has_update]:
            hyperparameters = arrived[0].hyperparameters
            assert hyperparameters is not None
            exchanges = [item for item in arrived if item.hyperparameters is hyperparameters]
            updates, before = [], []
            for exchange in exchanges:
                group = exchange.layer_group
                self._await(exchange)
                group.in_flight.popleft()
                self._optimizer.restore(group)
                if self._log.measures:
                    before.append(group.copy_parameters())
                gradients = group.unpack_gradients(exchange.flat, self._processes.count)
                updates.append((group, gradients))
            self._optimizer.step(updates, hyperparameters)
            for exchange, parameters in zip(exchanges, before, strict=False):
                self._log.record_step(exchange, parameters)

    def _send(self, group: LayerGroup, takes_part: bool) -> None:
        """Start the all-reduce of a layer group's gradient; of zeros, unless `takes_part`."""
        if self.error:
            raise self.error
        flat = group.pack_gradients(takes_part)
        group.norm = float(torch.linalg.vector_norm(group.strip_counts(flat), dtype=torch.float64))
        local = flat.clone() if self._rule.substitutes else None
        work = self._processes.start_all_reduce(flat)
        exchange = Exchange(group, self.n_steps, flat, work, local)
        self._in_flight.append(exchange)
        if takes_part:
            group.in_flight.append(exchange)
        self._n_sent += 1

    def _send_remaining(self, takes_part: bool) -> None:
        """Send the step's unsent layer groups, even without gradients, so all-reduces match up."""
        for group in self._order[self._n_sent :]:
            self._send(group, takes_part)

    def _await(self, exchange: Exchange, n_taking_part: int | None = None) -> None:
        """Wait for an all-reduce; abort if it fails or has the wrong number of participants."""
        expected = self._processes.count if n_taking_part is None else n_taking_part
        try:
            description = f"the gradient of {exchange.layer_group.name} of step {exchange.step}"
            self._processes.wait_for(exchange.work, description)
            if exchange.flat[-1] != expected:
                raise AsgradError(
                    "Scheduler: all processes must take the same number of steps, got one "
                    f"that stopped after {exchange.step}; give each the same number of "
                    "batches, as DistributedSampler does."
                )
        except AsgradError as error:
            if self.error is None:
                self._abort(error)
            raise

    def _abort(self, error: AsgradError) -> None:
        """After a failure, apply the arrived updates and drop the rest, so the model is usable."""
        self.error = error
        self._in_flight.clear()
        for group in self._groups:
            with suppress(AsgradError):
                self._apply_arrived([group])
            group.in_flight.clear()
            self._optimizer.restore(group)  # undo a provisional step with the local gradient

    def _agree_on_order(self) -> None:
        """Send gradients in the order in which process 0 completed them in the first step."""
        rest = [i for i in reversed(range(len(self._groups))) if i not in self._completed]
        order = torch.tensor([*self._completed, *rest])
        self._processes.broadcast([order])
        self._order = [self._groups[i] for i in order.tolist()]
