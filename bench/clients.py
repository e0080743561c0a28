"""How time and memory grow from 350 to 3,500 clients, for the server methods of the catalog.

Each run has the same number of jobs per client, so linear growth is a factor of 10. The ratio is
the larger of the two factors. Times are CPU times, and memory is the peak that `tracemalloc` sees.
"""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable, Iterator

import asgrad as ag
from asgrad._base.catalog import catalogue

SIZES = (350, 3500)
JOBS_PER_CLIENT = 12
DIM = 20
TIMES = "exponential:scale=1"


def replay(recipe: str, problem: ag.Problem) -> None:
    """Simulate a recipe and replay it at one stepsize."""
    n = problem.n_workers
    trace = ag.simulate(recipe, TIMES, n_workers=n, jobs=JOBS_PER_CLIENT * n)
    ag.replay(trace, problem, 1e-4, evaluations=0)


def train(recipe: str, problem: ag.Problem) -> None:
    """Train with a recipe in virtual time."""
    jobs = JOBS_PER_CLIENT * problem.n_workers
    ag.train(problem, recipe, 1e-4, workers=ag.Virtual(TIMES), jobs=jobs, evaluate_every=None)


def measure(call: Callable[[str, ag.Problem], None], recipe: str, n: int) -> tuple[float, float]:
    """Return the seconds and the megabytes of a run with `n` clients."""
    problem = ag.problems.Tridiagonal(DIM, n_workers=n, noise=0.1)
    start = time.process_time()
    call(recipe, problem)
    seconds = time.process_time() - start
    tracemalloc.start()
    call(recipe, problem)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return seconds, peak / 1e6


def run(path: str | None) -> Iterator[dict[str, object]]:
    """Yield the cost of each recipe at both sizes."""
    names = [*catalogue(ag.methods), *catalogue(ag.recipes), "scaffold:n=2", "mvr", "dasha", "mu2"]
    # With its defaults, the first step of PAGE is defined to take n² jobs.
    names[names.index("page")] = "page:large_batch=2000"
    names[names.index("ace")] = "ace:wait=false"  # it might otherwise take no step
    names.remove("aced")  # its trace is known to grow with n², to gigabytes at this size
    names = [name for name in names if name not in catalogue(ag.memory)]  # threads are no clients
    cases = [(replay, name) for name in (*names, "fedbuff:concurrency=10")]
    for call, recipe in [*cases, (train, "fedbuff:concurrency=10")]:
        call(recipe, ag.problems.Tridiagonal(DIM, n_workers=SIZES[0], noise=0.1))  # compiles
        small, large = (measure(call, recipe, n) for n in SIZES)
        yield {
            "job": f"{call.__name__} of {recipe}, {SIZES[1]:,} against {SIZES[0]} clients",
            "asgrad": f"{large[0]:.3f} s, {large[1]:.1f} MB",
            "plain": f"{small[0]:.3f} s, {small[1]:.1f} MB",
            "ratio": max(large[0] / small[0], large[1] / small[1]),
            "goal": SIZES[1] / SIZES[0],
        }
