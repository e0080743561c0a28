"""The `on_evaluation` callback of `train`: its arguments, its return value and chaining."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from asgrad._base.annotations import get_signature
from asgrad.errors import ArgumentTypeError, as_number, short_repr

OnEvaluation = Callable[..., Any]
"""Callback that receives the arguments it names (see `adapt_callback`).

It may return True to stop the run, or a dict of metrics to record (see `extract_metrics`).
"""
_STOP = "stop"
_NAMES = ("step", "time", "loss", "gradient_norm", "accuracy", "test_loss", "model")
_N_POSITIONAL = 4


def _to_float(name: str, value: Any) -> float:
    """Convert a number, bool or one-element array to float, and None to NaN."""
    with suppress(AttributeError, ValueError, RuntimeError):
        value = value.item()
    if value is None or isinstance(value, bool):
        return math.nan if value is None else float(value)
    return as_number("train", f"the {name} that on_evaluation returns", value)


def extract_metrics(returned: object) -> dict[str, float]:
    """Return the metrics in a callback's return value: all dict entries except "stop".

    Raises
    ------
    ArgumentTypeError
        If a key is not a string or a value is not a number.
    """
    metrics = {}
    for name, value in returned.items() if isinstance(returned, Mapping) else ():
        if not isinstance(name, str):
            raise ArgumentTypeError(
                "train: metric names returned by on_evaluation must be strings, got "
                f"{short_repr(name)}."
            )
        if name != _STOP:
            metrics[name] = _to_float(name, value)
    return metrics


def requests_stop(returned: Any) -> bool:
    """Return True if the value that an `on_evaluation` callback `returned` asks to stop the run.

    That is a true Python, NumPy or PyTorch boolean scalar, or a dict whose "stop" is positive.
    """
    if isinstance(returned, Mapping):
        return _to_float(_STOP, returned.get(_STOP)) > 0
    kind = str(getattr(returned, "dtype", type(returned).__name__))
    return kind.rpartition(".")[2] == "bool" and np.ndim(returned) == 0 and bool(returned)


def adapt_callback(callback: OnEvaluation | None) -> OnEvaluation | None:
    """Wrap a user callback so that it accepts all fields of an `Evaluation`, then the model.

    If the callback's parameters are named as in `_NAMES`, they are passed by keyword, and the model
    has shape (dim,). Otherwise step, time, loss and gradient norm are passed by position, and the
    remaining ones by keyword. The wrapper returns the callback's return value.

    Raises
    ------
    ArgumentTypeError
        If the callback's signature fits neither convention.
    """
    if callback is None:
        return None
    try:
        signature = get_signature(callback)
    except TypeError, ValueError:  # a built-in or extension function without a signature
        return lambda *values: callback(*values[:_N_POSITIONAL])
    parameters = signature.parameters.values()
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    by_name = all(
        parameter.kind is parameter.VAR_KEYWORD
        or (
            parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY)
            and (parameter.name in _NAMES or parameter.default is not parameter.empty)
        )
        for parameter in parameters
    )
    n_positional = 0 if by_name else _N_POSITIONAL
    wanted = [
        name
        for name in _NAMES[n_positional:]
        if name in signature.parameters or (by_name and takes_any)
    ]
    try:
        signature.bind(*_NAMES[:n_positional], **dict.fromkeys(wanted))
    except TypeError:
        raise ArgumentTypeError(
            f"train: the parameters of on_evaluation must be among {', '.join(_NAMES)}, got "
            f"{signature}."
        ) from None

    def adapted(*values: Any) -> Any:
        named = dict(zip(_NAMES, values, strict=True))
        return callback(*values[:n_positional], **{name: named[name] for name in wanted})

    return adapted


def chain_callbacks(
    observer: Callable[..., None],
    callback: OnEvaluation | None,
    on_return: Callable[[int, object], None] = lambda step, returned: None,
) -> OnEvaluation:
    """Combine an observer with a user's `on_evaluation` callback.

    Parameters
    ----------
    observer : callable
        Called first, with the six fields of an `Evaluation`.
    callback : callable, optional
        Called next, as `adapt_callback` describes.
    on_return : callable, optional
        Called last, with the step and the return value of `callback`.

    Returns
    -------
    callable
        An `on_evaluation` callback that returns the return value of `callback`.
    """
    adapted = adapt_callback(callback)

    def chained(
        step: int, now: float, loss: float, norm: float, accuracy: float = math.nan,
        test_loss: float = math.nan, model: np.ndarray | None = None,
    ) -> Any:  # fmt: skip
        values = step, now, loss, norm, accuracy, test_loss
        observer(*values)
        returned = adapted(*values, model) if adapted else None
        on_return(step, returned)
        return returned

    return chained
