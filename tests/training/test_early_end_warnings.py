"""Tests of the errors and warnings for runs that train less than the user expects."""

import signal

import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning


def train(recipe="pure", steps=50, **options):
    """The gradient norm after t steps is 2^−t."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    return ag.train(problem, recipe, 0.5, workers=ag.Virtual("fixed"), steps=steps, **options)


def test_target_that_initial_model_meets():
    with pytest.raises(ag.AsgradError, match="below the initial gradient norm 1, got 2"):
        train(target=2)


@pytest.mark.parametrize("schedule", ["cosine:length=4", "linear-decay:length=4,by=seconds"])
def test_finished_run_is_not_extended_after_its_schedule(tmp_path, schedule):
    recipe, checkpoints = f"pure+{schedule}", ag.Checkpoints(tmp_path / "run")
    train(recipe, 2, checkpoints=checkpoints)
    expected = train(recipe, 4).model
    assert train(recipe, 4, checkpoints=checkpoints, resume=True).model == expected
    with pytest.raises(ag.AsgradError, match=r"schedule ended after 4 .* x0=checkpoints\.model"):
        train(recipe, 8, checkpoints=checkpoints, resume=True)
    assert train(recipe, 4, checkpoints=checkpoints, resume=True).model == expected
    assert train(steps=1, x0=checkpoints.model).model == expected / 2


def test_failed_run_reaches_its_limit_after_its_schedule(tmp_path):
    def fail(step, time):
        if step == 9:
            raise OSError

    recipe, checkpoints = "pure+cosine:length=8", ag.Checkpoints(tmp_path / "run")
    with pytest.raises(OSError):
        train(recipe, 11, checkpoints=checkpoints, on_step=fail)
    with pytest.warns(AsgradWarning, match="schedule ended after 8 steps"):
        assert train(recipe, 11, checkpoints=checkpoints, resume=True).trace.n_steps == 11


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
