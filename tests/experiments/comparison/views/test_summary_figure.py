"""Tests for the summary figure, and for the names and colors of methods."""

from __future__ import annotations

import dataclasses
import math
from itertools import pairwise

import numpy as np
import pytest
from matplotlib.colors import to_hex

import asgrad as ag
from asgrad._display.labels import method_name
from asgrad._display.styles import line_styles, method_color
from asgrad.report import convergence, summary_figure
from asgrad.report.page import make_context


def compare(methods, **options):
    """Compare on f = x²/2 from x = 1, with workers that take 1 and 4 seconds."""
    problem = ag.problems.LeastSquares(np.ones((2, 1)), np.zeros(2), n_workers=2, x0="ones")
    defaults = {"stepsizes": [0.5], "seeds": 1, "until_time": 12, "evaluations": 12, "target": 0.3}
    options = {"protocol": "grid", "metric": "time_to_target"} | options
    return ag.compare(problem, "fixed:scale=1/4", methods, **defaults | options)


def texts(artists):
    return [artist.get_text() for artist in artists]


def test_bars_are_sorted_times_to_target():
    """Each step halves x, so the target takes two steps: 2 s for pure and 8 s for sync."""
    figure = summary_figure(compare(["sync", "pure"], seeds=6))
    bars, curves = figure.axes
    assert texts(bars.get_yticklabels()) == ["Pure ASGD", "Synchronous SGD"]
    assert [bar.get_width() for bar in bars.patches] == [2, 8]
    assert texts(figure.texts)[0] == "Pure ASGD is faster than every other method (6 seeds)."
    assert texts(bars.texts)[:6] == ["2", "6/6", "4.0× (4.0–4.0)", "8", "6/6", "1×"]
    assert curves.lines[1].get_ydata().tolist() == [1] * 4 + [0.5] * 4 + [0.25] * 4 + [0.125]


@pytest.mark.parametrize(
    ("times", "headline", "weights"),
    [
        ([2] * 5 + [7], "Pure ASGD is faster", ["bold", "normal"]),
        ([2] * 5 + [9], "No clear winner", ["bold", "bold"]),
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
    assert texts(figure.texts)[0].startswith(headline)
    assert [label.get_fontweight() for label in figure.axes[0].get_yticklabels()] == weights


def test_long_headline_fits():
    figure = summary_figure(compare([f"ringmaster:max_delay={n}" for n in range(5, 12)], seeds=6))
    figure.draw_without_rendering()
    boxes = [text.get_window_extent() for text in figure.texts]
    assert "\n" in figure.texts[0].get_text()
    assert all(box.x1 < figure.bbox.x1 for box in boxes)
    assert all(upper.y0 > lower.y1 for upper, lower in pairwise(boxes))


def test_missed_target_is_marked():
    bars, _ = summary_figure(compare(["sync", "pure"], until_time=6, evaluations=6)).axes
    assert texts(bars.texts)[:5] == ["2", "1/1", "at least 3.0×", "not reached", "0/1"]
    assert [bar.get_hatch() for bar in bars.patches] == [None, "///"]


@pytest.mark.parametrize(
    ("times", "text", "whiskers"),
    [
        ([3, 9, 5], ["5", "3/3"], [[3, 9]]),
        ([3, math.inf, 5], ["5", "2/3"], [[3, 12]]),
        ([3, math.inf, math.inf], ["not reached", "1/3"], []),
    ],
)
def test_whisker_spans_the_seeds(times, text, whiskers):
    result = compare("sync", seeds=3)
    cells = [dataclasses.replace(c, times_to_target=[times[c.seed]]) for c in result.cells]
    bars, _ = summary_figure(dataclasses.replace(result, cells=cells)).axes
    assert texts(bars.texts)[:2] == text
    assert [list(line.get_xdata()) for line in bars.lines] == whiskers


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
    assert texts(figure.texts)[0] == headline


def test_unbeaten_methods_and_baseline_are_named():
    bars, curves = summary_figure(compare(["sync", "ace", "pure", "ringmaster"], seeds=6)).axes
    names = texts(curves.get_legend().get_texts())
    assert sorted(names[:2]) == ["Pure ASGD", "Ringmaster ASGD"]
    assert names[2:] == ["Synchronous SGD", "target: ‖∇f‖ ≤ 0.3"]
    assert len(bars.patches) == 4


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
