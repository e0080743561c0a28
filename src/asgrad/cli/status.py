"""The `asgrad status` command."""

from __future__ import annotations

import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from asgrad._base.shell import quoted
from asgrad.cli.reporter import Reporter

if TYPE_CHECKING:
    from asgrad.serving.server.run_folder import WorkerStatistics

_STALE_SECONDS = 5.0  # a running server writes its status every second
_COLUMNS = ("worker", "name", "state", "steps", "samples/s", "staleness", "sent", "received")

_OWN_DATA_RULES = {
    "weights": "updates weighted by step time, because a worker cannot correct its gradients",
    "cautious correction": "gradient correction, with the lower gain for SGD",
    "correction": "gradient correction",
}


def status(
    reporter: Reporter,
    run: Annotated[Path, typer.Argument(help="Folder of a run of serve or launch.")],
) -> None:
    """Show the workers of a running or finished served run.

    For each worker it lists the optimizer steps, the samples per second while training, the
    staleness of its latest update in server steps, the bytes that it sent and received, and when it
    was last heard from. It also gives the optimizer steps per round, and the delay in steps.
    """
    from asgrad._base.locks import locked
    from asgrad.serving.server.run_folder import STATUS_FILE, WorkerStatistics, read_served_json

    metadata, stored = read_served_json(run), read_served_json(run, STATUS_FILE)
    state, now = stored["state"], time.time()
    is_live = state in ("starting", "running")
    if is_live and now - stored["written"] > _STALE_SECONDS:
        with locked(run, wait=False) as is_free:
            if is_free is not False:
                state = f"not running; continue with asgrad serve --resume {quoted(run)}"
    state = state if is_live else f"stopped by: {state}"
    reporter.record(run=run, state=state, step=stored["step"], seconds=stored["seconds"])
    recipe = metadata["settings"]["recipe"]
    print(f"{recipe}: step {stored['step']} after {stored['seconds']:.1f} s; {state}")
    workers = [WorkerStatistics(**fields) for fields in stored["workers"]]
    print_workers(reporter, workers, now if is_live else None)
    if "seconds" in metadata:
        print_time_split(reporter, metadata["seconds"])
    print_warnings(reporter, stored.get("warnings", []))


def print_warnings(reporter: Reporter, warnings: list[str]) -> None:
    """Print the ways in which a served run did not do what was asked."""
    reporter.record(run_warnings=warnings)
    for text in warnings:
        print(f"Warning: {text}")


def print_workers(
    reporter: Reporter, workers: list[WorkerStatistics], now: float | None = None
) -> None:
    """Print a table of a served run's workers; given the Unix time `now`, with when last seen."""
    from asgrad._base.system import format_bytes
    from asgrad.serving.round_table import describe_rate_factor, describe_rounds

    reporter.record(workers=[asdict(worker) for worker in workers])
    rows = [[*_COLUMNS, "last seen"]]
    for index, w in enumerate(workers):
        numbers = f"{w.steps:,}", f"{w.samples_per_second:,.0f}", str(w.staleness)
        age = f"{max((now or 0) - w.last_seen, 0):.0f} s ago" if w.last_seen else "now"
        sizes = map(format_bytes, (w.bytes_up, w.bytes_down))
        rows.append([str(index), w.name, w.state, *numbers, *sizes, age])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)][: None if now else -1]
    for row in rows:
        cells = (
            cell.ljust(width) if index < 3 else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=False))
        )
        print("  ".join(cells))
    rules = {worker.own_data_rule for worker in workers}
    if rule := next((rule for rule in _OWN_DATA_RULES if rule in rules), None):
        print(f"own data: {_OWN_DATA_RULES[rule]}")
    for line in describe_rounds(workers) + describe_rate_factor(workers):
        print(line)


def print_time_split(reporter: Reporter, seconds: dict[str, float]) -> None:
    """Print the fraction of worker time spent on useful training (goodput), and the other uses."""
    from asgrad.serving.goodput_table import describe_goodput

    total = sum(seconds.values())
    reporter.record(goodput=seconds["training"] / total if total else 0.0, worker_seconds=seconds)
    print(describe_goodput(seconds))
