"""Data-parallel training over torch.distributed, in which layers may come late; needs `torch`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from asgrad.elastic.hooks import Graphs, Hook, Watched
from asgrad.elastic.layer_groups import Exchange, Part, mark_of, parts_of
from asgrad.elastic.log import Log
from asgrad.elastic.optimizer_steps import Steps, set_gradients
from asgrad.elastic.process_group import Processes
from asgrad.elastic.rules import Rule, rule_of
from asgrad.elastic.statistics import Rounds
from asgrad.errors import AsgradError, check_flag, check_type, check_positive, warn


class Scheduler:
    """Averages the gradients of several processes layer by layer; an elastic rule says who waits.

    Made once, after `torch.distributed` has been initialised, it takes the place of
    `DistributedDataParallel`; the loop stays as it is.

    As soon as a layer has its gradient, its average over the processes is under way. A layer steps
    when the average is there, before its next forward pass; that waits for it as the rule says.
    Every layer takes all steps, one after the other, with the settings that the optimizer had when
    `step` was called, whatever the momentum: so the layers of all processes go through the same
    numbers, only not at the same time, and `finish` leaves all with the same model.

    What else there is:

    - An evaluation (`module.eval()` under `torch.no_grad()`) and `state_dict()`, of the module or
      the optimizer, wait for all that is under way and see the whole model. Call `drain` before
      you read or change parameters yourself, unless beta = 1. Between a forward pass in training
      and its backward pass, while its outputs are kept, they see the layers as it used them.
    - Several backward passes a step stand in `no_sync`, but for the last.
    - A parameter without a gradient counts as zero; it does not step if it has none anywhere.
    - Buffers (BatchNorm's) are each process's own until `finish` gives all those of process 0.
    - Gradients cannot be changed between `backward` and `step`, as by clipping or a GradScaler:
      they are under way. Hooks of parameters may do so before
      (`parameter.register_hook(lambda g: g.clamp(-1, 1))`). After `step` `grad` is what this
      process has computed, not the mean.
    - Only what this one optimizer steps is averaged. Its hooks are also called whenever some layers
      take their step, so that they may be called several times a step.
    - All processes take as many steps; otherwise all end with an error.

    Parameters
    ----------
    module : torch.nn.Module
        On the CPU; begins in all processes with the numbers of process 0.
    optimizer : torch.optim.SGD, or another that treats each parameter by itself
        Of the module's parameters.
    rule : Rule or str
        `NormBounded`, "norm-bounded:beta=0.5", "variance-bounded". With beta = 1 the steps are
        those of synchronous SGD.
    timeout : float > 0
        Seconds after which a process that does not answer is given up. One that has ended is
        noticed at once.
    measure : bool
        Whether to measure how far the layers used were from the model; costs copies of those that
        are late.

    Raises
    ------
    AsgradError
        In every process, if their layers, or the optimizer's settings, are not the same; if
        `torch.distributed` has not been initialised.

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
        remedy = "torch.optim.SGD(module.parameters(), lr=0.1)"
        check_type("Scheduler", "optimizer", optimizer, torch.optim.Optimizer, remedy)
        if isinstance(optimizer, torch.optim.LBFGS):
            raise AsgradError(
                "Scheduler: the optimizer must treat each parameter by itself, as SGD does, got "
                "LBFGS."
            )
        if any(isinstance(each, torch.jit.ScriptModule) for each in module.modules()):
            raise AsgradError(
                "Scheduler: the module must take hooks, got one with TorchScript in it; train the "
                "plain one, and script that afterwards."
            )
        self.rule = rule_of("Scheduler", rule)
        check_positive("Scheduler", "timeout", timeout)
        self._measures = measure = check_flag("Scheduler", "measure", measure)
        if not dist.is_initialized():
            raise AsgradError(
                "Scheduler: torch.distributed must be initialised first, got none; call "
                "ag.elastic.connect()."
            )
        self._parts = parts_of(module, optimizer)
        self._tensors = [tensor for part in self._parts for tensor in part.tensors]
        self._order = self._parts[::-1]
        """In which all processes send their gradients."""
        self._processes = Processes(timeout)
        lines = (line for part in self._parts for line in part.lines())
        self._processes.check_alike([self.rule.label, *lines, *_settings_of(optimizer)])
        self._processes.share([*module.parameters(), *module.buffers()])
        own = set(map(id, self._tensors))
        self._others = [
            (name, tensor, tensor._version)
            for name, tensor in module.named_parameters()
            if id(tensor) not in own and self._processes.count > 1
        ]
        self._module, self._steps = module, Steps(optimizer)
        self._log = Log(self.rule, measure, isinstance(optimizer, torch.optim.SGD))
        self._n_steps = 0
        self._n_sent = 0
        """How many parts have sent their gradient of this step."""
        self._completed: list[int] = []
        """Parts in the order in which the first backward pass was done with them."""
        self._under_way: deque[Exchange] = deque()
        self._sends, self._in_pass = True, False
        self._graphs = Graphs()
        self._homes = {id(tensor): part for part in self._parts for tensor in part.tensors}
        self._n_steps_within = 0
        """How many calls of `step` are under way: a class may call that which it inherits."""
        self._used_by_call: set[Part] = set()
        self._gradients: list[torch.Tensor | None] = []
        self._error: AsgradError | None = None
        self._hooks = list(self._hook_in(module, optimizer))

    def drain(self) -> None:
        """Wait for all steps that are under way, and let the layers take them."""
        self._drain(self._parts)

    def _show(self, *_: Any) -> None:
        """Drain for somebody who only looks; a pass that is under way keeps what it has used."""
        held = self._n_steps if self._graphs.any_waits else None
        self._drain([part for part in self._parts if part.used_at != held])

    def _drain(self, parts: list[Part]) -> None:
        """Wait for all steps that are under way, and let some parts take them."""
        while self._under_way and self._under_way[0].groups is not None:
            self._await(self._under_way.popleft())
        self._catch_up(parts)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Let backward passes add to the gradients without sending them."""
        before, self._sends = self._sends, False
        try:
            yield
        finally:
            self._sends = before

    def finish(self) -> Rounds:
        """End the training: wait for all steps, give all processes the same buffers, and let go.

        All processes must call it. Module and optimizer are then as if there had been no scheduler.

        Returns
        -------
        Rounds
            How long all processes waited, by step, and how far their views were from the model.
        """
        if self._error:
            raise self._error
        self.drain()
        self._send_the_rest(takes_part=False)  # meets what is not there: another's next step
        while self._under_way:
            self._await(self._under_way.popleft(), n_taking_part=0)
        trained = [*self._tensors, *(one for one in self._module.parameters() if one.requires_grad)]
        size = np.linalg.norm([float(each.detach().double().norm()) for each in trained])
        sizes = self._processes.gathered(np.array([size]))
        if np.ptp(sizes) > 1e-6 * sizes.max():
            warn(
                "Scheduler: processes end with different models; call scheduler.drain() before you "
                "change parameters yourself.",
                stacklevel=2,
            )
        self._processes.share(list(self._module.buffers()))
        record = self._log.record(self._processes)
        self._let_go()
        self._processes.close()
        self._error = AsgradError("Scheduler: it has finished; to go on make a new one.")
        return record

    def _hook_in(self, module: Any, optimizer: Any) -> Iterator[Any]:
        """Have the module and the optimizer tell what happens."""
        homes = self._homes
        for each in module.modules():
            held = [homes[id(t)] for t in each.parameters(recurse=False) if id(t) in homes]
            if held:
                each._parameters = Watched(each._parameters, self._before_read)
            if held or each is module:
                hook = self._hook_of(each, list(dict.fromkeys(held)))
                # Before hooks that make weights of parameters, as pruning does, or they are old.
                yield each.register_forward_pre_hook(hook, prepend=True)
                yield each.register_forward_hook(Hook(self._graphs.note))
        for part in self._parts:
            for i, tensor in enumerate(part.tensors):
                hook = partial(self._after_backward, part, i)
                yield tensor.register_post_accumulate_grad_hook(hook)
        yield optimizer.register_step_pre_hook(self._before_step)
        yield optimizer.register_step_post_hook(self._after_step)
        for thing in (*module.modules(), optimizer):
            yield thing.register_state_dict_pre_hook(Hook(self._show))
            yield thing.register_load_state_dict_pre_hook(Hook(lambda *_: self.drain()))

    def _hook_of(self, module: Any, parts: list[Part]) -> Callable[[Any, Any], None]:
        """Return what is called before a module; not before a shallow copy, which has its hooks."""

        def before_forward(called: Any, inputs: Any) -> None:
            if called is module:
                self._before_forward(parts, module)

        return Hook(before_forward)

    def _let_go(self) -> None:
        """Have module and optimizer tell nothing any more."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        for each in self._module.modules():
            if isinstance(each._parameters, Watched):
                each._parameters = dict(each._parameters.items())

    # Forward: parts take the steps that are there, and wait for others as the rule says.

    def _before_forward(self, parts: list[Part], module: Any) -> None:
        """Let the parts that a module is about to use take the steps that have arrived."""
        if not (module.training or torch.is_grad_enabled()):
            self._show()
            return
        if self._error:
            raise self._error
        if not self._in_pass:
            self._begin_pass()
        for part in parts:
            self._used_by_call.add(part)
            self._use(part)

    def _before_read(self, tensor: Any) -> None:
        """Likewise where a pass reads a parameter before its module is called, as tied ones are."""
        part = self._homes.get(id(tensor))
        if part is not None and self._in_pass and not (self._error or self._steps.under_way):
            self._use(part)

    def _begin_pass(self) -> None:
        """Wait until few enough steps are under way."""
        self._in_pass, self._n_steps_within = True, 0
        n_most = self.rule.max_outstanding
        if self.rule.beta > 0:  # only the last step may be missing: gloo may be done with it first
            n_most = min(2, n_most)
        oldest = self._n_steps - n_most
        with self._log.waiting():
            while self._under_way and (
                self._under_way[0].step <= oldest or self._under_way[0].has_arrived
            ):
                self._await(self._under_way.popleft())
        # Some modules use the parameters of others without calling them, as attention does.
        called, self._used_by_call = self._used_by_call, set()
        for part in self._parts:
            if part not in called:
                self._use(part)

    def _use(self, part: Part) -> None:
        """Let a part take the steps that are there, after waiting as long as the rule says."""
        if part.used_at == self._n_steps:
            return
        with self._log.waiting():
            while any(each.is_missing for each in part.under_way) and not self._passes():
                self._await(self._under_way.popleft())
        if part.has_step:  # and so have others, as a rule
            self._catch_up([each for each in self._parts if each.used_at < self._n_steps])
        part.used_at = self._n_steps
        self._log.used(len(part.under_way))
        if not part.under_way:
            return
        if self.rule.substitutes:
            (late,) = part.under_way
            assert late.own is not None
            assert late.groups is not None
            self._steps.save(part)
            self._steps.take([(part, part.gradients(late.own, 1))], late.groups)
        if self._measures:
            part.keep_view(self._n_steps)

    def _passes(self) -> bool:
        """Say whether the rule lets this process go on without the parts that are missing."""
        last = self._n_steps - 1
        missing = {each.part for each in self._under_way if each.step == last and each.is_missing}
        norms = [part.norm for part in self._parts]
        return self.rule.passes(norms, [part not in missing for part in self._parts])

    def _catch_up(self, parts: list[Part]) -> None:
        """Let parts take the steps that have arrived, in their order; of one step all at once."""
        while ready := [each.under_way[0] for each in parts if each.has_step]:
            groups = ready[0].groups
            assert groups is not None
            exchanges = [each for each in ready if each.groups is groups]
            for each in exchanges:
                self._await(each)
                each.part.under_way.popleft()
                self._steps.restore(each.part)
            before = [each.part.copied() for each in exchanges] if self._measures else []
            count = self._processes.count
            changes = [(each.part, each.part.gradients(each.flat, count)) for each in exchanges]
            self._steps.take(changes, groups)
            for each, was in zip(exchanges, before, strict=False):
                self._log.stepped(each, was)

    # Backward: gradients leave as soon as they are complete.

    def _after_backward(self, part: Part, index: int, tensor: Any) -> None:
        """Send the gradients that are complete, in the order that all processes keep."""
        if not self._sends:
            return
        self._graphs.forget()
        if index in part.ready:
            raise AsgradError(
                "Scheduler: one backward pass must follow each step, got a second one; put all but "
                "the last of a step into `with scheduler.no_sync():`."
            )
        if tensor.grad.layout != torch.strided:
            raise AsgradError(
                f"Scheduler: gradients must be dense, got a sparse one of {part.name}; make the "
                "layer with sparse=False."
            )
        part.ready[index] = tensor.grad, mark_of(tensor.grad)
        if not part.is_ready:
            return
        if self._n_steps == 0:
            self._completed.append(self._parts.index(part))
        while self._n_sent < len(self._order) and self._order[self._n_sent].is_ready:
            self._send(self._order[self._n_sent], takes_part=True)

    def _send(self, part: Part, takes_part: bool) -> None:
        """Have the next part's gradient added up over all processes."""
        if self._error:
            raise self._error
        flat = part.packed(takes_part)
        part.norm = float(torch.linalg.vector_norm(part.numbers(flat), dtype=torch.float64))
        own = flat.clone() if self.rule.substitutes else None
        work = self._processes.add_up(flat)
        exchange = Exchange(part, self._n_steps, flat, work, own)
        self._under_way.append(exchange)
        if takes_part:
            part.under_way.append(exchange)
        self._n_sent += 1

    def _send_the_rest(self, takes_part: bool) -> None:
        """Send what has no gradient as well: all processes must."""
        for part in self._order[self._n_sent :]:
            self._send(part, takes_part)

    def _await(self, exchange: Exchange, n_taking_part: int | None = None) -> None:
        """Wait for an exchange; end the training if it does not come, or is not whole."""
        expected = self._processes.count if n_taking_part is None else n_taking_part
        try:
            what = f"the gradient of {exchange.part.name} of step {exchange.step}"
            self._processes.wait_for(exchange.work, what)
            if exchange.flat[-1] != expected:
                raise AsgradError(
                    f"Scheduler: all processes must take as many steps, got one that ended after "
                    f"{exchange.step}; give all as many batches, as DistributedSampler does."
                )
        except AsgradError as error:
            if self._error is None:
                self._give_up(error)
            raise

    def _give_up(self, error: AsgradError) -> None:
        """Take the steps that have arrived and forget the others: the model can still be saved."""
        self._error = error
        self._under_way.clear()
        for part in self._parts:
            with suppress(AsgradError):
                self._catch_up([part])
            part.under_way.clear()
            self._steps.restore(part)  # a step by this process's own gradient is none of all

    # The optimizer's step: noted down for when its gradients arrive.

    def _before_step(self, optimizer: Any, arguments: Any, named: Any) -> None:
        """Note down the step; the optimizer itself finds no gradients."""
        if self._steps.under_way:
            return
        if self._n_steps_within > 0:
            self._n_steps_within += 1
            return
        if any(given is not None for given in (*arguments[1:], *named.values())):
            raise AsgradError("Scheduler: optimizer.step must be called without a closure.")
        is_scaled = getattr(optimizer, "grad_scale", None) is not None  # a fused one would unscale
        if is_scaled or any(part.was_changed for part in self._parts):
            raise AsgradError(
                "Scheduler: gradients must stay as they are between backward and step, since they "
                "are under way by then; got some that were changed. Clip each as it is computed: "
                "parameter.register_hook(lambda g: g.clamp(-1, 1)); in place of a GradScaler take "
                "bfloat16, which needs none."
            )
        if self._steps.has_others(self._parts):
            raise AsgradError(
                "Scheduler: the optimizer must step the parameters that it had in the beginning, "
                "got a gradient of another; finish, and make a new Scheduler."
            )
        self._warn_of_others()
        self._send_the_rest(takes_part=True)
        groups = self._steps.groups()
        for exchange in self._under_way:
            if exchange.step == self._n_steps:
                exchange.groups = groups
        if self._n_steps == 0:
            self._agree_on_order()
        self._n_steps += 1
        self._n_sent, self._in_pass = 0, False
        self._graphs.forget()
        self._log.next_pass(len(self._parts))
        for part in self._parts:
            part.ready.clear()
        self._gradients = [tensor.grad for tensor in self._tensors]
        set_gradients(self._tensors, [None] * len(self._tensors))
        self._n_steps_within = 1

    def _warn_of_others(self) -> None:
        """Say, once, where somebody else steps parameters, whose gradients nobody averages."""
        for name, tensor, version in self._others:
            if tensor.grad is not None and tensor._version != version:
                self._others = []
                warn(
                    f"Scheduler: {name} is not the optimizer's, and changes; its gradients are not "
                    "averaged, so that processes go apart. Give one optimizer all, in groups."
                )
                return

    def _after_step(self, optimizer: Any, arguments: Any, named: Any) -> None:
        """Give the gradients back, which are the caller's."""
        if self._steps.under_way:
            return
        self._n_steps_within -= 1
        if self._n_steps_within == 0:
            set_gradients(self._tensors, self._gradients)
            self._gradients = []
            if self.rule.beta == 1.0:  # whoever reads or changes parameters now sees the whole step
                with self._log.waiting():
                    self.drain()

    def _agree_on_order(self) -> None:
        """Send gradients from now on in the order in which process 0 had them first."""
        rest = [i for i in reversed(range(len(self._parts))) if i not in self._completed]
        order = torch.tensor([*self._completed, *rest])
        self._processes.share([order])
        self._order = [self._parts[i] for i in order.tolist()]


def _settings_of(optimizer: torch.optim.Optimizer) -> list[str]:
    """Return what the optimizer does, a line for each group of parameters: where processes differ
    in that, their models would go apart."""
    name, groups = type(optimizer).__name__, optimizer.param_groups
    return [
        f"{name} with {', '.join(f'{key}={group[key]}' for key in group if key != 'params')}"
        for group in groups
    ]
