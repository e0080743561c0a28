"""x̃ as threads follow it, against a replay, and against numbers that are known."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from counting import Counting

PARTS = ["top-k:share=0.1,feedback=true", "top-k:share=0.1", "private-momentum:0.75",
         "drops:0.3,feedback=true", "sign:feedback=true+polynomial"]  # fmt: skip


def by_step(run: ag.TrainingResult) -> np.ndarray:
    """How far views were, in the order of the steps that they made."""
    return run.trace.jobs.view_distance[run.trace.contributions.job]


def delays(run: ag.TrainingResult) -> np.ndarray:
    """Likewise, how late they were."""
    return np.arange(run.trace.n_steps) - run.trace.jobs.read_step[run.trace.contributions.job]


@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize(
    ("scheme", "n_threads"), [("locked", 3), ("leashed", 1), ("atomic", 1), ("downpour", 1)]
)
def test_threads_measure_what_a_replay_does(scheme, n_threads, part):
    """Which keeps x̃ itself. Of a thread with a copy of its own one view an exchange is known."""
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


def test_a_run_that_goes_on_knows_what_was_kept_back(tmp_path):
    problem = ag.problems.Softmax("digits", n_workers=1, batch=8)
    options = {"workers": ag.SharedMemory(scheme="atomic", measure_every=1), "evaluate_every": None}
    run = "pure+top-k:share=0.1", 0.05
    whole = ag.train(problem, *run, steps=60, **options)
    options["checkpoints"] = ag.Checkpoints(tmp_path)
    ag.train(problem, *run, steps=30, **options)
    in_two = ag.train(problem, *run, steps=60, resume=True, **options)
    np.testing.assert_array_equal(by_step(in_two), by_step(whole))


def test_threads_with_copies_know_what_others_had_kept_back():
    """Of gradients of ones top-k sends the first coordinate alone: in the other three no copy ever
    moves, and x̃ by 1 in each step. In the first the view lacks the steps of others that the model
    has."""
    workers = ag.SharedMemory(scheme="downpour:every=1", measure_every=1)
    run = ag.train(
        Counting(4, 2), "pure+top-k:k=1", 1.0, workers=workers, steps=3000, evaluate_every=None
    )
    steps = np.arange(3000)
    np.testing.assert_allclose(by_step(run) ** 2, 3 * steps**2 + delays(run) ** 2)


def test_views_of_groups_are_measured_against_the_mean_of_the_copies():
    """Two copies that are never averaged, a thread each: after a and b steps they are at −a and −b,
    |a − b|/2 from their mean in every coordinate. The other's steps are those that were written
    when the view was measured: one less than were counted at the read at least."""
    workers = ag.SharedMemory(scheme="lap:every=100000", measure_every=1, balanced=True)
    run = ag.train(Counting(4, 2), "pure", 1.0, workers=workers, steps=400, evaluate_every=None)
    jobs, used = run.trace.jobs, run.trace.contributions.job
    own, others = jobs.draw[used], np.arange(400) - jobs.draw[used]
    assert (np.abs(by_step(run) - np.abs(own - others)) <= delays(run) + 1).all()
    assert by_step(run).max() > 0
