"""An objective that is given as plain functions: the result of ``ag.Problem(gradient=...)``."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from asgrad._base.annotations import get_signature
from asgrad._base.notes import with_advice
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_callable,
    check_integer,
    check_parameters,
    check_positive,
    short_repr,
    unknown_name_error,
    warn,
)
from asgrad.problems.base import Problem

_JOB = ("worker", "draw", "rng")
_EXACT = ("full_gradient", "local_gradient")
_OPTIONS = ("gradient", "loss", "n_workers", "x0", "dim", *_EXACT, "smoothness")
_METRICS = ("accuracy", "test_loss")
_USAGE = "ag.Problem(gradient=..., loss=..., x0=..., n_workers=...)"
_WORKER_NAME = re.compile(
    r"_?([cijkmw]|[cw]?id|idx|index)|(?!n_|num_).*"
    r"(worker|client|rank|node|shard|agent|user|site|silo|party|peer|machine|owner|partition).*",
    re.IGNORECASE,
)


class FunctionProblem(Problem):
    """A problem whose methods are the user's functions. `Problem` describes the arguments."""

    def __init__(self, *positional: object, **options: Any):
        if positional:
            raise ArgumentTypeError(f"Problem: arguments must be passed by name, as in {_USAGE}.")
        for name in options.keys() - {*_OPTIONS, *_METRICS}:
            raise unknown_name_error("argument of Problem", name, (*_OPTIONS, *_METRICS))
        options = {name: value for name, value in options.items() if value is not None}
        if missing := [name for name in _OPTIONS[:3] if name not in options]:
            raise ArgumentTypeError(f"Problem: {missing[0]} is required, as in {_USAGE}.")
        self._functions: dict[str, Callable[..., Any]] = {}
        for name in ("gradient", "loss", *_EXACT, *_METRICS):
            if name in options:
                check_callable("Problem", name, options[name])
                self._functions[name] = options[name]
        if self._has_local_gradient():
            check_parameters("Problem", "local_gradient", options["local_gradient"], "x", "worker")
        for name in self._functions.keys() - {"gradient", "local_gradient"}:
            if not _accepts(options[name], "x"):
                raise ArgumentTypeError(
                    f"Problem: {name} must take one argument, the model x, got "
                    f"{get_signature(options[name])}."
                )
        self._job_names = _select_job_names(options["gradient"])
        self.n_workers = check_integer("Problem", "n_workers", options["n_workers"], minimum=1)
        self.x0 = _make_x0(options.get("x0"), options.get("dim"))
        self.dim = self.x0.size
        self.evaluates_gradient = any(name in options for name in _EXACT)
        if "smoothness" in options:
            self.smoothness = check_positive("Problem", "smoothness", options["smoothness"])
        if doubt := _describe_doubt(options["gradient"], self._job_names, self.n_workers):
            self._caveats = (doubt,)
            warn(doubt, stacklevel=2)

    def gradient(
        self, x: np.ndarray, worker: int, draw: int = 0, rng: np.random.Generator | None = None
    ) -> np.ndarray:
        """Return the result of the user's `gradient`; see `Problem.gradient`."""
        function: Callable[..., np.ndarray] = self._functions["gradient"]
        names, rng = self._job_names, rng or np.random.default_rng(draw)
        # The usual cases avoid the dictionary, whose cost shows beside a small gradient.
        if names == ("rng",):
            return function(x, rng=rng)
        if names == ("worker", "rng"):
            return function(x, worker=worker, rng=rng)
        if names is None:
            return function(x, worker, draw, rng)
        job = {"worker": worker, "draw": draw, "rng": rng}
        for name in _JOB:
            if name not in names:
                del job[name]
        return function(x, **job)

    def loss(self, x: np.ndarray) -> float:
        """Return the result of the user's `loss` at the model `x`."""
        result: float = self._functions["loss"](x)
        return result

    def full_gradient(self, x: np.ndarray) -> np.ndarray:
        """Return the result of the user's `full_gradient` at the model `x`."""
        if not self.evaluates_gradient:
            raise AsgradError("Problem: this operation needs ∇f, so pass full_gradient=....")
        result: np.ndarray = self._functions.get("full_gradient", super().full_gradient)(x)
        return result

    def local_gradient(self, x: np.ndarray, worker: int) -> np.ndarray:
        """Return the result of the user's `local_gradient` for `worker` at the model `x`."""
        result = self._functions.get("local_gradient", super().local_gradient)(x, worker)
        return self._check_gradient("local_gradient", result)

    def _has_local_gradient(self) -> bool:
        return "local_gradient" in self._functions

    def accuracy(self, x: np.ndarray) -> float:
        """Return the result of the user's `accuracy` at the model `x`, or NaN if there is none."""
        return self._functions.get("accuracy", super().accuracy)(x)

    def test_loss(self, x: np.ndarray) -> float:
        """Return the result of the user's `test_loss` at the model `x`, or NaN if there is none."""
        return self._functions.get("test_loss", super().test_loss)(x)


def _select_job_names(gradient: Callable[..., Any]) -> tuple[str, ...] | None:
    """Return those of worker, draw and rng that `gradient` names; None if it needs all in order."""
    try:
        parameters = get_signature(gradient).parameters
    except ValueError:  # implemented in C
        return ()
    takes_all = any(item.kind is item.VAR_KEYWORD for item in parameters.values())
    names = tuple(name for name in _JOB if takes_all or name in parameters)
    if _accepts(gradient, "x", **dict.fromkeys(names)):
        return names
    is_in_order = all(
        list(parameters).index(n) == 1 + _JOB.index(n) for n in parameters if n in _JOB
    )
    if is_in_order and _accepts(gradient, "x", *_JOB) and not _accepts(gradient, "x", *_JOB[:2]):
        return None
    raise ArgumentTypeError(
        "Problem: gradient must take the model x, and then any of the parameters worker, draw and "
        f"rng under these names, got {get_signature(gradient)}."
    )


def _describe_doubt(
    gradient: Callable[..., Any], job_names: tuple[str, ...] | None, n_workers: int
) -> str:
    """Return a warning if `gradient` may not get the arguments that it expects, or else ""."""
    try:
        parameters = list(get_signature(gradient).parameters.values())[1:]
    except ValueError:  # implemented in C
        return ""
    names = [item.name for item in parameters]
    if job_names is None and not _WORKER_NAME.fullmatch(names[0]):
        return with_advice(
            f"Problem: gradient receives worker, draw and rng as {', '.join(names[:3])}",
            "use these three names, or bind other arguments with functools.partial",
            "; ",
        )
    if job_names is None or "worker" in names or n_workers == 1:
        return ""
    for item in parameters:
        is_index = type(item.default) is int
        has_name = _WORKER_NAME.fullmatch(item.name) and (is_index or item.default is None)
        if item.name not in _JOB and (has_name or (is_index and item.default == 0)):
            return with_advice(
                f"Problem: all {n_workers} workers call gradient with {item.name}={item.default}",
                "if it stands for the worker, name it worker, and otherwise add a parameter worker",
                "; ",
            )
    return ""


def _accepts(function: Callable[..., Any], *arguments: object, **keywords: object) -> bool:
    """Return True unless the signature of `function` rejects these arguments."""
    try:
        get_signature(function).bind(*arguments, **keywords)
    except TypeError:
        return False
    except ValueError:  # implemented in C
        pass
    return True


def _make_x0(x0: ArrayLike | None, dim: int | None) -> np.ndarray:
    """Return a validated copy of `x0`, or `dim` zeros."""
    if x0 is None and dim is None:
        raise ArgumentTypeError(f"Problem: x0 or dim is required, as in {_USAGE}.")
    if x0 is None:
        return np.zeros(check_integer("Problem", "dim", dim, minimum=1))
    try:
        model = np.array(x0, np.float64)
    except TypeError, ValueError:
        model = np.zeros(0)
    if model.ndim != 1 or model.size == 0 or not np.isfinite(model).all():
        raise AsgradError(
            f"Problem: x0 must be a 1-D array of finite numbers, got {short_repr(x0)}."
        )
    if dim is not None and dim != model.size:
        raise AsgradError(f"Problem: dim must be the size of x0, {model.size}, got {dim}; omit it.")
    return model


Problem._from_functions = FunctionProblem  # `base` cannot import its subclass
