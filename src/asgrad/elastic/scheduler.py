"""Elastic scheduler for data-parallel training over `torch.distributed`. Requires `torch`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from asgrad.elastic.hooks import GraphTracker, Hook, ObservedParameters
from asgrad.elastic.layer_groups import Exchange, LayerGroup, compute_fingerprint, make_layer_groups
from asgrad.elastic.log import StepLog
from asgrad.elastic.optimizer_steps import LayerwiseOptimizer, set_gradients
from asgrad.elastic.process_group import GlooGroup
from asgrad.elastic.rules import Rule, parse_rule
from asgrad.elastic.statistics import Rounds
from asgrad.errors import AsgradError, check_flag, check_positive, check_type, warn


class Scheduler:
    """Layer-wise gradient averaging across processes, with an elastic rule for when to wait.

    It replaces `DistributedDataParallel`. Create it once, after initializing `torch.distributed`;
    the training loop stays unchanged.

    A layer's all-reduce starts as soon as its gradient is complete. The layer is updated after the
    average arrives, just before its next forward pass, which waits as long as the rule requires.
    Every layer applies all steps in order, with the hyperparameters that the optimizer had when
    `step` was called. All processes therefore go through the same parameter values at different
    times, also with momentum, and `finish` leaves them with the same model.

    Usage notes:

    - Evaluation (`module.eval()` under `torch.no_grad()`) and `state_dict()` of the module or the
      optimizer wait for all pending updates. Between a training forward pass and its backward pass
      they see the layers as that pass used them; a forward pass whose outputs were discarded blocks
      nothing.
    - Call `drain` before you read or modify parameters directly, unless beta = 1.
    - To accumulate gradients, run all but the last backward pass of a step under `no_sync`.
    - A missing gradient counts as zero. A parameter with no gradient in any process is not updated.
    - Buffers, such as BatchNorm statistics, are local until `finish` broadcasts those of process 0.
    - Gradients are in flight between `backward` and `step`, so clipping or a GradScaler cannot
      modify them there. Use a parameter hook instead: `parameter.register_hook(lambda g:
      g.clamp(-1, 1))`. After `step`, `grad` holds the local gradient, not the average.
    - Only the parameters of this optimizer are averaged. Its hooks run whenever some layers are
      updated, which may be several times per step.
    - All processes must take the same number of steps; otherwise all raise an error.

    Parameters
    ----------
    module : torch.nn.Module
        Model on the CPU. All processes start with the parameters and buffers of process 0.
    optimizer : torch.optim.Optimizer
        Optimizer of the module's parameters. It must update each parameter independently, as SGD
        does.
    rule : Rule or str
        Scheduling rule, such as `NormBounded(0.5)`, "norm-bounded:beta=0.5" or "variance-bounded".
        With beta = 1 the steps are those of synchronous SGD.
    timeout : float > 0
        Seconds to wait for an unresponsive process. A process that exits is detected immediately.
    measure : bool
        Whether to measure the distance between the parameters used and the up-to-date model. This
        costs a copy of each late layer.

    Raises
    ------
    AsgradError
        If `torch.distributed` is not initialized, or (in every process) if the processes differ in
        their layers or optimizer settings.

    References
    ----------
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh: Elastic consistency, AAAI 2021, arXiv
    2001.05918.

    Examples
    --------
    >>> import torch
    >>> import asgrad as ag
    >>> ag.elastic.connect()
    >>> module = torch.nn.Linear(3, 1)
    >>> optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    >>> scheduler = ag.elastic.Scheduler(module, optimizer, "norm-bounded:beta=0.5")
    >>> for _ in range(5):
    ...     optimizer.zero_grad()
    ...     module(torch.randn(8, 3)).square().mean().backward()
    ...     optimizer.step()
    >>> scheduler.finish().late.shape  # by step and process
    (5, 1)
    >>> torch.distributed.destroy_process_group()
    """

    def __init__(
        self,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        rule: Rule | str = "norm-bounded",
        *,
        timeout: float = 300.0,
        measure: bool = True,
    ):
        check_type("Scheduler", "module", module, torch.nn.Module, "torch.nn.Linear(2, 1)")
        example = "torch.optim.SGD(module.parameters(), lr=0.1)"
        check_type("Scheduler", "optimizer", optimizer, torch.optim.Optimizer, example)
        if isinstance(optimizer, torch.optim.LBFGS):
            raise AsgradError(
                "Scheduler: the optimizer must update each parameter independently, as SGD "
                "does, got LBFGS."
            )
        if any(isinstance(submodule, torch.jit.ScriptModule) for submodule in module.modules()):
            raise AsgradError(
                "Scheduler: the module must support hooks, got one that contains "
                "TorchScript; train the eager module and script it afterward."
            )
        self.rule = parse_rule("Scheduler", rule)
        check_positive("Scheduler", "timeout", timeout)
        self._measures = measure = check_flag("Scheduler", "measure", measure)
        if not dist.is_initialized():
            raise AsgradError(
                "Scheduler: torch.distributed is not initialized; call ag.elastic.connect() first."
            )
        self._layer_groups = make_layer_groups(module, optimizer)
        self._tensors = [tensor for part in self._layer_groups for tensor in part.tensors]
        self._order = self._layer_groups[::-1]
        """Order in which all processes send their gradients."""
        self._processes = GlooGroup(timeout)
        lines = (line for part in self._layer_groups for line in part.describe())
        self._processes.check_same_config(
            [self.rule.label, *lines, *_describe_optimizer(optimizer)]
        )
        self._processes.broadcast([*module.parameters(), *module.buffers()])
        optimized_ids = set(map(id, self._tensors))
        self._unsynchronized = [
            (name, tensor, tensor._version)
            for name, tensor in module.named_parameters()
            if id(tensor) not in optimized_ids and self._processes.count > 1
        ]
        self._module, self._steps = module, LayerwiseOptimizer(optimizer)
        self._log = StepLog(self.rule, measure, isinstance(optimizer, torch.optim.SGD))
        self._n_steps = 0
        self._n_sent = 0
        """Number of layer groups that have sent their gradient for this step."""
        self._completed: list[int] = []
        """Indices of the layer groups in the order in which the first backward pass completed them.
        """
        self._in_flight: deque[Exchange] = deque()
        self._sync_enabled, self._in_pass = True, False
        self._graphs = GraphTracker()
        self._group_by_id = {
            id(tensor): part for part in self._layer_groups for tensor in part.tensors
        }
        self._step_depth = 0
        """Nesting depth of `optimizer.step` calls: a subclass may call `super().step`."""
        self._used_by_call: set[LayerGroup] = set()
        self._gradients: list[torch.Tensor | None] = []
        self._error: AsgradError | None = None
        self._hooks = list(self._register_hooks(module, optimizer))

    def drain(self) -> None:
        """Wait for all gradients in flight and apply the pending updates."""
        self._drain(self._layer_groups)

    def _drain_for_read(self, *_: Any) -> None:
        """Apply pending updates before a read, except to layers that a live autograd graph uses."""
        held = self._n_steps if self._graphs.any_alive else None
        self._drain([part for part in self._layer_groups if part.used_at != held])

    def _drain(self, parts: list[LayerGroup]) -> None:
        """Wait for all requested steps and apply them to the given layer groups."""
        while self._in_flight and self._in_flight[0].groups is not None:
            self._await(self._in_flight.popleft())
        self._apply_arrived(parts)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Context manager in which backward passes accumulate gradients without sending them."""
        before, self._sync_enabled = self._sync_enabled, False
        try:
            yield
        finally:
            self._sync_enabled = before

    def finish(self) -> Rounds:
        """Apply all pending updates, broadcast the buffers of process 0 and remove all hooks.

        Every process must call this method. Afterward the module and the optimizer behave as they
        do without a scheduler.

        Returns
        -------
        Rounds
            Waiting times and view distances of all processes, by step.
        """
        if self._error:
            raise self._error
        self.drain()
        self._send_remaining(takes_part=False)  # detects a process that takes one more step
        while self._in_flight:
            self._await(self._in_flight.popleft(), n_taking_part=0)
        trained = [*self._tensors, *(one for one in self._module.parameters() if one.requires_grad)]
        norm = np.linalg.norm([float(parameter.detach().double().norm()) for parameter in trained])
        norms = self._processes.all_gather(np.array([norm]))
        if np.ptp(norms) > 1e-6 * norms.max():
            warn(
                "Scheduler: the processes finished with different models; call "
                "scheduler.drain() before you modify parameters.",
                stacklevel=2,
            )
        self._processes.broadcast(list(self._module.buffers()))
        record = self._log.record(self._processes)
        self._remove_hooks()
        self._processes.close()
        self._error = AsgradError("Scheduler: finish() was already called; create a new Scheduler.")
        return record

    def _register_hooks(self, module: Any, optimizer: Any) -> Iterator[Any]:
        """Register hooks on the module, its parameters and the optimizer; yield the handles."""
        group_by_id = self._group_by_id
        for submodule in module.modules():
            owned = [
                group_by_id[id(t)]
                for t in submodule.parameters(recurse=False)
                if id(t) in group_by_id
            ]
            if owned:
                submodule._parameters = ObservedParameters(submodule._parameters, self._before_read)
            if owned or submodule is module:
                hook = self._make_forward_hook(submodule, list(dict.fromkeys(owned)))
                # Prepended, or hooks that derive weights (as in pruning) would see stale values.
                yield submodule.register_forward_pre_hook(hook, prepend=True)
                yield submodule.register_forward_hook(Hook(self._graphs.track_outputs))
        for part in self._layer_groups:
            for i, tensor in enumerate(part.tensors):
                hook = partial(self._after_backward, part, i)
                yield tensor.register_post_accumulate_grad_hook(hook)
        yield optimizer.register_step_pre_hook(self._before_step)
        yield optimizer.register_step_post_hook(self._after_step)
        for target in (*module.modules(), optimizer):
            yield target.register_state_dict_pre_hook(Hook(self._drain_for_read))
            yield target.register_load_state_dict_pre_hook(Hook(lambda *_: self.drain()))

    def _make_forward_hook(
        self, module: Any, parts: list[LayerGroup]
    ) -> Callable[[Any, Any], None]:
        """Return a forward pre-hook that ignores shallow copies, which share the module's hooks."""

        def before_forward(called: Any, inputs: Any) -> None:
            if called is module:
                self._before_forward(parts, module)

        return Hook(before_forward)

    def _remove_hooks(self) -> None:
        """Remove all hooks and restore the plain parameter dicts."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        for submodule in self._module.modules():
            if isinstance(submodule._parameters, ObservedParameters):
                submodule._parameters = dict(submodule._parameters.items())

    # Forward pass: apply the updates that have arrived and wait for others as the rule requires.

    def _before_forward(self, parts: list[LayerGroup], module: Any) -> None:
        """Update the layer groups that a submodule is about to use."""
        if not (module.training or torch.is_grad_enabled()):
            self._drain_for_read()
            return
        if self._error:
            raise self._error
        if not self._in_pass:
            self._begin_pass()
        for part in parts:
            self._used_by_call.add(part)
            self._use(part)

    def _before_read(self, tensor: Any) -> None:
        """Update a layer group that is read before its module is called, as tied weights are."""
        part = self._group_by_id.get(id(tensor))
        if part is not None and self._in_pass and not (self._error or self._steps.in_flight):
            self._use(part)

    def _begin_pass(self) -> None:
        """Start a forward pass by waiting until few enough steps are in flight."""
        self._in_pass, self._step_depth = True, 0
        limit = self.rule.max_outstanding
        if self.rule.beta > 0:  # only the last step may be late; gloo may finish it first
            limit = min(2, limit)
        oldest = self._n_steps - limit
        with self._log.waiting():
            while self._in_flight and (
                self._in_flight[0].step <= oldest or self._in_flight[0].has_arrived
            ):
                self._await(self._in_flight.popleft())
        # Some modules, such as attention, use a submodule's parameters without calling it.
        called, self._used_by_call = self._used_by_call, set()
        for part in self._layer_groups:
            if part not in called:
                self._use(part)

    def _use(self, part: LayerGroup) -> None:
        """Wait as the rule requires, then apply a layer group's available updates."""
        if part.used_at == self._n_steps:
            return
        with self._log.waiting():
            while any(item.is_missing for item in part.in_flight) and not self._may_continue():
                self._await(self._in_flight.popleft())
        if part.has_step:  # other groups usually have one too, so update them together
            self._apply_arrived(
                [item for item in self._layer_groups if item.used_at < self._n_steps]
            )
        part.used_at = self._n_steps
        self._log.used(len(part.in_flight))
        if not part.in_flight:
            return
        if self.rule.substitutes:
            (late,) = part.in_flight
            assert late.own is not None
            assert late.groups is not None
            self._steps.save(part)
            self._steps.take([(part, part.gradients(late.own, 1))], late.groups)
        if self._measures:
            part.save_view(self._n_steps)

    def _may_continue(self) -> bool:
        """Return True if the rule lets this process continue without the late layer groups."""
        last = self._n_steps - 1
        missing = {
            exchange.part
            for exchange in self._in_flight
            if exchange.step == last and exchange.is_missing
        }
        norms = [part.norm for part in self._layer_groups]
        return self.rule.passes(norms, [part not in missing for part in self._layer_groups])

    def _apply_arrived(self, parts: list[LayerGroup]) -> None:
        """Apply the arrived updates in order, with one optimizer call per step."""
        while ready := [item.in_flight[0] for item in parts if item.has_step]:
            groups = ready[0].groups
            assert groups is not None
            exchanges = [item for item in ready if item.groups is groups]
            for item in exchanges:
                self._await(item)
                item.part.in_flight.popleft()
                self._steps.restore(item.part)
            before = [item.part.copy_parameters() for item in exchanges] if self._measures else []
            count = self._processes.count
            changes = [(item.part, item.part.gradients(item.flat, count)) for item in exchanges]
            self._steps.take(changes, groups)
            for item, previous in zip(exchanges, before, strict=False):
                self._log.record_step(item, previous)

    # Backward pass: send each gradient as soon as it is complete.

    def _after_backward(self, part: LayerGroup, index: int, tensor: Any) -> None:
        """Send the completed gradients, in the order that all processes share."""
        if not self._sync_enabled:
            return
        self._graphs.clear()
        if index in part.ready:
            raise AsgradError(
                "Scheduler: expected one backward pass per step, got a second one; run all "
                "but the last under `with scheduler.no_sync():`."
            )
        if tensor.grad.layout != torch.strided:
            raise AsgradError(
                f"Scheduler: gradients must be dense, got a sparse gradient in {part.name}; "
                "create the layer with sparse=False."
            )
        part.ready[index] = tensor.grad, compute_fingerprint(tensor.grad)
        if not part.is_ready:
            return
        if self._n_steps == 0:
            self._completed.append(self._layer_groups.index(part))
        while self._n_sent < len(self._order) and self._order[self._n_sent].is_ready:
            self._send(self._order[self._n_sent], takes_part=True)

    def _send(self, part: LayerGroup, takes_part: bool) -> None:
        """Start the all-reduce of a layer group's gradient."""
        if self._error:
            raise self._error
        flat = part.pack_gradients(takes_part)
        part.norm = float(torch.linalg.vector_norm(part.strip_counts(flat), dtype=torch.float64))
        own = flat.clone() if self.rule.substitutes else None
        work = self._processes.start_all_reduce(flat)
        exchange = Exchange(part, self._n_steps, flat, work, own)
        self._in_flight.append(exchange)
        if takes_part:
            part.in_flight.append(exchange)
        self._n_sent += 1

    def _send_remaining(self, takes_part: bool) -> None:
        """Send the remaining layer groups, even without gradients, so that collectives match."""
        for part in self._order[self._n_sent :]:
            self._send(part, takes_part)

    def _await(self, exchange: Exchange, n_taking_part: int | None = None) -> None:
        """Wait for an exchange; abort if it fails or has the wrong number of participants."""
        expected = self._processes.count if n_taking_part is None else n_taking_part
        try:
            what = f"the gradient of {exchange.part.name} of step {exchange.step}"
            self._processes.wait_for(exchange.work, what)
            if exchange.flat[-1] != expected:
                raise AsgradError(
                    "Scheduler: all processes must take the same number of steps, got one "
                    f"that stopped after {exchange.step}; give each the same number of "
                    "batches, as DistributedSampler does."
                )
        except AsgradError as error:
            if self._error is None:
                self._abort(error)
            raise

    def _abort(self, error: AsgradError) -> None:
        """Apply the updates that have arrived and drop the rest, so that the model can be saved."""
        self._error = error
        self._in_flight.clear()
        for part in self._layer_groups:
            with suppress(AsgradError):
                self._apply_arrived([part])
            part.in_flight.clear()
            self._steps.restore(part)  # undo a provisional step with the local gradient

    # Optimizer step: record it, and apply it when its gradients arrive.

    def _before_step(self, optimizer: Any, arguments: Any, named: Any) -> None:
        """Record the step and hide the gradients, so that the optimizer's own step is a no-op."""
        if self._steps.in_flight:
            return
        if self._step_depth > 0:
            self._step_depth += 1
            return
        if any(given is not None for given in (*arguments[1:], *named.values())):
            raise AsgradError("Scheduler: optimizer.step must be called without a closure.")
        is_scaled = getattr(optimizer, "grad_scale", None) is not None  # a fused optimizer unscales
        if is_scaled or any(part.was_changed for part in self._layer_groups):
            raise AsgradError(
                "Scheduler: gradients must not be modified between backward and step, "
                "because they are already in flight. To clip, use "
                "parameter.register_hook(lambda g: g.clamp(-1, 1)); instead of a GradScaler, "
                "use bfloat16."
            )
        if self._steps.has_others(self._layer_groups):
            raise AsgradError(
                "Scheduler: the set of trained parameters must not change, got a gradient "
                "for a new parameter; call finish() and create a new Scheduler."
            )
        self._warn_if_unsynchronized()
        self._send_remaining(takes_part=True)
        groups = self._steps.groups()
        for exchange in self._in_flight:
            if exchange.step == self._n_steps:
                exchange.groups = groups
        if self._n_steps == 0:
            self._agree_on_order()
        self._n_steps += 1
        self._n_sent, self._in_pass = 0, False
        self._graphs.clear()
        self._log.next_pass(len(self._layer_groups))
        for part in self._layer_groups:
            part.ready.clear()
        self._gradients = [tensor.grad for tensor in self._tensors]
        set_gradients(self._tensors, [None] * len(self._tensors))
        self._step_depth = 1

    def _warn_if_unsynchronized(self) -> None:
        """Warn once if a parameter outside the optimizer is trained, since it is not averaged."""
        for name, tensor, version in self._unsynchronized:
            if tensor.grad is not None and tensor._version != version:
                self._unsynchronized = []
                warn(
                    f"Scheduler: {name} changes but is not in the optimizer, so its gradients "
                    "are not averaged and the processes will drift apart; use one optimizer "
                    "with parameter groups."
                )
                return

    def _after_step(self, optimizer: Any, arguments: Any, named: Any) -> None:
        """Restore the local gradients that `_before_step` hid."""
        if self._steps.in_flight:
            return
        self._step_depth -= 1
        if self._step_depth == 0:
            set_gradients(self._tensors, self._gradients)
            self._gradients = []
            if self.rule.beta == 1.0:  # synchronous: the caller must see the completed step
                with self._log.waiting():
                    self.drain()

    def _agree_on_order(self) -> None:
        """Adopt the order in which process 0 completed its gradients in the first step."""
        rest = [i for i in reversed(range(len(self._layer_groups))) if i not in self._completed]
        order = torch.tensor([*self._completed, *rest])
        self._processes.broadcast([order])
        self._order = [self._layer_groups[i] for i in order.tolist()]


def _describe_optimizer(optimizer: torch.optim.Optimizer) -> list[str]:
    """Return one line per parameter group; processes that differ in these would drift apart."""
    name, groups = type(optimizer).__name__, optimizer.param_groups
    return [
        f"{name} with {', '.join(f'{key}={group[key]}' for key in group if key != 'params')}"
        for group in groups
    ]
