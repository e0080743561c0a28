"""What a replay measures on the way, against models that are computed one by one."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.engine.replay.replay import replayed_models

PROBLEM = ag.problems.Quadratic(np.linspace(0.1, 1.0, 7), n_workers=4, heterogeneity=1.0, noise=0.1)


def trace_of(recipe, steps: int = 60) -> ag.Trace:
    """A trace on four workers with random times."""
    return ag.simulate(recipe, ag.times.Normal(), n_workers=4, steps=steps, seed=2)


@pytest.mark.parametrize(
    "recipe",
    [
        *("pure", "buffered:size=3", "ringleader", "rennala:batch=3"),
        "ringleader+private-momentum+delay-compensation",  # remembers, and has no x̃
    ],
)
def test_views_are_as_far_as_the_models_that_jobs_read(recipe):
    """‖x_s − x_read‖/γ from all models of the run, for the gradients that step s is the first or
    the last to use."""
    trace, stepsize = trace_of(recipe), 0.3
    models = [x.copy() for x in replayed_models(trace, PROBLEM, stepsize, range(trace.n_steps + 1))]
    views = ag.replay(trace, PROBLEM, [0.1, stepsize], evaluations=0, views=True).views
    for step in range(trace.n_steps):
        read = trace.jobs.read_step[(trace.first_steps == step) | (trace.last_steps == step)]
        apart = [np.linalg.norm(models[step] - models[r]) / stepsize for r in read]
        np.testing.assert_allclose(views.largest[step, 1], max(apart), rtol=1e-12, atol=1e-14)
        mean = np.sqrt(np.mean(np.square(apart)))
        np.testing.assert_allclose(views.root_mean_square[step, 1], mean, rtol=1e-12, atol=1e-14)
        length = np.linalg.norm(models[step + 1] - models[step]) / stepsize
        np.testing.assert_allclose(views.direction[step, 1], length, rtol=1e-11)
    assert views.largest.shape == (60, 2)
    assert (views.largest > 0).any() == (recipe != "rennala:batch=3")  # whose delays are all 0


class Halved(ag.optimizers.Optimizer):
    """A user's own, of which asgrad knows only how far it goes: x − γ d/2."""

    reach = 0.5

    @staticmethod
    def kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new):
        for i in range(x.shape[0]):
            for lane in range(x.shape[1]):
                x_new[i, lane] = x[i, lane] - 0.5 * stepsizes[lane] * direction[i, lane]

    def parameters(self):
        return np.zeros(1)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize(
    "recipe",
    [
        *("pure", "ace", "pure+adam", "pure+heavy-ball", "buffered:size=5+nesterov"),
        *("ace+nesterov+cosine:50", "pure+private-momentum", "ringleader+sign+mishchenko"),
        "sync+faults:n=1,substitute=true",
    ],
)
def test_any_number_of_lanes_is_measured_as_one_is_and_goes_to_the_same_bits(recipe, dtype):
    """Of models shorter than an eight, with a rest, and longer than is gone through at once."""
    trace = trace_of(recipe, 20)
    for dim, n_lanes in ((3, 2), (7, 3), (1031, 8), (530, 12)):
        problem = ag.problems.Quadratic(np.linspace(0.1, 1.0, dim), n_workers=4, noise=0.1)
        stepsizes, options = np.geomspace(0.01, 0.1, n_lanes), {"dtype": dtype, "threads": 1}
        together = ag.replay(trace, problem, stepsizes, views=True, **options)
        unseen = ag.replay(trace, problem, stepsizes, **options)
        assert np.array_equal(together.models, unseen.models)
        for lane in (0, n_lanes - 1):
            alone = ag.replay(trace, problem, stepsizes[lane], views=True, **options)
            for name, found in vars(together.views).items():
                expected = getattr(alone.views, name)[:, 0]
                np.testing.assert_allclose(found[:, lane], expected, rtol=1e-12, err_msg=name)


def test_the_path_is_followed_beside_an_optimizer_of_ones_own():
    """Half a step of γ is a step of γ/2, and x̃ the model itself."""
    trace = trace_of("buffered:size=3")
    own = ag.replay(trace, PROBLEM, 0.2, recipe=Halved(), views=True).views
    plain = ag.replay(trace, PROBLEM, 0.1, views=True).views
    np.testing.assert_allclose(2 * own.largest, plain.largest, rtol=1e-12, atol=1e-13)
    np.testing.assert_allclose(own.direction, plain.direction, rtol=1e-12)
    assert own.model.max() < 1e-13 < own.largest.max()


def test_views_of_many_lanes_are_those_of_each_alone_and_end_where_it_diverges():
    """In float32 too, whose squares are added up in float64; 40 lanes make two blocks."""
    trace, stepsizes = trace_of("pure"), np.append(np.geomspace(0.01, 0.5, 39), 90.0)
    together = ag.replay(trace, PROBLEM, stepsizes, views=True, dtype="float32")
    for lane in (0, 7, 38):
        alone = ag.replay(trace, PROBLEM, stepsizes[lane], views=True, dtype="float32", threads=1)
        np.testing.assert_allclose(
            together.views.largest[:, lane], alone.views.largest[:, 0], rtol=1e-12
        )
    assert together.status[-1] == "diverged"
    alone = ag.replay(trace, PROBLEM, 90.0, views=True, dtype="float32")
    ends = [np.argmax(np.isnan(each.views.largest[:, -1])) for each in (together, alone)]
    assert 0 < ends[0] == ends[1]
    assert np.isfinite(together.views.largest[:, :-1]).all()
    assert ag.replay(trace, PROBLEM, 0.1).views is None


def test_a_probe_sees_every_evaluated_model_and_its_gradient():
    """In the order of steps within a lane, without those that have diverged."""
    trace, stepsizes = trace_of("random"), [0.1, 90.0, 0.2]
    seen: dict[int, list[int]] = {0: [], 1: [], 2: []}

    def probe(step, lanes, models, gradients):
        for column, lane in enumerate(lanes):
            seen[int(lane)].append(step)
            wanted = PROBLEM.full_gradient(models[:, column])
            np.testing.assert_allclose(gradients[:, column], wanted, rtol=1e-12, atol=1e-13)
            if step == trace.n_steps:
                last[int(lane)] = models[:, column].copy()

    last: dict[int, np.ndarray] = {}
    result = ag.replay(trace, PROBLEM, stepsizes, evaluations=20, probe=probe, threads=2)
    assert seen[0] == seen[2] == result.steps.tolist()
    finite = np.isfinite(result.gradient_norm[:, 1])
    assert seen[1] == result.steps[finite].tolist()
    assert not finite.all()
    for lane in (0, 2):
        np.testing.assert_array_equal(last[lane], result.models[:, lane])


def test_lanes_that_are_only_computed_beside_others_are_not_seen():
    """Of seven stepsizes of a linear model, which are computed as eight."""
    problem = ag.problems.Logistic("breast-cancer", n_workers=2)
    assert problem.lanes_beside(7) == 1
    trace = ag.simulate("pure", "linear", n_workers=2, steps=4)
    seen = []
    stepsizes = [0.01 * k for k in range(1, 8)]
    result = ag.replay(
        trace, problem, stepsizes, evaluations=2, threads=1, views=True,
        probe=lambda step, lanes, models, gradients: seen.append((step, lanes.tolist())),
    )  # fmt: skip
    assert seen == [(step, list(range(7))) for step in (0, 2, 4)]
    assert result.models.shape == (30, 7)
    assert result.views.largest.shape == (4, 7)
    alone = ag.replay(trace, problem, stepsizes[-1], evaluations=2)
    np.testing.assert_array_equal(result.models[:, 6], alone.models[:, 0])


def test_lanes_that_are_only_computed_beside_others_are_not_evaluated(monkeypatch):
    """Five stepsizes are computed as eight. Their 12 · 5 models are twice 30, filled up to 32."""
    problem, widths = ag.problems.Logistic("breast-cancer", n_workers=2), []
    kernels = problem.kernels()

    def evaluate(values, indices, layout, x, *rest):
        widths.append(x.shape[1])
        kernels.evaluation(values, indices, layout, x, *rest)

    monkeypatch.setattr(type(problem), "kernels", lambda _: kernels._replace(evaluation=evaluate))
    trace = ag.simulate("pure", "linear", n_workers=2, steps=11)
    ag.replay(trace, problem, [0.01, 0.02, 0.03, 0.04, 0.05], threads=1)
    assert widths == [32, 32]


def test_a_probe_is_a_function(refused):
    trace = trace_of("pure", 3)
    assert "replay: probe must be a function, got 3" in refused(
        lambda: ag.replay(trace, PROBLEM, 0.1, probe=3)
    )


@pytest.mark.parametrize("kind", ["quadratic", "sparse"])
def test_lanes_of_a_large_model_that_share_nothing_go_one_by_one_to_the_same_bits(
    kind, monkeypatch
):
    if kind == "quadratic":
        problem = ag.problems.Tridiagonal(1 << 16, n_workers=2, noise=0.1)
    else:
        rows = sparse.eye(8, 1 << 16, format="csr")
        problem = ag.problems.Logistic(rows, np.resize([1, -1], 8), n_workers=2, batch=2)
    trace, widths = ag.simulate("pure", "linear", n_workers=2, steps=6), []

    def probe(step, lanes, models, gradients):
        widths.append(lanes.size)

    options = {"threads": 1, "evaluations": 1, "probe": probe}
    single = ag.replay(trace, problem, [0.1, 0.2, 0.3], **options)
    monkeypatch.setattr(type(problem), "gains_by_lanes", True)
    together = ag.replay(trace, problem, [0.1, 0.2, 0.3], **options)
    assert widths == [1] * 6 + [3] * 2
    assert np.array_equal(single.models, together.models)
    assert np.array_equal(single.loss, together.loss)
