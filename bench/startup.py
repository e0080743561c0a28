"""Startup times: import, ``--help``, and `compare` and `certify` with a cold and a warm cache.

``python -m bench.startup CHECKOUT [--repeats N]`` times `compare` side by side with another
checkout of asgrad, in alternating runs.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median


def _time_command(command: list[str], **environment: str) -> tuple[float, float]:
    """Run a command and return its wall-clock and CPU seconds. Raise an error if it fails."""
    start, before = time.perf_counter(), os.times()
    subprocess.run(command, check=True, capture_output=True, env={**os.environ, **environment})
    seconds, after = time.perf_counter() - start, os.times()
    used = after.children_user + after.children_system
    return seconds, used - before.children_user - before.children_system


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per command. An empty Numba cache stands for a fresh installation."""
    asgrad = [sys.executable, "-m", "asgrad"]
    with tempfile.TemporaryDirectory() as folder:
        cache = {"NUMBA_CACHE_DIR": folder}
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
                cache,
            ),
            (
                "second compare (goal 15 s)",
                [*asgrad, "compare", "--out", f"{folder}/second"],
                cache,
            ),
        ):
            seconds, cpu_seconds = _time_command(command, **environment)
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


def _time_compare(checkout: Path) -> dict[str, tuple[float, float]]:
    """Return the wall-clock and CPU seconds of a first and a second `compare` of `checkout`."""
    with tempfile.TemporaryDirectory() as folder:
        return {
            name: _time_command(
                [sys.executable, "-m", "asgrad", "compare", "--out", f"{folder}/{name}"],
                NUMBA_CACHE_DIR=folder,
                PYTHONPATH=str(checkout / "src"),
            )
            for name in ("first", "second")
        }


def main() -> None:
    """Print the median times of `compare` in this checkout and in another one, and their ratio."""
    parser = argparse.ArgumentParser(prog="bench.startup")
    parser.add_argument("checkout", type=Path, help="root folder of the other checkout")
    parser.add_argument("--repeats", type=int, default=3, help="runs of each kind (default: 3)")
    args = parser.parse_args()
    # Otherwise Python would import the installed asgrad, and compare it with itself.
    if not (args.checkout / "src/asgrad/__init__.py").is_file():
        parser.error(f"checkout must contain src/asgrad, got {args.checkout}")
    if args.repeats < 1:
        parser.error(f"--repeats must be at least 1, got {args.repeats}")
    checkouts = {"this": Path(__file__).resolve().parents[1], "other": args.checkout.resolve()}
    runs = [
        {side: _time_compare(checkout) for side, checkout in checkouts.items()}
        for _ in range(args.repeats)
    ]
    for name in ("first", "second"):
        medians = {}
        for side in checkouts:
            seconds, cpu_seconds = zip(*(run[side][name] for run in runs), strict=True)
            medians[side] = median(seconds)
            print(
                f"{name} compare, {side} checkout: {medians[side]:.1f} s "
                f"({min(seconds):.1f}–{max(seconds):.1f}; {median(cpu_seconds):.1f} s CPU)"
            )
        print(f"{name} compare, this / other: {medians['this'] / medians['other']:.2f}")


if __name__ == "__main__":
    main()
