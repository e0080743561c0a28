"""Methods without a server in plain NumPy, with W written out: one function a method.

Each takes W, x_0 of shape (n, d), a function of the gradients G(X, round), γ and the number of
steps, and returns the models after every step.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from asgrad.trace import JobStatus

Gradients = Callable[[np.ndarray, int], np.ndarray]


def d_psgd(w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, steps: int) -> list:
    """X⁺ = W X − γ G(X)."""
    seen = [x]
    for k in range(steps):
        x = w @ x - gamma * g(x, k)
        seen.append(x)
    return seen


def dsgt(w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, steps: int) -> list:
    """X⁺ = W X − γ Y, Y⁺ = W Y + G(X⁺) − G(X), Y_0 = G(X_0)."""
    seen, now = [x], g(x, 0)
    y = now
    for k in range(steps):
        x = w @ x - gamma * y
        then = g(x, k + 1)
        y, now = w @ y + then - now, then
        seen.append(x)
    return seen


def dsgt_atc(w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, steps: int) -> list:
    """X⁺ = W (X − γ Y), Y⁺ = W Y + G(X⁺) − G(X), Y_0 = G(X_0)."""
    seen, now = [x], g(x, 0)
    y = now
    for k in range(steps):
        x = w @ (x - gamma * y)
        then = g(x, k + 1)
        y, now = w @ y + then - now, then
        seen.append(x)
    return seen


def d2(w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, steps: int) -> list:
    """X⁺ = W (2 X − X_prev − γ (G(X) − G(X_prev))), at first W (X − γ G(X))."""
    seen, now = [x], g(x, 0)
    before, x = x, w @ (x - gamma * now)
    seen.append(x)
    for k in range(1, steps):
        then = g(x, k)
        before, x = x, w @ (2 * x - before - gamma * (then - now))
        now = then
        seen.append(x)
    return seen


def local(every: int) -> Callable:
    """X⁺ = X − γ G(X), times W in every H-th round."""

    def run(w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, steps: int) -> list:
        seen = [x]
        for k in range(steps):
            x = x - gamma * g(x, k)
            if k % every == every - 1:
                x = w @ x
            seen.append(x)
        return seen

    return run


def detag(rounds: int, eta: float, beta: float = 0.0, gossiped: bool = True) -> Callable:
    """Algorithm 2 of arXiv 2006.08085, with z_{r+1} = (1 + η) W z_r − η z_{r−1}."""

    def gossip(w: np.ndarray, z: np.ndarray) -> np.ndarray:
        before, now = z, z
        for _ in range(rounds):
            before, now = now, (1 + eta) * w @ now - eta * before
        return now

    def run(w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, steps: int) -> list:
        seen, y, last = [x], np.zeros_like(x), np.zeros_like(x)
        for k in range(steps):
            v = sum(g(x, k * rounds + r) / rounds for r in range(rounds)) + beta * last
            mixed = gossip(w, y)
            x = gossip(w, x) - gamma * (mixed if gossiped else y)
            y, last = mixed + v - last, v
            seen.append(x)
        return seen

    return run


def choco(share: float, encode: Callable) -> Callable:
    """X⁺ = X − γ G(X) + δ (W − I) X̂, X̂⁺ = X̂ + C(X⁺ − X̂), X̂_0 = X_0."""

    def run(w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, steps: int) -> list:
        seen, known = [x], x
        for k in range(steps):
            x = x - gamma * g(x, k) + share * (w @ known - known)
            known = known + np.array([encode(change) for change in x - known])
            seen.append(x)
        return seen

    return run


def top(k: int) -> Callable:
    """The k largest numbers, the others 0."""

    def encode(v: np.ndarray) -> np.ndarray:
        kept = np.zeros_like(v)
        largest = np.argsort(-np.abs(v), kind="stable")[:k]
        kept[largest] = v[largest]
        return kept

    return encode


def without_some(trace, w: np.ndarray, x: np.ndarray, g: Gradients, gamma: float, **how) -> list:
    """D-PSGD, local SGD (`every`) or CHOCO (`share`, `encode`), where workers come and go.

    Who has a gradient in a step has a part in it, others keep what they have. Who has told nothing,
    since it was away, or was lost before it had the gradient that local SGD needs first, leaves its
    weight to its neighbours' own models. Returns the models of those with a part in every step.
    """
    jobs, everybody = trace.jobs, np.arange(trace.n_workers)
    known, seen = x, [x]
    for k in range(trace.n_steps):
        done = (jobs.draw == k) & (jobs.fate == JobStatus.APPLIED)
        there = np.isin(everybody, jobs.worker[done])
        told = there if "every" in how else np.isin(everybody, jobs.worker[jobs.draw == k])
        mixing = w * np.outer(told, told)
        np.fill_diagonal(mixing, 0)
        mixing += np.diag(1 - mixing.sum(axis=1))
        if "every" in how:
            new = x - gamma * g(x, k) * there[:, None]
            new = mixing @ new if k % how["every"] == how["every"] - 1 else new
        elif "share" in how:
            new = x - gamma * g(x, k) + how["share"] * (mixing @ known - known)
            changes = np.array([how["encode"](change) for change in new - known])
            known = np.where(there[:, None], known + changes, known)
        else:
            new = mixing @ x - gamma * g(x, k)
        x = np.where(there[:, None], new, x)
        seen.append(x[there])
    return seen


def in_pairs(trace, x: np.ndarray, g: Gradients, gamma: float) -> list:
    """AD-PSGD by who met whom, and at which of its models each had computed; who is away is left
    out of what is returned."""
    versions, seen, gone = [x.copy()], [x.copy()], trace.absences
    met = dict(zip(trace.mixings.first_step, zip(*trace.mixings[:2], strict=True), strict=True))
    for step, job in enumerate(trace.contributions.job):
        worker, read, draw = (column[job] for column in trace.jobs[:3])
        down = gamma * g(versions[read], draw)[worker]
        if step in met:
            pair = list(met[step])
            assert worker in pair
            x[pair] = x[pair].mean(axis=0)
        x[worker] -= down
        now = trace.step_times[step]
        away = gone.worker[(gone.begin_time < now) & ~(gone.end_time <= now)]
        versions.append(x.copy())
        seen.append(np.delete(x, away, axis=0))
    return seen
