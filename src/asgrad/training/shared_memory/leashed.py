# mypy: allow-untyped-defs
"""Lock-free publication and reference counting of model versions for Leashed-SGD.

Models live in reusable buffers, called slots. One shared integer, the published word, packs the
latest model's step and slot, so a compare-and-swap fails after any newer publication, even one in
the same slot (the ABA problem). A slot is free when no thread holds it and it is not published. A
thread holds at most three slots: the model that it read, the one that it is writing, and the
latest.
"""

from __future__ import annotations

from asgrad.kernels import inlined
from asgrad.kernels.atomics import add_atomic, compare_and_swap, load_atomic
from asgrad.training.shared_memory.buffers import LINE, PUBLISHED, SLOT_BITS


@inlined
def unpack_slot(word):
    """Return the index of the model's buffer from `word`, which packs that index and a step."""
    return word & ((1 << SLOT_BITS) - 1)


@inlined
def unpack_step(word):
    """Return the model's step from `word`, which packs that step and a buffer index."""
    return word >> SLOT_BITS


@inlined
def acquire_latest(shared):
    """Take a reference to the latest model, and return its step and buffer index in one integer.

    The buffer may be freed and reused between reading that integer and taking the reference, so the
    integer is checked again afterwards.
    """
    while True:
        word = load_atomic(shared.cells, PUBLISHED)
        add_atomic(shared.references, unpack_slot(word) * LINE, 1)
        if load_atomic(shared.cells, PUBLISHED) == word:
            return word
        add_atomic(shared.references, unpack_slot(word) * LINE, -1)


@inlined
def release_slot(shared, slot):
    """Release a reference to a model buffer, which is free for reuse once none remain."""
    add_atomic(shared.references, slot * LINE, -1)


@inlined
def acquire_free_slot(shared):
    """Take a reference to an unused model buffer and return its index."""
    while True:
        for slot in range(shared.models.shape[0]):
            index = slot * LINE
            free = load_atomic(shared.references, index) == 0
            if free and compare_and_swap(shared.references, index, 0, 1):
                return slot


@inlined
def publish(shared, word, slot):
    """Publish the model in buffer `slot`, if `word` still identifies the latest model.

    Return True on success. The writer's reference becomes the publication's, and the old model
    loses that reference.
    """
    new = ((unpack_step(word) + 1) << SLOT_BITS) | slot
    if not compare_and_swap(shared.cells, PUBLISHED, word, new):
        return False
    release_slot(shared, unpack_slot(word))
    return True
