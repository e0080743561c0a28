"""Tests of the formats of data tables, their headers and their missing values."""

from __future__ import annotations

import csv
import sys
import zipfile

import numpy as np
import pandas as pd
import pytest

from asgrad.problems import Logistic, load
from asgrad.problems.datasets.table_files import read_table
from asgrad.problems.datasets.table_options import TableOptions

pytestmark = pytest.mark.slow

X = np.array([1.5, 7.25, np.nan, 3.5, 2.125, 9.0])
FRAME = pd.DataFrame({"x": X, "town": ["San Jose", "Graz"] * 3, "y": [*"abbaba"]})


def check(data):
    """Assert that `data` is FRAME, by a computation with NumPy."""
    filled = np.where(np.isnan(X), 3.5, X)
    expected = [(filled - filled.mean()) / filled.std(), [0, 1] * 3, [1, 0] * 3, [1] * 6]
    np.testing.assert_allclose(data.features.toarray().T, expected)
    assert data.targets.tolist() == [0, 1, 1, 0, 1, 0]


@pytest.mark.parametrize("separator", ",;\t| ")
@pytest.mark.parametrize(
    "options",
    [
        {"index": False},
        {"index": True},
        {"index_label": False, "na_rep": "NA"},
        {"index": False, "header": False},
    ],
    ids=["plain", "index", "row names", "no header"],
)
def test_separators_and_headers(tmp_path, separator, options):
    FRAME.to_csv(path := tmp_path / "t.txt", sep=separator, **options)
    check(load(path, label=-1))
    if "header" not in options:
        check(load(path, label="y"))


def test_write_table_of_r(tmp_path):
    frame, path = FRAME.set_axis([*"uvwxyz"]), tmp_path / "t.txt"
    frame.to_csv(path, sep=" ", index_label=False, na_rep="NA", quoting=csv.QUOTE_NONNUMERIC)
    check(data := load(path, label="y"))
    assert any("row names" in note for note in data.notes)


def test_aligned_columns(tmp_path, error_line):
    text = FRAME.replace("San Jose", "Linz").to_string(index=False)
    (path := tmp_path / "t.txt").write_text(text)
    check(load(path, label="y"))
    path.write_text(text.replace("NaN", "   "))
    assert "line 4 has 2 of 3 cells" in error_line(lambda: load(path, label="y"))


def test_file_without_header_loses_no_rows(tmp_path, error_line):
    (path := tmp_path / "t.csv").write_text("7,5,2\n0,1,2\n4,4,3\n9,1,3\n")
    assert load(path, label="2").targets.tolist() == [2, 2, 3, 3]
    assert load(path, label=-1, header=True).targets.tolist() == [2, 3, 3]
    path.write_text("7,5,ca. 3,2\n0,1,1,2\n4,4,5,3\n")
    assert load(path, label=-1, missing="ca. 3").targets.tolist() == [2, 2, 3]
    path.write_text("0,1,2\n7,5,2\n0,1,2\n4,4,3\n")  # pandas numbers unnamed columns
    assert load(path, label=2).targets.tolist() == [2, 2, 3]
    assert load(path, label=2, header=False).targets.tolist() == [2, 2, 2, 3]
    FRAME.to_csv(path, header=False, index=False)
    for label in ("y", "a", "b"):
        assert "has no header, so give" in error_line(lambda name=label: load(path, label=name))


def test_new_rows_without_header_or_label(tmp_path):
    FRAME[["y", "x", "town"]].to_csv(path := tmp_path / "t.csv", header=False, index=False)
    FRAME[["x", "town"]].to_csv(new := tmp_path / "new.csv", header=False, index=False)
    problem = Logistic(path, label=0, test=path, n_workers=1, split="contiguous")
    expected = problem.features.toarray()
    np.testing.assert_array_equal(problem.test_features.toarray(), expected)
    np.testing.assert_array_equal(problem.preprocessing.transform(new).toarray(), expected)


def test_zip_archive(tmp_path, error_line):
    FRAME.to_csv(path := tmp_path / "t.csv.zip", index=False)
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("__MACOSX/._t.csv", "metadata")
    check(load(path, label="y"))
    with zipfile.ZipFile(path, "a") as archive:
        archive.writestr("test.csv", "x,y")
    assert "must hold one file" in error_line(lambda: load(path, label="y"))
    path.write_bytes(path.read_bytes()[:60])
    assert "is not a text file" in error_line(lambda: load(path, label="y"))


def test_excel_workbook(tmp_path, monkeypatch, error_line):
    pytest.importorskip("openpyxl")
    with pd.ExcelWriter(path := tmp_path / "t.xlsx") as writer:
        pd.DataFrame({"About": ["Measurements of May"]}).to_excel(writer, sheet_name="Notes")
        FRAME.to_excel(writer, sheet_name="May", startrow=2)
    check(data := load(path, label="y"))
    assert "t.xlsx: of 2 sheets, read 'May'" in data.notes
    monkeypatch.setitem(sys.modules, "python_calamine", None)
    assert 'pip install "python-calamine>=0.12"' in error_line(lambda: load(path, label="y"))


def test_folder_of_parquet_parts(tmp_path, error_line):
    for number, rows in ((2, [0, 1]), (9, [2]), (10, [3, 4, 5])):
        FRAME.iloc[rows].to_parquet(tmp_path / f"part.{number}.parquet")
    (tmp_path / "_SUCCESS").touch()
    check(load(tmp_path, label="y"))
    assert "Its columns are 'x', 'town', 'y'" in error_line(lambda: load(tmp_path))
    FRAME[["x"]].to_parquet(tmp_path / "train.parquet")
    assert "must have the same columns" in error_line(lambda: load(tmp_path, label="y"))
    FRAME.to_parquet(tmp_path / "test.parquet")
    assert "including 'test.parquet'" in error_line(lambda: load(tmp_path, label="y"))
    FRAME.to_parquet(tmp_path / "by-town", partition_cols=["town"])
    data = load(tmp_path / "by-town", label="y", owner="town")
    assert (data.owners.tolist(), data.targets.tolist()) == (
        ["Graz"] * 3 + ["San Jose"] * 3,
        [1, 0, 0, 0, 1, 1],
    )


@pytest.mark.parametrize(
    ("cells", "suffix", "options", "expected"),
    [
        ("EU NA AS", "csv", {}, "EU NA AS"),
        ("EMEA NA APAC", "csv", {}, "EMEA NA APAC"),
        ("EU NA N/A", "csv", {}, "EU NA"),
        ("YES NA NO", "csv", {}, "YES NO"),
        ("Graz NA Nat NaT", "csv", {}, "Graz Nat"),
        ("Graz NA null", "parquet", {}, "Graz NA null"),
        ("EU NA AS", "csv", {"missing": "NA"}, "EU AS"),
        ("Graz NA none", "csv", {"missing": ["none"]}, "Graz NA"),
        ("Graz NA Linz", "parquet", {"missing": ["NA"]}, "Graz Linz"),
    ],
)
def test_na_is_a_value_or_missing(tmp_path, cells, suffix, options, expected):
    frame = pd.DataFrame({"o": cells.split() * 2}).assign(x=lambda f: np.sin(f.index), y=1.5)
    getattr(frame, f"to_{suffix}")(path := tmp_path / f"t.{suffix}", index=False)
    assert load(path, label="y", owner="o", **options).owners.tolist() == expected.split() * 2


def test_na_keeps_its_meaning_in_the_test_file(tmp_path):
    (train := tmp_path / "train.csv").write_text("region,y\nEU,0\nNA,1\nAS,1\nEU,1\n")
    (test := tmp_path / "test.csv").write_text("region,y\nNA,1\n")
    problem = Logistic(train, label="y", test=test, n_workers=1)
    assert problem.test_features.toarray().tolist() == [[0, 0, 1, 1]]
    assert "'NA' is a value, not missing: 'region'" in problem.notes


@pytest.mark.parametrize(
    ("cells", "options", "expected"),
    [
        ("1.250 2.500", {}, [1.25, 2.5]),
        ("1.250 7", {"decimal": "point"}, [1.25, 7]),
        ("1.250 7", {"decimal": ","}, [1250, 7]),
        ("1,250 7", {"decimal": "."}, [1250, 7]),
        ("1,250 7", {"decimal": "comma"}, [1.25, 7]),
        ("-999.0 -999 7", {"missing": -999}, [np.nan, np.nan, 7]),
        ("#DIV/0! \\N NaT 7", {}, [np.nan] * 3 + [7]),
    ],
)
def test_numbers(tmp_path, cells, options, expected):
    (path := tmp_path / "t.tsv").write_text("x\ty\n" + "".join(f"{c}\t1\n" for c in cells.split()))
    table = read_table(path, TableOptions.parse(label="y", **options))
    np.testing.assert_array_equal(table.columns["x"], expected)


@pytest.mark.parametrize(
    ("first", "row", "label", "n_rows"),
    [
        ("1,2,3", "{a},{b},{b}", -1, 31),
        ("0,1", "{a},{b}", 1, 31),
        ("1.5,2.5,rare", "{a}.25,{b}.75,c{b}", 2, 31),
        ("0,1,2", "{a}.25,{b}.75,{b}", 2, 30),
        ("0,1,2,kind", "{a},{b},{a},c{b}", -1, 30),
        ("400.5,410.5,kind", "{a}.25,{b}.75,c{b}", -1, 30),
        ("2023,2022,2020", "{a}.25,{b}.75,{b}", 2020, 30),
        ("0,1,0.1", "{a}.25,{b}.75,{b}", "0.1", 30),
        ("| a | b | y |\n|---|:---:|---|", "| {a} | {b}.5 | c{b} |", "y", 30),
    ],
)
def test_first_row_is_data_only_if_it_fits(tmp_path, first, row, label, n_rows):
    rows = [row.format(a=k % 5, b=k % 3 + 1) for k in range(30)]
    (path := tmp_path / "t.csv").write_text("\n".join([first, *rows]))
    assert load(path, label=label).features.shape[0] == n_rows
