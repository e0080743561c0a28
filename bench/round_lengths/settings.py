"""Random settings for the DiLoCo family: a small perceptron, its workers and their links."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

import asgrad as ag

WORKERS = "equal", "stragglers", "spread", "noisy"
_TARGETS = {"iid": 0.3, "dirichlet": 0.4}  # training losses; the initial one is about 2.3


class Setting(NamedTuple):
    """The arguments of `compare`, and the true values that its pilot estimates."""

    problem: ag.Problem
    times: str
    seconds: np.ndarray
    exchange: float
    """The seconds of a synchronous exchange of whole models."""
    is_iid: bool
    goal: dict[str, Any]
    description: str


def draw_setting(number: int) -> Setting:
    """Return a setting. Of nine in a row, three have non-IID data, and three a limited server."""
    rng = np.random.default_rng(number)
    n_workers, kind = int(rng.choice([4, 6, 8])), WORKERS[number % len(WORKERS)]
    split = "dirichlet" if number % 3 == 0 else "iid"
    has_slow_server = (number + number // 3) % 3 == 0
    problem = ag.problems.Perceptron(
        "digits", n_workers=n_workers, split=split, batch=int(rng.choice([4, 8])),
        hidden=[int(rng.choice([12, 16]))], gradient_norm=False, evaluation_rows=256,
    )  # fmt: skip
    seconds = {
        "equal": np.ones(n_workers),
        "stragglers": np.where(np.arange(n_workers) < n_workers * 0.75, 1.0, rng.choice([3, 5])),
        "spread": np.linspace(1, rng.choice([2, 4]), n_workers).round(2),
        "noisy": np.resize([1.0, 1.0, 2.0], n_workers),
    }[kind]
    scales = "/".join(map(str, seconds.tolist()))
    times = f"exponential:{scales}+per-gradient" if kind == "noisy" else f"fixed:{scales}"
    exchange = 0.0 if number % 7 == 0 else round(float(np.exp(rng.uniform(0, np.log(100)))), 1)
    if exchange:
        size = problem.dim * np.dtype(problem.dtype).itemsize
        bandwidth = 2 * size / (0.9 * exchange) * (n_workers if has_slow_server else 1)
        times += f"+links:latency={exchange / 20:.6g},bandwidth={bandwidth:.6g}"
        times += f",server_bandwidth={bandwidth:.6g}" if has_slow_server else ""
    budget = (200 * float(seconds.max()) + 300 if split == "dirichlet" else 600) + 30 * exchange
    goal = {"metric": "loss", "target": _TARGETS[split], "until_time": budget}
    server = ", limited server" if has_slow_server and exchange else ""
    description = f"{n_workers} {kind} workers, {split}, c={exchange:g}{server}"
    return Setting(problem, times, seconds, exchange, split == "iid", goal, description)
