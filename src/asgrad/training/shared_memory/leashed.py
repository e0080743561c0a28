# mypy: allow-untyped-defs
"""Lock-free publication and reference counting of model versions for Leashed-SGD.

Models live in reusable slots. The published word packs the step and the slot into one integer, so a
compare-and-swap fails after any newer publication, even one in the same slot (the ABA problem). A
slot is free when no thread holds it and it is not published. A thread holds at most three slots:
its view, the model that it is writing, and the latest model.
"""

from __future__ import annotations

from asgrad.kernels import inlined
from asgrad.kernels.atomics import add_atomic, compare_and_swap, load_atomic
from asgrad.training.shared_memory.buffers import LINE, PUBLISHED, SLOT_BITS

__all__ = [
    "acquire_free_slot",
    "acquire_latest",
    "publish",
    "release_slot",
    "unpack_slot",
    "unpack_step",
]


@inlined
def unpack_slot(word):
    """Return the slot encoded in a published word."""
    return word & ((1 << SLOT_BITS) - 1)


@inlined
def unpack_step(word):
    """Return the step encoded in a published word."""
    return word >> SLOT_BITS


@inlined
def acquire_latest(shared):
    """Take a reference to the published model and return its word.

    The slot may be freed and reused between reading the word and taking the reference, so the word
    is checked again afterwards.
    """
    while True:
        word = load_atomic(shared.cells, PUBLISHED)
        add_atomic(shared.references, unpack_slot(word) * LINE, 1)
        if load_atomic(shared.cells, PUBLISHED) == word:
            return word
        add_atomic(shared.references, unpack_slot(word) * LINE, -1)


@inlined
def release_slot(shared, slot):
    """Release a reference to a slot."""
    add_atomic(shared.references, slot * LINE, -1)


@inlined
def acquire_free_slot(shared):
    """Take a reference to a free slot and return its index."""
    while True:
        for slot in range(shared.models.shape[0]):
            index = slot * LINE
            free = load_atomic(shared.references, index) == 0
            if free and compare_and_swap(shared.references, index, 0, 1):
                return slot


@inlined
def publish(shared, word, slot):
    """Publish the model in `slot` if `word` is still the published word. Return True on success.

    The writer's reference becomes the publication's, and the old model loses that reference.
    """
    new = ((unpack_step(word) + 1) << SLOT_BITS) | slot
    if not compare_and_swap(shared.cells, PUBLISHED, word, new):
        return False
    release_slot(shared, unpack_slot(word))
    return True
