"""Stopping a server before the end of its run: on a signal, without workers, or without Ray.

Each of these only sets a flag. The run then stops between two steps and is saved completely.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from asgrad._base.signals import handle_signal
from asgrad._base.system import handle_as_ctrl_c
from asgrad.errors import AsgradError
from asgrad.training.supervisor import Runtime

_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")


class StopRequest:
    """Collects the reasons to stop a server, and passes them on to its training run.

    Parameters
    ----------
    idle_timeout : float or None
        Seconds without a connected worker after which the server stops.
    log : callable
        Receives a line of text for each signal.

    Attributes
    ----------
    runtime : Runtime or None
        The run to stop, while it trains.
    signals : list of int
        The signals that were held back.
    is_idle : bool
        Whether `idle_timeout` has passed.
    error : AsgradError or None
        The loss of the connection to Ray.
    """

    def __init__(self, idle_timeout: float | None, log: Callable[[str], None]):
        self._idle_timeout = idle_timeout
        self._log = log
        self._idle_since: float | None = None
        self.runtime: Runtime | None = None
        self.signals: list[int] = []
        self.is_idle = False
        self.error: AsgradError | None = None

    def check_idle(self, has_workers: bool) -> None:
        """Stop the run if all calls for `idle_timeout` seconds have reported no workers."""
        now = time.monotonic()
        if has_workers:
            self._idle_since = None
        elif self._idle_since is None:
            self._idle_since = now
        elif self._idle_timeout and now - self._idle_since >= self._idle_timeout:
            self.is_idle = True
            self._interrupt()

    def record_error(self, error: AsgradError) -> None:
        """Stop the run because of an `error` that the server raises after saving."""
        self.error = error
        self._interrupt()

    @contextmanager
    def hold_signals(self) -> Iterator[None]:
        """Let Ctrl-C and termination signals stop the run, but never interrupt the block.

        Signals that the process ignores stay ignored. Only the main thread can handle signals.
        """
        with ExitStack() as handlers:
            if threading.current_thread() is threading.main_thread():
                for number in (getattr(signal, name, None) for name in _SIGNALS):
                    if number and signal.getsignal(number) not in (signal.SIG_IGN, None):
                        handlers.enter_context(handle_signal(number, self._record_signal))
            yield

    def forward_signals(self) -> None:
        """Pass the termination signals that were held back to the program, which usually exits.

        The command line reports the result first, and then exits by itself.
        """
        for number in set(self.signals) - {signal.SIGINT}:
            if signal.getsignal(number) is not handle_as_ctrl_c:
                signal.raise_signal(number)

    def _record_signal(self, number: int, frame: object) -> None:
        self.signals.append(number)
        self._interrupt()
        with suppress(RuntimeError, OSError):  # the signal came during a write, or stderr is closed
            self._log(f"received {signal.Signals(number).name}; stopping once the run is saved")

    def _interrupt(self) -> None:
        if self.runtime is not None:
            self.runtime.interrupted = True
