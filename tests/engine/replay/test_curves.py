"""Tests of `plot` and `to_frame` of single results."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure

import asgrad as ag

PROBLEM = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x, x0=[1.0], n_workers=1)


def descend(stepsizes, **options):
    """The loss after t steps is (1 − γ)^(2t)."""
    return ag.replay(ag.Trace.from_delays([0] * 10), PROBLEM, stepsizes, **options)


def get_legend(ax):
    return [text.get_text() for text in ax.get_legend().get_texts()]


@pytest.fixture
def ax():
    return Figure().subplots()


def test_frame_has_one_row_per_run_and_evaluation():
    pytest.importorskip("pandas")
    frame = descend([0.1, 0.5], seeds=[3, 7]).to_frame()
    assert len(frame.groupby(["stepsize", "seed", "step"])) == len(frame) == 2 * 2 * 11
    np.testing.assert_allclose(frame.loss, (1 - frame.stepsize) ** (2 * frame.step))


@pytest.mark.parametrize("stepsizes", [(0.1, 9), (9, 0.1), (0.1, 3)])
def test_growing_curve_does_not_flatten_others(stepsizes, ax):
    for stepsize in stepsizes:
        descend(stepsize).plot(ax=ax)
    low, high = ax.get_ylim()
    assert 0.05 < low < 0.9**20
    assert 1 < high < 20
    assert ("learning rate 9 (diverged)" in get_legend(ax)) == (9 in stepsizes)


def test_diverged_seed_counts_as_worst(ax):
    result = replace(descend([0.1, 0.5, 9]), stepsizes=np.ones(3))
    result.plot(ax=ax, label="_$a$")
    np.testing.assert_allclose(ax.lines[0].get_ydata(), 0.81 ** np.arange(11))
    assert get_legend(ax) == [r" _\$a\$ (1 of 3 seeds diverged)"]


def test_negative_loss_keeps_axis_linear(ax):
    result = descend(0.1)
    replace(result, loss=result.loss - 1).plot(ax=ax)
    assert result.plot(ax=ax).get_yscale() == "linear"


def test_metrics_of_callback(ax):
    pytest.importorskip("pandas")

    def measure(step):
        return {"twice": 2 * step} if step % 2 else {}

    run = ag.train(
        PROBLEM, "pure", 0.1, steps=4, workers=ag.Virtual("fixed"), on_evaluation=measure
    )
    (line,) = run.plot(metric="twice", ax=ax).lines
    assert line.get_xydata().tolist() == [[1, 2], [3, 6]]
    assert line.get_marker() == "o"
    assert run.to_frame().twice.dropna().tolist() == [2, 6]


def test_missing_metric(ax):
    with pytest.raises(ag.AsgradError, match="'accuracy'; use loss"):
        descend(0.1).plot(metric="accuracy", ax=ax)
    with pytest.raises(ag.AsgradError, match="with evaluations"):
        descend(0.1, evaluations=0).plot(ax=ax)
