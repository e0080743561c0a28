"""Copies of a seeded script draw different batches, but the same validation split."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, random_split

import asgrad as ag
from asgrad.serving.worker.reseeding import find_loaders, reseed_except_splits, reseed_own_seeds

pytestmark = pytest.mark.slow

WAIT = 60


def run_two_copies(serve, script, steps=1):
    """Run `script` as two workers, one after the other because they share global generators."""
    result, outputs = serve("pure+local-steps:n=1000", steps=steps), []
    for _ in range(2):
        random.seed(0), np.random.seed(0), torch.manual_seed(0)  # noqa: NPY002
        outputs.append(script())
    return outputs, result


def end_run(result):
    with ag.join(torch.nn.Linear(1, 1)) as worker:
        worker.step()
    result()


def test_generators_differ_but_the_split_does_not(serve):
    def script():
        with ag.join(torch.nn.Linear(1, 1)) as worker:
            splits = np.random.permutation(100).tolist(), random.sample(range(100), 20)  # noqa: NPY002
            worker.step()
            draws = random.random(), np.random.rand(), torch.rand(()).item()  # noqa: NPY002
            return draws, random_split(range(100), [80, 20])[1].indices, splits

    (first, second), result = run_two_copies(serve, script, steps=2)
    result()
    assert first[2] == second[2]
    assert all(a != b for a, b in zip(first[0], second[0], strict=True))
    torch.manual_seed(0)
    torch.nn.Linear(1, 1)  # draws from the generator, as in the script
    assert first[1] == second[1] == random_split(range(100), [80, 20])[1].indices


def test_worker_that_was_left_open_does_not_change_the_split():
    torch.manual_seed(0)
    expected = random_split(range(100), [80, 20])[1].indices
    with reseed_except_splits(1):  # as after an error in a notebook
        torch.manual_seed(0)
        with reseed_except_splits(2):
            assert random_split(range(100), [80, 20])[1].indices == expected
    assert torch.utils.data.dataset.randperm is torch.randperm


@pytest.mark.filterwarnings("ignore")  # forking a process that has threads
@pytest.mark.parametrize(
    ("own_generator", "n_processes"),
    [(False, 0), (True, 0), pytest.param(False, 1, marks=pytest.mark.slow)],
)
def test_iterator_made_before_join_is_reshuffled(serve, own_generator, n_processes):
    def script():
        generator = torch.Generator().manual_seed(0) if own_generator else None
        loader = DataLoader(range(40), 4, True, generator=generator, num_workers=n_processes)
        shuffled, ordered = iter(loader), iter(DataLoader(range(3)))
        next(shuffled), next(ordered)
        with ag.join(torch.nn.Linear(1, 1)):
            assert torch.cat(list(ordered)).tolist() == [1, 2]
            return torch.cat(list(shuffled)).tolist()

    (first, second), result = run_two_copies(serve, script)
    end_run(result)
    assert first[:4] != second[:4]
    assert len(set(first)) == len(set(second)) == 36


@pytest.mark.parametrize("calls_model", [True, False])
@pytest.mark.parametrize("values", [(1.0, 1.0), (1.0, 2.0)])
def test_equal_first_batches_or_updates_warn(serve, threads, caplog, calls_model, values):
    def script(value):
        model, batch = torch.nn.Linear(1, 1), torch.full((2, 1), value)
        with ag.join(model, optimizer := torch.optim.SGD(model.parameters(), 0.01)) as worker:
            while not worker.done:
                (model(batch) if calls_model else model.forward(batch)).sum().backward()
                optimizer.step()

    result = serve(workers=2, steps=2)
    for worker in [threads.submit(script, value) for value in values]:
        worker.result(WAIT)
    result()
    assert caplog.text.count("began with the same batch") == (2 if values[0] == values[1] else 0)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(12.0)[:, None])


def test_workers_divide_a_stream_that_both_read(serve, threads, monkeypatch):
    from asgrad.serving.worker import batches

    local, find_loaders = threading.local(), batches.find_loaders
    monkeypatch.setattr(  # each worker normally has a process, and so the loaders, to itself
        batches, "find_loaders", lambda: [x for x in find_loaders() if x[0] is local.loader]
    )

    def script():
        model, epochs, local.loader = torch.nn.Linear(1, 1), [], DataLoader(Stream())
        with ag.join(model, optimizer := torch.optim.SGD(model.parameters(), 0.01)) as worker:
            while not worker.done:
                epochs.append([])
                for batch in local.loader:
                    epochs[-1].append(int(batch))
                    model(batch).backward()
                    optimizer.step()
        assert len(list(local.loader)) == 12
        return epochs

    result = serve(workers=2, steps=5)
    first, second = [worker.result(WAIT) for worker in [threads.submit(script) for _ in range(2)]]
    result()
    assert sorted([first[1], second[1]]) == [[0, 2, 4, 6, 8, 10], [1, 3, 5, 7, 9, 11]]
    assert set(first[0]) & set(second[0]) <= {0, 1, 2}  # the first job


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_lightning_hooks_split_equally_and_shuffle_differently(serve):
    import lightning

    from asgrad.serving.lightning import JoinCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.x, self.seen = torch.nn.Parameter(torch.zeros(())), []

        def train_dataloader(self):
            return DataLoader(np.random.permutation(torch.randperm(100))[:20], 4, shuffle=True)  # noqa: NPY002

        def training_step(self, batch):
            self.seen += batch.tolist()
            return self.x * 1

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def script():
        module = Module()
        lightning.Trainer(
            max_epochs=1, callbacks=[JoinCallback(total_steps=None)], barebones=True
        ).fit(module)
        return module.seen

    result, seen = serve("pure+local-steps:n=5", steps=2), []
    for _ in range(2):
        lightning.seed_everything(0)
        seen.append(script())
    result()
    assert seen[0] != seen[1]
    assert sorted(seen[0]) == sorted(seen[1])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_trainer_checkpoint_does_not_undo_the_reseeding(serve, tmp_path):
    from transformers import Trainer, TrainingArguments

    from asgrad.serving.huggingface import JoinCallback

    class Model(torch.nn.Linear):
        def forward(self, x):
            draws.append(torch.rand(()).item())
            return {"loss": super().forward(x).mean()}

    def train(steps, callbacks, checkpoint=None):
        arguments = TrainingArguments(
            tmp_path / "out", max_steps=steps, save_steps=4, report_to=[], disable_tqdm=True
        )
        data = [{"x": torch.ones(1)}] * 80
        Trainer(Model(1, 1), arguments, train_dataset=data, callbacks=callbacks).train(checkpoint)

    draws, result = [], serve("pure+local-steps:n=3", steps=2)
    train(4, [])
    for _ in range(2):
        train(7, [JoinCallback(total_steps=None)], str(tmp_path / "out/checkpoint-4"))
    result()
    assert len(set(draws)) == len(draws) == 10


def test_split_follows_a_seed_inside_the_block(serve):
    result = serve(steps=1)
    with ag.join(torch.nn.Linear(1, 1)) as worker:
        torch.manual_seed(3)
        rows = random_split(range(100), [80, 20])[1].indices
        for _ in range(3):
            worker.step()
    result()
    assert rows == torch.randperm(100, generator=torch.Generator().manual_seed(3))[80:].tolist()


def test_sampler_without_a_generator(serve):
    class Reversed(torch.utils.data.RandomSampler):
        def __init__(self):
            pass

        def __iter__(self):
            return iter([2, 1, 0])

    result, loader = (
        serve("pure+local-steps:n=1", steps=1),
        DataLoader(range(3), 3, None, Reversed()),
    )
    end_run(result)
    assert next(iter(loader)).tolist() == [2, 1, 0]


def test_search_for_loaders_does_not_break_other_threads():
    """CPython cannot resize a tuple that is being built if anything else refers to it."""
    loader, finished = DataLoader(range(4)), threading.Event()

    def slowly():
        for index in range(2):
            time.sleep(0.0001)
            yield index

    def build_tuples():
        while not finished.is_set():
            assert tuple(slowly()) == (0, 1)

    with ThreadPoolExecutor(1) as pool:
        building = pool.submit(build_tuples)
        try:
            for _ in range(8):
                assert loader in [found for found, _ in find_loaders()]
        finally:
            finished.set()
        building.result()


@pytest.mark.parametrize("first_seed", [7, np.int64(7)])
def test_seed_of_a_class_is_overridden_on_its_instances(first_seed):
    class Seeded:
        seed = first_seed

        def __iter__(self):
            return iter(np.random.default_rng(self.seed).permutation(16))

    samplers = [Seeded(), Seeded()]
    for key, sampler in enumerate(samplers):
        reseed_own_seeds(DataLoader(range(16), sampler=sampler), key, n_ranks=1)
    assert list(samplers[0]) != list(samplers[1])
    assert Seeded.seed == 7


def test_half_built_iterator_is_not_found():
    loader = DataLoader(range(4))
    whole = iter(loader)
    half_built = object.__new__(type(whole))
    half_built._index_sampler = whole._index_sampler
    assert dict(find_loaders())[loader] == [whole]
