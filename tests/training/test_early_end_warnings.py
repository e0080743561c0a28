"""Tests of the warnings for runs that end earlier than the user expects."""

import signal

import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning


def train(**options):
    """The gradient norm after t steps is 2^−t."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    return ag.train(problem, "pure", 0.5, workers=ag.Virtual("fixed"), steps=50, **options)


def test_target_that_initial_model_meets():
    with pytest.warns(AsgradWarning, match=r"meets the target 2, with a gradient norm of 1\."):
        assert train(target=2).status == "target"


def test_reached_target_is_silent_also_after_resuming(recwarn, tmp_path):
    checkpoints = ag.Checkpoints(tmp_path / "run")
    for resume in (False, True):
        assert train(target=0.6, checkpoints=checkpoints, resume=resume).status == "target"
    assert not recwarn.list


def test_interruption():
    def interrupt(step, time):
        if step == 3:
            signal.raise_signal(signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.warns(AsgradWarning, match="train: interrupted at step"):
            assert train(on_step=interrupt).status == "interrupted"
    finally:
        signal.signal(signal.SIGINT, previous)
