"""The fused loop of linear models, against the general sparse loop."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.training.shared_memory import thread_pool
from support.sparse_rows import draw_linear_model

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("dtype", ["float64", pytest.param("float32", marks=pytest.mark.long)])
@pytest.mark.parametrize("scheme", ["hogwild", "downpour"])
def test_one_thread_has_the_bits_of_the_general_loop(monkeypatch, scheme, dtype):
    statuses = set()
    for seed in range(30):
        rng = np.random.default_rng(seed)
        problem = draw_linear_model(rng, batch=1)
        parts = ["", "+cosine:length=300", "+polynomial"] if scheme == "hogwild" else [""]
        stepsize = float(rng.choice([0.1, 30, np.finfo(dtype).max / 2]))
        arguments = problem, "pure" + rng.choice(parts), stepsize
        workers = ag.SharedMemory(scheme=scheme, record=seed % 2 == 0)
        options = {"workers": workers, "dtype": dtype, "evaluate_every": None, "seed": seed}
        options[str(rng.choice(["steps", "jobs"]))] = int(rng.choice([1, 400, 17_000]))
        with monkeypatch.context() as patch:
            patch.delattr(thread_pool, "make_thread_loop")
            run = ag.train(*arguments, **options)
        with monkeypatch.context() as patch:
            patch.setattr(thread_pool, "steps_by_rows", lambda *_: False)
            expected = ag.train(*arguments, **options)
        np.testing.assert_array_equal(run.model, expected.model)
        assert (run.status, run.trace.n_steps) == (expected.status, expected.trace.n_steps)
        for name in ("fate", "gradient_length", "view_distance") if workers.record else ():
            np.testing.assert_array_equal(*(getattr(r.trace.jobs, name) for r in (run, expected)))
        statuses.add(run.status)
    assert statuses == {"steps", "jobs", "diverged"}
