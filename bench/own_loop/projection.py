"""The number of workers that one server can feed, from its measured costs."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import numpy as np

from asgrad.methods.parts.encoders import wire_formats
from asgrad.methods.parts.encoders.encoded_update import EncodedUpdate
from bench import large_model

_DIM, _ROUND_SECONDS = 82_000_000, (10, 60)
_FORMAT = "int2z"
_TRANSFER_SECONDS = 1.4e-9
"""Per parameter of an update: what `exchange` measures for the server beyond its main thread."""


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
    payload = np.empty(wire_formats.payload_bytes(_FORMAT, _DIM), np.uint8)
    wire_formats.encode_with_feedback(_FORMAT, total[:, 0].copy(), payload)

    def receive() -> None:  # as for every update of a round after its first four
        update = EncodedUpdate(_FORMAT, payload, _DIM, "float32")
        assert update.is_finite
        update.times(0.5).add_to(total)

    step = large_model.measure(f"download:format={_FORMAT}", total)[0]
    return _TRANSFER_SECONDS + _time(receive) / _DIM, step / _DIM


def count_workers(dim: int, bandwidth: float, seconds: float, costs: tuple[float, float]) -> int:
    """Return how many workers complete an exchange within a round of `seconds`.

    All uploads precede the step, which precedes all downloads. The server decodes one update while
    it receives the next, so the slower of the two counts.
    """
    transfer = wire_formats.payload_bytes(_FORMAT, dim) / bandwidth
    return max(0, int((seconds - costs[1] * dim) / (max(transfer, costs[0] * dim) + transfer)))


def run() -> Iterator[dict[str, object]]:
    """Yield the number of workers that one server feeds, per model size and link."""
    costs = _measure_costs()
    for dim in (10**8, 10**9):
        for gigabits in (1, 10):
            counts = (count_workers(dim, gigabits * 1.25e8, s, costs) for s in _ROUND_SECONDS)
            yield {
                "job": f"projection: {dim / 1e6:.0f}M parameters, {gigabits} Gbit/s",
                "asgrad": f"{' / '.join(map(str, counts))} workers in rounds of {_ROUND_SECONDS} s",
                "plain": f"{1e9 * costs[0]:.2f} ns to receive, {1e9 * costs[1]:.2f} ns to step",
                "ratio": None,
                "goal": None,
            }
