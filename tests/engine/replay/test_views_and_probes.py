"""View measurements and probes of a replay."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.engine.replay.replay import replayed_models

pytestmark = pytest.mark.slow

PROBLEM = ag.problems.Quadratic(np.linspace(0.1, 1.0, 7), n_workers=4, heterogeneity=1.0, noise=0.1)


def make_trace(recipe, steps: int = 60) -> ag.Trace:
    """A trace on four workers with random times."""
    return ag.simulate(recipe, ag.times.Normal(), n_workers=4, steps=steps, seed=2)


@pytest.mark.parametrize(
    "recipe",
    [
        *("pure", "buffered:size=3", "ringleader", "rennala:batch=3"),
        "ringleader+private-momentum+delay-compensation",  # an encoder with state, and no x̃
    ],
)
def test_views_match_model_distances(recipe):
    """‖x_s − x_read‖/γ for the gradients that step s uses for the first or last time."""
    trace, stepsize = make_trace(recipe), 0.3
    models = [x.copy() for x in replayed_models(trace, PROBLEM, stepsize, range(trace.n_steps + 1))]
    views = ag.replay(trace, PROBLEM, [0.1, stepsize], evaluations=0, views=True).views
    for step in range(trace.n_steps):
        read = trace.jobs.read_step[(trace.first_steps == step) | (trace.last_steps == step)]
        distances = [np.linalg.norm(models[step] - models[r]) / stepsize for r in read]
        np.testing.assert_allclose(views.largest[step, 1], max(distances), rtol=1e-12, atol=1e-14)
        mean = np.sqrt(np.mean(np.square(distances)))
        np.testing.assert_allclose(views.root_mean_square[step, 1], mean, rtol=1e-12, atol=1e-14)
        length = np.linalg.norm(models[step + 1] - models[step]) / stepsize
        np.testing.assert_allclose(views.direction[step, 1], length, rtol=1e-11)
    assert views.largest.shape == (60, 2)
    assert (views.largest > 0).any() == (recipe != "rennala:batch=3")  # whose delays are all 0


class Halved(ag.optimizers.Optimizer):
    """A user-defined optimizer, x − γ d/2, that declares its total gain."""

    total_gain = 0.5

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
def test_views_are_lane_independent_and_keep_models_unchanged(recipe, dtype):
    """Dimensions below the SIMD width, with a remainder, and above one chunk."""
    trace = make_trace(recipe, 20)
    for dim, n_lanes in ((3, 2), (7, 3), (1031, 8), (530, 12)):
        problem = ag.problems.Quadratic(np.linspace(0.1, 1.0, dim), n_workers=4, noise=0.1)
        stepsizes, options = np.geomspace(0.01, 0.1, n_lanes), {"dtype": dtype, "threads": 1}
        together = ag.replay(trace, problem, stepsizes, views=True, **options)
        unmeasured = ag.replay(trace, problem, stepsizes, **options)
        assert np.array_equal(together.models, unmeasured.models)
        for lane in (0, n_lanes - 1):
            alone = ag.replay(trace, problem, stepsizes[lane], views=True, **options)
            for name, actual in vars(together.views).items():
                expected = getattr(alone.views, name)[:, 0]
                np.testing.assert_allclose(actual[:, lane], expected, rtol=1e-12, err_msg=name)


def test_virtual_iterate_with_user_optimizer():
    """Half a step of γ equals a step of γ/2, so x̃ equals the model."""
    trace = make_trace("buffered:size=3")
    custom = ag.replay(trace, PROBLEM, 0.2, recipe=Halved(), views=True).views
    plain = ag.replay(trace, PROBLEM, 0.1, views=True).views
    np.testing.assert_allclose(2 * custom.largest, plain.largest, rtol=1e-12, atol=1e-13)
    np.testing.assert_allclose(custom.direction, plain.direction, rtol=1e-12)
    assert custom.model.max() < 1e-13 < custom.largest.max()


def test_views_end_where_a_lane_diverges():
    """Squares of float32 values are summed in float64; 40 lanes form two batches."""
    trace, stepsizes = make_trace("pure"), np.append(np.geomspace(0.01, 0.5, 39), 90.0)
    together = ag.replay(trace, PROBLEM, stepsizes, views=True, dtype="float32")
    for lane in (0, 7, 38):
        alone = ag.replay(trace, PROBLEM, stepsizes[lane], views=True, dtype="float32", threads=1)
        np.testing.assert_allclose(
            together.views.largest[:, lane], alone.views.largest[:, 0], rtol=1e-12
        )
    assert together.status[-1] == "diverged"
    alone = ag.replay(trace, PROBLEM, 90.0, views=True, dtype="float32")
    ends = [np.argmax(np.isnan(run.views.largest[:, -1])) for run in (together, alone)]
    assert 0 < ends[0] == ends[1]
    assert np.isfinite(together.views.largest[:, :-1]).all()
    assert ag.replay(trace, PROBLEM, 0.1).views is None


def test_probe_receives_every_evaluation():
    """Steps arrive in order per lane, and diverged lanes are omitted."""
    trace, stepsizes = make_trace("random"), [0.1, 90.0, 0.2]
    seen: dict[int, list[int]] = {0: [], 1: [], 2: []}

    def probe(step, lanes, models, gradients):
        for column, lane in enumerate(lanes):
            seen[int(lane)].append(step)
            full_gradient = PROBLEM.full_gradient(models[:, column])
            np.testing.assert_allclose(gradients[:, column], full_gradient, rtol=1e-12, atol=1e-13)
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


def test_padding_lanes_are_hidden():
    """Seven stepsizes of a linear model are padded to eight."""
    problem = ag.problems.Logistic("breast-cancer", n_workers=2)
    assert problem.n_padding_lanes(7) == 1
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


def test_padding_lanes_are_not_evaluated(monkeypatch):
    """Five lanes are padded to eight; their 12 · 5 models form two batches of 30, padded to 32."""
    problem, widths = ag.problems.Logistic("breast-cancer", n_workers=2), []
    kernels = problem.kernels()

    def evaluate(values, indices, layout, x, *rest):
        widths.append(x.shape[1])
        kernels.evaluation(values, indices, layout, x, *rest)

    monkeypatch.setattr(type(problem), "kernels", lambda _: kernels._replace(evaluation=evaluate))
    trace = ag.simulate("pure", "linear", n_workers=2, steps=11)
    ag.replay(trace, problem, [0.01, 0.02], threads=1)  # validates the replaced kernel
    widths.clear()
    ag.replay(trace, problem, [0.01, 0.02, 0.03, 0.04, 0.05], threads=1)
    assert widths == [32, 32]


def test_probe_must_be_callable(error_line):
    trace = make_trace("pure", 3)
    assert "replay: probe must be a function, got 3" in error_line(
        lambda: ag.replay(trace, PROBLEM, 0.1, probe=3)
    )


@pytest.mark.parametrize("kind", ["quadratic", "sparse"])
def test_large_models_replay_lane_by_lane(kind, monkeypatch):
    if kind == "quadratic":
        problem = ag.problems.Tridiagonal(1 << 16, n_workers=2, noise=0.1)
    else:
        rows = sparse.eye(8, 4096, format="csr")
        # L2 makes the steps dense. Sparse steps are faster with all lanes together.
        labels = np.resize([1, -1], 8)
        problem = ag.problems.Logistic(rows, labels, n_workers=2, batch=2, regularization=0.1)
    trace, widths = ag.simulate("pure", "linear", n_workers=2, steps=6), []

    def probe(step, lanes, models, gradients):
        widths.append(lanes.size)

    options = {"threads": 1, "evaluations": 1, "probe": probe}
    single = ag.replay(trace, problem, [0.1, 0.2, 0.3], **options)
    monkeypatch.setattr(type(problem), "benefits_from_batching", True)
    together = ag.replay(trace, problem, [0.1, 0.2, 0.3], **options)
    assert widths == [1] * 6 + [3] * 2
    assert np.array_equal(single.models, together.models)
    assert np.array_equal(single.loss, together.loss)
