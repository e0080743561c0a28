"""The number of workers that one server can feed, from its measured costs and the simulator."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import numpy as np

import asgrad as ag
from asgrad.encoders import Int8, wire_formats
from asgrad.encoders.payload_encoder import decode_payload
from asgrad.kernels.vectors import is_finite
from bench import large_model

_DIM, _ROUND_SECONDS, _N_ROUNDS, _GOODPUT = 82_000_000, 60, 5, 0.8


def _time(function: Callable[[], object]) -> float:
    """Return the median seconds of five calls."""
    seconds = []
    for _ in range(5):
        start = time.perf_counter()
        function()
        seconds.append(time.perf_counter() - start)
    return float(np.median(seconds))


def _measure_costs() -> tuple[float, float]:
    """Return the server's seconds per parameter for receiving one update, and for one step."""
    total = np.random.default_rng(0).standard_normal((_DIM, 1), np.float32)
    payload = np.empty(wire_formats.payload_bytes("int8", _DIM), np.uint8)
    wire_formats.encode_with_feedback("int8", total[:, 0].copy(), payload)

    def receive() -> None:
        delta = decode_payload(Int8(), payload, _DIM, "float32")
        assert is_finite(delta)
        delta *= 0.5  # its weight
        np.add(total, delta, out=total)

    step = large_model.measure("nesterov+download", total)[0]
    return _time(receive) / _DIM, step / _DIM


def _simulate_goodput(n: int, dim: int, bandwidth: float, costs: tuple[float, float]) -> float:
    """Return the share of the time that `n` equal workers train, with one-second steps."""
    size = wire_formats.payload_bytes("int8", dim)
    # The server decodes one update while it receives the next, so the slower of the two counts.
    links = ag.times.Links(
        latency=costs[1] * dim / 2, bandwidth=bandwidth, server_bandwidth=bandwidth,
        size=4.0 * dim, download=size, upload=max(size, costs[0] * dim * bandwidth),
    )  # fmt: skip
    recipe = f"rounds:seconds={_ROUND_SECONDS},quorum={n}"
    trace = ag.simulate(recipe, (ag.times.Fixed(1.0), links), n_workers=n, steps=_N_ROUNDS)
    return _N_ROUNDS * _ROUND_SECONDS / trace.header.end_time


def run() -> Iterator[dict[str, object]]:
    """Yield the largest number of workers that reaches the goodput, per model size and link."""
    costs = _measure_costs()
    for dim in (10**8, 10**9):
        for gigabits in (1, 10):
            n = 0
            while _simulate_goodput(n + 1, dim, gigabits * 1.25e8, costs) >= _GOODPUT:
                n += 1
            yield {
                "job": f"projection: {dim / 1e6:.0f}M parameters, {gigabits} Gbit/s",
                "asgrad": f"{n} workers at {_GOODPUT:.0%} goodput",
                "plain": f"{1e9 * costs[0]:.2f} ns to receive, {1e9 * costs[1]:.2f} ns to step",
                "ratio": None,
                "goal": None,
            }
