"""Tests of worker times resampled from a table."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

import asgrad as ag
from asgrad import times as times_package
from asgrad._base.spec_parser import build
from asgrad._display.page.activity import summarize_activity
from asgrad._display.trace_figures import gantt
from asgrad.times import FromTable

ROWS = "worker,seconds\n10,4\n2,1.5\n\n10,5\n2,2.5e0\n3,0\n"


@pytest.fixture
def written(tmp_path):
    """A function that writes a text to a file and returns its path."""

    def written(text: str | bytes) -> str:
        path = tmp_path / "times.csv"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return str(path)

    return written


def columns(path: str, **more: str) -> list[list[float]]:
    return [durations.tolist() for durations in FromTable(path, **more).measured()]


def test_workers_are_sorted_numerically_or_alphabetically(written):
    rows = ROWS.replace("10,", "4,")
    assert columns(written(rows)) == [[1.5, 2.5], [0.0], [4.0, 5.0]]
    assert columns(written("worker,seconds\n10,4\n9,1\n8,2\n")) == [[2.0], [1.0], [4.0]]
    assert columns(written("worker,seconds\nw2,4\nw10,1\nv,3\n")) == [[3.0], [4.0], [1.0]]


def test_custom_column_names(written):
    text = '\ufeffid, took ,host\n7,3,b\n8,4,"a, first"\n'
    assert columns(written(text), worker="host", seconds="took") == [[4.0], [3.0]]


@pytest.mark.parametrize(
    "names", [pa.array([1, 0, 1]), pa.array(["y", "x", "y"]), pa.array(["1", "0", "1"]),
              pa.array(["y", "x", "y"]).dictionary_encode()], ids=str
)  # fmt: skip
def test_parquet_table(tmp_path, names):
    path = tmp_path / "times"
    parquet.write_table(pa.table({"seconds": [3.0, 1.0, 2.0], "worker": names}), path)
    assert columns(str(path)) == [[1.0], [3.0, 2.0]]


def test_table_is_cached_until_file_changes(written, monkeypatch):
    reads = []
    real = FromTable.measured
    monkeypatch.setattr(FromTable, "measured", lambda self: reads.append(self) or real(self))
    times = FromTable(written("worker,seconds\n0,1\n1,2\n"))
    ag.compare(ag.problems.Tridiagonal(4, n_workers=2), times, ["pure"], steps=5, seeds=3)
    assert times.slowest() == 2.0
    assert len(reads) == 1
    written("worker,seconds\n0,1\n1,25\n")
    assert times.slowest() == 25.0
    assert times == FromTable(times.path)


def test_durations_are_resampled_per_worker(written):
    """Worker 1 took 2 s once and 3 s three times."""
    times = FromTable(written("worker,seconds\n0,1\n1,2\n1,3\n1,3\n1,3\n"))
    trace = ag.simulate("shuffled", times, n_workers=2, steps=4000, seed=3)
    durations = times_package.measured_times(trace)
    np.testing.assert_allclose(durations[0], 1.0)
    twos = np.isclose(durations[1], 2.0)
    assert (twos | np.isclose(durations[1], 3.0)).all()
    assert abs(twos.mean() - 0.25) < 4 * np.sqrt(0.25 * 0.75 / twos.size)
    again = ag.simulate("shuffled", times, n_workers=2, steps=4000, seed=3)
    np.testing.assert_array_equal(trace.step_times, again.step_times)


def test_spec_string_roundtrip(written, monkeypatch, tmp_path):
    path = written("host,took\nb,3\na,4\n")
    times = build("worker times", times_package, f"from-table:{path},worker=host,seconds=took")
    assert times == FromTable(path, "host", "took")
    assert build("worker times", times_package, times.label) == times
    monkeypatch.setenv("HOME", str(tmp_path))
    assert columns("~/times.csv", worker="host", seconds="took") == [[4.0], [3.0]]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "FromTable: PATH is empty."),
        ("worker,seconds\n", "FromTable: PATH has no rows."),
        ("workers,seconds\n0,1\n", "column of PATH 'worker'. Did you mean 'workers'?"),
        ("worker,time\n0,1\n", "unknown column of PATH 'seconds'."),
        ("worker,seconds\n0,1\n0,fast\n", "PATH, line 3: seconds must be a number >= 0,"),
        ("worker,seconds\n0,-1\n", "PATH, line 2: seconds must be a number >= 0, got '-1'."),
        ("worker,seconds\n0,nan\n", "every worker needs at least one time, but all times of '0'"),
        ("worker,seconds\n\n0,-inf\n", "PATH, line 3: seconds must be a number >= 0"),
        ("worker,seconds\n0,\n1,1\n", "all times of '0' are missing"),
        ("worker,seconds\n0\n", "all times of '0' are missing"),
        ("host,x,seconds,worker\n", "FromTable: PATH has no rows."),
        ("worker,seconds\n,1\n", "PATH, line 2: the worker is missing."),
        ("worker,seconds\n0,1\n2,1\n", "workers range from 0 to 2, but worker 1 has no rows"),
        (
            "worker,seconds\n0,1\n1,1\n",
            "PATH has 2 workers, but the run has 3. Use n_workers=2 (--workers 2)",
        ),
        ("worker,seconds\nx,1\ny,1\nw,2\nz,3", "The workers are 'w', 'x', 'y', 'z'."),
        (b"PK\x03\x04\0\0", "FromTable: PATH is not a text file; save it as CSV."),
        (b"PAR1 and so on", "PATH is not a readable Parquet file"),
    ],
)
def test_invalid_table_is_rejected(error_line, written, text, message):
    path = written(text)
    times = FromTable(path)
    assert message.replace("PATH", path) in error_line(
        lambda: ag.simulate("pure", times, n_workers=3, steps=1)
    )


@pytest.mark.parametrize(
    ("column", "message"),
    [
        (pa.array([b"a", b"b"]), "unknown column"),
        (pa.array([0, None]), "row 1: the worker is missing"),
    ],
)
def test_invalid_parquet_is_rejected(error_line, tmp_path, column, message):
    path = tmp_path / "times"
    parquet.write_table(pa.table({"seconds": [3.0, 1.0], "worker": column}), path)
    assert message in error_line(FromTable(str(path)).measured)
    parquet.write_table(pa.table({"seconds": ["1", "slow"], "worker": [0, 0]}), path)
    expected = f"{path}, row 1: seconds must be a number >= 0, got 'slow'."
    assert expected in error_line(FromTable(str(path)).measured)


def test_unreadable_file_is_rejected(error_line, tmp_path):
    assert "path must name a file" in error_line(FromTable().measured)
    assert "No such file" in error_line(FromTable(str(tmp_path / "none.csv")).measured)
    assert "Is a directory" in error_line(FromTable(str(tmp_path)).measured)


@pytest.mark.parametrize("kind", [ag.times.FromRun, FromTable])
@pytest.mark.parametrize("path", ["n" * 5000, "a\0b", "~nobody-of-this-name/times"])
def test_invalid_file_name_is_rejected(error_line, kind, path):
    assert path in error_line(kind(path).measured)


def test_path_is_accepted_as_times(written, monkeypatch, error_line):
    """A built-in name takes precedence over a file of that name."""
    path = written("worker,seconds\n0,1\n1,2\n")
    monkeypatch.chdir(Path(path).parent)
    Path("linear").write_text("worker,seconds\n0,7\n1,7\n")

    def ends(times):
        return ag.simulate("pure", times, n_workers=2, steps=3).step_times.tolist()

    assert [ends(spec) for spec in (path, Path(path), "times.csv", "linear")] == 4 * [[1, 2, 2]]
    ag.simulate("pure", "fixed:3", n_workers=2, steps=2).save("played")
    assert ends("played") == ends("played+outages:uptime=1e9") == [3, 3, 6]
    assert "no recorded run or table at 'tmies.csv'" in error_line(lambda: ends("tmies.csv"))
    assert "got '1,2.5'. For constant seconds per worker, use fixed:1/2.5" in error_line(
        lambda: ends("1,2.5")
    )


def test_semicolon_csv_lists_valid_columns(written, error_line):
    path = written("Rechner;Dauer (s);Kern\r\nBüro;1,5;2,5\r\nLabor;0,25;1,5\r\n".encode("cp1252"))
    message = error_line(lambda: columns(path))
    assert "'worker'. Valid: Dauer (s), Kern, Rechner." in message


def test_worker_names_reach_trace_and_report(written, tmp_path):
    times = FromTable(written("worker,seconds\nBüro PC,2\nalter Laptop,7\n"))
    (tmp_path / "short").write_text("worker,seconds\nBüro PC,0\nalter Laptop,0\n")
    names = ["Büro PC", "alter Laptop"]
    trace = ag.simulate("pure", times, n_workers=2, steps=5)
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    assert ag.train(problem, "pure", 0.1, workers=ag.Virtual(times), steps=5).trace.equals(trace)
    live = ag.train(
        problem, "pure", 0.1, workers=ag.Threads(sleep=FromTable(str(tmp_path / "short"))), steps=5
    )
    assert live.trace.header.names == names
    assert (
        ag.simulate("d-psgd", (times, "links:latency=1"), n_workers=2, steps=5).header.names
        == names
    )
    trace.save(tmp_path / "trace")
    assert ag.Trace.load(tmp_path / "trace").header.names == names
    ag.simulate("pure", "linear", n_workers=2, steps=5).save(tmp_path / "plain")
    assert "names" not in json.loads((tmp_path / "plain" / "header.json").read_text())
    panel = gantt({"pure": trace}).axes[0]
    assert [label.get_text() for label in panel.get_yticklabels()] == names
    assert summarize_activity(trace, np.arange(2), 4, 10).workers == names


def test_scattered_ids_are_names_that_match_owners(written):
    seconds = {9200000000000000456: 1, 17300000000000000789: 2, 17300000000000000790: 4}
    times = FromTable(
        written("client_id,seconds\n" + "".join(f"{i},{s}\n" for i, s in seconds.items()))
    )
    assert times.names == tuple(map(str, seconds))
    owners = [str(i) for i in seconds] * 2
    problem = ag.problems.LeastSquares(np.eye(6), np.arange(6.0), split=owners)
    run = ag.train(problem, "pure", 0.1, workers=ag.Virtual(times), until_time=8.5)
    counts = np.bincount(run.trace.jobs.worker) - 1  # one job each is in flight
    assert counts.tolist() == [8 // seconds[int(name)] for name in problem.owner_names]
