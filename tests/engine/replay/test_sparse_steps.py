"""Sparse steps against the dense loop, and "lazy-l2" against NumPy."""

import warnings
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay import prepare
from asgrad.engine.replay.replay import _make_task, replayed_models
from asgrad.engine.replay.sparse_task import SparseTask
from asgrad.kernels.random import Purpose, stream_key
from asgrad.problems import LeastSquares, Logistic, Softmax
from support.wide_data import make_wide

pytestmark = pytest.mark.slow
KINDS = [Logistic, Softmax, LeastSquares]
METHODS = [
    "pure", "pure:wait=2", "sync", "m-sync", "random", "shuffled", "ringmaster:max_delay=2",
    "rennala:batch=4", "buffered:size=5", "ssp", "rescaled", "minibatch:batch=2",
]  # fmt: skip
RULES = ["", "", "+koloskova:stale=drop", "+mishchenko", "+polynomial", "+fleet", "+tail"]
SCHEDULES = ["", "+warm-up:length=9", "+cosine:length=30"]
DENSE = [
    "ace", "pure+heavy-ball", "pure+top-k:k=2", "pure+sgd:weight_decay=0.1", "local-sgd",
    "pure+accumulation", "d-psgd",
]  # fmt: skip
LAZY = {"regularizer": "lazy-l2", "regularization": 0.25}
simulate = partial(ag.simulate, times="exponential", n_workers=3, steps=40)


def assert_same_bytes(result, expected):
    assert result.status == expected.status
    for name in ("models", "loss", "gradient_norm", "accuracy", "test_loss"):
        assert getattr(result, name).tobytes() == getattr(expected, name).tobytes(), name


def replay_both(trace, problem, stepsizes, evaluations=3, dtype=None):
    prepared = prepare(trace, problem, evaluations, dtype)
    dense = replace(prepared, _is_dense=True)
    assert isinstance(_make_task(prepared, trace.recipe, None), SparseTask)
    assert not isinstance(_make_task(dense, trace.recipe, None), SparseTask)
    return [ag.replay(trace, problem, stepsizes, prepared=p, threads=1) for p in (prepared, dense)]


@pytest.mark.parametrize("seed", range(60))
def test_sparse_steps_have_the_bytes_of_dense_ones(seed):
    rng = np.random.default_rng(seed)

    def pick(values):
        return values[rng.integers(len(values))]

    problem = make_wide(
        pick(KINDS), seed=seed, batch=pick([1, 1, 1, 3, 70, None]), reshuffle=pick([0, 1, 4]),
        x0=pick(["zeros", "normal"]), test=pick([None, 0.1]),
    )  # fmt: skip
    trace = simulate(pick(METHODS) + pick(RULES) + pick(SCHEDULES), seed=seed)
    stepsizes = 10 ** rng.uniform(-2, pick([0, 4, 38]), pick([1, 2, 5, 8, 11, 17]))
    options = pick([0, 3, 12]), pick(["float32", "float64"])
    assert_same_bytes(*replay_both(trace, problem, stepsizes, *options))


@pytest.mark.parametrize("evaluations", [0, 40])
@pytest.mark.parametrize("recipe", ["pure", "sync+fleet"])
def test_diverged_lanes_have_the_same_bytes(recipe, evaluations):
    with np.errstate(over="ignore"):  # the last stepsize is infinite in float32
        result, expected = replay_both(
            simulate(recipe), make_wide(LeastSquares), [1e30, 0.01, 1e39], evaluations, "float32"
        )
    assert result.status == ["diverged", "finished", "diverged"]
    assert_same_bytes(result, expected)


def test_duplicate_entries_are_summed_before_a_step():
    problem = make_wide(x0="normal")
    problem.features.indices[:] %= 2
    assert_same_bytes(*replay_both(simulate("pure"), problem, [0.1, 0.3]))


@pytest.mark.parametrize("recipe", DENSE)
def test_other_recipes_stay_dense_and_reject_lazy_l2(recipe, error_line):
    trace = simulate(recipe)
    assert not isinstance(_make_task(prepare(trace, make_wide()), trace.recipe, None), SparseTask)
    assert "regularizer='l2'" in error_line(lambda: ag.replay(trace, make_wide(**LAZY), 0.1))


def test_negative_zeros_and_views_stay_dense(error_line):
    trace = simulate("pure")
    make_task = partial(_make_task, prepare(trace, make_wide()), trace.recipe)
    assert not isinstance(make_task(-np.zeros(4096)), SparseTask)
    assert not isinstance(make_task(None, views=True), SparseTask)
    assert "views=True" in error_line(lambda: ag.replay(trace, make_wide(**LAZY), 1, views=True))


def shrink_in_numpy(trace, unregularized, stepsize):
    """Return the last model of "lazy-l2" with the factor 1/(1 + τ), halving γ every 25 steps."""
    models, jobs, used = [unregularized.x0], trace.jobs, trace.contributions
    key = stream_key(trace.header.seed, Purpose.GRADIENT)
    for step in range(trace.n_steps):
        d, is_used = 0, used.first_step == step
        for job, weight in zip(used.job[is_used], used.weight[is_used], strict=True):
            read, worker, draw = jobs.read_step[job], int(jobs.worker[job]), int(jobs.draw[job])
            g = unregularized.gradient(models[read], worker, draw, key=key)
            d += weight / (1 + step - read) * (g + LAZY["regularization"] * models[-1])
        models.append(models[-1] - stepsize * 0.5 ** (step // 25) * d)
    return models[-1]


@pytest.mark.parametrize("method", ["pure", "sync", "buffered:size=4"])
@pytest.mark.parametrize(("kind", "batch"), [(Logistic, 1), (Softmax, 3), (Logistic, None)])
def test_lazy_l2_shrinks_the_current_model(method, kind, batch):
    make = partial(make_wide, kind, 50, batch=batch, x0="normal")
    trace = simulate(f"{method}+polynomial:power=1+step-decay:length=25,factor=0.5")
    problem, stepsizes = make(**LAZY), [0.1, 3.9, 4.0, 4.4]  # 1 − γλ is also tiny, 0 and negative
    expected = np.transpose([shrink_in_numpy(trace, make(), stepsize) for stepsize in stepsizes])
    for dtype, tolerance in {"float32": 1e-3, "float64": 1e-10}.items():
        result = ag.replay(trace, problem, [*stepsizes, 1e30], dtype=dtype, threads=1)
        assert result.status[-1] == "diverged"
        assert result.models[:, :-1] == pytest.approx(expected, rel=tolerance, abs=tolerance)
    assert result.loss[-1, 0] == pytest.approx(make(regularization=0.25).loss(expected[:, 0]))
    (alone,) = replayed_models(trace, problem, 3.9, [trace.n_steps])
    assert np.array_equal(alone, result.models[:, 1])


def test_lazy_l2_without_delays_is_l2():
    problems = make_wide(**LAZY), make_wide(regularization=0.25)
    lazy, exact = (ag.replay(simulate("sync"), problem, 0.5).loss for problem in problems)
    assert lazy == pytest.approx(exact, rel=1e-12)


def test_trace_without_steps_keeps_the_model():
    problem = make_wide(x0="ones", **LAZY)
    trace = ag.simulate("sync", "fixed", n_workers=3, until_time=0.5)
    assert (ag.replay(trace, problem, 0.1).models == 1).all()


@pytest.mark.parametrize(
    ("recipe", "options", "n_warnings"),
    [
        ("pure", {}, 1),
        ("ace", {}, 0),
        ("pure", LAZY, 0),
        ("pure", {"regularization": 0}, 0),
        ("pure", {"regularizer": "nonconvex"}, 0),
        ("pure", {"batch": 70}, 0),
        ("pure", {"n_columns": 5000}, 0),
    ],
)
def test_dense_steps_warn_only_if_lazy_l2_is_far_faster(recipe, options, n_warnings):
    problem = make_wide(**{"n_columns": 10_000, "regularization": 0.1} | options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        ag.replay(simulate(recipe), problem, [0.1, 0.2], seeds=[0, 1], evaluations=1)
    assert ["lazy-l2" in str(item.message) for item in caught] == [True] * n_warnings
