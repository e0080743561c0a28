"""Handlers of termination signals that the processes which a user's code starts do not inherit.

A pool ends its processes with SIGTERM and waits for them, so they must not delay or ignore it.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

_active: list[tuple[int, Any, Any]] = []
"""The signal, the handler and the previous handler of each open `handle_signal` block."""
_forking = threading.local()


@contextmanager
def handle_signal(number: int, handler: Callable[[int, Any], object]) -> Iterator[None]:
    """Call `handler` for a signal inside the block, but not in a forked child.

    Only the main thread may enter it. A handler that the block sets itself stays.
    """
    _active.append(entry := (number, handler, signal.getsignal(number)))
    try:
        signal.signal(number, handler)
        yield
    finally:
        _restore(*entry)
        _active.remove(entry)


def _restore(number: int, handler: Any, previous: Any) -> None:
    if signal.getsignal(number) is handler:
        signal.signal(number, signal.SIG_DFL if previous is None else previous)


@contextmanager
def shield_children() -> Iterator[None]:
    """Block SIGTERM for good in the processes and threads that start inside the block."""
    with _mask_sigterm(is_blocked=True):
        yield


@contextmanager
def unshield_children() -> Iterator[None]:
    """In a process from `shield_children`, ignore SIGTERM without passing that on to children."""
    is_main = threading.current_thread() is threading.main_thread()
    if not (is_main and os.name == "posix" and signal.SIGTERM in _get_mask()):
        yield
        return
    with handle_signal(signal.SIGTERM, lambda *_: None), _mask_sigterm(is_blocked=False):
        yield


def _get_mask() -> set[int | signal.Signals]:
    return signal.pthread_sigmask(signal.SIG_BLOCK, [])


@contextmanager
def _mask_sigterm(*, is_blocked: bool) -> Iterator[None]:
    how = signal.SIG_BLOCK if is_blocked else signal.SIG_UNBLOCK
    mask = signal.pthread_sigmask(how, [signal.SIGTERM])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _before_fork() -> None:
    """Hold the signals back, because a child discards those that arrive before its first line."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [entry[0] for entry in _active])


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    for entry in reversed(_active):
        _restore(*entry)
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child
    )
