"""A constant column, such as a time limit, is not silently taken for the jobs' durations."""

import re

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.errors import AsgradError

TIMES = [4.0, 11.5, 4.25]
DATES = pd.to_datetime(["2026-03-01 10:00", "2026-03-01 10:20", "2026-03-01 10:50"])


@pytest.fixture(params=["csv", "semicolons", "parquet"])
def read(request, tmp_path):
    def save_and_read(columns, **options):
        table, path = pd.DataFrame({"host": ["n1", "n2", "n1"], **columns}), tmp_path / "log"
        if request.param == "parquet":
            table.to_parquet(path)
        else:
            form = {"sep": ";", "decimal": ","} if request.param == "semicolons" else {}
            table.to_csv(path, index=False, **form)
        return np.concatenate(ag.times.FromTable(str(path), **options).measured()).tolist()

    return save_and_read


@pytest.mark.parametrize("limit", ["timeout_duration", "max_runtime", "duration"])
@pytest.mark.parametrize("other", ["train_time", "wallTime", "fit (s)", "time"])
def test_constant_guess_is_an_error_until_a_column_is_named(read, limit, other):
    columns = {limit: 900, other: TIMES}
    with pytest.raises(AsgradError, match=re.escape(f"'{limit}' or '{other}' may hold")):
        read(columns)
    assert read(columns, seconds=other) == [4, 4.25, 11.5]
    assert read(columns, seconds=limit) == [900] * 3


def test_constant_guess_is_an_error_beside_starts_and_ends(read):
    columns = {"start": DATES, "end": DATES + pd.to_timedelta([4, 11, 5], "s")}
    with pytest.raises(AsgradError, match="or 'start', 'end' may hold"):
        read(columns | {"max_runtime": 900})
    assert read(columns) == [4, 5, 11]


@pytest.mark.parametrize(
    "columns",
    [
        {"seconds": 2, "train_time": TIMES},
        {"duration": 2, "train_time": 3},
        {"duration": [2, 3, 2], "train_time": TIMES},
        {"duration": 2, "loss": TIMES, "tokens/s": TIMES, "samples_per_second": TIMES},
        {"duration": 2, "submit_time": DATES, "time": [1.8e9, 1.8e9 + 5, 1.8e9 + 9]},
        {"duration": 2, "submit_time": [46082.41, 46082.43, 46083.5]},
        {"duration": 2, "start": [0.1, 0.7, 2.3], "end": [2.1, 2.7, 4.3]},
        {"duration": 2, "time_zone": ["UTC", "CET", "EST"]},
    ],
)
def test_other_logs_are_silent(read, columns, no_warnings):
    assert read(columns) == sorted(np.resize(next(iter(columns.values())), 3))
