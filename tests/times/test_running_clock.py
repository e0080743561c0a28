"""A column of elapsed times is not silently read as durations."""

from contextlib import nullcontext

import numpy as np
import pytest

import asgrad as ag

DURATIONS = np.random.default_rng(0).uniform(0.9, 1.1, (40, 2))
CLOCKS = DURATIONS.cumsum(axis=0)


@pytest.mark.parametrize("is_wide", [False, True])
@pytest.mark.parametrize(
    ("values", "is_clock"),
    [
        (CLOCKS, True),
        (CLOCKS[::-1], True),
        (np.vstack([CLOCKS, CLOCKS]), True),
        (np.ceil(CLOCKS / 3), True),
        (DURATIONS, False),
        (np.ones((40, 2)), False),
        (CLOCKS[:3], False),
    ],
)
def test_only_a_clock_is_an_error(values, is_clock, is_wide, tmp_path):
    header, row = ("gpu0,gpu1", "{},{}") if is_wide else ("host,elapsed", "a,{}\nb,{}")
    path = tmp_path / "times.csv"
    path.write_text("\n".join([header, *(row.format(*pair) for pair in values)]))
    with pytest.raises(ag.AsgradError, match="running clock") if is_clock else nullcontext():
        ag.times.FromTable(str(path)).begin(2, 0)
    confirmed = ag.times.FromTable(str(path), doubtful_rows="keep")
    np.testing.assert_array_equal(confirmed.measured(), values.T)
