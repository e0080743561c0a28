"""The tuning map and the axes of a comparison with clients, validation and a budget in trips."""

import pytest

import asgrad as ag
from asgrad._display.page.sections.convergence import convergence_section
from asgrad.experiments.comparison.findings.tuning_records import Trial
from asgrad.experiments.comparison.views.page import comparison_context
from asgrad.experiments.comparison.views.stepsize_heatmap import grid_section
from asgrad.experiments.comparison.views.trial_labels import label_recipes
from asgrad.report import convergence, summary_figure


@pytest.fixture(scope="module")
def result():
    problem = ag.problems.Logistic("breast-cancer", n_workers=8, batch=32, test=0.2)
    clients = ag.Clients(concurrency=4, epochs=1)
    options = {"metric": "accuracy", "validation": 0.2, "seeds": 1, "evaluations": 6}
    return ag.compare(problem, "linear", ["fedavg"], clients=clients, jobs=24, **options)


@pytest.mark.slow
def test_map_names_client_rates_and_validation(result):
    section = grid_section(result)
    assert section.text[0].startswith("Final validation accuracy")
    assert "test accuracy" not in repr(section)
    rates = {
        ag.methods.recipes.parse_recipe("", t.recipe).work.stepsize for t in result.tuning.trials
    }
    ticks = section.charts[0].views[""].figure["layout"]["yaxis"]["ticktext"]
    shown = {float(tick.split("<br>")[1].removeprefix("local_stepsize=")) for tick in ticks}
    assert len(set(ticks)) == len(ticks)
    assert sorted(shown) == pytest.approx(sorted(rates), rel=0.01)


@pytest.mark.slow
def test_curves_run_over_the_budget_in_trips(result):
    section = convergence_section(comparison_context(result, None))
    assert list(section.switches[0].options)[:2] == ["jobs", "times"]
    figure = next(iter(section.charts[0].views.values())).figure
    assert figure["layout"]["xaxis"]["title"]["text"] == "client trips"
    assert figure["data"][0]["x"] == list(range(0, 25, 4))
    for axes in (convergence(result).axes[0], summary_figure(result).axes[1]):
        assert axes.get_xlabel() == "client trips"
        assert axes.lines[0].get_xdata()[-1] == 24


def test_labels_tell_parameters_of_one_name_apart():
    recipes = ["a:n=2,share=0.123456+b:share=1e+20", "a:n=2,share=0.5+b"]
    labels = label_recipes([Trial("", "<a>+b", recipe, 1.0, 1, 1.0, 1.0) for recipe in recipes])
    assert list(labels.values()) == [
        "&lt;a&gt;+b<br>a.share=0.123<br>b.share=1e+20",
        "&lt;a&gt;+b<br>a.share=0.5<br>b.share=default",
    ]


def test_labels_name_the_parts_that_tuning_added():
    recipes = ["pure", "pure+nesterov:momentum=0.7", "pure+nesterov"]
    labels = label_recipes([Trial("", "pure", recipe, 1.0, 1, 1.0, 1.0) for recipe in recipes])
    assert list(labels.values()) == [
        "Pure ASGD",
        "Pure ASGD<br>+nesterov<br>momentum=0.7",
        "Pure ASGD<br>+nesterov<br>momentum=default",
    ]
