"""Tests for the summary in the report of a training run."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np

from asgrad._display.page.training import summarize_training


def test_training_summary_reports_change_in_loss():

    def summary_for(loss) -> str:
        none = np.full(len(loss), np.nan)
        trace = SimpleNamespace(n_steps=1000, header=SimpleNamespace(end_time=2.5))
        run = SimpleNamespace(
            trace=trace, status="time", loss=np.array(loss), gradient_norm=none, accuracy=none,
            test_loss=none,
        )  # fmt: skip
        return summarize_training(run)

    prefix = "Training reached its time limit after 1,000 steps in 2.5 s."
    assert summary_for([2.0, 1.0]) == f"{prefix} The loss decreased: loss 2 → 1."
    assert summary_for([2.0, 3.0]) == f"{prefix} The loss did not decrease: loss 2 → 3."
    assert "The loss decreased by less than 1%: loss 2 → 1.99." in summary_for([2.0, 1.99])
    assert summary_for([]) == f"{prefix} The model was not evaluated."
