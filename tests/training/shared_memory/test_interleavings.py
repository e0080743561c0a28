"""Leashed-SGD's publication protocol under random thread interleavings.

A race between two instructions may not occur in a million updates. The source of `leashed.py`
therefore runs as Python here, with a random thread switch before every atomic operation.
"""

from __future__ import annotations

import random
import threading
from types import FunctionType, SimpleNamespace

import numpy as np
import pytest

from asgrad.training.shared_memory import leashed
from asgrad.training.shared_memory.buffers import LINE, PUBLISHED

pytestmark = pytest.mark.slow

N_THREADS, N_JOBS = 3, 3


class RandomScheduler:
    """A scheduler that runs one thread at a time and switches at random."""

    def __init__(self, seed: int):
        self.die, self.gates = random.Random(seed), {}
        self.n_left = 10_000
        self.failure: BaseException | None = None

    def change(self) -> None:
        """Switch to a random thread, possibly the current one."""
        self.n_left -= 1
        assert self.n_left > 0, "no thread comes to an end"
        own_gate = self.gates[threading.get_ident()]
        chosen = self.die.choice(list(self.gates.values()))
        if chosen is not own_gate:
            chosen.release()
            own_gate.acquire()

    def play(self, work) -> None:
        """Run `work` in all threads until they finish."""
        ready = threading.Barrier(N_THREADS + 1)

        def run():
            gate = self.gates[threading.get_ident()] = threading.Semaphore(0)
            ready.wait()
            gate.acquire()
            try:
                work()
            except BaseException as error:
                self.failure = self.failure or error
            del self.gates[threading.get_ident()]
            for other in list(self.gates.values())[:1]:
                other.release()

        threads = [threading.Thread(target=run) for _ in range(N_THREADS)]
        for thread in threads:
            thread.start()
        ready.wait()
        next(iter(self.gates.values())).release()
        for thread in threads:
            thread.join()
        if self.failure:
            raise self.failure


def plain(scheduler: RandomScheduler) -> SimpleNamespace:
    """Return the functions of `leashed.py` as Python, with atomics that switch threads."""

    def load_atomic(array, index):
        scheduler.change()
        return int(array[index])

    def add_atomic(array, index, value):
        scheduler.change()
        array[index] += value

    def compare_and_swap(array, index, old, new):
        scheduler.change()
        same = array[index] == old
        if same:
            array[index] = new
        return same

    atomics = {
        "load_atomic": load_atomic,
        "add_atomic": add_atomic,
        "compare_and_swap": compare_and_swap,
    }
    names = {**vars(leashed), **atomics}
    kernels = [k for k, v in names.items() if getattr(v, "__module__", "") == leashed.__name__]
    for name in kernels:
        names[name] = FunctionType(getattr(leashed, name).py_func.__code__, names)
    return SimpleNamespace(**{name: names[name] for name in (*kernels, *atomics)})


def play(seed: int, plant=None) -> None:
    """Let threads read and publish, and check that a held model never changes.

    Each model is represented by the step that wrote it.
    """
    scheduler = RandomScheduler(seed)
    protocol = plain(scheduler)
    if plant:
        plant(protocol)
    n_slots = 3 * N_THREADS
    shared = SimpleNamespace(
        models=np.zeros(n_slots), references=np.zeros(n_slots * LINE, int),
        cells=np.zeros(PUBLISHED + 1, int),
    )  # fmt: skip
    shared.references[0] = 1

    def work():
        for _ in range(N_JOBS):
            view = protocol.acquire_latest(shared)
            slot, published = protocol.acquire_free_slot(shared), False
            while not published:
                latest = protocol.acquire_latest(shared)
                shared.models[slot] = -1  # half written
                scheduler.change()
                for held in (view, latest):
                    assert shared.models[protocol.unpack_slot(held)] == protocol.unpack_step(
                        held
                    ), "torn"
                shared.models[slot] = protocol.unpack_step(latest) + 1
                published = protocol.publish(shared, latest, slot)
                protocol.release_slot(shared, protocol.unpack_slot(latest))
            protocol.release_slot(shared, protocol.unpack_slot(view))

    scheduler.play(work)
    assert sorted(shared.references[::LINE]) == [0] * (n_slots - 1) + [1]
    assert protocol.unpack_step(int(shared.cells[PUBLISHED])) == N_THREADS * N_JOBS


def test_no_interleaving_tears_model_or_leaks_slot():
    for seed in range(150):
        play(seed)


def without_second_look(protocol) -> None:
    """Plant a race: take the reference without checking the published word again."""

    def hold(shared):
        word = protocol.load_atomic(shared.cells, PUBLISHED)
        protocol.add_atomic(shared.references, protocol.unpack_slot(word) * LINE, 1)
        return word

    protocol.acquire_latest = hold


def test_planted_race_is_detected():

    def play_all():
        for seed in range(150):
            play(seed, without_second_look)

    with pytest.raises(AssertionError):
        play_all()
