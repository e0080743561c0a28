"""What a first comparison shows, and what resuming it keeps."""

from functools import partial

import pytest

import asgrad as ag
from asgrad.experiments.comparison.findings.setup_record import PROBLEM, SETUP, read_record

SMALL = {"stepsizes": [0.1], "seeds": 1, "until_time": 10, "threads": 1}


def test_setup_omits_internal_flags_also_of_stored_runs():
    problem = ag.problems.Logistic("breast-cancer", n_workers=2, batch=4)
    result = ag.compare(problem, "linear", "pure", **SMALL)
    assert "corrected" not in str(result.origin[SETUP]["subjects"])
    (subject,) = (each for each in result.origin[SETUP]["subjects"] if each["kind"] == PROBLEM)
    settings = subject["components"][0]["settings"]
    names = set(settings)
    settings["corrected sampling"] = {"value": "True", "source": "", "title": ""}
    assert set(read_record(result.origin).select(PROBLEM)[0].components[0].settings) == names


@pytest.mark.usefixtures("no_figures")
@pytest.mark.parametrize("metric", ["gradient_norm", "loss"])
@pytest.mark.parametrize("run", [ag.compare, partial(ag.sweep, vary={"seed": [0, 1]})])
def test_metric_alone_keeps_only_its_own_stored_target(run, metric, tmp_path):
    arguments = ag.problems.Tridiagonal(4, n_workers=2), "linear", "pure"
    options = SMALL | {"out": tmp_path / "run", "resume": "auto"}
    for goal in {"target": 0.4}, {}, {"metric": "sustained_time_to_target", "target": 0.4}:
        run(*arguments, **goal, **options)
    result = run(*arguments, metric=metric, **options)
    comparison = result if isinstance(result, ag.Comparison) else result.points[0].comparison
    is_kept = metric == "gradient_norm"  # the default metric, to which 0.4 referred
    assert comparison.rule.metric_name == metric
    assert comparison.rule.by_time == is_kept
    assert (comparison.scenarios[0].targets == [0.4]) == is_kept


@pytest.mark.usefixtures("no_figures")
def test_sweep_keeps_its_target_for_a_time_without_a_warning(tmp_path):
    arguments = ag.problems.Tridiagonal(4, n_workers=2), "linear", "pure"
    options = SMALL | {"out": tmp_path / "run", "resume": "auto", "vary": {"seed": [0]}}
    ag.sweep(*arguments, target=0.4, **options)
    assert ag.sweep(*arguments, metric="sustained_time_to_target", **options).target == 0.4
