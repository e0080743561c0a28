"""Modules that compute their own loss, or change their own buffers."""

from __future__ import annotations

from itertools import product

import pytest

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy  # noqa: E402

from asgrad.problems.torch import TorchProblem  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_warnings")]
GENERATOR = torch.Generator().manual_seed(0)
TOKENS = torch.randint(9, (24, 6), generator=GENERATOR)
ROWS = 3 + torch.randn(24, 4, generator=GENERATOR), torch.arange(24) % 4


def sum_over_count(scores, labels, ignore_index):
    total = cross_entropy(scores, labels, ignore_index=ignore_index, reduction="sum")
    return total / (labels != ignore_index).sum()


def mean_over_positions(scores, labels, ignore_index):
    return cross_entropy(scores, labels, ignore_index=ignore_index, reduction="none").mean()


def next_token(scores, labels, ignore_index):
    return nn.CrossEntropyLoss(ignore_index=ignore_index)(scores[..., :-1], labels[:, 1:])


def select_labelled(scores, labels, ignore_index):
    return cross_entropy(scores.mT[labels != ignore_index], labels[labels != ignore_index])


def replace_padding(scores, labels, ignore_index):
    return cross_entropy(scores, labels.masked_fill(labels == ignore_index, -100))


def in_bits(scores, labels, ignore_index):
    return sum_over_count(scores, labels, ignore_index) / 0.693


class Tagger(nn.Embedding):
    def __init__(self, loss, ignored):
        super().__init__(9, 9)
        self.loss, self.ignored = loss, ignored

    def forward(self, tokens, labels):
        return self.loss(super().forward(tokens).mT, labels, ignore_index=self.ignored)


@pytest.mark.parametrize(
    ("loss", "ignored"),
    [
        *product([cross_entropy, next_token, sum_over_count, mean_over_positions], [-1, 0, 4, 255]),
        *product([select_labelled, replace_padding, in_bits], [-1, 0, 255]),
    ],
)
def test_own_loss_is_that_of_all_samples(loss, ignored):
    torch.manual_seed(0)
    module, labels = Tagger(loss, ignored), TOKENS.flip(1)
    labels[1::6], labels[2::6, 2:] = ignored, ignored  # the second chunk has no label
    options = {"n_workers": 1, "split": "shared", "batch": 4, "evaluation_batch": 4}
    problem = TorchProblem(module, lambda value, _: value, ((TOKENS, labels), labels), **options)
    assert problem.loss(problem.x0) == pytest.approx(module(TOKENS, labels).item(), rel=1e-5)


@pytest.mark.parametrize("n_columns", [1, 6])
def test_label_that_only_an_auxiliary_loss_ignores_is_a_class(n_columns):
    def loss(scores, labels):
        tokens = TOKENS[:1, :n_columns].expand(len(scores), -1) % 3 + 1
        auxiliary = cross_entropy(
            scores[..., None].expand(-1, -1, n_columns), tokens, ignore_index=0
        )
        return auxiliary + cross_entropy(scores, labels)

    module = nn.Linear(4, 4)
    problem = TorchProblem(module, loss, ROWS, n_workers=1, evaluation_batch=5)
    assert problem.loss(problem.x0) == pytest.approx(loss(module(ROWS[0]), ROWS[1]).item(), 1e-5)


class Stateful(nn.Linear):
    """Applies `function(self, scores)`, which may use the buffer `state`."""

    def __init__(self, function, state):
        torch.manual_seed(0)
        super().__init__(4, 4)
        self.function = function
        self.register_buffer("state", state.clone())

    def forward(self, rows):
        return self.function(self, super().forward(rows))


def route(layer, scores):
    chosen = nn.functional.one_hot((scores - 1e-5 * layer.state).argmax(1), 4)
    layer.state += chosen.sum(0) * layer.training
    return scores * chosen


def center(layer, scores):
    if layer.training:
        layer.state = 0.99 * layer.state + 0.01 * scores.detach().mean(0)
    return scores - (scores.mean(0) if layer.training else layer.state)


@pytest.mark.parametrize(
    ("function", "dtype"), [(route, torch.float32), (route, torch.int64), (center, torch.float32)]
)
def test_buffer_that_cannot_learn_is_an_error(function, dtype, error_line):
    module = nn.Sequential(Stateful(function, torch.zeros(4, dtype=dtype)), nn.BatchNorm1d(4))
    text = error_line(lambda: TorchProblem(module, cross_entropy, ROWS, n_workers=2))
    assert "depend on 0.state, which" in text
    assert "fixed_buffers=True" in text
    TorchProblem(module, cross_entropy, ROWS, n_workers=2, fixed_buffers=True)


def rotate(layer, scores):
    if len(layer.state) < 4 or not layer.state.any():
        layer.state = torch.arange(4.0).cos()
    return scores * layer.state


def mask(layer, scores):
    if not layer.state.any():
        layer.state.copy_(torch.full((4, 4), -torch.inf).triu(1))
    return scores @ layer.state.softmax(1)


def log_scores(layer, scores):
    layer.state += scores.detach().sum(0)
    return scores


@pytest.mark.parametrize(
    ("function", "shape"), [(rotate, 0), (rotate, 4), (mask, (4, 4)), (log_scores, 4)]
)
def test_caches_and_logs_pass_beside_batch_norm(function, shape):
    layers = nn.BatchNorm1d(4), Stateful(function, torch.zeros(shape))
    problem = TorchProblem(nn.Sequential(*layers), cross_entropy, ROWS, n_workers=1)
    expected = cross_entropy(nn.Sequential(*layers)(ROWS[0]), ROWS[1]).item()
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
