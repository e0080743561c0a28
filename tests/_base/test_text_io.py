"""Tests of reading CSV files in various encodings and number formats."""

from __future__ import annotations

import csv
import gzip
from compression import zstd

import pytest

import asgrad as ag
from asgrad._base import system, text_io
from asgrad.times import FromTable

TABLE = "worker,seconds\n1,1.5\n1,0.25\n2,1250.5\n"
EUROPEAN = "worker;seconds\n1;1,5\n1;0,25\n2;1250,5\n"


@pytest.fixture
def read(tmp_path):
    """A function that writes a CSV file and returns the times parsed from it."""

    def read(text: str | bytes, **columns: str) -> list[list[float]]:
        path = tmp_path / "t.csv"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return [took.tolist() for took in FromTable(str(path), **columns).measured()]

    return read


@pytest.mark.parametrize(
    "text",
    [
        TABLE.replace("\n", "\r\n").encode("utf-8-sig"),
        TABLE.replace(",", "\t").encode("utf-16"),
        gzip.compress(TABLE.encode(), mtime=0),  # all processes must collect the same tests
        TABLE.upper(),
        TABLE.replace(",", ", "),
        TABLE + "  \n,\n",
        "sep=,\n" + TABLE,
        "Times of March,\n,\n" + TABLE,
        TABLE.replace("\n1,", "\n1.0,", 1).replace("\n2,", "\n02,"),
        TABLE.replace("1250.5", '"1,250.5"'),
        EUROPEAN,
        EUROPEAN.replace(";", "\t"),
        EUROPEAN.replace("1250,5", "1.250,5"),
        EUROPEAN.replace("1250,5", "1\u202f250,5"),
        'worker,seconds\n1,"1,5"\n1,"0,25"\n2,"1250,5"\n',
        "worker;seconds;note\n1;1,5;für\n1;0,25;\n2;1250,5;\n".encode("cp1252"),
    ],
)
def test_csv_dialects_parse_identically(read, text):
    assert read(text) == [[1.5, 0.25], [1250.5]]


def test_decimal_worker_ids_sort_numerically(read):
    text = "worker,seconds\n" + "".join(f"{worker}.0,{worker}\n" for worker in range(12))
    assert read(text) == [[worker] for worker in range(12)]


def test_exact_column_name_takes_precedence(read):
    assert read("worker,Seconds,seconds\n0,1,2\n") == [[2.0]]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("worker,seconds\n1,1,5\n", "line 2: '5' is beyond the 2 named columns; a decimal comma"),
        ("worker,seconds,\n1,1,5\n", "line 2: '5' is beyond the 2 named columns; a decimal comma"),
        ("worker,seconds\n1,1,5\n2,2,5\n", "line 2: '5' is beyond the 2 named columns"),
        ("worker;seconds\n1;3\n1;1,250\n", "'1,250' is ambiguous; give the decimal mark"),
        ("worker;seconds\n1;1.250\n", "'1.250' is ambiguous; give the decimal mark"),
        ("worker;seconds\n1;1,5\n1;1.25\n", "all numbers must use the same decimal mark"),
        ("worker;seconds\n1;1,5\n1;ca.\n", "line 3: seconds must be a number >= 0, got 'ca.'"),
        ("worker,seconds,seconds\n1,1,2\n", "column 'seconds' appears 2 times"),
        ('worker,seconds,note\n1,1,"big\n2,2,x\n', "line 3: unexpected end of data"),
    ],
)
def test_ambiguous_csv_is_rejected_with_line_number(read, error_line, text, message):
    assert message in error_line(lambda: read(text))


def test_availability_uses_worker_names_of_time_table(tmp_path, error_line):
    """Without a table, workers are numbered from 0."""
    times, availability = tmp_path / "times.csv", tmp_path / "away.csv"
    availability.write_text("worker;begin;end\n1;1,5;3\n")

    def offline_workers(times) -> list[int]:
        spec = f"{times}+availability:path={availability}"
        return ag.simulate("pure", spec, n_workers=2, until_time=9).absences.worker.tolist()

    times.write_text("worker,seconds\n1,1\n2,1\n")
    assert (offline_workers(times), offline_workers("fixed")) == ([0], [1])
    times.write_text("worker,seconds\nb,1\na,1\n")
    assert "line 2: worker must be one of ('a', 'b')" in error_line(lambda: offline_workers(times))
    availability.write_text("worker,begin,end\nb,1,\n")
    assert offline_workers(times) == [1]


@pytest.mark.parametrize("reader", [lambda path: FromTable(path).measured(), ag.graphs.Edges])
@pytest.mark.parametrize(
    ("block", "repeats", "message"),
    [
        (b"\r\n", 2000, "exceeds the limit of 10,000,000 lines"),
        (b"7 ", 2000, "exceeds the limit of 1,000,000 bytes in a line"),
        (b'[{"a":1},', 2, "is JSON and exceeds the limit of 1,000,000 bytes in a line"),
    ],
)
def test_large_file_is_rejected_early(tmp_path, error_line, reader, block, repeats, message):
    """The first two files expand to 4 GB."""
    path = tmp_path / "large.gz"
    path.write_bytes(gzip.compress(block * 1_000_000) * repeats)
    assert message in error_line(lambda: reader(str(path)))


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("name", "size"), [("MAX_LINES", 4), ("MAX_LINE_BYTES", 14), ("MAX_TEXT_BYTES", None)]
)
def test_limits_are_exact(read, error_line, monkeypatch, newline, name, size):
    text = TABLE.replace("\n", newline)
    monkeypatch.setattr(text_io, "_CHUNK_BYTES", 5)
    monkeypatch.setattr(text_io, name, size or len(text))
    assert read(text) == [[1.5, 0.25], [1250.5]]
    monkeypatch.setattr(text_io, name, (size or len(text)) - 1)
    assert "exceeds the limit" in error_line(lambda: read(text))


def test_file_that_exceeds_memory_is_rejected(read, error_line, monkeypatch):
    monkeypatch.setattr(system, "available_memory", lambda: 1e7)
    assert "of memory" in error_line(lambda: read("worker,seconds\n" + "0,1.5\n" * 1_000_000))


def test_long_cell_is_rejected(read, error_line):
    cell = "long text\n" * 110_000
    assert "field larger than" in error_line(lambda: read(f'worker,seconds\n0,"{cell}"\n'))


def test_zstandard_may_begin_with_a_skippable_frame(read):
    skipped = bytes.fromhex("502a4d18 04000000") + b"size"
    assert read(skipped + zstd.compress(TABLE.encode())) == [[1.5, 0.25], [1250.5]]


def test_cell_may_fill_a_line(read):
    limit = csv.field_size_limit()
    assert read(f"worker,seconds,log\n1,2,{'a b ' * 50_000}\n2,3,c\n") == [[2], [3]]
    assert csv.field_size_limit() == limit


def test_uncertain_encoding_shows_a_word(tmp_path):
    (path := tmp_path / "t.csv").write_bytes("x,y\n1,Sì\n5,No\n3,No\n".encode("cp1252"))
    guessed, given = (ag.problems.load(path, label="y", encoding=e) for e in (None, "cp1252"))
    assert f"if {guessed.class_names[1]!r} is garbled, give the option encoding" in guessed.notes[0]
    assert (given.class_names, given.notes[0]) == (("No", "Sì"), "t.csv: the encoding is cp1252")
