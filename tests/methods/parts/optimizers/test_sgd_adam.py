"""SGD, momentum and Adam optimizers, compared with NumPy."""

from __future__ import annotations

import math

import numpy as np
import pytest

from asgrad.optimizers import SGD, Adam, AMSGrad, HeavyBall, Nesterov, Optimizer

DIM, N_STEPS = 13, 6
ALL = [SGD(), HeavyBall(0.9), Nesterov(0.9), Adam(), AMSGrad(), AMSGrad(max_delay=1)]
both_precisions = pytest.mark.parametrize("dtype", [np.float64, np.float32])
every_number_of_lanes = pytest.mark.parametrize("n_lanes", [1, 2, 5])
in_place = pytest.mark.parametrize("in_place", [False, True], ids=["elsewhere", "in place"])


def random_inputs(dtype, n_lanes: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return stepsizes, an initial model and a sequence of directions."""
    rng = np.random.default_rng(n_lanes)
    stepsizes = rng.uniform(0.01, 1.0, n_lanes).astype(dtype)
    x = rng.normal(size=(DIM, n_lanes)).astype(dtype)
    return stepsizes, x, rng.normal(size=(N_STEPS, DIM, n_lanes)).astype(dtype)


def run_steps(optimizer: Optimizer, stepsizes, x, directions, in_place: bool) -> np.ndarray:
    """Return the models after every step, shape (n_steps, dim, n_lanes); step s has delay s."""
    repeated = np.tile(stepsizes, 7)  # tiled as in a replay, with a partial last tile
    memory = np.zeros((optimizer.n_blocks(), *x.shape), x.dtype)
    x, models = x.copy(), []
    for step, direction in enumerate(directions):
        before = x.copy()
        x_new = x if in_place else np.full_like(x, np.nan)
        inputs = direction.copy()
        type(optimizer).kernel(
            optimizer.parameters(), repeated, step, step, inputs, memory, x, x_new
        )
        np.testing.assert_array_equal(inputs, direction)
        if not in_place:
            np.testing.assert_array_equal(x, before)
        x = x_new
        models.append(x.copy())
    return np.array(models)


@both_precisions
@every_number_of_lanes
@in_place
def test_sgd_matches_formula(dtype, n_lanes, in_place):
    stepsizes, x, directions = random_inputs(dtype, n_lanes)
    models = run_steps(SGD(), stepsizes, x, directions, in_place)
    assert models.dtype == dtype
    for model, direction in zip(models, directions, strict=True):
        x = x - stepsizes * direction
        np.testing.assert_array_equal(model, x)


@both_precisions
@every_number_of_lanes
@in_place
@pytest.mark.parametrize("momentum", [0.0, 0.5, 0.99])
def test_heavy_ball_matches_formula(dtype, n_lanes, in_place, momentum):
    # x_{s+1} = x_0 − γ Σ_{r<=s} m_{r+1}, m_{r+1} = Σ_{q<=r} β^{r−q} d_q, summed in full.
    stepsizes, x, directions = random_inputs(dtype, n_lanes)
    models = run_steps(HeavyBall(momentum), stepsizes, x, directions, in_place)
    exact = directions.astype(np.float64)
    ages = np.arange(N_STEPS)[:, None] - np.arange(N_STEPS)
    weights = np.where(ages >= 0, float(momentum) ** np.maximum(ages, 0), 0.0)
    momenta = np.einsum("rq,qij->rij", weights, exact)
    expected = x - stepsizes.astype(np.float64) * momenta.cumsum(axis=0)
    precision = 1e-13 if dtype == np.float64 else 2e-5
    np.testing.assert_allclose(models, expected, rtol=precision, atol=precision)


@both_precisions
def test_heavy_ball_without_momentum_is_sgd(dtype):
    inputs = random_inputs(dtype, 3)
    np.testing.assert_array_equal(
        run_steps(HeavyBall(0), *inputs, in_place=False), run_steps(SGD(), *inputs, in_place=False)
    )


@both_precisions
@pytest.mark.parametrize("optimizer", ALL, ids=str)
def test_lanes_are_independent(dtype, optimizer):
    stepsizes, x, directions = random_inputs(dtype, 5)
    together = run_steps(optimizer, stepsizes, x, directions, in_place=False)
    for lane in range(5):
        only = slice(lane, lane + 1)
        alone = run_steps(
            optimizer, stepsizes[only], x[:, only].copy(), directions[:, :, only].copy(), False
        )
        assert together[:, :, lane].tobytes() == alone[:, :, 0].tobytes()


@both_precisions
@pytest.mark.parametrize("optimizer", ALL, ids=str)
def test_in_place_update_matches(dtype, optimizer):
    inputs = random_inputs(dtype, 3)
    np.testing.assert_array_equal(
        run_steps(optimizer, *inputs, True), run_steps(optimizer, *inputs, False)
    )


@both_precisions
def test_adam_first_step(dtype):
    """Bias correction makes the first step γ d/(|d| + ε), for any β₁ and β₂."""
    stepsizes, x, directions = random_inputs(dtype, 2)
    model = run_steps(Adam(), stepsizes, x, directions, False)[0]
    exact = directions[0].astype(np.float64)
    expected = x - stepsizes * exact / (abs(exact) + 1e-8)
    np.testing.assert_allclose(model, expected, rtol=2e-5 if dtype == np.float32 else 1e-11)


def test_nan_direction_propagates():
    """Otherwise a diverged lane would go undetected."""
    stepsizes, x, directions = random_inputs(np.float64, 2)
    directions[1, 4, 0] = np.nan
    for optimizer in ALL:
        models = run_steps(optimizer, stepsizes, x, directions, False)
        assert np.isnan(models[1:, 4, 0]).all()
        assert np.isfinite(models[:, :, 1]).all()
        assert np.isfinite(models[0]).all()


def test_state_block_counts():
    assert [optimizer.n_blocks() for optimizer in ALL] == [0, 1, 1, 2, 3, 3]
    assert HeavyBall().momentum == 0.9


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Nesterov(1), "Nesterov: momentum must lie in [0, 1), got 1."),
        (lambda: Adam(momentum=-0.1), "Adam: momentum must lie in [0, 1), got -0.1."),
        (lambda: Adam(decay=1.0), "Adam: decay must lie in [0, 1), got 1."),
        (lambda: Adam(epsilon=0), "Adam: epsilon must be finite and > 0, got 0."),
        (lambda: AMSGrad(momentum=math.nan), "AMSGrad: momentum must lie in [0, 1), got nan."),
        (lambda: AMSGrad(decay="1"), "AMSGrad: decay must be a number, got '1'."),
        (lambda: AMSGrad(epsilon=-1), "AMSGrad: epsilon must be finite and > 0, got -1."),
        (lambda: AMSGrad(max_delay=-1), "AMSGrad: max_delay must be an integer >= 0, got -1."),
        (lambda: AMSGrad(max_delay=1.5), "AMSGrad: max_delay must be an integer, got 1.5."),
    ],
)
def test_rejects_invalid_parameters(error_line, make, text):
    assert error_line(make) == text


@pytest.mark.parametrize(("momentum", "printed"), [(-0.1, "-0.1"), (1, "1"), (2.5, "2.5")])
def test_rejects_momentum_out_of_range(error_line, momentum, printed):
    text = error_line(lambda: HeavyBall(momentum))
    assert text == f"HeavyBall: momentum must lie in [0, 1), got {printed}."


def test_rejects_nan_momentum(error_line):
    assert "momentum must lie in [0, 1), got nan." in error_line(lambda: HeavyBall(math.nan))


@pytest.mark.parametrize("momentum", ["0.9", None, [0.9], True])
def test_rejects_non_numeric_momentum(error_line, momentum):
    text = error_line(lambda: HeavyBall(momentum))
    assert text.startswith("HeavyBall: momentum must ")
    assert repr(momentum) in text


@both_precisions
@every_number_of_lanes
@in_place
@pytest.mark.parametrize("optimizer", [Adam(), AMSGrad(max_delay=2)], ids=["adam", "amsgrad"])
def test_adam_and_amsgrad_round_as_in_stored_runs(dtype, n_lanes, in_place, optimizer):
    stepsizes, x, directions = random_inputs(dtype, n_lanes)
    models = run_steps(optimizer, stepsizes, x, directions, in_place)
    wide, (m, v, largest) = np.float64, np.zeros((3, *x.shape), dtype)
    for step, (model, d) in enumerate(zip(models, directions, strict=True)):
        m = (0.9 * wide(m) + (1 - 0.9) * wide(d)).astype(dtype)
        v = (0.999 * wide(v) + (1 - 0.999) * wide(d * d)).astype(dtype)
        largest, rates = np.maximum(largest, v), wide(stepsizes)
        if isinstance(optimizer, Adam):
            root = np.sqrt(wide(v) / (1 - 0.999 ** (step + 1.0)))
            ratio = wide(m) / (1 - 0.9 ** (step + 1.0)) / (root + 1e-8)
        else:
            ratio = wide(m) / (wide(np.sqrt(largest)) + 1e-8)
            rates = np.minimum(rates, 1 / step) if step > 2 else rates
        x = (wide(x) - rates * ratio).astype(dtype)
        np.testing.assert_array_equal(model, x)
