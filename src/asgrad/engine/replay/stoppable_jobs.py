"""Local steps whose number is not known when they start.

Separate calls for each step would round differently from one call for all, which a replay makes.
So this is one interpreted call, which is left between two steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from asgrad.methods.parts.work import base as steps
from asgrad.problems.base import Packed


class _Stopped(Exception):
    """Leaves `add_up_gradients`."""


def add_up_until_stopped(
    goes_on: Callable[[], bool], gradient: Callable[..., None], data: Packed, x: np.ndarray,
    job: tuple[int, ...], rule: np.ndarray, key: int, out: np.ndarray, buffers: tuple[Any, ...],
) -> None:  # fmt: skip
    """Call `add_up_gradients`, but skip the remaining steps once `goes_on()` returns False.

    It is called before each step but the first. The result is that of a job of the steps taken.
    """
    has_options = rule.size > steps._FIRST_DRAW
    accumulate, n_gradients = int(rule[steps._ACCUMULATE]) if has_options else 1, 0

    def compute_gradient(*arguments: Any) -> None:
        nonlocal n_gradients
        if n_gradients and n_gradients % accumulate == 0 and not goes_on():
            raise _Stopped
        n_gradients += 1
        gradient(*arguments)

    count = buffers[0][4, 0] if steps.count_kept_blocks(rule) else np.zeros(1)
    n_before = int(count[0])  # the steps of a kept optimizer
    try:
        steps.add_up_gradients(compute_gradient, data, x, job, rule, key, out, buffers)
    except _Stopped:
        count[:] = n_before + n_gradients // accumulate
        decay = steps._get_decay(rule, job[0]) if has_options else 1.0
        steps._scale_result(out, rule[steps._SCALE] * decay)
