"""Accuracy per token or pixel, and the curvature of layers without a second derivative."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

import asgrad as ag
from asgrad.problems.torch import TorchProblem, probing

pytestmark = pytest.mark.slow
SIZE = 8  # classes, tokens and batch size alike, so that no shape reveals an axis


class Copier(nn.Embedding):
    """Predicts its input, and arranges the scores with `arrange`."""

    def __init__(self, arrange=torch.clone):
        super().__init__(SIZE, SIZE, _weight=torch.eye(SIZE))
        self.arrange = arrange

    def forward(self, tokens):
        return self.arrange(super().forward(tokens))


def token_loss(scores, labels, **options):
    return cross_entropy(scores.reshape(-1, SIZE), labels.flatten(), **options)


def masked_loss(scores, labels):
    mask = labels.flatten() != 0
    return (token_loss(scores, labels, reduction="none") * mask).sum() / mask.sum().clamp(min=1)


def make_data(padding=None, shape=(50, SIZE)):
    torch.manual_seed(0)
    tokens = torch.randint(SIZE, shape)
    labels = torch.where(torch.rand(shape) < 0.5, tokens, torch.randint(SIZE, shape))
    if padding is not None:
        labels[torch.arange(SIZE) > torch.randint(2, SIZE, (len(labels), 1))] = padding
    return tokens, labels


def make_problem(module, loss, data, **options):
    return TorchProblem(module, loss, data, **{"n_workers": 3, "batch": SIZE} | options)


def measure(*args, **options):
    problem = make_problem(*args, **options)
    return problem.accuracy(problem.x0)


def share(is_correct):
    return pytest.approx(is_correct.double().mean().item(), abs=1e-12)


@pytest.mark.parametrize(
    ("arrange", "loss", "padding"),
    [
        (torch.clone, token_loss, None),
        (torch.clone, partial(token_loss, ignore_index=3, label_smoothing=0.1), 3),
        (torch.clone, masked_loss, 0),
        (lambda y: y.mT, nn.CrossEntropyLoss(), -100),
        (lambda y: y.flatten(0, 1), token_loss, -100),
        (lambda y: y.softmax(-1), lambda y, t: functional.nll_loss(y.log().mT, t), None),
        (lambda y: (y, -y), lambda y, t: token_loss(y[0], t), -100),
        (lambda y: {"logits": y}, lambda y, t: token_loss(y["logits"], t), None),
        (lambda y: SimpleNamespace(logits=y), lambda y, t: token_loss(y.logits, t), None),
    ],
)
def test_accuracy_is_the_share_of_correct_tokens(arrange, loss, padding):
    tokens, labels = data = make_data(padding)
    assert measure(Copier(arrange), loss, data) == share((tokens == labels)[labels != padding])


def test_labels_shifted_by_one():
    tokens, labels = data = make_data(-100)
    accuracy = measure(Copier(), lambda y, t: token_loss(y[:, :-1], t[:, 1:]), data)
    assert accuracy == share((tokens[:, :-1] == labels[:, 1:])[labels[:, 1:] != -100])


@pytest.mark.parametrize(
    "loss",
    [
        lambda y, t: token_loss(y[:, :-2], t[:, 2:]),
        lambda y, t: token_loss(y, t.roll(-1, 1)),
        lambda y, t: token_loss(y[:, -1], t[:, -1]),
        lambda y, t: token_loss(y, (t + 1) % SIZE),
        lambda y, t: functional.mse_loss(y.sum(-1), t.float()),
    ],
)
def test_other_pairings_give_nan_even_if_a_sample_has_one_label(loss):
    tokens, labels = make_data()
    assert np.isnan(measure(Copier(), loss, (tokens, labels[:, :1].repeat(1, SIZE))))


@pytest.mark.parametrize(
    ("arrange", "loss"),
    [
        (lambda y: (y, y[..., 0] == 0), lambda y, t: token_loss(y[0][y[1]], t[y[1]])),
        (lambda y: y[:, y.argmax(-1).any(0)], lambda y, t: token_loss(y, t[:, : y.shape[1]])),
    ],
)
def test_masking_or_cropping_only_later_samples_gives_nan(arrange, loss):
    tokens, labels = make_data()
    tokens.clamp_(min=1)[-1, 4:] = 0
    problem = make_problem(Copier(arrange), loss, (tokens, labels), evaluation_batch=1)
    assert isinstance(problem._evaluation.classes, probing.TokenRule)
    trace = ag.simulate("pure", "sqrt", n_workers=3, steps=1)
    assert np.isnan(ag.replay(trace, problem, [0.1, 0.2], evaluations=1).accuracy[0]).all()


class Decoder(Copier):
    def forward(self, tokens):
        scores = super().forward(tokens)
        return scores if self.training else scores.argmax(-1)


def test_a_module_that_decodes_in_evaluation_mode_gives_nan():
    assert np.isnan(measure(Decoder(), token_loss, make_data()))


def test_pixels_with_void_labels_only_in_the_test_data():
    tokens, labels = make_data(shape=(30, 4, 5))
    test = tokens, labels.masked_fill(tokens == 2, 255)
    module = Copier(lambda y: y.movedim(-1, 1))
    loss = partial(cross_entropy, ignore_index=255)
    accuracy = measure(module, loss, (tokens, torch.zeros_like(labels)), test=test)
    assert accuracy == share((tokens == labels)[tokens != 2])


@pytest.mark.parametrize("join", [partial(pad_sequence, batch_first=True), torch.cat])
def test_samples_of_unequal_length_count_by_their_tokens(join):
    rows = enumerate(zip(*make_data(), strict=True))
    items = [(tokens[: 1 + i % 7], labels[: 1 + i % 7]) for i, (tokens, labels) in rows]

    def collate(items):
        tokens, labels = zip(*items, strict=True)
        return join(tokens), join([row + 100 for row in labels]) - 100

    accuracy = measure(Copier(), token_loss, items, collate_fn=collate, evaluation_batch=1)
    assert accuracy == share(torch.cat([tokens == labels for tokens, labels in items]))


def test_many_clients_and_several_stepsizes():
    tokens, labels = data = make_data(shape=(200, SIZE))
    problem = make_problem(Copier(), token_loss, data, n_workers=70, batch=2)
    assert problem._evaluation.merges_shards
    trace = ag.simulate("pure", "sqrt", n_workers=70, steps=3)
    result = ag.replay(trace, problem, [0.1, 30, 100], evaluations=1)
    for x, accuracy in zip(result.models.T, result.accuracy[-1], strict=True):
        assert accuracy == share(problem.module_at(x)(tokens).argmax(-1) == labels)


def attend(y):
    return functional.scaled_dot_product_attention(*[y[:, None]] * 3, is_causal=True)


class UnequalBags(nn.EmbeddingBag):
    def forward(self, tokens):
        offsets = torch.arange(len(tokens) + 1) ** 2 * SIZE // len(tokens)
        return super().forward(tokens.flatten(), offsets, tokens.flatten().to(self.weight) / 9)


def make_classifier(*layers):
    tokens, labels = make_data(shape=(SIZE, SIZE))
    body = nn.Sequential(*layers, nn.Flatten())
    module = nn.Sequential(body, nn.Linear(body(tokens).shape[1], SIZE)).double()
    return make_problem(module, cross_entropy, (tokens, labels[:, 0]), n_workers=1)


@pytest.mark.parametrize(
    "make_layers",
    [
        lambda: [Copier(), nn.TransformerEncoderLayer(SIZE, 2, 16, 0.0, batch_first=True)],
        lambda: [Copier(attend)],
        lambda: [nn.EmbeddingBag(SIZE, 4, padding_idx=0)],
        lambda: [nn.EmbeddingBag(SIZE, 4, mode="max")],
        lambda: [UnequalBags(SIZE, 4, mode="sum", include_last_offset=True)],
    ],
)
def test_hessian_products_of_attention_and_bags_are_exact(make_layers):
    torch.manual_seed(0)
    problem = make_classifier(*make_layers())
    x = problem.x0
    direction = np.random.default_rng(0).normal(size=x.size)
    ahead, behind = (problem.full_gradient(x + step * direction) for step in (1e-8, -1e-8))
    product = problem.hessian_product(x, direction, 0)
    np.testing.assert_allclose(product, (ahead - behind) / 2e-8, atol=1e-6)


class Sine(torch.autograd.Function):
    @staticmethod
    def forward(ctx, y):
        ctx.save_for_backward(y)
        return y.sin()

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx, outer):
        return outer * ctx.saved_tensors[0].cos()


def test_other_layers_use_differences():
    problems = [make_classifier(Copier(sine)) for sine in (torch.sin, Sine.apply)]
    exact, estimated = (ag.theory.estimate_constants(p, f_star=0, n_samples=2) for p in problems)
    assert estimated.smoothness == pytest.approx(exact.smoothness, rel=1e-3)
    assert "differences" in str(estimated.sources["smoothness"])
    assert "differences" not in str(exact.sources["smoothness"])
