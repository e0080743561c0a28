"""CPU time and memory of `ag.theory.trace_bound`, by number of steps and workers.

Each size runs in a new process, on a trace of `pure` with exponential times at Lγ = 1/(2 n).
On non-IID data, the method is `shuffled` and Lγ = 1/(20 n).
The largest size takes minutes, so it runs separately: ``python -m bench.trace_bound 100000 1000``.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator

import asgrad as ag
from bench.peak_memory import read_peak

SIZES = ((2_000, 10), (100_000, 10), (10_000, 100), (2_000, 1_000))
NON_IID_SIZES = ((100_000, 10), (5_000, 1_000))


def measure(n_steps: int, n_workers: int, heterogeneity: int = 0) -> str:
    """Return the CPU time of one bound, and the growth of the peak resident set size."""
    method, step = ("shuffled", 0.05) if heterogeneity else ("pure", 0.5)
    trace = ag.simulate(method, "exponential", n_workers=n_workers, steps=n_steps)
    constants = ag.theory.Constants(
        smoothness=1, variance=1, heterogeneity=heterogeneity, f_start=1, f_star=0
    )
    before = read_peak()
    start = time.process_time()
    bound = ag.theory.trace_bound(trace, constants, step / n_workers)
    seconds = time.process_time() - start
    return f"{seconds:.2f} s, {(read_peak() - before) / 1e6:.0f} MB, bound {bound.value:.3g}"


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield one row per size; the peak memory can be read only on Linux."""
    if sys.platform != "linux":
        return
    cases = [(*size, 0) for size in SIZES] + [(*size, 1) for size in NON_IID_SIZES]
    for n_steps, n_workers, heterogeneity in cases:
        data = "non-IID" if heterogeneity else "IID"
        command = [sys.executable, "-m", __name__, str(n_steps), str(n_workers), str(heterogeneity)]
        yield {
            "job": f"trace bound, {data}, {n_steps:,} steps, {n_workers:,} workers",
            "asgrad": subprocess.check_output(command, text=True).strip(),
            "plain": "",
            "ratio": None,
            "goal": None,
        }


if __name__ == "__main__":
    print(measure(*map(int, sys.argv[1:])))
