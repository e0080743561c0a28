"""PyTorch modules on Ray actors."""

from __future__ import annotations

import os
from functools import partial

import numpy as np
import pytest

import asgrad as ag

torch = pytest.importorskip("torch")
ray = pytest.importorskip("ray")

from torch import nn  # noqa: E402

from asgrad.problems.torch import TokenWindows, TorchProblem  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("Ray")]


def test_dropout_fast_convolutions_and_unequal_shards_replay_exactly(monkeypatch):
    """Each worker receives only its own shard."""
    rows = torch.randn(5000, 20, generator=torch.Generator().manual_seed(0))
    data = [
        torch.utils.data.TensorDataset(part, (part[:, 0] > 0).long())
        for part in torch.split(rows, [500, 4500])
    ]
    torch.manual_seed(0)
    stage = nn.Unflatten(1, (1, 4, 5)), nn.Conv2d(1, 4, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    module = nn.Sequential(*stage, nn.Flatten(), nn.Dropout(0.2), nn.Linear(16, 2))
    problem = TorchProblem(
        module, nn.functional.cross_entropy, data, batch=16, fast_convolutions=True
    )
    assert problem._has_fast_convolutions
    sizes, part_of = [], TorchProblem.for_worker

    def recording_part_of(self, worker):
        part = part_of(self, worker)
        sizes.append(part._training.source.n_rows)
        return part

    monkeypatch.setattr(TorchProblem, "for_worker", recording_part_of)
    workers = ag.Ray(wait_timeout=600.0)  # importing torch is slow on a busy machine
    run = ag.train(problem, "pure+private-momentum:0.5", 0.05, workers=workers, steps=60)
    assert not run.failures
    assert sizes == [500, 4500]
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.05).models[:, 0], run.model)


def test_own_optimizers_resume_and_replay_exactly(tmp_path):
    def build(module, lr):
        return torch.optim.NAdam(module.parameters(), lr)

    torch.manual_seed(0)
    data = torch.randn(64, 5), torch.randint(2, (64,))
    problem = TorchProblem(nn.Linear(5, 2), nn.functional.cross_entropy, data, n_workers=2, batch=4)
    clients = ag.Clients(optimizer=build, steps=3, schedule="cosine:length=30", accumulate=2)
    recipe = "pure", clients, ag.optimizers.Torch(build, clip=1.0)
    options = {"workers": ag.Ray(wait_timeout=600.0), "checkpoints": ag.Checkpoints(tmp_path)}
    ag.train(problem, recipe, 0.05, steps=10, **options)
    run = ag.train(problem, recipe, 0.05, steps=20, resume=True, **options)
    assert not run.failures
    assert not run.trace.jobs.fresh.any()
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.05).models[:, 0], run.model)


@pytest.mark.soak
def test_actors_open_their_own_datasets(tmp_path):
    """Each factory call records its process ID. Payloads are compressed and may be dropped."""

    def opened(worker):
        (tmp_path / f"{worker}.{os.getpid()}").touch()

        class Noisy(torch.utils.data.Dataset):
            def __len__(self):
                return 50

            def __getitem__(self, i):
                return torch.randn(20) + i % 2 + worker, i % 2

        return Noisy()

    data = [partial(opened, worker) for worker in range(2)]
    problem = TorchProblem(nn.Linear(20, 2), nn.functional.cross_entropy, data, batch=16)
    recipe = "pure+top-k:share=0.2,feedback=true+drops:share=0.2,feedback=true"
    run = ag.train(problem, recipe, 0.05, workers=ag.Ray(wait_timeout=600.0), steps=60)
    assert not run.failures
    elsewhere = [path for path in tmp_path.iterdir() if path.suffix != f".{os.getpid()}"]
    assert sorted(path.stem for path in elsewhere) == ["0", "1"]
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.05).models[:, 0], run.model)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")  # on importing the compiler
def test_compiled_language_model_gets_its_augmented_labels():
    class Bigram(nn.Embedding):
        def forward(self, input_ids, labels):
            return nn.functional.cross_entropy(super().forward(input_ids)[:, :-1].mT, labels[:, 1:])

    def hide_threes(inputs, targets, rng):
        return inputs, targets.masked_fill(targets == 3, -100)

    torch.manual_seed(0)
    model, text = Bigram(7, 7), torch.randint(7, (12,))
    problem = TorchProblem(
        model, lambda loss, _: loss, TokenWindows(text, 6), n_workers=1, batch=6, compile=True,
        augment=hide_threes, likelihood=lambda loss, targets: (loss, targets[:, 1:].numel()),
    )  # fmt: skip
    run = ag.train(problem, "sync", 0.5, workers=ag.Ray(wait_timeout=600.0), steps=3)
    rows, optimizer = text.unfold(0, 6, 1)[:-1], torch.optim.SGD(model.parameters(), 0.5)
    for _ in range(3):
        optimizer.zero_grad()
        model(rows, rows.masked_fill(rows == 3, -100)).backward()
        optimizer.step()
    np.testing.assert_allclose(run.model, model.weight.detach().flatten(), atol=1e-6)
