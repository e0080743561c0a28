"""Finding running statistics, such as BatchNorm's, among the arrays that Flower clients exchange.

A client replaces these arrays instead of training them. Summed or accelerated changes overshoot,
and can make a variance negative. Keras apps send a list, so names alone do not identify them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import numpy as np

_STATISTIC = re.compile(r"(running|moving)_(mean|var|variance)(:\d+)?$|batch_stats\W")
_VARIANCE = re.compile(r"(?<![a-z])var(iance)?(:\d+)?$", re.IGNORECASE)
_ROUNDING = 1e-6  # a mean of models can round this far below 0; BatchNorm adds at least 1e-5


def find_statistics(arrays: Mapping[str, np.ndarray]) -> list[str]:
    """Return the names of the initial `arrays` that are running statistics.

    Among numbered arrays, these are the two vectors before PyTorch's batch counter, and the last
    two of a new layer's scale 1, shift 0, mean 0 and variance 1.
    """
    names, values = list(arrays), list(arrays.values())
    found = {name for name in names if _STATISTIC.search(name)}
    for end in range(2, len(names) + 1):
        if not (names[end - 1][-1:].isdigit() and _ends_vectors(values, end, 2)):
            continue
        has_counter = end < len(values) and values[end].ndim == 0 and values[end].dtype.kind == "i"
        is_new = _ends_vectors(values, end, 4) and all(
            (array == value).all()
            for array, value in zip(values[end - 4 : end], (1, 0, 0, 1), strict=True)
        )
        if is_new or (has_counter and (values[end - 1] >= 0).all()):
            found.update(names[end - 2 : end])
    return [name for name in names if name in found]


def find_possible_variances(arrays: Mapping[str, np.ndarray]) -> list[str]:
    """Return the names of the initial `arrays` that may be variances, but may also be weights.

    Among numbered arrays, a variance is the last of three or more vectors of one size. The scale
    of a normalization layer is positive too, but its shift follows it.
    """
    values = list(arrays.values())
    return [
        name
        for end, (name, array) in enumerate(arrays.items(), 1)
        if _VARIANCE.search(name)
        or (
            name[-1:].isdigit()
            and _ends_vectors(values, end, 3)
            and not _ends_vectors(values, end + 1, 2)
        )
        if array.any() and (array >= 0).all()
    ]


def is_negative(array: np.ndarray) -> bool:
    """Return True if `array` has an entry that is negative by more than a rounding error."""
    return bool((array < -_ROUNDING).any())


def _ends_vectors(values: list[np.ndarray], end: int, count: int) -> bool:
    """Return True if the `count` arrays before the index `end` are float vectors of one size."""
    return count <= end <= len(values) and all(
        array.ndim == 1 and array.dtype.kind == "f" and array.size == values[end - 1].size
        for array in values[end - count : end]
    )
