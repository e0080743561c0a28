"""Tests of `plot` of comparisons and sweeps."""

from __future__ import annotations

import io
from dataclasses import replace

import matplotlib as mpl
import numpy as np
import pytest
from matplotlib.figure import Figure

import asgrad as ag
from support.sweeps import make_sweep, point, small_comparison, worker_sweep


def legend(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


def labeled(axes):
    return {line.get_label(): line for line in axes.lines if not line.get_label().startswith("_")}


def test_sweep_figure_marks_misses_above_all_times():
    (axes,) = worker_sweep().plot().axes
    line = labeled(axes)["Synchronous SGD"]
    np.testing.assert_array_equal(line.get_xydata(), [[2, np.nan], [4, 50], [16, 11]])
    misses = axes.lines[1].get_xydata()
    assert misses[:, 0].tolist() == [2, 4]
    assert 50 < misses[0, 1] < axes.get_ylim()[1]
    assert axes.get_yticklabels()[-1].get_text() == "missed"
    assert axes.get_xlim()[0] < 2
    assert axes.get_xscale() == "log"
    np.testing.assert_array_equal(axes.collections[0].get_segments()[2], [[16, 10], [16, 12]])


def test_sweep_over_two_settings_has_panels_on_one_scale():
    sweep = make_sweep(
        *(
            point({"workers": n, "times": times}, sync=[n * k] * 3, pure=[k] * 3)
            for n in (1, 2, 3)
            for k, times in ((1, "fixed"), (5, "$a$"))
        )
    )
    left, right = sweep.plot().axes
    assert (left.get_title(), right.get_title()) == ("times = fixed", r"times = \$a\$")
    assert left.get_ylim() == right.get_ylim()
    by_times = sweep.plot(x="times").axes
    assert len(by_times) == 3
    assert [text.get_text() for text in by_times[0].get_xticklabels()] == ["fixed", r"\$a\$"]
    axes = Figure().subplots()
    assert sweep.plot(ax=axes, methods="pure") is axes.figure
    assert list(labeled(axes)) == ["Pure ASGD, times = fixed", r"Pure ASGD, times = \$a\$"]


def test_curves_are_medians_with_distinct_styles():
    result = small_comparison()
    figure = result.plot(methods=["pure", "sync"], labels={"pure": "_a $b"}, metric="loss")
    assert legend(figure) == [r" _a \$b", "Synchronous SGD"]
    pure, sync = figure.axes[0].lines
    expected = np.median([run.loss[:, 0] for run in result.runs("", "pure")], axis=0)
    np.testing.assert_allclose(pure.get_ydata(), expected)
    assert pure.get_marker() != sync.get_marker()
    assert pure.get_linestyle() != sync.get_linestyle()


def test_pdf_embeds_truetype_and_leaves_rcparams():
    with mpl.rc_context({"text.usetex": True, "pdf.fonttype": 3}):
        before, file = dict(mpl.rcParams), io.BytesIO()
        small_comparison().plot(labels=[r"τ_1 $\bad$", "b"]).savefig(file, format="pdf")
        assert dict(mpl.rcParams) == before
    assert b"/FontFile2" in file.getvalue()
    assert b"/Type3" not in file.getvalue()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"methods": ["puer"]}, "Did you mean 'pure'"),
        ({"methods": []}, "methods is empty"),
        ({"labels": {"ace": "A"}}, "unknown method of this run 'ace'"),
        ({"labels": ["A"]}, "list of 2 strings"),
        ({"metric": "accuracy"}, "one that the run evaluated"),
        ({"metric": "los"}, "Did you mean 'loss'"),
        ({"x": "epoch"}, "unknown .* 'epoch'"),
        ({"ax": 3}, "must be a Matplotlib Axes"),
    ],
)
def test_invalid_plot_arguments(options, message):
    for result in (small_comparison(), worker_sweep()):
        with pytest.raises(ag.AsgradError, match=message):
            result.plot(**options)


def test_diverged_method_is_shown():
    base = small_comparison()
    result = replace(base, cells=[replace(c, chosen=c.method == "sync") for c in base.cells])
    assert result.plot(x="step").axes[0].texts[0].get_text() == "diverged: Pure ASGD"
    assert result.plot(metric="time_to_target").axes[0].texts[1].get_text() == "diverged"
