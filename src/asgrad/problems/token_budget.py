"""Converting a budget in tokens to one in gradients."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from asgrad.errors import AsgradError, check_integer, short_repr

_MAX_RATIO = 1.05  # between the estimates for several splits of one padded dataset


def count_gradients(caller: str, problem: Any, tokens: float | None, gradients: Any) -> Any:
    """Return the limit `gradients`, or else the fewest gradients that score `tokens` tokens.

    `problem` may map the names of scenarios to problems.
    """
    if tokens is None:
        return gradients
    if isinstance(tokens, float) and tokens.is_integer():  # as in 1e6
        tokens = int(tokens)
    tokens = check_integer(caller, "tokens", tokens, minimum=1)
    if gradients is not None:
        raise AsgradError(f"{caller}: give either tokens or gradients, got both.")
    problems = problem.values() if isinstance(problem, Mapping) else [problem]
    counts = [getattr(each, "_count_tokens", int)() for each in problems] or [0]
    if not 0 < max(counts) <= _MAX_RATIO * min(counts):
        raise AsgradError(
            f"{caller}: tokens needs a TorchProblem with tokens as targets, and batches of one "
            f"size for all workers and scenarios, got {short_repr(problem)}; use gradients."
        )
    return math.ceil(tokens * len(counts) / sum(counts))
