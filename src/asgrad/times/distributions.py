# mypy: allow-untyped-defs
"""Random worker times, sampled independently for each job from one random stream per worker.

Every distribution takes the parameter `scale`, the s_i of `ScaledTimes`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad.errors import check_positive
from asgrad.kernels import compiled, inlined
from asgrad.kernels.random import mix, normal, uniform
from asgrad.times.base import SECONDS, ScaledTimes, worker_key

# Above this mean, Po(μ) matches a normal to six digits, and its log-probabilities lose precision.
_NORMAL_THRESHOLD = 1e12


@inlined
def _poisson_small(mean, key):
    """Draw from Po(mean) by inverting the distribution function; for small means."""
    u = uniform(key, 0)
    k = 0
    p = math.exp(-mean)
    total = p
    while u > total and k < 1000:
        k += 1
        p *= mean / k
        total += p
    return float(k)


@inlined
def _poisson_large(mean, key):
    """Draw from Po(mean), mean >= 10, by Hörmann's transformed rejection (PTRS, 1993)."""
    b = 0.931 + 2.53 * math.sqrt(mean)
    a = -0.059 + 0.02483 * b
    inverse_alpha = 1.1239 + 1.1328 / (b - 3.4)
    v_r = 0.9277 - 3.6224 / (b - 2.0)
    index = 0
    while True:
        u = uniform(key, index) - 0.5
        v = uniform(key, index + 1)
        index += 2
        us = 0.5 - abs(u)
        k = math.floor((2.0 * a / us + b) * u + mean + 0.43)
        if us >= 0.07 and v <= v_r:
            return float(k)
        if k < 0 or (us < 0.013 and v > us):
            continue
        left = math.log(v * inverse_alpha / (a / (us * us) + b))
        if left <= -mean + k * math.log(mean) - math.lgamma(k + 1.0):
            return float(k)


@compiled(SECONDS)
def _poisson(scales, shape, key, worker, draw, start):
    """Sample from Po(s_i)."""
    mean = scales[worker]
    stream = np.int64(mix(worker_key(key, worker), draw))  # one sample needs several random numbers
    if mean < 30.0:
        return _poisson_small(mean, stream)
    if mean > _NORMAL_THRESHOLD:
        return np.floor(mean + math.sqrt(mean) * normal(stream, 0) + 0.5)
    return _poisson_large(mean, stream)


@compiled(SECONDS)
def _normal(scales, shape, key, worker, draw, start):
    """Sample |N(s_i, s_i²)| + 1."""
    s = scales[worker]
    return abs(s + s * normal(worker_key(key, worker), draw)) + 1.0


@compiled(SECONDS)
def _uniform(scales, shape, key, worker, draw, start):
    """Sample from U(0, s_i)."""
    return scales[worker] * uniform(worker_key(key, worker), draw)


@compiled(SECONDS)
def _exponential(scales, shape, key, worker, draw, start):
    """Sample from the exponential distribution with mean s_i."""
    return -scales[worker] * math.log(uniform(worker_key(key, worker), draw))


@compiled(SECONDS)
def _log_normal(scales, shape, key, worker, draw, start):
    """Sample s_i exp(σ N(0, 1)), which has median s_i."""
    return scales[worker] * math.exp(shape * normal(worker_key(key, worker), draw))


@compiled(SECONDS)
def _half_normal(scales, shape, key, worker, draw, start):
    """Sample s_i + |N(0, s_i)|, where the normal has variance s_i."""
    s = scales[worker]
    return s + math.sqrt(s) * abs(normal(worker_key(key, worker), draw))


@compiled(SECONDS)
def _shifted_exponential(scales, shape, key, worker, draw, start):
    """Sample s_i (1 + c E), where E is exponential with mean 1."""
    return scales[worker] * (1.0 - shape * math.log(uniform(worker_key(key, worker), draw)))


@compiled(SECONDS)
def _weibull(scales, shape, key, worker, draw, start):
    """Sample s_i E^{1/k}, where E is exponential with mean 1."""
    sample = -math.log(uniform(worker_key(key, worker), draw))
    return scales[worker] * sample ** (1.0 / shape)


@compiled(SECONDS)
def _pareto(scales, shape, key, worker, draw, start):
    """Sample s_i U^{−1/α}, where U is uniform on (0, 1)."""
    return scales[worker] * uniform(worker_key(key, worker), draw) ** (-1.0 / shape)


@compiled(SECONDS)
def _gamma(scales, shape, key, worker, draw, start):
    """Sample s_i G/k with G ~ Gamma(k), by the method of Marsaglia and Tsang (2000).

    For k < 1, a sample of shape k + 1 is multiplied by U^{1/k}.
    """
    stream = np.int64(mix(worker_key(key, worker), draw))  # one sample needs several random numbers
    d = (shape if shape >= 1.0 else shape + 1.0) - 1.0 / 3.0
    c = 1.0 / math.sqrt(9.0 * d)
    index = 1
    while True:
        x = normal(stream, index)
        v = (1.0 + c * x) ** 3
        u = uniform(stream, -index)
        index += 1
        if v > 0.0 and math.log(u) < 0.5 * x * x + d - d * v + d * math.log(v):
            break
    sample = d * v
    if shape < 1.0:
        sample *= uniform(stream, 0) ** (1.0 / shape)
    return scales[worker] * sample / shape


@dataclass(frozen=True, repr=False)
class Poisson(ScaledTimes):
    """Poisson times with mean s_i seconds; a job may take zero time.

    See `ScaledTimes` for `scale`.

    References
    ----------
    AsGrad, arXiv 2310.20452, experiments.
    """

    name: ClassVar[str] = "poisson"
    kernel: ClassVar = _poisson


@dataclass(frozen=True, repr=False)
class Normal(ScaledTimes):
    """Jobs take |Z| + 1 seconds, where Z is normal with mean and standard deviation s_i.

    See `ScaledTimes` for `scale`.

    References
    ----------
    AsGrad, arXiv 2310.20452.
    """

    name: ClassVar[str] = "normal"
    kernel: ClassVar = _normal


@dataclass(frozen=True, repr=False)
class Uniform(ScaledTimes):
    """Uniform times between 0 and s_i seconds.

    See `ScaledTimes` for `scale`.

    References
    ----------
    AsGrad, arXiv 2310.20452, experiments.
    """

    name: ClassVar[str] = "uniform"
    kernel: ClassVar = _uniform


@dataclass(frozen=True, repr=False)
class Exponential(ScaledTimes):
    """Exponential times with mean s_i seconds.

    See `ScaledTimes` for `scale`. This time model is unrelated to the communication graph
    `asgrad.graphs.Exponential`.
    """

    name: ClassVar[str] = "exponential"
    kernel: ClassVar = _exponential


class _ShapedTimes(ScaledTimes):
    """Base class of distributions with a positive shape parameter.

    `shape_name` names the dataclass field that holds the parameter.
    """

    shape_name: ClassVar[str]

    def __post_init__(self) -> None:
        super().__post_init__()
        check_positive(type(self).__name__, self.shape_name, getattr(self, self.shape_name))

    @property
    def shape(self) -> float:
        """The value of the shape parameter."""
        return float(getattr(self, self.shape_name))


@dataclass(frozen=True, repr=False)
class LogNormal(_ShapedTimes):
    """Log-normal times with median s_i seconds: s_i exp(σ N(0, 1)).

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i; see `ScaledTimes`.
    sigma : float > 0
        σ, the standard deviation of the logarithm.
    """

    sigma: float = 1.0

    name: ClassVar[str] = "log-normal"
    kernel: ClassVar = _log_normal
    shape_name: ClassVar[str] = "sigma"


@dataclass(frozen=True, repr=False)
class HalfNormal(ScaledTimes):
    """Jobs take s_i + |Z| seconds, where Z is normal with mean 0 and variance s_i.

    See `ScaledTimes` for `scale`.

    References
    ----------
    Ringmaster ASGD, arXiv 2501.16168.
    """

    name: ClassVar[str] = "half-normal"
    kernel: ClassVar = _half_normal


@dataclass(frozen=True, repr=False)
class ShiftedExponential(_ShapedTimes):
    """Jobs take s_i seconds plus an exponential delay with mean c s_i.

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i; see `ScaledTimes`.
    tail : float > 0
        c. The mean duration is s_i (1 + c).
    """

    tail: float = 1.0

    name: ClassVar[str] = "shifted-exponential"
    kernel: ClassVar = _shifted_exponential
    shape_name: ClassVar[str] = "tail"


@dataclass(frozen=True, repr=False)
class Weibull(_ShapedTimes):
    """Weibull times with scale s_i seconds and shape k, heavy-tailed for k < 1.

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i; see `ScaledTimes`.
    power : float > 0
        The shape k. For k = 1 the times are exponential.
    """

    power: float = 0.5

    name: ClassVar[str] = "weibull"
    kernel: ClassVar = _weibull
    shape_name: ClassVar[str] = "power"


@dataclass(frozen=True, repr=False)
class Pareto(_ShapedTimes):
    """Pareto times of at least s_i seconds: a job exceeds t with probability (s_i/t)^α.

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i; see `ScaledTimes`.
    tail : float > 0
        The tail index α. The mean, s_i α/(α − 1), is finite for α > 1, and the variance for α > 2.
    """

    tail: float = 2.0

    name: ClassVar[str] = "pareto"
    kernel: ClassVar = _pareto
    shape_name: ClassVar[str] = "tail"


@dataclass(frozen=True, repr=False)
class Gamma(_ShapedTimes):
    """Gamma-distributed times with mean s_i seconds and shape k.

    Parameters
    ----------
    scale : float, sequence of float, "linear" or "sqrt"
        s_i; see `ScaledTimes`.
    k : float > 0
        The shape. The standard deviation is s_i/√k. For k = 1 the times are exponential.
    """

    k: float = 2.0

    name: ClassVar[str] = "gamma"
    kernel: ClassVar = _gamma
    shape_name: ClassVar[str] = "k"
