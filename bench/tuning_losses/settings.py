"""Random settings for `compare`: one method, a small model, and clusters of equal workers."""

from __future__ import annotations

from typing import Any

import numpy as np

import asgrad as ag
from bench.tuning_losses.own_methods import Damping, Fading, Pooling

TWO_RATES, OWN = "two-rates", "own"
_METHODS = {  # each with whether it has local steps, and whether its momentum is tuned
    TWO_RATES: [
        ("pure+nesterov:momentum=0.9", True, False),
        ("sync+nesterov:momentum=0.9", True, False),
        ("pure", True, True),
        ("fedavg", True, True),
        ("fedbuff", True, False),
        ("buffered:size=4+nesterov:momentum=0.9", True, False),
        ("fedbuff:size=3", True, True),
    ],
    OWN: [
        (Fading(), False, False),
        (Damping(), False, False),
        (Pooling(), True, False),
        (Fading(), False, False),
        (Pooling(), False, True),
    ],
}
ROWS = list(_METHODS)


def draw_setting(row: str, number: int) -> dict[str, Any]:
    """Return the arguments of `compare` without a target. Two of three numbers use the digits."""
    rng = np.random.default_rng(number)

    def pick[T](*values: T) -> T:
        return values[rng.integers(len(values))]

    method, is_local, tunes_momentum = _METHODS[row][number % len(_METHODS[row])]
    n_workers, steps = pick(4, 8, 16, 24, 32), pick(3, 5) if is_local else 1
    data = ("digits",) if number % 3 else _draw_data(rng)
    options = {"n_workers": n_workers, "batch": pick(4, 8), "split": "iid"}
    if number % 3 and rng.random() < 0.25:
        problem = ag.problems.Softmax(*data, **options)
    else:
        options |= {"hidden": [pick(8, 16)], "gradient_norm": False, "evaluation_rows": 256}
        problem = ag.problems.Perceptron(*data, **options)
    seconds = np.resize(pick([1, 1, 2, 4], [1, 2, 4, 12], [1, 1, 1, 3]), n_workers)
    n_gradients = max(1000, 20 * n_workers * steps)
    pace = n_workers / seconds.max() if str(method).startswith(("sync", "fedavg")) else None
    setting = {
        "problem": problem,
        "times": ag.times.Fixed(seconds.tolist()),
        "methods": [method],
        "metric": "loss",
        "until_time": round(n_gradients / (pace or (1 / seconds).sum())),
        "evaluations": 20,
        "tune_momentum": tunes_momentum,
    }
    if is_local:
        setting["clients"] = ag.Clients(steps=steps, optimizer=pick("sgd", "adam"))
    return setting


def ranks_time(number: int) -> bool:
    """Return True if the setting ranks the time to a target, and not the final loss."""
    return number % 4 < 2


def _draw_data(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Return features of unequal scales, and the four classes that a random network gives them."""
    white = rng.normal(size=(1024, 16))
    scores = np.tanh(white @ rng.normal(size=(16, 8)) / 3) @ rng.normal(size=(8, 4))
    return white * np.geomspace(1, 0.2, 16), scores.argmax(axis=1)
