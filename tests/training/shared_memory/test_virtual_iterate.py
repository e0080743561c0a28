"""The virtual iterate x̃ on threads, compared with replay and with closed forms."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from support.counting_problem import Counting

pytestmark = pytest.mark.slow

PARTS = ["top-k:share=0.1,feedback=true", "top-k:share=0.1", "private-momentum:0.75",
         "drops:0.3,feedback=true", "sign:feedback=true+polynomial"]  # fmt: skip


def by_step(run: ag.TrainingResult) -> np.ndarray:
    """Return the measured view distances in step order."""
    return run.trace.jobs.view_distance[run.trace.contributions.job]


def delays(run: ag.TrainingResult) -> np.ndarray:
    """Return the delays in step order."""
    return np.arange(run.trace.n_steps) - run.trace.jobs.read_step[run.trace.contributions.job]


@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize(
    ("scheme", "n_threads"), [("locked", 3), ("leashed", 1), ("atomic", 1), ("downpour", 1)]
)
@pytest.mark.slow
def test_view_distances_match_replay(scheme, n_threads, part):
    if scheme == "downpour":
        part = part.removesuffix("+polynomial")
    problem = ag.problems.Softmax("digits", n_workers=n_threads, batch=64)
    workers = ag.SharedMemory(scheme=scheme, measure_every=1)
    run = ag.train(problem, f"pure+{part}", 0.05, workers=workers, steps=400, evaluate_every=None)
    views = ag.replay(run.trace, problem, 0.05, evaluations=0, views=True).views
    measured = ~np.isnan(by_step(run))
    assert measured.sum() >= 100
    assert views.largest.max() > 0.1
    np.testing.assert_allclose(by_step(run)[measured], views.largest[measured, 0], atol=1e-9)


def test_residuals_survive_resume(tmp_path):
    problem = ag.problems.Softmax("digits", n_workers=1, batch=8)
    options = {"workers": ag.SharedMemory(scheme="atomic", measure_every=1), "evaluate_every": None}
    run = "pure+top-k:share=0.1", 0.05
    uninterrupted = ag.train(problem, *run, steps=60, **options)
    options["checkpoints"] = ag.Checkpoints(tmp_path)
    ag.train(problem, *run, steps=30, **options)
    in_two = ag.train(problem, *run, steps=60, resume=True, **options)
    np.testing.assert_array_equal(by_step(in_two), by_step(uninterrupted))


def test_downpour_distance_includes_other_residuals():
    """Top-1 of all-ones gradients sends only coordinate 0, while x̃ moves in all four.

    In coordinate 0, the view lacks only the steps of the other thread.
    """
    workers = ag.SharedMemory(scheme="downpour:every=1", measure_every=1)
    run = ag.train(
        Counting(4, 2), "pure+top-k:k=1", 1.0, workers=workers, steps=3000, evaluate_every=None
    )
    steps = np.arange(3000)
    np.testing.assert_allclose(by_step(run) ** 2, 3 * steps**2 + delays(run) ** 2)


def test_group_views_are_measured_against_mean():
    """Two copies that are never averaged, after a and b steps, are |a − b|/2 from their mean.

    The other copy's step count at the measurement is known only up to the delay plus one.
    """
    workers = ag.SharedMemory(scheme="lap:every=100000", measure_every=1, balanced=True)
    run = ag.train(Counting(4, 2), "pure", 1.0, workers=workers, steps=400, evaluate_every=None)
    jobs, used = run.trace.jobs, run.trace.contributions.job
    own, others = jobs.draw[used], np.arange(400) - jobs.draw[used]
    assert (np.abs(by_step(run) - np.abs(own - others)) <= delays(run) + 1).all()
    assert by_step(run).max() > 0
