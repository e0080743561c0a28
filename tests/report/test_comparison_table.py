"""Tests for the result tables of a comparison."""

from __future__ import annotations

import io
import math
import re
from io import StringIO

import numpy as np
import pytest
from rich.console import Console

import asgrad as ag
from asgrad.experiments.comparison.views.table import table_remarks
from asgrad.report import print_comparison, table_html, table_text
from support import fake_results
from support.fake_results import NAN, NEVER, line


def comparison(*args, **changes):
    """Return a fake comparison without stored problem settings."""
    result = fake_results.comparison(*args, **changes)
    result.origin = {}
    return result


def test_notes_are_printed_only_if_verbose():
    result = comparison([line("pure")])
    assert "Horizon" not in table_text(result)
    assert "\nHorizon: 9 s.\n" in table_text(result, verbose=True)


@pytest.mark.parametrize(
    ("settings", "patterns"),
    [
        ({"batch": 2, "regularization": 0.25}, [r"batch (size )?2\b", r"regularization 0\.25"]),
        ({}, ["full gradient", "no regularization"]),
    ],
)
def test_title_shows_scenario_and_settings(settings, patterns):
    problem = ag.problems.LeastSquares([[1.0]] * 4, [1.0] * 4, n_workers=2, **settings)
    result = ag.compare({"different data": problem}, "fixed", "sync", stepsizes=[0.1], steps=2)
    text = table_text(result, verbose=True)
    title = text.splitlines()[0]
    assert title.startswith("non-IID data: ")
    assert [len(re.findall(pattern, title)) for pattern in ["split", *patterns]] == [1, 1, 1]
    assert "different data" not in text


def test_rows_and_remarks():
    """Methods above the initial model improved on it, and those below did not."""
    lines = [
        line("better", gradient_norm=0.125, times_to_target=[(1.234, 1.0, 2.5)]),
        line("worse", gradient_norm=0.5, edge="largest", times_to_target=[(NEVER, 99.0, NEVER)]),
        line("stuck", gradient_norm=0.75, helps=False, edge="smallest"),
        line("gone", stepsize=NAN, gradient_norm=NAN, loss=NAN, accuracy=NAN, helps=False,
             times_to_target=[(NEVER, NEVER, NEVER)]),
    ]  # fmt: skip
    title, *rows = table_text(comparison(lines)).splitlines()
    assert title == "toy"
    assert " ".join(rows[0].split()) == (
        "method stepsize·L steps time to ‖∇f‖ ≤ 0.3 ‖∇f‖ loss accuracy gradients wasted avg delay "
        "max delay"
    )
    shown = [" ".join(row.split()) for row in rows[1:6]]
    assert shown == [
        "better 2 10 1.23 s (1–2.5) 1.25e-01 1.5 87.5% 40 12% 2.2 7",
        "(start) 0 4.00e-01 2 10.0% 0",
        "worse 2* 10 — (from 99) 5.00e-01 1.5 87.5% 40 12% 2.2 7",
        "stuck 2 10 123 s 7.50e-01 1.5 87.5% 40 12% 2.2 7",
        "gone diverged 10 — — — — 40 12% 2.2 7",
    ]
    assert rows[6:] == [
        "Fastest to ‖∇f‖ ≤ 0.3: better in 1.23 s.",
        "* The best stepsize is the largest tried (worse); try a wider grid.",
        "No improvement in gradient norm at any stepsize: stuck.",
        "Diverged at every stepsize: gone.",
    ]


def test_fastest_method_is_compared_with_sync():

    def text_for(**times) -> str:
        lines = [line(name, times_to_target=[(t, t, t)]) for name, t in times.items()]
        return table_text(comparison(lines))

    assert "0.3: ace in 5 s; sync needs 9 s, 1.8× as long." in text_for(sync=9.0, ace=5.0)
    assert "0.3: ace in 5 s; sync did not reach it." in text_for(sync=NEVER, ace=5.0)
    assert "0.3: sync in 4 s." in text_for(sync=4.0, ace=5.0)
    assert "0.3: ace, pure in 5 s; sync" in text_for(sync=9.0, ace=5.0, pure=5.0)
    assert "0.3: sync, ace in 4 s." in text_for(sync=4.0, ace=4.0)
    assert "No method reached ‖∇f‖ ≤ 0.3." in text_for(sync=NEVER, ace=NEVER)


def test_tiny_improvement_is_reported_as_such():
    """From 0.4 to 0.399 is less than 1%."""
    result = comparison([line("pure", gradient_norm=0.399, helps=False)])
    (*_, remark) = table_remarks(result, result.scenarios[0], result.lines)
    assert remark == "Almost no improvement in gradient norm at any stepsize: pure."


def test_narrow_terminal_hides_columns():
    for width in (60, 80, 100):
        for best, symbol in (("gradient_norm", "‖∇f‖"), ("loss", "loss")):
            text = StringIO()
            print_comparison(Console(file=text, width=width), comparison([line("pure")], best))
            rows = text.getvalue().splitlines()
            assert "…" not in text.getvalue()
            assert symbol in rows[1].split()
            assert max(len(row) for row in rows) <= width
            assert "Columns hidden at this width: gradients" in text.getvalue()


def test_narrowest_terminal_keeps_name_and_metric():
    text = StringIO()
    print_comparison(Console(file=text, width=30), comparison([line("pure+koloskova")]))
    assert text.getvalue().splitlines()[2].split() == ["pure+koloskova", "2.50e-01"]


def test_long_name_wraps():
    name, text = "pure+" + "abcdefg" * 9, StringIO()
    print_comparison(Console(file=text, width=70), comparison([line(name)]))
    rows = text.getvalue().splitlines()[1:]
    assert "…" not in text.getvalue()
    assert rows[1].split()[-1] == "2.50e-01"
    assert "".join(row.split()[0] for row in rows[1:5]).startswith(name)


def test_edge_lists_are_abbreviated_unless_ambiguous():
    edges = "/".join(f"0/{node}" for node in range(1, 12))
    one, other = f"d2:edges:{edges}/3/4", f"d2:edges:{edges}/5/6/3/4"
    assert "\nd2:edges:0/1/0/2/0/3/…/3/4  " in table_text(comparison([line(one)]))
    assert edges in table_text(comparison([line(one), line(other)]))


def test_explicit_stepsizes_and_target_columns():
    rows = table_text(comparison([line("pure")], in_units=False)).splitlines()[1:]
    assert "stepsize·L" not in rows[0]
    assert rows[1].split()[1] == "0.5"
    two = line("pure", times_to_target=[(1.0, 1.0, 1.0), (2.0, 2.0, 2.0)])
    header = table_text(comparison([two], targets=[0.3, 0.2])).splitlines()[1]
    assert "time to ‖∇f‖ ≤ 0.3  time to ‖∇f‖ ≤ 0.2" in header
    without = table_text(comparison([line("pure", times_to_target=[])], targets=[]))
    assert "time to" not in without


def test_accuracy_target_is_a_lower_limit():
    text = table_text(comparison([line("pure")], best="accuracy", targets=[0.9]))
    assert "time to accuracy ≥ 90.0%" in text.splitlines()[1]


def test_html_has_escaped_cells_and_notes():
    html = table_html(comparison([line("a<b")]))
    assert "<td>a&lt;b</td><td>2</td><td>10</td>" in html
    assert "<p>Horizon: 9 s.</p>" in html


def test_markup_in_names_is_printed_literally():
    names = ["[/b]", "[red]x", ":smile:"]
    result = comparison(
        [line(name, panel="[/x]", helps=False) for name in names],
        name="[/x]", problem="softmax on [1].svm",
    )  # fmt: skip
    text = table_text(result)
    assert "[/x]: softmax on [1].svm" in text
    assert "at any stepsize: [/b], [red]x, :smile:" in text
    assert [row.split()[0] for row in text.splitlines()[2:5]] == names


def test_tables_accept_the_lines_target_and_smoothness_of_the_first_release():
    problem = ag.problems.Quadratic(np.array([1.0, 4.0]), n_workers=2, x0=np.ones(2))
    comparison = ag.compare(problem, "fixed", ["sync"], stepsizes=[0.125], seeds=1, until_time=60)
    with pytest.warns(DeprecationWarning, match="the comparison as the argument"):
        header, row = table_text(comparison.lines, 0.5, 4.0).splitlines()
    assert "stepsize·L" in header
    assert "time to ‖∇f‖≤0.5" in header
    assert row.split()[:3] == ["sync", "0.5", "60"]
    console = Console(file=io.StringIO(), width=160)
    with pytest.warns(DeprecationWarning, match="the comparison as the argument"):
        print_comparison(console, lines=comparison.lines, target=math.nan, smoothness=math.nan)
    assert console.file.getvalue().splitlines()[1].split()[:2] == ["sync", "0.125"]
