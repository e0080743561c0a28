"""Data that are sorted in part, and comparisons by rounds, against what can be counted."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.papers.detag import _steadier, by_round, sorted_but_for


def test_the_first_rows_are_dealt_in_turn_and_the_others_by_label():
    """Of eight rows two; then the rows 2, 3, 7 with label 0, 4 and 6 with 1, and 5 with 2."""
    labels = np.array([2, 1, 0, 0, 1, 2, 1, 0])
    assert sorted_but_for(0.25, labels, 2).tolist() == [0, 1, 0, 0, 1, 1, 1, 0]
    assert sorted_but_for(1.0, labels, 2).tolist() == [0, 1] * 4


def test_steps_count_as_rounds_and_the_best_of_one_name_is_shown():
    """In 60 s there are 60 rounds, twenty phases of three; a step of a server is one round."""
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, x0="normal")
    methods = ["sync", "detag:rounds=1", "detag:rounds=3"]
    found = ag.compare(problem, "fixed", methods, until_time=60, seeds=1, stepsizes=[0.1])
    shown = by_round(found, lambda key: [("one", key.method[:4]), ("two", key.method[-1])])
    assert [panel.name for panel in shown.panels] == ["one", "two"]
    for name in ("1", "3", "c"):
        (run,) = shown.runs("two", name)
        assert run.steps[-1] == 60
    (best,) = shown.runs("one", "deta")
    ends = {rounds: found.runs("", f"detag:rounds={rounds}")[0].gradient_norm for rounds in (1, 3)}
    assert ends[1][-1] < ends[3][-1]
    np.testing.assert_array_equal(best.gradient_norm, ends[1])


@pytest.mark.parametrize(("stepsize", "steps"), [(1e9, 9), (0.1, 1)])
def test_who_diverged_or_stood_still_is_not_steadier(stepsize, steps):
    """At all stepsizes; and in the second half of a single step nothing changes."""
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, x0="normal")
    said = {"until_time": steps, "seeds": 1, "stepsizes": [stepsize], "max_grid_extensions": 0}
    found = ag.compare(problem, "fixed", ["d-psgd", "dsgt", "d2", "detag"], **said)
    assert _steadier(found, "").outcome == "cannot be judged"


@pytest.fixture
def cifar10(tmp_path):
    """Its files with sixteen records in each: a label from 0 to 7, and 3072 pixels."""
    labels = np.arange(16, dtype=np.uint8) // 2
    records = np.concatenate([labels[:, None], np.zeros((16, 3072), np.uint8)], axis=1)
    for name in [f"data_batch_{i}" for i in range(1, 6)] + ["test_batch"]:
        records.tofile(tmp_path / f"{name}.bin")
    return str(tmp_path)


def test_files_of_cifar10_take_the_place_of_the_digits(cifar10):
    """Sorted, the first worker has label 0."""
    problems = ag.papers.DetagCNN(batch=2).question(cifar10)["problem"]
    assert [problem.dim for problem in problems.values()] == [62_006] * 4
    gradients = [
        [problem.local_gradient(problem.x0, worker)[-10:] for worker in (0, 7)]
        for problem in problems.values()
    ]
    # By the bias of a label's score: only who has rows of that label pulls it up.
    (first, last), *_, (mixed, _) = gradients
    assert (first < 0).tolist() == [True] + 9 * [False]
    assert (last < 0).tolist() == [i == 7 for i in range(10)]
    assert np.flatnonzero(mixed < 0).tolist() == [0, 4]  # of every eighth row


def test_a_ring_that_mixes_slowly_takes_the_files_too(cifar10):
    """ResNet-20, as in the paper; without them softmax regression on digits, 64 × 10 numbers."""
    experiment = ag.papers.DetagSlack(batch=2)
    sizes = {data: experiment.question(data)["problem"].dim for data in (cifar10, "digits")}
    assert sizes == {cifar10: 269_722, "digits": 640}
