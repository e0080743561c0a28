"""Randomized decentralized runs (graphs, links, outages, limits) against NumPy references."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.trace.validation import check_tables
from support import gossip_reference

pytestmark = pytest.mark.slow

DIM, GAMMA = 3, 0.1
ENDLESS = 826  # the number of a simulated run that cannot reach its limit on steps
WEIGHTS = {
    "half": lambda degree: 0.5 / degree,
    "lazy": lambda degree: 0.5 / (1 + degree),
    "metropolis": lambda degree: 1 / (1 + degree),
}


def blocking(reference: Callable) -> Callable:
    """Wrap the reference of a method that waits for offline workers, so outages have no effect."""
    return lambda trace, w, x, g: reference(w, x, g, GAMMA, max(1, trace.n_steps))[
        : trace.n_steps + 1
    ]


def fault_tolerant(**options) -> Callable:
    """Return the reference of a method that continues without offline workers."""
    return lambda trace, w, x, g: gossip_reference.with_outages(trace, w, x, g, GAMMA, **options)


REFERENCES = {
    "d-psgd": fault_tolerant(),
    "local-gossip:every=3": fault_tolerant(every=3),
    "choco:share=0.5+top-k:k=2": fault_tolerant(share=0.5, encode=gossip_reference.top(2)),
    "dsgt": blocking(gossip_reference.dsgt),
    "dsgt:atc=true": blocking(gossip_reference.dsgt_atc),
    "d2": blocking(gossip_reference.d2),
    "detag:rounds=2,acceleration=0.3": blocking(gossip_reference.detag(2, 0.3)),
    "detag-star:rounds=2,acceleration=0.3": blocking(gossip_reference.detag_star(2, 0.3)),
    "ad-psgd": lambda trace, w, x, g: gossip_reference.in_pairs(trace, x, g, GAMMA),
}


def random_graph(random: np.random.Generator, n: int, weights: str, slack: float) -> tuple:
    """Return a random connected graph as a string, and its matrix W."""
    edges = {(int(random.integers(0, i)), i) for i in range(1, n)}
    more = random.integers(0, n, (int(random.integers(0, 2 * n)), 2)).tolist()
    edges |= {(min(pair), max(pair)) for pair in more if pair[0] != pair[1]}
    degrees, w = np.bincount(np.array(sorted(edges), int).ravel(), minlength=n), np.zeros((n, n))
    for one, other in edges:
        w[one, other] = w[other, one] = slack * WEIGHTS[weights](max(degrees[[one, other]]))
    text = "edges:edges=" + "/".join(f"{one}/{other}" for one, other in sorted(edges))
    return text if n > 1 else "ring", w + np.diag(1 - w.sum(axis=1))


def random_times(random: np.random.Generator) -> tuple[str, dict[str, float]]:
    """Return a random time model with links and outages, and a random run limit."""
    times = str(random.choice(["exponential:scale=1", "fixed", "linear", "log-normal"]))
    times += str(random.choice(["", "+links:latency=0.5", "+links:latency=linear"]))
    if random.random() < 0.8:
        times += f"+outages:uptime={random.choice([8, 30])},downtime={random.choice([1, 5])}"
    limits = {"steps": 40, "jobs": 200, "until_time": 40}
    name = str(random.choice(list(limits)))
    return times, {name: int(random.integers(1, limits[name]))}


def train_on_threads(
    random: np.random.Generator, recipe: str, problem: ag.Problem, **options
) -> ag.Trace:
    """Train on threads of unequal speed, resume once, and check that both runs replay."""
    workers = ag.Threads(slowdown=random.choice([1, 1, 3, 10], problem.n_workers).tolist())
    for part in (1, 2):
        limits = {"steps": 40, "jobs": 200, "until_time": 0.05}
        name = str(random.choice(list(limits)))
        limit = {name: limits[name] * part}
        run = ag.train(problem, recipe, GAMMA, workers=workers, resume=part > 1, **limit, **options)
        again = ag.replay(run.trace, problem, GAMMA, evaluations=1)
        assert_array_equal(again.models[:, 0], run.model, err_msg=f"{recipe} {limit}")
    return run.trace


def check_against_reference(number: int, folder: Path | None = None, **limits) -> None:
    """Compare a simulated run, or a threaded one if `folder` is given, with its reference."""
    random, text = np.random.default_rng(number), list(REFERENCES)[number % len(REFERENCES)]
    n, slack = int(random.integers(1, 8)), float(random.choice([1.0, 0.6, 0.2]))
    weights = str(random.choice(list(WEIGHTS)[: 2 if text == "d2" else 3]))
    graph, w = random_graph(random, n, weights, slack)
    name, _, rest = text.partition(":")
    recipe = f"{name}:graph={graph}"
    if text != "ad-psgd":
        recipe += f",weights={weights},slack={slack}" + f",{rest}" * bool(rest)
    times, limit = random_times(random)
    problem = ag.problems.Quadratic([0.2, 0.6, 1.0], n_workers=n, heterogeneity=1.0, noise=0.3)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # DeTAG may warn about an unstable phase
        if folder is None:
            trace = ag.simulate(recipe, times, n_workers=n, seed=number, **limit, **limits)
        else:
            checkpoints = ag.Checkpoints(folder / str(number))
            trace = train_on_threads(random, recipe, problem, seed=number, checkpoints=checkpoints)
    check_tables(trace.tables, n, recipe)
    key = stream_key(number, Purpose.GRADIENT)

    def gradients(x, draw):
        return np.array([problem.gradient(x[i], i, int(draw), key=key) for i in range(n)])

    expected, means = REFERENCES[text](trace, w, np.zeros((n, DIM)), gradients), []
    result = ag.replay(
        trace, problem, GAMMA, evaluations=max(1, trace.n_steps), views=True,
        probe=lambda step, lanes, models, gradients: means.append(models[:, 0].copy()),
    )  # fmt: skip
    context = f"{number}: {recipe} {times} {limit}"
    assert_allclose(means, [x.mean(axis=0) for x in expected], atol=1e-12, err_msg=context)
    distances = [((x - x.mean(axis=0)) ** 2).sum(axis=1).max() for x in expected[:-1]]
    assert_allclose(
        GAMMA * result.views.largest[:, 0], np.sqrt(distances), atol=1e-12, err_msg=context
    )
    assert_array_equal(ag.replay(trace, problem, GAMMA, evaluations=1).models[:, 0], means[-1])


@pytest.mark.parametrize("first", [0, 8])
def test_random_runs_match_reference(first):
    """Covers each method twice."""
    for number in range(first, first + 8):
        check_against_reference(number)


def test_job_that_is_far_longer_than_the_uptime(error_line):
    """A worker with a mean uptime of 8 s draws a job of 143 s, and repeats it after each outage."""
    jobs = ag.simulate("dsgt", "log-normal", n_workers=7, seed=ENDLESS, steps=12).jobs
    survival = np.exp(-np.nanmax(jobs.finish_time - jobs.start_time) / 8)
    assert survival < 1e-7
    assert "outages keep them from" in error_line(lambda: check_against_reference(ENDLESS))
    check_against_reference(ENDLESS, until_time=5000)


@pytest.mark.soak
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("first", range(100, 1000, 100))
def test_many_random_runs_match_reference(first, live, tmp_path):
    for number in range(first, first + 100):
        if live or number != ENDLESS:
            check_against_reference(number, tmp_path if live else None)
