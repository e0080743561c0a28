"""Message sizes of simulated links."""

from __future__ import annotations

import pytest

import asgrad as ag


@pytest.mark.slow
def test_download_part_shrinks_the_download():
    """In bfloat16, 1000 float32 parameters take 2000 bytes down and 4000 bytes up."""
    problem = ag.problems.Tridiagonal(1000, n_workers=1)
    workers = ag.Virtual("fixed:1+links:bandwidth=1000")
    recipe = "pure+download:format=bf16"
    jobs = ag.train(problem, recipe, 0.1, workers=workers, steps=1, dtype="float32").trace.jobs
    assert (jobs.start_time[0], jobs.arrival_time[0]) == (2.0, 7.0)
