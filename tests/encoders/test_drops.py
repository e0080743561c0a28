"""Messages that are lost, and late ones."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.recipes import parts_of
from asgrad.theory.residuals import n_missed
from asgrad.trace import JobStatus

# f = x²/2 for one worker: the gradient is x, and a step of 1 ends at 0 unless it is lost.
PROBLEM = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")


def models(recipe: str, steps: int, stepsize: float) -> np.ndarray:
    """x_0, x_1, … of one worker."""
    trace = ag.simulate(recipe, "fixed", n_workers=1, steps=steps)
    found = ag.replay(trace, PROBLEM, stepsize, evaluations=range(steps + 1))
    return found.gradient_norm[:, 0]  # |x|


def test_as_many_are_lost_as_is_said():
    """A step of γ multiplies x by 1 − γ, and by nothing if its message is lost."""
    path = models("pure+drops:share=0.3", 4000, 1e-3)
    kept = np.isclose(path[1:] / path[:-1], 1 - 1e-3, rtol=1e-9)
    assert (kept | (path[1:] == path[:-1])).all()
    assert kept.mean() == pytest.approx(0.7, abs=4 * np.sqrt(0.21 / 4000))
    np.testing.assert_array_equal(models("pure+drops:share=0", 50, 0.1), models("pure", 50, 0.1))


def test_with_feedback_a_lost_gradient_comes_with_the_next():
    lost = models("pure+drops:share=0.3", 60, 0.05)
    late = models("pure+drops:share=0.3,feedback=true", 60, 0.05)
    x, owed = 1.0, 0.0
    for step in range(60):
        owed += x
        if lost[step + 1] != lost[step]:  # the same messages are lost in both
            x, owed = x - 0.05 * owed, 0.0
        assert late[step + 1] == pytest.approx(x)


@pytest.mark.parametrize("method", ["pure", "ringleader", "ringmaster:max_delay=1"])
def test_every_message_that_is_lost_counts_once(method):
    """Also one whose gradient many steps use, or none: Ringleader weighs some anew."""
    trace = ag.simulate(f"{method}+drops:share=0.3", "linear", n_workers=4, steps=60)
    jobs = trace.jobs
    settled = np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    key = stream_key(0, Purpose.GRADIENT)
    lost = ag.encoders.Drops(0.3).missed(jobs.worker, jobs.draw, key)
    found = n_missed(trace, parts_of("test", trace.recipe, trace.header))
    assert found == (lost & settled).sum()
    assert 0.15 < found / settled.sum() < 0.45


@pytest.mark.parametrize("share", ["-0.1", "1", "nan"])
def test_a_share_that_is_none_is_refused(share, refused):
    text = refused(lambda: ag.simulate(f"pure+drops:share={share}", "fixed", n_workers=1, steps=1))
    assert "share" in text
