"""Data sets as PyTorch's users have them: of any items, one a worker, streamed, augmented."""

from __future__ import annotations

import functools
import pickle
import re
import threading
from collections import UserDict
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.nn.utils.rnn import pack_sequence, pad_sequence  # noqa: E402
from torch.utils.data import (  # noqa: E402
    ConcatDataset,
    Dataset,
    IterableDataset,
    TensorDataset,
    default_collate,
    random_split,
)

from asgrad.problems.torch import TorchProblem  # noqa: E402
from asgrad.problems.torch import data as torch_data  # noqa: E402
from asgrad.problems.torch.shards import TensorSource, BatchBuffer  # noqa: E402

CROSS = nn.functional.cross_entropy
N_ROWS = 30
INPUTS = torch.randn(N_ROWS, 4, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(N_ROWS) % 3


def net(n_inputs: int = 4) -> nn.Module:
    """A linear classifier of three classes."""
    torch.manual_seed(0)
    return nn.Linear(n_inputs, 3)


def run_and_replay(problem: TorchProblem, **options) -> ag.TrainingResult:
    """Train with threads; the replay has the same bits."""
    run = ag.train(problem, "pure", 0.1, steps=15, **options)
    assert not run.failures
    again = ag.replay(run.trace, problem, 0.1)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    return run


# Who has what


@pytest.mark.parametrize("kind", [list, tuple])
def test_every_worker_has_a_data_set_of_its_own(kind):
    """Of unequal sizes, as hospitals have them: f is the mean of the workers' own losses."""
    whole = TensorDataset(INPUTS, LABELS)
    parts = random_split(whole, [5, 10, 15], torch.Generator().manual_seed(1))
    problem = TorchProblem(net(), CROSS, kind(parts), batch=4)
    assert problem.n_workers == 3
    own = [float(CROSS(net()(INPUTS[p.indices]), LABELS[p.indices]).detach()) for p in parts]
    assert problem.loss(problem.x0) == pytest.approx(np.mean(own), rel=1e-6)
    run_and_replay(problem)


def test_rows_belong_to_their_owners():
    """A column of clients is a split; names are taken in sorted order."""
    clients = np.array(["b", "a", "c"])[np.arange(N_ROWS) % 3]
    problem = TorchProblem(net(), CROSS, (INPUTS, LABELS), split=clients)
    assert problem.n_workers == 3
    for worker, name in enumerate("abc"):
        inputs, _ = problem._training.shard(worker)
        assert torch.equal(inputs, INPUTS[torch.from_numpy(clients == name)])


def test_linear_models_take_owners_too():
    """The same array, the same shards."""
    owners = np.array([2, 0, 1, 1, 0, 2, 2])
    rows = np.arange(7.0)[:, None]
    problem = ag.problems.LeastSquares(rows, np.ones(7), n_workers=3, split=owners)
    assert problem.shards.order.tolist() == [1, 4, 2, 3, 0, 5, 6]
    assert problem.shards.bounds.tolist() == [0, 2, 4, 7]
    assert "split by owner" in problem.label


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"split": np.zeros(4, int)}, "one for each of the 30 rows"),
        ({"split": LABELS.numpy(), "n_workers": 4}, "3 owners and 4 workers; take n_workers=3"),
        ({"split": LABELS.numpy(), "equal": True}, "for rules, not for owners"),
    ],
)
def test_owners_that_do_not_fit_are_refused(options, said, refused):
    """With the number that does."""
    text = refused(lambda: TorchProblem(net(), CROSS, (INPUTS, LABELS), **options))
    assert said in text


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"n_workers": 3}, "the number of data sets, 2, got 3"),
        ({"split": "label"}, "split is for one data set"),
    ],
)
def test_a_list_of_data_sets_says_itself_who_has_what(options, said, refused):
    """What else is said of it must agree."""
    parts = [TensorDataset(INPUTS, LABELS)] * 2
    assert said in refused(lambda: TorchProblem(net(), CROSS, parts, **options))


@pytest.mark.parametrize("name", ["data", "test"])
def test_inputs_and_targets_in_a_list_are_refused(name, refused):
    """They would be two items without targets, which a regression might learn without a word."""
    given = {"data": (INPUTS, INPUTS), name: [INPUTS, 2 * INPUTS]}
    text = refused(lambda: TorchProblem(nn.Linear(4, 4), nn.MSELoss(), **given))
    assert f"{name} must be a tuple (inputs, targets), got a list of two" in text


def test_an_empty_data_set_of_a_list_is_named(refused):
    """A hospital whose rows were all filtered out."""
    parts = [TensorDataset(INPUTS[:n], LABELS[:n]) for n in (5, 0, 9)]
    assert "got none in number 1" in refused(lambda: TorchProblem(net(), CROSS, parts))


# Items of all kinds


class Sentences(Dataset):
    """Words of different number, and whether most of them are above 4."""

    def __init__(self, kind=tuple):
        generator = np.random.default_rng(0)
        self.kind = kind
        self.items = [generator.integers(1, 9, 2 + i % 5) for i in range(N_ROWS)]

    def __len__(self):
        return len(self.items)

    def __getitem__(self, i):
        words = torch.from_numpy(self.items[i])
        label = int((words > 4).double().mean() > 0.5)
        return {"words": words, "label": label} if self.kind is dict else (words, label)


class Bag(nn.Module):
    """The mean of the words' vectors, those that are there."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.scores = nn.Embedding(9, 6, padding_idx=0), nn.Linear(6, 2)

    def forward(self, words, lengths):
        return self.scores(self.table(words).sum(dim=1) / lengths[:, None])


def padded(items):
    """Pad sentences, as one does for a DataLoader."""
    words, labels = zip(*items, strict=True)
    lengths = torch.tensor([len(one) for one in words])
    return pad_sequence(words, batch_first=True), lengths, torch.tensor(labels)


def padded_by_name(items):
    """The same as a dict, whose entries are the module's arguments."""
    words, lengths, labels = padded([(item["words"], item["label"]) for item in items])
    return {"words": words, "lengths": lengths, "labels": labels}


@pytest.mark.parametrize(("kind", "collate"), [(tuple, padded), (dict, padded_by_name)])
def test_items_of_variable_length_are_put_together_by_the_users_function(kind, collate):
    """f is the loss on all rows, padded together; a run learns and replays."""
    data = Sentences(kind)
    problem = TorchProblem(Bag(), CROSS, data, n_workers=1, collate_fn=collate, batch=5)
    words, lengths, labels = padded([(w, k) for w, k in Sentences()])
    outputs = Bag()(words, lengths)
    expected = float(CROSS(outputs, labels).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
    right = float((outputs.argmax(1) == labels).double().mean())
    assert problem.accuracy(problem.x0) == pytest.approx(right)
    split = TorchProblem(Bag(), CROSS, data, n_workers=3, collate_fn=collate, batch=5, test=data)
    run = run_and_replay(split)
    assert run.loss[-1] < run.loss[0]


def test_predictions_of_every_word_come_together():
    """Whatever the lengths to which batches were padded; what fills them up is known by its
    target."""

    def of_words(items):
        words = pad_sequence([words for words, _ in items], batch_first=True)
        return words, (words > 4).long().masked_fill(words == 0, -100)

    module = nn.Embedding(9, 2)
    data = Sentences()
    problem = TorchProblem(
        module, lambda scores, targets: CROSS(scores.flatten(0, 1), targets.flatten()),
        data, n_workers=2, batch=2, collate_fn=of_words, test=data, evaluation_batch=2,
    )  # fmt: skip
    scores, targets = problem.predictions(problem.x0)
    words, expected = of_words([data[i] for i in range(N_ROWS)])
    assert torch.equal(targets, expected)
    counts = targets != -100
    assert torch.equal(scores[counts], module(words)[counts])


class Reader(nn.Module):
    """Reads packed sentences, word by word."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.rnn, self.scores = nn.Embedding(9, 6), nn.RNN(6, 5), nn.Linear(5, 2)

    def forward(self, words):
        return self.scores(self.rnn(words._replace(data=self.table(words.data)))[1][0])


@pytest.mark.parametrize("longest", [9, 1])
def test_packed_sentences_are_taken(longest):
    """As recurrent layers have them; also where every sentence is one word."""

    def packed(items):
        words, labels = zip(*items, strict=True)
        short = [one[:longest] for one in words]
        return pack_sequence(short, enforce_sorted=False), torch.tensor(labels)

    data = Sentences()
    problem = TorchProblem(Reader(), CROSS, data, n_workers=1, collate_fn=packed, batch=5)
    words, labels = packed(list(data))
    expected = float(CROSS(Reader()(words), labels).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
    run_and_replay(problem)


class Graph:
    """Nodes and edges, as graph libraries have them: neither a tensor nor a tuple."""

    def __init__(self, nodes, owners):
        self.nodes, self.owners, self.device, self.whole = nodes, owners, "cpu", self

    def to(self, device):
        moved = Graph(self.nodes, self.owners)
        moved.device = device
        return moved


class Graphs(Dataset):
    """Graphs of 2 to 4 nodes, to which noise may be added whenever one is read."""

    def __init__(self, noise=0.0):
        self.noise = noise

    def __len__(self):
        return N_ROWS

    def __getitem__(self, i):
        nodes = INPUTS[i] * torch.arange(1.0, 3 + i % 3)[:, None]
        return Graph(nodes + self.noise * torch.randn(nodes.shape), None), int(LABELS[i])


def joined(items):
    """One graph of many, which are not connected."""
    graphs, labels = zip(*items, strict=True)
    sizes = torch.tensor([len(graph.nodes) for graph in graphs])
    owners = torch.repeat_interleave(torch.arange(len(graphs)), sizes)
    return Graph(torch.cat([graph.nodes for graph in graphs]), owners), torch.tensor(labels)


class OfGraphs(nn.Module):
    """The sum of the nodes, classified."""

    def __init__(self):
        super().__init__()
        self.scores = net()

    def forward(self, graph):
        assert graph.device == torch.device("cpu")  # it was brought there
        sums = torch.zeros(int(graph.owners.max()) + 1, 4).index_add(0, graph.owners, graph.nodes)
        return self.scores(sums)


def test_objects_of_a_library_are_taken():
    """What they hold is looked at: they are the same whenever they are read, or are drawn anew."""
    options = {"n_workers": 1, "collate_fn": joined, "batch": 5}
    problem = TorchProblem(OfGraphs(), CROSS, Graphs(), **options)
    sums = torch.stack([graph.nodes.sum(dim=0) for graph, _ in Graphs()])
    expected = float(CROSS(net()(sums), LABELS).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
    run_and_replay(problem)
    noisy = TorchProblem(OfGraphs(), CROSS, Graphs(0.5), **options | {"batch": None})
    rngs = [np.random.default_rng(draw) for draw in range(2)]
    one, other = (noisy.gradient(noisy.x0, 0, draw, rng) for draw, rng in enumerate(rngs))
    assert not np.allclose(one, other)
    run_and_replay(noisy)


def test_tables_of_pandas_are_taken():
    """Inputs, targets and owners as columns, whatever the rows are called."""
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame(INPUTS.numpy(), index=range(5, 5 + N_ROWS))
    owners = pandas.Series(["b", "a"] * (N_ROWS // 2), dtype=object)
    data = table, pandas.Series(LABELS.numpy(), index=table.index)
    problem = TorchProblem(net(), CROSS, data, split=owners)
    inputs, targets = problem._training.shard(1)
    assert torch.equal(inputs, INPUTS[::2])
    assert torch.equal(targets, LABELS[::2])
    collated = TorchProblem(net(), CROSS, data, split=owners, collate_fn=default_collate)
    assert collated.loss(problem.x0) == pytest.approx(problem.loss(problem.x0), rel=1e-6)


def test_tables_in_another_order_are_refused(refused):
    """Rows are taken place by place, and so are columns."""
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame(INPUTS.numpy(), columns=[f"x{i}" for i in range(INPUTS.shape[1])])
    labels = pandas.Series(LABELS.numpy())
    for data, split in (((table, labels[::-1]), "shuffled"), ((table, labels), labels[::-1])):
        text = refused(lambda d=data, s=split: TorchProblem(net(), CROSS, d, split=s))
        assert "must stand in the order of the rows" in text
    test = table[table.columns[::-1]], labels
    text = refused(lambda: TorchProblem(net(), CROSS, (table, labels), test=test))
    assert "take test[training.columns]" in text


def test_sentences_without_a_collate_function_are_refused_with_the_remedy(refused):
    """PyTorch stacks tensors of one shape only."""
    text = refused(lambda: TorchProblem(Bag(), CROSS, Sentences(), n_workers=2))
    assert "give a collate_fn that puts such items together" in text


class Column(Sequence):
    """Numbers that are read when they are asked for, as those of Hugging Face's data sets."""

    def __init__(self, numbers):
        self.numbers = numbers

    def __len__(self):
        return len(self.numbers)

    def __getitem__(self, i):
        return self.numbers[i]


@pytest.mark.parametrize("as_numbers", [torch.Tensor, torch.Tensor.tolist])
def test_columns_of_a_data_set_are_taken(as_numbers):
    """In a tuple as in a dict, whether they hold tensors or lists."""
    columns = Column(as_numbers(INPUTS)), Column(LABELS.tolist())
    known = TorchProblem(net(), CROSS, (INPUTS, LABELS), n_workers=2)
    for data in (columns, dict(zip(("x", "label"), columns, strict=True))):
        problem = TorchProblem(net(), CROSS, data, n_workers=2)
        assert problem.loss(problem.x0) == known.loss(known.x0)


def test_of_several_data_sets_one_has_to_be_named(refused):
    """As of what Hugging Face's `train_test_split` returns."""
    both = {"train": Sentences(), "test": Sentences()}
    text = refused(lambda: TorchProblem(Bag(), CROSS, both, n_workers=2))
    assert "give the one that is for training, as data['train'], and another as test" in text


def masking(items):
    """Hides some of what a batch holds, others whenever it is called."""
    batch = default_collate(items)
    return batch * (torch.rand(batch.shape) < 0.5), batch


def test_a_collate_function_that_draws_does_so_alike_in_every_evaluation():
    """It leaves the global generators alone, from which gradients draw beside it."""
    module = nn.Linear(INPUTS.shape[1], INPUTS.shape[1])
    rows = list(INPUTS)
    problem = TorchProblem(
        module, nn.MSELoss(), rows, n_workers=2, batch=5, collate_fn=masking, test=rows
    )
    before = torch.random.get_rng_state()
    first = problem.loss(problem.x0), problem.test_loss(problem.x0)
    assert torch.equal(torch.random.get_rng_state(), before)
    assert (problem.loss(problem.x0), problem.test_loss(problem.x0)) == first


class Encoded(UserDict):
    """A batch as tokenizers make it: its entries are attributes, too."""

    def __getattr__(self, name):
        try:
            return self.__dict__["data"][name]
        except KeyError:
            raise AttributeError(name) from None


@pytest.mark.parametrize("kind", [dict, Encoded])
def test_a_module_may_take_the_dict_itself(kind):
    """Inputs that are a tuple of one dict are one argument, which keeps its kind."""

    class OfDicts(nn.Module):
        def __init__(self):
            super().__init__()
            self.scores = net()

        def forward(self, batch):
            return self.scores(batch["x"] if kind is dict else batch.x)

    items = [{"x": one, "label": label} for one, label in zip(INPUTS, LABELS, strict=True)]

    def labelled(items):
        batch = kind(default_collate(items))
        return (batch,), batch.pop("label")

    problem = TorchProblem(OfDicts(), CROSS, items, n_workers=2, batch=5, collate_fn=labelled)
    expected = float(CROSS(net()(INPUTS), LABELS).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
    run_and_replay(problem)


class Wanting(nn.Linear):
    """Takes its input out of a dict."""

    def forward(self, batch):
        return super().forward(batch["image"])


@pytest.mark.parametrize("inputs", [{}, {"size": LABELS}])
def test_a_module_that_looks_for_a_dict_is_named_what_it_looks_for(inputs, refused):
    """A single input has no name any more, several are arguments by name."""
    data = {"image": INPUTS, "label": LABELS, **inputs}
    text = refused(lambda: TorchProblem(Wanting(4, 3), CROSS, data))
    assert "((inputs,), targets)" in text
    assert inputs or "looks for 'image' in a dict" in text


def doubled(items):
    """Takes twice the inputs, whatever they are called."""
    batch = default_collate(items)
    inputs, labels = batch.values() if isinstance(batch, dict) else batch
    return 2 * inputs, labels


@pytest.mark.parametrize(
    "data",
    [
        (INPUTS, LABELS),
        (INPUTS.numpy(), LABELS.tolist()),
        {"x": INPUTS, "label": LABELS},
        TensorDataset(INPUTS, LABELS),
    ],
)
def test_a_collate_function_gets_the_rows_of_columns_too(data):
    """Training rows as test rows; it was not called where they were no data set."""
    problem = TorchProblem(net(), CROSS, data, n_workers=2, collate_fn=doubled, test=data)
    expected = float(CROSS(net()(2 * INPUTS), LABELS).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
    assert problem.test_loss(problem.x0) == pytest.approx(expected, rel=1e-5)


def test_columns_of_different_sizes_have_no_rows(refused):
    """With a collate function as without."""
    data = INPUTS, LABELS[:4]
    text = refused(lambda: TorchProblem(net(), CROSS, data, collate_fn=doubled))
    assert "as many inputs as targets, got 4 and 30" in text


class Held(IterableDataset):
    """A stream of items that it holds."""

    def __init__(self, items):
        self.items = items

    def __iter__(self):
        return iter(self.items)


def taking_out(items):
    """Takes the labels out of the items, as collators of Hugging Face do."""
    labels = torch.tensor([item.pop("label") for item in items])
    return torch.stack([item["x"] for item in items]), labels


def halving(items):
    """Writes to the items' tensors."""
    for item in items:
        item["x"] /= 2
    return torch.stack([2 * item["x"] for item in items]), torch.tensor([i["label"] for i in items])


@pytest.mark.parametrize("collate", [taking_out, halving])
@pytest.mark.parametrize("kind", [list, Held])
def test_a_collate_function_may_change_the_items(kind, collate):
    """Which are read once here, and put together again and again."""
    items = [{"x": one, "label": int(k)} for one, k in zip(INPUTS.clone(), LABELS, strict=True)]
    problem = TorchProblem(net(), CROSS, kind(items), n_workers=2, batch=5, collate_fn=collate)
    expected = float(CROSS(net()(INPUTS), LABELS).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
    run_and_replay(problem)
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)


class TwoEyes(nn.Module):
    """Takes two inputs, by position or by name, and returns a dict."""

    def __init__(self):
        super().__init__()
        self.both = net(6)

    def forward(self, left, right):
        left, right = (one["x"] if isinstance(one, dict) else one for one in (left, right))
        return {"logits": self.both(torch.cat([left, right], dim=1))}


def named_cross(outputs, labels):
    """Cross-entropy of outputs that have a name."""
    return CROSS(outputs["logits"], labels)


@pytest.mark.parametrize(
    "data",
    [
        ((INPUTS[:, :2], INPUTS), LABELS),
        (INPUTS[:, :2], INPUTS, LABELS),
        ({"left": INPUTS[:, :2], "right": INPUTS}, LABELS),
        {"left": INPUTS[:, :2], "right": INPUTS, "label": LABELS},
        TensorDataset(INPUTS[:, :2], INPUTS, LABELS),
        [{"left": i[:2], "right": i, "y": int(k)} for i, k in zip(INPUTS, LABELS, strict=True)],
        [((i[:2], i), k) for i, k in zip(INPUTS.numpy(), LABELS.numpy(), strict=True)],
        [(({"x": i[:2]}, {"x": i}), int(k)) for i, k in zip(INPUTS, LABELS, strict=True)],
    ],
)
def test_a_module_takes_several_inputs(data):
    """In whatever form they come, loss and accuracy are the module's own."""
    problem = TorchProblem(TwoEyes(), named_cross, data, n_workers=2, split="contiguous", batch=4)
    outputs = TwoEyes()(INPUTS[:, :2], INPUTS)["logits"]
    expected = float(CROSS(outputs, LABELS).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-6)
    assert problem.accuracy(problem.x0) == float((outputs.argmax(1) == LABELS).double().mean())
    run_and_replay(problem)


@pytest.mark.parametrize(
    "data", [INPUTS, (INPUTS.numpy(),), TensorDataset(INPUTS), list(INPUTS.numpy())]
)
def test_inputs_alone_are_targets_too(data):
    """An autoencoder is to return them."""
    module, mse = nn.Linear(4, 4), nn.MSELoss()
    plain, problem = (
        TorchProblem(module, mse, rows, n_workers=2, batch=5) for rows in ((INPUTS, INPUTS), data)
    )
    np.testing.assert_array_equal(problem.gradient(plain.x0, 1), plain.gradient(plain.x0, 1))
    assert problem.loss(plain.x0) == plain.loss(plain.x0)


@pytest.mark.parametrize(
    ("module", "data", "said"),
    [
        (net(), INPUTS, "data without targets have the inputs in their place"),
        (TwoEyes(), TensorDataset(INPUTS, -INPUTS), r"let items be \(\(input, input\), target\)"),
    ],
)
def test_a_target_that_is_missing_is_named(module, data, said, refused):
    """Where it goes wrong."""
    assert re.search(said, refused(lambda: TorchProblem(module, nn.MSELoss(), data, n_workers=2)))


def test_images_in_bytes_are_held_as_bytes_and_seen_as_numbers_up_to_one():
    """As torchvision's ToTensor gives them; a module that takes bytes gets bytes."""
    images = (torch.rand(N_ROWS, 1, 4, 4, generator=torch.Generator().manual_seed(0)) * 255).byte()
    torch.manual_seed(0)
    module = nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(), nn.Linear(8, 3))
    problem = TorchProblem(module, CROSS, (images, LABELS), n_workers=1)
    assert problem._training.shard(0).inputs.dtype == torch.uint8
    expected = float(CROSS(module(images / 255.0), LABELS).detach())
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-6)
    assert problem.notes == ("the module takes no bytes: inputs are divided by 255",)


def mixed(inputs, targets, rng):
    """Mixup: every row and its label are drawn towards another's (Zhang et al., 1710.09412)."""
    share = float(rng.beta(0.4, 0.4))
    other = torch.from_numpy(rng.permutation(len(inputs)))
    shares = nn.functional.one_hot(targets, 3).double()
    return (
        share * inputs + (1 - share) * inputs[other],
        share * shares + (1 - share) * shares[other],
    )


def test_an_augmentation_may_change_the_targets_too():
    """The gradient is that of the mixed rows."""
    problem = TorchProblem(
        net(), CROSS, (INPUTS, LABELS), n_workers=1, split="contiguous", augment=mixed
    )
    module = net()
    rows = mixed(INPUTS, LABELS, np.random.default_rng(5))
    CROSS(module(rows[0]), rows[1].float()).backward()
    flat = torch.cat([part.grad.reshape(-1) for part in module.parameters()]).numpy()
    found = problem.gradient(problem.x0, 0, 0, np.random.default_rng(5))
    np.testing.assert_allclose(found, flat, rtol=1e-4, atol=1e-7)
    run_and_replay(TorchProblem(net(), CROSS, (INPUTS, LABELS), n_workers=3, augment=mixed))


class Flip(nn.Module):
    """Takes what it is given, as torchvision's transforms do."""

    def forward(self, *inputs):
        return inputs if len(inputs) > 1 else inputs[0].flip(-1)


def test_a_transform_that_takes_anything_is_no_augmentation(refused):
    """It would return the generator as another input."""
    data = INPUTS, LABELS
    text = refused(lambda: TorchProblem(net(), CROSS, data, augment=Flip()))
    assert text.endswith("got (*inputs); give lambda inputs, rng: transform(inputs).")


def test_an_augmentation_that_is_given_targets_returns_them(refused):
    """Of two rows it might pass for inputs and targets."""
    text = refused(
        lambda: TorchProblem(net(), CROSS, (INPUTS, LABELS), augment=lambda x, y, rng: 2 * x)
    )
    assert "must return (inputs, targets)" in text


# Streams


class Stream(IterableDataset):
    """Rows from `first` on, one after the other, moved a little at random."""

    def __init__(self, first=0, noise=0.0, n_rows=N_ROWS):
        self.rows, self.noise = range(first, n_rows), noise

    def __iter__(self):
        for i in self.rows:
            yield INPUTS[i] + self.noise * torch.randn(4), int(LABELS[i])


def own_gradient(rows) -> np.ndarray:
    """Plain autograd at the start."""
    module = net()
    CROSS(module(INPUTS[rows]), LABELS[rows]).backward()
    return torch.cat([part.grad.reshape(-1) for part in module.parameters()]).numpy()


def test_a_draw_of_a_stream_is_its_next_batch_whenever_it_is_asked_for():
    """Worker 1 of 2 has items 1, 3, 5, ..., 29, and begins again after the fifteenth."""
    problem = TorchProblem(net(), CROSS, Stream(), n_workers=2, batch=4)
    own = [*range(1, N_ROWS, 2)] * 2
    for draw in (0, 1, 3, 2, 0, 5):
        expected = own_gradient(own[4 * draw : 4 * draw + 4])
        np.testing.assert_allclose(problem.gradient(problem.x0, 1, draw), expected, rtol=1e-5)


@pytest.mark.parametrize("data", [Stream(noise=0.1), [Stream(0, 0.1), Stream(7, 0.1)]])
def test_a_run_on_streams_replays(data):
    """With random transforms, from one stream or one a worker."""
    run_and_replay(TorchProblem(net(), CROSS, data, n_workers=2, batch=4, test=Stream()))


class Once(Stream):
    """Goes on where it was left."""

    def __init__(self):
        super().__init__()
        self.left = iter(range(N_ROWS))

    def __iter__(self):
        for i in self.left:
            yield INPUTS[i], int(LABELS[i])


@pytest.mark.parametrize(
    ("data", "options", "said"),
    [
        (Once(), {"batch": 4}, "Let __iter__ begin anew"),
        (Stream(), {}, "give a batch"),
        (Stream(), {"batch": 4, "split": "label"}, "leave it out, or give a list of data sets"),
        (Stream(), {"batch": 4, "split": LABELS.numpy()}, "split is for rows that can be dealt"),
        (
            Stream(),
            {"batch": 4, "equal": True},
            "equal is for rows that can be dealt out",
        ),
        (Stream(n_rows=1), {"batch": 4}, "worker 1 has no item"),
        (Stream(n_rows=31), {"batch": 4}, "cannot be read beyond its first 15 items: IndexError: "),
        (
            Stream(),
            {"batch": 4, "test": Stream(n_rows=31)},
            "beyond its first 30 items: IndexError",
        ),
        ([TensorDataset(INPUTS, LABELS), Stream()], {"batch": 4}, "all be map-style, got both"),
    ],
)
def test_a_stream_that_cannot_be_had_again_is_refused(data, options, said, refused):
    """In one line."""
    assert said in refused(lambda: TorchProblem(net(), CROSS, data, n_workers=2, **options))


# What goes wrong


class Changing(Dataset):
    """Says something else every time, from a generator of its own."""

    def __init__(self):
        self.own = np.random.default_rng(0)

    def __len__(self):
        return N_ROWS

    def __getitem__(self, i):
        return INPUTS[i] * float(self.own.random()), int(LABELS[i])


def test_a_data_set_that_changes_between_draws_is_refused(refused):
    """It could not be replayed."""
    text = refused(lambda: TorchProblem(net(), CROSS, Changing(), n_workers=2))
    assert "must be the same whenever it is read" in text


def picky(items):
    """Fails on one item, which a problem is not tried out on."""
    if any(label == 7 for _, label in items) and len(items) == 2:
        raise KeyError("no sevens")
    return torch.utils.data.default_collate([(row, label % 3) for row, label in items])


def test_a_run_survives_an_item_that_cannot_be_put_together(tmp_path):
    """Its job is lost, and said in one line; the run goes on, also after a resume, and replays."""
    items = [(INPUTS[i], 7 if i == 25 else int(LABELS[i])) for i in range(N_ROWS)]
    problem = TorchProblem(
        net(), CROSS, items, n_workers=2, split="contiguous", batch=2, collate_fn=picky
    )
    options = {"workers": ag.Virtual("linear"), "checkpoints": ag.Checkpoints(tmp_path)}
    run = ag.train(problem, "pure", 0.1, steps=40, **options)
    assert run.failures
    assert "KeyError: 'no sevens'" in run.failures[0]
    assert "\n" not in run.failures[0]
    more = ag.train(problem, "pure", 0.1, steps=60, resume=True, **options)
    again = ag.replay(more.trace, problem, 0.1)
    np.testing.assert_array_equal(again.models[:, 0], more.model)


def strict(items):
    """Fails on one item, alone or with others."""
    if any(label == 7 for _, label in items):
        raise KeyError("no sevens")
    return default_collate(items)


def test_an_item_that_an_evaluation_needs_ends_the_run(refused, tmp_path):
    """In a line that says what to do, and who failed; once that is mended the run goes on."""
    items = [(INPUTS[i % N_ROWS], 7 if i == 200 else i % 3) for i in range(300)]
    options = {"n_workers": 1, "split": "contiguous", "evaluation_batch": 10, "batch": 2}
    problem = TorchProblem(net(), CROSS, items, collate_fn=strict, **options)
    said = {"workers": ag.Virtual("linear"), "steps": 5, "checkpoints": ag.Checkpoints(tmp_path)}
    text = refused(lambda: ag.train(problem, "pure", 0.1, **said))
    assert text.startswith("TorchProblem: collate_fn fails on 10 items of the data set: KeyError:")
    assert "on item 200 alone" in text
    assert "Subset" in text

    @functools.wraps(strict)
    def mended(items):
        return default_collate([(row, label % 3) for row, label in items])

    problem = TorchProblem(net(), CROSS, items, collate_fn=mended, **options)
    assert ag.train(problem, "pure", 0.1, resume=True, **said).trace.n_steps == 5


class Growing(Dataset):
    """Reads its items from somewhere, where one may change."""

    def __init__(self):
        self.factors = [1.0] * N_ROWS

    def __len__(self):
        return N_ROWS

    def __getitem__(self, i):
        return self.factors[i] * INPUTS[i], int(LABELS[i])


def test_a_data_set_too_large_to_keep_is_read_for_every_gradient(monkeypatch, tmp_path):
    """The same bits. An item that changes under the run costs the jobs that draw it, in a line."""
    kept = TorchProblem(net(), CROSS, Growing(), n_workers=2, batch=3)
    monkeypatch.setattr(torch_data, "_SHARE", 0.0)
    data = Growing()
    read = TorchProblem(net(), CROSS, data, n_workers=2, batch=3)
    options = {"workers": ag.Virtual("linear"), "evaluate_every": None}
    one, other = (ag.train(p, "pure", 0.1, steps=30, **options) for p in (kept, read))
    np.testing.assert_array_equal(one.model, other.model)

    options["checkpoints"] = ag.Checkpoints(tmp_path)
    changes = {"on_step": lambda step, now: data.factors.__setitem__(11, 1.0 + (9 <= step < 20))}
    run = ag.train(read, "pure", 0.1, steps=30, **options, **changes)
    assert run.status == "steps"
    assert run.failures
    assert all("item 11 of the data set must stay as it was" in text for text in run.failures)
    more = ag.train(read, "pure", 0.1, steps=40, resume=True, **options)
    np.testing.assert_array_equal(ag.replay(more.trace, read, 0.1).models[:, 0], more.model)


# What a worker in another process is sent


class Noisy(Dataset):
    """Rows in memory, with a random transform."""

    def __init__(self, n_rows):
        self.rows = torch.randn(n_rows, 4, generator=torch.Generator().manual_seed(n_rows))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, i):
        return self.rows[i] + 0.1 * torch.randn(4), i % 3


@pytest.mark.parametrize(
    ("data", "options"),
    [
        ((INPUTS.repeat(200, 1), LABELS.repeat(200)), {}),
        ([(INPUTS[i % N_ROWS], i % 3) for i in range(3000)], {"collate_fn": default_collate}),
        ([Noisy(1000), Noisy(900), Noisy(1100)], {}),
        ([Stream(n_rows=12), Stream(12), Stream(7)], {}),
    ],
)
def test_a_worker_elsewhere_has_its_own_rows_only(data, options):
    """A third of all data each, and the same gradients, bit for bit."""
    streams = isinstance(data, list) and isinstance(data[0], Stream)
    problem = TorchProblem(
        net(), CROSS, data, n_workers=3, batch=4, evaluation_batch=100, **options
    )
    sizes = []
    for worker in range(3):
        sent = pickle.dumps(problem.part_of(worker))
        sizes.append(len(sent))
        part = pickle.loads(sent)
        for draw in (0, 1, 4, 2):
            rngs = (np.random.default_rng(draw) for _ in range(2))
            one, other = (p.gradient(p.x0, worker, draw, next(rngs)) for p in (problem, part))
            np.testing.assert_array_equal(one, other)
    if not streams:
        assert sum(sizes) < 1.3 * len(pickle.dumps(problem))


def of_objects(items):
    """Puts objects together that hold a row each."""
    return default_collate([(item.row, item.label) for item in items])


@pytest.mark.parametrize("are_objects", [False, True])
def test_a_row_of_a_large_tensor_is_sent_without_it(are_objects):
    """It is a view, with which PyTorch sends all that it is a view of."""
    rows, labels = INPUTS.repeat(20, 1), LABELS.repeat(20)
    data, collate = TensorDataset(rows, labels), default_collate
    if are_objects:
        data, collate = [SimpleNamespace(row=i, label=k) for i, k in data], of_objects
    problem = TorchProblem(net(), CROSS, data, n_workers=2, collate_fn=collate)
    assert len(pickle.dumps(problem.part_of(0))) < 1e6
    assert len(pickle.dumps(problem)) < 1e6


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_tray_has_the_rows_that_are_taken(dtype):
    """Of several tensors, also where NumPy does not know their dtype."""
    inputs = {"a": torch.arange(24.0).reshape(8, 3).to(dtype), "b": torch.arange(8) % 2 == 0}
    tray = BatchBuffer(TensorSource(inputs, torch.arange(8)), 3)
    for rows in ([7, 0, 2], [1, 5, 4]):
        found = tray.take(np.array(rows))
        assert found.targets.tolist() == rows
        assert all(torch.equal(found.inputs[name], part[rows]) for name, part in inputs.items())


class Shaken(torch.utils.data.Dataset):
    """400 kB of rows, with a random transform."""

    def __init__(self, seed):
        self.rows = torch.randn(100, 1000, generator=torch.Generator().manual_seed(seed))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, i):
        return self.rows[i] + 0.1 * torch.randn(1000), i % 2


def test_a_worker_is_sent_the_function_that_opens_its_data(refused):
    """With a module of 8 kB; it computes the same."""
    module, loss = nn.Linear(1000, 2), nn.functional.cross_entropy
    problem = TorchProblem(module, loss, [partial(Shaken, 0), partial(Shaken, 1)], batch=4)
    given = TorchProblem(module, loss, [Shaken(0), Shaken(1)], batch=4)
    sent = pickle.dumps(problem.part_of(1))
    assert len(sent) < 50_000 < 400_000 < len(pickle.dumps(given.part_of(1)))
    np.testing.assert_array_equal(
        pickle.loads(sent).gradient(given.x0, 1), given.gradient(given.x0, 1)
    )
    assert "called without arguments" in refused(lambda: TorchProblem(module, loss, Shaken))


class Shifting(torch.utils.data.Dataset):
    """Noise on rows that somebody may move."""

    shift = 0.0

    def __len__(self):
        return N_ROWS

    def __getitem__(self, i):
        return INPUTS[i] + self.shift + 0.1 * torch.randn(INPUTS.shape[1:]), LABELS[i]


def test_rows_that_are_drawn_and_change_are_noticed_without_evaluations():
    data = Shifting()
    problem = TorchProblem(net(), CROSS, data, n_workers=1, batch=2)

    def moves(step, now):
        data.shift = float(step >= 5)

    run = ag.train(problem, "pure", 0.1, steps=60, evaluate_every=None, on_step=moves)
    assert run.trace.n_steps <= 6 + 16
    assert "must stay as it was when" in run.failures[0]


def test_rows_that_are_drawn_stay_the_same_whatever_threads_the_caller_has():
    """A long sum has other bits on two."""

    class Normalised(Shifting):
        def __getitem__(self, i):
            return INPUTS[i] + torch.randn(200_000).sum() / 1e3, LABELS[i]

    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        problem = TorchProblem(net(), CROSS, Normalised(), n_workers=1, batch=2)
    finally:
        torch.set_num_threads(before)
    assert not ag.train(problem, "pure", 0.1, steps=40, evaluate_every=None).failures


def named_items():
    """Items as a folder of images has them."""
    return [{"x": INPUTS[i], "file": f"{i}.png", "label": LABELS[i]} for i in range(N_ROWS)]


class Endless(IterableDataset):
    """The same, one after the other."""

    def __iter__(self):
        return iter(named_items())


@pytest.mark.parametrize("kind", ["items", "columns", "read", "stream"])
def test_texts_in_dicts_are_left_out(kind, monkeypatch):
    """The gradient is that of the rows alone."""
    monkeypatch.setattr(torch_data, "_SHARE", 0.0 if kind == "read" else 0.25)
    data = {"columns": default_collate(named_items()), "stream": Endless()}.get(kind, named_items())
    module = net()
    problem = TorchProblem(module, CROSS, data, n_workers=1, batch=N_ROWS, test=named_items())
    slopes = torch.autograd.grad(CROSS(module(INPUTS), LABELS), list(module.parameters()))
    wanted = torch.cat([part.reshape(-1) for part in slopes])
    np.testing.assert_allclose(problem.gradient(problem.x0, 0), wanted, atol=1e-6)


@pytest.mark.parametrize(
    ("as_columns", "takes_any"), [(False, False), (True, False), (False, True)]
)
def test_a_module_is_given_the_texts_that_it_names(as_columns, takes_any):
    """Here one that it could do without."""

    class Reads(nn.Linear):
        def forward(self, x, file=()):
            return super().forward(x * torch.tensor([len(name) for name in file])[:, None])

    class Takes(Reads):
        def forward(self, x, **others):
            return super().forward(x, **others)

    module, batch = (Takes if takes_any else Reads)(4, 3), default_collate(named_items())
    problem = TorchProblem(module, CROSS, batch if as_columns else named_items(), n_workers=2)
    wanted = CROSS(module(INPUTS, file=batch["file"]), LABELS).item()
    assert problem.loss(problem.x0) == pytest.approx(wanted, rel=1e-5)
    run_and_replay(problem)


def test_any_single_item_that_changes_after_it_was_read_is_noticed(monkeypatch, refused):
    """Item 1 of 1000 is none of those that are tried at first."""
    monkeypatch.setattr(torch_data, "_SHARE", 0.0)
    rows = torch.randn(1000, 4)
    data = TensorDataset(rows, torch.arange(1000) % 3)
    problem = TorchProblem(net(), CROSS, data, n_workers=1)
    problem.gradient(problem.x0, 0)
    rows[1, 2] += 1
    assert "item 1 of the data set must stay" in refused(lambda: problem.gradient(problem.x0, 0))


@pytest.mark.parametrize("draws", [False, True])
def test_data_that_all_workers_need_are_sent_once_and_read_where_they_lie(draws):
    """As Ray sends them: buffers beside the rest, which are not copied again."""
    data = Shaken(0)
    data.rows = rows = data.rows.repeat(10, 1)
    if draws:
        given, options = ConcatDataset(random_split(data, [600, 400])), {"test": Shaken(1)}
        data.itself, options["test"].lock = [data], threading.Lock()  # test rows stay here
    else:
        given, options = (rows, torch.arange(1000) % 2), {"split": "shared"}
    problem = TorchProblem(nn.Linear(1000, 2), CROSS, given, n_workers=2, batch=4, **options)
    assert problem.part_of(0) is problem or problem.part_of(0).serves_all
    buffers = []
    rest = pickle.dumps(problem.part_of(1), 5, buffer_callback=buffers.append)
    assert len(rest) < rows.nbytes / 20
    assert sum(one.raw().nbytes for one in buffers) < 1.1 * rows.nbytes
    assert data.rows is rows
    sent = pickle.loads(rest, buffers=[one.raw().toreadonly() for one in buffers])
    np.testing.assert_array_equal(sent.gradient(sent.x0, 1), problem.gradient(sent.x0, 1))


@pytest.mark.parametrize("collate", [None, default_collate])
def test_a_single_input_keeps_the_name_of_a_later_argument(collate):
    """In the place of the first it would be taken for something else."""

    class Either(nn.Linear):
        def forward(self, text=None, x=None):
            return super().forward(-text if x is None else x)

    module, items = Either(4, 3), [{"x": x, "y": y} for x, y in zip(INPUTS, LABELS, strict=True)]
    problem = TorchProblem(module, CROSS, items, n_workers=1, collate_fn=collate)
    assert problem.loss(problem.x0) == pytest.approx(CROSS(module(x=INPUTS), LABELS).item())


@pytest.mark.parametrize("kind", ["itself", "divided by the loss", "logits", "mask"])
def test_images_in_bytes_that_are_targets_are_on_the_scale_of_the_inputs(kind):
    """Once, whoever divides them; a mask stays 0 and 1."""
    images = torch.randint(256, (8, 5), generator=torch.Generator().manual_seed(0)).byte()
    module, distance = nn.Linear(5, 5), nn.functional.mse_loss
    data, loss, wanted = images, distance, images / 255
    if kind == "mask":
        data, wanted = (images, (images > 99).byte()), (images > 99).float()
    elif kind == "logits":  # of which 255 says more than 1
        data, wanted = (images, 255 * (images > 99).byte()), (images > 99).float()
        distance = nn.functional.binary_cross_entropy_with_logits
    if kind in ("logits", "divided by the loss"):
        loss = lambda outputs, targets: distance(outputs, targets / 255)  # noqa: E731
    problem = TorchProblem(module, loss, data, n_workers=1)
    found = problem.loss(problem.x0)
    assert found == pytest.approx(distance(module(images / 255), wanted).item(), rel=1e-5)


def test_targets_that_only_the_test_rows_leave_out_do_not_count():
    """In its loss and its accuracy, also where a whole piece has none."""
    module, some = net(), torch.where(torch.arange(N_ROWS) % 2 == 0, -100, LABELS)
    problem = TorchProblem(
        module, nn.CrossEntropyLoss(), (INPUTS, LABELS), n_workers=1, test=(INPUTS, some),
        evaluation_batch=15,
    )  # fmt: skip
    right = (module(INPUTS).argmax(1) == LABELS)[1::2].double().mean().item()
    assert problem.accuracy(problem.x0) == pytest.approx(right)
    assert problem.test_loss(problem.x0) == pytest.approx(CROSS(module(INPUTS), some).item())
