"""Run the asgrad command line in the current process."""

import contextlib
import io
import shlex
import sys


def command(line, codes=(0,)):
    """Run `asgrad LINE`, assert that its exit code is in `codes`, and return its stdout."""
    from asgrad.cli import main

    stdout, stderr, argv, code = io.StringIO(), io.StringIO(), sys.argv, 0
    sys.argv = ["asgrad", *shlex.split(line)]
    try:
        with contextlib.redirect_stdout(stdout), contextlib.redirect_stderr(stderr):
            main()
    except SystemExit as error:
        code = error.code or 0
    finally:
        sys.argv = argv
    message = " ".join((stderr.getvalue().strip().splitlines() or [""])[-1].split())
    assert code in codes, f"`asgrad {line}` exited with {code}: {message}"
    return stdout.getvalue()
