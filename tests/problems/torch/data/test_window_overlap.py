"""Test windows must not score the tokens that training windows of the same text score."""

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, random_split

from asgrad import AsgradError
from asgrad.problems.torch import TokenWindows, TorchProblem
from asgrad.problems.torch.data.window_overlap import check_separate_windows

pytestmark = pytest.mark.slow
TEXT = np.arange(60)  # every token is its own position


def build(data, test):
    loss = lambda scores, labels: torch.nn.functional.cross_entropy(scores.mT, labels)  # noqa: E731
    return TorchProblem(torch.nn.Embedding(60, 60), loss, data, test=test, batch=2)


def draw_windows(rng):
    first, middle, end = np.sort(rng.choice(np.arange(0, 61, 6), 3, replace=False))
    shards, length = [TEXT[first:middle], TEXT[middle:end]], int(rng.integers(1, 5))
    parts = [TokenWindows(shard, length) for shard in shards]
    data = TokenWindows(shards, length) if rng.random() < 0.5 else ConcatDataset(parts)
    for _ in range(rng.integers(3)):
        stepped = range(int(rng.integers(len(data))), len(data), int(rng.integers(1, 8)))
        drawn = rng.integers(-len(data), len(data), 3).tolist()
        data = Subset(data, stepped if rng.random() < 0.6 else drawn)
    return data


def test_windows_are_rejected_exactly_if_their_targets_meet():
    rng, outcomes = np.random.default_rng(0), []
    for _ in range(300):
        both = draw_windows(rng), draw_windows(rng)
        trained, tested = ({int(y) for i in range(len(x)) for y in x[i][1]} for x in both)
        outcomes.append(bool(trained & tested))
        if outcomes[-1]:
            with pytest.raises(AsgradError, match="must not share tokens"):
                check_separate_windows(*both)
        else:
            check_separate_windows(*both)
    assert 50 < sum(outcomes) < 250


def test_random_split_is_rejected_and_slices_are_not(error_line):
    parts = random_split(TokenWindows(TEXT, 4), [0.8, 0.2], torch.Generator().manual_seed(0))
    assert "TokenWindows(tokens[:n], length)" in error_line(lambda: build(*parts))
    problem = build(TokenWindows(TEXT[:40], 4), TokenWindows(TEXT[40:], 4))
    assert problem.predictions(problem.x0)[1].unique().tolist() == list(range(41, 60))


def test_training_windows_may_be_tested_on_purpose():
    problem = build(windows := TokenWindows(TEXT, 4), windows)
    assert problem.test_loss(problem.x0) == pytest.approx(problem.loss(problem.x0))


def test_a_file_is_one_text_however_often_it_is_opened(tmp_path, error_line):
    TEXT.astype(np.uint16).tofile(path := tmp_path / "tokens.bin")

    def open_windows(first, end):
        return lambda: TokenWindows(np.memmap(path, np.uint16, "r")[first:end], 4)

    assert "share tokens" in error_line(lambda: build(open_windows(0, 40), open_windows(30, 60)))
    build(open_windows(0, 30), open_windows(30, 60))


def test_columns_of_a_matrix_are_separate_texts():
    columns = TEXT.reshape(30, 2).T
    check_separate_windows(TokenWindows(columns[0], 4), TokenWindows(columns[1], 4))
    with pytest.raises(AsgradError, match="must not share tokens"):
        check_separate_windows(TokenWindows(columns[0], 4), TokenWindows(columns[0, 20:], 4))
