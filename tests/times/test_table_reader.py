"""Tests of the layouts, units and limits of tables of times."""

from __future__ import annotations

import decimal
import json
import re
import subprocess
import sys
from datetime import datetime

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyarrow import parquet

from asgrad.errors import AsgradError
from asgrad.times import FromTable, table_reader
from asgrad.times.measured import describe_tables, read_as_stored

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_warnings")]

EXPECTED = {"n1": [0.25, 90.0], "n2": [1.5]}


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    """A function that writes a text or Arrow table and returns the durations by worker."""
    path = tmp_path_factory.mktemp("tables") / "times"

    def read(content, note="", **options):
        if isinstance(content, str):
            path.write_bytes(content.encode())
        else:
            parquet.write_table(pa.table(content), path)
        times = FromTable(str(path), **options)
        durations = times._cached_durations()
        assert re.search(note, "\n".join(times.notes), re.DOTALL)
        return {name: row.tolist() for name, row in zip(times.names, durations, strict=True)}

    return read


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("worker,time/ms\nn1,250\nn1,9e4\nn2,1500\n", {}),
        ("worker,duration / s\nn1,.25\nn1,90\nn2,1.5\n", {}),
        ("worker,fwd/ms\nn1,250\nn1,9e4\nn2,1500\n", {"seconds": "fwd/ms"}),
        ("worker,wrapper_s\nn1,.25\nn1,90\nn2,1.5\n", {"seconds": "wrapper_s"}),
        ("worker,grad_duration,wait_time\nn1,.25,1\nn1,90,3\nn2,1.5,2\n", {}),
        ("worker,seconds,loss\nn1,.25\nn1,90,0.3\nn2,1.5\n", {}),
        ("worker,seconds\nn1,.25\n# restarted\nn1,90\nn2,1.5\n", {}),
        ("worker,ms_per_step\nn1,250\nn1,9e4\nn2,1500\n", {"seconds": "ms_per_step"}),
        ("  Node   Elapsed\n------ ---------\n n1 00:00.250\n n1 01:30.000\n n2 00:01.500\n", {}),
        ("worker,seconds\nn1,250 ms\nn1,1.5min\nn2,0:00:01.500\n", {}),
        ("worker;seconds\nn1;0,25s\nn1;00:01:30\nn2;1500000 µs\n", {}),
        ("Log of May\ndate,Node,Step time (ms)\nx,n1,250\nx,n1,9e4\nx,n2,1.5 s\n", {}),
        ("worker|seconds\nn1|.25\nn1|90\nn2|1.5\n", {}),
        ("worker   seconds\nn1  .25\nn1   90 \nn2  1.5\n", {}),
        ("worker,duration_us\nn1,250 000\nn1,90'000'000\nn2,1 500 000\n", {}),
        ("worker;duration_ms\nn1;250\nn1;90.000\nn2;1.500\n", {"decimal": "comma"}),
        ("hostname,elapsedMs\nn1,250\nn1,90000\nn2,1500\n", {}),
        ("pc,t_ms\nn1,250\nn1,90000\nn2,1500\n", {"worker": "pc", "seconds": "t_ms"}),
        ("worker,t\nn1,250\nn1,90000\nn2,1500\n", {"seconds": "t", "unit": "ms"}),
        ("worker,time_min\nn1,.25\nn1,90\nn2,1.5\n", {"seconds": "time_min", "unit": "s"}),
        ("worker,start,end,seconds\nn1,0,9,.25\nn1,0,9,90\nn2,0,9,1.5\n", {}),
        ("worker,begin,finish\nn1,1700000000.1,1700000000.35\nn1,1,91\nn2,0,1.5\n", {}),
        ("worker,start_ms,end_ms\nn1,1700000000000,1700000000250\nn1,0,9e4\nn2,0,1500\n", {}),
        (
            "worker,a,b\nn1,10:00:00,10:00:00.25\nn1,2025-12-31 23:59:00,2026-01-01 00:00:30\n"
            "n2,2026-01-01T12:00:00Z,2026-01-01T13:00:01.5+01:00\n",
            {"start": "a", "end": "b"},
        ),
    ],
)
def test_units_and_intervals(read, text, options):
    with decimal.localcontext(prec=1):
        assert read(text, **options) == EXPECTED


@pytest.mark.parametrize(
    "text",
    [
        "n1,n2\n1,2\n3,4\n",
        "n1,n2,status\n1,2,ok\n3,4,ok\n",
        ",n2,n1\n0,2,1\n1,4,3\n",
        "Times;;\nstep;n1 (ms);n2 (s)\n1;1000;2\n2;3000;4,0\n",
    ],
)
def test_one_column_per_worker(read, text):
    assert read(text) == {"n1": [1, 3], "n2": [2, 4]}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "worker,seconds\nn1,.25\nn1,90\nn2,1.5\nTOTAL:,=SUM(B)\n",
            "1 row of text",
        ),
        ("worker,seconds\nn1,.25\nn1,90\nn1 Total,90.25\nn2,1.5\n", "from line 4: 'n1 Total'"),
        ("worker,seconds\nn1,.25\nn2,NaN\nn1,90\nn2,1.5\nn1\n", "2 rows .* first at line 3"),
        ("worker,start,end\nn1,0,.25\nn1,0,90\nn2,0,1.5\nn2,2,\n", "skipped 1 row without"),
        ("n1,n2\n.25,1.5\n90,\n", "skipped 1 cell without"),
        ("n1,n2\n.25,1.5\n90,#DIV/0!\n\\N,NaT\n", "skipped 3 cells without"),
        ('"worker","seconds"\n"1","n1",.25\n"2","n1",90\n"3","n2",1.5\n', "holds row names"),
    ],
)
def test_skipped_rows_are_reported(read, text, message):
    assert read(text, message) == EXPECTED


def test_wide_table_with_totals_and_plain_names(read):
    note = "'Mean'.*'Sum'.*one column per worker: 'oslo', 'rome'"
    assert read("round,oslo,rome,Sum\n1,1,2,3\nMean,1,2,3\n", note) == {"oslo": [1], "rome": [2]}


def test_spreadsheet_dates_need_a_unit(read, error_line):
    text = "worker,start,end\na,46000.25,46000.5\n"
    assert read(text, unit="days") == {"a": [6 * 3600]}
    assert read(text, unit="s") == {"a": [0.25]}
    assert "46000.25, may count days or seconds" in error_line(lambda: read(text))


@pytest.mark.parametrize("names", [("köln", "KÖLN"), ("pc 1", "pc\u00a01"), ("alpha", "alpha.")])
def test_similar_names_are_one_worker(read, names):
    text = "worker,seconds\n{},1\n{},2\n".format(*names)
    assert read(text, "as one worker") == {names[0]: [1, 2]}


@pytest.mark.parametrize(("name", "is_worker"), [("Total", False), ("Max", True)])
def test_doubtful_row_is_settled_by_an_option(read, error_line, name, is_worker):
    text = f"{LONG}{name},7\n"
    if is_worker:
        assert read(text) == EXPECTED | {name: [7]}
    else:
        assert f"'{name}' in line 5 may be a summary" in error_line(lambda: read(text))
    assert read(text, doubtful_rows="skip") == EXPECTED
    assert read(text, doubtful_rows="keep") == EXPECTED | {name: [7]}


@pytest.mark.parametrize(
    "text",
    [
        "worker,seconds\nn1,.25\nn1,90\nn2,1.5\nMean,30.58\np95,81\np99,88\n",
        "worker,seconds\nn1,.25\nn1,90\nn1 Ergebnis,90.25\nn2,1.5\nn2 Ergebnis,1.5\nAlle,91.75\n",
    ],
)
def test_statistics_with_unknown_names_are_skipped(read, text):
    assert read(text, "skipped", doubtful_rows="skip" * ("p95" in text)) == EXPECTED


@pytest.mark.parametrize("name", ["Max", "mean machine"])
def test_worker_that_is_named_like_a_statistic(read, name):
    text = f"worker,seconds\nAnn,1\nBob,4\n{name},4\nZoe,2\n"
    assert read(text)[name] == [4]


@pytest.mark.parametrize("axis", ["Step", "Relative Time (Process)"])
def test_chart_export_has_one_worker_per_run(read, error_line, axis):
    def export(metric):
        series = {f"a - b - {metric}": 500, f"mean-fog - {metric}": 250, "mean-fog - _step": 7}
        cells = {name + end: x for name, x in series.items() for end in ("", "__MIN", "__MAX")}
        rows = [[axis, *cells], [1, *cells.values()], [2, *cells.values()]]
        return "\n".join(",".join(f'"{cell}"' for cell in row) for row in rows)

    expected = {"a - b": [0.5, 0.5], "mean-fog": [0.25, 0.25]}
    assert read(export("train/step_time_ms")) == expected
    assert read(export("dt"), seconds="dt", unit="ms") == expected
    for metric in ("loss", "samples_per_second"):
        assert f"is a chart of '{metric}'" in error_line(lambda m=metric: read(export(m)))


@pytest.mark.parametrize(
    ("cell", "seconds"),
    [("1-02:00:00", 93_600), ("1m30.5s", 90.5), ("0m0,25s", 0.25), ("1h 2min 3s", 3723)],
)
def test_durations_of_slurm_and_the_shell(read, cell, seconds):
    assert read(f"worker;seconds\na;{cell}\n") == {"a": [seconds]}


@pytest.mark.parametrize(
    "rows",
    [
        "3/4/2026 23:59:30;3/5/2026 0:01\na;3/14/2026 11:59:58 AM;3/14/2026 12:00:03 PM",
        "03/04/2026 23:59:30;04/04/2026 00:01\na;14/04/26 11:59:58;14/04/26 12:00:03",
        "03.04.2026 23:59:30;04.04.2026 00:01\na;14-Apr-2026 11:59:58;14-Apr-2026 12:00:03",
        "2026/04/03 23:59:30;2026/04/04 0:01\na;11:59:58 AM;12:00:03 PM",
    ],
)
def test_dates_as_spreadsheets_write_them(read, rows):
    assert read(f"worker;start;end\na;{rows}\n") == {"a": [90, 5]}


LONG = "worker,seconds\nn1,.25\nn1,90\nn2,1.5\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (LONG + "Mean,30.58\nMin,.25\nMax,90\nSD,51.46\n", "'Mean', 'Min', 'Max', 'SD'"),
        (LONG + "Mean (n1),45.1\nn2 average,1.5\n", "2 totals"),
        (LONG + "\nMeasured on 3 May, 2026, at night\n", "1 row of text"),
        (LONG + "\nSource: cluster log,2026\n", "1 row of text"),
        (f"```\n{LONG}```\n", "1 row of text"),
        (LONG.replace("\n", "\n,-\n", 1), "1 row of text"),
        (LONG.replace("90", "90,,rebooted"), "1 cell beside the table"),
        ("worker,seconds\n,[ms]\nn1,250\nn1,9e4\nn2,1500\n", "1 row of text"),
        ("n1,n2\nmin,ms\n.25 s,1500\n1.5,1 s\n", "1 row of text"),
    ],
)
def test_only_jobs_are_read(read, text, message):
    durations = read(text, message)
    assert durations == (EXPECTED if "worker" in text else {"n1": [0.25, 90], "n2": [1.5, 1]})


def test_wide_table_with_remarks_and_statistics(read):
    text = "step,n1,n2,Max,remarks\n1,1,2,2,\n2,5,4,5,hot\n3,3,9,9,\nMedian,3,4,5,\n"
    assert read(text, "'Median'.*'Max'") == {"n1": [1, 5, 3], "n2": [2, 4, 9]}


def test_job_that_equals_a_sum_leaves_the_totals_intact(read):
    text = "worker,seconds\na,1\na,2\na total,3\nb,2\nb,5\nb total,7\nGrand Total,10\n"
    assert read(text, "'a total', 'b total', 'Grand Total'") == {"a": [1, 2], "b": [2, 5]}


def test_worker_may_be_called_max(read):
    assert read("worker,seconds\nann,1\nann,3\nmax,3\nmax,2\nmax,4\n")["max"] == [3, 2, 4]


def test_numbers_of_savetxt_sort_as_numbers(read):
    rows = "".join(f"{i:.18e},{i % 2 + 1:.18e}\n" for i in range(12))
    assert [*read(f"# worker,seconds\n{rows}").items()] == [
        (str(i), [i % 2 + 1]) for i in range(12)
    ]


def test_color_codes_are_removed_from_names(read):
    assert read("worker,seconds\n\x1b[1;32ma\x1b[0m,1\na,2\n") == {"a": [1, 2]}


def test_unicode_forms_are_one_worker(read):
    assert read("worker,seconds\nköln,1\nko\u0308ln,2\n") == {"köln": [1, 2]}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (LONG + "n3,timeout\n", "line 5: seconds must be a number >= 0, got 'timeout'"),
        (LONG + "node 3,timed out\n", "line 5: seconds must be a number >= 0, got 'timed out'"),
        ("worker,seconds,gpu\na,1,x\nb,,\nc,3,x\n", "all times of 'b' are missing"),
        ("gpu0,gpu1,gpu2\n1,2,OOM\n3,4,OOM\n", "gpu2 must be a number >= 0, got 'OOM'"),
        (LONG + "\nhost,memory\nn1,16\n", "line 6, 'host, memory', may begin a second table"),
        ("worker,seconds\n,ticks\na,1\n", "or a unit such as ms, got 'ticks'"),
        ("worker,start,end\na,3/4/26 23:59,3/5/26 0:01\n", "may begin with the day or the month"),
        ("worker,seconds\na,3 kg\n", "seconds must be a number >= 0, got '3 kg'"),
        ("worker,seconds\na,01:30\n", "got '01:30'"),
        ("worker;seconds\na;1,250 ms\n", "'1,250' is ambiguous"),
        ("worker,start,end\na,2,1\n", "with start <= end, got '2' and '1'"),
        ("worker,start,end\na,1700000000000,1700000000250\n", "as in unit=ms"),
        ("host,rank,seconds\na,0,1\n", "'host', 'rank'; name one with worker="),
        ("step,gpu0 (it/s),gpu1 (it/s)\n1,4,1\n2,4.1,0.9\n", "'gpu0 (it/s)' is a rate"),
        ("host,queue_duration,train_time\na,31,12\nb,2,40\n", "or 'train_time' may hold"),
        ("gpu,latency\n0,0.41\n1,0.95\n", "name the columns with worker= and seconds="),
        ("pc,dauer\n1,0.41\n2,0.95\n1,0.4\n", "name the columns with worker= and seconds="),
        ("node|elapsed\nn1|00:01:30\nNone assigned|00:00:00\n", "'None assigned' have not run"),
        ("gpu,time\n0,1\n1,2\n", "unknown column"),
        ("0,1\n1,2\n", "unknown column"),
        ("n1,n1\n1,2\n", "column 'n1' appears 2 times"),
        ('[\n  {"worker": "a", "seconds": 1}\n]', "is JSON, which is not supported"),
        ('{"worker": "a", "seconds": 1}\n', "is JSON, which is not supported"),
    ],
)
def test_ambiguous_table_is_rejected(read, error_line, text, message):
    assert message in error_line(lambda: read(text))


def test_unknown_unit_is_rejected(read, error_line):
    assert "unit must be ns, us, ms, s, min, h or days, got 'm'" in error_line(
        lambda: read("", unit="m")
    )


def test_parquet_temporal_columns(read):
    workers = ["n1", "n1", "n2"]
    durations = pa.array([250, 90_000, 1500], pa.duration("ms"))
    assert read({"worker": workers, "seconds": durations}) == EXPECTED
    start = pa.array([datetime(1970, 1, 1)] * 3, pa.timestamp("ns"))
    end = pa.array([250, 90_000, 1500], pa.timestamp("ms"))
    assert read({"worker": workers, "start": start, "end": end}) == EXPECTED
    assert read({"n1": [0.25, 90], "n2": [1.5, None]}, "skipped 1 cell") == EXPECTED


def test_limits_on_rows_and_workers(read, error_line, monkeypatch):
    columns = {"worker": [0, 1, 2], "seconds": [1, 1, 1]}
    monkeypatch.setattr(table_reader, "MAX_WORKERS", 2)
    assert "a table may have at most 2 workers" in error_line(lambda: read(columns))
    monkeypatch.setattr("asgrad._base.tables.grid.MAX_LINES", 2)
    assert "may have at most 2 rows" in error_line(lambda: read(columns))


@settings(max_examples=100, deadline=None, derandomize=True)
@given(
    jobs=st.lists(
        st.tuples(st.sampled_from(["a", "pc 2", "né"]), st.integers(0, 10**7)), min_size=1
    ),
    separator=st.sampled_from(",;\t"),
    newline=st.sampled_from(["\n", "\r\n", "\r"]),
    form=st.sampled_from(
        [
            ("worker|seconds", lambda name, ms: f"{name}|{ms / 1000:.4f}"),
            ("worker|seconds", lambda name, ms: f'"{name}"| {ms} ms'),
            ("duration_ms|host", lambda name, ms: f"{ms}|{name}"),
            ("worker|start_ms|end_ms", lambda name, ms: f"{name}|{7 * ms}|{8 * ms}"),
        ]
    ),
)
def test_written_table_is_read_back(read, jobs, separator, newline, form):
    lines = [form[0], *(form[1](*job) for job in jobs)]
    expected = {name: [ms / 1000 for other, ms in jobs if other == name] for name, _ in jobs}
    assert read(newline.join(lines).replace("|", separator)) == expected


@settings(max_examples=300, deadline=None, derandomize=True)
@given(
    header=st.sampled_from(["worker,seconds\n", "worker;start;end\n", "n1,n2\n", ""]),
    pieces=st.lists(
        st.sampled_from([*',,;\n\n"\r.:-e 019aA²٣', "a,1\n", "ms", "inf", "nan", "1e999", "Total"])
    ),
)
def test_any_text_gives_durations_or_one_line_error(read, header, pieces):
    try:
        durations = read(header + "".join(pieces))
    except AsgradError as error:
        message = str(error)
    else:
        assert durations
        assert all(row and all(time >= 0 for time in row) for row in durations.values())
        return
    assert len(message.splitlines()) == 1


@pytest.mark.parametrize("title", ["it/s", "steps_per_sec", "stepsPerSecond", "jobs per hour"])
def test_rate_is_an_error(read, title):
    with pytest.raises(AsgradError, match="is a rate"):
        read(f"worker,{title}\nn1,2\nn2,3\n", seconds=title)


def test_equal_tables_are_read_once_until_the_file_changes(tmp_path, monkeypatch):
    calls, read_grid = [], table_reader.read_grid
    monkeypatch.setattr(table_reader, "read_grid", lambda *a: calls.append(a) or read_grid(*a))
    (path := tmp_path / "t.csv").write_text("worker;seconds\nn1;2\n")
    FromTable(str(path)).measured()[0][0] = 7
    assert FromTable(str(path)).notes == ("t.csv: the columns are separated by semicolons",)
    assert (FromTable(str(path)).measured()[0].tolist(), len(calls)) == ([2], 1)
    path.write_text("worker;seconds\nn1;3\n")
    assert FromTable(str(path)).measured()[0].tolist() == [3]


@pytest.mark.slow
def test_reading_does_not_import_pandas(tmp_path):
    (path := tmp_path / "t.csv").write_text("worker;seconds\n;ms\nn1;2,5\nn1;\n\nn2;3 s\n")
    code = f"import sys, asgrad; asgrad.times.FromTable({str(path)!r}).measured()"
    subprocess.run([sys.executable, "-c", f"{code}; sys.exit('pandas' in sys.modules)"], check=True)


@pytest.mark.parametrize(
    ("name", "seconds"),
    [("latency_ms_mean", 0.12), ("timing_us/step", 12e-5), ("time_ms_min", 0.12), ("min_time", 120),
     ("train/sec_per_step", 120), ("us_latency", 120), ("hours_spent", 432_000),
     ("minutes_elapsed", 7200), ("usec_total", 12e-5), ("time_per_h100", 120)],
)  # fmt: skip
def test_unit_inside_a_name(read, name, seconds):
    assert read(f"rank,{name}\n0,120\n", seconds=name) == {"0": [seconds]}


@pytest.mark.parametrize("name", ["duration_min", "min_per_epoch", "min/epoch"])
def test_min_may_be_minutes_or_a_minimum(read, name):
    with pytest.raises(AsgradError, match="may be in min; give its unit"):
        read(f"rank,{name}\n0,2\n", seconds=name)
    assert read(f"rank,{name}\n0,2\n", seconds=name, unit="min") == {"0": [120]}


@pytest.mark.parametrize(
    "name",
    [
        "tokens_per_second_per_gpu",
        "samples/sec/gpu",
        "it/s (mean)",
        "images_per_sec_train",
        "tok/s_train",
        "steps_per_ms",
        "tokensPerSecondGlobal",
    ],
)
def test_rate_with_further_words_is_an_error(read, name):
    with pytest.raises(AsgradError, match="is a rate"):
        read(f"rank,{name}\n0,120\n", seconds=name)


@pytest.mark.parametrize("is_parquet", [False, True])
def test_unfinished_jobs_are_skipped(read, is_parquet):
    log = {
        "NodeList": ["n10", "n10", "n2", "None assigned", "n2"],
        "State": ["COMPLETED", "FAILED", "CANCELLED by 7", "PENDING", "COMPLETED"],
        "Elapsed": ["00:02:00", "00:00:01", "00:00:00", "00:00:00", "00:01:00"],
    }
    text = "\n".join(map("|".join, [log, *zip(*log.values(), strict=True)]))
    found = read(log if is_parquet else text, note="skipped 3 jobs whose 'State' is")
    assert list(found.items()) == [("n2", [60]), ("n10", [120])]


def test_states_of_other_schedulers(read):
    states = ["no_failure", "Terminated", "Interrupted", "EVICT", "KILL", "PRUNED", "in_progress"]
    rows = "".join(f"a,{state},{9 - i}\n" for i, state in enumerate(states))
    assert read(f"node,status,seconds\n{rows}", note="skipped 5 jobs") == {"a": [9, 8]}


@pytest.mark.parametrize("title", ["State", "ST"])
@pytest.mark.parametrize(
    "state", ["F", "CA", "TO", "NF", "PR", "R", "BF", "DL", "RQ", "S", "REVOKED"]
)
def test_short_states_of_slurm(read, title, state):
    text = f"node,{title},seconds\na,CD,60\na,{state},1\na,CG,62\n"
    assert read(text, note="skipped 1 job") == {"a": [60, 62]}


@pytest.mark.parametrize("states", [("F", "F"), ("CA", "CA"), ("CA", "TX"), ("PR", "SP")])
def test_states_of_pbs_and_of_countries_are_no_failures(read, states):
    assert read("node,state,seconds\na,{},1\na,{},2\n".format(*states)) == {"a": [1, 2]}


def test_queue_of_running_jobs_has_no_times(read):
    with pytest.raises(AsgradError, match="no job has finished"):
        read("node,ST,seconds\na,R,1\nb,R,2\n")


FINISHED = "node,state,seconds\n" + "a,COMPLETED,1\nb,COMPLETED,10\n" * 200


@pytest.mark.parametrize(
    ("jobs", "message"),
    [
        ("a,TIMEOUT,5\n" * 3, "3 jobs of 'a'"),
        ("a,cancelled,1.1\n" * 3 + "a,cancelled,0.5\n", "3 jobs of 'a'"),
        ("b,CD,10\nb,TO,86400\n", "1 job of 'b'"),
        ("b,timed out,\n", "1 job of 'b'"),
        ("c,PREEMPTED,60\n", "1 job of 'c'"),
        ("a,PREEMPTED,1.1\n" * 41, "41 jobs of 'a'"),
    ],
)
def test_jobs_that_were_cut_off_after_running_long_are_an_error(read, jobs, message):
    with pytest.raises(AsgradError, match=f"{message} ran long"):
        read(FINISHED + jobs)
    skipped = read(FINISHED + jobs, doubtful_rows="skip")
    assert {name: set(times) for name, times in skipped.items()} == {"a": {1}, "b": {10}}


def test_occasional_preemption_is_skipped(read):
    text = "node,state,seconds\n" + "a,COMPLETED,600\nb,COMPLETED,60\n" * 20
    found = read(text + "a,PREEMPTED,900\n", note="skipped 1 job whose 'state' is 'PREEMPTED'")
    assert found == {"a": [600] * 20, "b": [60] * 20}
    with pytest.raises(AsgradError, match="ran long and then got preempted"):
        read(text + "a,PREEMPTED,9000\n")


def make_sacct(steps, columns=range(5), jobs=("7", "8_1", "9")):
    """Return a log whose second job fails after a step. A step of "" is the job's own row."""
    rows = [("JobID", "JobName", "NodeList", "Elapsed", "State")]
    for job, elapsed in zip(jobs, ("00:10:00", "00:00:03", "00:05:00"), strict=True):
        for step in steps:
            state = "FAILED" if elapsed == "00:00:03" and step in ("", "batch") else "COMPLETED"
            rows.append((f"{job}.{step}".rstrip("."), step or "train", "n1", elapsed, state))
    return "\n".join("|".join(row[i] for i in columns) for row in rows)


@pytest.mark.parametrize(
    "text",
    [
        make_sacct([""]),
        make_sacct(["", "batch", "extern"]),
        make_sacct(["", "batch", "extern", "0"]),
        make_sacct(["", "0"]),
        make_sacct(["", "ext+"]),
        make_sacct(["", "batch", "extern"], columns=[1, 2, 3, 4]),
        make_sacct(["batch", "extern"]),
        make_sacct(["batch"]),
        make_sacct([""], jobs=("7.1", "7.2", "7.3")),
    ],
)
def test_each_slurm_job_counts_once_and_only_if_it_finished(read, text):
    assert read(text) == {"n1": [600, 300]}


def test_job_with_several_steps_needs_a_decision(read):
    with pytest.raises(AsgradError, match="job 7 and its steps both have rows"):
        read(text := make_sacct(["", "0", "1"]))
    assert read(text, note="skipped 6 steps", doubtful_rows="skip") == {"n1": [600, 300]}
    assert len(read(text, doubtful_rows="keep")["n1"]) == 9


def test_stored_reading_keeps_or_skips_the_steps_as_it_did(tmp_path):
    (path := tmp_path / "t.csv").write_text(make_sacct(["", "extern"]))
    times = FromTable(str(path))
    readings = json.loads(describe_tables([times])["times_readings"])
    for expected in [600, 300], [600, 600, 3, 300, 300]:
        read_as_stored([times], {"times_readings": json.dumps(readings)})
        assert times._cached_durations()[0].tolist() == expected
        next(iter(readings.values())).pop("steps", None)


def test_jobs_that_timed_out_can_be_kept(read):
    assert read(FINISHED + "a,TIMEOUT,5\n", doubtful_rows="keep")["a"] == [1] * 200 + [5]


@pytest.mark.parametrize(
    "jobs",
    ["b,CANCELLED,5\n" * 50, "a,CANCELLED,1.5\n", "a,FAILED,99\n"]
    + [f"c,CANCELLED,{time}\n" for time in ("", -1, "INVALID")],
)
def test_short_rare_and_crashed_jobs_are_skipped(read, jobs):
    assert read(FINISHED + jobs, note="skipped") == {"a": [1] * 200, "b": [10] * 200}


@pytest.mark.parametrize("start", ["None", "Unknown"])
def test_job_that_was_canceled_before_its_start(read, start):
    end = "2026-03-04T10:01:30"
    text = f"node,state,start,end\na,CD,2026-03-04T10:00:00,{end}\n,CA,{start},{end}\n"
    assert read(text) == {"a": [90]}


@pytest.mark.parametrize(
    ("header", "sizes"),
    [
        ("step_ms_rank0,step_ms_rank1", [1e-3, 1e-3]),
        ("ms_gpu0,ms_gpu1", [1e-3, 1e-3]),
        ("step-ms-1,step-ms-2", [1e-3, 1e-3]),
        ("a100_ms_mean,h100_ms_mean", [1e-3, 1e-3]),
        ("hours_site_1,minutes_site_2", [3600, 60]),
        ("aws-us-east,aws-us-west", [1, 1]),
        ("ms-lab,xy-lab", [1, 1]),
    ],
)
def test_units_within_the_titles_of_a_wide_table(read, header, sizes):
    found = read(f"{header}\n120,120\n", note="took the unit" * (sizes[0] != 1))
    assert [times[0] for times in found.values()] == pytest.approx([120 * x for x in sizes])


@pytest.mark.parametrize(
    "stem",
    ["site_us_", "rack-h-", "hr-pc-", "ms-0", "step_min_gpu", "lab-ms-", "lab_ms_", "a.ms.gpu"],
)
def test_unit_that_may_be_part_of_a_workers_name_must_be_given(read, stem):
    with pytest.raises(AsgradError, match="give its unit with unit="):
        read(text := f"{stem}1,{stem}2\n120,240\n")
    assert [*read(text, unit="s").values()] == [[120], [240]]


def test_stored_reading_keeps_its_jobs_and_order(tmp_path):
    (path := tmp_path / "t.csv").write_text(
        "worker,status,seconds\nw2,ok,2\nw10,failed,1\nw10,ok,3"
    )
    times = FromTable(str(path))
    readings = json.loads(describe_tables([times])["times_readings"])
    for expected in [[2], [3]], [[1, 3], [2]]:
        read_as_stored([times], {"times_readings": json.dumps(readings)})
        assert [each.tolist() for each in times.measured()] == expected
        for decisions in readings.values():  # as 0.17.0 stored them
            decisions.pop("by value", None)
            decisions.pop("unfinished 1", None)


def test_times_in_utc_and_a_running_job(read):
    start = "a,2026-03-04 10:00:00 UTC"
    assert read(f"node,start,end\n{start},2026-03-04 10:01:30 UTC\n{start},Unknown") == {"a": [90]}
