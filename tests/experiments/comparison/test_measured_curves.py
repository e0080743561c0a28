"""Printed times can be recomputed from the exported curves, and lie on the drawn ones."""

from __future__ import annotations

import io
import math
from statistics import median

import numpy as np
import pandas as pd
import pytest

import asgrad as ag

pytestmark = pytest.mark.slow


def take(values, index):
    """Return a value of a curve whose start is repeated, and whose end is mirrored."""
    last = len(values) - 1
    return values[max(min(index, 2 * last - index), 0)]


def smooth(values, halves):
    return [median(take(values, i + j) for j in range(-h, h + 1)) for i, h in enumerate(halves)]


def cross(rows, curve, target):
    """Return the first index at which `curve` meets `target`, and the interpolated time."""
    for i, value in enumerate(curve):
        if value <= target:
            return i, np.interp(target, [value, curve[i - 1]], rows.time.to_numpy()[[i, i - 1]])
    return None, math.inf


def read_time(run):
    """Return the sustained time of one seed by the rule of docs/reference/tuning.md."""
    target = run.target.iloc[0]
    rows = run[~run.dense]
    narrow = smooth(list(rows.loss), [max(2, int(0.04 * len(rows)))] * len(rows))
    models = rows.drop_duplicates("step")
    steps = list(models.step)
    halves = [max(2, sum(0.75 * step <= other < step for other in steps)) for step in steps]
    wide = smooth(list(models.loss), halves)
    judged = [
        max(min(max(narrow[i:]), max(wide[steps.index(step) :])), min(narrow[: i + 1]))
        for i, step in enumerate(rows.step)
    ]
    hit, time = cross(rows, judged, target)
    if hit is None or (rows.step.iloc[: hit + 1] > 0).sum() > 4:
        return time
    rows = run[run.dense]
    narrow = smooth([*rows.loss, -math.inf, -math.inf], [2] * len(rows))
    hit, time = cross(rows, [max(narrow[i:]) for i in range(len(rows))], target)
    if hit is None:
        return rows.time.iloc[-1]
    return rows.time.iloc[hit] if rows.step.diff().iloc[hit] == 1 else time


def make_problem(workers=4):
    rng = np.random.default_rng(0)
    features = rng.normal(size=(80, 4))
    targets = features.sum(axis=1) + 0.3 * rng.normal(size=80)
    return ag.problems.LeastSquares(features, targets, n_workers=workers, split="shared", batch=2)


@pytest.fixture(scope="module", params=["linear", "exponential"])
def comparison(request):
    methods = ["sync", "m-sync:m=4", "pure", "buffered"]
    options = {"metric": "loss", "target": 0.15, "until_time": 200, "threads": 1}
    return ag.compare(make_problem(), request.param, methods, **options)


@pytest.mark.parametrize("export", ["frame", "csv"])
def test_every_printed_time_follows_from_the_export(comparison, export):
    frame = comparison.to_frame(all_evaluations=True)
    if export == "csv":
        frame = pd.read_csv(io.StringIO(comparison.to_csv(all_evaluations=True)))
    assert frame.seed.nunique() > 12
    assert set(frame.groupby(["method", "seed"]).dense.any()) == {True, False}
    for method, outcome in comparison.rankings[0].outcomes.items():
        runs = frame[frame.chosen & (frame.method == method)].groupby("seed")
        times = [read_time(run) for _, run in runs]
        assert times == pytest.approx(outcome.all_times)
        if not outcome.same_as:
            lines = str(comparison).splitlines()
            (row,) = (line for line in lines if line.startswith(f"  {method} "))
            assert float(row.partition(" s ")[0].split()[-1]) == float(f"{median(times):.3g}")


def test_option_only_adds_rows_and_columns(comparison):
    plain = comparison.to_frame()
    full = comparison.to_frame(all_evaluations=True)
    shared = full[~full.dense & (full.seed < 12)].reset_index()[plain.columns]
    pd.testing.assert_frame_equal(shared, plain, check_dtype=False)


def test_stored_sweep_exports_the_selected_curves(tmp_path):
    options = {"vary": {"workers": [2, 3], "target": [0.2]}, "metric": "loss", "until_time": 300}
    options |= {"stepsizes": [0.1], "seeds": 3, "out": tmp_path / "s"}
    ag.sweep(make_problem, "linear", ["sync", "pure"], **options)
    sweep = ag.Sweep.load(tmp_path / "s")
    text = sweep.to_csv(methods=["pure"], labels=["Ours"], all_evaluations=True)
    frame = pd.read_csv(io.StringIO(text))
    assert set(frame.method_label) == {"Ours"}
    assert list(sweep.to_frame(all_evaluations=True)) == list(frame.drop(columns="method_label"))
    times = [read_time(run) for _, run in frame.groupby(["workers", "seed"])]
    assert times == pytest.approx([t for r in sweep.rankings for t in r.outcomes["pure"].times])


@pytest.mark.parametrize(
    "draw", [ag.report.summary_figure, ag.Comparison.plot, lambda run: run.plot(x="time")]
)
def test_drawn_curve_meets_the_target_at_the_printed_time(draw):
    """Each step takes 2 s and divides the loss by 4, so the third takes it from 1/16 to 1/64."""
    problem = ag.Problem(gradient=lambda x: 2 * x, loss=lambda x: x @ x, x0=[1.0], n_workers=2)
    options = {"metric": "loss", "target": 0.05, "until_time": 900, "stepsizes": [0.25], "seeds": 1}
    comparison = ag.compare(problem, "linear", ["sync"], **options)
    assert comparison.rankings[0].outcomes["sync"].median_time == 6
    axes = draw(comparison).axes[-1]
    assert axes.get_xlim()[0] < 6
    assert np.interp([5.99, 6], *axes.lines[0].get_data()) == pytest.approx([1 / 16, 1 / 64])
