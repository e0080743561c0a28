"""The AsGrad authors' scheduling loop, against traces worked out by hand."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from asgrad.experiments.papers.published import published


@pytest.fixture
def fixed_assignment(monkeypatch):
    """Assign jobs to workers 1, 0, 1, 0."""
    turns = iter([1, 0, 1, 0])
    rng = SimpleNamespace(integers=lambda n: next(turns), permutation=np.arange)
    monkeypatch.setattr(np.random, "default_rng", lambda seed: rng)


def test_queued_job_starts_at_the_next_assignment(fixed_assignment):
    """Two workers take 1 s and 3 s per job.

    1 s: worker 0 finishes. The new job is queued at worker 1, which is busy.
    3 s: worker 1 finishes, but its queued job does not start. Worker 0 starts the new job on worker
    1's data at x_2.
    4 s: worker 0 finishes. The new job goes to worker 1, which now starts its older job (worker
    0's data at x_1) and finishes at 7 s.
    """
    run = published("random", np.array([1.0, 3.0]), 4, 0, queues_move=False)
    assert run.jobs.worker.tolist() == [0, 1, 1, 0]  # data shards
    assert run.jobs.read_step.tolist() == [0, 0, 2, 1]
    assert run.step_times.tolist() == [1, 3, 4, 7]
    assert run.delays.tolist() == [0, 1, 0, 2]


def test_queues_move_starts_queued_jobs(fixed_assignment):
    """At 3 s, worker 1 starts its queued job (worker 0's data at x_1) and finishes at 6 s."""
    run = published("random", np.array([1.0, 3.0]), 4, 0, queues_move=True)
    assert run.jobs.worker.tolist() == [0, 1, 1, 0]
    assert run.jobs.read_step.tolist() == [0, 0, 2, 1]
    assert run.step_times.tolist() == [1, 3, 4, 6]
