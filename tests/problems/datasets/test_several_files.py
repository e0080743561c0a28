"""Doubtful files are an error, and correct ones are read."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.errors import AsgradError
from asgrad.problems import Logistic

RNG = np.random.default_rng(0)
TABLE = pd.DataFrame({"a": RNG.normal(size=80), "y": RNG.integers(2, size=80)})


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("parts").mkdir()


def load_parts(*names):
    for name, rows in zip(names, (TABLE[:40], TABLE[40:]), strict=True):
        if name.endswith("json"):
            data = {"u": {"x": rows[["a"]].to_numpy().tolist(), "y": rows.y.tolist()}}
            Path("parts", name).write_text(json.dumps({"users": ["u"], "user_data": data}))
        else:
            rows.to_parquet(f"parts/{name}")
    return Logistic("parts", n_workers=1, **{} if name.endswith("json") else {"label": "y"})


@pytest.mark.parametrize(
    "names",
    [
        ("train.json", "test.json"),
        ("north.parquet", "north_test.parquet"),
        ("a.parquet", "aTest.parquet"),
    ],
)
def test_test_file_among_the_training_files_is_named(names):
    with pytest.raises(AsgradError, match=f"including '{names[1]}'"):
        load_parts(*names)


@pytest.mark.parametrize(
    "names", [("contest.json", "latest.json"), ("test-0.parquet", "test-1.parquet")]
)
def test_other_names_are_silent(names):
    assert load_parts(*names).targets.size == 80


@pytest.mark.parametrize("options", [{}, {"label": "y"}])
@pytest.mark.parametrize("source", ["parts", "parts/*.csv", ["parts/1.csv", Path("parts/2.csv")]])
def test_tables_of_clients_get_advice_that_works(source, options):
    for client in 1, 2:
        TABLE.to_csv(f"parts/{client}.csv")
    with pytest.raises(AsgradError, match="join the training tables into one"):
        Logistic(source, **options)


def test_setting_that_is_named_like_a_duration_is_doubted():
    rows = "a,81,10\nb,161,10\n"
    Path("tune.csv").write_text(f"hostname,time_this_iter_s,config/evaluation_duration\n{rows}")
    with pytest.raises(AsgradError, match="evaluation_duration' or 'time_this_iter_s' may hold"):
        ag.times.FromTable("tune.csv").measured()
    named = ag.times.FromTable("tune.csv", seconds="time_this_iter_s")
    assert np.concatenate(named.measured()).tolist() == [81, 161]
    Path("plain.csv").write_text(f"hostname,step_duration,queue_time\n{rows}")
    assert np.concatenate(ag.times.FromTable("plain.csv").measured()).tolist() == [81, 161]


def find_absent_owners(rows):
    Path("away.csv").write_text(f"worker,begin,end\n{rows}")
    problem = Logistic(TABLE.assign(site=np.repeat([1, 2, 3, 4], 20)), label="y", owner="site")
    workers = ag.Virtual("fixed+availability:path=away.csv")
    jobs = ag.train(problem, "pure", 0.1, steps=30, workers=workers).trace.jobs
    return problem, sorted({0, 1, 2, 3}.difference(jobs.worker[jobs.delivered]))


@pytest.mark.parametrize(
    ("rows", "absent"), [("0,0,", [0]), ("4,0,", [3]), ("1,0,0\n2,0,\n3,0,0\n4,0,0", [1])]
)
def test_outages_name_positions_or_else_owners(rows, absent):
    assert find_absent_owners(rows)[1] == absent


def test_ambiguous_outages_are_rejected_with_rows_that_settle_them():
    with pytest.raises(ag.AsgradError, match=r"owner 3 at .* worker 4 if .* owners, or 0 if"):
        find_absent_owners("2,0,100")
    assert find_absent_owners("2,0,100\n4,0,0")[1] == [1]
    assert find_absent_owners("2,0,100\n0,0,0")[1] == [2]


def test_repeated_text_in_parts_is_not_expanded():
    from asgrad._base.tables.grid import Grid
    from asgrad._base.tables.typed_table import read_typed_table

    texts = ["a" * 10_000, "b" * 10_000] * 40
    TABLE.assign(text=texts).to_parquet("parts/part-0.parquet")
    TABLE.assign(text=None).to_parquet("parts/part-1.parquet")
    column = read_typed_table(Grid("data", "parts"), Path("parts")).columns[2]
    assert column.array.to_pylist() == texts + [None] * 80
    assert column.array.nbytes < 30_000
