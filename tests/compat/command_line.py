"""Run the asgrad command line in the current process."""

import contextlib
import io
import shlex
import sys


def run(line, codes=(0,)):
    """Run `asgrad LINE`, assert that its exit code is in `codes`, and return stdout and stderr."""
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
    return stdout.getvalue(), stderr.getvalue()


def command(line, codes=(0,)):
    """Run `asgrad LINE`, assert that its exit code is in `codes`, and return its stdout."""
    return run(line, codes)[0]


def get_messages(line, codes=(0,)):
    """Run `asgrad LINE`, and return its notes and warnings as one line."""
    return " ".join(run(line, codes)[1].split())


def get_error(line):
    """Run `asgrad LINE`, which must reject its input, and return its error."""
    return run(line, codes=(2,))[1].strip().splitlines()[-1]
