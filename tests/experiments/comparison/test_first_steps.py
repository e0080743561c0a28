"""What a first comparison shows, and what resuming it keeps."""

import pytest

import asgrad as ag
from asgrad.experiments.comparison.findings._setup_record import PROBLEM, SETUP, read_record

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
def test_metric_alone_warns_that_it_drops_the_stored_target(tmp_path):
    arguments = ag.problems.Tridiagonal(4, n_workers=2), "linear", "pure"
    options = SMALL | {"out": tmp_path / "run", "resume": "auto"}
    ag.compare(*arguments, metric="gradient_norm", target=0.4, **options)
    for goal in {}, {"metric": "gradient_norm", "target": 0.4}:
        assert ag.compare(*arguments, **goal, **options).scenarios[0].targets == [0.4]
    with pytest.warns(ag.errors.AsgradWarning, match=r"pass target=\[0\.4\] again"):
        ag.compare(*arguments, metric="gradient_norm", **options)
