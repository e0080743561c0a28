"""Tests for the summary figure, and for the names and colors of methods."""

from __future__ import annotations

import dataclasses
import math
from itertools import combinations, pairwise

import numpy as np
import pytest
from matplotlib.colors import to_hex

import asgrad as ag
from asgrad._display.labels import method_name
from asgrad._display.page.sections.convergence import convergence_section
from asgrad._display.styles import is_emphasized, line_styles, method_color
from asgrad._report_page import make_context
from asgrad.experiments.comparison.views.page import comparison_context
from asgrad.report import convergence, summary_figure
from support.fake_results import stall_and_clone

pytestmark = pytest.mark.slow


def compare(methods, **options):
    """Compare on f = x²/2 from x = 1, with workers that take 1 and 4 seconds."""
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0="ones")
    defaults = {"stepsizes": [0.5], "seeds": 1, "until_time": 12, "evaluations": 12, "target": 0.3}
    options = {"protocol": "grid", "metric": "time_to_target"} | options
    return ag.compare(problem, "fixed:scale=1/4", methods, **defaults | options)


def texts(artists):
    return [artist.get_text() for artist in artists]


def get_headline(figure):
    """Return the title of the first row, which follows the setting and the target."""
    return figure.texts[2]


def test_bars_are_sorted_times_to_target():
    """Each step halves x, so the target takes two steps: 2 s for pure and 8 s for sync."""
    figure = summary_figure(compare(["sync", "pure"], seeds=6))
    bars, curves = figure.axes
    assert texts(bars.get_yticklabels()) == ["Pure ASGD", "Synchronous SGD"]
    assert [bar.get_width() for bar in bars.patches] == pytest.approx([2, 8])
    assert "gradient norm from 1.00 to 0.30" in figure.texts[1].get_text()
    assert texts(figure.texts)[2] == "Pure ASGD is fastest, 4.0× as fast as Synchronous SGD."
    assert texts(bars.texts) == ["2 s", "4.0× (4.0–4.0)", "8 s", "baseline"]
    assert curves.lines[1].get_ydata().tolist() == [1] * 4 + [0.5] * 4 + [0.25] * 4 + [0.125]
    assert curves.lines[1].get_color() == "#000000"
    assert (bars.get_xscale(), curves.get_xscale()) == ("linear", "log")
    assert bars.get_xlim()[0] == 0
    assert 1 <= curves.get_ylim()[1] < 2


def test_ranking_by_final_value_has_a_linear_time_axis():
    result = compare(["sync", "pure"], metric="loss", target=None)
    curves = summary_figure(result).axes[1]
    assert (curves.get_xscale(), curves.get_xlim()) == ("linear", (0, 12))
    (chart,) = convergence_section(comparison_context(result, None)).charts
    assert chart.views["times loss"].figure["layout"]["xaxis"]["type"] == "linear"


def test_final_values_are_drawn_over_the_gradients_of_a_budget():
    options = {"metric": "loss", "target": None, "until_time": None, "gradients": 8}
    options["protocol"] = None
    figure = summary_figure(compare(["sync", "pure"], **options))
    assert "after 8 gradients" in figure.texts[1].get_text()
    assert (figure.axes[1].get_xlabel(), figure.axes[1].get_xlim()) == (
        "gradients computed",
        (0, 8),
    )


def test_printed_times_are_marked_on_the_target_line():
    """Pure takes 2 s. Sync takes 8 s, so it has no mark in a run of 6 s."""
    for budget, expected in ((12, [[2, 0.3], [8, 0.3]]), (6, [[2, 0.3]])):
        result = compare(["sync", "pure"], until_time=budget, evaluations=budget)
        _, curves = summary_figure(result).axes
        marks = curves.collections  # one seed has no band
        assert [mark.get_offsets()[0].tolist() for mark in marks] == expected
        assert to_hex(marks[0].get_facecolor()[0]) == to_hex(curves.lines[0].get_color())
        assert "diamonds" in curves.get_xlabel()


@pytest.mark.parametrize(
    ("times", "headline", "weights"),
    [
        ([2] * 5 + [7], "Pure ASGD is fastest", ["bold", "normal"]),
        ([2] * 5 + [9], "Fastest: Pure ASGD or", ["bold", "bold"]),
        ([2] * 5, "No verdict: too few seeds", ["normal", "normal"]),
    ],
)
def test_headline_and_bold_names_follow_the_verdict(times, headline, weights):
    """Sync takes 8 s on every seed."""
    result = compare(["sync", "pure"], seeds=len(times))
    cells = [
        dataclasses.replace(c, times_to_target=[times[c.seed]]) if c.method == "pure" else c
        for c in result.cells
    ]
    figure = summary_figure(dataclasses.replace(result, cells=cells))
    assert get_headline(figure).get_text().startswith(headline)
    assert [label.get_fontweight() for label in figure.axes[0].get_yticklabels()] == weights


def test_long_headline_fits():
    figure = summary_figure(compare([f"ringmaster:max_delay={n}" for n in range(5, 12)], seeds=6))
    figure.draw_without_rendering()
    boxes = [text.get_window_extent() for text in figure.texts]
    assert "\n" in get_headline(figure).get_text()
    assert all(box.x1 < figure.bbox.x1 for box in boxes)
    assert all(upper.y0 > lower.y1 for upper, lower in pairwise(boxes))


def test_miss_has_words_and_no_bar():
    bars, _ = summary_figure(compare(["sync", "pure"], until_time=6, evaluations=6)).axes
    assert texts(bars.texts) == ["2 s", "at least 3.0×", "not reached"]
    assert len(bars.patches) == 1


def test_stall_and_clone():
    figure = summary_figure(stall_and_clone())
    bars, _ = figure.axes
    assert texts(bars.get_yticklabels()) == ["Synchronous SGD", "Pure ASGD"]
    assert texts(bars.texts)[-1] == "stalls"
    assert "m-Sync SGD (m=2) gives the same curves" in texts(figure.texts)[3]


@pytest.mark.parametrize(
    ("times", "labels"),
    [
        ([3, 9, 5], ["5 s", ""]),
        ([3, math.inf, 5], ["5 s", "2/3 reached"]),
        ([3, math.inf, math.inf], ["not reached (1/3)"]),
    ],
)
def test_seeds_that_missed_are_counted(times, labels):
    result = compare("sync", seeds=3)
    cells = [dataclasses.replace(c, times_to_target=[times[c.seed]]) for c in result.cells]
    bars, _ = summary_figure(dataclasses.replace(result, cells=cells)).axes
    assert texts(bars.texts) == labels


@pytest.mark.parametrize(
    ("options", "headline"),
    [
        ({}, "Synchronous SGD reaches ‖∇f‖ ≤ 0.3 in 8 s."),
        ({"until_time": None, "steps": 3}, "Synchronous SGD reaches ‖∇f‖ ≤ 0.3 in 8 s."),
        ({"target": 1e-9}, "No method reached ‖∇f‖ ≤ 1e-09."),
        ({"stepsizes": [1e200], "metric": "loss"}, "Every method diverged."),
    ],
)
def test_headline(options, headline):
    figure = summary_figure(compare("sync", **options))
    figure.draw_without_rendering()
    assert get_headline(figure).get_text() == headline


def test_every_curve_is_named_without_overlap():
    figure = summary_figure(compare(["sync", "ace", "pure", "ringmaster"], seeds=6))
    figure.draw_without_rendering()
    bars, curves = figure.axes
    assert sorted(texts(curves.texts)) == ["ACE", "Pure", "Ringmaster", "Sync", "target"]
    boxes = [text.get_window_extent() for text in (*bars.texts, *curves.texts, curves.yaxis.label)]
    assert not any(a.overlaps(b) for a, b in combinations(boxes, 2))


def test_scenarios_share_the_time_axis_if_their_targets_are_equal():
    problems = {
        str(x0): ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0=[x0])
        for x0 in (1.0, 100.0)
    }
    result = ag.compare(problems, "fixed", "sync", stepsizes=[0.5], seeds=1, steps=20, target=0.3)
    near, _, far, _ = summary_figure(result).axes
    assert near.patches[0].get_width() < far.patches[0].get_width()
    assert near.get_xlim() == far.get_xlim()
    first, second = result.scenarios
    scenarios = [first, dataclasses.replace(second, targets=[0.2])]
    for bars in summary_figure(dataclasses.replace(result, scenarios=scenarios)).axes[::2]:
        assert bars.get_xlim()[1] == pytest.approx(1.05 * bars.patches[0].get_width())


@pytest.mark.parametrize("part", ["Prox", "Prox:scale=1e+03"])
def test_part_of_all_recipes_changes_no_style(part):
    plain = ["sync", "pure", "pure+clip", "Mine", "pure+Other"]
    methods = [f"{method}+{part}" for method in plain]
    assert list(line_styles(methods).values()) == list(line_styles(plain).values())
    assert [is_emphasized(method, methods) for method in methods] == [False] * 3 + [True] * 2


@pytest.mark.parametrize("others", [[], ["sync+Prox", "pure"], ["pure+Prox:scale=2"]])
def test_part_that_sets_a_recipe_apart_is_emphasized(others):
    assert is_emphasized("pure+Prox", ["pure+Prox", *others])


@pytest.mark.parametrize("method", ["pure", "pure+clip"])
def test_color_is_the_same_everywhere(method):
    alone, together = compare(method), compare(["sync", "ace", method])
    bars, curves = summary_figure(alone).axes
    colors = [
        bars.patches[0].get_facecolor(),
        curves.lines[0].get_color(),
        convergence(together).axes[0].lines[2].get_color(),
        make_context(together, None).styles[method]["color"],
    ]
    assert {to_hex(color) for color in colors} == {method_color(method).lower()}


def test_short_bar_has_its_time_beside_it():
    result = compare(["sync", "pure"])
    times = {"sync": 8, "pure": 0.1}
    cells = [dataclasses.replace(c, times_to_target=[times[c.method]]) for c in result.cells]
    bars, _ = summary_figure(dataclasses.replace(result, cells=cells)).axes
    assert texts(bars.texts)[0].startswith("0.1 s, 80")


@pytest.mark.parametrize("seed", range(20))
def test_up_to_eleven_methods_differ_in_color_whatever_their_order(seed):
    names = [
        "sync",
        "fedavg",
        "fedbuff",
        "buffered",
        "minibatch",
        "ca2fl",
        "ace",
        "fedasync",
        "ringmaster",
    ]
    names += [f"{name}={i}" for name in ("rennala:batch", "Mine:k") for i in range(8)]
    methods = np.random.default_rng(seed).permutation(names)[:11].tolist()
    styles = line_styles(methods)
    assert len({style["color"] for style in styles.values()}) == 11
    assert styles == line_styles(methods[::-1])


def test_default_methods_have_distinct_colors():
    methods = "sync m-sync pure pure+mishchenko random shuffled ringmaster rennala ringleader ace"
    assert len({style["color"] for style in line_styles(methods.split()).values()}) == 10


@pytest.mark.parametrize(
    ("recipe", "name"),
    [
        ("pure+clip:1e+03", "Pure ASGD + clip:1e+03"),
        ("m-sync:m=2", "m-Sync SGD (m=2)"),
        ("mine:a=1+clip", "mine:a=1+clip"),
    ],
)
def test_method_name(recipe, name):
    assert method_name(recipe) == name


@pytest.mark.slow
@pytest.mark.parametrize("part", ["", "+heavy-ball"])
def test_figure_names_missing_momentum_but_no_switch(part):
    result = compare(["sync", f"ace{part}"], protocol=None)
    text = " ".join(" ".join(texts(summary_figure(result).texts)).split())
    assert "wait=true" in str(result.setup())
    assert "wait=true" not in text
    assert ("Momentum was not tried." in text) == (not part)
    assert ("Not tuned: momentum=0.9 of" in text) == bool(part)
