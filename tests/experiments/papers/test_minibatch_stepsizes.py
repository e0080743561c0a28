"""The figure and the report of `koloskova-minibatch` are tuned for time, like its verdict."""

import numpy as np
import pytest

import asgrad as ag
from asgrad import papers
from asgrad.experiments.comparison.views.page import comparison_context

pytestmark = pytest.mark.slow
NOTE = "Tuned for the final value"


class OneStraggler(papers.KoloskovaMinibatch):
    def question(self, data):
        return super().question(data) | {"times": {"slow": "stragglers:share=0.1,slowdown=10"}}


EXPERIMENT = OneStraggler(until_time=200.0, seeds=3)
QUESTION = EXPERIMENT.question("breast-cancer")


def test_figure_and_report_show_the_fastest_stepsize(tmp_path):
    folder = papers.reproduce(EXPERIMENT, out=tmp_path / "run").folder
    stored = ag.Comparison.load(folder)
    runs = stored.runs("slow", "pure")
    norms = np.array([run.gradient_norm for run in runs])
    (target,) = stored.scenarios[0].targets
    times = np.where(norms <= target, runs[0].times[:, None], np.inf).min(axis=1)
    lane = np.median(times, axis=0).argmin()
    fastest = runs[0].stepsizes[lane]

    _, pure, level = EXPERIMENT.conclude(stored, QUESTION).draw().axes[0].lines
    assert pure.get_ydata()[-1] == pytest.approx(np.median(norms[:, -1, lane]))
    assert level.get_ydata()[0] == target
    assert comparison_context(stored, folder).curves[0].stepsizes["pure"] == fastest
    assert NOTE not in (folder / "report.html").read_text("utf-8")

    (line,) = [line for line in stored.lines if line.method == "pure"]
    assert line.stepsize < fastest
    text = " ".join(str(stored).split())
    assert NOTE in text
    assert f"{fastest:.3g} for pure" in text


@pytest.mark.parametrize("goal", [{"target": 0.05}, {"metric": "loss"}, {"metric": None}])
def test_no_note_if_the_ranked_quantity_was_tuned(goal):
    comparison = ag.compare(**QUESTION | goal | {"evaluations": 40}, protocol="grid")
    assert NOTE not in str(comparison)
