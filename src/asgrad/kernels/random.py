# mypy: allow-untyped-defs
"""Counter-based random streams, fully determined by (seed, purpose, worker, draw).

A stream is identified by a 64-bit key. Its value at `index` is a hash of key and index, so values
can be computed in any order and no generator state is shared. A job's minibatch and noise are thus
the same in every run, and adding a worker does not affect the others. The hash is SplitMix64
(Steele, Lea, Flood: Fast splittable pseudorandom number generators, OOPSLA 2014).
"""

from __future__ import annotations

import math
from enum import IntEnum

import numpy as np
from numba import types

from asgrad.errors import check_integer
from asgrad.kernels.decorators import compiled, inlined

__all__ = [
    "N_TOGETHER",
    "Purpose",
    "below",
    "encoder_stream",
    "generator",
    "job_stream",
    "mix",
    "normal",
    "set_normals",
    "shuffle",
    "stream_key",
    "uniform",
]

N_TOGETHER = 64
"""Number of normal values that `set_normals` generates at once; a multiple of the SIMD width."""

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


class Purpose(IntEnum):
    """The use of a random stream. Streams with different purposes are independent."""

    TIMES = 1
    METHOD = 2
    GRADIENT = 3
    SPLIT = 4
    DATA = 5
    START = 6
    TEST = 7
    EVALUATION = 8


def stream_key(seed: int, purpose: Purpose) -> int:
    """Return the key of the stream for a seed and a purpose.

    Parameters
    ----------
    seed : int >= 0
        The seed of the run.
    purpose : Purpose
        The use of the stream.

    Returns
    -------
    int
        A signed 64-bit key.
    """
    seed = check_integer("run", "seed", seed, minimum=0)
    words = np.random.SeedSequence(seed, spawn_key=(int(purpose),)).generate_state(1, np.uint64)
    return int(words.view(np.int64)[0])


def generator(stream: int) -> np.random.Generator:
    """Return a NumPy generator seeded with the stream key `stream` (an int)."""
    return np.random.default_rng(stream & (2**63 - 1))  # seeds must be non-negative


@inlined
def mix(key, index):
    """Return the 64 random bits (uint64) at position `index` of the stream `key` (both int64)."""
    return _scramble(np.uint64(key) + np.uint64(index + 1) * _GOLDEN)


@inlined
def _scramble(z):
    """Return the SplitMix64 hash of a state; consecutive states differ by _GOLDEN."""
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))


@inlined
def uniform(key, index):
    """Return the value at position `index` of the stream `key` as a uniform float64 in (0, 1)."""
    return (np.float64(np.int64(mix(key, index) >> np.uint64(12))) + 0.5) * 2.220446049250313e-16


@inlined
def normal(key, index):
    """Return a standard normal from positions 2 `index` and 2 `index` + 1 of stream `key`."""
    radius = math.sqrt(-2.0 * math.log(uniform(key, 2 * index)))
    return radius * math.cos(2.0 * math.pi * uniform(key, 2 * index + 1))


@inlined
def job_stream(key, worker, draw):
    """Return the key of the stream from which a job samples its minibatch and noise.

    Parameters
    ----------
    key : int64
        The key of the run's gradient stream.
    worker : int
        Index of the worker.
    draw : int
        Index of the gradient among this worker's gradients.
    """
    return np.int64(mix(np.int64(mix(key, worker)), draw))


@inlined
def encoder_stream(key, worker, draw):
    """Return the key of a job's encoder stream, which is independent of its `job_stream`.

    `key`, `worker` and `draw` are as in `job_stream`.
    """
    return job_stream(np.int64(mix(key, -2)), worker, draw)  # -2 is never a worker index


@inlined
def below(state, n):
    """Return a uniform random integer in [0, n).

    Parameters
    ----------
    state : numpy.ndarray
        int64: the stream's key, then its position, which this function advances.
    n : int
        The exclusive upper bound, from 1 to 2^32.
    """
    # Rejecting the top 2**32 mod n of the 32-bit values makes the result exactly uniform.
    limit = (np.int64(1) << np.int64(32)) // n * n
    while True:
        bits = np.int64(mix(state[0], state[1]) >> np.uint64(32))
        state[1] += 1
        if bits < limit:
            return bits % n


@compiled(types.void(types.int64[::1], types.int64[::1], types.int64))
def shuffle(state, items, count):
    """Shuffle in place so that items[:count] is a uniform ordered sample without replacement.

    Parameters
    ----------
    state : numpy.ndarray
        int64: the stream's key and position, as in `below`.
    items : numpy.ndarray
        int64 of shape (n,).
    count : int
        Number of leading positions to sample; n gives a full shuffle.
    """
    for i in range(min(count, items.size - 1)):
        j = i + below(state, items.size - i)
        items[i], items[j] = items[j], items[i]


@inlined
def _radius(u):
    """Return the Box-Muller radius sqrt(−2 ln u) for 2^-32 <= u <= 1; relative error below 1e-6."""
    # Split u into an exponent and a mantissa in [√½, √2). Numba widens 32-bit sums and shifts to 64
    # bits; casting back immediately keeps the whole computation in 32 bits.
    bits = np.float32(u).view(np.int32)
    k = np.int32(np.int32(bits - np.int32(0x3F3504F3)) >> np.int32(23))
    m = np.int32(bits - (k << np.int32(23))).view(np.float32)
    s = (m - np.float32(1.0)) / (m + np.float32(1.0))
    q = s * s
    p = np.float32(8.2592746e-1) * q + np.float32(1.3330444)
    p = p * q + np.float32(4.0000005)  # s p = 4 artanh s = 2 ln m
    return np.float32(math.sqrt(np.float32(-2.0 * math.log(2.0)) * np.float32(k) - s * p))


@inlined
def _sin_cos(angle):
    """Return the sine and cosine of an angle in [−π/2, π/2], with an error below 1.1e-6."""
    q = angle * angle
    s = np.float32(-1.8488140e-4) * q + np.float32(8.3118998e-3)
    s = s * q - np.float32(1.6665554e-1)
    s = s * q + np.float32(9.9999906e-1)
    c = np.float32(2.3153932e-5) * q - np.float32(1.3853704e-3)
    c = c * q + np.float32(4.1663585e-2)
    c = c * q - np.float32(4.9999905e-1)
    c = c * q + np.float32(9.9999995e-1)
    return angle * s, c


@inlined
def set_normals(key, first, count, out):
    """Fill out[:count] with standard normal values from a stream.

    Parameters
    ----------
    key : int64
        The stream's key.
    first : int
        Position of the first value; a multiple of `N_TOGETHER`.
    count : int
        Number of values.
    out : numpy.ndarray
        float32, with at least `count` elements rounded up to a multiple of `N_TOGETHER`.

    Notes
    -----
    Elements i and i + 32 of each block of 64 are a Box-Muller pair from one 64-bit hash: 31 bits
    give the radius, so no value exceeds 6.7, one bit its sign, and 32 bits an angle in [−π/2, π/2].
    The functions are single-precision minimax polynomials that LLVM can vectorize; their rounding
    error is irrelevant for noise.
    """
    half = N_TOGETHER // 2
    state = np.uint64(key) + np.uint64(first // 2) * _GOLDEN
    for start in range(0, count, N_TOGETHER):
        for i in range(start, start + half):
            state += _GOLDEN
            z = _scramble(state)
            out[i] = np.int32(z).view(np.float32)
            out[i + half] = np.int32(z >> np.uint64(32)).view(np.float32)
    # A separate loop, because reading values right after storing them was 50% slower.
    for start in range(0, count, N_TOGETHER):
        for i in range(start, start + half):
            angle = np.float32(out[i]).view(np.int32)
            bits = np.float32(out[i + half]).view(np.int32)
            u = (np.float32(bits & np.int32(0x7FFFFFFF)) + np.float32(0.5)) * np.float32(2.0**-31)
            radius = np.float32(math.copysign(_radius(u), out[i + half]))
            sine, cosine = _sin_cos(np.float32(angle) * np.float32(math.pi * 2.0**-32))
            out[i] = radius * cosine
            out[i + half] = radius * sine
