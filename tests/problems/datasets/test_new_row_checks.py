"""Imperfect rows to predict are read as in training, or cause an error or a warning."""

from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.errors import AsgradError, AsgradWarning

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
TABLE = pd.DataFrame({"a": np.r_[200, 4000, RNG.integers(200, 4000, 38)], "b": RNG.random(40)})


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(table=TABLE, *, header=True):
    table.assign(y=RNG.normal(size=40)).to_csv("old.csv", index=False, header=header)
    return ag.problems.load("old.csv", label=-1).preprocessing._encoding


def write(text):
    (path := Path("new.csv")).write_text(text)
    return path


@pytest.mark.parametrize("value", [-99, -9999, 9999])
def test_codes_warn(value):
    with pytest.warns(AsgradWarning, match=f"'a' was 200 to 4000 .* 1 row, such as {value};"):
        fit().encode(pd.DataFrame({"a": [300, value], "b": 0.5}))


@pytest.mark.parametrize("value", [42_001, -37_801])
def test_far_values_count_as_missing(value):
    with pytest.warns(AsgradWarning, match=rf"1 far value of 'a' \({value}\) counted as missing"):
        rows = fit().encode(pd.DataFrame({"a": [TABLE.a.median(), value], "b": 0.5}))
    assert rows.features[1, 0] == rows.features[0, 0]


def test_values_near_the_range_are_silent(no_warnings):
    values = np.array([0, -100, 999, 12_000, 30_000])
    features = fit().encode(pd.DataFrame({"a": values, "b": 0.5})).features.toarray()
    assert features[:, 0] == pytest.approx((values - TABLE.a.mean()) / TABLE.a.std(ddof=0))


def test_short_row_is_an_error_unlike_an_empty_cell(no_warnings):
    with pytest.raises(AsgradError, match="line 4 has 1 of 2 cells"):
        fit().encode(write("a,b\n300,0.5\n,0.5\n400\n500,\n"))
    fit().encode(write("a,b\n300,0.5\n,0.5\n400,\n"))


def test_extra_cell_is_an_error_until_it_is_quoted():
    with pytest.raises(AsgradError, match=r"line 2: .* beyond the 2 named columns"):
        fit().encode(write("a,b\n1,250,0.5\n"))
    features = fit().encode(write('a,b\n"1,250",0.5\n')).features
    assert features[0, 0] == pytest.approx((1250 - TABLE.a.mean()) / TABLE.a.std(ddof=0))


def test_other_sheets_are_an_error_if_they_have_the_columns():
    notes = pd.DataFrame({"remark": ["checked", "in May"]})

    def count_rows(**sheets):
        with pd.ExcelWriter("new.xlsx") as book:
            for title, table in sheets.items():
                table.to_excel(book, sheet_name=title, index=False)
        return fit().encode(Path("new.xlsx")).lines.size

    codebook = pd.DataFrame({"column": ["a", "b"], "meaning": ["area", "share"]})
    assert count_rows(notes=notes, offers=TABLE[:3], codebook=codebook) == 3
    with pytest.raises(AsgradError, match="'past' and 'offers' have the same columns"):
        count_rows(past=TABLE.assign(y=1), notes=notes, offers=TABLE[:3])


@pytest.mark.parametrize("index", [False, True])
def test_header_of_numbers_is_an_error_after_training_without_one(index):
    encoding = fit(header=False)
    rows = TABLE[:5].set_axis([0, 1], axis=1)
    assert encoding.encode(write(rows.to_csv(index=False, header=False))).lines.size == 5
    with pytest.raises(AsgradError, match="line 1, '0, 1', may be a header"):
        encoding.encode(write(rows.to_csv(index=index)))


def test_incomplete_first_row_without_a_header_is_no_title():
    encoding = fit(header=False)
    rows = encoding.encode(write(",0.5\n300,0.5\n400,0.25\n"))
    assert rows.lines.tolist() == [1, 2, 3]
    assert rows.features[0, 1] == pytest.approx((0.5 - TABLE.b.mean()) / TABLE.b.std(ddof=0))
    with pytest.raises(AsgradError, match="line 1: this row is empty"):
        encoding.encode(write(",\n300,0.5\n400,0.25\n"))
    assert encoding.encode(write("Offers\n\n300,0.5\n400,0.25\n")).lines.tolist() == [3, 4]
    titled = encoding.encode(write("Offers,\n,\n300,0.5\n400,0.25\n"), has_lines=True)
    assert titled.lines.tolist() == [3, 4]


def test_training_without_a_header_keeps_an_incomplete_first_row():
    text = "Offers,,\n,,1\n" + "".join(f"{i % 7}.5,{i % 3}.25,{i % 2}\n" for i in range(20))
    assert ag.problems.load(write(text), label="2", header=False).features.shape[0] == 21


@pytest.mark.parametrize(
    ("columns", "text", "empty", "predicted"),
    [
        ("ab", "a,b\n300,0.5\n,\n\n400,0.5\n,\n", "2 empty rows, from line 3", [2, 5]),
        ("a", 'a\n300\n""\n400\n""\n', "1 empty row, from line 3", [2, 4]),
        ("a", "a\n\n300\n400\n\n", "1 empty row, from line 2", [3, 4]),
    ],
)
def test_rows_of_empty_cells_are_named(columns, text, empty, predicted):
    rows = fit(TABLE[[*columns]]).encode(write(text), has_lines=True)
    assert (rows.lines.tolist(), rows.notes) == (predicted, [f"no prediction for {empty}"])


def test_empty_row_of_a_sheet_is_named():
    TABLE[:3].reindex([0, 9, 1]).to_excel("new.xlsx", index=False)
    with pytest.raises(AsgradError, match="line 3: this row is empty"):
        fit().encode(Path("new.xlsx"))
    rows = fit().encode(Path("new.xlsx"), has_lines=True)
    assert rows.lines.tolist() == [2, 4]
    assert rows.notes == ["no prediction for 1 empty row, from line 3"]


@pytest.mark.parametrize(
    ("text", "predicted"),
    [
        ("a,b\nkg,m\n300,0.5\n400,\n", [3, 4]),
        ("id,a,b\n,[kg],-\n1,300,0.5\nid,a,b\n2,,\n\nSource: our survey\n", [3, 5]),
        ("id,a,b\nx,300,0.5\ny,400,0.2\nTotal,700,0.7\n", [2, 3]),
        ("a,b\nNA,NA\n300,0.5\n", [2, 3]),
        ("id,a,b\nx,,\ny,NA,NA\nz,unknown,0.5\nw,300,\n", [2, 3, 4, 5]),
    ],
)
def test_units_and_notes_get_no_prediction_unlike_incomplete_rows(text, predicted, no_warnings):
    assert fit().encode(write(text), has_lines=True).lines.tolist() == predicted


def test_blank_lines_are_silent(no_warnings):
    assert fit().encode(write("a,b\n\n300,0.5\n \n400,0.5\n\n")).lines.tolist() == [3, 5]


def encode_categories(known, new):
    """Return the names of the features that the cells `new` set."""
    encoding = fit(pd.DataFrame({"c": np.resize(known, 40)}))
    features = encoding.encode(pd.DataFrame({"c": new})).features.toarray()[:, :-1]
    names = {index: name for name, index in encoding.categorical[0][1].items()}
    return [names[row.argmax()] if row.max() == 1 else None for row in features]


def test_marks_in_a_data_frame_are_missing_as_in_training():
    assert encode_categories(["u", "?", "v"], ["?", "n/a", None, "u"]) == [*["(missing)"] * 3, "u"]
    assert encode_categories(["EU", "NA", "AS", "?"], ["NA", "?"]) == ["NA", "(missing)"]


@pytest.mark.parametrize("known", [["True", "False"], ["yes", "no", "?"], ["T", "F"]])
@pytest.mark.parametrize("new", [[1, 0], [1.0, 0.0], [True, False], ["t", "f"], ["YES", "NO"]])
def test_booleans_match_in_any_spelling(known, new):
    assert encode_categories(known, new) == known[:2]


@pytest.mark.parametrize("known", [["F", "M"], ["yes", "no", "maybe"]])
def test_digits_stay_unknown_among_other_categories(known):
    with pytest.warns(AsgradWarning, match="did not see"):
        assert encode_categories(known, [0, 1]) == [None, None]


@pytest.mark.parametrize(
    ("trained", "cell", "doubt"),
    [
        (
            "{} kg",
            "1200 lb",
            "with the unit 'kg', but is read as 1200 to 1200 from cells with 'lb'",
        ),
        ("{}", "450%", "with the unit omitted, but is read as 4.5 to 4.5 from cells with '%'"),
        ("{} kg", "1200 KG", None),
        ("{} kg", "1200", None),
        ("{}", "1200 kg", None),
        ("{}e-4", "15%", None),
        ("{}e-4", "1%", None),
        ("{}%", "100%", None),
    ],
)
def test_changed_unit_is_an_error(trained, cell, doubt, no_warnings):
    encoding = fit(TABLE.assign(a=TABLE.a.map(trained.format)))
    with pytest.raises(AsgradError, match=doubt) if doubt else nullcontext():
        encoding.encode(write(f"a,b\n{cell},0.5\n"))
