"""Which PyTorch problems the convergence theorems cover."""

import copy
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.problems.torch import TorchProblem, traits
from asgrad.problems.torch.global_rng import get_global_rng_state
from asgrad.theory.assumptions import INDEPENDENT, SMOOTH, UNBIASED, check_assumptions

pytestmark = pytest.mark.slow
INPUTS = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS[:, 0] > 0).long()
WEIGHTS = torch.tensor([1.0, 5.0])


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return zip(INPUTS, LABELS, strict=True)


def make_problem(*layers, loss=functional.cross_entropy, data=(INPUTS, LABELS), **options):
    torch.manual_seed(0)
    module = options.pop("module", nn.Sequential(nn.Linear(4, 4), *layers, nn.Linear(4, 2)))
    return TorchProblem(module, loss, data, **{"n_workers": 2, "batch": 8, **options})


def check(problem):
    """Return the unmet and the unchecked assumptions."""
    constants = check_assumptions(ag.theory.Constants(), problem)
    return [name for name, _ in constants.unmet], [name for name, _ in constants.unchecked]


def weigh(outputs, targets):
    return functional.cross_entropy(outputs, targets, WEIGHTS)


def center(items):
    inputs, targets = torch.utils.data.default_collate(items)
    return inputs - inputs.mean(0), targets


@pytest.mark.parametrize(
    ("layers", "options", "unmet"),
    [
        ([nn.Tanh(), nn.LayerNorm(4), nn.GELU(), nn.ELU(), nn.SiLU(), nn.Dropout(0.0)], {}, []),
        ([Apply(lambda x: x.relu() ** 2)], {}, []),
        ([Apply(lambda x: x + torch.ones_like(x) + x.new_ones(4) + torch.ones(4).to(x))], {}, []),
        ([nn.ReLU()], {}, [SMOOTH]),
        ([nn.SELU()], {}, [SMOOTH]),
        ([nn.PReLU()], {}, [SMOOTH]),
        ([nn.MaxPool1d(3, 1, 1)], {}, [SMOOTH]),
        ([], {"autocast": "bfloat16"}, [SMOOTH]),
        ([nn.Dropout()], {}, [UNBIASED]),
        ([nn.BatchNorm1d(4)], {}, [UNBIASED]),
        ([nn.BatchNorm1d(4)], {"batch": None}, []),
        ([nn.BatchNorm1d(4)], {"batch": None, "evaluation_batch": 20}, [UNBIASED]),
        ([], {"loss": nn.CrossEntropyLoss(WEIGHTS)}, [UNBIASED]),
        ([], {"loss": nn.CrossEntropyLoss(WEIGHTS), "batch": None, "evaluation_batch": 20}, []),
        ([], {"loss": weigh, "data": (INPUTS, (torch.arange(200) == 1).long())}, [UNBIASED]),
        ([], {"augment": lambda inputs, rng: inputs + rng.normal()}, [UNBIASED]),
        ([], {"evaluation_rows": 100}, [UNBIASED]),
        ([], {"data": Stream()}, [INDEPENDENT]),
        ([], {"data": list(Stream()), "collate_fn": torch.utils.data.default_collate}, []),
        ([], {"data": list(Stream()), "collate_fn": center}, [UNBIASED]),
    ],
)
def test_assumptions(layers, options, unmet):
    assert check(make_problem(*layers, **options)) == (unmet, [])


@pytest.mark.parametrize("kink", [nn.ReLU(True), nn.Hardswish(True), Apply(torch.relu_)])
def test_kinks_count_only_after_a_trained_layer(kink):
    layers = nn.Unflatten(1, (2, 2)), kink, nn.Flatten()
    module = nn.Sequential(nn.Linear(4, 4), *layers, nn.Linear(4, 2))
    assert check(make_problem(module=module))[0] == [SMOOTH]
    module[0].requires_grad_(False)
    assert check(make_problem(module=module)) == ([], [])


def test_rounding_errors_at_an_exact_fit_are_no_bias():
    torch.manual_seed(0)
    module = nn.Linear(4, 1)
    data = INPUTS, module(INPUTS).detach()
    problem = make_problem(module=module, loss=nn.MSELoss(), data=data, split="shared")
    assert check(problem) == (["a finite σ²"], [])


@pytest.mark.parametrize(
    ("batch", "split", "unmet"),
    [
        (8, "iid", ["a finite σ²", "a finite ζ²"]),
        (200, "iid", ["a finite ζ²"]),
        (200, "shared", []),
    ],
)
def test_least_squares_has_unbounded_constants(batch, split, unmet):
    options = {"module": nn.Linear(4, 1), "loss": nn.MSELoss(), "data": (INPUTS, INPUTS[:, :1])}
    assert check(make_problem(**options, batch=batch, split=split)) == (unmet, [])


def test_unknown_operation_and_failed_probe_are_not_checked(monkeypatch):
    problem = make_problem(Apply(lambda x: torch.where(x > 0, x, 0)))
    assert check(problem) == ([], [SMOOTH])
    monkeypatch.setattr(problem._module, "loss", lambda *_: 1 / 0)
    assert check(problem) == ([], [f"{SMOOTH} and {UNBIASED}"])


@pytest.mark.parametrize(
    "function",
    [lambda x: x * (x > 0), lambda x: x + (x.sign() - x).detach(), lambda x: x * x.data],
    ids=["mask", "straight-through", "data"],
)
def test_operation_that_bypasses_autograd_is_not_checked(function):
    assert check(make_problem(Apply(function))) == ([], [SMOOTH])


def test_probe_changes_nothing_and_printing_does_not_probe(monkeypatch):
    module = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2), nn.Dropout())
    problem = make_problem(module=module, gradient_norm=True)

    def get_state():
        tensors = [*module.state_dict().values(), *problem._module.module.state_dict().values()]
        arrays = [tensor.numpy() for tensor in tensors]
        return copy.deepcopy(arrays), get_global_rng_state(problem.device), problem.loss(problem.x0)

    before = get_state()
    check(problem)
    np.testing.assert_equal(get_state(), before)
    assert all(parameter.grad is None for parameter in module.parameters())
    trace = ag.simulate("sync", "fixed", n_workers=2, steps=3)
    with pytest.warns(AsgradWarning, match="Dropout.*BatchNorm"):
        certificate = ag.theory.certify(trace, problem, 0.1, constants=ag.theory.Constants())
    monkeypatch.setattr(traits, "_differentiate", lambda _: pytest.fail("probed"))
    assert "Dropout" in f"{certificate} {certificate!r}"


@pytest.mark.long
@pytest.mark.parametrize(
    ("activation", "dropout", "unmet"), [("gelu", 0.0, []), ("relu", 0.1, [SMOOTH, UNBIASED])]
)
def test_hugging_face_model_with_padding(activation, dropout, unmet):
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(
        vocab_size=9,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=8,
        hidden_act=activation,
        hidden_dropout_prob=dropout,
        attention_probs_dropout_prob=dropout,
    )

    def pad(items):
        tokens, labels = zip(*items, strict=True)
        ids = nn.utils.rnn.pad_sequence(list(tokens), batch_first=True)
        return {"input_ids": ids, "attention_mask": (ids > 0).long()}, torch.tensor(labels)

    problem = make_problem(
        module=transformers.BertForSequenceClassification(config),
        loss=lambda outputs, targets: functional.cross_entropy(outputs.logits, targets),
        data=[(torch.arange(1, 3 + i % 5), i % 2) for i in range(40)],
        collate_fn=pad,
    )
    assert check(problem) == (unmet, [])


def test_piecewise_linear_loss_has_no_smoothness_constant():
    problem = make_problem(module=nn.Linear(4, 1), loss=nn.L1Loss(), data=(INPUTS, INPUTS[:, :1]))
    constants = ag.theory.estimate_constants(problem, f_star=0)
    assert np.isnan(constants.smoothness)
    assert constants.unmet[0][0] == SMOOTH
    with pytest.raises(ag.AsgradError, match="pass a list of stepsizes"):
        ag.compare(problem, "fixed", ["sync"], steps=3, stepsizes="theory")


@pytest.mark.parametrize("form", ["tensors", "one-hot", "items"])
@pytest.mark.parametrize("rare", [0, 1, 2])
def test_weight_of_a_rare_class(rare, form):
    labels = (rare + 1 + LABELS) % 3
    labels[3] = rare
    data = INPUTS, functional.one_hot(labels).float() if form == "one-hot" else labels
    options = {"data": data, "split": "contiguous"}
    if form == "items":
        options |= {"data": list(zip(*data, strict=True))}
        options |= {"collate_fn": lambda items: torch.utils.data.default_collate(items)}

    def loss(outputs, targets, divide):
        weights = 1 + 49 * (targets[:, rare] if targets.ndim == 2 else targets == rare)
        each = functional.cross_entropy(outputs, targets, reduction="none")
        return (weights * each).sum() / divide(weights)

    for divide, unmet in ((torch.sum, [UNBIASED]), (len, [])):
        problem = make_problem(module=nn.Linear(4, 3), loss=partial(loss, divide=divide), **options)
        assert check(problem) == (unmet, [])


@pytest.mark.parametrize("name", ["CudnnRnnBackward0", "MiopenRnnBackward0"])
def test_recurrent_layers_of_gpus(name):
    assert hasattr(getattr(torch._C._functions, name), "_saved_mode")
    for mode, expected in enumerate([[("kinks", "Relu")], [], [], []]):  # ReLU, Tanh, LSTM, GRU
        node = type(name, (), {"name": lambda: name, "next_functions": (), "_saved_mode": mode})
        assert list(traits._inspect_graph(SimpleNamespace(grad_fn=node))) == expected
