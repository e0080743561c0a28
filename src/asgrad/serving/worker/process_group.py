"""The communication between the processes of one worker, which train with DDP."""

from __future__ import annotations

import gc
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from asgrad.errors import ArgumentTypeError, AsgradError, describe_error, short_repr

_MESSAGE_BYTES = 2048
_BUCKET_BYTES = 1 << 25  # bounds the temporaries of a broadcast
_TIMEOUT = timedelta(days=20)  # close to the most milliseconds that an int32 holds


def find_wrappers(model: object) -> list[DistributedDataParallel]:
    """Return the DDP modules in `model`, including itself, or else those that wrap it."""
    if not (isinstance(model, torch.nn.Module) and dist.is_available() and dist.is_initialized()):
        return []
    if inside := [m for m in model.modules() if isinstance(m, DistributedDataParallel)]:
        return inside
    gc.collect()  # an abandoned wrapper may have been collected on some ranks only
    own = {parameter for parameter in model.parameters() if parameter.requires_grad}
    wrappers = [o for o in gc.get_objects() if issubclass(type(o), DistributedDataParallel)]
    # A wrapper whose constructor raised has no reducer.
    return [w for w in wrappers if "reducer" in vars(w) and not own.isdisjoint(w.parameters())]


def check_running_wrapper(n_processes: int) -> None:
    """In a forward pass, raise if DDP runs it on more than the worker's `n_processes`."""
    wrapper = DistributedDataParallel._active_ddp_module
    if wrapper is not None and (size := wrapper.process_group.size()) > n_processes:
        raise AsgradError(
            f"join: the {size} processes that DDP connects must form one worker, got a worker of "
            f"{n_processes}. Wrap the model in DDP before join, and leave process_group out."
        )


def choose_process_group(model: object, given: object) -> dist.ProcessGroup | None:
    """Return the processes that form one worker: the `given` group, or else that of DDP, if any."""
    if given is None:
        return next((wrapper.process_group for wrapper in find_wrappers(model)), None)
    if not isinstance(given, dist.ProcessGroup):
        raise ArgumentTypeError(
            "join: process_group must be a torch.distributed.ProcessGroup that contains this "
            f"process, got {short_repr(given)}."
        )
    return given


class GroupChannel:
    """Carries control messages and tensors between rank 0 and the other ranks of a process group.

    Control messages use a gloo group of their own with no practical timeout, because rank 0 may
    wait for a server for longer than the user's group allows. A dead process closes its sockets,
    which raises an error in the others at once.

    Parameters
    ----------
    group : torch.distributed.ProcessGroup
        The group that DDP uses. All of its ranks must create a channel at the same point.
    """

    def __init__(self, group: dist.ProcessGroup):
        ranks = dist.get_process_group_ranks(group)
        self._size = len(ranks)
        self._source = min(ranks)
        self._is_source = group.rank() == 0
        self._device_group = group
        self._control_group = dist.new_group(
            ranks, _TIMEOUT, "gloo", use_local_synchronization=len(ranks) < dist.get_world_size()
        )

    def gather(self, values: Sequence[float]) -> list[list[float]]:
        """Return the `values` of every rank on rank 0, and an empty list on the others."""
        own = torch.tensor(values, dtype=torch.float64, device="cpu")
        rows = [torch.empty_like(own) for _ in range(self._size if self._is_source else 0)]
        with _explain_failure():
            dist.gather(own, rows or None, self._source, self._control_group)
        return [row.tolist() for row in rows]

    def broadcast(self, message: object, n_bytes: int = _MESSAGE_BYTES) -> Any:
        """Return the `message` of rank 0. As JSON, it must fit in `n_bytes`."""
        text = bytearray(json.dumps(message).ljust(n_bytes), "ascii")
        with _explain_failure():
            buffer = torch.frombuffer(text, dtype=torch.uint8)
            dist.broadcast(buffer, self._source, self._control_group)
        return json.loads(text)

    def copy_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        """Overwrite `tensors` with those of rank 0. Device tensors travel as DDP's gradients do."""
        for group, is_cpu in ((self._control_group, True), (self._device_group, False)):
            if chosen := [tensor.detach() for tensor in tensors if tensor.is_cpu == is_cpu]:
                with _explain_failure():
                    dist._broadcast_coalesced(group, chosen, _BUCKET_BYTES, 0)

    def close(self, has_failed: bool) -> None:
        """Release the groups. After a failure, ranks that wait for this one raise an error."""
        if has_failed:
            with suppress(ValueError, AssertionError):  # the script has destroyed all groups
                dist.destroy_process_group(self._control_group)
        del self._control_group, self._device_group


@contextmanager
def _explain_failure() -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise AsgradError(
            f"join: another process of this worker has failed or exited: {describe_error(error)}"
        ) from error
