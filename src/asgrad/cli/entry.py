"""Process-level setup of the command line: streams, signals, exit codes and one-line errors.

Nothing slow is imported before `main` runs, so that Ctrl-C is handled from the start.
"""

from __future__ import annotations

import atexit
import errno
import gc
import io
import logging
import os
import signal
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any, TextIO

from asgrad._base.control_characters import MaskedStream, mask_controls
from asgrad._base.encoding import SUBSTITUTE
from asgrad._base.limits import explain_exhaustion
from asgrad._base.signals import handle_signal
from asgrad._base.system import handle_as_ctrl_c
from asgrad.cli.log_handler import log_to_stderr, warn_once
from asgrad.errors import AsgradError, sanitize_name


def main() -> None:
    """Run the command in `sys.argv` and exit. Invalid input gives one line and exit code 2."""
    hook, handlers = sys.unraisablehook, ExitStack()
    try:
        for number in _termination_signals():
            handlers.enter_context(handle_signal(number, handle_as_ctrl_c))
        _prepare_streams()
        _reduce_garbage_collection()
        with warnings.catch_warnings(), log_to_stderr(), explain_exhaustion():
            warnings.showwarning = _show_warning
            # Commands report an interruption themselves, with the way to resume.
            warnings.filterwarnings("ignore", r"\w+: interrupted at step")
            warnings.filterwarnings("ignore", "certify: the bounds are heuristics")  # printed first
            sys.unraisablehook = _handle_unraisable
            # Matplotlib warns about its temporary cache if there is no home directory.
            logging.getLogger("matplotlib").setLevel(logging.ERROR)
            from asgrad.cli.app import run

            code = run()
            sys.stdout.flush()
    except KeyboardInterrupt as error:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # a second Ctrl-C exits immediately
        code = _print_error(f"interrupted. {error}", 130)
    except (AsgradError, Warning) as error:  # warnings are raised under python -W error
        code = _print_error(str(error), 2)
    except RecursionError:
        code = _print_error("an argument or an input file is nested too deeply.", 2)
    except BrokenPipeError:  # the reader closed the pipe, as in asgrad ... | head
        _discard_output()
        code = 1
    except OSError as error:
        _discard_output()
        where = "" if error.filename is None else f": {error.filename}"
        code = _print_error(f"{error.strerror or error}{where}.", 2)
    finally:
        sys.unraisablehook = hook
        handlers.close()
    sys.exit(code)


def _reduce_garbage_collection() -> None:
    """Run garbage collection less often, and not at exit.

    Scanning the long-lived objects of Numba and Matplotlib takes a tenth of a comparison's time.
    """
    gc.set_threshold(20_000)
    atexit.register(gc.freeze)


def _termination_signals() -> Iterator[int]:
    """Yield the signals with which schedulers, containers and closed terminals stop a process.

    Signals that the parent process ignores, as under nohup, are skipped.
    """
    for name in ("SIGTERM", "SIGHUP", "SIGBREAK"):
        number = getattr(signal, name, None)  # Windows has SIGBREAK instead of SIGHUP
        if number is not None and signal.getsignal(number) is signal.SIG_DFL:
            yield number


def _print_error(text: str, code: int) -> int:
    """Print an error on stderr as one line, and return `code`."""
    print(f"asgrad: {' '.join(sanitize_name(word, 300) for word in text.split())}", file=sys.stderr)
    return code


def _show_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: TextIO | None = None,
    line: str | None = None,
) -> None:
    """Log a Python warning without its source location."""
    warn_once(mask_controls(str(message)))  # a progress bar would interpret colors


def _handle_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
    """Handle an unraisable exception, sending SIGINT again if it was a KeyboardInterrupt.

    Ctrl-C is otherwise lost when it arrives in a Python callback of compiled code, such as LLVM's.
    """
    if unraisable.exc_type is KeyboardInterrupt:
        threading.Timer(0.02, _send_ctrl_c).start()
    else:
        sys.__unraisablehook__(unraisable)


def _send_ctrl_c() -> None:
    """Send SIGINT to this process, so that it also wakes the main thread."""
    if sys.platform == "win32":  # there os.kill ends the process without running a handler
        signal.raise_signal(signal.SIGINT)
    else:
        os.kill(os.getpid(), signal.SIGINT)


def _prepare_streams() -> None:
    """Reopen closed standard streams, allow any encoding, and mask control characters."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            try:
                os.fstat(number)
            except OSError:  # otherwise the next opened file gets this descriptor and the output
                os.open(os.devnull, os.O_RDWR)
            stream = open(os.devnull, "w" if number else "r", encoding="utf-8")  # noqa: SIM115
            setattr(sys, name, stream)
    for name in ("stdout", "stderr"):
        output = getattr(sys, name)
        if isinstance(output, io.TextIOWrapper):
            output.reconfigure(errors=SUBSTITUTE)
            if output.isatty() and os.name == "posix":
                buffer = io.BufferedWriter(_Terminal(output.fileno(), "w", closefd=False))
                stream = io.TextIOWrapper(buffer, output.encoding, SUBSTITUTE, line_buffering=True)
                output = stream
        if not isinstance(output, MaskedStream):
            setattr(sys, name, MaskedStream(output))


class _Terminal(io.FileIO):
    """Terminal output that is discarded without an error once the terminal has closed."""

    def write(self, data: Any) -> int:
        """Write `data`, or discard it if the terminal has closed."""
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return memoryview(data).nbytes


def _discard_output() -> None:
    """Redirect stdout to the null device, so that flushing it at exit cannot fail."""
    with suppress(OSError, ValueError):  # stdout has no descriptor, as in a notebook
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
