"""ResNet-20 in shared memory: its stages, its verdicts and resuming."""

import math

import pytest

from asgrad import papers
from asgrad.experiments.papers.harness.stepsize_search import TunedCase

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize("momentum", ["private", "shared"])
def test_all_stages_train_the_same_model_on_one_thread(momentum):
    experiment = papers.ElasticResNetMemory(steps=10, rows=32, threads=1, momentum=momentum)
    losses = []
    for stage in ("tuning", "final", "threads"):
        case = TunedCase("1 thread", "top 1% with feedback", 0.01, 0, stage)
        losses.append(list(experiment.measure(case, "digits"))[-1]["loss"])
    assert losses == pytest.approx([losses[0]] * 3, rel=1e-3)


def test_interrupted_run_judges_feedback_at_both_stepsizes(tmp_path, monkeypatch):
    """Plain top-k reaches 1.5 at the stepsize 0.02. Feedback reaches 1 at 0.01, and 2 at 0.02."""
    finished, interruptions = [], [3, 20, 44]

    def train(self, case, data, marks):
        if interruptions[:1] == [len(finished)]:
            raise KeyboardInterrupt(interruptions.pop(0))
        finished.append(case)
        lowest, best = (1.5, 0.02) if case.system == "top 1%" else (1.0, 0.01)
        loss = lowest + math.log2(case.stepsize / best) ** 2
        return [{"time": t, "step": t, "loss": loss if t else 9.0, "accuracy": 1.0} for t in marks]

    monkeypatch.setattr(papers.ElasticResNetMemory, "train", train)
    spec = "elastic-resnet-memory:shares=0.01"
    runs = [papers.reproduce(spec, out=tmp_path / "run") for _ in range(4)]
    assert [run.found.complete for run in runs] == [False, False, False, True]
    assert len(finished) == len(set(finished)) == 3 * (4 + 6) + 2 * 6 + 6
    assert {case.seed for case in finished if case.stage != "tuning"} == set(range(2, 8))
    verdicts = {v.claim: (v.status, v.measurements[0].ours) for v in runs[-1].verdicts}
    assert verdicts["error feedback helps top 1%"] == ("holds", "1.5")
    untuned = verdicts["error feedback helps at the stepsize of plain top 1%"]
    assert untuned == ("does not hold", "0.75")
