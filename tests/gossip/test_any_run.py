"""Runs without a server on any graph, with links and outages, ended by any limit."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
import twins
from asgrad.kernels.random import Purpose, stream_key
from asgrad.trace.validation import check

DIM, GAMMA = 3, 0.1
WEIGHTS = {
    "half": lambda degree: 0.5 / degree,
    "lazy": lambda degree: 0.5 / (1 + degree),
    "metropolis": lambda degree: 1 / (1 + degree),
}


def steady(twin: Callable) -> Callable:
    """Where a worker is away its neighbours wait, so that the numbers are as without outages."""
    return lambda trace, w, x, g: twin(w, x, g, GAMMA, max(1, trace.n_steps))[: trace.n_steps + 1]


def some(**how) -> Callable:
    """The others go on."""
    return lambda trace, w, x, g: twins.without_some(trace, w, x, g, GAMMA, **how)


TWINS = {
    "d-psgd": some(),
    "local-gossip:every=3": some(every=3),
    "choco:share=0.5+top-k:k=2": some(share=0.5, encode=twins.top(2)),
    "dsgt": steady(twins.dsgt),
    "dsgt:atc=true": steady(twins.dsgt_atc),
    "d2": steady(twins.d2),
    "detag:rounds=2,acceleration=0.3": steady(twins.detag(2, 0.3)),
    "ad-psgd": lambda trace, w, x, g: twins.in_pairs(trace, x, g, GAMMA),
}


def any_graph(random: np.random.Generator, n: int, weights: str, slack: float) -> tuple:
    """A tree and some more edges, as a text, and W."""
    edges = {(int(random.integers(0, i)), i) for i in range(1, n)}
    more = random.integers(0, n, (int(random.integers(0, 2 * n)), 2)).tolist()
    edges |= {(min(pair), max(pair)) for pair in more if pair[0] != pair[1]}
    degrees, w = np.bincount(np.array(sorted(edges), int).ravel(), minlength=n), np.zeros((n, n))
    for one, other in edges:
        w[one, other] = w[other, one] = slack * WEIGHTS[weights](max(degrees[[one, other]]))
    text = "edges:edges=" + "/".join(f"{one}/{other}" for one, other in sorted(edges))
    return text if n > 1 else "ring", w + np.diag(1 - w.sum(axis=1))


def any_times(random: np.random.Generator) -> tuple[str, dict[str, float]]:
    """How long jobs and messages take, who is away, and when a run ends."""
    times = str(random.choice(["exponential:scale=1", "fixed", "linear", "log-normal"]))
    times += str(random.choice(["", "+links:latency=0.5", "+links:latency=linear"]))
    if random.random() < 0.8:
        times += f"+outages:uptime={random.choice([8, 30])},downtime={random.choice([1, 5])}"
    limits = {"steps": 40, "jobs": 200, "until_time": 40}
    name = str(random.choice(list(limits)))
    return times, {name: int(random.integers(1, limits[name]))}


def on_threads(random: np.random.Generator, recipe: str, problem: ag.Problem, **given) -> ag.Trace:
    """Threads of unequal speed, ended by any limit, and once more from there."""
    workers = ag.Threads(slowdown=random.choice([1, 1, 3, 10], problem.n_workers).tolist())
    for part in (1, 2):
        limits = {"steps": 40, "jobs": 200, "until_time": 0.05}
        name = str(random.choice(list(limits)))
        limit = {name: limits[name] * part}
        run = ag.train(problem, recipe, GAMMA, workers=workers, resume=part > 1, **limit, **given)
        again = ag.replay(run.trace, problem, GAMMA, evaluations=1)
        assert_array_equal(again.models[:, 0], run.model, err_msg=f"{recipe} {limit}")
    return run.trace


def is_its_twin(number: int, folder: Path | None = None) -> None:
    """Simulate a run, or have one on threads if there is a folder, and replay it by hand."""
    random, text = np.random.default_rng(number), list(TWINS)[number % len(TWINS)]
    n, slack = int(random.integers(1, 8)), float(random.choice([1.0, 0.6, 0.2]))
    weights = str(random.choice(list(WEIGHTS)[: 2 if text == "d2" else 3]))
    graph, w = any_graph(random, n, weights, slack)
    name, _, rest = text.partition(":")
    given = f"{name}:graph={graph}"
    if text != "ad-psgd":
        given += f",weights={weights},slack={slack}" + f",{rest}" * bool(rest)
    times, limit = any_times(random)
    problem = ag.problems.Quadratic([0.2, 0.6, 1.0], n_workers=n, heterogeneity=1.0, noise=0.3)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # a phase of DeTAG may drive models apart
        if folder is None:
            trace = ag.simulate(given, times, n_workers=n, seed=number, **limit)
        else:
            kept = ag.Checkpoints(folder / str(number))
            trace = on_threads(random, given, problem, seed=number, checkpoints=kept)
    check(trace.tables, n, given)
    key = stream_key(number, Purpose.GRADIENT)

    def gradients(x, draw):
        return np.array([problem.gradient(x[i], i, int(draw), key=key) for i in range(n)])

    wanted, seen = TWINS[text](trace, w, np.zeros((n, DIM)), gradients), []
    found = ag.replay(
        trace, problem, GAMMA, evaluations=max(1, trace.n_steps), views=True,
        probe=lambda step, lanes, models, gradients: seen.append(models[:, 0].copy()),
    )  # fmt: skip
    said = f"{number}: {given} {times} {limit}"
    assert_allclose(seen, [x.mean(axis=0) for x in wanted], atol=1e-12, err_msg=said)
    apart = [((x - x.mean(axis=0)) ** 2).sum(axis=1).max() for x in wanted[:-1]]
    assert_allclose(GAMMA * found.views.largest[:, 0], np.sqrt(apart), atol=1e-12, err_msg=said)
    assert_array_equal(ag.replay(trace, problem, GAMMA, evaluations=1).models[:, 0], seen[-1])


@pytest.mark.parametrize("first", [0, 8])
def test_any_run_is_its_twin(first):
    """Each method twice."""
    for number in range(first, first + 8):
        is_its_twin(number)


@pytest.mark.soak
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("first", range(100, 1000, 100))
def test_many_runs_are_their_twins(first, live, tmp_path):
    """Likewise, on threads as well."""
    for number in range(first, first + 100):
        is_its_twin(number, tmp_path if live else None)
