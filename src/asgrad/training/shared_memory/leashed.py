"""Leashed-SGD's published vectors: who holds one, which is free, and how the next takes its place.

Models stand in places that are used again. What is published is one number, the step and the place
in one, so that a compare-and-swap fails if anything was published since, be it in the same place
(the ABA problem). A place is free when nobody refers to it: neither a thread, nor that number. A
thread holds at most three: the model that it read, the one that it writes, and the latest one.
"""

from __future__ import annotations

from asgrad.kernels import inlined
from asgrad.kernels.atomics import add_atomic, load_atomic, compare_and_swap
from asgrad.training.shared_memory.buffers import LINE, SLOT_BITS, PUBLISHED

__all__ = ["acquire_latest", "release_slot", "unpack_slot", "publish", "unpack_step", "acquire_free_slot"]


@inlined
def unpack_slot(word):
    """Return the place of a published model."""
    return word & ((1 << SLOT_BITS) - 1)


@inlined
def unpack_step(word):
    """Return the step of a published model."""
    return word >> SLOT_BITS


@inlined
def acquire_latest(shared):
    """Refer to the model that is published now, and return what says so.

    Between the look and the reference the place may have been given up, and filled anew by somebody
    else: only what is still published then is held.
    """
    while True:
        word = load_atomic(shared.cells, PUBLISHED)
        add_atomic(shared.references, unpack_slot(word) * LINE, 1)
        if load_atomic(shared.cells, PUBLISHED) == word:
            return word
        add_atomic(shared.references, unpack_slot(word) * LINE, -1)


@inlined
def release_slot(shared, place):
    """Refer to a place no longer."""
    add_atomic(shared.references, place * LINE, -1)


@inlined
def acquire_free_slot(shared):
    """Return a place to which nobody referred, and refer to it."""
    while True:
        for place in range(shared.models.shape[0]):
            at = place * LINE
            free = load_atomic(shared.references, at) == 0
            if free and compare_and_swap(shared.references, at, 0, 1):
                return place


@inlined
def publish(shared, word, place):
    """Put the model in `place` where `word` stands, if nothing was published since.

    The reference of who wrote it is then that of being published, which the old one loses.
    """
    new = ((unpack_step(word) + 1) << SLOT_BITS) | place
    if not compare_and_swap(shared.cells, PUBLISHED, word, new):
        return False
    release_slot(shared, unpack_slot(word))
    return True
