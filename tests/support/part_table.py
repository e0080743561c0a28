"""NumPy reference for every recipe part: the table used by the laws in tests/recipes.

A row lists the settings to test and the part's behavior with a single worker, where there is no
delay and x_read equals x_now.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from asgrad.kernels.random import Purpose, encoder_stream, normal, stream_key, uniform
from support import reference
from support.encoder_calls import rounding_noise
from support.wire_reference import Published, rounded

Take = Callable[[np.ndarray], np.ndarray]
"""Returns the worker's next stochastic gradient at a model."""


def plain_gradient(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """Return a job that delivers the gradient at the model that it read."""
    return lambda x, take: take(x)


def one(part: Any, gamma: float) -> float:
    """Return the stepsize factor 1."""
    return 1.0


SEED = 5
GAMMA = 0.2
"""The stepsize γ used by all laws."""
KEY = stream_key(SEED, Purpose.GRADIENT)
N = 4
"""Number of workers in the multi-worker laws."""


class Descent:
    """x − γ d."""

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next model."""
        return x - gamma * d


class HeavyBall:
    """x − γ m, m = Σ β^age d."""

    def __init__(self, momentum: float) -> None:
        self.momentum, self.m = momentum, 0.0

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next model."""
        self.m = self.momentum * self.m + d
        return x - gamma * self.m


class Delayed:
    """Delayed Nesterov (Liu et al.), using a list of the directions since the last update."""

    def __init__(self, part: Any) -> None:
        self.part, self.m = part, 0.0
        self.seen: list[np.ndarray] = []

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next model."""
        beta, n, c = self.part.momentum, self.part.every, self.part.share
        self.seen.append(d.copy())
        if len(self.seen) < n:
            return x - gamma * (c * beta * self.m + d / n)
        self.m, self.seen = beta * self.m + np.mean(self.seen, axis=0), []
        return x - gamma * ((1 - c * n + c) * beta * self.m + d / n)


class Requantized(Descent):
    """x − γ C(d), with the direction quantized again."""

    def __init__(self, part: Any) -> None:
        self.part = part

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next model."""
        return super().__call__(x, _quantize(self.part, d, np.zeros(0)), gamma, delay)


class Preconditioned:
    """x − γ u, with EFCP's dense preconditioners built from the last r sparse directions."""

    def __init__(self, name: str, window: int, share: float, damping: float) -> None:
        self.name, self.window, self.share, self.damping = name, window, share, damping
        self.seen: list[np.ndarray] = []
        self.error: Any = 0.0

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next model."""
        a = self.error + d
        c = np.zeros_like(a)
        indices = np.argsort(-abs(a), kind="stable")[: max(1, round(self.share * a.size))]
        c[indices], self.error = a[indices], a.copy()
        self.error[indices] = 0.0
        self.seen = [*self.seen, c][-self.window :]
        g, eps = np.array(self.seen).T, self.damping
        if self.name == "s-mfac":
            return x - gamma * np.linalg.solve(eps * np.eye(a.size) + g @ g.T / self.window, c)
        squares, v = np.linalg.eigh(g.T @ g + 1e-6 * np.eye(g.shape[1]))
        sigma = np.sqrt(squares)
        u = g @ v / sigma
        return x - gamma * (c / eps + u @ ((1 / (sigma + eps) - 1 / eps) * (u.T @ c)))


class Decayed:
    """Weight decay around another optimizer: d + λ x or, if decoupled, (1 − γ λ) x."""

    def __init__(self, part: Any, inner: Callable[..., np.ndarray]) -> None:
        """Take λ from the part."""
        self.part, self.inner = part, inner

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next model."""
        regularization = self.part.weight_decay
        if self.part.decoupled:
            return self.inner(x - gamma * regularization * x, d, gamma, delay)
        return self.inner(x, d + regularization * x, gamma, delay)


class Scheduled(Descent):
    """x − γ_s d."""

    def __init__(self, factor: Callable[[int], float]) -> None:
        self.factor, self.step = factor, itertools.count()

    def __call__(self, x: np.ndarray, d: np.ndarray, gamma: float, delay: int) -> np.ndarray:
        """Return the next model."""
        return super().__call__(x, d, self.factor(next(self.step)) * gamma, delay)


def with_warm_up(part: Any, after: Callable[[int], float]) -> Callable[[int], float]:
    """Return the factor (s + 1)/w during the warm-up w, and after(s − w) from then on."""
    w = part.warm_up
    return lambda s: (s + 1) / w if s + 1 < w else after(max(0, s - w))


def cosine(part: Any) -> Callable[[int], float]:
    """ℓ + (1 − ℓ)(1 + cos(π t/T))/2."""
    length = part.length - part.warm_up
    return with_warm_up(
        part,
        lambda t: (
            part.least + (1 - part.least) * (1 + math.cos(math.pi * min(t, length) / length)) / 2
        ),
    )


def linear_decay(part: Any) -> Callable[[int], float]:
    """1 − (1 − ℓ) t/T."""
    length = part.length - part.warm_up
    return with_warm_up(part, lambda t: 1 - (1 - part.least) * min(t, length) / length)


class Row(NamedTuple):
    """Test settings and reference behavior of a part."""

    settings: tuple[str, ...] = ("",)
    """Parameter strings in recipe syntax; a list has one value for each of the N workers."""
    delivers: Callable[[Any], Callable[[np.ndarray, Take], np.ndarray]] = plain_gradient
    """Maps a part to a function that computes a job's result from x and the worker's gradients."""
    factor: Callable[[Any, float], float | Iterator[float]] = one
    """Maps a part and γ to the factor on a job's result, or to the factors of successive jobs."""
    moves: Callable[[Any], Callable[..., np.ndarray]] = lambda part: Descent()
    """Maps a part to a function that computes the next model from x, d, γ and the delay."""


def clipped(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """min(1, c/‖g‖) g."""

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        g = take(x)
        return min(1.0, part.threshold / math.sqrt(g @ g)) * g

    return delivered


def local_steps(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """(y_0 − y_Q)/η, computed as the sum of the gradients so that η = 0 works too."""

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        total, y = np.zeros_like(x), x
        for _ in range(np.atleast_1d(part.n)[0]):  # the first worker's count
            g = take(y) + part.proximal * (y - x)
            total, y = total + g, y - part.stepsize * g
        return x - y if part.pseudo_gradient else total

    return delivered


def local_adam(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """(y_0 − y_Q)/η after Q steps of AdamW, as Loshchilov and Hutter write it."""

    def deliver(x: np.ndarray, take: Take) -> np.ndarray:
        y, m, v = x, 0.0, 0.0
        for t in range(1, np.atleast_1d(part.n)[0] + 1):
            g = take(y) + part.proximal * (y - x)
            m = part.momentum * m + (1 - part.momentum) * g
            v = part.decay * v + (1 - part.decay) * g**2
            root = np.sqrt(v / (1 - part.decay**t)) + part.epsilon
            y = y * (1 - part.stepsize * part.weight_decay)
            y = y - part.stepsize * m / (1 - part.momentum**t) / root
        return x - y if part.pseudo_gradient else (x - y) / part.stepsize

    return deliver


def top_k(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """Top-K of a = g + e; with feedback, e keeps the rest."""
    error: Any = 0.0

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        nonlocal error
        a = take(x) + error
        c = np.zeros_like(a)
        indices = np.argsort(-abs(a), kind="stable")[: part.k]
        c[indices] = a[indices]
        error = a - c if part.feedback else 0.0
        return c

    return delivered


def quantized(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """C(a) for a = g + e, using `FORMULAS`; with feedback, e = a − C(a)."""
    error: Any = 0.0
    draws = itertools.count()

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        nonlocal error
        a = take(x) + error
        noise = rounding_noise(a.size, next(draws), worker=0, key=KEY)
        c = FORMULAS[part.name](part, a, noise)
        error = a - c if part.feedback else 0.0
        return c

    return delivered


def _sign(part: Any, a: np.ndarray, noise: np.ndarray) -> np.ndarray:
    return np.mean(abs(a)) * np.sign(a)


def _qsgd(part: Any, a: np.ndarray, noise: np.ndarray) -> np.ndarray:
    unit = np.linalg.norm(a) / part.levels
    omega = min(a.size / part.levels**2, math.sqrt(a.size) / part.levels)
    return unit * np.floor(a / unit + noise) / (1 + omega * part.feedback)


def _quantize(part: Any, a: np.ndarray, noise: np.ndarray) -> np.ndarray:
    unit = (a.max() - a.min()) / (2**part.bits - 1)
    r = 0.5 if part.rounding == "nearest" else noise
    return a.min() + unit * np.floor((a - a.min()) / unit + r)


def _natural(part: Any, a: np.ndarray, noise: np.ndarray) -> np.ndarray:
    below = 2.0 ** np.floor(np.log2(abs(a)))
    return np.sign(a) * below * np.where(abs(a) / below - 1 > 1 - noise, 2, 1)


FORMULAS = {
    "sign": _sign,
    "qsgd": _qsgd,
    "quantize": _quantize,
    "natural": _natural,
    "int8": lambda part, a, noise: rounded("int8", a),
    "int2": lambda part, a, noise: rounded("int2", a),
    "int2z": lambda part, a, noise: rounded("int2z", a),
    "bf16": lambda part, a, noise: rounded("bf16", a),
}
"""Reference quantizers, given a vector and one uniform random value per coordinate."""


def power_sgd(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """Projection of a = g + e, as a 2 × 3 matrix, onto the span of M Q; Q = Mᵀ P is reused."""
    error: Any = 0.0
    stream, q = encoder_stream(KEY, 0, 0), None

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        nonlocal error, q
        a = take(x) + error
        m = a.reshape(2, 3)
        q = np.array([[normal(stream, j)] for j in range(3)]) if q is None else q
        p, _ = np.linalg.qr(m @ q)
        q = m.T @ p
        c = (p @ q.T).ravel()
        error = a - c if part.feedback else 0.0
        return c

    return delivered


def private_momentum(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """m = β m + g; Nesterov momentum delivers g + β m."""
    m: Any = 0.0

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        nonlocal m
        g = take(x)
        m = part.momentum * m + g
        return g + part.momentum * m if part.nesterov else m

    return delivered


def drops(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """g + e or 0, decided by index −1 of the job's stream; with feedback, e is the unsent part."""
    error: Any = 0.0
    draws = itertools.count()

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        nonlocal error
        a = take(x) + error
        sent = a * (uniform(encoder_stream(KEY, 0, next(draws)), -1) >= part.share)
        error = a - sent if part.feedback else 0.0
        return sent

    return delivered


def faults(part: Any) -> Callable[[np.ndarray, Take], np.ndarray]:
    """The previous gradient, since a single worker is always late.

    With substitution, the worker computes as if its late gradient had been applied.
    """
    late: Any = 0.0

    def delivered(x: np.ndarray, take: Take) -> np.ndarray:
        nonlocal late
        before, late = late, take(x - GAMMA * late * part.substitute)
        return before + np.zeros_like(x)

    return delivered


def tail(part: Any, gamma: float) -> Iterator[float]:
    """Return 1 for the first 15 gradients and then 1 + A, since no delay is below 0."""
    return itertools.chain([1.0] * 15, itertools.repeat(1 + part.amplitude))


SMOOTHNESS = 2.0
ROWS: dict[str, Row] = {
    "constant": Row(),
    "fleet": Row(("", "threshold=1.5")),
    "hinge": Row(("", "slope=0.5,max_delay=1")),
    "koloskova": Row(("", "drop,concurrency=1", f"smoothness={SMOOTHNESS},concurrency=2", "scale")),
    "mishchenko": Row(
        ("", f"nonconvex,smoothness={SMOOTHNESS}", "heterogeneous,smoothness=9"),
        # γ n / max(n, 1) in practice; else min{γ, 1/(4 L)}, or 8 for 4.
        factor=lambda part, gamma: {
            "practical": 1.0,
            "nonconvex": min(1.0, 1 / (4 * SMOOTHNESS * gamma)),
            "heterogeneous": min(1.0, 1 / (8 * 9 * gamma)),
        }[part.setting],
    ),
    # With delays, these two are compared with NumPy in stepsizes/test_stateful.py.
    "mind-the-step": Row(("", "offset=0.1,estimates=1")),
    "tail": Row(("", "amplitude=0.5"), factor=tail),
    "polynomial": Row(("", "power=0", "power=1")),
    "warm-up": Row(
        ("length=12",), moves=lambda part: Scheduled(lambda s: min(1, (s + 1) / part.length))
    ),
    "cosine": Row(
        ("length=20,least=0.1", "length=25,warm_up=5"), moves=lambda part: Scheduled(cosine(part))
    ),
    "linear-decay": Row(
        ("length=20", "length=25,warm_up=5,least=0.2"),
        moves=lambda part: Scheduled(linear_decay(part)),
    ),
    "step-decay": Row(
        ("length=9,factor=0.5", "length=8,warm_up=5"),
        moves=lambda part: Scheduled(
            with_warm_up(part, lambda t: part.factor ** (t // part.length))
        ),
    ),
    "local-adam": Row(
        (
            "n=3,stepsize=0.1,weight_decay=0.2",
            "n=1/3/2/5,stepsize=0.05,momentum=0.5",
            "n=3,stepsize=0.1,pseudo_gradient=true,proximal=2",
        ),
        local_adam,
    ),
    "accumulation": Row(
        ("n=3", "n=3/1/2/5"),
        lambda part: lambda x, take: sum(take(x) for _ in range(np.atleast_1d(part.n)[0])),
    ),
    "local-steps": Row(
        (
            "n=3,stepsize=0.2",
            "n=2,stepsize=0",
            "n=3/1/2/5,stepsize=0.2",
            "n=1,pseudo_gradient=true",
            "n=3,stepsize=0.2,pseudo_gradient=true,proximal=0.5",
        ),
        local_steps,
    ),
    "clip": Row(("threshold=0.5", "threshold=1e9"), clipped),
    "top-k": Row(("k=2", "k=1,feedback=true", "k=3,feedback=true"), top_k),
    "rand-k": Row(("k=6", "share=1,feedback=true")),  # all six: nothing is lost
    "sign": Row(("", "feedback=false"), quantized),
    "qsgd": Row(("levels=3", "levels=3,feedback=true"), quantized),
    "quantize": Row(
        ("bits=3,feedback=true,twice=true", "bits=3,rounding=stochastic"),
        quantized,
        moves=lambda part: Requantized(part) if part.twice else Descent(),
    ),
    "int8": Row(("", "feedback=false"), quantized),
    "int2": Row(("", "feedback=false"), quantized),
    "int2z": Row(("", "feedback=false"), quantized),
    "bf16": Row(("",), quantized),
    "download": Row(
        ("", "format=bf16", "format=int2", "format=int2z"),
        moves=lambda part: Published(part.format, Descent()),
    ),
    "natural": Row(("", "feedback=true"), quantized),
    "drops": Row(("share=0.3", "share=0.3,feedback=true"), drops),
    "faults": Row(("", "substitute=true"), faults),
    "power-sgd": Row(("", "feedback=false"), power_sgd),
    "private-momentum": Row(("", "momentum=0.3", "nesterov=true"), private_momentum),
    "delay-compensation": Row(("strength=0.5", "strength=0.5,decay=0.9")),
    "mixing": Row(
        ("", "local_stepsize=0.7"), lambda part: lambda x, take: part.local_stepsize * take(x)
    ),
    "sample-weights": Row(("counts=10/30/20/5",)),  # a single worker has weight 1
    "muon": Row(
        ("", "momentum=0.5,weight_decay=0.2"),
        moves=lambda part: Decayed(part, reference.Muon(part.momentum, [(6,)])),
    ),
    "adam": Row(
        (
            "",
            "momentum=0.5,decay=0.7,epsilon=0.01,weight_decay=0.2",
            "weight_decay=0.2,decoupled=true",
        ),
        moves=lambda part: Decayed(part, reference.Adam(part.momentum, part.decay, part.epsilon)),
    ),
    "amsgrad": Row(
        ("", "decay=0.5,max_delay=1,weight_decay=0.2"),
        moves=lambda part: Decayed(
            part, reference.AMSGrad(part.momentum, part.decay, part.epsilon)
        ),
    ),
    "heavy-ball": Row(
        ("", "momentum=0.3,weight_decay=0.2", "weight_decay=0.2,decoupled=true"),
        moves=lambda part: Decayed(part, HeavyBall(part.momentum)),
    ),
    "nesterov": Row(
        ("", "momentum=0.3,weight_decay=0.2"),
        moves=lambda part: Decayed(part, reference.Nesterov(part.momentum)),
    ),
    "delayed-nesterov": Row(
        ("", "momentum=0.5,every=3,share=0.2"), moves=lambda part: Delayed(part)
    ),
    "s-ggt": Row(
        ("window=3,share=0.5,epsilon=0.1",),
        moves=lambda part: Preconditioned("s-ggt", part.window, part.share, part.epsilon),
    ),
    "s-mfac": Row(
        ("window=3,share=0.5,damping=0.1",),
        moves=lambda part: Preconditioned("s-mfac", part.window, part.share, part.damping),
    ),
    "sgd": Row(
        ("", "weight_decay=0.2", "weight_decay=0.2,decoupled=true"),
        moves=lambda part: Decayed(part, Descent()),
    ),
}

NAMED: dict[str, dict[str, str]] = {
    "alone": {"": "minibatch:batch=1+accumulation:n=1,mean=true+adam"},
    "async-diloco": {
        "3": "local-sgd:3,least=1+local-steps:pseudo_gradient=true,optimizer=adam+delayed-nesterov",
    },
    "ddp": {"3/1/2/5": "sync+accumulation:n=3/1/2/5,mean=true+adam"},
    "dc-asgd": {
        "": "pure+delay-compensation:0.04",
        "strength=0.5,decay=0.9": "pure+delay-compensation:strength=0.5,decay=0.9",
    },
    "decoupled": {
        "": "rounds:max_delay=1000,weights=share,steps=2,overlap=true+never-waiting",
    },
    "diloco": {
        "3,outer_momentum=0.5": (
            "sync+local-steps:n=3,pseudo_gradient=true,optimizer=adam+nesterov:momentum=0.5"
        ),
    },
    "fadas": {
        "size=3,max_delay=0,rule=cap": "buffered:3+amsgrad:max_delay=0",
        "size=2,rule=cap": "buffered:2+amsgrad:max_delay=1",
        "size=2": (
            "buffered:2+amsgrad:decay=0.99,max_delay=1,delay_rule=divide,bias_correction=true"
        ),
        "2,local_steps=3,rule=cap": "buffered:2+amsgrad:max_delay=1+local-steps:n=3,stepsize=0.01",
    },
    "fedavg": {
        "": "sync+local-steps:pseudo_gradient=true",
    },
    "fedprox": {
        "0.5,local_steps=3": "sync+local-steps:n=3,pseudo_gradient=true,proximal=0.5",
    },
    "ringmaster-lmo": {
        "2,momentum=0.5,rule=lmo": "ringmaster:max_delay=2,stop_stale=true+muon:0.5",
        "2": "ringmaster:max_delay=2,stop_stale=true+muon:rule=authors",
    },
    "streaming-diloco": {
        "": "sync+streaming",
        "6,fragments=3,overlap=2,keep=0": "sync+streaming:n=6,fragments=3,overlap=2,keep=0",
    },
    "fedasync": {
        "": "pure+polynomial:0.5+mixing:1",
        "local_stepsize=0.3,rule=hinge,max_delay=1": "pure+hinge:10,max_delay=1+mixing:0.3",
        "local_stepsize=0.3,local_steps=2": (
            "pure+polynomial:0.5+mixing:0.3+local-steps:n=2,stepsize=0.3"
        ),
    },
    "fedbuff": {
        "size=3": "buffered:3+polynomial:0.5",
        "size=2,power=1": "buffered:2+polynomial:1",
        "size=2,local_steps=3/1/2/5,local_stepsize=0.2": (
            "buffered:2+polynomial:0.5+local-steps:n=3/1/2/5,stepsize=0.2"
        ),
    },
}
"""Predefined recipes: maps each name and setting to the equivalent explicit recipe."""

ESTIMATORS = {
    "clip-mean": "sync+accumulation:n=2+clip-mean:threshold=0.5",
    "dasha": "dasha+rand-k:k=3",
    "mu2": "mu2",
    "mvr": "rennala:batch=3,stop_stale=true+mvr:p=0.3",
    "page": "page:batch=2,large_batch=3",
    "scaffold": "minibatch+scaffold:n=3/1/2/5,stepsize=0.1",
}
"""A recipe for each estimator. Their NumPy references are in `estimator_loops`."""
LEARNERS = {
    "never-waiting": "buffered:2+never-waiting:n=2",
    "streaming": "sync+streaming:n=4+int8",
}
"""A recipe for each learner. Their references are in tests/methods/parts/work."""


def spelt(name: str, setting: str) -> str:
    """Return a name and its parameters in recipe syntax."""
    return f"{name}:{setting}" if setting else name


PARTS = [spelt(name, setting) for name, row in ROWS.items() for setting in row.settings]
RECIPES = {
    spelt(name, setting): expanded
    for name, rows in NAMED.items()
    for setting, expanded in rows.items()
}
