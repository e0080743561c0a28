"""Startup times: import, ``--help``, and `compare` and `certify` with a cold and a warm cache.

``python -m bench.startup [CHECKOUT] [--repeats N] [--only CASE ...]`` times `compare` side by side
with version 0.16.0 or another checkout, in alternating runs. The cases "network", "perceptron" and
"softmax" need Fashion-MNIST, and the first also PyTorch.
"""

from __future__ import annotations

import argparse
import io
import os
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.processor import describe_processor


class _Usage(NamedTuple):
    """The wall-clock seconds, CPU seconds and peak memory of a command."""

    seconds: float
    cpu_seconds: float
    n_bytes: float


_Pair = tuple[_Usage, _Usage]
"""The usage of a command in this checkout and in the other."""


class _Case(NamedTuple):
    """The options of `compare` in both checkouts.

    If `is_warm`, a short untimed run of each command first compiles what it needs.
    """

    title: str
    options: str
    is_warm: bool = True


_ROOT = Path(__file__).resolve().parents[1]
_RELEASE = "a0d78a18"  # version 0.16.0
_PRESET = "--preset first-run"
_SHORT = "--until-time 20 --seeds 1 --evaluations 1 --stepsizes 0.01"
_IMAGES = "--data fashion-mnist --methods sync,pure --split shared --until-time 300 --problem"
_CASES = {  # the first needs the empty cache
    "first": _Case("The preset, with compilation", _PRESET, False),
    "preset": _Case("The preset", _PRESET),
    "default": _Case("Each side's default comparison", ""),
    "network": _Case("An MLP on Fashion-MNIST", f"{_IMAGES} mlp"),
    "perceptron": _Case("The perceptron on Fashion-MNIST", f"{_IMAGES} perceptron"),
    "softmax": _Case("Softmax on Fashion-MNIST", f"{_IMAGES} softmax"),
}


def _time_command(command: list[str], **environment: str) -> _Usage:
    """Run a command and return its usage, on Windows only the seconds. Raise if it fails."""
    start = time.perf_counter()
    cpu_seconds = n_bytes = float("nan")
    with subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, env=os.environ | environment
    ) as process:
        errors = process.stderr.read()
        if hasattr(os, "wait4"):
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            cpu_seconds = usage.ru_utime + usage.ru_stime
            n_bytes = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command, stderr=errors)
    return _Usage(time.perf_counter() - start, cpu_seconds, n_bytes)


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per command. An empty Numba cache stands for a fresh installation."""
    asgrad = [sys.executable, "-m", "asgrad"]
    with tempfile.TemporaryDirectory() as folder:
        empty = {"NUMBA_CACHE_DIR": folder}
        for job, command, environment in (
            ("import asgrad (goal 1 s)", [sys.executable, "-c", "import asgrad"], {}),
            (
                "import compare and problems (goal 1 s)",
                [sys.executable, "-c", "import asgrad; asgrad.compare; asgrad.problems"],
                {},
            ),
            ("asgrad --help (goal 0.5 s)", [*asgrad, "--help"], {}),
            (
                "first compare, compilation included (goal 30 s)",
                [*asgrad, "compare", "--out", f"{folder}/first"],
                empty,
            ),
            (
                "second compare (goal 15 s)",
                [*asgrad, "compare", "--out", f"{folder}/second"],
                empty,
            ),
        ):
            seconds, cpu_seconds, _ = _time_command(command, **environment)
            result = f"{seconds:.2f} s ({cpu_seconds:.2f} s CPU)"
            yield {"job": job, "asgrad": result, "plain": "", "ratio": None, "goal": None}
        yield _measure_certify(folder)


def _measure_certify(folder: str) -> dict[str, object]:
    """Time `certify` and the comparison that it explains, in alternating runs."""
    asgrad = [sys.executable, "-m", "asgrad"]
    first, *warm = (
        [
            _time_command([*asgrad, *command, f"{folder}/{repeat}"], NUMBA_CACHE_DIR=folder)[0]
            for command in (["compare", "--out"], ["certify"])
        ]
        for repeat in range(4)
    )
    compare, certify = map(median, zip(*warm, strict=True))
    return {
        "job": "certify the default comparison",
        "asgrad": f"{certify:.1f} s ({first[1]:.1f} s with compilation)",
        "plain": f"{compare:.1f} s (compare)",
        "ratio": compare / certify,
        "goal": 1.0,
    }


def copy_sources(checkout: Path | None, folder: Path) -> None:
    """Put the sources of `checkout`, or of the release, into `folder`, without compiled files."""
    if checkout:
        shutil.copytree(
            checkout / "src", folder / "src", ignore=shutil.ignore_patterns("__pycache__")
        )
        return
    command = ["git", "-C", str(_ROOT), "archive", "--format=zip", _RELEASE, "src"]
    archive = subprocess.run(command, check=True, capture_output=True).stdout
    zipfile.ZipFile(io.BytesIO(archive)).extractall(folder)


def _time_compare(folder: Path, options: str) -> _Usage:
    """Return the usage of `compare` from the sources in `folder`."""
    out = Path(tempfile.mkdtemp(dir=folder), "run")
    return _time_command(
        [sys.executable, "-m", "asgrad", "compare", *options.split(), "--out", str(out)],
        NUMBA_CACHE_DIR=str(folder / "kernels"),
        PYTHONPATH=str(folder / "src"),
        PYTHONDONTWRITEBYTECODE="",
    )


def _time_cases(checkout: Path | None, cases: list[str]) -> Iterator[tuple[str, _Pair]]:
    """Yield the name of each case with its times here and in `checkout`, from fresh copies."""
    with tempfile.TemporaryDirectory() as temporary:
        folders = [Path(temporary, side) for side in ("this", "other")]
        copy_sources(_ROOT, folders[0])
        copy_sources(checkout, folders[1])

        @cache
        def measure(folder: Path, options: str, is_warm: bool) -> _Usage:
            if is_warm:
                _time_compare(folder, f"{options} {_SHORT}")
            return _time_compare(folder, options)

        for name in cases:
            case = _CASES[name]
            this, other = (measure(folder, case.options, case.is_warm) for folder in folders)
            yield name, (this, other)


def _print_case(name: str, pairs: list[_Pair]) -> None:
    """Print the median times of both checkouts in the repetitions `pairs`, and their ratio."""
    print(f"{_CASES[name].title}:")
    medians = []
    for side, runs in zip(("this", "other"), zip(*pairs, strict=True), strict=True):
        seconds, cpu_seconds, n_bytes = zip(*runs, strict=True)
        medians.append(median(seconds))
        print(
            f"  {side} checkout: {medians[-1]:.1f} s "
            f"({min(seconds):.1f}–{max(seconds):.1f}; {median(cpu_seconds):.1f} s CPU), "
            f"{median(n_bytes) / 1e9:.2f} GB"
        )
    print(f"  this / other: {medians[0] / medians[1]:.2f}", flush=True)


def main() -> None:
    """Print the median times of `compare` in this checkout and in another one, and their ratios."""
    parser = argparse.ArgumentParser(prog="bench.startup")
    parser.add_argument(
        "checkout",
        type=Path,
        nargs="?",
        help="root folder of the other checkout (default: version 0.16.0, from the git history)",
    )
    parser.add_argument("--repeats", type=int, default=1, help="runs of each kind (default: 1)")
    parser.add_argument("--only", choices=_CASES, nargs="+", help="time only these cases")
    args = parser.parse_args()
    # Otherwise Python would import the installed asgrad, and compare it with itself.
    if args.checkout and not (args.checkout / "src/asgrad/__init__.py").is_file():
        parser.error(f"checkout must contain src/asgrad, got {args.checkout}")
    if args.repeats < 1:
        parser.error(f"--repeats must be at least 1, got {args.repeats}")
    cases = [name for name in _CASES if name in (args.only or _CASES)]
    print(f"Processor: {describe_processor()}", flush=True)
    pairs: dict[str, list[_Pair]] = {name: [] for name in cases}
    try:
        for _ in range(args.repeats):
            for name, pair in _time_cases(args.checkout, cases):
                pairs[name].append(pair)
                if len(pairs[name]) == args.repeats:
                    _print_case(name, pairs[name])
    except subprocess.CalledProcessError as error:
        sys.exit(f"{' '.join(error.cmd)} failed:\n{error.stderr.decode(errors='replace')}")


if __name__ == "__main__":
    main()
