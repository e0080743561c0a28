"""Tests of `plot` of comparisons and sweeps."""

from __future__ import annotations

import io
import itertools
import math
from dataclasses import replace

import matplotlib as mpl
import numpy as np
import pytest
from matplotlib.figure import Figure

import asgrad as ag
from support.sweeps import MISS, make_sweep, point, small_comparison, worker_sweep

pytestmark = pytest.mark.slow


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
    assert axes.get_yticklabels()[-1].get_text() == "miss"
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


def panel_sweep(n_panels, values=(2, 4)):
    return make_sweep(
        *(
            point({"k": value, "batch": batch}, sync=[4, 5, 9], pure=[4, 5, 9])
            for value in values
            for batch in range(n_panels)
        )
    )


@pytest.mark.parametrize(
    ("n_panels", "width", "expected"), [(1, None, 3.25), (3, None, 5.5), (2, 2, 2)]
)
def test_figure_has_its_width_and_legible_text_inside(n_panels, width, expected):
    figure = panel_sweep(n_panels).plot(width=width, labels=["A long name " * 5, "b"])
    assert figure.get_figwidth() == expected
    figure.draw_without_rendering()
    box = figure.get_tightbbox()
    assert 0 <= box.x0 < box.x1 <= expected
    assert 0 <= box.y0 < box.y1 <= figure.get_figheight()
    texts = [text for text in figure.findobj(mpl.text.Text) if text.get_text()]
    assert min(text.get_fontsize() for text in texts) >= 7


@pytest.mark.parametrize("values", [(2, 4), ("a", "b")])
@pytest.mark.parametrize("overlaid", [False, True])
def test_range_bars_do_not_cover_each_other(values, overlaid):
    figure = panel_sweep(2, values).plot(ax=Figure().subplots() if overlaid else None)
    figure.draw_without_rendering()
    axes = figure.axes[0]
    x = sorted(
        bars.get_transform().transform(segment)[0, 0]
        for bars in axes.collections
        for segment in bars.get_segments()
    )
    assert len(x) == (8 if overlaid else 4)
    assert min(np.diff(x)) * 72 / figure.dpi > axes.collections[0].get_linewidth()[0]
    assert axes.bbox.x0 < x[0] < x[-1] < axes.bbox.x1


def test_math_is_typeset_only_on_request():
    result, formula = small_comparison(), r"$\tau_{\max} \leq 8 - |x|$"
    options = {"methods": ["pure", "sync"], "labels": [f"{'a_b ' * 9}& {formula}", r"5 $\$$"]}
    first, second = legend(figure := result.plot(**options, math=True))[:2]
    assert "\n" in first
    assert first.endswith(formula)
    assert second == r"5 $\$$"
    figure.savefig(io.BytesIO(), format="pdf")
    assert rf"a\_b \& {formula}" in result.to_latex(**options, math=True)
    assert r"\tau_" not in result.to_latex(**options)
    assert r"$\tau_{\max} \leq 8 - \vert{}x\vert{}$" in result.to_markdown(**options, math=True)
    assert r"$\ensuremath{\tau} 5\%$" in result.to_latex(labels={"pure": "$τ 5%$"}, math=True)


def test_user_defined_method_stands_out(monkeypatch):
    sweep, names = worker_sweep(), {"pure": "mine", "sync": "sync"}
    outcomes = [replace(o, method=names[o.method]) for o in sweep.outcomes()]
    monkeypatch.setattr(type(sweep), "outcomes", lambda *_: outcomes)
    lines = labeled(sweep.plot().axes[0])
    mine, other = lines["mine"], lines["Synchronous SGD"]
    _, saturation, value = mpl.colors.rgb_to_hsv(mpl.colors.to_rgb(mine.get_color()))
    assert min(saturation, value) > 0.8
    assert mine.get_linewidth() > other.get_linewidth()
    assert mine.get_zorder() > other.get_zorder()


def test_bars_are_sorted_unless_methods_give_an_order():
    def names(result, **options):
        (axes,) = result.plot(metric="sustained_time_to_target", **options).axes
        assert all(text.get_weight() == "normal" for text in axes.texts)  # too few seeds to win
        return [text.get_text() for text in axes.get_yticklabels()]

    for fast, slow in itertools.permutations(["sync", "pure"]):
        result = point({}, **{fast: [1, 2, 3], slow: [4, 5, MISS]}).comparison
        labels = {fast: "fast", slow: "slow"}
        assert names(result, labels=labels) == ["fast", "slow"]
        assert names(result, labels=labels, methods=[slow, fast]) == ["slow", "fast"]


def test_bars_show_the_verdict_of_all_methods_inside_the_figure():
    problem = ag.problems.Quadratic(np.ones(1), n_workers=4, x0=[3.0])
    result = ag.compare(
        {"first scenario": problem, "second scenario": problem}, "linear", ["sync", "pure"],
        stepsizes=[0.1], seeds=6, until_time=100, target=0.5,
    )  # fmt: skip
    times = {
        m: [c.times_to_target[0] for c in result.cells if c.method == m] for m in ("sync", "pure")
    }
    assert max(times["pure"]) < min(times["sync"]) < MISS
    figure = result.plot(metric="sustained_time_to_target")
    assert [text.get_weight() for text in figure.axes[0].texts] == ["bold", "normal"]
    figure.draw_without_rendering()
    assert figure.get_tightbbox().x1 <= 5.5
    alone = result.plot(metric="sustained_time_to_target", methods="sync")
    assert alone.axes[0].texts[0].get_weight() == "normal"


def test_diverged_seeds_are_counted():
    base = small_comparison()
    cells = [
        replace(c, loss=math.nan) if (c.method, c.seed) == ("pure", 0) else c for c in base.cells
    ]
    (note,) = replace(base, cells=cells).plot(metric="loss").axes[0].texts
    assert note.get_text() == "diverged: Pure ASGD (1/3)"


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
        ({"width": 0}, "width must be"),
        ({"width": math.nan}, "width must be"),
        ({"width": "wide"}, "width must be"),
        ({"width": 397}, "from 2 to 20 inches"),
        ({"width": 3, "ax": Figure().subplots()}, "omit width or ax"),
        ({"math": "yes"}, "math must be true or false"),
        ({"math": True, "labels": ["5$", "b"]}, "pair of"),
        ({"math": True, "labels": [r"$\mine$", "b"]}, "valid Matplotlib mathtext"),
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
