"""Problems that are given as plain functions."""

import copy

import numpy as np
import pytest

import asgrad as ag

CENTERS = np.array([[0.0, 2.0], [2.0, 4.0]])


def loss(x):
    return np.mean(np.sum((x - CENTERS) ** 2, axis=1)) / 2


def make_problem(**options):
    defaults = {"gradient": lambda x, worker: x - CENTERS[worker], "loss": loss, "dim": 2}
    return ag.Problem(**{**defaults, "n_workers": 2, **options})


def test_replay_and_train_match_the_formula():
    problem = make_problem(full_gradient=lambda x: x - [1, 3], accuracy=lambda x: 0.5)
    expected = (1 - 0.9**10) * np.array([1.0, 3.0])
    result = ag.replay(ag.simulate("sync", "linear", n_workers=2, steps=10), problem, 0.1)
    np.testing.assert_allclose(result.models[:, 0], expected)
    np.testing.assert_allclose(result.gradient_norm[-1], 0.9**10 * 10**0.5)
    assert (result.accuracy == 0.5).all()
    np.testing.assert_allclose(ag.train(copy.copy(problem), "sync", 0.1, steps=10).model, expected)


def test_local_gradient_gives_the_full_gradient_and_the_constants():
    problem = make_problem(local_gradient=lambda x, worker: x - CENTERS[worker])
    assert problem.full_gradient(np.zeros(2)).tolist() == [-1, -3]
    constants = ag.theory.estimate_constants(problem)
    found = constants.smoothness, constants.heterogeneity, constants.gap
    assert found == pytest.approx((1, 2, 5))
    with pytest.raises(ag.AsgradError, match=r"local_gradient.*x, worker"):
        make_problem(local_gradient=lambda x: x)
    with pytest.raises(ag.AsgradError, match=r"local_gradient must return.*got None"):
        make_problem(local_gradient=lambda x, worker: None).full_gradient(np.zeros(2))


@pytest.mark.slow
def test_diagnosis_advises_nothing_until_it_can_test_heterogeneity():
    trace = ag.simulate("pure", "fixed:1,8", n_workers=2, steps=400)
    blind = ag.theory.diagnose(trace, make_problem(full_gradient=lambda x: x - [1, 3]), 0.02)
    assert not blind.suggestion
    assert "local_gradient" in str(blind)
    problem = make_problem(local_gradient=lambda x, worker: x - CENTERS[worker])
    assert ag.theory.diagnose(trace, problem, 0.02).cause == "heterogeneity"


def test_compare_selects_by_loss_without_a_full_gradient():
    options = {"steps": 5, "stepsizes": [0.1, 1.0], "seeds": 1, "protocol": "grid"}
    (line,) = ag.compare(make_problem(), "linear", ["sync"], **options).lines
    assert (line.stepsize, line.loss) == (1.0, pytest.approx(1.0))


@pytest.mark.parametrize(
    ("gradient", "expected"),
    [
        (lambda x: x, [0, 0]),
        (lambda x, rng, worker: [worker, rng], [1, "rng"]),
        (lambda x, *, draw, scale=2: [draw, scale], [7, 2]),
        (lambda x, i, k, generator: [i, k, generator], [1, 7, "rng"]),
    ],
)
def test_gradient_receives_the_arguments_that_it_names(gradient, expected):
    assert list(make_problem(gradient=gradient).gradient(np.zeros(2), 1, 7, "rng")) == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"gradient": lambda x, rnd: x}, "worker, draw and rng under these names, got (x, rnd)"),
        ({"loss": lambda x, worker: 0}, "loss must take one argument"),
        ({"loss": None}, "loss is required"),
        ({"n_workers": None}, "n_workers is required"),
        ({"dim": None}, "x0 or dim is required"),
        ({"x0": [[1.0, 2.0]]}, "x0 must be a 1-D array of finite numbers"),
        ({"x0": [1.0]}, "dim must be the size of x0, 1, got 2"),
        ({"smoothness": np.nan}, "smoothness must be"),
        ({"grad": loss}, "Did you mean 'gradient'"),
    ],
)
def test_invalid_arguments_are_rejected(options, message, error_line):
    assert message in error_line(lambda: make_problem(**options))


def test_subclass_without_a_constructor_still_rejects_arguments():
    cls = type("Own", (ag.Problem,), {"gradient": loss, "loss": loss})
    with pytest.raises(TypeError, match="takes no arguments"):
        cls(dim=2)
