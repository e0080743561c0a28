"""Threads that do equally many jobs, however fast they are."""

from __future__ import annotations

import time

import numpy as np
import pytest

import asgrad as ag
from asgrad.trace import JobStatus

SCHEMES = ["leashed", "locked", "hogwild", "downpour", "lap:groups=3"]


class Uneven(ag.Problem):
    """Worker 0 is slow; gradients of some draws are no numbers."""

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
    """Return the run, and how many steps each thread made."""
    workers = ag.SharedMemory(scheme=scheme, balanced=True)
    run = ag.train(problem, "pure", 0.01, workers=workers, evaluate_every=None, **options)
    jobs = run.trace.jobs
    return run, np.bincount(jobs.worker[jobs.fate == JobStatus.APPLIED]).tolist()


@pytest.mark.parametrize("limit", ["steps", "jobs"])
@pytest.mark.parametrize("scheme", SCHEMES)
def test_each_does_its_share(scheme, limit):
    run, made = trained(Uneven(), scheme, **{limit: 60})
    assert (run.status, made) == (limit, [20, 20, 20])


@pytest.mark.parametrize("scheme", SCHEMES)
def test_steps_that_jobs_did_not_make_are_made_up_for(scheme):
    run, made = trained(Uneven(bad=(3, 4)), scheme, steps=61)
    assert (run.status, sum(made)) == ("steps", 61)
    assert min(made) >= 19


@pytest.mark.parametrize("scheme", SCHEMES)
def test_who_waits_for_others_pauses_for_checkpoints_and_goes_on(scheme, tmp_path):
    kept = ag.Checkpoints(tmp_path, steps=10)
    trained(Uneven(), scheme, steps=450, checkpoints=kept)
    assert trained(Uneven(), scheme, steps=540, checkpoints=kept, resume=True)[1] == [180] * 3


def test_there_must_be_something_to_share_out(refused):
    assert "without such a limit" in refused(lambda: trained(Uneven(), "hogwild", until_time=1))
