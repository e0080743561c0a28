"""Tests of the compiled perceptron against PyTorch."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad.problems import Perceptron

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(3)
ROWS, LABELS = RNG.normal(size=(90, 7)), RNG.integers(4, size=90)


def torch_reference(x: np.ndarray, sizes: tuple[int, ...], rows: np.ndarray, labels: np.ndarray):
    """Return the loss, gradient and logits of the network x, computed with PyTorch."""
    numbers = torch.tensor(x, requires_grad=True)
    units, at = torch.tensor(rows), 0
    for layer, (n_in, n_out) in enumerate(pairwise(sizes)):
        weights = numbers[at : at + n_in * n_out].view(n_in, n_out)
        units = units @ weights + numbers[at + n_in * n_out : at + (n_in + 1) * n_out]
        at += (n_in + 1) * n_out
        if layer < len(sizes) - 2:
            units = torch.relu(units)
    loss = torch.nn.functional.cross_entropy(units, torch.tensor(labels, dtype=torch.int64))
    loss.backward()
    return loss.item(), numbers.grad.numpy(), units.detach().numpy()


@pytest.mark.parametrize("hidden", [(), (1,), (5,), (9, 4, 6)])
def test_loss_and_gradient_match_pytorch(hidden):
    training = ROWS[:60], LABELS[:60]
    test = ROWS[60:], LABELS[60:]
    problem = Perceptron(
        *training, hidden=hidden, n_workers=1, batch=None, split="contiguous", test=test
    )
    sizes = (7, *hidden, 4)
    assert problem.dim == sum((n_in + 1) * n_out for n_in, n_out in pairwise(sizes))
    for x in (problem.x0, RNG.normal(size=problem.dim)):
        loss, slope, _ = torch_reference(x, sizes, *training)
        test_loss, _, scores = torch_reference(x, sizes, *test)
        assert problem.loss(x) == pytest.approx(loss, rel=1e-12)
        np.testing.assert_allclose(problem.full_gradient(x), slope, rtol=1e-10, atol=1e-13)
        np.testing.assert_allclose(problem.gradient(x, 0), slope, rtol=1e-10, atol=1e-13)
        assert problem.test_loss(x) == pytest.approx(test_loss, rel=1e-12)
        assert problem.accuracy(x) == np.mean(scores.argmax(axis=1) == test[1])


@pytest.mark.parametrize("n_samples", [4, 5, 11, 63, 64, 65, 90])
@pytest.mark.parametrize("hidden", [(3, 130), (133, 17, 2)])
def test_incomplete_groups_of_samples_and_units_match_pytorch(n_samples, hidden):
    data = ROWS[:n_samples], np.arange(n_samples) % 4
    problem = Perceptron(*data, hidden=hidden, n_workers=1, batch=None)
    expected = torch_reference(problem.x0, (7, *hidden, 4), *data)[1]
    np.testing.assert_allclose(problem.gradient(problem.x0, 0), expected, rtol=1e-10, atol=1e-13)


def test_initialization_matches_pytorch():
    """Uniform in ±1/√n for a layer with n inputs."""
    problem = Perceptron(ROWS, LABELS, hidden=(400,), n_workers=1)
    first, second = np.split(problem.x0, [8 * 400])
    for numbers, n_in in ((first, 7), (second, 400)):
        edge = 1 / np.sqrt(n_in)
        assert 0.99 * edge < np.abs(numbers).max() <= edge
        assert numbers.std() == pytest.approx(edge / np.sqrt(3), rel=0.05)


def test_shared_memory_training_learns_and_replays():
    problem = Perceptron("digits", hidden=(16,), n_workers=2, split="shared")
    run = ag.train(problem, "pure", 0.2, workers=ag.SharedMemory(scheme="leashed"), steps=3000)
    assert run.accuracy[-1] > 0.95
    again = ag.replay(run.trace, problem, 0.2)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


def test_invalid_arguments_are_rejected(error_line):
    assert error_line(lambda: Perceptron(ROWS, LABELS, hidden=32)) == (
        "Perceptron: hidden must be a list of layer widths, such as (32,), got 32."
    )
    assert error_line(lambda: Perceptron(ROWS, LABELS, hidden=(0,))) == (
        "Perceptron: a hidden layer's width must be an integer >= 1, got 0."
    )
    text = error_line(lambda: Perceptron(ROWS, LABELS, x0=np.zeros(3)))
    assert text == "Perceptron: x0 must have shape (388,), got (3,)."
