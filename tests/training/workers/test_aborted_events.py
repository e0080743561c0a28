"""A virtual run that an exception ends in the middle of an event resumes from a whole one."""

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag

pytest.importorskip("safetensors")

_ERRORS: dict[str, BaseException] = {}


class Flaky(ag.Times):
    def seconds(self, worker, draw, start):
        if (worker, draw) == (1, 5) and "times" in _ERRORS:
            raise _ERRORS["times"]
        return worker + 1.25


class Bowl(ag.Problem):
    dim, n_workers = 2, 3

    def gradient(self, x, worker, draw, rng):
        if (worker, draw) == (1, 5) and "gradient" in _ERRORS:
            raise _ERRORS["gradient"]
        return x - worker

    def full_gradient(self, x):
        return x - 1

    def loss(self, x):
        if "loss" in _ERRORS:
            raise _ERRORS["loss"]
        return float(np.sum((x - 1) ** 2) / 2)


@pytest.mark.parametrize("every", [1, 1000])
@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("times", OSError),
        ("times", KeyboardInterrupt),
        ("gradient", KeyboardInterrupt),
        ("loss", OSError),  # in the first evaluation, before any job is assigned
    ],
)
def test_resumed_run_equals_an_uninterrupted_one(source, error, every, tmp_path, monkeypatch):
    """With a checkpoint after every step, writing it starts the job whose time model raises."""

    def train(**options):
        return ag.train(Bowl(), "pure", 0.1, workers=ag.Virtual(Flaky()), steps=40, **options)

    checkpoints = ag.Checkpoints(tmp_path, steps=every)
    with monkeypatch.context() as patch:
        patch.setitem(_ERRORS, source, error())
        with pytest.raises(error):
            train(checkpoints=checkpoints)
    resumed = train(checkpoints=checkpoints, resume=True)
    assert resumed.trace.equals(ag.simulate("pure", Flaky(), n_workers=3, steps=40))
    assert_array_equal(resumed.model, train().model)
