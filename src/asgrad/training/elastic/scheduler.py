"""Elastic scheduler for data-parallel training over `torch.distributed`. Requires `torch`.

It hooks into the user's module and optimizer, and drives an `UpdatePipeline` from those hooks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from asgrad.errors import AsgradError, check_flag, check_positive, check_type, warn
from asgrad.training.elastic.hooks import GraphTracker, HiddenHook, Hook, ObservedParameters
from asgrad.training.elastic.layer_groups import LayerGroup, compute_fingerprint, make_layer_groups
from asgrad.training.elastic.layerwise_optimizer import LayerwiseOptimizer, set_gradients
from asgrad.training.elastic.process_group import GlooGroup
from asgrad.training.elastic.rules import Rule, parse_rule
from asgrad.training.elastic.statistics import Rounds
from asgrad.training.elastic.step_log import StepLog
from asgrad.training.elastic.update_pipeline import UpdatePipeline


class Scheduler:
    """Layer-wise gradient averaging across processes, with an elastic rule for when to wait.

    It replaces `DistributedDataParallel`. Create it once, after initializing `torch.distributed`;
    the training loop stays unchanged. Launch the script with `torchrun`. Expect little gain on one
    machine, where communication is almost free.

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
    - Layers are updated during the forward pass, so compute parameter penalties after it.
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
        measure = check_flag("Scheduler", "measure", measure)
        if not dist.is_initialized():
            raise AsgradError(
                "Scheduler: torch.distributed is not initialized; call ag.elastic.connect() first."
            )
        self._layer_groups = make_layer_groups(module, optimizer)
        self._tensors = [tensor for group in self._layer_groups for tensor in group.tensors]
        self._group_by_id = {id(t): group for group in self._layer_groups for t in group.tensors}
        self._processes = GlooGroup(timeout)
        lines = (line for group in self._layer_groups for line in group.describe())
        self._processes.check_same_config(
            [self.rule.label, *lines, *_describe_optimizer(optimizer)]
        )
        self._processes.broadcast([*module.parameters(), *module.buffers()])
        # Parameters outside the optimizer, with version counters that reveal if they change.
        self._unsynchronized = [
            (name, tensor, tensor._version)
            for name, tensor in module.named_parameters()
            if id(tensor) not in self._group_by_id and self._processes.count > 1
        ]
        self._module, self._optimizer = module, LayerwiseOptimizer(optimizer)
        self._log = StepLog(self.rule, measure, isinstance(optimizer, torch.optim.SGD))
        self._pipeline = UpdatePipeline(
            self._layer_groups, self._optimizer, self._processes, self._log
        )
        self._sync_enabled, self._in_pass = True, False
        self._graphs = GraphTracker()
        self._step_depth = 0
        """Nesting depth of `optimizer.step` calls: a subclass may call `super().step`."""
        self._called_groups: set[LayerGroup] = set()
        self._hidden_gradients: list[torch.Tensor | None] = []
        self._hooks = list(map(HiddenHook, self._register_hooks(module, optimizer)))

    def drain(self) -> None:
        """Wait for all gradients in flight and apply the pending updates."""
        self._pipeline.drain(self._layer_groups)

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
        if self._pipeline.error:
            raise self._pipeline.error
        self._pipeline.finish()
        trained = [*self._tensors, *(p for p in self._module.parameters() if p.requires_grad)]
        norm = np.linalg.norm([float(parameter.detach().double().norm()) for parameter in trained])
        norms = self._processes.all_gather(np.array([norm]))
        if np.ptp(norms) > 1e-6 * norms.max():
            warn(
                "Scheduler: the processes finished with different models; call "
                "scheduler.drain() before you modify parameters.",
                stacklevel=2,
            )
        self._processes.broadcast(list(self._module.buffers()))
        statistics = self._log.gather(self._processes)
        self._remove_hooks()
        self._processes.close()
        self._pipeline.error = AsgradError(
            "Scheduler: finish() was already called; create a new Scheduler."
        )
        return statistics

    def _register_hooks(
        self, module: torch.nn.Module, optimizer: torch.optim.Optimizer
    ) -> Iterator[Any]:
        """Register hooks on the module, its parameters and the optimizer; yield the handles."""
        for submodule in module.modules():
            ids = map(id, submodule.parameters(recurse=False))
            owned = [self._group_by_id[i] for i in ids if i in self._group_by_id]
            if owned:
                submodule._parameters = ObservedParameters(submodule._parameters, self._before_read)
            if owned or submodule is module:
                hook = Hook(partial(self._before_forward, submodule, list(dict.fromkeys(owned))))
                # Prepended, or hooks that derive weights (as in pruning) would see stale values.
                yield submodule.register_forward_pre_hook(hook, prepend=True)
                yield submodule.register_forward_hook(Hook(self._graphs.track_outputs))
        for group in self._layer_groups:
            for i, tensor in enumerate(group.tensors):
                send = partial(self._after_backward, group, i)
                yield tensor.register_post_accumulate_grad_hook(send)
        yield optimizer.register_step_pre_hook(self._before_step)
        yield optimizer.register_step_post_hook(self._after_step)
        for target in (*module.modules(), optimizer):
            yield target.register_state_dict_pre_hook(Hook(self._drain_for_read))
            yield target.register_load_state_dict_pre_hook(Hook(lambda *_: self.drain()))

    def _remove_hooks(self) -> None:
        """Remove all hooks and restore the plain parameter dicts."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        for submodule in self._module.modules():
            if isinstance(submodule._parameters, ObservedParameters):
                submodule._parameters = dict(submodule._parameters.items())

    def _drain_for_read(self, *_: object) -> None:
        """Apply pending updates before an evaluation or `state_dict()`.

        Layer groups that a live autograd graph uses stay unchanged for its backward pass.
        """
        step_in_use = self._pipeline.n_steps if self._graphs.any_alive else None
        self._pipeline.drain(
            [group for group in self._layer_groups if group.used_at != step_in_use]
        )

    # Forward pass: apply the updates that have arrived and wait for others as the rule requires.

    def _before_forward(
        self, module: torch.nn.Module, groups: list[LayerGroup], called: Any, inputs: object
    ) -> None:
        """Update the layer `groups` of a submodule that is about to run (a forward pre-hook)."""
        if called is not module:  # a shallow copy, which shares the module's hooks
            return
        if not (module.training or torch.is_grad_enabled()):
            self._drain_for_read()
            return
        if self._pipeline.error:
            raise self._pipeline.error
        if not self._in_pass:
            self._begin_pass()
        for group in groups:
            self._called_groups.add(group)
            self._pipeline.prepare(group)

    def _before_read(self, tensor: torch.Tensor) -> None:
        """Update a layer group that is read before its module is called, as tied weights are."""
        group = self._group_by_id.get(id(tensor))
        can_update = self._in_pass and not (self._pipeline.error or self._optimizer.is_stepping)
        if group is not None and can_update:
            self._pipeline.prepare(group)

    def _begin_pass(self) -> None:
        """Start a forward pass: wait for old steps, and update layers that are never called."""
        self._in_pass, self._step_depth = True, 0
        self._pipeline.wait_for_old_steps()
        # Some modules, such as attention, use a submodule's parameters without calling it.
        called, self._called_groups = self._called_groups, set()
        for group in self._layer_groups:
            if group not in called:
                self._pipeline.prepare(group)

    # Backward pass: send each gradient as soon as it is complete.

    def _after_backward(self, group: LayerGroup, index: int, tensor: torch.Tensor) -> None:
        """Record a parameter's completed gradient, and send its layer group once all are done."""
        if not self._sync_enabled:
            return
        self._graphs.clear()
        if index in group.ready:
            raise AsgradError(
                "Scheduler: expected one backward pass per step, got a second one; run all "
                "but the last under `with scheduler.no_sync():`."
            )
        if tensor.grad.layout != torch.strided:
            raise AsgradError(
                f"Scheduler: gradients must be dense, got a sparse gradient in {group.name}; "
                "create the layer with sparse=False."
            )
        group.ready[index] = tensor.grad, compute_fingerprint(tensor.grad)
        if group.is_ready:
            self._pipeline.submit(group)

    # Optimizer step: record it, and apply it when its gradients arrive.

    def _before_step(self, optimizer: object, arguments: tuple, keywords: dict) -> None:
        """Queue the user's `optimizer.step()`, and hide the gradients so that it does nothing."""
        if self._optimizer.is_stepping:
            return
        if self._step_depth > 0:
            self._step_depth += 1
            return
        if any(value is not None for value in (*arguments[1:], *keywords.values())):
            raise AsgradError("Scheduler: optimizer.step must be called without a closure.")
        is_scaled = getattr(optimizer, "grad_scale", None) is not None  # a fused optimizer unscales
        if is_scaled or any(group.was_changed for group in self._layer_groups):
            raise AsgradError(
                "Scheduler: gradients must not be modified between backward and step, "
                "because they are already in flight. To clip, use "
                "parameter.register_hook(lambda g: g.clamp(-1, 1)); instead of a GradScaler, "
                "use bfloat16."
            )
        if self._optimizer.has_other_gradients(self._layer_groups):
            raise AsgradError(
                "Scheduler: the set of trained parameters must not change, got a gradient "
                "for a new parameter; call finish() and create a new Scheduler."
            )
        self._warn_if_unsynchronized()
        self._pipeline.end_step()
        self._in_pass = False
        self._graphs.clear()
        self._hidden_gradients = [tensor.grad for tensor in self._tensors]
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

    def _after_step(self, optimizer: object, arguments: tuple, keywords: dict) -> None:
        """Restore the local gradients that were hidden during the user's `optimizer.step()`."""
        if self._optimizer.is_stepping:
            return
        self._step_depth -= 1
        if self._step_depth == 0:
            set_gradients(self._tensors, self._hidden_gradients)
            self._hidden_gradients = []
            if self.rule.beta == 1.0:  # synchronous: the caller must see the completed step
                with self._log.waiting():
                    self.drain()


def _describe_optimizer(optimizer: torch.optim.Optimizer) -> list[str]:
    """Return each parameter group's settings as text, for comparing them across processes."""
    name, groups = type(optimizer).__name__, optimizer.param_groups
    return [
        f"{name} with {', '.join(f'{key}={group[key]}' for key in group if key != 'params')}"
        for group in groups
    ]
