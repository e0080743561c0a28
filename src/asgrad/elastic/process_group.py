"""The processes of one training, and what they tell one another; needs the extra `torch`."""

from __future__ import annotations

import os
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from asgrad.errors import AsgradError, check_positive

_LOOK = 5e-5
"""Seconds between two looks at what is under way: a wait within gloo would not hear Ctrl-C."""
_KEPT = 4  # works; gloo has two threads


def connect(timeout: float = 300.0) -> None:
    """Initialise `torch.distributed` with gloo, as torchrun says; alone without it.

    Parameters
    ----------
    timeout : float > 0
        Seconds after which processes that do not come are given up.

    Raises
    ------
    AsgradError
        If the others cannot be reached, or gloo finds no network address.
    """
    check_positive("connect", "timeout", timeout)
    if dist.is_initialized():
        return
    if "RANK" in os.environ:
        open_group(timeout)
    else:
        open_group(timeout, store=dist.HashStore(), rank=0, world_size=1)


def open_group(timeout: float, **place: Any) -> None:
    """Initialise `torch.distributed` with gloo."""
    try:
        dist.init_process_group("gloo", timeout=_span(timeout), **place)
    except (RuntimeError, ValueError) as error:  # torch has kinds of its own, all of them these
        raise _refused("connect", error) from error


def _span(seconds: float) -> timedelta:
    """Return a time as gloo takes it; it cannot wait for centuries."""
    return timedelta(seconds=min(seconds, 1e9))


def _refused(owner: str, error: Exception) -> AsgradError:
    """Return the error for processes that cannot come together."""
    return AsgradError(
        f"{owner}: gloo cannot connect the processes: {_first_line(str(error))}. "
        "GLOO_SOCKET_IFNAME must name a network interface that they share, such as lo on one "
        "machine; MASTER_ADDR and MASTER_PORT a free port of process 0."
    )


def _first_line(text: str) -> str:
    """Return what gloo says, without the place in its code."""
    return re.sub(r"^.*(\] |nullptr\. )", "", text.strip().split("\n")[0]).rstrip(".")


class Processes:
    """A group of its own for a scheduler, so that it can be mixed up with nothing else.

    Parameters
    ----------
    timeout : float
        Seconds after which a process that does not answer is given up.
    """

    def __init__(self, timeout: float):
        self.timeout = timeout
        try:
            self._group = dist.new_group(backend="gloo", timeout=_span(timeout))
        except (RuntimeError, ValueError) as error:
            raise _refused("Scheduler", error) from error
        self.count = dist.get_world_size(self._group)
        self._last: deque[Any] = deque(maxlen=_KEPT)

    def add_up(self, flat: torch.Tensor) -> Any:
        """Begin to replace a vector by its sum over all processes; return the work."""
        with self.expected("the gradients"):
            return self._begin(dist.all_reduce, flat)

    def wait_for(self, work: Any, what: str) -> None:
        """Wait until a work is done."""
        with self.expected(what):
            while not work.is_completed():
                time.sleep(_LOOK)
            work.wait()

    def share(self, tensors: Sequence[torch.Tensor]) -> None:
        """Give all processes the numbers of process 0."""
        with self.expected("the model of process 0"), torch.no_grad():
            for tensor in tensors:
                self._begin(dist.broadcast, tensor, 0).wait()

    def gathered(self, numbers: np.ndarray) -> np.ndarray:
        """Return the numbers of all processes, of equal shapes, along a new first axis."""
        own = torch.from_numpy(np.ascontiguousarray(numbers))
        found = [torch.empty_like(own) for _ in range(self.count)]
        with self.expected("the records"):
            self._begin(dist.all_gather, found, own).wait()
        return torch.stack(found).numpy()

    def check_alike(self, lines: Sequence[str]) -> None:
        """Refuse processes whose lines differ, in every one of them."""
        own = np.frombuffer("\n".join(lines).encode(), np.uint8)
        padded = np.zeros(self.gathered(np.array([own.size])).max(), np.uint8)
        padded[: own.size] = own
        texts = [bytes(text).rstrip(b"\0").decode() for text in self.gathered(padded)]
        first, *others = [[*text.split("\n"), "nothing more"] for text in texts]
        for process, other in enumerate(others, 1):
            for one, another in zip(first, other, strict=False):
                if one != another:
                    raise AsgradError(
                        "Scheduler: all processes must have the same rule, layers and settings of "
                        f"the optimizer; process 0 has {one}, process {process} has {another}."
                    )

    def close(self) -> None:
        """Give up the group."""
        dist.destroy_process_group(self._group)
        del self._group
        self._last.clear()

    def _begin(self, collective: Callable[..., Any], *arguments: Any) -> Any:
        """Begin a collective; return its work, of which the last few outlive the group.

        Else a thread of gloo may be the last to let go of a tensor, for which it needs the GIL;
        and PyTorch 2.5 holds that while it waits for those threads to end.
        """
        self._last.append(collective(*arguments, group=self._group, async_op=True))
        return self._last[-1]

    @contextmanager
    def expected(self, what: str) -> Iterator[None]:
        """Say in one line what did not come, and why."""
        try:
            yield
        except RuntimeError as error:
            text = str(error)
            if re.search("timed out|timeout", text, re.IGNORECASE):
                reason = f"another process did not answer for {self.timeout:g} s"
            elif re.search("closed|reset|[Bb]roken pipe", text):
                reason = "another process has ended"
            else:
                reason = _first_line(text)
            raise AsgradError(
                f"Scheduler: process {dist.get_rank()} waited in vain for {what}: {reason}."
            ) from error
