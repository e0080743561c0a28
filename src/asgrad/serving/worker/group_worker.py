"""A worker of several processes: rank 0 talks to the server, and the other ranks mirror it.

At every step, and at both ends of the block, each rank reports its samples to rank 0. That rank
then acts as a `Worker` of one process does, and answers with its state. If it has loaded a model,
it broadcasts its tensors, so that all ranks continue from the same bits.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from asgrad.errors import AsgradError, describe_error
from asgrad.serving import messages
from asgrad.serving.worker import reseeding
from asgrad.serving.worker.module_names import Tensors
from asgrad.serving.worker.named_tensors import allocate
from asgrad.serving.worker.process_group import GroupChannel, find_wrappers
from asgrad.serving.worker.replica import Replica
from asgrad.serving.worker.state import JoinOptions, RunView
from asgrad.serving.worker.worker import Worker

_LOG = logging.getLogger("asgrad")
_ACTIONS = "joined", "took a step", "called wait()", "left the block"
_JOIN, _STEP, _WAIT, _LEAVE = range(len(_ACTIONS))
_MAX_ERROR_BYTES = 400  # JSON takes up to three times as many


class _Broadcast(NamedTuple):
    """What rank 0 tells the other ranks after each action."""

    run: dict[str, Any]
    """The fields of `RunView`."""
    stream_shard: Sequence[int]
    is_written: bool
    """Whether the model was overwritten, so that a broadcast of its tensors follows."""
    n_layout_bytes: int
    """If positive, a new layout of the buffers and frozen parameters follows."""
    n_corrected: int
    """Number of tensors of the gradient correction, which are broadcast with the model's."""


class _SharedReplica(Replica):
    """A replica that records whether it was overwritten, and lists the affected tensors."""

    def __init__(self, model: torch.nn.Module, optimizers: Sequence[Optimizer]):
        super().__init__(model, optimizers)
        self.is_written = False
        self.layout: list[list[Any]] = []
        """The path, shape and dtype of the buffers and frozen parameters that rank 0 loads."""
        self._all_extra = list(self._extra.values())  # only rank 0 learns if the run lacks them

    def update_layout(self) -> int:
        """Bring `layout` up to date. Return its size as JSON if it has changed, and otherwise 0."""
        loaded = self.named.list_loaded()
        tensors = (*self.module.named_buffers(), *self.module.named_parameters())
        previous = self.layout
        self.layout = [
            [path, list(tensor.shape), str(tensor.dtype).removeprefix("torch.")]
            for path, tensor in tensors
            if self.names.get_name(path) in loaded
        ]
        return len(json.dumps(self.layout)) if self.layout != previous else 0

    def _copy_from_masters(self, sources: Tensors) -> None:  # every write ends with this
        super()._copy_from_masters(sources)
        self.is_written = True

    def list_tensors(self) -> list[torch.Tensor]:
        """Return the parameters, master weights and buffers, in the same order on every rank."""
        self._rebind()
        sources = self._find_sources()
        tensors = [p for name, p in self._parameters.items() if name not in self._extra]
        tensors += [sources[n] for n, p in self._parameters.items() if sources[n] is not p]
        for path, shape, dtype in self.layout:
            tensors.append(allocate(self.module, path, tuple(shape), getattr(torch, dtype)))
        return tensors + self._all_extra


class GroupWorker(Worker):
    """One process of a worker whose processes average their gradients, as under DDP.

    Parameters
    ----------
    model, optimizer, options
        See `Worker`.
    group : torch.distributed.ProcessGroup
        The worker's processes.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: Sequence[Optimizer],
        options: JoinOptions,
        group: torch.distributed.ProcessGroup,
    ):
        self._wrappers = find_wrappers(model)
        for wrapper in self._wrappers:
            _check_replicated(wrapper)
        super().__init__(model, optimizer, options)
        self._group = group
        self._n_processes = group.size()
        self._is_first = group.rank() == 0
        self._is_acting = False
        self._has_compared_batches = False

    def _make_replica(self, model: torch.nn.Module, optimizers: Sequence[Optimizer]) -> Replica:
        self._shared = _SharedReplica(model, optimizers)
        return self._shared

    def wait(self, *, early_stop: bool = False) -> None:
        """Wait for the run's final model, as `Worker.wait` does. Call it on every rank."""
        self._check_joined("wait")
        self._act(_WAIT, partial(super().wait, early_stop=early_stop))

    def _connect(self, cleanup: ExitStack) -> None:
        self._channel = GroupChannel(self._group)
        cleanup.push(self._close_channel)
        self._act(_JOIN, partial(super()._connect, cleanup))

    def _close_channel(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._channel.close(has_failed=error is not None)
        del self._group

    def _advance(self, n_steps: int) -> None:
        if self._has_left:
            return
        is_first_step = not self._has_stepped
        if is_first_step and self._is_first:
            self._warn_of_uneven_inputs()
        if not self._is_first:
            self._state.add_steps(n_steps)
            if is_first_step and not self._state.run.done:
                self._has_stepped = True
                self._reseed_after_first_step()
        self._act(_STEP, partial(super()._advance, n_steps))

    def _finish(self, is_leaving: bool) -> None:
        if self._is_acting:  # `wait` calls this
            super()._finish(is_leaving)
        else:
            self._act(_LEAVE, partial(super()._finish, is_leaving))

    def _propose_budget(self, offer: messages.StepBudget) -> None:
        self._act(_JOIN, partial(super()._propose_budget, offer))

    def _act(self, action: int, run: Callable[[], None]) -> None:
        """Call `run` on rank 0, and bring the other ranks to the state in which it leaves that."""
        digest = int(self._state.data.digest[:12] or "0", 16)
        reports = self._channel.gather([action, self._state.counts.samples, digest])
        if not self._is_first:
            self._state.counts.reset()
            self._mirror(self._channel.broadcast(None))
            return
        self._is_acting = True
        try:
            self._read_reports(reports)
            run()
            self._update_progress()
        except Exception as error:
            text = describe_error(error).removeprefix("AsgradError: ").removeprefix("join: ")
            self._channel.broadcast(text.encode()[:_MAX_ERROR_BYTES].decode(errors="ignore"))
            raise
        finally:
            self._is_acting = False
        self._publish()

    def _read_reports(self, reports: list[list[float]]) -> None:
        """Add the other ranks' samples; raise unless all ranks are at the same point."""
        actions, samples, digests = zip(*reports, strict=True)
        for rank, action in enumerate(actions):
            if action != actions[0]:
                raise AsgradError(
                    f"join: all processes of a worker must take the same steps, but rank {rank} "
                    f"{_ACTIONS[int(action)]} when rank 0 {_ACTIONS[int(actions[0])]}."
                )
        self._state.counts.samples += int(sum(samples[1:]))
        if all(digests) and not self._has_compared_batches:
            self._has_compared_batches = True
            if len(set(digests)) < len(digests):
                _LOG.warning(
                    "join: several processes of this worker began with the same batch. Use a "
                    "DistributedSampler, or seed each with its rank."
                )

    def _publish(self) -> None:
        """Send the state of rank 0, and its tensors if they were overwritten."""
        replica = self._shared
        state = _Broadcast(
            run=asdict(self._state.run),
            stream_shard=self._state.data.shard,
            is_written=replica.is_written,
            n_layout_bytes=replica.update_layout() if replica.is_written else 0,
            n_corrected=len(self._state.correction.tensors),
        )
        self._channel.broadcast(state)
        began = time.monotonic()
        self._share_tensors(state)
        self._exchange.timing.add_cost(time.monotonic() - began)

    def _mirror(self, message: list | str) -> None:
        """Adopt the state of rank 0, or raise its error."""
        if isinstance(message, str):
            raise AsgradError(f"join: on rank 0 of this worker: {message}")
        state = _Broadcast(*message)
        run = RunView(**state.run)
        run.status = messages.RunStatus._make(run.status)
        if run.n_resets != self._state.run.n_resets:
            self._shared.reset_optimizers()
        self._state.run = run
        if tuple(state.stream_shard) != self._state.data.shard:
            self._state.data.divide(*state.stream_shard, quietly=True)
        self._share_tensors(state)
        self._update_progress()

    def _share_tensors(self, state: _Broadcast) -> None:
        replica = self._shared
        if state.n_layout_bytes:
            replica.layout = self._channel.broadcast(replica.layout, state.n_layout_bytes)
        if state.is_written and self._n_processes > 1:
            tensors = replica.list_tensors()
            self._state.correction.resize(state.n_corrected)
            self._channel.copy_tensors(tensors + self._state.correction.tensors)
        replica.is_written = False

    def _reseed(self, resumed_step: int | None = None) -> None:
        if resumed_step is None:
            self._reseed_samplers()
        super()._reseed(resumed_step)

    def _reseed_samplers(self) -> None:
        """Give the samplers that divide data between the ranks an order of this worker's own."""
        if self._state.options.reseed and not self._state.run.done:
            reseeding.reseed_distributed_samplers(self._state.run.seed_key, self._n_processes)

    def _warn_of_uneven_inputs(self) -> None:
        configs = [wrapper._join_config for wrapper in self._wrappers]
        if any(config.enable and not config.throw_on_early_termination for config in configs):
            _LOG.warning(
                "join: a process that runs out of batches inside DDP's join() blocks this worker. "
                "Give all the same number of batches, or pass throw_on_early_termination=True."
            )


def _check_replicated(wrapper: DistributedDataParallel) -> None:
    """Raise if DDP leaves a trainable parameter different between the ranks."""
    delayed = set(wrapper._delay_all_reduce_params)
    for name, parameter in wrapper.module.named_parameters():
        is_ignored = name in wrapper.parameters_to_ignore and parameter not in delayed
        if is_ignored and parameter.requires_grad:
            raise AsgradError(
                "join: all processes of a worker must hold the same model, but DDP ignores "
                f"{name!r}."
            )
