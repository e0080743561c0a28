"""Partly sorted splits, round-based comparisons and the CIFAR-10 variants."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.papers import detag_star
from asgrad.experiments.papers.detag import _judge_steadiness, by_round, partly_sorted_split
from asgrad.experiments.papers.harness.stepsize_search import TunedCase

pytestmark = pytest.mark.slow


def test_partly_sorted_split():
    """Samples 0 and 1 go round-robin; the rest is ordered 2, 3, 7, 4, 6, 5 by label."""
    labels = np.array([2, 1, 0, 0, 1, 2, 1, 0])
    assert partly_sorted_split(0.25, labels, 2).tolist() == [0, 1, 0, 0, 1, 1, 1, 0]
    assert partly_sorted_split(1.0, labels, 2).tolist() == [0, 1] * 4


def test_by_round_counts_rounds_and_keeps_best_variant():
    """60 s are 60 rounds, or 20 phases of three. A server step is one round."""
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, x0="normal")
    methods = ["sync", "detag:rounds=1", "detag:rounds=3"]
    comparison = ag.compare(problem, "fixed", methods, until_time=60, seeds=1, stepsizes=[0.1])
    rounds_view = by_round(
        comparison, lambda key: [("one", key.method[:4]), ("two", key.method[-1])]
    )
    assert [panel.name for panel in rounds_view.scenarios] == ["one", "two"]
    for name in ("1", "3", "c"):
        (run,) = rounds_view.runs("two", name)
        assert run.steps[-1] == 60
    (best,) = rounds_view.runs("one", "deta")
    ends = {
        rounds: comparison.runs("", f"detag:rounds={rounds}")[0].gradient_norm for rounds in (1, 3)
    }
    assert ends[1][-1] < ends[3][-1]
    np.testing.assert_array_equal(best.gradient_norm, ends[1])


@pytest.mark.parametrize(("stepsize", "steps"), [(1e9, 9), (0.1, 1)])
def test_steadiness_is_inconclusive_if_diverged_or_too_short(stepsize, steps):
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, x0="normal")
    options = {"until_time": steps, "seeds": 6, "stepsizes": [stepsize], "max_grid_extensions": 0}
    comparison = ag.compare(problem, "fixed", ["d-psgd", "dsgt", "d2", "detag"], **options)
    assert _judge_steadiness(comparison, "").outcome == "cannot be judged"


@pytest.fixture
def cifar10(tmp_path):
    """Folder of CIFAR-10 files with 16 records each: a label from 0 to 7 and 3072 pixels."""
    labels = np.arange(16, dtype=np.uint8) // 2
    records = np.concatenate([labels[:, None], np.zeros((16, 3072), np.uint8)], axis=1)
    for name in [f"data_batch_{i}" for i in range(1, 6)] + ["test_batch"]:
        records.tofile(tmp_path / f"{name}.bin")
    return str(tmp_path)


def test_cnn_accepts_cifar10_files(cifar10):
    """With sorted data, the first worker has label 0."""
    problems = ag.papers.DetagCNN(batch=2).question(cifar10)["problem"]
    assert [problem.dim for problem in problems.values()] == [62_006] * 4
    gradients = [
        [problem.local_gradient(problem.x0, worker)[-10:] for worker in (0, 7)]
        for problem in problems.values()
    ]
    # The gradient of a label's bias is negative only for workers that have that label.
    (first, last), *_, (mixed, _) = gradients
    assert (first < 0).tolist() == [True] + 9 * [False]
    assert (last < 0).tolist() == [i == 7 for i in range(10)]
    assert np.flatnonzero(mixed < 0).tolist() == [0, 4]  # every eighth sample


def test_slack_accepts_cifar10_files(cifar10):
    """ResNet-20 on CIFAR-10; softmax regression with 64 × 10 parameters on digits."""
    experiment = ag.papers.DetagSlack(batch=2)
    sizes = {data: experiment.question(data)["problem"].dim for data in (cifar10, "digits")}
    assert sizes == {cifar10: 269_722, "digits": 640}


@pytest.mark.parametrize(
    ("system", "seconds"),
    [("DeTAG*", 3 + 3 * 0.5), ("large-batch DSGT", 3 + 0.5), ("large-batch D-PSGD", 3)],
)
def test_star_and_baselines_use_equally_many_samples(system, seconds, monkeypatch):
    """A step takes three batches of four per worker. Only D-PSGD sends while it computes."""
    monkeypatch.setattr(detag_star, "simulate_and_evaluate", lambda *args, steps: args)
    experiment = ag.papers.DetagStarRounds(rounds=3, latency=0.5, rows=320)
    case = TunedCase("IID", system, 0.1, 0, "final")
    problem, _, recipe, times, _ = experiment.train(case, "digits", np.ones(1))
    trace = ag.simulate(recipe, times, n_workers=16, steps=10)
    assert trace.step_times[-1] == pytest.approx(10 * seconds)
    assert ag.replay(trace, problem, 0.1).gradients[-1] * problem.batch == 10 * 16 * 3 * 4
