"""Tests of tables as datasets: reading, preprocessing and bad input."""

from __future__ import annotations

import gzip

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import asgrad as ag
from asgrad._base.tables import grid
from asgrad.errors import AsgradError
from asgrad.problems import LeastSquares, Logistic, Softmax, load
from asgrad.problems.datasets.holdout import hold_out
from asgrad.problems.datasets.table_files import read_table
from asgrad.problems.datasets.table_options import TableOptions
from asgrad.problems.linear.models import select_model

pytestmark = pytest.mark.slow

CLEAN = """weight,city,lab,result
1200.5,Graz,b,pass
,Linz,a,fail
900,Linz,b,fail
1500,Graz,a,pass
2100.25,,c,pass
"""
WEIGHTS = np.array([1200.5, 1350.25, 900, 1500, 2100.25])  # the second is the median


@pytest.fixture
def write(tmp_path):
    """Return a function that writes text or bytes to a file and returns its path."""

    def write_file(content, name="rows.csv"):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return tmp_path / name

    return write_file


def check_clean(data):
    """Assert that `data` is the table CLEAN, by a computation with NumPy."""
    scaled = (WEIGHTS - WEIGHTS.mean()) / WEIGHTS.std()
    expected = np.column_stack([scaled, np.eye(3)[[1, 2, 2, 1, 0]], np.ones(5)])
    np.testing.assert_allclose(data.features.toarray(), expected, atol=1e-14)
    assert data.targets.tolist() == [1, 0, 0, 1, 1]
    assert data.owners.tolist() == list("babac")


def test_csv_parquet_and_frames_agree(write, tmp_path):
    frame = pd.read_csv(write(CLEAN))
    frame.to_parquet(tmp_path / "rows.parquet")
    sources = [write(CLEAN), tmp_path / "rows.parquet", frame, pa.table(frame)]
    for source in [*sources, frame.astype({"city": "category", "weight": "Float64"})]:
        check_clean(data := load(source, label="result", owner="lab"))
    assert data.class_names == ("fail", "pass")
    assert data.columns == ("weight", "city=(missing)", "city=Graz", "city=Linz", "(intercept)")


@pytest.mark.parametrize(
    "content",
    [
        "\ufeffResults, 2025\r\n\r\n"
        + CLEAN.replace(",", ";").replace(".", ",").replace("\n", "\r\n"),
        CLEAN.replace(",", "\t").encode("utf-16"),
        CLEAN.replace("1200.5", '"$1,200.50"').replace("1500", '"1,500"').replace("\n,", "\nNA,"),
        CLEAN.replace(",", ";").replace(".", ",").replace("1500", "1.500").replace("2100", "2 100"),
        CLEAN.replace("900,Linz", "900, LINZ. ").replace("result", "Result"),
        CLEAN + "weight,city,lab,result\n3,Graz,a,\nExported today\n",
        gzip.compress(CLEAN.encode(), mtime=0),
    ],
    ids=["title", "utf-16", "currency", "thousands", "case", "footer", "gzip"],
)
def test_spreadsheet_export_equals_clean_file(write, content):
    check_clean(load(write(content), label="result", owner="lab"))


def test_fraction_is_fitted_on_training_rows():
    x = np.append(np.nan, np.arange(19.0) ** 2)
    data = load(pd.DataFrame({"x": x, "y": np.arange(20) / 2}), label="y")
    training, test, training_rows, _ = hold_out("test", data, 0.25, 0)
    filled = np.where(np.isnan(x), np.nanmedian(x[training_rows]), x)
    scaled = (filled - filled[training_rows].mean()) / filled[training_rows].std()
    np.testing.assert_allclose(training.features.toarray()[:, 0], scaled[training_rows])
    np.testing.assert_allclose(test.features.toarray()[:, 0], np.delete(scaled, training_rows))
    assert select_model(data)[0] is LeastSquares


@pytest.mark.parametrize(("first", "model"), [(0, Softmax), (18, LeastSquares)])
def test_many_integers_are_classes_only_if_numbered(first, model):
    frame = pd.DataFrame({"x": range(90), "y": first + np.arange(90) % 30})
    assert select_model(load(frame, label="y"))[0] is model


def test_test_file_uses_training_preprocessing(write, error_line):
    test = write("result,city,weight\nPASS,graz,\npass,Wien,0\n", "test.csv")
    problem = Logistic(write(CLEAN), label="result", owner="lab", test=test)
    scaled = (np.array([1350.25, 0]) - WEIGHTS.mean()) / WEIGHTS.std()
    expected = [[scaled[0], 0, 1, 0, 1], [scaled[1], 1 / 3, 1 / 3, 1 / 3, 1]]
    np.testing.assert_allclose(problem.test_features.toarray(), expected)
    new_rows = pd.read_csv(test).drop(columns="result")
    np.testing.assert_allclose(problem.preprocessing.transform(new_rows).toarray(), expected)
    assert problem.test_targets.tolist() == [1, 1]
    assert any("only in the test rows" in note for note in problem.notes)
    for text, message in [
        ("result,city\npass,Graz\n", "must have the training column 'weight'"),
        ("result,city,weight\nmaybe,Graz,1\n", "'fail', 'pass'; got 'maybe'"),
    ]:
        write(text, "test.csv")
        assert message in error_line(
            lambda: Logistic(write(CLEAN), label="result", owner="lab", test=test)
        )


def test_owners_are_workers_and_keep_a_training_row(write):
    data = load(write(CLEAN), label="result", owner="lab")
    assert Logistic(data, split="shuffled", n_workers=2).owner_names == ()
    data = load(
        pd.DataFrame({"x": range(6), "y": range(6), "o": [*"abcccc"]}), label="y", owner="o"
    )
    for seed in range(5):
        problem = LeastSquares(data, test=0.5, seed=seed)
        assert (problem.owner_names, problem.shards.sizes.tolist()) == (("a", "b", "c"), [1, 1, 1])


def test_useless_columns_are_dropped_with_notes():
    rows = np.arange(600)
    frame = pd.DataFrame(
        {
            "PassengerId": rows,
            "comment": [f"remark {row}" for row in rows],
            "day": pd.Timestamp("2025-01-01") + pd.to_timedelta(rows % 5, "D"),
            "typed": np.where(rows % 2, "03/01/2025", "4 Jan 2025"),
            "order date": 45_000 + rows,
            "constant": 1,
            "tags": [[1]] * 600,
            "bin": pd.cut(np.zeros(600), 1),
            "empty": None,
            "shop_id": rows % 2,
            "size": [row % 97 if row % 50 else "unknown" for row in rows],
            "town": [f"t{row % 150}" for row in rows],
            "y": ["rare", *np.where(rows[1:] % 2, "a", "b")],
        }
    )
    problem = Softmax(frame, label="y", n_workers=2)
    names = problem.preprocessing.feature_names
    assert names[:3] == ("size", "shop_id=0", "shop_id=1")
    assert (len(names), names[-2], problem.n_outputs) == (154, "town=t99", 3)
    notes = "\n".join(problem.notes)
    for text in (
        "'PassengerId', 'comment'",
        "'typed', 'order date'",
        "'constant', 'bin'",
        "'tags'",
        "'empty'",
        "'unknown'",
    ):
        assert text in notes


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        (CLEAN, {}, "Its columns are 'weight', 'city', 'lab', 'result'."),
        (CLEAN, {"label": "reslt"}, "Did you mean 'result'?"),
        (CLEAN, {"label": "lab", "owner": "lab"}, "must differ from the label"),
        ("x,y,y\n1,2,3\n", {"label": "y"}, "several columns named 'y'"),
        ("x,x,y\n1,2,3\n", {"label": "y", "drop": "X"}, "several columns named 'X'"),
        ("x,y\n", {"label": "y"}, "has no row with a value of 'y'"),
        ("x,y\n1,a\n1,b\n", {"label": "y"}, "dropped constant columns: 'x'"),
        ("x,y\n1,a\ninf,b\n", {"label": "y"}, "line 3: column 'x' must be finite"),
        ("x;y\n1.250;a\n7;b\n", {"label": "y"}, "column 'x': '1.250' is ambiguous"),
        ("x;y\n1.5;a\n2,5;b\n", {"label": "y"}, "the same decimal mark"),
        ("x,y\n" + "".join(f"{i},n{i}\n" for i in range(30)), {"label": "y"}, "30 different texts"),
        ("PAR1 cut off", {"label": "y"}, "not a readable Parquet file"),
    ],
)
def test_bad_table_is_one_line_error(write, error_line, content, options, message):
    assert message in error_line(lambda: load(write(content), **options))


def test_options_must_suit_the_data(write, error_line):
    assert "label: applies only if" in error_line(lambda: load("digits", label="y"))
    assert "needs data with owners" in error_line(lambda: Softmax("digits", split="owner"))
    assert "got the text labels" in error_line(lambda: LeastSquares(write(CLEAN), label="result"))


def test_size_limit_applies_to_every_format(write, tmp_path, monkeypatch, error_line):
    frame = pd.read_csv(write(CLEAN))
    frame.to_parquet(tmp_path / "rows.parquet")
    monkeypatch.setattr(grid, "MAX_TABLE_CELLS", 19)
    for source in (frame, write(CLEAN), tmp_path / "rows.parquet"):
        assert "at most 19 cells" in error_line(lambda s=source: load(s, label="result"))


@settings(max_examples=40, derandomize=True, deadline=None)
@given(
    cents=st.lists(st.none() | st.integers(-(10**9), 10**9), min_size=1, max_size=6),
    style=st.sampled_from([",.,", ";,.", ";, ", "\t.'", ";.,"]),
)
def test_numbers_survive_any_locale(tmp_path_factory, cents, style):
    separator, point, group = style
    marks = str.maketrans(".,", point + group)
    texts = ["" if n is None else f"{n / 100:,.2f}".translate(marks) for n in [1, *cents]]
    path = tmp_path_factory.mktemp("table") / "rows.csv"
    path.write_text(f"Title\nx{separator}y\n" + "".join(f'"{t}"{separator}a\n' for t in texts))
    expected = [np.nan if n is None else n / 100 for n in [1, *cents]]
    np.testing.assert_array_equal(read_table(path, TableOptions("y")).columns["x"], expected)


CELLS = st.sampled_from(
    ["", "NA", "1", "1,5", "2.5", "1e999", "a", "A", "(missing)", "5 kg", "Total"]
)


@settings(max_examples=120, derandomize=True, deadline=None)
@given(st.lists(st.lists(CELLS | st.text('01.,;"-e% ²é\n', max_size=4), max_size=3), max_size=7))
def test_any_table_gives_finite_features_or_one_line(tmp_path_factory, rows):
    path = tmp_path_factory.mktemp("table") / "rows.csv"
    path.write_text("y;u;v\n" + "\n".join(map(";".join, rows)), encoding="utf-8")
    try:
        training, test, *_ = hold_out("test", ag.problems.load(path, label="y"), 0.3, 0)
    except AsgradError as error:
        message = str(error)
    else:
        message = ""
        assert np.isfinite(training.features.data).all()
        assert test.features.shape[1] == training.features.shape[1] == len(training.columns)
    assert "\n" not in message


@pytest.mark.parametrize(("n_towns", "n_own"), [(180, 180), (999, 999), (1200, 999)])
def test_categories_have_their_own_features_up_to_a_thousand(n_towns, n_own):
    towns = np.r_[np.tile(np.arange(n_towns), 2), np.arange(n_own)]
    frame = pd.DataFrame({"town": [f"town {n:04}" for n in towns], "y": np.cos(towns * 1.0)})
    frame.y += np.random.default_rng(0).normal(size=towns.size)
    fitted = load(frame, label="y").preprocessing
    assert fitted.feature_names[n_own:-1] == ("town=(rare)",) * (n_own < n_towns)
    expected = np.eye(n_own + 1)[np.minimum(towns, n_own), : min(n_towns, 1000)]
    assert np.array_equal(fitted.transform(frame).toarray()[:, :-1], expected)


@pytest.mark.parametrize(
    ("n_repeated", "is_kept"), [(80, True), (50, True), (49, False), (5, False)]
)
def test_text_is_an_identifier_if_most_of_its_values_occur_once(n_repeated, is_kept):
    lands = np.r_[np.arange(100), np.arange(n_repeated)]
    x, y = np.random.default_rng(0).normal(size=(2, lands.size))
    frame = pd.DataFrame({"x": x, "land": [f"land {n}" for n in lands], "land_id": lands, "y": y})
    assert load(frame, label="y").preprocessing.columns == ("x", "land")[: 1 + is_kept]


@pytest.mark.parametrize(
    ("name", "n_rows", "is_feature"),
    [
        ("patient_id", 2, False),
        ("PatientID", 3, False),
        ("subject", 2, False),
        ("order_id", 2, False),
        ("city", 2, True),
        ("store_id", 3, True),
        ("store_id", 20, True),
        ("user_city", 2, True),
        ("subject", 10, True),
    ],
)
def test_id_with_few_rows_is_dropped_unlike_a_category(name, n_rows, is_feature):
    codes = np.r_[np.arange(60).repeat(n_rows), np.arange(60, 70)]
    rng = np.random.default_rng(0)
    columns = {name: [f"P{code:03}" for code in codes], "x": rng.normal(size=codes.size)}
    frame = pd.DataFrame(columns | {"y": rng.normal(size=codes.size)})
    assert len(load(frame, label="y").preprocessing.feature_names) == 2 + 70 * is_feature
    requested = load(frame, label="y", features=[name, "x"])
    assert len(requested.preprocessing.feature_names) == 72
