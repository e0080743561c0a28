"""Methods under the user's names, and recipes with their own clients."""

import numpy as np
import pytest

import asgrad as ag

pytestmark = pytest.mark.slow

INNER = ag.Clients(steps=3, optimizer="adam", clip=1.0)
METHODS = {"DDP": "sync+adam", "DiLoCo": ("sync", INNER), "Ours (β=0)": ("pure", INNER)}
OPTIONS = {"until_time": 40, "seeds": 2, "metric": "loss", "tune_momentum": False}
RATES = {"DDP": [0.01, 0.1], "DiLoCo": [0.5], "Ours (β=0)": [0.3]}


@pytest.fixture(scope="module")
def problem():
    return ag.problems.Softmax("digits", n_workers=3, batch=8)


def compare(problem, methods=METHODS, **options):
    return ag.compare(problem, "sqrt", methods, **OPTIONS | {"stepsizes": RATES} | options)


def test_results_have_the_names_and_the_values_of_the_recipes(problem, tmp_path):
    named = compare(problem, baseline="DiLoCo", out=tmp_path / "run")
    plain = compare(problem, ["pure"], clients=INNER, stepsizes=[0.3])
    assert np.array_equal(named.runs("", "Ours (β=0)")[1].loss, plain.runs("", "pure")[1].loss)
    for result in named, ag.Comparison.load(tmp_path / "run"):
        assert set(result.to_frame()["method"]) == set(METHODS)
        assert "server rate" in str(result)
        assert "client rate" in str(result)
        assert "DiLoCo" in result.to_latex()
        assert "inner_clip=1" in str(result.setup())
    assert "DiLoCo" in (tmp_path / "run" / "report.html").read_text()


def test_resuming_keeps_the_names_and_notices_another_recipe(problem, tmp_path):
    options = {"out": tmp_path / "run", "resume": "auto"}
    compare(problem, **options)
    extended = compare(problem, ["sync+adam", "pure"], stepsizes={"pure": 0.1}, **options)
    assert {cell.method for cell in extended.cells} == {*METHODS, "pure"}
    with pytest.raises(ag.AsgradError, match=r"'DDP' is sync\+adam, but now 'DDP' is sync;"):
        compare(problem, METHODS | {"DDP": "sync"}, **options)


def test_sweep_has_the_names():
    def make_problem(n_workers):
        return ag.problems.Softmax("digits", n_workers=n_workers, batch=8)

    options = OPTIONS | {"stepsizes": RATES, "vary": {"n_workers": [2, 3]}}
    result = ag.sweep(make_problem, "sqrt", METHODS, **options)
    assert set(result.to_frame()["method"]) == set(METHODS)


@pytest.mark.parametrize(
    ("methods", "text"),
    [
        ({"a": "pure", "b": "pure"}, "recipe of another name"),
        ({"sync": "pure"}, "choose another name"),
        ({"pure": "pure+adam", "b": "pure"}, "choose another name"),
        ({1: "pure"}, "a name in methods"),
        ({"a": "buffered:size=1|2"}, "expands to 2 recipes"),
    ],
)
def test_ambiguous_names_are_errors(problem, methods, text):
    with pytest.raises(ag.AsgradError, match=text):
        compare(problem, methods, stepsizes=[0.1])


def test_own_clients_equal_the_argument(problem):
    clients, options = (
        ag.Clients(concurrency=2, steps=2),
        {"workers": ag.Virtual("sqrt"), "steps": 4},
    )
    own = ag.train(problem, ("sync", clients), 1.0, **options)
    assert np.array_equal(
        own.model, ag.train(problem, "sync", 1.0, clients=clients, **options).model
    )
