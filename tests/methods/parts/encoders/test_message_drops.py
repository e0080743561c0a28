"""Message drops, with and without error feedback."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.recipes import parse_replay_parts
from asgrad.theory.residual_bounds import n_missed
from asgrad.trace import JobStatus

pytestmark = pytest.mark.slow

# f = x²/2 on one worker, so the gradient is x.
PROBLEM = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")


def models(recipe: str, steps: int, stepsize: float) -> np.ndarray:
    """Return |x_0|, |x_1|, … of a single-worker run."""
    trace = ag.simulate(recipe, "fixed", n_workers=1, steps=steps)
    result = ag.replay(trace, PROBLEM, stepsize, evaluations=range(steps + 1))
    return result.gradient_norm[:, 0]  # |x|


def test_drop_rate():
    """A step multiplies x by 1 − γ, or leaves it unchanged if the message is lost."""
    path = models("pure+drops:share=0.3", 4000, 1e-3)
    delivered = np.isclose(path[1:] / path[:-1], 1 - 1e-3, rtol=1e-9)
    assert (delivered | (path[1:] == path[:-1])).all()
    assert delivered.mean() == pytest.approx(0.7, abs=4 * np.sqrt(0.21 / 4000))
    np.testing.assert_array_equal(models("pure+drops:share=0", 50, 0.1), models("pure", 50, 0.1))


def test_feedback_resends_lost_gradient():
    lost = models("pure+drops:share=0.3", 60, 0.05)
    late = models("pure+drops:share=0.3,feedback=true", 60, 0.05)
    x, residual = 1.0, 0.0
    for step in range(60):
        residual += x
        if lost[step + 1] != lost[step]:  # the same messages are lost in both
            x, residual = x - 0.05 * residual, 0.0
        assert late[step + 1] == pytest.approx(x)


@pytest.mark.parametrize("method", ["pure", "ringleader", "ringmaster:max_delay=1"])
def test_lost_messages_counted_once(method):
    """This includes gradients that several steps use (Ringleader) or that no step uses."""
    trace = ag.simulate(f"{method}+drops:share=0.3", "linear", n_workers=4, steps=60)
    jobs = trace.jobs
    settled = np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    key = stream_key(0, Purpose.GRADIENT)
    lost = ag.encoders.Drops(0.3).missed(jobs.worker, jobs.draw, key)
    result = n_missed(trace, parse_replay_parts("test", trace.recipe, trace.header))
    assert result == (lost & settled).sum()
    assert 0.15 < result / settled.sum() < 0.45


@pytest.mark.parametrize("share", ["-0.1", "1", "nan"])
def test_rejects_invalid_share(share, error_line):
    text = error_line(
        lambda: ag.simulate(f"pure+drops:share={share}", "fixed", n_workers=1, steps=1)
    )
    assert "share" in text
