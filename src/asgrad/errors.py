"""The one form in which asgrad refuses bad input, and the checks that raise it."""

from __future__ import annotations

import difflib
import math
import os
import re
import traceback
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from numbers import Integral, Number, Real
from typing import Any


class AsgradError(ValueError):
    """Input or a file that asgrad refuses; its text is one plain line for a person."""

    def __str__(self) -> str:
        return " ".join(super().__str__().split())  # a path may have line breaks


class AsgradWarning(UserWarning):
    """What went wrong beside a run that goes on all the same; one plain line."""


class ArgumentTypeError(AsgradError, TypeError):
    """A value of the wrong kind."""


class TraceError(AsgradError):
    """A trace that is damaged, foreign, or does not fit what it is used with."""


class GradientError(AsgradError):
    """A problem's own code failed in the gradient of a job; `cause` is what it raised."""

    cause: BaseException | None = None

    @classmethod
    def of(cls, owner: str, worker: int, draw: int, cause: BaseException) -> GradientError:
        """Return the error that names the job."""
        error = cls(
            f"{owner}: the gradient of worker {worker}, draw {draw} failed: {describe_error(cause)}"
        )
        error.cause = cause
        return error


class DivergedError(AsgradError):
    """A run whose numbers grew without end, of which there is nothing to tell."""


class UnknownNameError(AsgradError):
    """A name that is none of the valid choices."""


def check_integer(
    owner: str, name: str, value: Any, *, minimum: int, maximum: int = 2**62, none: str = ""
) -> int:
    """Return `value` as an int if minimum <= value <= maximum, else raise.

    `none` says in errors what None means, which the caller deals with: "all rows".
    """
    none = none and f", or None for {none}"
    if isinstance(value, bool) or not isinstance(value, Integral):
        raise ArgumentTypeError(f"{owner}: {name} must be an integer{none}, got {short_repr(value)}.")
    number = int(value)
    if not number >= minimum:
        raise AsgradError(f"{owner}: {name} must be an integer >= {minimum}{none}, got {number}.")
    if not number <= maximum:
        raise AsgradError(f"{owner}: {name} must be an integer <= {maximum}, got {number}.")
    return number


def check_positive(owner: str, name: str, value: Any, *, zero: bool = False) -> float:
    """Return `value` as a float if it is finite and > 0 (>= 0 with `zero`), else raise."""
    number = _real(owner, name, value)
    if not (math.isfinite(number) and (number > 0 or (zero and number == 0))):
        rule = "finite and >= 0" if zero else "finite and > 0"
        raise AsgradError(f"{owner}: {name} must be {rule}, got {number:g}.")
    return number


def check_flag(owner: str, name: str, value: Any) -> bool:
    """Return `value` if it is True or False, else raise."""
    if not isinstance(value, bool):
        raise ArgumentTypeError(f"{owner}: {name} must be true or false, got {short_repr(value)}.")
    return value


def check_type(owner: str, name: str, value: Any, kind: type, remedy: str) -> None:
    """Raise unless `value` is an instance of `kind`; `remedy` shows how to make one."""
    if isinstance(value, type) or not isinstance(value, kind):
        what = kind.__name__.removeprefix("Any")  # AnyMethod: a Method, or one that is compiled
        article = "an" if what[0] in "AEIOU" else "a"
        raise ArgumentTypeError(
            f"{owner}: {name} must be {article} {what}, for instance {remedy}, got {short_repr(value)}."
        )


def check_path(owner: str, name: str, value: Any) -> None:
    """Raise unless `value` is the path of a file or folder."""
    if not isinstance(value, str | os.PathLike):
        raise ArgumentTypeError(
            f"{owner}: {name} must be a path, for instance 'runs/first', got {short_repr(value)}."
        )


def check_callable(owner: str, name: str, value: Any) -> None:
    """Raise unless `value` can be called, or is None."""
    if value is not None and not callable(value):
        raise ArgumentTypeError(f"{owner}: {name} must be a function, got {short_repr(value)}.")


def check_parameters(
    owner: str, name: str, function: Any, *given: str, named: tuple[str, ...] = ()
) -> None:
    """Refuse a method that somebody wrote if it does not take what it will be called with.

    What is `given` is so by place, and what is `named` by its name.
    """
    import inspect  # not with this module: it is imported before Ctrl-C is heard

    wanted = ", ".join((*given, *named))
    if not callable(function):
        raise ArgumentTypeError(
            f"{owner}: {name} must be a method, {name}({', '.join(('self', *given, *named))}), got "
            f"{short_repr(function)}."
        )
    try:
        signature = inspect.signature(function)
    except ValueError:  # written in another language
        return
    try:
        signature.bind(*given, **dict.fromkeys(named))
    except TypeError:
        raise ArgumentTypeError(
            f"{owner}: {name} must take the parameters ({wanted}), got {signature}."
        ) from None


def check_fraction(owner: str, name: str, value: Any) -> float:
    """Return `value` as a float if 0 <= value <= 1, else raise."""
    number = _real(owner, name, value)
    if not 0 <= number <= 1:
        raise AsgradError(f"{owner}: {name} must lie in [0, 1], got {number:g}.")
    return number


def check_decay(owner: str, name: str, value: Any) -> float:
    """Return `value` as a float if 0 <= value < 1, else raise."""
    number = _real(owner, name, value)
    if not 0 <= number < 1:
        raise AsgradError(f"{owner}: {name} must lie in [0, 1), got {number:g}.")
    return number


def check_choice(kind: str, name: Any, choices: Iterable[str]) -> str:
    """Return `name` if it is one of `choices`, else raise."""
    valid = list(choices)
    if not (isinstance(name, str) and name in valid):
        raise unknown_name_error(kind, name, valid)
    return name


def unknown_name_error(kind: str, name: Any, choices: Iterable[str]) -> UnknownNameError:
    """Build the error for a misspelt name: it names the closest valid one."""
    valid = sorted(choices)
    near = difflib.get_close_matches(str(name)[:100].lower(), valid, n=1, cutoff=0.5)
    hint = f" Did you mean {near[0]!r}?" if near else ""
    return UnknownNameError(f"unknown {kind} {short_repr(name)}.{hint} Valid: {', '.join(valid)}.")


def describe_error(error: BaseException) -> str:
    """Return what went wrong, without a traceback."""
    cause = error
    while isinstance(inner := getattr(cause, "cause", None), BaseException):
        cause = inner  # errors of Ray and of a gradient hold what was raised
    text = str(cause).strip().splitlines()
    return f"{type(cause).__name__}: {text[0] if text else ''}"


def describe_error_line(error: Exception) -> str:
    """Return the line of code in which something went wrong, as it is written."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"in line {frame.lineno}, {frame.line}" if frame.line else f"in line {frame.lineno}"


def describe_read_failure(error: Exception) -> str:
    """Return what is wrong with a file that could not be read, in words."""
    return "may not be read" if isinstance(error, PermissionError) else "is damaged"


def mention(text: str, kind: type[AsgradWarning] = AsgradWarning, *, stacklevel: int = 1) -> None:
    """Warn of something, and go on all the same where warnings are errors."""
    with suppress(kind):
        warnings.warn(text, kind, stacklevel=stacklevel + 1)


@contextmanager
def warn_on_error(text: str) -> Iterator[None]:
    """Turn whatever goes wrong with something that a run can do without into a warning."""
    try:
        yield
    except Exception as error:
        mention(f"{text}: {describe_error(error)}", stacklevel=3)


def short_repr(value: Any) -> str:
    """Return a value as one short line for an error message."""
    if isinstance(value, type):  # mostly where an object of it is meant
        return f"the class {value.__name__}, not {value.__name__}()"
    try:
        text = " ".join(repr(value).split())
    except Exception:  # of a class of somebody's own
        text = f"an object of {type(value).__name__}"
    return text if len(text) <= 80 else text[:77] + "..."


def sanitize_name(text: str, most: int) -> str:
    """Return a name that somebody gave as part of a line: one without signs that control a
    terminal, and without its middle if it is long."""
    text = " ".join(re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", text).split())
    return text if len(text) <= most else f"{text[: most * 2 // 3]}…{text[-most // 3 :]}"


def pluralize(number: int, what: str) -> str:
    """Return how many there are of something, in words: 1 worker, 2 workers."""
    return f"{number} {what}{'s' * (number != 1)}"


def safe_ndim(value: Any) -> int:
    """Return how many axes a value has as an array: 0 of a number, 2 of lists of unequal length."""
    import numpy as np  # not with this module: it is imported before Ctrl-C is heard

    try:
        return np.ndim(value)
    except ValueError:
        return 2


def as_number(owner: str, name: str, value: Any) -> float:
    """Return `value` as a float, refusing what is no real number."""
    try:
        if isinstance(value, bool | str | bytes):
            raise TypeError
        return float(value)
    except OverflowError:
        return math.inf
    except (TypeError, ValueError):
        raise ArgumentTypeError(f"{owner}: {name} must be a number, got {short_repr(value)}.") from None


def _real(owner: str, name: str, value: Any) -> float:
    """Return a parameter as a float, refusing a Decimal and arrays of one number too: an object may
    keep them as they are, and floats are not added to them."""
    number = as_number(owner, name, value)
    is_odd = isinstance(value, Number) or hasattr(value, "shape")
    if is_odd and not isinstance(value, Real):
        raise ArgumentTypeError(
            f"{owner}: {name} must be a plain number, got {short_repr(value)}; make it one with float()."
        )
    return number
