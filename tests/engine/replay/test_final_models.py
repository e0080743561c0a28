"""A replay reaches the end of its trace, whichever steps it evaluates."""

import numpy as np
import pytest

import asgrad as ag

PROBLEM = ag.problems.Quadratic([1.0], n_workers=3)


@pytest.mark.parametrize("method", ["sync", "local-gossip:every=1"])
@pytest.mark.parametrize("evaluations", [[0], [0, 10, 100]])
def test_models_and_status_are_those_of_the_last_step(method, evaluations):
    """The error shrinks by 1 − γ per step. With γ = 2.02, it passes 1e8 at step 931."""
    trace = ag.simulate(method, "fixed", n_workers=3, steps=1000)
    optimum = -PROBLEM.full_gradient(np.zeros(1))
    probed, shares = [], []
    result = ag.replay(
        trace,
        PROBLEM,
        [50.0, 0.001, 2.02],
        x0=optimum + 1,
        evaluations=evaluations,
        probe=lambda step, *_: probed.append(step),
        progress=shares.append,
        threads=1,
    )
    assert result.models[0, 1] - optimum[0] == pytest.approx(0.999**1000)
    assert result.status == ["diverged", "finished", "diverged"]
    assert result.gradient_norm[0, 2] == pytest.approx(1)
    assert result.steps.tolist() == probed == evaluations
    assert sum(shares) == pytest.approx(1)


def test_views_cover_the_steps_after_the_last_evaluation():
    trace = ag.simulate("pure", "linear", n_workers=3, steps=1000)
    options = {"x0": np.full(1, 5.0), "views": True}
    short, full = (ag.replay(trace, PROBLEM, 1e-3, evaluations=e, **options) for e in ([0, 1], 1))
    np.testing.assert_equal(vars(short.views), vars(full.views))
