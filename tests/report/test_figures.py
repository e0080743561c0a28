"""What the figures of a comparison draw."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace

import numpy as np
import pytest
from matplotlib import cbook

import asgrad as ag
from asgrad.report.figures import (
    _plot_delays,
    seed_band,
    common_curves,
    draw_traces,
    line_styles,
    write_figures,
)


def test_no_two_methods_share_colour_and_dash():
    """Of fifty."""
    styles = line_styles([f"method {i}" for i in range(50)])
    assert len({str(style) for style in styles.values()}) == 50


def test_every_seed_has_a_curve_on_the_common_grid():
    """Two seeds, by hand: lines between the steps looked at; the shorter one holds its last value.

    Held between them too, a model looked at in step 30 first would seem not to move until then.
    """
    short = SimpleNamespace(
        stepsizes=np.array([0.1, 0.2]), steps=np.array([0, 2]), loss=np.array([[9.0, 5], [9, 4]])
    )
    long = SimpleNamespace(
        stepsizes=np.array([0.1, 0.2]), steps=np.array([0, 1, 3]),
        loss=np.array([[9.0, 5], [9, 3], [9, 2]]),
    )  # fmt: skip
    grid, curves = common_curves([short, long], 0.2, "loss", "steps")
    assert grid.tolist() == [0, 1, 2, 3]
    assert curves.tolist() == [[5, 4.5, 4, 4], [5, 3, 2.5, 2]]


def test_curves_go_from_the_start_to_the_horizon_and_name_their_problem():
    """Also those of a method that takes few steps; a row a panel."""
    problems = {
        name: ag.problems.Quadratic(np.ones(3), n_workers=3, heterogeneity=h, noise=0.1)
        for name, h in (("equal data", 0.0), ("different data", 1.0))
    }
    found = ag.compare(
        problems, "linear", ["sync", "pure"], stepsizes=[0.1], seeds=2, until_time=20,
        evaluations=7,
    )  # fmt: skip
    figure = found.plot()
    assert len(figure.axes) == 4
    for (by_step, by_time), name in zip(np.reshape(figure.axes, (2, 2)), problems, strict=True):
        assert by_step.get_title("left").startswith(f"{name}: quadratic")
        for line in by_time.lines[:2]:  # the third is the target
            assert (line.get_xdata()[0], line.get_xdata()[-1]) == (0.0, 20.0)
        for line, steps in zip(by_step.lines, (6, 36), strict=True):  # 20/3; 20 + 10 + 6
            assert (line.get_xdata()[0], line.get_xdata()[-1]) == (0, steps)


def test_methods_with_the_same_delays_share_a_line():
    """One would lie on the other; with equal workers nobody is late in either."""
    few, many, own = (ag.simulate(m, "fixed", n_workers=2, steps=n) for m, n in
                      (("sync", 3), ("sync", 5), ("pure", 5)))  # fmt: skip
    figure = _plot_delays({"sync": few, "other": many, "pure": own})
    labels = [line.get_label() for line in figure.axes[0].lines]
    assert labels == ["sync, other", "pure"]


def test_a_figure_never_costs_the_run(tmp_path, monkeypatch):
    """Without any font matplotlib finds no file; each figure is missed once, the run is whole."""

    def without_font(*_, **__):
        raise FileNotFoundError(2, "No such file or directory", "Sans.ttf")

    monkeypatch.setattr("matplotlib.backends.backend_agg.FigureCanvasAgg.print_png", without_font)
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    with pytest.warns(UserWarning, match=r"Sans\.ttf") as said:
        ag.compare(problem, "linear", "sync", stepsizes=[0.1], seeds=1, steps=5, out=tmp_path / "a")
    missed = sorted(str(each.message).split()[5] for each in said)
    assert missed == ["convergence.png:", "delays.png:", "gantt.png:"]
    assert ag.Comparison.load(tmp_path / "a").lines[0].method == "sync"
    assert not list((tmp_path / "a" / "figures").iterdir())


def test_a_run_that_ends_before_its_first_step_is_drawn_without_a_warning():
    trace = ag.simulate("pure", "linear", n_workers=2, until_time=0.5)
    assert len(draw_traces({("pure", 0): trace})) == 2


def test_names_are_drawn_as_they_are(tmp_path):
    """A formula that is none would cost the run its end; legends leave out what begins with _."""

    @dataclasses.dataclass(frozen=True)
    class Named(ag.methods.Pure):
        """Pure by another name."""

        name: str = ""

    names = ["$x^^$", "a$b$", "_hidden", r"\frac", "漢字🙂", "x" * 500]
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    said = {"stepsizes": [0.1], "seeds": 1, "until_time": 5, "evaluations": 2}
    found = ag.compare({"of $^^$": problem}, "fixed", [Named(name=n) for n in names], **said)
    write_figures(found, tmp_path / "figures")
    sizes = [path.stat().st_size for path in (tmp_path / "figures").glob("*.png")]
    assert len(sizes) == 3
    assert min(sizes) > 10_000
    drawn = [text.get_text() for text in found.plot().legends[0].get_texts()]
    assert not any(cbook.is_math_text(text) for text in drawn)
    assert [text.strip().replace(r"\$", "$") for text in drawn[:5]] == names[:5]
    assert len(drawn[5]) < 80


@pytest.mark.parametrize("longest", [10, 60])
def test_panels_keep_their_room_and_titles_beside_long_names(longest):
    """A legend of long names stands below, and a title goes on to the right, not off the paper."""

    @dataclasses.dataclass(frozen=True)
    class Named(ag.methods.Pure):
        """Pure by another name."""

        name: str = ""

    named = [Named(name=f"{n}".rjust(longest, "m")) for n in range(12)]
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    said = {"stepsizes": [0.1], "seeds": 1, "until_time": 5, "evaluations": 2}
    figure = ag.compare({"a panel of a long name " * 3: problem}, "fixed", named, **said).plot()
    figure.draw_without_rendering()
    by_step, by_time = figure.axes
    assert by_time.get_window_extent().x1 - by_step.get_window_extent().x0 > 0.6 * figure.bbox.width
    title = by_step._left_title.get_window_extent()
    assert title.x0 >= 0


def test_where_all_diverged_the_figure_says_so():
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    found = ag.compare(problem, "fixed", "pure", stepsizes=[1e9], seeds=1, steps=200)
    figure = found.plot()
    assert [axes.texts[0].get_text() for axes in figure.axes] == [
        "Every method diverged at every stepsize."
    ] * 2
    assert not figure.legends


def test_the_extremes_of_many_seeds_are_left_out():
    """Of nine curves the band has all, of ten the middle half: by hand, of 0, 1, …, 9."""
    low, high, said = seed_band(np.arange(9.0)[:, None])
    assert (low, high, said) == (0, 8, "go from the least to the most")
    low, high, said = seed_band(np.arange(10.0)[:, None])
    assert (low, high, said) == (2.25, 6.75, "hold the middle half")


def test_all_panels_have_one_scale():
    """One falls by more than a decade, the other, whose gradients are noisy, does not."""
    problems = {
        str(noise): ag.problems.Quadratic(np.ones(3), n_workers=2, noise=noise) for noise in (0, 1)
    }
    figure = ag.compare(problems, "fixed", "sync", stepsizes=[0.1], seeds=1, steps=40).plot()
    assert {axes.get_yscale() for axes in figure.axes} == {"log"}
