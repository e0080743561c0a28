"""Tables as people, Windows and spreadsheets save them give the clean table, or one error."""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import io
import lzma
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from asgrad._base.migrations.predictors import complete_predictor
from asgrad._base.tables.decisions import apply_readings
from asgrad._base.text_io import read_text
from asgrad.problems import LeastSquares, load
from asgrad.problems.datasets.encoding import Encoding
from asgrad.problems.datasets.table_files import read_table
from asgrad.problems.datasets.table_options import TableOptions
from asgrad.times import FromRates, FromTable
from asgrad.times.measured import read_as_stored

pytestmark = pytest.mark.usefixtures("no_warnings")

VALUES = np.random.default_rng(0).normal(50, 9, (40, 3)).round(1)
FRAME = pd.DataFrame(VALUES, columns=["a", "b", "y"])
TOWNS = {
    "cp1252": ["Köln", "München", "Düsseldorf", "Gießen"],
    "cp1250": ["Łódź", "Gdańsk", "Białystok", "Częstochowa"],
    "cp1251": ["Москва", "Казань", "Новосибирск", "Самара"],
    "cp1253": ["Αθήνα", "Θεσσαλονίκη", "Πάτρα", "Ηράκλειο"],
    "cp932": ["東京", "大阪", "さいたま", "つくば"],
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(content, encoding="utf-8", name="t.csv"):
    (path := Path(name)).write_bytes(content.encode(encoding))
    return path


def read(path, **options):
    return read_table(Path(path), TableOptions.parse(**{"label": "y", **options}))


def write_towns(towns, encoding):
    return write(FRAME.assign(town=np.resize(towns, 40)).to_csv(sep=";", index=False), encoding)


WORDS = ["San Jose", "a,b", "x;y", 'a "b"', "two\nlines", "u|v", "Łódź", "東京", "né", "🙂 ok"]
COMPRESSORS = [bytes, gzip.compress, bz2.compress, lzma.compress]


@settings(max_examples=120, derandomize=True, deadline=None)
@given(
    seed=st.integers(0, 10**6),
    kinds=st.lists(st.sampled_from(["float", "integer", "text"]), min_size=1, max_size=5),
    separator=st.sampled_from(",;\t| "),
    mark=st.sampled_from(".,"),
    quoting=st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    newline=st.sampled_from(["\n", "\r\n"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"]),
    compress=st.sampled_from(COMPRESSORS),
    title=st.sampled_from(["", "Results of May\n\n", "# exported\n"]),
)
def test_random_table_in_a_random_dialect_is_read_back(
    tmp_path_factory, seed, kinds, separator, mark, quoting, newline, encoding, compress, title
):
    rng = np.random.default_rng(seed)
    n_rows, columns = rng.integers(5, 30), {}
    for index, kind in enumerate([*kinds, "float"]):
        numbers = rng.normal(0, 2000, n_rows).round(2 * (kind == "float"))
        numbers[rng.random(n_rows) < 0.1 * (index < len(kinds))] = np.nan
        name = "y" if index == len(kinds) else f"größe {index}"
        columns[name] = rng.choice(WORDS, n_rows) if kind == "text" else numbers

    def to_cell(value):
        return value if isinstance(value, str) else f"{value:.10g}".replace(".", mark)

    text = io.StringIO(newline="")
    writer = csv.writer(text, delimiter=separator, quoting=quoting, lineterminator=newline)
    rows = ([*map(to_cell, row)] for row in zip(*columns.values(), strict=True))
    writer.writerows([columns, *rows])
    content = (title + text.getvalue()).encode(encoding)
    path = tmp_path_factory.mktemp("table") / "t.csv"
    path.write_bytes(compress(codecs.BOM_UTF16_BE * (encoding == "utf-16-be") + content))
    table = read(path)
    np.testing.assert_equal(table.columns | {"y": table.labels}, columns)


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.text(st.characters(codec="utf-8", exclude_characters="\0\ufeff")), st.booleans())
def test_valid_utf8_is_always_right(tmp_path_factory, text, is_late):
    text = "x\n" * (150_000 if is_late else 1) + text
    (path := tmp_path_factory.mktemp("text") / "t").write_bytes(text.encode())
    assert read_text("test", path)[:2] == (text, "utf-8")


@pytest.mark.parametrize("encoding", TOWNS)
def test_windows_file_has_its_true_names_and_a_note(encoding):
    table = read(write_towns(TOWNS[encoding], encoding))
    assert table.columns["town"].tolist() == TOWNS[encoding] * 10
    assert any("the encoding is" in note for note in table.notes)


def test_option_overrides_the_detected_encoding(error_line):
    path = write_towns(TOWNS["cp1250"], "cp852")
    assert read(path, encoding="cp852").columns["town"].tolist() == TOWNS["cp1250"] * 10
    assert "must name an encoding" in error_line(lambda: read(path, encoding="klingon"))
    assert "line 2: the text is not valid" in error_line(lambda: read(path, encoding="utf-8"))
    write("worker,seconds\nŁódź,1\n", "cp852")
    assert (times := FromTable("t.csv", encoding="cp852")).names == ("Łódź",)
    assert times.notes == ("t.csv: the encoding is cp852",)


@pytest.mark.parametrize("trained", ["utf-8", "cp1252"])
@pytest.mark.parametrize("saved", ["utf-8", "utf-16", "cp1252"])
def test_single_new_row_is_decoded_like_the_training_table(trained, saved):
    fitted = load(write_towns(["Coruña", "Málaga"], trained), label="y", encoding=trained)
    features = fitted.preprocessing.transform(write("a,b,town\n1,2,Coruña\n", saved, "new.csv"))
    assert features.toarray()[0, 2:].tolist() == [1, 0, 1]


def test_run_that_states_no_encoding_keeps_its_garbled_names():
    garbled = [town.encode("cp1250").decode("latin-1") for town in TOWNS["cp1250"]]
    readings = read(path := write_towns(TOWNS["cp1250"], "cp1250")).readings
    for decisions in readings.values():
        del decisions["layout"]["encoding"]
    with apply_readings(readings):
        data = load(path, label="y")
    assert data.table.columns["town"].tolist() == garbled * 10
    record = vars(data.preprocessing._encoding) | {"options": {"missing": None, "decimal": None}}
    record["options"]["header"] = True
    old = Encoding(**complete_predictor({"table": record}, {})["table"])
    np.testing.assert_array_equal(old.encode(path).features.toarray(), data.features.toarray())
    write("worker,until,rate\nŁódź,1,5\n", "cp1250")
    read_as_stored([log := FromRates("t.csv")], {})
    assert log.names == (garbled[0],)


@pytest.mark.parametrize("delimiter", " ,")
@pytest.mark.parametrize("n_comments", [0, 70])
def test_header_of_savetxt(delimiter, n_comments):
    header = "y: the result\n" * n_comments + delimiter.join("aby")
    np.savetxt("t.txt", VALUES, delimiter=delimiter, header=header)
    table = read("t.txt")
    np.testing.assert_array_equal([*table.columns.values(), table.labels], VALUES.T)


@pytest.mark.parametrize("save", ["to_csv", "to_excel"])
def test_points_separate_thousands_beside_decimal_commas_unless_they_are_typed(save):
    frame = pd.DataFrame(
        {"rate": ["19,47", "3,5", "8,25"], "y": np.array([3.432, 950, 1.225], object)}
    )
    getattr(frame, save)("t.xlsx", index=False)
    expected = [3432, 950, 1225] if save == "to_csv" else frame.y.tolist()
    assert read("t.xlsx").labels.tolist() == expected


@pytest.mark.parametrize("cell", ["1.2 million", "1.2M", "90+", "48%", "207a", "3 kg"])
@pytest.mark.parametrize("name", ["a", "y"])
def test_rare_odd_number_is_an_error_that_missing_settles(cell, name, error_line):
    frame = FRAME.astype(object)
    frame.loc[7, name] = cell
    path = write(frame.to_csv(index=False))
    assert f"line 9: column '{name}' must hold numbers" in error_line(lambda: read(path))
    table = read(path, missing=cell)
    values = table.labels if name == "y" else table.columns[name]
    assert values[~np.isnan(values)].tolist() == FRAME[name].drop(7).tolist()


def test_one_odd_cell_of_a_short_table_is_no_common_code(error_line):
    path = write("a,y\nabout 1.5,0\n" + "".join(f"{i}.25,{i % 2}\n" for i in range(9)))
    assert "line 2: column 'a' must hold numbers" in error_line(lambda: read(path))


def test_common_codes_make_a_feature_text_but_not_a_label(error_line):
    codes = [f"{200 + i}{'a' * (i % 8 == 0)}" for i in range(40)]
    path = write(FRAME.assign(room=codes).to_csv(index=False))
    assert read(path).columns["room"].tolist() == codes
    assert "got '200a'" in error_line(lambda: read(path, label="room"))


@pytest.mark.parametrize(
    ("cells", "n_classes"), [("AaBb aabb AABB", 3), ("aB3x Ab3X", 2), ("iOS IOS ios Linux", 2)]
)
def test_letter_case_tells_only_codes_apart(cells, n_classes):
    assert (
        len(load(FRAME.assign(y=np.resize(cells.split(), 40)), label="y").class_names) == n_classes
    )


@pytest.mark.parametrize("name", ["t.parquet", "parts/1.parquet"])
def test_parquet_keeps_integer_categories(name):
    Path("parts").mkdir()
    FRAME.assign(zip=pd.Categorical([10115, 80331] * 20)).to_parquet(name)
    data = load(name.removesuffix("/1.parquet"), label="y")
    assert data.columns == ("a", "b", "zip=10115", "zip=80331", "(intercept)")


def test_short_row_is_doubtful_unless_it_lacks_only_text(error_line):
    text = FRAME[["y", "a", "b"]].to_csv(index=False)
    assert "line 42 has 2 of 3 cells" in error_line(lambda: read(write(text + "1,2\n")))
    assert read("t.csv", doubtful_rows="skip").labels.tolist() == FRAME.y.tolist()
    assert read("t.csv", doubtful_rows="keep").columns["a"][-1] == 2
    path = write(text.replace("b\n", "b,remark\n") + "1,2,3,late\n")
    assert read(path).labels.tolist() == [*FRAME.y, 1]


def test_joined_files_need_the_same_order_of_columns(error_line):
    first, second = (part.to_csv(index=False) for part in (FRAME[:20], FRAME[20:]))
    assert read(write(first + "\ufeff" + second)).labels.tolist() == FRAME.y.tolist()
    path = write(first + FRAME[20:][["b", "a", "y"]].to_csv(index=False))
    assert "line 22: the header is repeated" in error_line(lambda: read(path, doubtful_rows="keep"))
    path = write(FRAME[:3].to_csv(index=False, header=False) + second)
    assert "data above the header in line 4" in error_line(lambda: read(path))


def test_owner_that_is_written_once_per_group_is_an_error(error_line):
    sites = [f"site {i}" if i % 10 == 0 else "" for i in range(40)]
    path = write(FRAME.assign(site=sites).to_csv(index=False))
    assert "'site' is written once per group" in error_line(lambda: read(path, owner="site"))


def test_sheets_with_the_same_columns_are_read_on_request(error_line):
    with pd.ExcelWriter("t.xlsx") as book:
        for first, name in ((0, "March"), (20, "April")):
            FRAME[first : first + 20].to_excel(book, sheet_name=name, index=False)
    assert "'March' and 'April' have the same columns" in error_line(lambda: read("t.xlsx"))
    assert read("t.xlsx", doubtful_rows="skip").labels.tolist() == FRAME.y[:20].tolist()
    table = read("t.xlsx", doubtful_rows="keep")
    with apply_readings(table.readings):
        again = read("t.xlsx", doubtful_rows="keep")
    assert table.labels.tolist() == again.labels.tolist() == FRAME.y.tolist()


def test_formula_without_a_value_is_an_error_only_where_it_is_used(error_line):
    FRAME.assign(c=[f"=A{row}*2" for row in range(2, 42)]).to_excel("t.xlsx", index=False)
    assert "line 2: the formula in 'c' has no saved value" in error_line(lambda: read("t.xlsx"))
    assert LeastSquares("t.xlsx", label="y", drop="c").targets.size == 40
    total = pd.DataFrame([["Total", "=SUM(B2:B41)", "=SUM(C2:C41)"]], columns=FRAME.columns)
    pd.concat([FRAME, total]).to_excel("t.xlsx", index=False)
    assert read("t.xlsx").labels.tolist() == FRAME.y.tolist()


@pytest.mark.parametrize("kind", ["far cell", "shared string", "padding"])
def test_oversized_workbook_is_refused_before_it_is_expanded(kind, error_line, monkeypatch):
    monkeypatch.setattr("asgrad._base.tables.sheets.MAX_TEXT_BYTES", 10**6)
    FRAME.to_excel("small.xlsx", index=False)
    with zipfile.ZipFile("small.xlsx") as small:
        files = {name: small.read(name).decode() for name in small.namelist()}
    rows = {
        "far cell": '<row r="1048576"><c r="XFD1048576"><v>1</v></c></row>',
        "shared string": '<row r="50"><c r="A50" t="s"><v>0</v></c></row>' * 100,
        "padding": " " * 10**6,
    }
    sheet = "xl/worksheets/sheet1.xml"
    files[sheet] = files[sheet].replace("</sheetData>", rows[kind] + "</sheetData>")
    files["xl/sharedStrings.xml"] = f"<sst>{('<si><t>' + 'x' * 20_000 + '</t></si>') * 3}</sst>"
    with zipfile.ZipFile("t.xlsx", "w", zipfile.ZIP_DEFLATED) as large:
        for name, content in files.items():
            large.writestr(name, content)
    message = "at most 100,000,000 cells" if kind == "far cell" else "exceeds the limit"
    assert message in error_line(lambda: read("t.xlsx"))


@pytest.mark.parametrize(
    ("place", "line"), [(20, "# batch 2, 2024"), (20, "# 51.5,49.5,50.5"), (41, "(40 rows)")]
)
def test_comments_and_row_counts_are_skipped(place, line):
    lines = FRAME.to_csv(index=False).splitlines()
    table = read(write("\n".join([*lines[:place], line, *lines[place:]])))
    np.testing.assert_array_equal(np.c_[(*table.columns.values(), table.labels)], VALUES)
    assert f"skipped 1 row of text, from line {place + 1}" in table.notes[0]


def test_names_that_begin_like_comments_are_data():
    table = read(write(FRAME.set_axis(np.resize(["# 1", "top"], 40)).to_csv(index_label="rank")))
    np.testing.assert_array_equal(table.labels, FRAME.y)


def test_integers_with_an_attached_unit_are_not_dropped_as_identifiers(error_line):
    path = write(FRAME.assign(wait=[f"{n * 7 % 60}ms" for n in range(40)]).to_csv(index=False))
    assert "numbers with suffixes, such as '0ms'" in error_line(lambda: read(path))


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        (",,New York City\n", [2]),
        ("50,51,Ulm\n,,New York City\n", [2, 3]),
        ("unknown,,Ulm\n50,51,New York City\n", [2, 3]),
        ("50,51,New York City\n\n,,Ulm\n\n,,A closing remark\n", [2, 4]),
    ],
)
def test_new_row_with_only_a_known_category_is_predicted(text, lines):
    fitted = load(write_towns(["Ulm", "New York City"], "utf-8"), label="y").preprocessing._encoding
    assert fitted.encode(write(f"a,b,town\n{text}"), warns=False).lines.tolist() == lines


def test_rows_far_longer_than_the_header_are_refused_before_they_are_split(error_line):
    Path("t.csv.gz").write_bytes(gzip.compress(b"a,y\n1,2\n" + (b"," * 100_000 + b"\n") * 9))
    assert "at most 20,000 columns" in error_line(lambda: read("t.csv.gz"))
