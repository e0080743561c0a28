"""Balanced runs, in which every thread does the same number of jobs."""

from __future__ import annotations

import time

import numpy as np
import pytest

import asgrad as ag
from asgrad.trace import JobStatus

pytestmark = pytest.mark.slow

SCHEMES = ["leashed", "locked", "hogwild", "downpour", "lap:groups=3"]


class Uneven(ag.Problem):
    """Worker 0 is slow, and the draws in `bad` give NaN gradients."""

    n_workers, dim = 3, 4

    def __init__(self, bad=()):
        self.bad = bad

    def gradient(self, x, worker, draw=0, rng=None):
        time.sleep(0.001 * (worker == 0))
        return x - (np.nan if draw in self.bad else 1.0)

    def full_gradient(self, x):
        return x - 1

    def loss(self, x):
        return 0.5 * np.square(x - 1).sum()


def trained(problem, scheme, **options):
    """Return the run and the number of steps of each thread."""
    workers = ag.SharedMemory(scheme=scheme, balanced=True)
    run = ag.train(problem, "pure", 0.01, workers=workers, evaluate_every=None, **options)
    jobs = run.trace.jobs
    return run, np.bincount(jobs.worker[jobs.fate == JobStatus.APPLIED]).tolist()


@pytest.mark.parametrize("limit", ["steps", "jobs"])
@pytest.mark.parametrize("scheme", SCHEMES)
def test_threads_do_equal_shares(scheme, limit):
    run, counts = trained(Uneven(), scheme, **{limit: 60})
    assert (run.status, counts) == (limit, [20, 20, 20])


@pytest.mark.parametrize("scheme", SCHEMES)
def test_rejected_gradients_are_made_up_for(scheme):
    run, counts = trained(Uneven(bad=(3, 4)), scheme, steps=61)
    assert (run.status, sum(counts)) == ("steps", 61)
    assert min(counts) >= 19


@pytest.mark.parametrize("scheme", SCHEMES)
def test_waiting_threads_pause_for_checkpoints(scheme, tmp_path):
    checkpoints = ag.Checkpoints(tmp_path, steps=10)
    trained(Uneven(), scheme, steps=450, checkpoints=checkpoints)
    assert (
        trained(Uneven(), scheme, steps=540, checkpoints=checkpoints, resume=True)[1] == [180] * 3
    )


def test_balanced_requires_step_or_job_limit(error_line):
    assert "requires a limit on steps or jobs" in error_line(
        lambda: trained(Uneven(), "hogwild", until_time=1)
    )
