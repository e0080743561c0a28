"""Tests of the data of a chart of curves, and of its Matplotlib renderer."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure

from asgrad.engine.replay.curve_chart import Panel, make_charts, name_band, summarize_seeds
from asgrad.engine.replay.curve_plot import draw_chart
from asgrad.engine.replay.metrics import METRICS, Metric

LOSS, ACCURACY = METRICS["loss"], METRICS["accuracy"]
GAP = replace(METRICS["test_loss"], is_gap=True)
CALLBACK = Metric("queue", "queue", "queue", ".4g")


def make_panel(values, metric=LOSS, targets=()):
    return Panel({"a": (np.arange(np.shape(values)[-1]), values)}, metric, targets)


def make_chart(*arguments, **options):
    return make_charts([make_panel(*arguments)], "times", **options)[0]


@pytest.mark.parametrize(
    ("n_seeds", "expected"),
    [(9, (4, 0, 8, "range")), (10, (4.5, 2.25, 6.75, "interquartile range"))],
)
def test_band_is_interquartile_from_ten_seeds(n_seeds, expected):
    series = summarize_seeds([0], np.arange(n_seeds)[:, None])
    assert (*series.median, *series.low, *series.high, name_band(n_seeds)) == expected


@pytest.mark.parametrize(("sign", "middle"), [(1, 2), (-1, 1)])
def test_diverged_seeds_count_as_the_worst(sign, middle):
    values = [[9, 1, 1], [9, 2, np.inf], [9, np.nan, np.nan]]
    series = summarize_seeds([0, 1, 2], values, sign)
    np.testing.assert_array_equal(series.median, [9, middle, np.nan])


@pytest.mark.parametrize(("metric", "expected"), [(LOSS, [2, 1, 1]), (ACCURACY, [2, 2, 3])])
def test_best_value_so_far(metric, expected):
    chart = make_chart([2, 1, 3], metric, best_so_far=True)
    assert chart.series["a"].median.tolist() == expected
    assert chart.y.label == f"{metric.words}, best so far"


@pytest.mark.parametrize(
    ("values", "metric", "scale"),
    [
        ([10, 1], LOSS, "linear"),
        ([11, 1], LOSS, "log"),
        ([11, 1, 0], LOSS, "log"),
        ([11, 1, -1e-9], LOSS, "log"),
        ([11, 1, -0.1], LOSS, "linear"),
        ([0, 0], LOSS, "linear"),
        ([-1, -99], LOSS, "linear"),
        ([np.nan, np.nan], LOSS, "linear"),
        ([0.01, 0.9], ACCURACY, "linear"),
        ([2, 1], GAP, "log"),
        ([2, -1], GAP, "linear"),
    ],
)
def test_scale_of_the_metric(values, metric, scale):
    assert make_chart(values, metric).y.scale == scale


def test_targets_other_panels_and_earlier_curves_count_for_the_scale():
    assert make_chart([2, 1], LOSS, [0.1]).y.scale == "log"
    assert make_chart([2, 1], drawn=[0.1]).y.scale == "log"
    charts = make_charts([make_panel([2, 1]), make_panel([2, 0.1])], "times")
    assert [(c.y.scale, c.y.span) for c in charts] == [("log", [1, 2]), ("log", [0.1, 2])]


@pytest.mark.parametrize(
    ("axis", "longest", "ranks_times", "scale"),
    [
        ("times", 1, True, "log"),
        ("times", 11, False, "linear"),
        ("steps", 10, True, "linear"),
        ("steps", 11, False, "log"),
        ("upload_bytes", 11, False, "log"),
    ],
)
def test_scale_of_the_horizontal_axis(axis, longest, ranks_times, scale):
    panel = Panel({"a": ([0, 1], [2, 1]), "b": ([0, longest], [2, 1])}, LOSS)
    assert make_charts([panel], axis, ranks_times=ranks_times)[0].x.scale == scale


def test_stated_scales_replace_the_rule():
    chart = make_chart([2, 1], ranks_times=True, scales=("linear", "log"))
    assert (chart.x.scale, chart.y.scale) == ("linear", "log")


@pytest.mark.parametrize(("hit", "start"), [(5000, 20), (100, 5), (2, 1)])
def test_logarithmic_time_starts_well_before_the_target_is_reached(hit, start):
    values = np.where(np.arange(10_001) < hit, 2.0, 1.0)
    assert make_chart(values, LOSS, [1.5], ranks_times=True).x.span == [start, 10_000]


@pytest.mark.parametrize(
    ("values", "metric", "ends"),
    [
        ([2, 1e6, 1], LOSS, (1, 20)),
        ([2, 1e2, 1e6], LOSS, (2, 20)),
        ([2, 1e2, np.nan], LOSS, (2, 20)),
        ([2, 50, 1e2], LOSS, (2, 100)),
        ([0, -1e4, -1e6], LOSS, (-1e6, 0)),
        ([2, 1e6, 1], CALLBACK, (1, 1e6)),
        ([2, 1e6, np.nan], CALLBACK, (2, 20)),
    ],
)
def test_axis_follows_neither_spikes_nor_divergence(values, metric, ends):
    span = make_chart(values, metric).y.span
    assert (span[0], span[-1]) == ends


@pytest.mark.parametrize(
    ("values", "labels"),
    [
        ([1, 0.02], ["0.03", "0.1", "0.3", "1"]),
        ([1, 1e-5], [rf"$\mathdefault{{10^{{{power}}}}}$" for power in range(-5, 1)]),
    ],
)
def test_renderer_labels_a_logarithmic_axis(values, labels):
    axes = Figure().subplots()
    draw_chart(axes, make_chart(values), {"a": {}})
    assert [label.get_text() for label in axes.get_yticklabels()] == labels


def test_renderer_draws_median_band_and_targets():
    chart = make_chart([[8, 4, 1], [8, 6, 3]], LOSS, [5, 2], ranks_times=True)
    axes = Figure().subplots()
    median, *targets = draw_chart(axes, chart, {"a": {"label": "method"}})
    assert median.get_xydata().tolist() == [[0, 8], [1, 5], [2, 2]]
    assert [line.get_ydata()[0] for line in targets] == [5, 2]
    corners = set(map(tuple, axes.collections[0].get_paths()[0].vertices))
    assert corners == {(1, 4), (1, 6), (2, 1), (2, 3)}  # a logarithmic axis has no 0
    assert axes.get_legend_handles_labels()[1] == ["method", "target"]
