"""Tests of the reader for LEAF's JSON files."""

from __future__ import annotations

import json

import pytest

from asgrad._runs.config import TrainConfig
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.problems import Logistic, Softmax, load
from asgrad.problems.datasets import leaf


def write(path, **users):
    """Write a LEAF file with the samples (x, y) of each user, and return its path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    data = {user: {"x": x, "y": y} for user, (x, y) in users.items()}
    counts = [len(y) for _, y in users.values()]
    path.write_text(json.dumps({"users": list(users), "num_samples": counts, "user_data": data}))
    return path


def test_users_are_workers(tmp_path):
    write(tmp_path / "train/0.json", zoe=([[1, 2], [3, 4]], [0, 1]), idle=([], []))
    write(tmp_path / "train/1.json", amy=([[5, 6]], [1]), zoe=([[7, 8]], [0]))
    write(tmp_path / "test/0.json", amy=([[9, 0]], [0]))
    problem = Logistic(tmp_path)
    assert (problem.owner_names, problem.shards.sizes.tolist()) == (("amy", "zoe"), [1, 3])
    assert problem.features.toarray().tolist() == [[5, 6], [1, 2], [3, 4], [7, 8]]
    assert problem.test_features.toarray().tolist() == [[9, 0]]
    assert "skipped 1 user without samples" in problem.notes
    config = CompareConfig.read(None, {"data": str(tmp_path)})
    assert (config.split, config.workers) == (["shared", "owner"], 2)
    config = TrainConfig.read(None, {"data": str(tmp_path / "train/1.json"), "split": "iid"})
    assert (config.split, config.workers) == ("shuffled", 10)


def test_class_that_occurs_only_in_the_test_files(tmp_path):
    write(tmp_path / "train/0.json", amy=([[1, 2]] * 6, [0, 2] * 3))
    test = write(tmp_path / "test/0.json", amy=([[9, 0], [8, 0]], [1, 2]))
    automatic = TrainConfig.read(None, {"data": str(tmp_path), "batch": 0}).build_problem()
    for problem in (automatic, Softmax(tmp_path / "train", test=test)):
        assert (problem.dim, problem.test_targets.tolist()) == (6, [1, 2])
        assert sorted(problem.targets) == [0, 0, 0, 2, 2, 2]
        assert "1 of 3 classes occur only in the test set" in problem.notes
    assert Softmax(tmp_path, test=0.2).dim == 4  # the test files are not used


@pytest.mark.parametrize(
    ("samples", "message"),
    [
        ((["to be or"], ["n"]), "user 'b': x must hold numbers"),
        (([[1, 2], [3]], [0, 1]), "equally many per sample"),
        (([[1, 2]], [0, 1]), "one label for each of the 1 samples"),
        (([[1, 2, 3]], [0]), "must have 2 features"),
        (([[1, None]], [0]), "got nan in a sample of user 'b'"),
    ],
)
def test_bad_samples_name_their_user(tmp_path, error_line, samples, message):
    path = write(tmp_path / "all.json", a=([[1, 2]], [0]), b=samples)
    assert message in error_line(lambda: load(path))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[1, 2]", "must be a LEAF file"),
        ('{"users": ["a"], "user_data": {}}', "for every user"),
        ('{"users": [], "user_data": {}}', "no user has a sample"),
        ('{"users": [', "is not readable JSON"),
        (" " * 101, "exceeds the limit"),
    ],
)
def test_bad_file_is_one_line_error(tmp_path, monkeypatch, error_line, text, message):
    monkeypatch.setattr(leaf, "MAX_LEAF_BYTES", 100)
    (tmp_path / "all.json").write_text(text)
    assert message in error_line(lambda: load(tmp_path / "all.json"))
