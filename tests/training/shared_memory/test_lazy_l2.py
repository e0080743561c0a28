"""The regularizer "lazy-l2" on real threads."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from cli.helpers import asgrad, get_error
from support.sparse_rows import draw_linear_model

pytestmark = pytest.mark.slow

SCHEMES = ["hogwild", "downpour"]


def make_problem(seed, strength, **options):
    options = {"regularizer": "lazy-l2", "regularization": strength} | options
    return draw_linear_model(np.random.default_rng(seed), **options)


def train(problem, stepsize, scheme="hogwild", recipe="pure", **options):
    workers = ag.SharedMemory(scheme=scheme, record=False, balanced="steps" in options)
    return ag.train(problem, recipe, stepsize, workers=workers, **options)


@pytest.mark.parametrize("dtype", ["float64", pytest.param("float32", marks=pytest.mark.long)])
@pytest.mark.parametrize("batch", [1, 70, None])
def test_one_thread_is_sgd_with_l2(dtype, batch):
    for seed, strength in enumerate([1e-4, 0.1, 2.0, 8.0, 10.0] * 3):  # γλ is up to 1.25
        problem, key = make_problem(seed, strength, batch=batch), stream_key(0, Purpose.GRADIENT)
        x = problem.x0
        for draw in range(100):
            x = x - 0.125 * problem.gradient(x, 0, draw, key=key)
        model = train(problem, 0.125, steps=100, dtype=dtype).model
        np.testing.assert_allclose(model, x, rtol=0, atol=100 * np.finfo(dtype).eps)


@pytest.mark.parametrize("batch", [1, 3])
def test_schedule_scales_the_regularizer(batch):
    problems = (make_problem(0, 0.1, batch=batch, regularizer=name) for name in ("lazy-l2", "l2"))
    lazy, dense = (train(p, 0.2, recipe="pure+cosine:length=90", steps=80) for p in problems)
    np.testing.assert_allclose(lazy.model, dense.model, atol=1e-13)


@pytest.mark.parametrize("batch", [1, 3])
def test_every_step_of_every_thread_shrinks_the_model_once(batch):
    """The last column is empty, so its weight is (1 − γλ)^t, also in the evaluated models."""
    problem = ag.problems.Logistic(
        np.eye(12, 13), np.arange(12) % 2, n_workers=3, batch=batch, x0="ones",
        regularizer="lazy-l2", regularization=1e-3,
    )  # fmt: skip
    seen = {}
    train(
        problem, 0.5, steps=600_000, evaluate_every=1e-3,
        on_evaluation=lambda step, model: seen.update({step: model[-1]}),
    )  # fmt: skip
    assert max(seen) == 600_000
    np.testing.assert_allclose(list(seen.values()), 0.9995 ** np.array(list(seen)), rtol=1e-9)


@pytest.mark.parametrize("scheme", ["hogwild", "downpour", "downpour:every=100000"])
@pytest.mark.parametrize("batch", [1, 2])
def test_resumed_threads_reach_the_regularized_optimum(tmp_path, scheme, batch):
    """All samples have the same gradient, so the optimum a/(‖a‖² + λ) is a fixed point."""
    a = np.array([0.6, 0.0, -0.8])
    problem = ag.problems.LeastSquares(
        np.array([a, -a] * 3), [1.0, -1.0] * 3, n_workers=2, batch=batch, x0="ones",
        regularizer="lazy-l2", regularization=1.0,
    )  # fmt: skip
    for steps in (10, 100_000):
        saved = ag.Checkpoints(tmp_path)
        run = train(problem, 0.01, scheme, steps=steps, checkpoints=saved, resume=steps > 10)
    assert run.trace.n_steps == 100_000
    # A race in the last steps of Hogwild! can disturb the model by a few γ.
    np.testing.assert_allclose(run.model, a / 2, atol=0.1 if scheme == "hogwild" else 1e-6)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_one_thread_resumes_with_the_same_bits(tmp_path, scheme):
    problem, saved = make_problem(1, 0.01, batch=1), ag.Checkpoints(tmp_path)
    first = train(problem, 0.1, scheme, steps=77, checkpoints=saved)
    np.testing.assert_array_equal(saved.model, first.model)
    options = {"steps": 200, "checkpoints": saved, "resume": True}
    with pytest.raises(ag.AsgradError, match="lazy-l2"):
        train(make_problem(1, 0.01, batch=1, regularizer="l2"), 0.1, scheme, **options)
    resumed = train(problem, 0.1, scheme, **options)
    assert resumed.model.tobytes() == train(problem, 0.1, scheme, steps=200).model.tobytes()


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("batch", [1, 3])
def test_unstable_shrinking_diverges_without_evaluations(scheme, batch):
    for seed in range(12):
        problem = make_problem(seed, 5.0, batch=batch, n_workers=2)
        assert train(problem, 1.0, scheme, steps=20_000, evaluate_every=None).status == "diverged"


@pytest.mark.long
def test_commands(tmp_path):
    command = ["train", "--method", "hogwild", "--workers", "1", "--regularizer", "lazy-l2"]
    assert "--no-record" in get_error(*command, cwd=tmp_path)
    assert "--regularizer l2" in get_error("profile", *command[3:], cwd=tmp_path)
    assert not list(tmp_path.rglob("*.toml"))
    for arguments in (
        [*command, "--no-record", "--steps", "30", "--out", "run"],
        ["train", "--resume", "run", "--steps", "60"],
        [*command, "--no-record", "--steps", "60", "--out", "whole"],
    ):
        result = asgrad(*arguments, cwd=tmp_path)
        assert (result.returncode, result.stderr) == (0, "")
        assert "never stale" in result.stdout
    run, whole = (tmp_path / name / "model.safetensors" for name in ("run", "whole"))
    assert run.read_bytes() == whole.read_bytes()
