"""The command line as a process: its streams, its exit code, and errors as one line.

Nothing slow is imported before `main` runs, so that Ctrl-C is heard from the beginning.
"""

from __future__ import annotations

import atexit
import codecs
import errno
import gc
import io
import os
import signal
import sys
import threading
import warnings
from collections.abc import Iterator
from typing import Any, TextIO

from asgrad.errors import AsgradError, sanitize_name

# What stands for our signs where the output's encoding lacks them: one for one, as tables need it.
_PLAIN = dict(zip("‖∇γλτα→×…≤≥·±−—", "|Dylta>x.<>*+--", strict=True))


def main() -> None:
    """Run the command line; an error is one plain line and exit code 2."""
    hook, ends = sys.unraisablehook, list(_ends())
    try:
        for number in ends:
            signal.signal(number, _end)
        _prepare_streams()
        _collect_seldom()
        with warnings.catch_warnings():
            warnings.showwarning = _show_warning
            sys.unraisablehook = _interrupt_again
            _hush_matplotlib()
            from asgrad.cli.app import run

            code = run()
            sys.stdout.flush()
    except KeyboardInterrupt as error:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # a second one ends what is left at once
        code = _say(f"interrupted. {error}", 130)
    except (AsgradError, Warning) as error:  # a warning is raised under python -W error
        code = _say(str(error), 2)
    except RecursionError:
        code = _say("what was given, or a file of it, is nested too deeply.", 2)
    except BrokenPipeError:  # who reads has read enough: asgrad ... | head
        _discard_output()
        code = 1
    except OSError as error:
        _discard_output()
        where = "" if error.filename is None else f": {error.filename}"
        code = _say(f"{error.strerror or error}{where}.", 2)
    finally:
        sys.unraisablehook = hook
        for number in ends:
            signal.signal(number, signal.SIG_DFL)
    sys.exit(code)


def _collect_seldom() -> None:
    """Have Python look for garbage less often, and not in the end: among the objects of Numba and
    matplotlib, which are none, that took a tenth of a comparison's time."""
    gc.set_threshold(20_000)
    atexit.register(gc.freeze)


def _ends() -> Iterator[int]:
    """Yield the signals by which schedulers, containers and closed terminals end a process, unless
    whoever started it has them ignored, as nohup does."""
    for name in ("SIGTERM", "SIGHUP"):
        number = getattr(signal, name, None)  # Windows has no SIGHUP
        if number is not None and signal.getsignal(number) is signal.SIG_DFL:
            yield number


def _end(number: int, frame: Any) -> None:
    """Take such a signal for Ctrl-C, which ends things in order."""
    heard = signal.getsignal(signal.SIGINT)
    if not callable(heard):  # ignored, as where a shell has started us in the background
        raise KeyboardInterrupt
    heard(signal.SIGINT, frame)


def _say(text: str, code: int) -> int:
    """Say why the command ends; return its exit code."""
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
    """Show a warning as one line, without the place in the code."""
    print(f"asgrad: warning: {' '.join(str(message).split())}", file=file or sys.stderr)


def _interrupt_again(lost: Any) -> None:
    """Deal with an exception that nobody can catch: Ctrl-C is heard a moment later.

    It is lost where it is raised within a function that compiled code calls, as LLVM does ours.
    """
    if lost.exc_type is KeyboardInterrupt:
        threading.Timer(0.02, os.kill, (os.getpid(), signal.SIGINT)).start()
    else:
        sys.__unraisablehook__(lost)


def _hush_matplotlib() -> None:
    """Let it say nothing of caches that it makes for itself where there is no home."""
    import logging

    logging.getLogger("matplotlib").setLevel(logging.ERROR)


def _prepare_streams() -> None:
    """Open the streams that are closed, and let every text be written, whatever the encoding."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            try:
                os.fstat(number)
            except OSError:  # the next file would take its place, and what is printed
                os.open(os.devnull, os.O_RDWR)
            stream = open(os.devnull, "w" if number else "r", encoding="utf-8")  # noqa: SIM115
            setattr(sys, name, stream)
    codecs.register_error("asgrad", _in_plain_signs)
    for name in ("stdout", "stderr"):
        output = getattr(sys, name)
        if isinstance(output, io.TextIOWrapper):
            output.reconfigure(errors="asgrad")
            if output.isatty() and os.name == "posix":
                lasting = io.BufferedWriter(_Terminal(output.fileno(), "w", closefd=False))
                stream = io.TextIOWrapper(lasting, output.encoding, "asgrad", line_buffering=True)
                setattr(sys, name, stream)


class _Terminal(io.FileIO):
    """A terminal; once it is closed, what is written to it is lost, and nothing else."""

    def write(self, data: Any) -> int:
        """Write to it, if it is there."""
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return memoryview(data).nbytes


def _in_plain_signs(error: Any) -> tuple[str, int]:
    """Replace what cannot be written in the output's encoding, sign by sign."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    lacking = error.object[error.start : error.end]
    return "".join(_PLAIN.get(sign, "?") for sign in lacking), error.end


def _discard_output() -> None:
    """Throw away what is still to be printed, since it cannot be."""
    try:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except (OSError, ValueError):  # no file at all, as in a notebook
        return
