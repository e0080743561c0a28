"""Run the benchmarks of `ag.join`. Needs Linux, the extra `bench-torchft` and over two hours.

Usage: ``python -m bench.own_loop [SCENARIO ...] [--systems NAME ...] [--seeds N] [--retune]``

They run in a network namespace of their own, because torchft listens on all interfaces and the
slow link is a queue on the loopback interface.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

import torch

from bench.__main__ import print_row
from bench.own_loop import (
    footprint,
    kills,
    learning_rate,
    many_workers,
    projection,
    race,
    unequal_data,
)
from bench.own_loop.workloads import Intents, get_workload
from bench.processor import describe_processor


def main() -> None:
    """Run the selected scenarios and print their rows."""
    choices = [*race.SCENARIOS, "unequal-data", "kills", "memory", "projection"]
    choices += ["fast-unequal-data", "many-workers", *learning_rate.SCENARIOS]
    parser = argparse.ArgumentParser(prog="bench.own_loop")
    parser.add_argument("scenarios", nargs="*", help=", ".join(choices))
    parser.add_argument("--seeds", type=int, default=5, help="reporting seeds per system")
    parser.add_argument("--seconds", type=float, default=40.0, help="length of a run")
    parser.add_argument("--systems", nargs="+", default=race.SYSTEMS, choices=race.SYSTEMS)
    parser.add_argument("--retune", action="store_true", help="tune again, from tuned.toml")
    parser.add_argument("--data", type=Path, help="folder of Banking77, for fine-tuning")
    rows = list(unequal_data.ROWS)
    parser.add_argument("--rows", nargs="+", default=rows, choices=rows, help="of unequal-data")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--virtual", action="store_true", help="emulate the reporting runs too")
    mode.add_argument("--once", action="store_true", help="one uncached run of asgrad")
    parser.add_argument(
        "--cache", type=Path, default="bench/results/own_loop",
        help="folder of finished trials; delete it to measure them again",
    )  # fmt: skip
    arguments = parser.parse_args()
    if unknown := set(arguments.scenarios) - set(choices):
        parser.error(f"scenario must be one of {', '.join(choices)}, got {min(unknown)}")
    need_data = {"fine-tuning", "tuned-fine-tuning"}
    if not arguments.scenarios:
        arguments.scenarios = [name for name in choices if arguments.data or name not in need_data]
    if need_data & set(arguments.scenarios):
        files = "train.csv", "test.csv"
        if not (arguments.data and all((arguments.data / name).is_file() for name in files)):
            parser.error("fine-tuning requires --data, a folder with train.csv and test.csv")
        Intents.folder = arguments.data
    if "BENCH_IN_NAMESPACE" not in os.environ:
        trials = {name: trial for name, (trial, _) in race.SCENARIOS.items()}
        trials |= learning_rate.SCENARIOS
        for name in arguments.scenarios:  # downloads need the network
            get_workload(trials[name].workload if name in trials else "fashion")
        if "memory" in arguments.scenarios:
            footprint.download()
        os.environ.update(BENCH_IN_NAMESPACE="1", HF_HUB_OFFLINE="1")
        os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
        script = 'ip link set lo up && hostname localhost && exec "$@"'
        command = [sys.executable, "-m", "bench.own_loop", *sys.argv[1:]]
        os.execvp("unshare", ["unshare", "-rnu", "sh", "-c", script, "sh", *command])
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Adam's moments of unused weights would slow virtual runs down
    print(f"Processor: {describe_processor()}")
    options = arguments.seeds, arguments.seconds, arguments.virtual
    selection = race.Options(arguments.cache, *options, arguments.systems, arguments.retune)
    for name in arguments.scenarios:
        others = {"kills": kills.run, "projection": projection.run}
        if name in others:
            rows = others[name]()
        elif name == "memory":
            rows = footprint.run(arguments.seconds)
        elif name == "unequal-data":
            rows = unequal_data.run(arguments.cache, *options, arguments.rows)
        elif name == "fast-unequal-data":
            rows = unequal_data.run_fast(arguments.cache, arguments.seeds)
        elif name == "many-workers":
            rows = many_workers.run(arguments.cache, arguments.seeds, arguments.retune)
        elif name in learning_rate.SCENARIOS:
            rows = learning_rate.run(name, arguments.cache, arguments.seeds)
        elif arguments.once:
            rows = race.run_once(name, arguments.seconds)
        else:
            rows = race.run(name, selection)
        for row in rows:
            ratio, goal = (f"{row[key]:.3g}×" if row[key] else "" for key in ("ratio", "goal"))
            print_row(row["job"], row["asgrad"], row["plain"], ratio, goal)


if __name__ == "__main__":
    main()
