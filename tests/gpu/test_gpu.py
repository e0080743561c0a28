"""The whole path on a GPU, against the CPU and against plain PyTorch loops.

Sums on a GPU have a varying order, so the tolerances apply to norms.
"""

import copy
import gc
import time
from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

import asgrad as ag
from asgrad.experiments.comparison.running import cost
from asgrad.problems.torch import TorchProblem
from serving import in_process
from serving.conftest import submit

pytestmark = [
    pytest.mark.filterwarnings("ignore:RNN module weights are not part of single contiguous"),
    pytest.mark.filterwarnings("default:.*:UserWarning:torch"),
]
LABELS = torch.arange(24) % 3


@pytest.fixture(autouse=True)
def seeded(device):
    torch.manual_seed(0)


def assert_close(actual, expected, tolerance=1e-3):
    actual, expected = (np.asarray(torch.as_tensor(x).detach().cpu()) for x in (actual, expected))
    assert np.linalg.norm(actual - expected) <= tolerance * np.linalg.norm(expected)


def flatten(module):
    return parameters_to_vector(module.parameters()).detach().cpu()


def make_perceptron(width=16):
    return nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, 3))


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(50, 32), nn.Linear(32, 3)
        self.block = nn.TransformerEncoderLayer(32, 2, 32, 0.0, "gelu", batch_first=True)

    def forward(self, tokens):
        return self.head(self.block(self.embedding(tokens)).mean(1))


class Recurrent(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.lstm, self.head = nn.LSTM(4, 8, 2, batch_first=True, dropout=dropout), nn.Linear(8, 3)

    def forward(self, rows):
        return self.head(self.lstm(rows)[0][:, -1])


class GraphNetwork(nn.Module):
    """Adds the messages of each sample's edges with `index_add`, which is atomic on CUDA."""

    def __init__(self, dtype=torch.float32, normalizes=False):
        super().__init__()
        self.dtype, self.edge, self.head = dtype, nn.Linear(4, 8), nn.Linear(8, 3)
        self.norm = nn.BatchNorm1d(8) if normalizes else nn.Identity()

    def forward(self, edges):
        n_samples, n_edges, _ = edges.shape
        messages = self.edge(edges).flatten(0, 1).to(self.dtype)
        owners = (torch.arange(n_samples * n_edges) // n_edges).to(edges.device)
        sums = messages.new_zeros(n_samples, 8).index_add(0, owners, messages)
        return self.head(self.norm(sums.float()))


class LanguageModel(nn.Module):
    """Returns its own loss."""

    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(20, 8), nn.Linear(8, 20)

    def forward(self, input_ids, labels):
        return cross_entropy(self.head(self.embedding(input_ids))[:, :-1].mT, labels[:, 1:])


def make_convolutional():
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten(), nn.Linear(64, 3)
    return nn.Sequential(*layers)


def assert_gradient_matches_cpu(device, module, data, loss=cross_entropy, **options):
    inputs, targets = data
    reference = copy.deepcopy(module)
    loss(reference(**inputs) if isinstance(inputs, dict) else reference(inputs), targets).backward()
    expected = parameters_to_vector(part.grad for part in reference.parameters())
    problem = TorchProblem(module, loss, data, n_workers=1, device=device, **options)
    assert_close(problem.gradient(problem.x0, 0), expected, 0.1 if options else 1e-3)


MODULES = {
    "perceptron": lambda: (make_perceptron(), torch.randn(24, 8)),
    "batch norm": lambda: (make_convolutional(), torch.randn(24, 1, 6, 6)),
    "lstm": lambda: (Recurrent(0.0), torch.randn(24, 2, 4)),
    "graph": lambda: (GraphNetwork(normalizes=True), torch.randn(24, 10, 4)),
    "bfloat16 graph": lambda: (GraphNetwork(torch.bfloat16), torch.randn(24, 10, 4)),
    "bfloat16 transformer": lambda: (Transformer(), torch.randint(50, (3, 512))),
}


@pytest.mark.parametrize("name", MODULES)
def test_gradient_matches_cpu(name, device):
    module, inputs = MODULES[name]()
    options = {"autocast": "bfloat16"} if "bfloat16" in name else {}
    assert_gradient_matches_cpu(device, module, (inputs, LABELS[: len(inputs)]), **options)


def test_dropout_of_an_lstm_follows_the_seed(device):
    data = torch.randn(24, 2, 4), LABELS
    problem = TorchProblem(Recurrent(0.5), cross_entropy, data, n_workers=1, device=device)
    first, other, again = (
        problem.gradient(problem.x0, 0, 0, np.random.default_rng(seed)) for seed in (1, 2, 1)
    )
    assert_close(again, first, 1e-4)
    assert np.linalg.norm(other - first) > 1e-3 * np.linalg.norm(first)


@pytest.mark.parametrize("torch_steps", [True, False])
@pytest.mark.parametrize(
    ("recipe", "make_optimizer"),
    [
        (
            "adam:weight_decay=0.1,decoupled=true",
            lambda parts: torch.optim.AdamW(parts, 0.01, weight_decay=0.1),
        ),
        ("heavy-ball:momentum=0.9", lambda parts: torch.optim.SGD(parts, 0.01, momentum=0.9)),
    ],
    ids=["adamw", "momentum"],
)
def test_steps_match_a_plain_loop(recipe, make_optimizer, torch_steps, device):
    module, data = make_perceptron(), (torch.randn(24, 8), LABELS)
    options = {"n_workers": 1, "device": device, "torch_steps": torch_steps}
    problem = TorchProblem(module, cross_entropy, data, **options)
    trace = ag.simulate(f"pure+clip:threshold=0.1+{recipe}", "fixed", n_workers=1, steps=10)
    last, mean = (ag.replay(trace, problem, 0.01, evaluations=1, average=a) for a in (False, True))
    optimizer, models = make_optimizer(module.parameters()), [flatten(module)]
    for _ in range(10):
        optimizer.zero_grad()
        cross_entropy(module(data[0]), data[1]).backward()
        nn.utils.clip_grad_norm_(module.parameters(), 0.1)
        optimizer.step()
        models.append(flatten(module))
    changes = torch.stack(models) - models[0]
    assert_close(last.models[:, 0] - problem.x0, changes[-1], 0.01)
    average = changes[0]
    for t in range(1, 11):
        average = average + 9 / (t + 8) * (changes[t] - average)
    assert_close(mean.models[:, 0] - problem.x0, average, 0.01)


def test_replay_is_exact_with_deterministic_algorithms(device):
    module, inputs = MODULES["perceptron" if device == "mps" else "bfloat16 graph"]()
    data = inputs, LABELS
    torch.use_deterministic_algorithms(True)  # on MPS, index_add has none
    try:
        problem = TorchProblem(module, cross_entropy, data, n_workers=3, batch=4, device=device)
        run = ag.train(problem, "pure", 0.1, steps=20, dtype="float32")
        again = ag.replay(run.trace, problem, 0.1, dtype="float32", evaluations=1)
    finally:
        torch.use_deterministic_algorithms(False)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


@pytest.mark.filterwarnings("ignore:.*is usual on a GPU without deterministic algorithms")
@pytest.mark.usefixtures("no_figures")
def test_comparison_is_stored_resumed_and_evaluated(device, summary, tmp_path, monkeypatch):
    edges = torch.randn(48, 10, 4)
    data = edges, edges.sum(1)[:, :3].argmax(1)
    options = {"n_workers": 2, "batch": 8, "device": device, "autocast": "bfloat16"}
    problem = TorchProblem(
        GraphNetwork(torch.bfloat16), cross_entropy, data, torch_steps=True, **options
    )
    estimates, check = [], cost.ComparisonCost.check
    monkeypatch.setattr(
        cost.ComparisonCost,
        "check",
        lambda self, *a, **k: (estimates.append(self.seconds), check(self, *a, **k)),
    )
    setting = {"stepsizes": [0.02], "evaluations": 2, "metric": "loss", "out": tmp_path / "run"}
    setting["steps"] = 20 if device == "gpu" else 1000
    first = ag.compare(problem, "fixed:1,2", "pure+adam", seeds=1, **setting)
    start = time.perf_counter()
    resumed = ag.compare(problem, "fixed:1,2", "pure+adam", seeds=2, resume=True, **setting)
    summary["Resumed comparison"] = f"{time.perf_counter() - start:.1f} s"
    if estimates:
        summary["Resumed comparison"] += (
            f"; the estimate for all its runs was {estimates[-1]:.1f} s"
        )
    assert [cell.seed for cell in resumed.cells] == [0, 1]
    assert resumed.cells[0].loss == first.cells[0].loss
    stored = ag.Comparison.load(tmp_path / "run")
    (accuracies,) = stored.evaluate(problem, lambda y, found: np.mean(y == found)).values()
    assert accuracies == pytest.approx([cell.accuracy for cell in resumed.cells], abs=0.15)
    assert min(accuracies) > 0.6


@contextmanager
def little_memory(device):
    """Let the process allocate hardly any more memory on the device."""
    gc.collect()
    if device == "gpu":
        from problems.torch.fake_device import STATE

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(STATE, "capacity", 10_000)
            yield
        return
    backend = getattr(torch, device)
    backend.empty_cache()
    backend.set_per_process_memory_fraction(1e-6)
    try:
        yield
    finally:
        backend.set_per_process_memory_fraction(1.0)


@pytest.fixture
def wide(device):
    """A module, its data and its problem. On a real device, it has 12 million parameters."""
    module = make_perceptron(1000 if device == "gpu" else 1_000_000)
    data = torch.randn(24, 8), LABELS
    options = {"n_workers": 1, "device": device, "torch_steps": True}
    return module, data, TorchProblem(module, cross_entropy, data, **options)


@pytest.mark.filterwarnings("ignore:replay. the memory ran out, so this run starts again")
@pytest.mark.usefixtures("no_figures")
def test_comparison_resumes_after_the_device_was_full(wide, device, tmp_path):
    setting = {"stepsizes": [1e-6], "steps": 3, "evaluations": 1, "metric": "loss"}
    arguments, out = (wide[2], "fixed", "pure"), tmp_path / "run"
    (expected,) = ag.compare(*arguments, seeds=1, out=out, **setting).cells
    with little_memory(device), pytest.raises(ag.AsgradError, match="ran out of memory"):
        ag.compare(*arguments, seeds=2, out=out, resume=True, **setting)
    resumed = ag.compare(*arguments, seeds=2, out=out, resume=True, **setting)
    assert [cell.loss for cell in resumed.cells] == pytest.approx([expected.loss] * 2, rel=1e-3)


def test_time_and_memory_beside_a_plain_loop(wide, device, summary):
    module, data, problem = wide
    steps = 10 if device == "gpu" else 200
    trace = ag.simulate("pure+adam", "fixed", n_workers=1, steps=steps)

    def run_plain_loop():
        model, (inputs, labels) = copy.deepcopy(module).to(device), (x.to(device) for x in data)
        optimizer = torch.optim.Adam(model.parameters(), 1e-7)
        for _ in range(steps):
            optimizer.zero_grad()
            cross_entropy(model(inputs), labels).backward()
            optimizer.step()
        return flatten(model)

    def run_replay():
        return torch.from_numpy(ag.replay(trace, problem, 1e-7, evaluations=0).models[:, 0])

    losses = []
    for name, run in ("plain loop", run_plain_loop), ("replay", run_replay):
        run()  # loads the kernels
        if device == "cuda":
            torch.cuda.reset_peak_memory_stats()
        start = time.perf_counter()
        model = run()
        text = f"{time.perf_counter() - start:.2f} s"
        if device == "cuda":
            text += f", peak memory {torch.cuda.max_memory_allocated() / 1e6:.0f} MB"
        summary[f"{steps} Adam steps on {problem.dim:,} parameters, {name}"] = text
        losses.append(problem.loss(problem.x0) - problem.loss(model.numpy()))
    assert losses[1] == pytest.approx(losses[0], rel=0.05)


def test_one_joined_worker_matches_a_plain_loop(device, monkeypatch, tmp_path):
    model, inputs = make_perceptron().to(device), torch.randn(24, 8).to(device)
    expected = copy.deepcopy(model)

    def step(module, optimizer):
        optimizer.zero_grad()
        cross_entropy(module(inputs), LABELS.to(device)).backward()
        optimizer.step()

    result = in_process.start(
        monkeypatch, SimpleNamespace(submit=submit), tmp_path / "run", steps=4
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            step(model, optimizer)
    result()
    optimizer = torch.optim.SGD(expected.parameters(), 0.5)
    for _ in range(4 * 3):  # rounds of three steps
        step(expected, optimizer)
    assert_close(flatten(model), flatten(expected))


# An index out of range leaves CUDA unusable, so the tests that could cause one come last.


def test_padding_label_is_never_passed_as_a_token(device):
    tokens = torch.randint(1, 20, (200, 6))
    labels = tokens.clone()
    tokens[-1, 3:], labels[-1, 3:] = 0, -100
    module, data = LanguageModel(), ({"input_ids": tokens, "labels": labels}, labels)
    problem = TorchProblem(module, lambda loss, _: loss, data, n_workers=1, batch=4, device=device)
    assert problem.loss(problem.x0) == pytest.approx(module(tokens, labels).item(), rel=1e-3)


def test_labels_of_two_tasks_stay_in_range(device):
    def loss(outputs, targets):
        return sum(map(cross_entropy, outputs.split([3, 7], 1), targets.unbind(1), strict=True))

    data = torch.randn(24, 4), torch.stack([LABELS, torch.arange(24) % 7], 1)
    assert_gradient_matches_cpu(device, nn.Linear(4, 10), data, loss)
