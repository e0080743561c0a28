"""A problem without data: whoever computes has them, here is only what a model is made of."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from asgrad._utils.files import read_arrays, write_arrays
from asgrad.errors import (
    AsgradError,
    ArgumentTypeError,
    as_number,
    check_callable,
    check_choice,
    check_integer,
    short_repr,
)
from asgrad.problems.base import Problem
from asgrad.problems.deltas import Deltas
from asgrad.trace import Trace

DELTAS, START, LAST = "deltas", "start.safetensors", "arrays.safetensors"
_BESIDE = "-beside"
_MEASURES = ("loss", "accuracy", "test_loss")


class _Tensor(NamedTuple):
    """One array of a model."""

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype
    begin: int
    end: int
    """Its numbers are x[begin:end]."""


class Remote(Problem):
    """A model whose gradients are computed elsewhere, on data that never come here.

    f_i is what worker i has. A run needs workers that bring what they computed, as the nodes of
    `ag.Flower` do; `train` on threads has nothing to compute. It is replayed where what they
    delivered was kept.

    Parameters
    ----------
    arrays : mapping of str to array, or sequence of arrays
        The model at the start, such as a `state_dict` of NumPy arrays. Whole numbers, such as the
        counters of BatchNorm, are carried as floats, and rounded into their type's range where the
        model leaves.
    n_workers : int >= 1
    evaluate : callable, optional
        evaluate(step, arrays) with the arrays by name returns f, or a mapping with "loss",
        "accuracy" or "test_loss", or None; the step is −1 in a replay. By default nothing is ever
        evaluated.
    deltas : path, optional
        The folder with what the workers of a recorded run delivered; with them it can be replayed.
    beside : collection of str
        Names of arrays that are no part of x. Whole numbers stay what they are; others, such as
        running statistics, follow what workers return (`mix`).

    Attributes
    ----------
    tensors : tuple
        Name, shape, dtype and place of every array.
    beside : dict of str to numpy.ndarray
        Those that are no part of x, as they are now.

    Examples
    --------
    >>> import numpy as np
    >>> problem = Remote({"weight": np.ones((2, 3), "float32"), "seen": np.array(5)}, n_workers=4)
    >>> problem.dim, problem.arrays(problem.x0)["seen"]
    (7, array(5))
    """

    evaluates_gradient = False

    def __init__(
        self,
        arrays: Mapping[str, Any] | Sequence[Any],
        n_workers: int,
        evaluate: Callable[[int, dict[str, np.ndarray]], Any] | None = None,
        *,
        deltas: str | Path | None = None,
        beside: Collection[str] = (),
    ):
        self.n_workers = check_integer("Remote", "n_workers", n_workers, minimum=1)
        check_callable("Remote", "evaluate", evaluate)
        found = {name: _checked(name, array) for name, array in _named(arrays).items()}
        for name in beside:
            check_choice("array", name, list(found))
        tensors, self.dim = [], 0
        for name, array in found.items():
            size = 0 if name in beside else array.size
            tensors.append(_Tensor(name, array.shape, array.dtype, self.dim, self.dim + size))
            self.dim += size
        self.tensors, moving = tuple(tensors), {n: a for n, a in found.items() if n not in beside}
        self.beside = {name: found[name].copy() for name in beside}
        if self.dim == 0:
            raise AsgradError("Remote: arrays must hold at least one number, got none.")
        self.shapes = tuple(array.shape for array in moving.values())
        is_double = any(array.dtype == np.float64 for array in moving.values())
        self.dtype = "float64" if is_double or _largest_whole(moving) > 2**24 else "float32"
        self._x0 = self.flat(found, np.float64)
        self._evaluate = evaluate
        self.said_nan = False
        """Whether the last evaluation had a loss that is NaN, and not just none."""
        self._deltas = None if deltas is None else Deltas(deltas)

    @classmethod
    def of_run(
        cls,
        folder: str | Path,
        evaluate: Callable[[int, dict[str, np.ndarray]], Any] | None = None,
    ) -> Remote:
        """Return the problem of a run that `ag.Flower` left in a folder, to replay it.

        What is no part of x is as it was at the end.

        Raises
        ------
        AsgradError
            If there is none, or its deltas were not kept.
        """
        folder = Path(folder).expanduser()
        n_workers = Trace.load(folder / "trace").n_workers
        arrays, beside = read_start(folder)
        problem = cls(arrays, n_workers, evaluate, deltas=folder / DELTAS, beside=beside)
        if beside:
            last = read_arrays(folder / LAST)
            problem.beside = {name: last[name] for name in beside}
        return problem

    def write_start(self, folder: Path) -> None:
        """Write the model at the start, for `read_start`."""
        arrays = self.arrays(self._x0).items()
        named = {
            f"{place:06}{_BESIDE * (name in self.beside)}.{name}": array
            for place, (name, array) in enumerate(arrays)
        }
        write_arrays(folder / START, named)

    @property
    def x0(self) -> np.ndarray:
        """The model at the start."""
        return self._x0.copy()

    @property
    def is_evaluated(self) -> bool:  # type: ignore[override]
        """Whether there is anything to evaluate."""
        return self._evaluate is not None

    def parts(self) -> dict[str, Any]:
        """Return what a model is made of; what is computed elsewhere cannot be compared."""
        return {"arrays": ", ".join(f"{t.name}: {t.dtype}{list(t.shape)}" for t in self.tensors)}

    def arrays(self, x: np.ndarray) -> dict[str, np.ndarray]:
        """Return a model of shape (dim,) as its arrays by name, views of `x` where they can be."""
        found, beside = {}, self.beside
        for name, shape, dtype, begin, end in self.tensors:
            numbers = beside[name].copy() if name in beside else x[begin:end]
            if dtype.kind != "f" and name not in beside:
                numbers = np.clip(np.rint(numbers, dtype=np.float64), *_range_of(dtype))
            found[name] = numbers.astype(dtype, copy=False).reshape(shape)
        return found

    def flat(self, arrays: Mapping[str, Any], dtype: Any) -> np.ndarray:
        """Return a model's arrays as one new vector of shape (dim,).

        Raises
        ------
        AsgradError
            If they have other names or shapes than those of the start.
        """
        x = np.empty(self.dim, dtype)
        for tensor, numbers in self._pieces(arrays):
            x[tensor.begin : tensor.end] = numbers
        return x

    def moved(self, x: np.ndarray, arrays: Mapping[str, Any]) -> np.ndarray:
        """Return x, of shape (dim,), less the model of these arrays, as a new vector.

        Of x as it leaves, rounded to the types of its arrays: else a client that changes nothing
        would take back the small steps that have not come to a number of these types yet.

        Raises
        ------
        AsgradError
            As `flat`.
        """
        delta, sent = np.empty_like(x), self.arrays(x)
        for tensor, numbers in self._pieces(arrays):
            read = sent[tensor.name].reshape(-1).astype(x.dtype, copy=False)
            np.subtract(read, numbers, out=delta[tensor.begin : tensor.end], casting="same_kind")
        return delta

    def mix(self, arrays: Mapping[str, Any], share: float) -> None:
        """Move the real numbers beside x by a share in [0, 1] of the way to those of a model.

        Not to what is not finite in their type, nor to variances below 0.
        """
        mixed = dict(self.beside)
        for name, now in self.beside.items():
            if now.dtype.kind == "f":
                with np.errstate(all="ignore"):
                    new = np.asarray(now + share * (arrays[name] - now), now.dtype)
                if np.isfinite(new).all() and not is_negative_variance(name, arrays[name]):
                    mixed[name] = new
        self.beside = mixed

    def _pieces(self, arrays: Mapping[str, Any]) -> Iterator[tuple[_Tensor, np.ndarray]]:
        """Yield the numbers of each array of x, once all are known to be those of a model."""
        names = [tensor.name for tensor in self.tensors]
        if arrays.keys() != set(names):
            other = sorted(arrays.keys() ^ set(names))[0]
            why = "is missing" if other in names else "is none of them"
            raise AsgradError(f"the arrays must be the model's {len(names)}; {other!r} {why}.")
        for tensor in self.tensors:
            array = np.asarray(arrays[tensor.name])
            if array.shape != tensor.shape or array.dtype.kind not in "fiub":
                raise AsgradError(
                    f"{tensor.name!r} must hold real numbers of shape {tensor.shape}, got "
                    f"{array.dtype} of shape {array.shape}."
                )
            if tensor.name not in self.beside:
                yield tensor, array.reshape(-1)

    def gradient(
        self, x: np.ndarray, worker: int, draw: int = 0, rng: np.random.Generator | None = None
    ) -> np.ndarray:
        """Return what the worker delivered for that draw in the recorded run.

        Raises
        ------
        AsgradError
            If that was not kept, or was computed from another model than `x`.
        """
        if self._deltas is None:
            raise AsgradError(
                "Remote: its gradients are computed elsewhere, and none were kept. A run needs "
                "workers that bring them, such as those of ag.Flower; a trace of one serves as "
                "measured times: --times from-run:FOLDER."
            )
        return self._deltas.of(worker, draw, x)

    def loss(self, x: np.ndarray) -> float:
        """Return f(x) as `evaluate` says it; NaN where it does not."""
        return self.measured(x)[0]

    def accuracy(self, x: np.ndarray) -> float:
        """Return the share of correct predictions, likewise."""
        return self.measured(x)[2]

    def test_loss(self, x: np.ndarray) -> float:
        """Return the loss on other data, likewise."""
        return self.measured(x)[3]

    def full_gradient(self, x: np.ndarray) -> np.ndarray:
        """Refuse: nobody has all data."""
        raise AsgradError("Remote: ∇f is not known, since no place has all data.")

    def measured(self, x: np.ndarray, step: int = -1) -> tuple[float, float, float, float]:
        """Return f, ‖∇f‖, accuracy and test loss at x; NaN for what is not known."""
        found = self._evaluate(step, self.arrays(x.reshape(-1))) if self._evaluate else None
        if not isinstance(found, Mapping):
            found = {} if found is None else {"loss": found}
        for name in found:
            check_choice("measure", name, _MEASURES)
        loss, accuracy, test_loss = (
            as_number("Remote", f"the {name} that evaluate returns", found.get(name, math.nan))
            for name in _MEASURES
        )
        self.said_nan = "loss" in found and math.isnan(loss)
        return loss, math.nan, accuracy, test_loss

    def _evaluate_columns(
        self, values: Any, indices: Any, layout: Any, x: Any, metrics: Any, out: Any, scratch: Any,
        picks: Any,
    ) -> None:  # fmt: skip
        """Evaluate column by column, each once."""
        for column in range(x.shape[1]):
            metrics[:, column] = self.measured(x[:, column].copy())


def is_negative_variance(name: str, array: np.ndarray) -> bool:
    """Say whether an array is called like a running variance, and cannot be one."""
    return name.endswith(("running_var", "moving_variance")) and bool((array < 0).any())


def read_start(folder: Path) -> tuple[dict[str, np.ndarray], list[str]]:
    """Read the arrays with which a run began, in their order, and which are no part of x."""
    if not (folder / START).exists():
        raise AsgradError(f"{folder} holds no run of ag.Flower; nothing to resume or to replay.")
    arrays = read_arrays(folder / START)
    names = {stored: stored.partition(".") for stored in sorted(arrays)}
    beside = [name for place, _, name in names.values() if place.endswith(_BESIDE)]
    return {name: arrays[stored] for stored, (_, _, name) in names.items()}, beside


def _largest_whole(arrays: Mapping[str, np.ndarray]) -> int:
    """Return the size of the largest whole number; refuse one that no float holds exactly."""
    largest = 0
    for name, array in arrays.items():
        if array.dtype.kind in "iu" and array.size:
            largest = max(largest, int(array.max()), -int(array.min()))
            if largest > 2**53:
                raise AsgradError(
                    f"Remote: whole numbers are carried as floats, and must be at most 2^53 in "
                    f"size, got {largest} in {name!r}; leave it out of the model."
                )
    return largest


def _range_of(dtype: np.dtype) -> tuple[int, int]:
    """Return the least and the largest whole number of a type that floats hold exactly."""
    if dtype.kind == "b":
        return 0, 1
    return max(np.iinfo(dtype).min, -(2**53)), min(np.iinfo(dtype).max, 2**53)


def _named(arrays: Any) -> dict[str, Any]:
    """Return arrays by name; those of a list are named "0", "1", ..."""
    if isinstance(arrays, Mapping):
        return dict(arrays)
    if isinstance(arrays, Sequence) and not isinstance(arrays, str):
        return {str(place): array for place, array in enumerate(arrays)}
    raise ArgumentTypeError(
        "Remote: arrays must be arrays by name, or a list of them, for instance "
        f"{{'weight': np.zeros((10, 784))}}, got {short_repr(arrays)}."
    )


def _checked(name: str, array: Any) -> np.ndarray:
    """Return an array of finite real numbers."""
    found = np.asarray(array)
    if found.dtype.kind not in "fiub":
        raise ArgumentTypeError(f"Remote: {name!r} must hold real numbers, got {found.dtype}.")
    if not np.isfinite(found).all():
        raise AsgradError(f"Remote: {name!r} must hold finite numbers, got NaN or infinity.")
    return found
