"""Feeding tokens to a module: streams, overlapping views, long datasets and `TokenWindows`."""

import pickle
import tracemalloc

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad._base.migrations.data_rules import PREPARATION
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.problems.rereading import match_fingerprint
from asgrad.problems.torch import TokenWindows, TorchProblem
from asgrad.problems.torch.global_rng import seed_global_rngs

pytestmark = pytest.mark.slow
TEXT = np.random.default_rng(0).integers(16, size=3000)


def loss(logits, targets):
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def build(data, n_tokens=16, **options):
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Embedding(n_tokens, 2), torch.nn.Linear(2, n_tokens))
    defaults = {"n_workers": 2, "batch": 2, "evaluation_rows": 8}
    return TorchProblem(module, loss, data, **defaults | options)


def train(problem, seed=0):
    return ag.train(problem, "pure", 0.5, workers=ag.Virtual("fixed"), steps=4, seed=seed).model


class Stream(torch.utils.data.IterableDataset):
    def __init__(self):
        self.starts = []

    def __iter__(self):
        while True:
            self.starts.append(start := int(torch.randint(2900, ())))
            yield torch.tensor(TEXT[start : start + 4]), torch.tensor(TEXT[start + 1 : start + 5])


class Long(torch.utils.data.Dataset):
    def __len__(self):
        return 9_000_000_000

    def __getitem__(self, index):
        return torch.tensor([index % 16]), torch.tensor([index * 16 // len(self)])


def test_a_stream_follows_the_seed_of_the_run():
    problem = build([Stream(), Stream()])
    first, other, again = (train(problem, seed) for seed in (1, 2, 1))
    assert np.array_equal(first, again)
    assert not np.array_equal(first, other)


def test_a_run_that_was_stored_without_that_rule_keeps_its_batches():
    problem = build(streams := [Stream(), Stream()])
    saved = {key: value for key, value in fingerprint(problem).items() if key != PREPARATION}
    match_fingerprint(problem, saved)
    streams[1].starts.clear()
    train(problem, seed=5)
    with seed_global_rngs(0, 1, 1):  # the problem's seed, the worker and the draw
        assert int(torch.randint(2900, ())) in streams[1].starts


def test_each_stepsize_reads_a_stream_once():
    problem = build(streams := [Stream(), Stream()])
    trace = ag.simulate("sync+local-steps:n=3", "fixed", n_workers=2, steps=8)
    streams[1].starts.clear()
    both = ag.replay(trace, problem, [0.1, 0.2], evaluations=1)
    assert len(streams[1].starts) <= 2 * (8 * 3 * 2) + 32  # evaluations recheck a few items
    assert both.loss[-1, 1] == ag.replay(trace, problem, 0.2, evaluations=1).loss[-1, 0]


@pytest.mark.parametrize("dtype", [np.int64, np.uint16])
def test_overlapping_windows_stay_views_and_train_like_copies(dtype):
    rows = np.lib.stride_tricks.sliding_window_view(TEXT, 9)
    data = rows[:, :-1], np.lib.stride_tricks.sliding_window_view(TEXT[1:].astype(dtype), 8)
    views, copies = build(data), build((rows[:, :-1].copy(), rows[:, 1:].copy()))
    assert len(pickle.dumps(views._training.source)) < rows.nbytes / 2
    assert fingerprint(views) == fingerprint(copies)
    for vary in (lambda p: p.redraw(1)._with_validation(0.2), lambda p: p.for_worker(0)):
        varied = pickle.loads(pickle.dumps(vary(views)))
        assert np.array_equal(varied.gradient(views.x0, 0), vary(copies).gradient(views.x0, 0))
    assert views.accuracy(views.x0) == copies.accuracy(views.x0)


@pytest.mark.parametrize("split", ["shared", "contiguous"])
def test_a_long_dataset_is_sampled_throughout(split):
    problem = build(Long(), split=split, batch=200)._with_validation(0.1)
    batches = [problem._sample(worker, 0, problem._generator(worker)) for worker in range(2)]
    halves = [set((batch.targets // 8).flatten().tolist()) for batch in batches]
    assert halves == ([{0, 1}] * 2 if split == "shared" else [{0}, {1}])
    assert problem._evaluation.test.source.n_rows == pytest.approx(900_000_000, abs=2)


def test_a_long_dataset_cannot_be_shuffled():
    with pytest.raises(ag.AsgradError, match="use 'shared' or 'contiguous'"):
        build(Long())


def test_a_worker_receives_only_its_own_windows():
    problem = build([TokenWindows(TEXT[:100], 4), TokenWindows(TEXT[100:], 4)])
    part = problem.for_worker(1)
    assert len(part._training.source.data) == 2896
    assert np.array_equal(part.gradient(problem.x0, 1), problem.gradient(problem.x0, 1))


@pytest.mark.parametrize("refills", [False, True])
def test_parts_and_validation_share_no_token(refills):
    problem = build(TokenWindows(np.arange(4000), 2), 4000, split="contiguous")
    validated = problem._with_validation(0.25, refills)
    parts = [problem._training.shard(0), problem._training.shard(1)]
    parts += [validated._training.source.take(slice(None)), validated._evaluation.test.shard(0)]
    first, second, kept, held = (set(torch.cat(part).flatten().tolist()) for part in parts)
    assert (first, second) == (set(range(2000)), set(range(2000, 4000)))
    assert not kept & held
    assert kept | held == first | second
    assert len(held) == pytest.approx(1000, abs=10)
    assert (validated.sample_counts == 1998).all() == refills


def test_ten_billion_tokens_are_neither_read_nor_pickled(tmp_path):
    tokens = np.memmap(tmp_path / "tokens.bin", np.uint16, "w+", shape=10**10)  # a sparse file
    tokens[-5:] = [1, 2, 3, 4, 5]
    windows = TokenWindows(tokens[7:], 4)
    build(TokenWindows(TEXT, 4))  # imports and compiles
    tracemalloc.start()
    problem = build(windows, test=windows)
    fingerprint(problem._with_validation(0.1))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 50e6
    assert len(sent := pickle.dumps(windows)) < 1000
    assert [part.tolist() for part in pickle.loads(sent)[-1]] == [[1, 2, 3, 4], [2, 3, 4, 5]]
    assert problem.loss(train(problem)) < problem.loss(problem.x0)


def test_windows_follow_the_seed_of_the_run():
    problem = build(TokenWindows(TEXT.astype(np.uint16), 4))
    assert not problem.is_split
    assert not np.array_equal(train(problem, 1), train(problem, 2))


@pytest.mark.parametrize("options", [{"batch": None}, {"split": "label"}, {"equal": True}])
def test_windows_reject_options_that_do_not_apply(options):
    with pytest.raises(ag.AsgradError, match="TokenWindows"):
        build(TokenWindows(TEXT, 4), **options)


@pytest.mark.usefixtures("no_figures")
def test_perplexity_against_tokens(tmp_path):
    problem = build(TokenWindows(TEXT[50:], 4), test=TokenWindows(TEXT[:50], 4))
    options = {"stepsizes": [0.5], "gradients": 7, "seeds": 1, "evaluations": 3, "out": tmp_path}
    plain = ag.compare(
        problem, "fixed:1,2", ["sync"], metric="test_loss", **options | {"out": None}
    )
    ag.compare(problem, "fixed:1,2", ["sync"], metric="perplexity", **options)
    run = ag.compare(problem, "fixed:1,2", ["sync"], resume=True, **options)
    expected = np.exp(plain.to_frame().test_loss)
    assert run.to_frame().perplexity.tolist() == pytest.approx(expected.tolist())
    curve = ag.Comparison.load(tmp_path).plot(x="tokens").axes[0].lines[0]
    assert curve.get_xdata().tolist() == [0, 16, 32, 48]  # two batches of two windows of four


def test_a_longer_text_is_described_as_other_data():
    def describe(n_tokens):
        data = TokenWindows(np.arange(n_tokens) % 4, 4)
        module = torch.nn.Embedding.from_pretrained(torch.eye(4), freeze=False)
        loss = torch.nn.CrossEntropyLoss()
        return fingerprint(TorchProblem(module, loss, data, n_workers=2, batch=2))

    assert difference(describe(100), describe(200)) == "other data"
