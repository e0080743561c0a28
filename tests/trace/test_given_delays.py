"""Tests of `Trace.from_delays`."""

import numpy as np
import pytest

import asgrad as ag
from cli.helpers import asgrad


@pytest.mark.parametrize("momentum", [0, 0.9])
@pytest.mark.parametrize("seed", range(4))
def test_saved_trace_replays_like_numpy_loop(seed, momentum, tmp_path):
    rng = np.random.default_rng(seed)
    delays = rng.geometric(rng.uniform(0.05, 0.9), 60) - 1
    workers = rng.integers(0, 3, 60)
    shifts = rng.normal(size=(3, 2))
    models = [np.ones(2)]
    velocity = 0
    for step, (delay, worker) in enumerate(zip(delays, workers, strict=True)):
        velocity = momentum * velocity + models[max(step - delay, 0)] - shifts[worker]
        models.append(models[-1] - 0.01 * velocity)

    problem = ag.Problem(
        gradient=lambda x, worker: x - shifts[worker], loss=np.sum, x0=np.ones(2), n_workers=3
    )
    trace = ag.Trace.load(ag.Trace.from_delays(delays * 1.0, workers).save(tmp_path / "trace"))
    result = ag.replay(trace, problem, 0.01, recipe="heavy-ball" if momentum else None)
    np.testing.assert_allclose(result.models[:, 0], models[-1], rtol=1e-12)


@pytest.mark.parametrize("delay", [0, 1, 5, 20])
def test_edge_of_stability(delay):
    problem = ag.problems.Quadratic([1.0], n_workers=1)
    edge = 2 * np.sin(np.pi / (4 * delay + 2))
    trace = ag.Trace.from_delays([delay] * 6000 * (delay + 1))
    result = ag.replay(trace, problem, [0.99 * edge, 1.01 * edge])
    assert result.gradient_norm[-1, 0] < 1e-8
    assert result.status == ["finished", "diverged"]


def test_noise_does_not_depend_on_delays():
    problem = ag.Problem(
        gradient=lambda x, rng: rng.normal(size=1), loss=np.sum, dim=1, n_workers=2
    )
    delays = [0] * 30, np.random.default_rng(0).integers(0, 9, 30)
    fresh, stale = (ag.replay(ag.Trace.from_delays(d, n_workers=2), problem, 1) for d in delays)
    np.testing.assert_array_equal(fresh.loss, stale.loss)


def test_fixed_delay_equals_pure_on_equal_workers():
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, noise=1.0, heterogeneity=1.0)
    given = ag.replay(ag.Trace.from_delays([3] * 50, n_workers=4), problem, 0.1)
    simulated = ag.replay(ag.simulate("pure", "fixed", n_workers=4, steps=50), problem, 0.1)
    np.testing.assert_array_equal(given.models, simulated.models)


@pytest.mark.parametrize("entry", [-1, 0.5, np.nan, np.inf, None, "2", [1, 2], 1j, 10**30])
def test_invalid_entry_names_its_step(entry):
    with pytest.raises(ag.TraceError, match=r"delays must .* at step 2\.$"):
        ag.Trace.from_delays([0, 1, entry, 1])
    with pytest.raises(ag.TraceError, match=r"workers must .* at step 2\.$"):
        ag.Trace.from_delays([0] * 4, [0, 1, entry, 1])


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"delays": 10}, "one integer per step"),
        ({"delays": []}, "one integer per step"),
        ({"delays": "delays.txt"}, "one integer per step"),
        ({"delays": np.ones((3, 2))}, "at step 0"),
        ({"delays": range(10**13)}, "memory"),
        ({"workers": 4}, "n_workers="),
        ({"workers": [0]}, "step 1 has only one"),
        ({"workers": [0, 2], "n_workers": 2}, "from 0 to 1, got 2 at step 1"),
        ({"n_workers": 10**9}, "n_workers must be"),
    ],
)
def test_invalid_arguments(arguments, expected):
    with pytest.raises(ag.AsgradError, match=expected):
        ag.Trace.from_delays(**{"delays": [0, 1], **arguments})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_bounds_hold_for_exact_expectation(seed):
    rng = np.random.default_rng(seed)
    problem = ag.problems.Quadratic([0.3, 1.0], n_workers=3, noise=2.0, heterogeneity=seed % 2)
    trace = ag.Trace.from_delays(rng.geometric(0.3, 300) - 1, rng.integers(0, 3, 300))
    exact = ag.theory.expected_error(trace, problem, 0.02).squared_gradient_norm[:-1].mean()
    assert exact <= ag.theory.certify(trace, problem, 0.02).trace_bound.value < np.inf


@pytest.mark.slow
def test_commands_accept_saved_trace(tmp_path):
    path = ag.Trace.from_delays([5] * 100).save(tmp_path / "trace")
    problem = ["--problem", "tridiagonal", "--dim", "4", "--lr", "0.05"]
    for command, *options in [["show"], ["replay", *problem], ["certify", *problem, "-v"]]:
        result = asgrad(command, path, *options)
        assert result.returncode == 0, result.stderr
        assert "simulate" not in result.stdout
        assert "user-defined" not in result.stdout
