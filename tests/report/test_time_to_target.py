"""Tests for the summary figure, and for the names and colors of methods."""

from __future__ import annotations

import dataclasses
import math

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
    return ag.compare(problem, "fixed:scale=1/4", methods, **defaults | options)


def texts(artists):
    return [artist.get_text() for artist in artists]


def test_bars_are_sorted_times_to_target():
    """Each step halves x, so the target takes two steps: 2 s for pure and 8 s for sync."""
    figure = summary_figure(compare(["sync", "pure"]))
    bars, curves = figure.axes
    assert texts(bars.get_yticklabels()) == ["Pure ASGD", "Synchronous SGD"]
    assert [bar.get_width() for bar in bars.patches] == [2, 8]
    assert texts(figure.texts)[0] == "Pure ASGD reaches the target 4.0× as fast as synchronous SGD"
    assert curves.lines[1].get_ydata().tolist() == [1] * 4 + [0.5] * 4 + [0.25] * 4 + [0.125]


@pytest.mark.parametrize(("slowest", "overlaps"), [(7, False), (9, True)])
def test_headline_mentions_overlapping_seed_ranges(slowest, overlaps):
    result = compare(["sync", "pure"], seeds=3)
    times = {"sync": [8, 8, 8], "pure": [2, 2, slowest]}
    cells = [
        dataclasses.replace(c, times_to_target=[times[c.method][c.seed]]) for c in result.cells
    ]
    figure = summary_figure(dataclasses.replace(result, cells=cells))
    assert ("overlap" in texts(figure.texts)[0]) == overlaps


def test_missed_target_is_marked():
    bars, _ = summary_figure(compare(["sync", "pure"], until_time=6, evaluations=6)).axes
    assert texts(bars.texts) == ["2 s", "not reached in 6 s"]
    assert [bar.get_hatch() for bar in bars.patches] == [None, "///"]


@pytest.mark.parametrize(
    ("times", "text", "whiskers"),
    [
        ([3, 9, 5], "5 s", [[3, 9]]),
        ([3, math.inf, 5], "5 s (2 of 3 seeds)", [[3, 12]]),
        ([3, math.inf, math.inf], "reached by only 1 of 3 seeds", []),
    ],
)
def test_whisker_spans_the_seeds(times, text, whiskers):
    result = compare("sync", seeds=3)
    cells = [dataclasses.replace(c, times_to_target=[times[c.seed]]) for c in result.cells]
    bars, _ = summary_figure(dataclasses.replace(result, cells=cells)).axes
    assert texts(bars.texts) == [text]
    assert [list(line.get_xdata()) for line in bars.lines] == whiskers


@pytest.mark.parametrize(
    ("options", "headline"),
    [
        ({}, "Synchronous SGD reaches the target in 8 s"),
        ({"until_time": None, "steps": 3}, "Synchronous SGD reaches the target in 8 s"),
        ({"target": 1e-9}, "No method reached the target"),
        ({"stepsizes": [1e200]}, "Every method diverged at every stepsize"),
    ],
)
def test_headline(options, headline):
    figure = summary_figure(compare("sync", **options))
    figure.draw_without_rendering()
    assert texts(figure.texts)[0] == headline


def test_two_fastest_methods_and_baseline_are_highlighted():
    bars, curves = summary_figure(compare(["sync", "ace", "pure", "ringmaster"])).axes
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
