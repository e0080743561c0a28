"""Tests of the lazily computed run constants."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.methods.recipes import RunConstants


def test_constants_are_computed_lazily_and_once():
    computed = []

    def find(name, number):
        return lambda: computed.append(name) or number

    run = RunConstants(
        {"concurrency": 7.0},
        concurrency=find("concurrency", 1),
        n_workers=find("n_workers", np.int64(3)),
        smoothness=find("smoothness", 2.5),
    )
    assert [run["concurrency"], run["n_workers"], run["n_workers"]] == [7.0, 3.0, 3.0]
    assert computed == ["n_workers"]
    assert dict(run) == {"concurrency": 7.0, "n_workers": 3.0}
    assert type(run["n_workers"]) is float  # JSON-serializable
    with pytest.raises(ag.AsgradError, match="concurrency, n_workers, smoothness, got 'variance'"):
        run["variance"]


class CountingProblem(ag.problems.Tridiagonal):
    """A problem that counts accesses to its smoothness constant."""

    n_accesses = 0

    @property
    def smoothness(self):
        self.n_accesses += 1
        return 1.0


@pytest.mark.parametrize(
    ("recipe", "n_accesses"),
    [("pure", 0), ("pure+mishchenko", 0), ("pure+koloskova:stale=drop", 0), ("pure+koloskova", 1),
     ("pure+koloskova:smoothness=3", 0), ("pure+mishchenko:convex", 1)],
)  # fmt: skip
def test_smoothness_is_computed_only_when_needed(recipe, n_accesses):
    """A replay reads it from the trace instead of computing it again."""
    problem = CountingProblem(4, n_workers=2)
    run = ag.train(problem, recipe, 0.1, steps=3, evaluate_every=None)
    assert problem.n_accesses == n_accesses
    ag.replay(run.trace, problem, 0.1, evaluations=0)
    assert problem.n_accesses == n_accesses
