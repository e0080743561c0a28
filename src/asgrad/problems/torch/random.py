"""The global generators of torch, NumPy and Python, from which modules and data sets draw.

All threads share them. What draws from them is therefore computed by one thread at a time, and
finds them seeded by what it is computed for: so it draws the same again in a replay. They share a
user's collate_fn too, and its tokenizer, which is set anew for every text.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

ONE_AT_A_TIME = threading.RLock()


@contextmanager
def generators_seeded(*words: int) -> Iterator[None]:
    """Seed the global generators by some integers >= 0, then give them back as they were."""
    seed = int(np.random.SeedSequence(words).generate_state(1)[0])
    with ONE_AT_A_TIME, torch.random.fork_rng(devices=range(torch.cuda.device_count())):
        numpys, pythons = np.random.get_state(), random.getstate()  # noqa: NPY002
        try:
            torch.manual_seed(seed)
            np.random.seed(seed)  # noqa: NPY002
            random.seed(seed)
            yield
        finally:
            np.random.set_state(numpys)  # noqa: NPY002
            random.setstate(pythons)


def generators_state(device: torch.device) -> list[bytes]:
    """Return what changes when somebody draws from a global generator."""
    torchs = [torch.random.get_rng_state()]
    if device.type == "cuda":
        torchs.append(torch.cuda.get_rng_state(device))
    numpys: Any = np.random.get_state()  # noqa: NPY002
    others = [numpys[1].tobytes(), bytes(str(numpys[2]), "ascii"), repr(random.getstate()).encode()]
    return [state.numpy().tobytes() for state in torchs] + others
