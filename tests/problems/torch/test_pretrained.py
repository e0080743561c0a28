"""What pretrained models bring along, in small: adapters, next words, tokenizers, half floats."""

from __future__ import annotations

import copy
import threading
import time
from typing import NamedTuple

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn.utils.rnn import pad_sequence  # noqa: E402
from torch.utils.data import TensorDataset, default_collate  # noqa: E402

from asgrad.problems.torch import TorchProblem  # noqa: E402
from asgrad.problems.torch.state import load_state  # noqa: E402

CROSS = nn.functional.cross_entropy
ROWS = torch.randn(40, 4, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 3


class Adapted(nn.Module):
    """A frozen layer, and beside it one of low rank with Dropout, which adds nothing at first."""

    def __init__(self, alpha=1.0):
        super().__init__()
        torch.manual_seed(0)
        self.alpha, self.dropout = {"default": alpha}, nn.Dropout(0.5)
        self.layer, self.down = nn.Linear(4, 3).requires_grad_(False), nn.Linear(4, 2)
        self.up = nn.Linear(2, 3, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x):
        return self.layer(x) + self.alpha["default"] * self.up(self.down(self.dropout(x)))


def replays(run: ag.TrainingResult, problem: ag.Problem) -> bool:
    """Say whether the trace gives back the model."""
    again = ag.replay(run.trace, problem, run.stepsize, evaluations=0)
    return np.array_equal(again.models[:, 0], run.model)


def test_test_rows_meet_no_dropout_that_zeros_had_hidden():
    problem = TorchProblem(Adapted(), CROSS, ROWS, n_workers=1, batch=8, test=ROWS)
    run = ag.train(problem, "pure", 0.5, steps=30)
    with torch.no_grad():
        wanted = CROSS(problem.module_at(run.model).eval()(ROWS[0]), ROWS[1])
    assert run.test_loss[-1] == pytest.approx(float(wanted), rel=1e-6)


def test_a_run_goes_on_with_layers_that_are_set_as_they_were(tmp_path, refused):
    def train(alpha, resume):
        problem = TorchProblem(Adapted(alpha), CROSS, ROWS, n_workers=1, batch=8)
        ag.train(problem, "pure", 0.1, steps=3, checkpoints=ag.Checkpoints(tmp_path), resume=resume)

    train(8, False)
    assert "Adapted.alpha = 8.0, this one has 256.0" in refused(lambda: train(256, True))
    train(8, True)


def next_word(scores, words):
    """The loss of a language model."""
    return CROSS(scores[:, :-1].flatten(0, 1), words[:, 1:].flatten())


def each_word(scores, words):
    """That of one which tags them."""
    return CROSS(scores.flatten(0, 1), words.flatten())


class Speaker(nn.Module):
    """Scores of words from the word alone; with labels it says its loss."""

    def __init__(self, loss):
        super().__init__()
        torch.manual_seed(0)
        self.scores, self.loss = nn.Embedding(9, 9), loss

    def forward(self, words, labels=None):
        return self.scores(words) if labels is None else self.loss(self.scores(words), labels)


@pytest.mark.parametrize("loss", [next_word, each_word])
@pytest.mark.parametrize("inside", [False, True])
def test_a_loss_of_words_is_the_mean_over_those_that_it_looks_at(loss, inside):
    """Of a row of one word nothing is predicted."""
    texts = [torch.arange(length) * 4 % 9 for length in (2, 7, 3, 1, 8)]

    def padded(items):
        words, labels = (pad_sequence(items, True, filler) for filler in (0, -100))
        return (words, labels) if inside else words, labels

    said = (lambda value, _: value) if inside else loss
    problem = TorchProblem(
        Speaker(loss), said, texts, n_workers=1, batch=4, collate_fn=padded, evaluation_batch=1
    )
    words, labels = (pad_sequence(texts, True, filler) for filler in (0, -100))
    assert problem.loss(problem.x0) == pytest.approx(Speaker(loss)(words, labels).item(), rel=1e-6)


def test_a_callback_may_draw_and_take_its_time():
    """Workers wait for it beyond their deadlines, and draw what a replay draws."""
    problem, calls = TorchProblem(Adapted(), CROSS, ROWS, n_workers=2, batch=8), []

    def sample(step):
        calls.append(step)
        end = time.monotonic() + (1.5 if len(calls) == 2 else 0.0)
        while time.monotonic() < end:
            torch.rand(10)
        return len(calls) == 2

    workers = ag.Threads(min_timeout=0.7, timeout_factor=2)
    options = {"until_time": 60, "evaluate_every": 0.2, "on_evaluation": sample}
    run = ag.train(problem, "pure", 0.01, workers=workers, **options)
    assert (run.status, run.failures) == ("callback", [])
    assert replays(run, problem)


def test_threads_call_a_collate_function_in_turn():
    """As a tokenizer it is set for what it does next."""
    inside, most = [], []

    def collate(items):
        inside.append(None)
        time.sleep(0.001)
        most.append(len(inside))
        inside.pop()
        return default_collate(items)

    items = list(zip(*ROWS, strict=True))
    problem = TorchProblem(nn.Linear(4, 3), CROSS, items, n_workers=3, batch=4, collate_fn=collate)
    ag.train(problem, "pure", 0.01, steps=30)
    assert len(most) > 30
    assert max(most) == 1


class Filling(nn.Linear):
    """Draws what is missing."""

    def forward(self, x):
        return super().forward(x.where(x != 9, torch.rand_like(x)) if (x == 9).any() else x)


def test_what_draws_for_the_rows_of_a_later_worker_is_seeded():
    holes = ROWS[0].clone()
    holes[:, 0] = 9
    data = [TensorDataset(*ROWS), TensorDataset(holes, ROWS[1])]
    problem = TorchProblem(Filling(4, 3), CROSS, data, batch=8)
    assert problem.loss(problem.x0) == problem.loss(problem.x0)
    assert replays(ag.train(problem, "sync", 0.1, steps=5), problem)


def test_a_problem_takes_the_default_dtype_to_other_processes(monkeypatch):
    problem = TorchProblem(nn.Linear(4, 3), CROSS, ROWS, n_workers=1)
    try:
        torch.set_default_dtype(torch.float64)
        sent = problem.__getstate__()
        torch.set_default_dtype(torch.float32)
        copy.copy(problem).__setstate__(sent)
        assert torch.get_default_dtype() == torch.float32
        monkeypatch.setattr("os.getpid", lambda: -1)
        copy.copy(problem).__setstate__(sent)
        assert torch.get_default_dtype() == torch.float64
    finally:
        monkeypatch.undo()
        torch.set_default_dtype(torch.float32)


def test_buffers_that_are_no_part_of_a_state_stay_so(tmp_path):
    module = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))
    module.register_buffer("places", torch.arange(3), persistent=False)
    problem = TorchProblem(module, CROSS, ROWS, n_workers=1, batch=8)
    problem.save(problem.x0, tmp_path / "model.pt")
    assert set(torch.load(tmp_path / "model.pt", weights_only=True)) == set(module.state_dict())


class Halves(nn.Module):
    """A frozen layer in bfloat16 below one that learns."""

    def __init__(self):
        super().__init__()
        self.below, self.head = nn.Linear(4, 5).bfloat16().requires_grad_(False), nn.Linear(5, 3)

    def forward(self, x):
        return self.head(self.below(x).float())


def test_inputs_in_the_dtype_of_frozen_layers_stay_in_it():
    module, rows = Halves(), (ROWS[0].bfloat16(), ROWS[1])
    problem = TorchProblem(module, CROSS, rows, n_workers=1, split="contiguous")
    assert problem.loss(problem.x0) == pytest.approx(CROSS(module(rows[0]), rows[1]).item())


def test_a_wrapper_does_not_hide_that_its_model_is_in_evaluation_mode():
    class Wrapper(nn.Sequential):
        peft_config = None

        def get_base_model(self):
            return self[0]

    with pytest.warns(AsgradWarning, match="evaluation mode"):
        TorchProblem(Wrapper(Adapted().eval()), CROSS, ROWS, n_workers=1)
    TorchProblem(Wrapper(Adapted()), CROSS, ROWS, n_workers=1)


@pytest.mark.parametrize(
    ("own", "written"),
    [
        ("lora_magnitude_vector.default", ["lora_magnitude_vector"]),
        ("prompt_encoder.default.embedding", ["prompt_embeddings"]),
        (
            "head.modules_to_save.default",
            ["head.weight", "head.modules_to_save.weight", "head.original_module.weight"],
        ),
    ],
)
def test_other_names_in_files_of_adapters(own, written):
    layer = module = nn.Linear(2, 3, bias=False)
    for name in reversed(own.split(".")):
        module = nn.ModuleDict({name: module})
    module["frozen"] = nn.Linear(2, 2).requires_grad_(False)
    load_state(module, {name: torch.full((3, 2), 1.0 - ("original" in name)) for name in written})
    assert layer.weight.sum().item() == 6


def test_a_callback_may_replay_on_threads_of_its_own():
    problem, found = TorchProblem(Adapted(), CROSS, ROWS, n_workers=2, batch=8), []
    vars(problem)["gains_by_threads"] = True
    trace = ag.simulate("pure", "linear", n_workers=2, steps=4)

    def go_on(model):
        found.append(ag.replay(trace, problem, [0.1, 0.2], x0=model, threads=2, evaluations=0))

    ag.train(problem, "pure", 0.01, steps=20, on_evaluation=go_on)
    assert len(found) >= 2


def test_a_call_of_collate_that_hangs_costs_its_job_alone(monkeypatch):
    monkeypatch.setattr("asgrad.problems.torch.shards._COLLATE_TIMEOUT", 0.1)
    over, calls = threading.Event(), []

    def collate(items):
        calls.append(threading.current_thread().name)
        if calls[-1] == "asgrad-0" and calls.count("asgrad-0") == 2:
            over.wait(60)
        return default_collate(items)

    items = list(zip(*ROWS, strict=True))
    problem = TorchProblem(nn.Linear(4, 3), CROSS, items, n_workers=2, batch=4, collate_fn=collate)
    try:
        run = ag.train(problem, "pure", 0.01, steps=300, until_time=30)
    finally:
        over.set()
    assert run.status == "steps"


class Odd(nn.Linear):
    """Does to its inputs or gradients what few modules do."""

    def __init__(self, how):
        torch.manual_seed(0)
        super().__init__(4, 3)
        self.how = how

    def forward(self, x):
        if self.how == "clamps":
            x.data = x.data.clamp(-1, 1)
        if self.how == "goes back" and torch.is_grad_enabled() and self.weight.requires_grad:
            super().forward(x).square().mean().backward()
        if self.how == "limits":
            self.weight.data = torch.renorm(self.weight.data, 2, 0, 100.0)
        return super().forward(x)


@pytest.mark.parametrize("how", ["clamps", "goes back"])
def test_gradients_of_odd_modules_are_those_of_backward(how):
    problem = TorchProblem(Odd(how), CROSS, ROWS, n_workers=1, batch=8, split="contiguous")
    for seed in range(3):
        module, rows = Odd(how), np.random.default_rng(seed).choice(40, 8, replace=False)
        CROSS(module(ROWS[0][rows]), ROWS[1][rows]).backward()
        wanted = torch.cat([part.grad.flatten() for part in module.parameters()])
        found = problem.gradient(problem.x0, 0, rng=np.random.default_rng(seed))
        np.testing.assert_array_equal(found, wanted)


def test_a_module_that_gives_its_parameters_other_memory_is_refused(refused):
    """Though with the same numbers: it would stay at the first model."""
    assert "changes weight" in refused(
        lambda: TorchProblem(Odd("limits"), CROSS, ROWS, n_workers=1)
    )


@pytest.mark.parametrize("augment", [lambda x, rng: x * 1.0, lambda x, rng: x / 255])
def test_bytes_that_are_augmented_are_divided_once(augment):
    rows = torch.randint(256, (40, 4), dtype=torch.uint8), ROWS[1]
    plain, augmented = (
        TorchProblem(Odd(""), CROSS, rows, n_workers=1, augment=one) for one in (None, augment)
    )
    np.testing.assert_array_equal(augmented.gradient(plain.x0, 0), plain.gradient(plain.x0, 0))


class Pair(NamedTuple):
    one: torch.Tensor
    other: torch.Tensor


@pytest.mark.parametrize("nested", [Pair, lambda one, other: ((one, other),)])
def test_nested_items_need_no_collate_function(nested):
    class Both(nn.Linear):
        def forward(self, pair):
            return super().forward(pair.one + pair.other if nested is Pair else sum(pair))

    module, items = Both(4, 3), [(nested(x, x), y) for x, y in zip(*ROWS, strict=True)]
    problem = TorchProblem(module, CROSS, items, n_workers=1)
    wanted = CROSS(nn.Linear.forward(module, 2 * ROWS[0]), ROWS[1]).item()
    assert problem.loss(problem.x0) == pytest.approx(wanted)


def test_lists_of_rows_are_no_data_sets(refused):
    items = list(zip(*ROWS, strict=True))
    assert "Subset(rows" in refused(lambda: TorchProblem(Odd(""), CROSS, [items[:9], items[9:]]))


@pytest.mark.parametrize("is_stream", [False, True])
def test_data_that_draw_or_stream_must_not_change(is_stream, refused):
    class Noisy(torch.utils.data.IterableDataset if is_stream else torch.utils.data.Dataset):
        shift = 0.0

        def __len__(self):
            return 40

        def __getitem__(self, i):
            return ROWS[0][i] + self.shift + torch.rand(4), ROWS[1][i]

        def __iter__(self):
            return (self[i] for i in range(40))

    data = Noisy()
    problem = TorchProblem(Odd(""), CROSS, data, n_workers=2, batch=4)
    ag.train(problem, "pure", 0.1, steps=5)
    data.shift = 1.0
    assert "must stay as it was" in refused(lambda: ag.train(problem, "pure", 0.1, steps=5))
