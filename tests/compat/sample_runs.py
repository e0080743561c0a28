"""Make small runs to observe table columns, returned objects and status strings."""

import contextlib
import dataclasses
import json
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow.parquet as pq

import asgrad as ag
from compat.command_line import command

DATA = "--data breast-cancer --workers 3 --steps 9"
COMMANDS = (
    f"train {DATA} --out training",
    f"train {DATA} --on memory --out memory",
    f"compare compare.toml {DATA} --methods pure --seeds 1 --stepsizes 0.1 --out comparison",
    "simulate d-psgd --workers 3 --steps 9 --out gossip",
    "simulate fedbuff:local_steps=2 --times linear+links:latency=1+outages:uptime=9 "
    "--workers 3 --steps 9 --out outages",
    "schedule --problem tridiagonal --dim 12 --workers 4 --steps 9 --out schedule",
)
EXPRESSIONS = {
    "problem": "ag.problems.Logistic('breast-cancer', n_workers=3, batch=8, strength=0.01)",
    "_trace": "ag.simulate(CaptureServer(), ag.times.Linear(), n_workers=3, steps=9)",
    "server": "server",
    "trace": "ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=3, steps=9)",
    "_result": "ag.replay(trace, problem, 0.1)",
    "_status": "_result.status[0]",
    "result.views": "ag.replay(trace, problem, 0.1, views=True).views",
    "_jobs": "[]",
    "_ending": "ag.train(problem, ag.methods.Pure(), 0.1, steps=3, on_arrival=_jobs.append).status",
    "job of on_arrival": "_jobs[0]",
    "comparison": "ag.compare(problem, ag.times.Linear(), ['pure'], stepsizes=[0.1], steps=9)",
    "_frame": "comparison.to_frame()",
    "comparison.cells[0]": "comparison.cells[0]",
    "comparison.lines[0]": "comparison.lines[0]",
    "comparison.panels[0]": "comparison.panels[0]",
    "comparison.rule": "comparison.rule",
    "comparison.horizon": "comparison.horizon",
    "key of comparison.results": "next(iter(comparison.results))",
    "advice.best": "ag.advise('linear', n_workers=3, noise_ratio=0, stepsizes=[0.5]).best",
}
"""Objects that users receive without importing their class, by their name in surface.json.
Names with a leading underscore are intermediate values."""


class SampleRuns(NamedTuple):
    """Three sections of the surface, and the errors of runs that failed."""

    tables: dict
    objects: dict
    strings: dict
    errors: list


@contextlib.contextmanager
def collect_error(errors, label):
    """Record an exception and continue, so that one failed run does not hide other breaks."""
    try:
        yield
    except Exception as error:
        errors.append(f"{label}: {type(error).__name__}: {error}")


def save_trace_with_all_columns(folder):
    """Save a trace in which no optional column of the jobs has its default value.

    A column that holds only its default is not saved. In a real run that can depend on the timing
    of threads, as it does for `retries`.
    """
    trace = ag.simulate("pure", "linear", n_workers=1, steps=1)
    jobs, optional = trace.jobs, ag.trace.Jobs._field_defaults
    values = {"work": 2, "finish_time": jobs.arrival_time}
    columns = {name: np.full(trace.n_jobs, values.get(name, 1)) for name in optional}
    dataclasses.replace(trace, jobs=jobs._replace(**columns)).save(folder)


def read_saved_tables(errors):
    """Run the commands and return the columns and JSON keys that they save."""
    Path("compare.toml").write_text("evaluations = 2\n")
    for line in COMMANDS:
        with collect_error(errors, line):
            command(line)
    with collect_error(errors, "a trace with all columns"):
        save_trace_with_all_columns("all-columns")
    tables = {}
    for path in sorted(Path().rglob("*.parquet")):
        kind = "trace" if (path.parent / "header.json").exists() else path.parts[0]
        kind = {"memory": "training"}.get(kind, kind)
        for column in pq.read_schema(path):
            tables[f"{kind}/{path.name} {column.name}"] = {"type": str(column.type)}
    for kind, path in (("trace", "training/trace/header.json"), ("training", "training/run.json")):
        with contextlib.suppress(OSError):
            keys = json.loads(Path(path).read_text("utf-8"))
            tables |= {f"{kind}/{Path(path).name} {key}": {} for key in keys}
    return tables


def evaluate_expressions(errors):
    """Return the value of every expression that can be evaluated."""

    class CaptureServer(ag.Method):
        def start(self, server):
            namespace["server"] = server
            server.assign(0)

        def arrive(self, server, worker, read_step):
            server.apply()
            server.take_step()
            server.assign(worker)

    namespace = {"ag": ag, "CaptureServer": CaptureServer}
    for name, expression in EXPRESSIONS.items():
        with collect_error(errors, expression):
            namespace[name] = eval(expression, namespace)
    return {name: namespace[name] for name in EXPRESSIONS if name in namespace}


def make_sample_runs():
    """Make the runs in the current directory, which must be empty."""
    errors, strings = [], {}
    tables, values = read_saved_tables(errors), evaluate_expressions(errors)
    if "_frame" in values:
        tables |= {f"to_frame() {n}": {"type": t.kind} for n, t in values["_frame"].dtypes.items()}
    for name in ("status", "ending"):
        with contextlib.suppress(KeyError, TypeError):  # the run failed, or this is not an enum
            strings |= {f"{name} {member.value}": {} for member in type(values[f"_{name}"])}
    objects = {name: value for name, value in values.items() if not name.startswith("_")}
    return SampleRuns(tables, objects, strings, errors)
