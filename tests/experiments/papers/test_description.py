"""The heading of an experiment's output and the caption of its figure."""

from dataclasses import dataclass

import numpy as np
import pytest
from matplotlib.figure import Figure

from asgrad import papers
from asgrad._base.catalog import catalogue
from asgrad.experiments.papers.description import add_caption, describe_setting, find_title
from asgrad.experiments.papers.harness.curve_figure import plot_seeds


@dataclass(frozen=True)
class Mine(papers.AsgradFigure):
    """Three workers on {my} problem."""

    reference = "My draft"


def draw(n_seeds):
    figure = Figure(layout="constrained")
    plot_seeds(figure.subplots(), [0, 1], np.ones((n_seeds, 2)), label="pure")
    return figure


@pytest.mark.parametrize("name", catalogue(papers))
def test_every_experiment_is_described(name):
    experiment = catalogue(papers)[name]()
    setting = describe_setting(experiment, "iris")
    assert find_title(experiment) != experiment.reference
    assert setting.endswith(".")
    assert ". " not in setting
    assert ("iris" in setting) == bool(experiment.data)
    assert experiment._panels


def test_setting_follows_the_run():
    assert describe_setting(papers.MishchenkoLeastSquares(n_workers=7), "").startswith("7 workers")


def test_subclass_inherits_no_description():
    @dataclass(frozen=True)
    class Undocumented(Mine):
        pass

    assert find_title(Mine()) == "My draft"
    assert describe_setting(Mine(), "iris") == "Three workers on {my} problem."
    assert describe_setting(Undocumented(), "iris") == ""
    assert not add_caption(draw(1), Mine()).texts
    figure = draw(3)
    figure.suptitle("My title")
    assert [text.get_text() for text in add_caption(figure, Mine()).texts] == ["My title"]


@pytest.mark.parametrize(("seeds", "band"), [(9, "the range"), (10, "the interquartile range")])
def test_caption_explains_panels_and_bands(seeds, band):
    figure = add_caption(draw(seeds), papers.AsgradFigure())
    caption = figure.texts[0].get_text().replace("\n", " ")
    assert "Each column has one distribution of job times" in caption
    assert f"{band} of {seeds} seeds" in caption
    assert figure.axes[0].get_legend_handles_labels()[1] == ["pure"]
