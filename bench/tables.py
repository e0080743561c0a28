"""The time and peak memory of loading tables, against another checkout.

Usage: python -m bench.tables CHECKOUT [--megabytes 100]

Each workload runs in a new process. Times are CPU seconds, the best of alternating processes. The
libraries are imported before a table is timed, except in the workloads "import" and "first". The
command fails if the checkouts give different features.
"""

from __future__ import annotations

import json
import tempfile
import time
import zlib
from pathlib import Path

from bench.checkouts import ROOT, make_parser, run_workload

ROWS_PER_MEGABYTE = 13_000
WORKLOADS = {
    "large": (0, 10, 1),
    "commas": (0, 10, 1),
    "small": (200, 10, 30),
    "first": (200, 10, 1),
    "wide": (200, 3000, 1),
    "workbook": (5000, 10, 1),
    "import": (0, 0, 0),
}
"""The rows (0 follows from the size), the numeric columns, and the number of timed calls."""


def write_table(folder: Path, name: str, megabytes: float) -> Path:
    """Write a table of numbers with two columns of text, one of which is the label."""
    import numpy as np
    import pandas as pd

    n_rows, n_columns, _ = WORKLOADS[name]
    n_rows, rng = n_rows or int(megabytes * ROWS_PER_MEGABYTE), np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(50, 9, (n_rows, n_columns)).round(3)).add_prefix("x")
    table["town"] = rng.choice(["Graz", "Linz", "Wien"], n_rows)
    table["y"] = rng.choice(["no", "yes"], n_rows)
    if name == "workbook":
        table.to_excel(path := folder / f"{name}.xlsx", index=False)
    else:
        form = {"sep": ";", "decimal": ","} if name == "commas" else {}
        table.to_csv(path := folder / f"{name}.csv", index=False, **form)
    return path


def print_workload(file: str) -> None:
    """Print the time per call, the peak memory in MB, and a checksum of the features."""
    name, start, checksum = Path(file).stem, time.process_time(), 0
    import asgrad as ag

    if n_calls := WORKLOADS[name][2]:
        if name != "first":
            Path(file).with_name("warm.csv").write_text("x,y\n1.5,a\n4,b\n3,a\n5,a\n")
            ag.problems.load(Path(file).with_name("warm.csv"), label="y")
            start = time.process_time()
        for _ in range(n_calls):
            data = ag.problems.load(file, label="y")
        checksum = zlib.crc32(data.features.data)
    seconds = (time.process_time() - start) / max(1, n_calls)
    # Unlike getrusage, this does not count the memory of the parent process.
    status = Path("/proc/self/status").read_text()
    megabytes = int(status.partition("VmHWM:")[2].split()[0]) / 1000
    print(json.dumps({"seconds": seconds, "MB": megabytes, "crc": checksum}))


def main() -> None:
    """Print the times, the peak memory and their ratios."""
    parser = make_parser("bench.tables", WORKLOADS)
    parser.add_argument("--megabytes", type=float, default=100, help="size of the large tables")
    parser.add_argument("--processes", type=int, default=2, help="processes per checkout")
    options = parser.parse_args()
    for name in options.only or WORKLOADS:
        with tempfile.TemporaryDirectory() as folder:
            path = name if name == "import" else write_table(Path(folder), name, options.megabytes)
            checkouts = [ROOT, options.checkout] * options.processes
            runs = [run_workload(checkout, "bench.tables", str(path)) for checkout in checkouts]
        for key in ("seconds", "MB"):
            here, there = (min(run[key] for run in runs[i::2]) for i in (0, 1))
            print(f"{name}: {here:.4g} {key} here, {there:.4g} there, ratio {here / there:.2f}")
        if len({run["crc"] for run in runs}) > 1:
            raise SystemExit(f"{name}: the features differ.")


if __name__ == "__main__":
    main()
