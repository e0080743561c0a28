"""The error of runs that cannot use "lazy-l2", and the warning of dense steps."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag

pytestmark = pytest.mark.slow

UNRECORDED = ag.SharedMemory(scheme="hogwild", record=False)
L2 = {"regularization": 0.1}
LAZY = L2 | {"regularizer": "lazy-l2"}


def make_problem(n_columns=10_000, **options):
    rows = sparse.eye(8, n_columns, format="csr")
    return ag.problems.Logistic(rows, np.arange(8) % 2, n_workers=2, batch=1, **options)


@pytest.mark.parametrize(
    ("recipe", "workers", "text"),
    [
        ("pure", None, "Threads workers.*record=False"),
        ("pure", ag.Virtual("linear"), "Virtual workers"),
        ("ad-psgd", None, "ad-psgd"),
        ("hogwild", None, "recorded threads.*record=False"),
        ("pure", ag.SharedMemory(record=False), "leashed.*hogwild"),
        ("pure+top-k", UNRECORDED, "top-k"),
        ("pure+heavy-ball", UNRECORDED, "heavy-ball"),
        ("pure+sgd:weight_decay=0.1", UNRECORDED, "weight_decay"),
    ],
)
def test_unsupported_run_fails_before_any_work(tmp_path, recipe, workers, text):
    saved = ag.Checkpoints(tmp_path / "run")
    with pytest.raises(ag.AsgradError, match=f"'lazy-l2' does not support .*{text}.*'l2'"):
        ag.train(make_problem(**LAZY), recipe, 0.1, workers=workers, steps=1, checkpoints=saved)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("options", "recipe", "workers", "advice"),
    [
        ({}, "pure", ag.SharedMemory(), "scheme='hogwild')"),
        ({}, "asgd", None, "scheme='hogwild')"),
        (L2, "hogwild", None, "regularizer='lazy-l2'"),
        (L2, "pure", ag.SharedMemory(scheme="downpour"), "scheme='downpour', record=False"),
        ({}, "ringmaster", ag.Virtual("linear"), "replay"),
        ({}, "ace", ag.Virtual("linear"), None),
        ({}, "locked", None, None),
        ({}, "sync", None, None),
        ({}, "leashed+heavy-ball", None, None),
        ({"n_columns": 500}, "leashed", None, None),
        (L2 | {"regularizer": "nonconvex"}, "hogwild", None, None),
        (LAZY, "pure", UNRECORDED, None),
    ],
)
def test_dense_steps_warn_once_if_others_are_faster(recwarn, options, recipe, workers, advice):
    ag.train(make_problem(**options), recipe, 0.1, workers=workers, steps=3)
    notes = [str(w.message) for w in recwarn if "every step writes" in str(w.message)]
    assert [advice in note for note in notes] == ([True] if advice else [])
