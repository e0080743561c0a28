"""Tests that only a table's data is read: no summaries, notes, units or marks, and nothing less."""

from __future__ import annotations

import warnings

import numpy as np
import pandas as pd
import pytest

from asgrad._utils.tables import excel
from asgrad.errors import AsgradWarning
from asgrad.problems import LeastSquares, load
from asgrad.problems.datasets.table import read_table
from asgrad.problems.datasets.table_options import TableOptions

VALUES = np.random.default_rng(0).normal([170, 70, 120], 9, (12, 3)).round(1)
SITES = np.repeat(["north", "south", "west"], 4).tolist()
HEADER = ["site", "height", "weight", "y"]
ROWS = [[site, *row] for site, row in zip(SITES, VALUES.tolist(), strict=True)]


@pytest.fixture(params=["csv", "xlsx"])
def save(request, tmp_path):
    """A function that writes rows as a spreadsheet program would, and returns the path."""
    path = tmp_path / f"t.{request.param}"

    def save(rows):
        width = max(map(len, rows))
        frame = pd.DataFrame([[*row, *[None] * (width - len(row))] for row in rows], dtype=object)
        if request.param == "xlsx":
            pytest.importorskip("openpyxl")
            frame.to_excel(path, header=False, index=False)
        else:
            frame.to_csv(path, header=False, index=False)
        return path

    return save


def read(source, **options):
    return read_table(source, TableOptions.parse(**{"label": "y", **options}))


def check(table):
    """Assert that `table` holds exactly ROWS."""
    numbers = [table.columns["height"], table.columns["weight"], table.labels]
    np.testing.assert_array_equal(np.transpose(numbers), VALUES)
    assert table.columns["site"].tolist() == SITES


def with_subtotals(label, statistic):
    rows = []
    for first in (0, 4, 8):
        summary = statistic(VALUES[first : first + 4], axis=0).round(1)
        rows += [*ROWS[first : first + 4], [label.format(SITES[first]), *summary]]
    return rows


DESCRIBED = pd.DataFrame(VALUES).describe().round(2).reset_index().to_numpy().tolist()
SUMS = VALUES.sum(axis=0).round(1).tolist()
EXTRAS = {
    "statistics": ([*ROWS, [], *DESCRIBED], "8 rows of totals or statistics, from line 15"),
    "rounded mean": ([*ROWS, ["Average:", *VALUES.mean(axis=0).round()]], "'Average:'"),
    "unlabeled sum": ([*ROWS, [None, *SUMS]], "1 row of totals"),
    "sum in another language": ([*ROWS, ["Yhteensä", *SUMS]], "1 row of totals"),
    "total first": ([["Total", *SUMS], *ROWS], "from line 2: 'Total'"),
    "subtotals": ([*with_subtotals("{} Total", np.sum), ["Grand Total", *SUMS]], "4 rows of"),
    "unlabeled subtotals": (with_subtotals("", np.sum), "3 rows of totals"),
    "group means": (with_subtotals("Mean", np.mean), "3 rows of totals"),
    "notes": ([*ROWS, ["Note:", "two left"], ["* estimated"]], "2 rows of text below the table"),
    "note with a year": ([*ROWS, [], ["Source: survey", 2024]], "1 row of text below the table"),
    "units": ([[None, "[cm]", "kg", "-"], *ROWS], "1 row of text below the header"),
    "heading": ([*ROWS[:4], [], ["Second visit"], *ROWS[4:]], "1 row of text within the table"),
    "remark": ([[*ROWS[0], None, "check"], *ROWS[1:]], "1 cell beside the table"),
}


@pytest.mark.parametrize("kind", EXTRAS)
def test_rows_that_are_not_data_are_skipped_with_a_warning(save, kind):
    rows, message = EXTRAS[kind]
    with pytest.warns(AsgradWarning, match=message):
        check(read(save([HEADER, *rows])))


ORDINARY = [171.5, 66.0, 118.2]
DOUBTFUL = {
    "closing total": (12, [["Total", *ORDINARY]], "skipped 'Total' from line 14"),
    "total with rates": (12, [["Total EU", SUMS[0], 1, 2]], "skipped 'Total EU'"),
    "subtotals": (5, [["Subtotal", 1, 2, 3]] * 30, "skipped 'Subtotal' from line 7"),
    "company": (5, [["Total", *ORDINARY]], "kept 'Total' from line 7"),
    "country": (12, [["SE", *ORDINARY]], "kept 'SE' from line 14"),
    "units": (0, [["-", "cm", "kg", 1]], "kept line 2, '-, cm, kg, 1'"),
    "second table": (12, [[], ["drug", "dose", "price"], ["a", 1, 2, 3]], "skipped everything"),
    "table of years": (12, [[], ["land", 2019, 2020, 2021], ["a", 1, 2, 3]], "skipped everything"),
    "unmeasured": (12, [["east", "absent", "refused"], ["a", *ORDINARY]], "kept everything"),
}


@pytest.mark.parametrize("kind", DOUBTFUL)
def test_doubtful_row_gets_the_likelier_reading_and_an_option(save, kind):
    position, extra, message = DOUBTFUL[kind]
    rows = [*ROWS[:position], *extra, *ROWS[position:]]
    path = save([HEADER, *rows])
    labels = {"keep": [row[3] for row in rows if row[3:]], "skip": VALUES[:, 2].tolist()}
    likelier, other = ("keep", "skip") if message.startswith("kept") else ("skip", "keep")
    with warnings.catch_warnings(record=True, action="always") as caught:
        assert read(path).labels.tolist() == labels[likelier]
        for choice, expected in labels.items():
            assert read(path, doubtful_rows=choice).labels.tolist() == expected
    (text,) = [str(w.message) for w in caught if "doubtful_rows" in str(w.message)]
    assert message in text
    assert f"--doubtful-rows {other}" in text


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("label", ["{} Ergebnis", "{} 集計", "Yhteensä"])
def test_subtotals_in_any_language(label, seed):
    rng = np.random.default_rng(seed)
    sizes = rng.permutation([1, 2, *rng.integers(6, 90, 4)])
    blocks = [rng.lognormal(3, 1, (size, 3)).round(2) for size in sizes]
    rows = []
    for site, block in zip("ABCDEF", blocks, strict=True):
        rows += [*([site, *row] for row in block), [label.format(site), *block.sum(axis=0)]]
    rows += [["Kaikki", *np.vstack(blocks).sum(axis=0)]] * (seed % 2)
    with pytest.warns(AsgradWarning, match=f"skipped {6 + seed % 2} rows of totals"):
        table = read(pd.DataFrame(rows, columns=HEADER))
    np.testing.assert_array_equal(table.labels, np.vstack(blocks)[:, 2])


@pytest.mark.parametrize(("numbers", "verb"), [(ORDINARY, "kept"), ([900, 1, 2], "skipped")])
def test_last_company_named_total(save, numbers, verb):
    rows = [[name, *row] for name, row in zip("abcdefghijkl", ROWS, strict=True)]
    path = save([["company", *HEADER], *rows, ["Total", "south", *numbers]])
    with pytest.warns(AsgradWarning, match=f"{verb} 'Total'"):
        assert read(path, drop="company").labels.size == 12 + (verb == "kept")


@pytest.mark.parametrize("built", [1890, 1960, None])
def test_blank_row_does_not_end_a_table_of_years(save, built):
    rows = [[site, 1920 + i, 1970 + i] for i, site in enumerate(SITES)]
    rows[3][1:] = built, 1960
    table = read(save([["site", "built", "y"], *rows[:4], [], *rows[4:]]))
    assert table.labels.tolist() == [row[2] for row in rows]


def test_levels_that_add_up_are_no_subtotals():
    rows = [[level, n, 10 * n, 7] for n, level in enumerate(["low", "mid", "high"], 1)] * 5
    assert read(pd.DataFrame(rows, columns=HEADER)).labels.size == 15


@pytest.mark.parametrize(
    "names",
    [
        ["Poor", "Average", "Good"] * 4,
        [*"abcde", "Max", *"fghijk"],
        ["ND", "SD"] * 6,
        [*"abcdefghijk", "Total Recall"],
    ],
)
def test_names_like_statistics_are_data(save, names):
    rows = [[name, *row[1:]] for name, row in zip(names, ROWS, strict=True)]
    assert read(save([HEADER, *rows]), features=["site"]).columns["site"].tolist() == names


def test_incomplete_last_row_with_a_colon_is_data(save):
    rows = [[f"Part {i}: notes", *row[1:]] for i, row in enumerate(ROWS)]
    table = read(save([HEADER, *rows, ["Part 12: notes", 171.5]]), label="height", drop="site")
    assert table.labels.tolist() == [*VALUES[:, 0], 171.5]


@pytest.mark.parametrize("position", [4, 12])
def test_unmeasured_sample_below_a_blank_row_is_data(save, position):
    rows = [row[:2] for row in ROWS]
    rows[position:position] = [[], ["south", "n.d."]]
    with pytest.warns(AsgradWarning, match="counts as missing: 'n.d.'"):
        table = read(save([HEADER[:2], *rows]), label="site")
    assert table.labels.tolist() == [*SITES[:position], "south", *SITES[position:]]


def test_last_row_with_missing_numbers_is_data(save):
    table = read(save([HEADER, *ROWS, ["west"]]), label="site")
    assert table.labels.tolist() == [*SITES, "west"]


@pytest.mark.parametrize("classes", [("ill", "well"), (0, 1)])
@pytest.mark.parametrize(
    "settings",
    [
        [[5], [5], [10], [10], [20], [50]],
        [[100.5, 10.2, 2.5], [200, 20, 4]] * 3 + [[150.25, 15.1, 3.25]],
    ],
    ids=["sum of one column", "center point"],
)
def test_labeled_sample_is_no_summary(save, settings, classes):
    rows = [[*row, classes[i % 2]] for i, row in enumerate(settings)]
    table = read(save([[*"abc"[: len(settings[0])], "y"], *rows]))
    assert table.columns["a"].tolist() == [row[0] for row in settings]


def test_statistics_without_labels_below_numbers(save):
    statistics = [f(VALUES, axis=0).round(1).tolist() for f in (np.mean, np.std, np.max)]
    with pytest.warns(AsgradWarning, match="3 rows of totals or statistics, from line 14"):
        table = read(save([HEADER[1:], *VALUES.tolist(), *statistics]))
    assert table.labels.tolist() == VALUES[:, 2].tolist()


def test_data_frame_loses_only_proven_summaries():
    frame = pd.DataFrame([*ROWS, ["Total", *SUMS]], columns=HEADER)
    with pytest.warns(AsgradWarning, match="1 row of totals or statistics, from row 12"):
        check(read(frame))
    frame.iloc[-1, 1:] = 171.5, 66.0, 118.2
    assert read(frame).labels.size == 13


def test_rows_without_a_label_are_reported(save):
    with pytest.warns(AsgradWarning, match="dropped 1 row of t without 'y'"):
        check(read(save([HEADER, *ROWS, ["west", 1, 2]])))


@pytest.mark.parametrize("form", ["{}*", "*{}", "{} †", "{}²", "{} (est.)", "<{}", "≥ {}"])
def test_marked_numbers_keep_their_values(save, form):
    rows = [[r[0], form.format(r[1]) if i % 3 == 0 else r[1], *r[2:]] for i, r in enumerate(ROWS)]
    with pytest.warns(AsgradWarning, match="ignored the marks on numbers in 'height'"):
        check(read(path := save([HEADER, *rows])))
    with pytest.warns(AsgradWarning, match="ignored the marks"):
        problem = LeastSquares(pd.DataFrame(ROWS, columns=HEADER), label="y", test=path)
    scaled = (VALUES[:, 0] - VALUES[:, 0].mean()) / VALUES[:, 0].std()
    np.testing.assert_allclose(problem.test_features.toarray()[:, 0], scaled)


def test_ranges_stay_categories(save):
    rows = [[("<18", "18-65", ">65")[i % 3], *row[1:]] for i, row in enumerate(ROWS)]
    assert set(read(save([HEADER, *rows])).columns["site"]) == {"<18", "18-65", ">65"}


@pytest.mark.parametrize("forms", [("{}k", "{}"), ("{} g", "{} kg"), ("{}cm",), ("{} ± 2",)])
def test_numbers_with_suffixes_are_reported(save, forms):
    rows = [[r[0], forms[i % len(forms)].format(r[1]), *r[2:]] for i, r in enumerate(ROWS)]
    with pytest.warns(AsgradWarning, match="'height'") as caught:
        assert read(save([HEADER, *rows])).labels.size == 12
    assert "column 'height' may hold numbers with" in str(caught[0].message)


def test_repeated_names_are_numbered(save):
    table = read(save([["x.1", "x", "x", "y"], *ROWS]))
    assert list(table.columns) == ["x.1", "x", "x.2"]
    np.testing.assert_array_equal(table.columns["x.2"], VALUES[:, 1])


@pytest.mark.parametrize(
    "first", [[1990, 2000, 2005], [2020, 2010, 1995], [160, 170, 175], [900, 70, 900]]
)
def test_first_row_of_numbers_that_may_be_a_header(save, first):
    path = save([first, *VALUES.tolist()])
    is_data = first[1] == 70
    with pytest.warns(AsgradWarning, match=f"otherwise use .*header={is_data}"):
        assert load(path, label=-1).targets.size == 12 + is_data
    assert load(path, label=-1, header=True).targets.tolist() == VALUES[:, 2].tolist()
    assert load(path, label=-1, header=False).targets.size == 13


def test_curve_that_starts_at_round_numbers_has_no_header(save):
    rows = [[i / 4, 20 + 0.375 * i] for i in range(30)]
    with pytest.warns(AsgradWarning, match="as data; otherwise use --header"):
        assert read(save(rows), label=-1).labels.tolist() == [row[1] for row in rows]


def make_sheet(rows):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in rows:
        book.active.append(row)
    return book.active


def test_merged_cells_are_filled(tmp_path):
    sheet = make_sheet([["Study of May"], HEADER, *ROWS, ["Measured twice"]])
    for cells in ("A1:D1", "A3:A6", "A7:A10", "A11:A14", "A15:D16"):
        sheet.merge_cells(cells)
    sheet.parent.save(path := tmp_path / "t.xlsx")
    with pytest.warns(AsgradWarning, match="1 line above the table|1 row of text below the table"):
        check(read(path))


def test_column_that_is_merged_with_its_neighbor_is_one_column(tmp_path):
    sheet = make_sheet([[*row[:2], None, *row[2:]] for row in [HEADER, *ROWS]])
    for row in range(1, 14):
        sheet.merge_cells(f"B{row}:C{row}")
        sheet.merge_cells(f"E{row}:F{row}")
    sheet.parent.save(path := tmp_path / "t.xlsx")
    check(table := read(path))
    assert "height.1" not in table.columns


def test_value_that_spans_two_columns_is_in_both(tmp_path):
    sheet = make_sheet([HEADER, *ROWS])
    sheet.merge_cells("B5:C5")
    sheet.parent.save(path := tmp_path / "t.xlsx")
    assert read(path).columns["weight"][3] == VALUES[3, 0]


def test_unnamed_column_of_a_sheet_is_named_in_the_error(tmp_path, error_line):
    make_sheet([HEADER, *ROWS[:3], [*ROWS[3], 7]]).parent.save(path := tmp_path / "t.xlsx")
    assert "cell E5 holds '7', but its column has no name" in error_line(lambda: read(path))


def test_formatted_empty_cells_are_not_visited(tmp_path, monkeypatch):
    sheet = make_sheet([HEADER, *ROWS])
    for row in range(1, 14):
        sheet.cell(row, 16_384).number_format = "0.0"
    sheet.parent.save(path := tmp_path / "t.xlsx")
    visited = []
    to_text = excel._to_text
    monkeypatch.setattr(excel, "_to_text", lambda value: visited.append(value) or to_text(value))
    check(read(path))
    assert len(visited) < 1000
