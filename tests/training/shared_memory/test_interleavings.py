"""Leashed-SGD's published vectors, in many orders of what threads do to them.

A race that takes a thread to be held up between two instructions may not show in a million updates.
So the source of `leash.py` runs as plain Python here, on atomic numbers that are plain ones, and
before each of them a die says which thread goes on.
"""

from __future__ import annotations

import random
import threading
from types import FunctionType, SimpleNamespace

import numpy as np
import pytest

from asgrad.training.shared_memory import leashed as leash
from asgrad.training.shared_memory.buffers import LINE, PUBLISHED

N_THREADS, N_JOBS = 3, 3


class Turns:
    """Lets one thread go on at a time, and chooses which whenever it calls."""

    def __init__(self, seed: int):
        """Begin with nobody."""
        self.die, self.gates = random.Random(seed), {}
        self.n_left = 10_000
        self.failure: BaseException | None = None

    def change(self) -> None:
        """Let some thread go on, perhaps this one."""
        self.n_left -= 1
        assert self.n_left > 0, "no thread comes to an end"
        mine = self.gates[threading.get_ident()]
        chosen = self.die.choice(list(self.gates.values()))
        if chosen is not mine:
            chosen.release()
            mine.acquire()

    def play(self, work) -> None:
        """Run `work` in all threads to the end."""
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


def plain(turns: Turns) -> SimpleNamespace:
    """The functions of `leash.py` as Python, whose atomic numbers change turns."""

    def load_atomic(array, index):
        turns.change()
        return int(array[index])

    def add_atomic(array, index, value):
        turns.change()
        array[index] += value

    def replace_atomic(array, index, old, new):
        turns.change()
        same = array[index] == old
        if same:
            array[index] = new
        return same

    found = {"load_atomic": load_atomic, "add_atomic": add_atomic, "replace_atomic": replace_atomic}
    names = {**vars(leash), **found}
    for name in leash.__all__:
        names[name] = FunctionType(getattr(leash, name).py_func.__code__, names)
    return SimpleNamespace(**{name: names[name] for name in (*leash.__all__, *found)})


def play(seed: int, plant=None) -> None:
    """Have threads read and publish; a model that is held must stay what it was.

    Instead of numbers a model has the step that wrote it.
    """
    turns = Turns(seed)
    does = plain(turns)
    if plant:
        plant(does)
    n_places = 3 * N_THREADS
    shared = SimpleNamespace(
        models=np.zeros(n_places), references=np.zeros(n_places * LINE, int),
        cells=np.zeros(PUBLISHED + 1, int),
    )  # fmt: skip
    shared.references[0] = 1

    def work():
        for _ in range(N_JOBS):
            view = does.hold_latest(shared)
            place, published = does.take_free(shared), False
            while not published:
                latest = does.hold_latest(shared)
                shared.models[place] = -1  # half written
                turns.change()
                for held in (view, latest):
                    assert shared.models[does.place_of(held)] == does.step_of(held), "torn"
                shared.models[place] = does.step_of(latest) + 1
                published = does.publish(shared, latest, place)
                does.let_go(shared, does.place_of(latest))
            does.let_go(shared, does.place_of(view))

    turns.play(work)
    assert sorted(shared.references[::LINE]) == [0] * (n_places - 1) + [1]
    assert does.step_of(int(shared.cells[PUBLISHED])) == N_THREADS * N_JOBS


def test_no_order_tears_a_model_or_loses_a_place():
    """And all gradients enter."""
    for seed in range(150):
        play(seed)


def without_second_look(does) -> None:
    """Refer to what was published a moment ago, whatever has become of it."""

    def hold(shared):
        word = does.load_atomic(shared.cells, PUBLISHED)
        does.add_atomic(shared.references, does.place_of(word) * LINE, 1)
        return word

    does.hold_latest = hold


def test_a_planted_race_is_found():
    """The same, where a thread does not look again after it has taken its reference."""

    def play_all():
        for seed in range(150):
            play(seed, without_second_look)

    with pytest.raises(AssertionError):
        play_all()
