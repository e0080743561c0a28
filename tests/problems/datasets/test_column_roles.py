"""Tests of the choice of a table's features: counters, dates, long codes and leaked labels."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from asgrad.errors import AsgradWarning
from asgrad.problems import Logistic, Perceptron, load

pytestmark = pytest.mark.slow

N = 120
ROWS = np.arange(N)
RNG = np.random.default_rng(0)
NOISE = pd.DataFrame({"x": RNG.normal(size=N), "y": np.repeat(["no", "yes"], N // 2)})
KEPT = ("x", "(intercept)")

COUNTERS = {
    "from 1": ROWS + 1,
    "from 892": ROWS + 892,
    "in tens": 10 * ROWS,
    "descending": N - ROWS,
    "as floats": ROWS * 1.0,
    "shuffled": RNG.permutation(N),
    "filtered": np.sort(RNG.choice(4 * N, N, replace=False)),
    "filtered and shuffled": RNG.choice(3 * N, N, replace=False),
    "in two blocks": np.where(ROWS < 60, ROWS, ROWS + 10**6),
    "with a duplicated row": np.append(ROWS[:-1], 7),
    "restarting": np.concatenate([np.arange(70), np.arange(50)]),
    "restarting from 2": np.concatenate([np.arange(70), np.arange(50)]) + 2,
    "restarting from 1": ROWS % 40 + 1,
    "restarting with gaps": np.append(np.delete(np.arange(70), ROWS[3:60:6]), np.arange(60)),
}
MEASUREMENTS = {
    "age": np.sort(RNG.integers(18, 90, N)),
    "visits": np.sort(RNG.poisson(9, N)),
    "income": np.sort(RNG.choice(10**6, N, replace=False)),
    "year": 1950 + ROWS,
    "built": 1900 + ROWS,
    "season": 2000 + ROWS % 20,
    "patient_age": 18 + ROWS,
    "height": 150 + ROWS,
    "rank": RNG.permutation(N) + 1,
    "voltage": 10 * ROWS,
    "pay": 45_000 + RNG.integers(0, 900, N),
    "price": 1970_00_01 + 100 * (ROWS % 12 + 1) + ROWS % 28,
    "month": ROWS % 12 + 1,
    "h": ROWS % 24,
    "dose": ROWS % 5,
    "dose_mg": 5 * ROWS,
    "waterTemp": 20 + ROWS,
    "nm": 400 + ROWS % 40,
    "Days": ROWS % 10,
    "week": ROWS % 40 + 1,
    "flops": np.logspace(9, 18, N).astype(int),
    "sales_to_date_usd": RNG.integers(2e4, 5e4, N),
    "spend since date": RNG.uniform(3e4, 5e4, N).round(2),
    "date_diff": RNG.integers(2e4, 7e4, N),
    "revenue_to_date": RNG.uniform(3e4, 5e4, N).round(2),
    "salary": RNG.integers(41_000, 50_000, N),
    "balance at date": RNG.integers(2e4, 9e5, N),
}


def with_column(name, values, position=0):
    frame = NOISE.assign(y=np.resize(["no", "yes", "yes"], N))
    frame.insert(position, name, values)
    return frame


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("k", ROWS + 1),
        ("k", ROWS * 1.0),
        ("k", np.delete(np.arange(N + 12), ROWS[5::10])),
        ("Serial No.", ROWS + 892),
        ("index", RNG.permutation(N) // 10),
    ],
)
def test_leading_counter_is_dropped_with_a_note(name, values, no_warnings):
    frame = with_column(name, values)
    problem = Logistic(frame, label="y", test=0.5)
    assert problem.preprocessing.feature_names == KEPT
    assert any(note.startswith("dropped") and f"'{name}'" in note for note in problem.notes)
    assert load(frame, label="y", drop=name).columns == KEPT


def test_leading_counter_that_matters_is_an_error_unless_it_is_named(error_line):
    frame = pd.DataFrame({"threads": ROWS + 1, "x": NOISE.x, "y": 3 * ROWS + NOISE.x})
    assert "'threads' may count the rows" in error_line(lambda: load(frame, label="y"))
    assert load(frame, label="y", features=["threads", "x"]).columns == ("threads", *KEPT)
    assert load(frame, label="y", drop="threads").columns == KEPT
    assert load(frame.rename(columns={"threads": "patient"}), label="y").columns == KEPT


@pytest.mark.parametrize("kind", COUNTERS)
def test_counter_that_is_not_leading_is_kept(kind):
    frame = with_column("k", COUNTERS[kind], 1)
    assert load(frame, label="y").columns == ("x", "k", "(intercept)")


@pytest.mark.parametrize("cells", [["1:10", "1:20", "1:100"], ["1.0.2", "1.1.0", "2.0.1"]])
def test_ratios_and_versions_are_no_dates(cells):
    data = load(with_column("c", np.resize(cells, N), 1)[::-1].assign(y=ROWS % 2), label="y")
    assert set(data.columns) == {*KEPT, *(f"c={cell}" for cell in cells)}


@pytest.mark.parametrize("name", MEASUREMENTS)
def test_measurement_is_kept(name):
    values = MEASUREMENTS[name]
    data = load(with_column(name, values), label="y")
    assert data.columns == (name, *KEPT)
    expected = (values - values.mean()) / values.std()
    np.testing.assert_allclose(data.features.toarray()[:, 0], expected, atol=1e-12)


@pytest.mark.parametrize(
    ("name", "values"),
    [("dose_mg", ROWS), ("k", ROWS + 892), ("shift", np.resize(["08:00", "16:00"], N))],
)
def test_column_that_only_resembles_a_counter_or_time_is_kept(name, values, no_warnings):
    assert name in load(with_column(name, values), label="y").preprocessing.columns


def test_many_categories_with_suffixes_are_an_error(error_line):
    frame = with_column("sales", [f"{i % 40}k" for i in ROWS])
    assert "'sales' holds numbers with suffixes" in error_line(lambda: load(frame, label="y"))
    assert "sales=7k" in load(frame, label="y", features="sales").columns


def test_named_counter_is_dropped_anywhere():
    assert load(with_column("row no", ROWS + 1, 1), label="y").columns == KEPT


def test_numeric_date_stays_as_the_only_feature():
    frame = with_column("date_added", 45_700 + ROWS % 50).drop(columns="x")
    assert load(frame, label="y").columns == ("date_added", "(intercept)")


def test_few_even_levels_are_kept():
    assert load(with_column("k", 25 * ROWS)[:20], label="y").columns == ("k", *KEPT)


def test_only_feature_is_kept_beside_a_saved_index(tmp_path):
    with_column("k", ROWS + 1).drop(columns="x").to_csv(path := tmp_path / "t.csv")
    assert load(path, label="y").columns == ("k", "(intercept)")


def test_na_among_codes_of_several_lengths_is_a_class(tmp_path):
    frame = NOISE.assign(y=np.resize(["NA", "EUW", "EUNE", "OCE", "KR"], N))
    frame.to_csv(path := tmp_path / "t.csv", index=False)
    assert np.bincount(load(path, label="y").targets.astype(int)).tolist() == [N // 5] * 5


def test_random_integers_are_kept():
    rng = np.random.default_rng(1)
    columns = {f"c{high}": rng.integers(0, high, N) for high in range(2, 2000, 20)}
    columns |= {f"s{name}": np.sort(values) for name, values in columns.items()}
    frame = pd.DataFrame(columns | {"y": np.resize([0, 1], N)})
    assert load(frame, label="y").columns[:-1] == tuple(columns)


def test_saved_indexes_are_dropped(tmp_path):
    path = tmp_path / "t.csv"
    NOISE.set_axis(ROWS % 3).to_csv(path)
    for _ in range(3):
        assert load(path, label="y").columns == KEPT
        pd.read_csv(path).to_csv(path)
    named = NOISE.set_index([pd.Index(ROWS**2, name="patient"), pd.Index(ROWS % 2, name="eye")])
    named.to_parquet(path := tmp_path / "t.parquet")
    assert load(path, label="y").columns == load(pa.table(named), label="y").columns == KEPT
    assert Logistic(path, label="y", owner="eye").n_workers == 2


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("order date", 45_000 + ROWS % 50),
        ("date_added", 45_700 + ROWS % 50),
        ("created", 2025_00_01 + 100 * (ROWS % 12 + 1) + ROWS % 28),
        ("day", 2025_00_01 + 100 * (ROWS % 12 + 1) + ROWS % 28),
        ("time", [f"{i % 24}:30" for i in ROWS]),
        ("heure", [f"{i % 24}h30" for i in ROWS]),
        ("lap", [f"{20 + i % 30}:15" for i in ROWS]),
        ("SaleDate", 45_700 + ROWS % 50),
        ("timestamp", 1.7e9 + RNG.uniform(0, 1e6, N)),
        ("date of birth", 1970_00_01 + 100 * (ROWS % 12 + 1) + ROWS % 28),
    ],
)
def test_date_or_time_is_dropped(name, values):
    assert load(with_column(name, values), label="y").columns == KEPT


@pytest.mark.parametrize("name", ["zip", "ZipCode", "Postal code", "home_postcode", "PLZ"])
def test_postal_codes_are_categories(tmp_path, name):
    codes = np.array(["02134", "60614", "94305"])
    with_column(name, codes[ROWS // 40]).to_csv(path := tmp_path / "t.csv", index=False)
    data = load(path, label="y")
    np.testing.assert_array_equal(data.features.toarray()[:, 1:-1], np.eye(3)[ROWS // 40])
    new = data.preprocessing.transform(pd.DataFrame({name: ["02134", "2134"], "x": 0.0}))
    assert new.toarray()[:, 1:-1].tolist() == [[1, 0, 0]] * 2


@pytest.mark.parametrize(("name", "form"), [("gzip", "{}"), ("amount", "{:05}")])
def test_padded_numbers_and_similar_names_stay_numbers(name, form):
    data = load(with_column(name, [*map(form.format, ROWS % 4)]), label="y")
    assert data.columns == (name, *KEPT)


@pytest.mark.parametrize("name", ["income_by_zip", "stores_in_zip", "Population per ZIP code"])
@pytest.mark.parametrize("n_values", [4, 101])
def test_quantities_per_postal_code_stay_numbers(name, n_values):
    data = load(with_column(name, ROWS * 37 % n_values), label="y")
    assert data.columns == (name, *KEPT)


@pytest.mark.parametrize("as_file", [False, True])
def test_long_codes_stay_distinct(tmp_path, as_file):
    codes = 2**60 + ROWS % 4
    source = with_column("shop", codes)
    if as_file:
        source.to_csv(source := tmp_path / "t.csv", index=False)
    data = load(source, label="y")
    assert data.columns == ("x", *(f"shop={2**60 + i}" for i in range(4)), "(intercept)")
    np.testing.assert_array_equal(data.features.toarray()[:, 1:5], np.eye(4)[ROWS % 4])
    new = data.preprocessing.transform(pd.DataFrame({"shop": [2**60 + 2], "x": [0.0]}))
    assert new.toarray()[0, 1:5].tolist() == [0, 0, 1, 0]
    assert load(source, label="shop").targets.tolist() == (ROWS % 4).tolist()


@pytest.mark.parametrize(
    ("values", "labels"),
    [
        (ROWS**2, NOISE.y),
        (np.repeat(["a", "b", "c", "d"], 30), NOISE.y),
        (np.sin(ROWS), 3 * np.sin(ROWS) + 1),
    ],
)
def test_perfect_predictor_is_reported(values, labels):
    frame = NOISE.assign(leak=values, y=labels)
    with pytest.warns(AsgradWarning, match="'leak' alone predicts 'y' perfectly"):
        assert "'leak' alone predicts 'y' perfectly" in load(frame, label="y").notes
    assert load(frame, label="y", drop="leak").columns == KEPT


def test_drop_and_features_override_the_choice(error_line):
    frame = with_column("k", ROWS).assign(bad=np.inf)
    for make in (Logistic, Perceptron):
        problem = make(frame, label=2, features=["K", 1], test=frame, batch=4)
        assert problem.preprocessing.feature_names == ("k", *KEPT)
    assert "dropped as requested: 'bad'" in load(frame, label="y", drop=-1).notes
    for options, message in [
        ({"drop": ["bda"]}, "Valid: bad, k, x, y."),
        ({"drop": [4]}, "has columns 0 to 3, got position 4"),
        ({"features": ["x", "y"]}, "must not list the label"),
        ({"features": ["x"], "drop": ["k"]}, "cannot be combined"),
    ]:
        assert message in error_line(lambda o=options: load(frame, label="y", **o))


@pytest.mark.parametrize("name", ["ID#", "Row Id.", "id_patient", "idPatient", "ID number"])
def test_identifier_in_any_spelling_is_dropped(name):
    table = NOISE.assign(**{name: 1000 + 7 * ROWS})
    assert load(table, label="y").columns == KEPT


@pytest.mark.parametrize(
    "name", ["idle", "humid", "grid_no", "Ideal", "id_score", "ID mm", "idDistance", "id_age_days"]
)
def test_name_that_only_contains_id_is_a_feature(name):
    assert name in load(NOISE.assign(**{name: 1000 + 7 * ROWS}), label="y").columns


@pytest.mark.parametrize("form", ["%Y%m%dT%H%M%SZ", "%d%b%Y", "%d%b%y:%H:%M:%S", "%Y-%b-%d"])
def test_compact_dates_are_dropped(form):
    days = pd.Timestamp("2024-06-20") + pd.to_timedelta(ROWS % 30, "D")
    assert load(NOISE.assign(sold=days.strftime(form)), label="y").columns == KEPT


@pytest.mark.parametrize(
    "variants",
    [
        [f"{size / 10} {name}" for size in range(10, 22) for name in ("TSI", "TDI")],
        [*(f"{size / 10} TSI" for size in range(10, 21)), "2.0 TDI"],
        [f"{1 + i / 10:.1f} {['TSI', 'TDI', 'MPI', 'dCi', 'HDi', 'GT'][i % 6]}" for i in range(30)],
    ],
)
def test_variants_with_a_number_are_categories(variants):
    columns = load(NOISE.assign(engine=np.resize(variants, N)), label="y").columns
    assert set(columns) == {*KEPT, *(f"engine={variant}" for variant in variants)}


def test_amounts_in_many_currencies_are_no_variants(error_line):
    currencies = np.resize(["USD", "EUR", "GBP", "CHF", "JPY", "SEK"], N)
    table = NOISE.assign(cost=[f"{1.25 * i:.2f} {name}" for i, name in enumerate(currencies)])
    assert "column 'cost'" in error_line(lambda: load(table, label="y"))
