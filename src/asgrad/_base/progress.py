"""Progress reporting: a bar on terminals, and periodic lines in notebooks and log files."""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from threading import Lock
from typing import Any

from asgrad._base.system import thread_clock
from asgrad.errors import check_callable

Progress = Callable[[float], None] | bool | None
"""A callback that receives the fraction of work done since its last call, or True for a bar."""

# Seconds until the first line, and the longest interval between lines.
_FIRST_DELAY, _MAX_INTERVAL = 10.0, 600.0
_SLOW_SECONDS = 5.0  # after which `report_if_slow` prints
_NOTEBOOK_INTERVAL = 0.5  # seconds between updates in a notebook
_IS_IN_CALL = ContextVar("is_in_call", default=False)
_silent_calls: list[None] = []  # not a context variable, because a call's threads compile too


def progress_context(
    caller: str, title: str, progress: Any
) -> AbstractContextManager[Callable[[float], None] | None]:
    """Return a context manager that yields the callback for a `progress` argument, or None."""
    if progress is True:
        return progress_bar(title)
    if progress is not False:
        check_callable(caller, "progress", progress)
    return nullcontext(progress or None)


@contextmanager
def public_call(progress: object) -> Iterator[None]:
    """Hide notices in the block if `progress` is False, unless asgrad itself makes the call."""
    is_silent, token = progress is False and not _IS_IN_CALL.get(), _IS_IN_CALL.set(True)
    _silent_calls.extend([None] * is_silent)
    try:
        yield
    finally:
        _IS_IN_CALL.reset(token)
        if is_silent:
            _silent_calls.pop()


def may_print_notices() -> bool:
    """Return False during a call with progress=False, and in workers of Ray, `launch` or pools."""
    is_worker = "RAY_RAYLET_PID" in os.environ or "ASGRAD_RANK" in os.environ
    return not (_silent_calls or is_worker or multiprocessing.parent_process())


def is_interactive() -> bool:
    """Return True if progress would appear in a terminal or a notebook."""
    from rich.console import Console

    console = Console(stderr=True)
    return console.is_jupyter or console.is_terminal


@contextmanager
def progress_bar(title: str) -> Iterator[Callable[[float], None]]:
    """Yield a callback that advances a progress display on stderr by a fraction of the work.

    A terminal shows a bar, and a notebook one updating line. Redirected output gets a line after
    ten seconds, and another each time the elapsed time doubles, at least every ten minutes.
    """
    from rich.console import Console
    from rich.progress import Progress

    console = Console(stderr=True)
    if console.is_jupyter:
        with notebook_text() as show:
            yield _LineReporter(title, show, _NOTEBOOK_INTERVAL, _NOTEBOOK_INTERVAL)
        return
    if not console.is_terminal:
        yield _LineReporter(title, print_progress, _FIRST_DELAY, _MAX_INTERVAL)
        return
    # Rich prints above the bar, on stderr, which would take the lines out of a redirected stdout.
    shares_terminal = Console().is_terminal
    with Progress(console=console, transient=True, redirect_stdout=shares_terminal) as bar:
        task = bar.add_task(title, total=1.0)

        def advance(fraction: float) -> None:
            bar.update(task, advance=fraction, description=title + _get_label(advance))

        yield advance


def label_progress(progress: object, describe: Callable[[], str]) -> None:
    """Add the current text of `describe` to a display of `progress_bar`, but not to a user's."""
    if getattr(progress, "__module__", None) == __name__:
        vars(progress)["describe"] = describe


def _get_label(progress: object) -> str:
    describe = vars(progress).get("describe")
    return f" ({describe()})" if describe else ""


def report_if_slow(title: str) -> Callable[[float], None]:
    """Return a progress callback for this thread, which prints lines only after five seconds.

    Waiting for a CPU does not count, so a quick task stays silent on a busy machine.
    """
    return _LineReporter(title, print_progress, _SLOW_SECONDS, _FIRST_DELAY, thread_clock)


def print_progress(line: str) -> None:
    """Print a line on stderr in one write, or drop it if that fails."""
    with suppress(OSError, ValueError):  # a full disk or a closed stream must not end a run
        print(f"{line}\n", end="", file=sys.stderr, flush=True)


@contextmanager
def notebook_text() -> Iterator[Callable[[str], None]]:
    """Yield a function that shows text below a notebook cell, replacing the previous text.

    Rich's bars need ipywidgets in a notebook and show only a warning without it.
    """
    from IPython.display import display

    handle = display({"text/plain": ""}, raw=True, display_id=True)

    def show(text: str) -> None:
        handle.update({"text/plain": text}, raw=True)

    try:
        yield show
    finally:
        show("")


class _LineReporter:
    """A thread-safe progress callback that writes lines at growing intervals."""

    def __init__(
        self,
        title: str,
        write: Callable[[str], None],
        first_delay: float,
        max_interval: float,
        clock: Callable[[], float] | None = None,
    ):
        self._title, self._write, self._max_interval = title, write, max_interval
        self._clock = clock or time.monotonic
        self._start, self._due = self._clock(), first_delay
        self._done = 0.0
        self._lock = Lock()

    def __call__(self, fraction: float) -> None:
        """Add a fraction of the work, and write a line if one is due."""
        with self._lock:
            self._done += fraction
            elapsed = self._clock() - self._start
            if elapsed < self._due:
                return
            self._due = elapsed + min(elapsed, self._max_interval)
            self._write(f"{self._title}: {self._done:.0%} after {elapsed:.0f} s{_get_label(self)}")
