"""The fast generator of a job equals NumPy's."""

from __future__ import annotations

import copy

import numpy as np
from numpy.testing import assert_array_equal

from asgrad.kernels.seeding import make_job_generator


def test_state_equals_that_of_default_rng():
    random = np.random.default_rng(0).integers(-(2**63), 2**63 - 1, 1000).tolist()
    for stream in (0, 1, -1, 2**32 - 1, 2**32, 2**63 - 1, -(2**63), *random):
        expected = np.random.default_rng(stream % 2**63).bit_generator.state
        assert make_job_generator(stream).bit_generator.state == expected


def test_seed_sequence_spawns_and_copies_like_numpys():
    ours = copy.deepcopy(make_job_generator(12345))
    theirs = copy.deepcopy(np.random.default_rng(12345))
    assert ours.random() == theirs.random()
    ours, theirs = make_job_generator(12345), np.random.default_rng(12345)
    for _ in range(2):
        assert ours.spawn(2)[1].random() == theirs.spawn(2)[1].random()
    sequences = ours.bit_generator.seed_seq, theirs.bit_generator.seed_seq
    assert sequences[0].n_children_spawned == 4
    assert sequences[0].entropy == 12345
    assert_array_equal(*(sequence.generate_state(3) for sequence in sequences))
