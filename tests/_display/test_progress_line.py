"""Tests for the progress line of training runs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import asgrad as ag
from asgrad._display.progress_line import _ProgressLine
from asgrad.report import progress_callbacks

pytestmark = pytest.mark.slow


def test_line_shows_speed_delays_and_metrics():
    shown = []
    line = _ProgressLine("pure", shown.append)
    for step in range(29):
        line.on_arrival(SimpleNamespace(read_step=max(step - (2 if step % 2 else 4), 0)))
        line.on_step(step, 10.0 + step / 8)
    line.on_evaluation(29, 14.0, 0.5, 0.25)
    delays = [min(step, 2 if step % 2 else 4) for step in range(29)]
    assert shown[-1] == (
        f"pure: step 29, 7 steps/s, delay 4 (average {sum(delays) / 29:.1f}), ‖∇f‖ 2.50e-01, "
        "loss 0.5"
    )
    assert len(shown) == 30  # updates are 1/8 s apart, so none is skipped
    line.on_evaluation(30, 15.0, 0.5, float("nan"), 0.875, 0.625)
    assert shown[-1].endswith("), loss 0.5, test loss 0.625, accuracy 87.5%")


def test_refresh_rate_is_limited():
    shown = []
    line = _ProgressLine("slow", shown.append)
    line.on_evaluation(0, 0.0, 2.0, 1.0)
    line.on_step(0, 20.0)
    line.on_step(1, 60.0)
    assert [text.split(",")[0] for text in shown] == [f"slow: step {step}" for step in (0, 1, 2)]
    assert "0.025 steps/s" in shown[-1]
    shown.clear()
    for step in range(2, 1002):
        line.on_step(step, 61.0 + step / 1000)
    assert len(shown) == 10


def test_resumed_run_counts_from_first_new_step():
    shown = []
    line = _ProgressLine("pure", shown.append)
    line.on_evaluation(3000, 599.0, 2.0, 1.0)
    assert "step 3000, 0 steps/s" in shown[-1]
    for step in range(3000, 3100):
        line.on_arrival(SimpleNamespace(read_step=step - 2))
        line.on_step(step, step / 5)
    assert "delay 2 (average 2.0)" in shown[-1]
    assert "step 3100, 5 steps/s" in shown[-1]


def test_user_callback_is_called_and_can_stop_the_run():
    problem, seen = ag.problems.Quadratic([1.0], n_workers=1, noise=0.1), []

    def stop_after_start(step, model):
        seen.append((step, model.shape))
        return step > 0

    with progress_callbacks("pure", stop_after_start) as callbacks:
        options = {"workers": ag.Virtual("linear"), "evaluate_every": 5}
        run = ag.train(problem, "pure", 0.1, steps=1000, **options, **callbacks)
    assert str(run.status) == "callback"
    assert seen[0] == (0, (1,))
    assert len(seen) == 2
