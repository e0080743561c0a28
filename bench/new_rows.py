"""The time of `asgrad predict` on a million rows, against another checkout.

Usage: python -m bench.new_rows CHECKOUT

Each checkout trains its own run, and predicts a CSV file with an ID, four numeric and two
categorical columns. Times are CPU seconds, the best of alternating processes. The command fails if
the checkouts write different predictions, except for unknown categories, which 0.14.0 got wrong.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
import zlib
from contextlib import chdir, suppress
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from asgrad.cli import main as run_command
from bench.checkouts import ROOT, make_parser, run_workload

N_ROWS = 1_000_000
N_TRAINING_ROWS = 5000
N_PROCESSES = 2
COMMAS = {"sep": ";", "decimal": ","}
UNKNOWN = "unknown"
FORMATS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "points": ({}, {}),
    "commas": (COMMAS, COMMAS),
    UNKNOWN: (COMMAS, {}),
}
"""The formats of the training file and of the new rows. In the last, half of the towns are new."""


def write_files(folder: Path, name: str) -> None:
    """Write the training rows and the new rows of the workload `name`."""
    rng = np.random.default_rng(0)
    towns = rng.integers(0, 40, N_ROWS)
    towns[N_TRAINING_ROWS::2] += 40 * (name == UNKNOWN)
    table = pd.DataFrame({
        "id": np.arange(N_ROWS),
        "area": rng.normal(80, 25, N_ROWS).round(1),
        "distance": rng.uniform(0, 30, N_ROWS).round(3),
        "floor": rng.integers(0, 9, N_ROWS),
        "costs": rng.integers(50, 400, N_ROWS),
        "town": np.char.add("town", towns.astype(str)),
        "lift": rng.random(N_ROWS) < 0.5,
    })  # fmt: skip
    old = table[:N_TRAINING_ROWS].drop(columns="id")
    old["rent"] = 9 * old.area + rng.normal(0, 30, N_TRAINING_ROWS)
    old.to_csv(folder / "old.csv", index=False, **FORMATS[name][0])
    table.to_csv(folder / "new.csv", index=False, **FORMATS[name][1])


def call(words: str) -> None:
    """Run a command of asgrad in this process."""
    sys.argv = ["asgrad", *words.split()]
    with suppress(SystemExit):  # after an error, the predictions are missing
        run_command()


def print_workload(folder: str) -> None:
    """Print the time and a checksum of the predictions on the files in `folder`."""
    with tempfile.TemporaryDirectory(dir=folder) as scratch, chdir(scratch):
        options = "--label rent --on virtual --workers 2 --split iid --steps 100"
        call(f"train --data ../old.csv {options} -q --out run")
        start = time.process_time()
        call("predict run ../new.csv --out out.csv")
        seconds = time.process_time() - start
        print(json.dumps({"seconds": seconds, "crc": zlib.crc32(Path("out.csv").read_bytes())}))


def main() -> None:
    """Print the times and their ratios."""
    options = make_parser("bench.new_rows", FORMATS).parse_args()
    for name in options.only or FORMATS:
        with tempfile.TemporaryDirectory() as folder:
            write_files(Path(folder), name)
            checkouts = [ROOT, options.checkout] * N_PROCESSES
            runs = [run_workload(checkout, "bench.new_rows", folder) for checkout in checkouts]
        here, there = (min(run["seconds"] for run in runs[i::2]) for i in (0, 1))
        print(f"{name}: {here:.2f} s here, {there:.2f} s there, ratio {here / there:.2f}")
        if name != UNKNOWN and len({run["crc"] for run in runs}) > 1:
            raise SystemExit(f"{name}: the predictions differ.")


if __name__ == "__main__":
    main()
