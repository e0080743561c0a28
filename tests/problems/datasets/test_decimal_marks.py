"""New rows and test tables keep the decimal marks of the training table."""

import json
from dataclasses import asdict
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad._base.tables.decisions import apply_readings
from asgrad.errors import AsgradError
from asgrad.problems.datasets.encoding import Encoding

pytestmark = pytest.mark.slow

COMMAS = ["0,5", "3,25", "2,125", "1,75"]
WIDE_COMMAS = ["0,5", "3125,25", "2,125", "41,75"]
THOUSANDS = ["1.250.000", "500", "75.000", "2.000.000"]
BOTH = ["1.250,5", "800,25", "4.000", "2.100,75"]
WIDE_BOTH = ["1.250,5", "0,25", "4.000", "2.100,75"]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(name, cells, separator=",", **others):
    table = pd.DataFrame({"x": cells, **others, "y": np.resize([5, 3, 9], len(cells))})
    if separator == "sheet":
        table.to_excel(path := Path(f"{name}.xlsx"), index=False)
    else:
        table.to_csv(path := Path(f"{name}.csv"), sep=separator, index=False)
    return path


def read_predicted(old, new, *, without=(), given=None, **options):
    """Return the numbers of the first column, as `predict` reads them."""
    stored = json.loads(
        json.dumps(asdict(ag.problems.load(old, label="y", **options).preprocessing._encoding))
    )
    for column in stored["decisions"].values():
        for key in without:
            del column[key]
    *_, mean, scale = stored["numeric"][0]
    return Encoding(**stored).encode(new, given).features.toarray()[:, 0] * scale + mean


def read_tested(old, new, **options):
    """Return the numbers of the first column, as a test table has them."""
    data = ag.problems.load(old, label="y", **options)
    problem = ag.problems.LeastSquares(data, test=new, n_workers=1)
    fitted = problem.preprocessing.to_dict()
    return problem.test_features.toarray()[:, 0] * fitted["scale"][0] + fitted["mean"][0]


@pytest.mark.parametrize("read", [read_predicted, read_tested])
@pytest.mark.parametrize(
    ("old", "old_separator", "new", "new_separator", "expected"),
    [
        (COMMAS, ",", ["2,375"], ",", [2.375]),
        (COMMAS, ",", ["2,375", "3"], "sheet", [2.375, 3]),
        (COMMAS, ";", ["2,375"], ";", [2.375]),
        (COMMAS, ";", ["2,375"], ",", [2.375]),
        (COMMAS, ";", ["2,375"], "\t", [2.375]),
        (WIDE_COMMAS, ",", ["2,375"], ",", [2.375]),
        (["900,5", "3125,25", "1000", "2000"], ",", ["2,375"], ",", [2.375]),
        (THOUSANDS, ",", ["950.000"], ",", [950_000]),
        (THOUSANDS, ",", ["700"] * 1500 + ["950.000"], ",", [700] * 1500 + [950_000]),
        (THOUSANDS, ";", ["950.000"], ";", [950_000]),
        (BOTH, ",", ["2.375"], ",", [2375]),
        (WIDE_BOTH, ";", ["2.375"], ";", [2375]),
        (["1,250,000", "500", "75,000", "9"], ";", ["950,000"], ";", [950_000]),
        (["0.5", "3.25", "2", "1.75"], ";", ["2.375"], ";", [2.375]),
        (["$5.50", "$4000.25", "$7", "$12"], ",", ["2,375"], ",", [2375]),
        # As pandas and spreadsheets write numbers:
        (COMMAS, ",", [2.375], ",", [2.375]),
        (COMMAS, ";", [2.375], "sheet", [2.375]),
        (WIDE_COMMAS, ",", [2.375], ",", [2.375]),
        (BOTH, ",", [950.125], ",", [950.125]),
        (THOUSANDS, ",", [950_000.0], ",", [950_000]),
    ],
)
def test_ambiguous_numbers_are_read_as_in_training(
    read, old, old_separator, new, new_separator, expected
):
    files = save("old", old * 5, old_separator), save("new", new, new_separator)
    assert read(*files) == pytest.approx(expected)


@pytest.mark.parametrize("read", [read_predicted, read_tested])
@pytest.mark.parametrize("cells", [[2.375], [2.375, 0.5], ["2,375"]])
def test_option_of_training_spares_the_numbers_of_a_sheet(read, cells):
    found = read(save("old", COMMAS * 5), save("new", cells, "sheet"), decimal="comma")
    assert found == pytest.approx([2.375, 0.5][: len(cells)])


@pytest.mark.parametrize("read", [read_predicted, read_tested])
@pytest.mark.parametrize(
    ("cell", "other", "expected"), [("2,375", "3.5", 2375), ("2.375", "3,5", 2375)]
)
def test_other_columns_show_the_mark_of_the_new_file(read, cell, other, expected):
    old = save("old", WIDE_BOTH * 5, z=np.resize(COMMAS[:3] * 2 + ["1"], 20))
    assert read(old, save("new", [cell], z=[other])) == pytest.approx([expected])


@pytest.mark.parametrize("read", [read_predicted, read_tested])
def test_text_in_a_sheet_does_not_change_its_numbers(read):
    old = save("old", COMMAS * 5, z=np.resize(COMMAS[:3] * 2 + ["1"], 20))
    assert read(old, save("new", [2.375], "sheet", z=["3,5"])) == pytest.approx([2.375])


@pytest.mark.parametrize("read", [read_predicted, read_tested])
@pytest.mark.parametrize("separator", [",", "sheet"])
@pytest.mark.parametrize(("old", "expected"), [([900, 4000], 2375), ([0.5, 4], 2.375)])
def test_range_decides_beside_decimal_commas_that_are_new(read, separator, old, expected):
    training = save("old", old * 10, z=np.resize([0.5, 1.5, 4.5, 2, 3], 20))
    assert read(training, save("new", ["2.375"], separator, z=["3,5"])) == pytest.approx([expected])


def test_column_of_integers_takes_the_mark_of_its_table():
    old = save("old", [1, 3000, 7, 40] * 5, z=np.resize(COMMAS[:3] * 2 + ["1"], 20))
    assert read_predicted(old, save("new", ["2,375"], z=[1])) == pytest.approx([2.375])


@pytest.mark.parametrize("dtype", [object, "string", "category"])
def test_text_in_a_data_frame_keeps_the_mark(dtype):
    frame = pd.DataFrame({"x": ["2,375"]}).astype(dtype)
    assert read_predicted(save("old", COMMAS * 5, ";"), frame) == pytest.approx([2.375])


@pytest.mark.parametrize(
    ("separator", "cell", "point", "comma"),
    [(",", "2.375", 2.375, 2375), (";", "2,375", 2375, 2.375)],
)
def test_two_plausible_readings_are_an_error_until_the_mark_is_given(separator, cell, point, comma):
    old, new = save("old", WIDE_BOTH * 5, separator), save("new", [cell])
    with pytest.raises(AsgradError, match=f"'x': '{cell}' is ambiguous.*--decimal comma"):
        read_predicted(old, new)
    assert read_predicted(old, new, given="point") == pytest.approx([point])
    assert read_predicted(old, new, given="comma") == pytest.approx([comma])


def test_run_of_0_14_keeps_its_option():
    old, options = save("old", BOTH * 5), {"without": ("mark", "signs", "range"), "decimal": ","}
    assert read_predicted(old, save("new", ["2.375"]), **options) == pytest.approx([2375])
    assert read_predicted(old, save("new", [950.125], "sheet"), **options) == pytest.approx(
        [950.125]
    )


def test_option_holds_for_a_test_file_of_text():
    with pytest.raises(AsgradError, match="decimal mark must be ','"):
        read_tested(save("old", COMMAS * 5), save("new", [0.5]), decimal="comma")


@pytest.mark.parametrize(
    ("old", "cell", "right", "wrong", "decisions"),
    [
        (COMMAS, "2,375", 2.375, 2375, {"type": "number", "decimal": ".", "missing": []}),
        (THOUSANDS, "950.000", 950_000, 950, {"type": "number"}),
    ],
)
def test_stored_reading_of_a_test_file_applies(old, cell, right, wrong, decisions):
    files = save("old", old * 5), save("new", [cell])
    problem = ag.problems.LeastSquares(files[0], label="y", test=files[1], n_workers=1)
    readings = problem.preprocessing._readings
    with apply_readings(readings):
        assert read_tested(*files) == pytest.approx([right])
    list(readings.values())[1]["columns"]["x"] = decisions  # as 0.14.0 stored them
    with apply_readings(readings):
        assert read_tested(*files) == pytest.approx([wrong])


@pytest.mark.parametrize("seed", range(20))
def test_single_rows_of_random_tables_keep_their_values(seed):
    rng = np.random.default_rng(seed)
    separator, digits = rng.choice([*",;\t"]), rng.choice([0, 1, 3])
    values = (rng.uniform(1, 9, 40) * 10.0 ** rng.integers(0, 2, 40) * 10 ** rng.integers(5)).round(
        digits
    )
    values[0] = 2e6 if digits == 0 else values[0] + 1000 * (digits == 3)  # it shows the mark
    marks = str.maketrans(".,", ",." if seed % 4 else ".,")
    cells = [f"{value:,.{digits}f}".translate(marks) for value in values]
    old = save("old", cells, separator)
    for cell, value in zip(cells[1:6], values[1:6], strict=True):
        assert read_predicted(old, save("new", [cell], separator)) == pytest.approx([value]), cell


@pytest.mark.parametrize(
    ("amounts", "without"),
    [([1, 900, 37, 450], ()), ([1, 5, 9, 20, 3] * 20 + [120, 900], ("mark", "signs", "range"))],
    ids=["measured range", "estimated range of a skewed column"],
)
def test_option_holds_for_a_number_above_the_training_range(amounts, without, no_warnings):
    files = save("old", amounts * 5), save("new", ["1.350"])
    assert read_predicted(*files, without=without, decimal="comma") == pytest.approx([1350])


@pytest.mark.parametrize("without", [(), ("mark", "signs", "range")])
def test_clearly_wrong_option_is_an_error(without):
    files = save("old", COMMAS * 5), save("new", [2.375])
    with pytest.raises(AsgradError, match=r"'2\.375' is ambiguous"):
        read_predicted(*files, without=without, decimal="comma")
    found = read_predicted(*files, without=without, decimal="comma", given="point")
    assert found == pytest.approx([2.375])
