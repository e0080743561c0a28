"""The training tasks: an MLP, two small language models, and two pretrained models to fine-tune."""

from __future__ import annotations

import copy
import csv
import sysconfig
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import nn

import asgrad as ag
from bench.own_loop.bert import compute_logits


class Fashion:
    """An MLP with 204,000 parameters that classifies Fashion-MNIST."""

    batch_size, step_seconds, first_lr = 16, 0.05, 0.003

    def __init__(self) -> None:
        data = ag.problems.load("fashion-mnist")
        self._train, self._test = (
            (
                torch.from_numpy(part.features.astype("float32").toarray()),
                torch.tensor(part.targets),
            )
            for part in (data, data.test)
        )

    def make_model(self) -> nn.Module:
        """Return a new model."""
        return nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10))

    def get_arrays(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the training images and their labels."""
        return self._train[0].numpy(), self._train[1].long().numpy()

    def sample(self, size: int, generator: torch.Generator) -> tuple[torch.Tensor, ...]:
        """Return `size` random images and their labels."""
        images, labels = self._train
        rows = torch.randint(len(labels), (size,), generator=generator)
        return images[rows], labels[rows].long()

    def sample_loss(self, model: nn.Module, size: int, generator: torch.Generator) -> torch.Tensor:
        """Return the loss of a random batch of `size` samples."""
        images, labels = self.sample(size, generator)
        return nn.functional.cross_entropy(model(images), labels)

    def test_loss(self, model: nn.Module) -> float:
        """Return the loss on the 10,000 test images."""
        images, labels = self._test
        return nn.functional.cross_entropy(model(images), labels.long()).item()

    def test_accuracy(self, model: nn.Module) -> float:
        """Return the share of the test images that are classified correctly."""
        images, labels = self._test
        return (model(images).argmax(1) == labels).float().mean().item()

    def make_shard(self, rank: int, n_shards: int, alpha: float, seed: int) -> Fashion:
        """Return this task with one shard of its images. Dirichlet(`alpha`) divides each class."""
        labels = self._train[1]
        random = np.random.default_rng(seed)
        bounds = random.dirichlet([alpha] * n_shards, 10).cumsum(1)[labels.long().numpy(), :-1]
        rows = torch.from_numpy((random.random((len(labels), 1)) > bounds).sum(1) == rank)
        return self._select(rows)

    def keep_classes(self, rank: int, n_shards: int, seed: int) -> Fashion:
        """Return this task with the images of every `n_shards`-th class, in a random order."""
        owners = torch.from_numpy(np.random.default_rng(seed).permutation(10) % n_shards)
        return self._select(owners[self._train[1].long()] == rank)

    def _select(self, rows: torch.Tensor) -> Fashion:
        shard = copy.copy(self)
        shard._train = tuple(part[rows] for part in self._train)
        return shard


class Bytes:
    """An MLP with 15,000 parameters that predicts a character from the six before it.

    The text is part of Python's standard library. No run sees all of it, so the test loss keeps
    falling. Its trials must be `compiled`.
    """

    batch_size, step_seconds, first_lr = 16, 0.05, 0.007
    _PACKAGES = ("", "asyncio", "email", "http", "logging", "multiprocessing", "unittest", "urllib")

    def __init__(self) -> None:
        library = Path(sysconfig.get_path("stdlib"))
        files = sorted(file for name in self._PACKAGES for file in (library / name).glob("*.py"))
        text = b" ".join(b" ".join(file.read_bytes().split()) for file in files)
        tokens = np.frombuffer(text.upper(), np.uint8).clip(32, 95) - 32
        blocks = torch.from_numpy(tokens).unfold(0, 256, 256)
        is_test = torch.arange(len(blocks)) % 100 == 0
        self._train = blocks[~is_test].flatten().unfold(0, 7, 1).numpy()
        self._test = blocks[is_test].flatten().long().unfold(0, 7, 1)

    def make_model(self) -> nn.Module:
        """Return a new model."""
        return nn.Sequential(
            nn.Embedding(64, 8), nn.Flatten(), nn.Linear(6 * 8, 128), nn.ReLU(), nn.Linear(128, 64)
        )

    def get_arrays(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the training contexts and the characters that follow them."""
        return self._train[:, :-1], self._train[:, -1]

    def test_loss(self, model: nn.Module) -> float:
        """Return the loss per character on held-out text."""
        return nn.functional.cross_entropy(model(self._test[:, :-1]), self._test[:, -1]).item()


class _Transformer(nn.Module):
    """A causal language model over bytes."""

    def __init__(self, length: int, width: int = 48):
        super().__init__()
        self.tokens = nn.Embedding(128, width)
        self.positions = nn.Parameter(torch.randn(length, width))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 2, 4 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 128))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        hidden = self.tokens(tokens) + self.positions
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        return self.head(hidden)


class Text:
    """A transformer with 71,000 parameters on the language reference that ships with Python."""

    batch_size, step_seconds, first_lr = 8, 0.05, 0.01
    _LENGTH = 32

    def __init__(self) -> None:
        from pydoc_data.topics import topics

        # Topics repeat each other's paragraphs, which would leak into the test set.
        paragraphs = (" ".join(p.split()) for topic in topics.values() for p in topic.split("\n\n"))
        unique = list(dict.fromkeys(paragraphs))
        self._train, test = (
            torch.tensor(list("\n".join(part).encode("ascii", "ignore")))
            for part in ([p for i, p in enumerate(unique) if i % 20], unique[::20])
        )
        self._test = test.unfold(0, self._LENGTH + 1, self._LENGTH)[:256]

    def make_model(self) -> nn.Module:
        """Return a new model."""
        return _Transformer(self._LENGTH)

    def sample(self, size: int, generator: torch.Generator) -> tuple[torch.Tensor, ...]:
        """Return a tuple of one tensor, which holds `size` random passages."""
        starts = torch.randint(len(self._train) - self._LENGTH, (size, 1), generator=generator)
        return (self._train[starts + torch.arange(self._LENGTH + 1)],)

    def sample_loss(self, model: nn.Module, size: int, generator: torch.Generator) -> torch.Tensor:
        """Return the loss of `size` random passages."""
        return self._loss(model, *self.sample(size, generator))

    def test_loss(self, model: nn.Module) -> float:
        """Return the loss per token on held-out passages."""
        return self._loss(model, self._test).item()

    @staticmethod
    def _loss(model: nn.Module, passages: torch.Tensor) -> torch.Tensor:
        logits = model(passages[:, :-1])
        return nn.functional.cross_entropy(logits.flatten(0, 1), passages[:, 1:].flatten())


class Lora(Text):
    """LoRA fine-tuning of Pythia-14M on source code of Python's standard library.

    The vocabulary is cut to the tokens that occur in that code. Otherwise the frozen output layer
    would take most of the time of a step.
    """

    batch_size, step_seconds, first_lr = 4, 0.15, 0.003
    _LENGTH, _MODEL, _PACKAGES = 16, "EleutherAI/pythia-14m", ("asyncio", "logging")

    def __init__(self) -> None:
        from huggingface_hub import snapshot_download
        from tokenizers import Tokenizer

        self._folder = snapshot_download(self._MODEL, allow_patterns=["*.json", "*.safetensors"])
        library = Path(sysconfig.get_path("stdlib"))
        files = sorted(file for name in self._PACKAGES for file in (library / name).glob("*.py"))
        code = "".join(file.read_text("utf-8") for file in files)
        tokens = Tokenizer.from_file(f"{self._folder}/tokenizer.json").encode(code).ids
        self._vocabulary, tokens = torch.tensor(tokens).unique(return_inverse=True)
        blocks = tokens.unfold(0, 16 * (self._LENGTH + 1), 16 * (self._LENGTH + 1))
        is_test = torch.arange(len(blocks)) % 20 == 0
        self._train = blocks[~is_test].flatten()
        self._test = blocks[is_test].reshape(-1, self._LENGTH + 1)

    def make_model(self) -> nn.Module:
        """Return the pretrained model with new adapters of rank 16 on its attention inputs."""
        import peft
        from transformers import AutoModelForCausalLM

        model = AutoModelForCausalLM.from_pretrained(self._folder, dtype=torch.float32)
        for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
            layer.weight.data[: len(self._vocabulary)] = layer.weight.data[self._vocabulary]
        model.resize_token_embeddings(len(self._vocabulary))
        return peft.get_peft_model(model, peft.LoraConfig(r=16)).train()

    @staticmethod
    def _loss(model: nn.Module, passages: torch.Tensor) -> torch.Tensor:
        logits = model(input_ids=passages[:, :-1], use_cache=False).logits
        return nn.functional.cross_entropy(logits.flatten(0, 1), passages[:, 1:].flatten())


class Intents:
    """Fine-tuning all of BERT-tiny to classify short texts, such as those of Banking77.

    The vocabulary is cut to the tokens that occur. Otherwise the optimizer's step on the
    embeddings would take most of the time.
    """

    batch_size = 16
    step_seconds = 0.05
    first_lr = 3e-4
    folder: Path
    """Has train.csv and test.csv, with the columns `text` and `category`. The caller sets it."""
    _LENGTH = 20
    _MODEL = "google/bert_uncased_L-2_H-128_A-2"

    def __init__(self) -> None:
        from transformers import AutoModel, AutoTokenizer

        train = self._read("train.csv")
        rows = train + self._read("test.csv")
        tokenizer = AutoTokenizer.from_pretrained(self._MODEL)
        texts = [row["text"] for row in rows]
        encoded = tokenizer(
            texts, max_length=self._LENGTH, padding=True, truncation=True, return_tensors="pt"
        )
        vocabulary, tokens = encoded["input_ids"].unique(return_inverse=True)
        classes, labels = np.unique([row["category"] for row in rows], return_inverse=True)
        columns = tokens, encoded["attention_mask"], torch.from_numpy(labels)
        self._train = [column[: len(train)] for column in columns]
        self._test = [column[len(train) :] for column in columns]
        self._encoder = AutoModel.from_pretrained(self._MODEL, num_labels=len(classes))
        embeddings = self._encoder.get_input_embeddings().weight.data
        embeddings[: len(vocabulary)] = embeddings[vocabulary]
        self._encoder.resize_token_embeddings(len(vocabulary))

    def _read(self, name: str) -> list[dict[str, str]]:
        with (self.folder / name).open(encoding="utf-8", newline="") as file:
            return list(csv.DictReader(file))

    def make_model(self) -> nn.Module:
        """Return the pretrained encoder with a new head."""
        from transformers import AutoModelForSequenceClassification

        model = AutoModelForSequenceClassification.from_config(self._encoder.config)
        model.base_model.load_state_dict(self._encoder.state_dict())
        return model

    def sample_loss(self, model: nn.Module, size: int, generator: torch.Generator) -> torch.Tensor:
        """Return the loss of `size` random texts, with dropout."""
        tokens, mask, labels = self._train
        rows = torch.randint(len(labels), (size,), generator=generator)
        logits = compute_logits(model.train(), tokens[rows], mask[rows])
        return nn.functional.cross_entropy(logits, labels[rows])

    def test_loss(self, model: nn.Module) -> float:
        """Return the loss on the test texts."""
        tokens, mask, labels = self._test
        return nn.functional.cross_entropy(
            compute_logits(model.eval(), tokens, mask), labels
        ).item()

    def test_accuracy(self, model: nn.Module) -> float:
        """Return the share of the test texts that are classified correctly."""
        tokens, mask, labels = self._test
        logits = compute_logits(model.eval(), tokens, mask)
        return (logits.argmax(1) == labels).float().mean().item()


WORKLOADS = {"fashion": Fashion, "bytes": Bytes, "text": Text, "lora": Lora, "intents": Intents}


@cache
def get_workload(name: str) -> Fashion | Bytes | Text | Intents:
    """Return a workload by its name in `WORKLOADS`, loading its data once per process."""
    return WORKLOADS[name]()


@torch.no_grad()
def evaluate(name: str, model: nn.Module) -> dict[str, float]:
    """Return the test `loss` of a workload's model, and the `accuracy` of a classifier."""
    workload = get_workload(name)
    scores = {"loss": workload.test_loss(model)}
    if isinstance(workload, Fashion | Intents):
        scores["accuracy"] = workload.test_accuracy(model)
    return scores
