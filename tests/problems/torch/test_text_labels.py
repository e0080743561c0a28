"""Labels are shifted once, padding is verified, and a perplexity belongs to one task."""

import math
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

import asgrad as ag
from asgrad.engine.replay.corrections import find_corrections
from asgrad.methods.recipes import parse_recipe
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.problems.torch import TokenWindows, TorchProblem

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]
RNG = np.random.default_rng(0)
TEXT = RNG.integers(11, size=16)
ROWS = torch.tensor(TEXT).unfold(0, 7, 1)
X, NEXT = ROWS[:, :-1].contiguous(), ROWS[:, 1:].contiguous()
INPUTS, LABELS = torch.tensor(RNG.integers(11, size=(2, 12, 6)))
MASK = torch.arange(6) < torch.tensor([1, 6, 2, 5, 1, 1, 6, 3, 1, 4, 6, 2])[:, None]
PADDED = LABELS.masked_fill(~MASK, -100)


def plain(scores, labels):
    return cross_entropy(scores.mT, labels)


def by_hand(scores, labels):
    logs = scores.log_softmax(-1).gather(-1, labels.clamp(min=0)[..., None])[..., 0]
    return -logs[labels >= 0].mean()


def shifting(scores, labels):
    return plain(scores[:, :-1], labels[:, 1:])


def own(outputs, labels):
    return outputs["loss"]


class Bigram(nn.Module):
    """Has the interface of a causal model of Hugging Face, and a second head."""

    class Config:
        is_encoder_decoder = False

    def __init__(self, loss=shifting, second_loss=None):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.second = nn.Embedding(11, 11).double(), nn.Embedding(11, 11).double()
        self.config, self.loss, self.second_loss = self.Config(), loss, second_loss

    def generate(self):
        raise NotImplementedError

    def forward(self, input_ids, attention_mask=None, labels=None):
        outputs = {"logits": self.table(input_ids), "second": self.second(input_ids)}
        if labels is not None:
            outputs["loss"] = self.loss(outputs["logits"], labels)
            if self.second_loss:
                outputs["loss"] += self.second_loss(outputs["second"], labels)
        return outputs


def on_logits(loss):
    return lambda outputs, labels: loss(outputs["logits"], labels)


def build(model, loss, data, **options):
    is_text = isinstance(data, TokenWindows)
    options = {"n_workers": 1, "batch": len(data) if is_text else None} | options
    return TorchProblem(model, loss, data, **options)


def get_loss(*args, **options):
    problem = build(*args, **options)
    return pytest.approx(problem.loss(problem.x0))


def get_gradient(model, loss):
    parts = torch.autograd.grad(loss, list(model.parameters()), materialize_grads=True)
    return pytest.approx(torch.cat([part.flatten() for part in parts]).numpy())


def get_likelihood(problem):
    options = {"stepsizes": [0.1], "seeds": 1, "evaluations": 2, "threads": 1, "steps": 1}
    result = ag.compare(problem, "fixed", ["sync"], metric="perplexity", **options)
    return math.log(result.scenarios[0].start["perplexity"])


def make_split(rows):
    return [{"input_ids": row.tolist(), "attention_mask": [1] * len(row)} for row in rows]


def test_windows_that_start_with_one_value_fit_a_loss_without_cross_entropy():
    model = Bigram(lambda scores, labels: by_hand(scores[:, :-1], labels[:, 1:]))
    text = np.r_[np.full(9, 4), TEXT]
    rows = torch.tensor(text).unfold(0, 6, 1)[:-1]
    assert shifting(model.table(rows), rows).item() == get_loss(model, own, TokenWindows(text, 6))


@pytest.mark.parametrize(("second", "targets"), [(plain, NEXT), (shifting, X)])
def test_term_beside_the_own_loss_gets_the_targets_that_it_expects(second, targets):
    def loss(outputs, labels):
        return outputs["loss"] + second(outputs["second"], labels)

    model = Bigram()
    assert loss(model(X, labels=X), targets).item() == get_loss(model, loss, TokenWindows(TEXT, 6))


def test_labels_that_equal_the_inputs_become_the_next_tokens_unless_declared():
    model, loss = Bigram(), on_logits(plain)
    assert shifting(model.table(X), X).item() == get_loss(model, loss, (X, X))
    assert plain(model.table(X), X).item() == get_loss(model, loss, (X, X), shifts_labels=True)


def test_labels_with_a_mask_that_are_never_shifted_are_rejected(error_line):
    loss = on_logits(lambda scores, targets: plain(scores, targets[0]))
    assert "learn to copy" in error_line(lambda: build(Bigram(), loss, (INPUTS, (INPUTS, MASK))))


def test_undecided_shift_must_be_declared(error_line):
    model, data = Bigram(), TokenWindows(TEXT, 6)
    later = on_logits(lambda scores, labels: plain(scores[:, :-2], labels[:, 2:]))
    assert "pass shifts_labels=True" in error_line(lambda: build(model, later, data))
    for shifts, labels in (True, X), (False, NEXT):
        assert later(model(X), labels).item() == get_loss(model, later, data, shifts_labels=shifts)


def test_split_without_labels_needs_the_shift_if_augment_may_mask_it(error_line):
    model, arguments = Bigram(), (on_logits(plain), make_split(X))
    keep = lambda inputs, rng: inputs  # noqa: E731
    assert "shifts_labels" in error_line(lambda: build(model, *arguments, augment=keep))
    got = get_loss(model, *arguments, augment=keep, shifts_labels=False)
    assert shifting(model.table(X), X).item() == got


@pytest.mark.parametrize("loss", [own, on_logits(plain)])
def test_test_split_is_fitted_apart_from_the_training_windows(loss):
    model, rows = Bigram(), [row[: 2 + i % 5] for i, row in enumerate(INPUTS)]
    problem = build(model, loss, TokenWindows(TEXT, 6), test=make_split(rows), evaluation_batch=5)
    scores = model.table(torch.cat([row[:-1] for row in rows]))
    expected = cross_entropy(scores, torch.cat([row[1:] for row in rows]))
    assert problem.test_loss(problem.x0) == pytest.approx(expected.item())


def test_predictions_and_augment_keep_the_targets_of_windows(error_line):
    def hide_threes(inputs, targets, rng):
        return inputs, targets.masked_fill(targets == 3, -100)

    model, data = Bigram(), TokenWindows(TEXT, 6)
    problem = build(model, own, data, augment=hide_threes)
    assert torch.equal(problem.predictions(problem.x0)[1], NEXT)
    expected = shifting(model.table(X), X.masked_fill(X == 3, -100))
    assert problem.gradient(problem.x0, 0) == get_gradient(model, expected)
    copy = lambda inputs, targets, rng: (inputs, inputs)  # noqa: E731
    assert "got its inputs" in error_line(lambda: build(model, own, data, augment=copy))


def test_padding_that_changes_the_loss_is_rejected(error_line):
    class Pooling(nn.Embedding):
        def forward(self, input_ids, attention_mask):
            return super().forward(input_ids).mean(1)

    split = [item | {"label": 0} for item in make_split(torch.ones(n).long() for n in (2, 5, 3))]
    line = error_line(lambda: build(Pooling(2, 2), cross_entropy, split))
    assert "DataCollatorWithPadding" in line


def with_second(main, second):
    def loss(outputs, labels):
        return main(outputs["logits"], labels) + 0.1 * second(outputs["second"], labels)

    return loss


def selected(scores, labels):
    return cross_entropy(scores[labels >= 0], labels[labels >= 0])


def of_parity(scores, labels):
    return cross_entropy(scores[:, 0, :2], labels[:, 0] % 2)


def z_loss(scores, labels):
    return scores.logsumexp(-1)[labels >= 0].square().mean()


def weighted_by_hand(scores, labels):
    return (cross_entropy(scores.mT, labels, reduction="none") * (1 + labels % 3)).mean()


def in_chunks(scores, labels):
    parts = zip(scores.mT.chunk(3, 2), labels.chunk(3, 1), strict=True)
    return sum(cross_entropy(*part, reduction="sum") for part in parts) / (labels >= 0).sum()


@pytest.mark.parametrize(
    ("model", "loss"),
    [
        (Bigram(), with_second(by_hand, plain)),
        (Bigram(), with_second(by_hand, of_parity)),
        (Bigram(), with_second(selected, selected)),
        (Bigram(), with_second(selected, of_parity)),
        (Bigram(), with_second(plain, z_loss)),
        (Bigram(), on_logits(weighted_by_hand)),
        (Bigram(), on_logits(in_chunks)),
        (Bigram(in_chunks, z_loss), own),
    ],
)
def test_perplexity_is_that_of_the_main_term(model, loss):
    problem = build(model, loss, (INPUTS, PADDED), evaluation_batch=5)
    assert get_likelihood(problem) == pytest.approx(plain(model.table(INPUTS), PADDED).item())


@pytest.mark.parametrize(
    ("model", "loss"),
    [
        (Bigram(by_hand), own),
        (Bigram(by_hand, plain), own),
        (Bigram(plain, of_parity), own),
        (Bigram(by_hand), lambda out, y: out["loss"] + plain(out["second"], y)),
        (Bigram(plain), lambda out, y: out["loss"] + plain(out["second"], y)),
        (Bigram(), with_second(plain, by_hand)),
    ],
)
def test_unclear_likelihood_must_be_stated(model, loss, error_line):
    def likelihood(outputs, labels):
        return plain(outputs["logits"], labels), (labels >= 0).sum()

    make = partial(build, model, loss, (INPUTS, PADDED), evaluation_batch=5)
    assert "likelihood=" in error_line(lambda: get_likelihood(make()))
    expected = plain(model.table(INPUTS), PADDED).item()
    assert get_likelihood(make(likelihood=likelihood)) == pytest.approx(expected)


class SelfLabeled(Bigram):
    """Takes its labels from its inputs."""

    def forward(self, input_ids):
        return super().forward(input_ids[:, :-1], labels=input_ids[:, 1:])


def test_auxiliary_call_of_a_module_without_labels_is_not_the_likelihood(error_line):
    model = SelfLabeled(by_hand, lambda scores, labels: 0.3 * plain(scores, labels))
    assert "likelihood=" in error_line(lambda: get_likelihood(build(model, own, (X, X[:, 1:]))))


def test_auxiliary_call_of_an_own_loss_on_windows_is_not_the_likelihood(error_line):
    model = Bigram(lambda scores, labels: by_hand(scores[:, :-1], labels[:, 1:]), shifting)
    problem = build(model, own, TokenWindows(TEXT, 6))
    assert "likelihood=" in error_line(lambda: get_likelihood(problem))


def test_small_penalty_of_a_module_without_labels_is_left_out():
    model = SelfLabeled(plain, lambda scores, labels: 0.01 * z_loss(scores, labels))
    expected = plain(model.table(X[:, :-1]), X[:, 1:]).item()
    assert get_likelihood(build(model, own, (X, X[:, 1:]))) == pytest.approx(expected)


def test_stated_likelihood_counts_the_tokens_of_a_hidden_mask():
    model = Bigram(lambda scores, targets: by_hand(scores, targets[0].where(targets[1], -100)))
    stated = lambda outputs, targets: (outputs["loss"], targets[1].sum())  # noqa: E731
    got = get_loss(model, own, (INPUTS, (LABELS, MASK)), likelihood=stated, evaluation_batch=5)
    assert plain(model.table(INPUTS), PADDED).item() == got


@pytest.mark.parametrize(
    "likelihood",
    [
        lambda out, y: out["loss"],
        lambda out, y: (y.numel(), out["loss"]),
        lambda out, y: (-out["loss"], y.numel()),
        lambda out, y: (out["loss"], y >= 0),
        lambda out, y: (out["nll"], y.numel()),
    ],
)
def test_wrong_likelihood_is_rejected_by_the_constructor(likelihood, error_line):
    line = error_line(lambda: build(Bigram(plain), own, (INPUTS, LABELS), likelihood=likelihood))
    assert "must return the mean negative log-likelihood" in line


def test_loss_that_rejects_a_batch_without_labels_is_weighted_by_its_tokens():
    def strict(scores, labels):
        assert (labels[:, 1:] >= 0).any()
        return shifting(scores, labels)

    model, labels = Bigram(), PADDED.clone()
    labels[:, 1] = 3
    got = get_loss(model, on_logits(strict), (INPUTS, labels), evaluation_batch=5)
    assert shifting(model.table(INPUTS), labels).item() == got


def test_own_loss_that_sums_is_rejected_despite_dropout(error_line):
    def total(scores, labels):
        return cross_entropy(nn.functional.dropout(scores).mT, labels, reduction="sum")

    assert "must be a mean" in error_line(lambda: build(Bigram(total), own, (INPUTS, LABELS)))


def test_uint8_targets_are_scaled_for_outputs_in_a_tuple():
    class Decoder(nn.Linear):
        def forward(self, images):
            return super().forward(images), images.mean(1)

    model, images = Decoder(6, 6), (20 * INPUTS).byte()
    loss = lambda outputs, targets: mse_loss(outputs[0], targets.float())  # noqa: E731
    assert loss(model(images / 255), images / 255).item() == get_loss(model, loss, (images, images))


def test_uint8_targets_are_scaled_for_flat_outputs():
    model, images = (
        nn.Sequential(nn.Flatten(), nn.Linear(6, 6)),
        (20 * INPUTS).byte().view(-1, 2, 3),
    )
    loss = lambda outputs, targets: mse_loss(outputs.view(-1, 2, 3), targets.float())  # noqa: E731
    assert loss(model(images / 255), images / 255).item() == get_loss(model, loss, (images, images))


def masked_by_hand(scores, targets):
    return by_hand(scores, targets[0].where(targets[1], -100))


def masked(scores, targets):
    return plain(scores, targets[0].where(targets[1], -100))


def with_gradient_penalty(scores, targets):  # it fails in the search for the likelihood
    with torch.enable_grad():
        leaf = scores.detach().requires_grad_()
        torch.autograd.grad(masked(leaf, targets), leaf)
    return masked(scores, targets)


@pytest.mark.parametrize(
    "losses",
    [(masked_by_hand,), (masked, masked), (masked, masked_by_hand), (with_gradient_penalty,)],
)
def test_mask_among_the_targets_needs_no_likelihood(losses):
    model, targets = Bigram(*losses), (LABELS, MASK)
    expected = model(INPUTS, labels=targets)["loss"].item()
    assert expected == get_loss(model, own, (INPUTS, targets), evaluation_batch=5)


def test_lack_of_memory_in_a_trial_chooses_no_result():
    def loss(outputs, labels):
        if (labels == labels[0, 0]).all():
            raise torch.OutOfMemoryError
        return plain(outputs["logits"], labels)

    with pytest.raises(torch.OutOfMemoryError):
        build(Bigram(), loss, (INPUTS, LABELS))


def collate_answers(rows, n_hidden=2):
    ids = torch.stack(rows)
    return {"input_ids": ids, "labels": ids.masked_fill(torch.arange(6) < n_hidden, -100)}


def collate_texts(rows, n_hidden=2):
    return collate_answers(rows, 0)


def test_another_collate_fn_is_another_problem():
    def describe(collate):
        return fingerprint(build(Bigram(), own, list(INPUTS), collate_fn=collate))

    saved, bound = describe(collate_answers), describe(partial(collate_answers))
    assert not difference(saved, describe(collate_answers))
    assert "collate_texts" in difference(saved, describe(collate_texts))
    assert "n_hidden" in difference(bound, describe(partial(collate_answers, n_hidden=3)))
    assert "collate_texts" in difference(bound, describe(partial(collate_texts)))


def test_only_unusual_shifts_are_named_as_corrected():
    def is_named(model, **options):
        problem = build(model, own, TokenWindows(TEXT, 6), **options)
        return "shift of labels" in find_corrections("0.19.0", problem, parse_recipe("", "sync"))

    assert not is_named(Bigram(), test=TokenWindows(TEXT.copy(), 6))
    assert is_named(Bigram(), test=make_split(INPUTS))
    assert is_named(Bigram(lambda scores, labels: by_hand(scores[:, :-1], labels[:, 1:])))


def test_tokens_may_be_a_whole_float(error_line):
    problem = build(Bigram(), own, TokenWindows(TEXT, 6), batch=2)
    simulate = partial(ag.simulate, "pure", "fixed", n_workers=1, problem=problem)
    assert simulate(tokens=1.2e2).n_gradients == 10
    assert "must be an integer" in error_line(lambda: simulate(tokens=1.5))
    options = {"stepsizes": [0.1], "seeds": 1, "evaluations": 2, "threads": 1}
    assert ag.compare(problem, "fixed", ["sync"], tokens=1.2e2, **options).horizon.gradients == 10


def test_documents_of_unequal_lengths_are_no_text(error_line):
    documents = np.array([[1, 2, 3, 4], [5, 6, 7]], dtype=object)
    assert "tokens must be" in error_line(lambda: TokenWindows(documents, 2))
    column = type("Column", (), {"__len__": lambda _: 2, "__getitem__": lambda _, i: documents[i]})
    assert "np.concatenate" in error_line(lambda: TokenWindows(column(), 2))


def test_nested_checkpoint_is_rejected(error_line):
    x0 = {"model": Bigram().state_dict()}
    line = error_line(lambda: build(Bigram(), own, (INPUTS, LABELS), x0=x0))
    assert "pass only the model's entry" in line
