"""The global generators of torch, NumPy and Python, from which modules and data sets draw.

All threads share them. What draws from them is therefore computed by one thread at a time, and
finds them seeded by what it is computed for: so it draws the same again in a replay.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

_ONE_AT_A_TIME = threading.Condition(threading.RLock())
_KEPT_OUT: list[set[threading.Thread]] = []


@contextmanager
def seed_global_rngs(*words: int) -> Iterator[None]:
    """Seed the global generators by some integers >= 0, then give them back as they were."""
    seed = int(np.random.SeedSequence(words).generate_state(1)[0])
    with _in_turn(), torch.random.fork_rng(devices=range(torch.cuda.device_count())):
        numpys, pythons = np.random.get_state(), random.getstate()  # noqa: NPY002
        try:
            torch.manual_seed(seed)
            np.random.seed(seed)  # noqa: NPY002
            random.seed(seed)
            yield
        finally:
            np.random.set_state(numpys)  # noqa: NPY002
            random.setstate(pythons)


@contextmanager
def _in_turn() -> Iterator[None]:
    """Have the generators to oneself."""
    me = threading.current_thread()
    with _ONE_AT_A_TIME:
        _ONE_AT_A_TIME.wait_for(lambda: not any(me in threads for threads in _KEPT_OUT))
        yield


@contextmanager
def block_worker_rngs() -> Iterator[None]:
    """Let no worker of a live run draw, so that a callback may; threads of its own may as well."""
    ours = (one for one in threading.enumerate() if one.name.startswith("asgrad-"))
    workers = {one for one in ours if one.name != "asgrad-evaluation"}
    workers.discard(threading.current_thread())
    with _ONE_AT_A_TIME:
        _KEPT_OUT.append(workers)
    try:
        yield
    finally:
        with _ONE_AT_A_TIME:
            _KEPT_OUT.remove(workers)
            _ONE_AT_A_TIME.notify_all()


def get_global_rng_state(device: torch.device) -> list[bytes]:
    """Return what changes when somebody draws from a global generator."""
    torchs = [torch.random.get_rng_state()]
    if device.type == "cuda":
        torchs.append(torch.cuda.get_rng_state(device))
    numpys: Any = np.random.get_state()  # noqa: NPY002
    others = [numpys[1].tobytes(), bytes(str(numpys[2]), "ascii"), repr(random.getstate()).encode()]
    return [state.numpy().tobytes() for state in torchs] + others
