"""Run the benchmarks of `ag.join`. They need Linux, `pip install '.[bench]'` and about an hour.

Usage: ``python -m bench.own_loop [SCENARIO ...] [--seeds N] [--cache FILE]``

They run in a network namespace of their own, because torchft listens on all interfaces and the
slow link is a queue on the loopback interface.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from bench.__main__ import print_row
from bench.own_loop import footprint, kills, projection, race
from bench.own_loop.workloads import get_workload
from bench.processor import describe_processor


def main() -> None:
    """Run the selected scenarios and print their rows."""
    choices = [*race.SCENARIOS, "kills", "memory", "projection"]
    parser = argparse.ArgumentParser(prog="bench.own_loop")
    parser.add_argument("scenarios", nargs="*", default=choices, help=", ".join(choices))
    parser.add_argument("--seeds", type=int, default=5, help="seeds per system; 0 only tunes")
    parser.add_argument("--other-seeds", type=int, default=5, help="for peers without a goal")
    parser.add_argument(
        "--cache", type=Path, default="bench/results/own_loop.json",
        help="file of finished trials; delete it to measure them again",
    )  # fmt: skip
    arguments = parser.parse_args()
    if unknown := set(arguments.scenarios) - set(choices):
        parser.error(f"scenario must be one of {', '.join(choices)}, got {min(unknown)}")
    if "BENCH_IN_NAMESPACE" not in os.environ:
        get_workload("fashion")  # downloads need the network
        if "memory" in arguments.scenarios:
            footprint.download()
        os.environ["BENCH_IN_NAMESPACE"] = "1"
        script = 'ip link set lo up && hostname localhost && exec "$@"'
        command = [sys.executable, "-m", "bench.own_loop", *sys.argv[1:]]
        os.execvp("unshare", ["unshare", "-rnu", "sh", "-c", script, "sh", *command])
    arguments.cache.parent.mkdir(parents=True, exist_ok=True)
    print(f"Processor: {describe_processor()}")
    for name in arguments.scenarios:
        others = {"kills": kills.run, "memory": footprint.run, "projection": projection.run}
        seeds = arguments.seeds, arguments.other_seeds
        rows = others[name]() if name in others else race.run(name, arguments.cache, *seeds)
        for row in rows:
            ratio, goal = (f"{row[key]:.3g}×" if row[key] else "" for key in ("ratio", "goal"))
            print_row(row["job"], row["asgrad"], row["plain"], ratio, goal)


if __name__ == "__main__":
    main()
