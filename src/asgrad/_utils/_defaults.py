"""Default values that can be told from an equal value that the user gave.

`compare` tunes the size of `Buffered()`, but not that of `Buffered(10)`. The mark belongs to the
number, so it survives `dataclasses.replace` and passes from a predefined recipe to its parts.
"""

from __future__ import annotations


class DefaultInt(int):
    """The integer default of a main parameter."""


class DefaultFloat(float):
    """The real default of a main parameter.

    NumPy treats it as a float64, so convert it with `float` before it multiplies a float32 array.
    """


def is_default(value: object) -> bool:
    """Return True if `value` is the default of a main parameter, and was not given by the user."""
    return isinstance(value, DefaultInt | DefaultFloat)
