"""How far work is: a bar where somebody watches, a line now and then elsewhere."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from threading import Lock
from typing import Any

from asgrad.errors import check_callable

Progress = Callable[[float], None] | bool | None
"""Called with the share of the work done since the last call; True: a bar where somebody watches.
"""

_FIRST, _RAREST = 10.0, 600.0  # seconds until the first line, and between later ones at most
_BLINK = 0.5  # the same in a notebook, where a text takes the place of the one before


def progress_context(
    owner: str, what: str, said: Any
) -> AbstractContextManager[Callable[[float], None] | None]:
    """Give whom to tell how far work is, of what somebody has `said` as a `Progress`; or None."""
    if said is True:
        return progress_bar(what)
    if said is not False:
        check_callable(owner, "progress", said)
    return nullcontext(said or None)


@contextmanager
def progress_bar(what: str) -> Iterator[Callable[[float], None]]:
    """Show on stderr how far work is, moved by shares of it.

    On a terminal it is a bar, in a notebook a line that changes; where the output is a file, a line
    after ten seconds, and then each time that as long has passed again.
    """
    from rich.console import Console
    from rich.progress import Progress

    console = Console(stderr=True)
    if console.is_jupyter:
        with notebook_text() as show:
            yield _Lines(what, show, _BLINK, _BLINK)
        return
    if not console.is_terminal:
        say = partial(console.print, highlight=False, markup=False, soft_wrap=True)
        yield _Lines(what, say, _FIRST, _RAREST)
        return
    with Progress(console=console, transient=True) as bar:
        task = bar.add_task(what, total=1.0)
        yield lambda share: bar.advance(task, share)


@contextmanager
def notebook_text() -> Iterator[Callable[[str], None]]:
    """Give what shows a text below a notebook's cell, in the place of the one before.

    The bars of rich need ipywidgets there, and without them show nothing but a warning.
    """
    from IPython.display import display

    handle = display({"text/plain": ""}, raw=True, display_id=True)

    def show(text: str) -> None:
        handle.update({"text/plain": text}, raw=True)

    try:
        yield show
    finally:
        show("")


class _Lines:
    """Says how far work is, ever more rarely; several threads may call it."""

    def __init__(self, what: str, say: Callable[[str], None], first: float, rarest: float):
        self._what, self._say, self._rarest = what, say, rarest
        self._began, self._due = time.monotonic(), first
        self._done = 0.0
        self._lock = Lock()

    def __call__(self, share: float) -> None:
        """Note a share of the work."""
        with self._lock:
            self._done += share
            took = time.monotonic() - self._began
            if took < self._due:
                return
            self._due = took + min(took, self._rarest)
            self._say(f"{self._what}: {self._done:.0%} after {took:.0f} s")
