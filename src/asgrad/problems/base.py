"""What a problem is: f = (1/n) Σ f_i over the workers, and stochastic gradients of every f_i."""

from __future__ import annotations

import inspect
import math
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numba import from_dtype, types

from asgrad.errors import (
    AsgradError,
    GradientError,
    ArgumentTypeError,
    as_number,
    check_integer,
    check_type,
    short_repr,
)
from asgrad.kernels import KernelPointer, is_builtin
from asgrad.kernels.random import generator, job_stream
from asgrad.kernels.vectors import squared_norm

__all__ = [
    "CompiledProblem",
    "Kernels",
    "N_TOLD",
    "Needed",
    "Packed",
    "Problem",
    "WHOLE",
    "check_problem",
    "gradient_type",
    "is_astray",
    "sparse_type",
]


_ASTRAY = 1e5  # the products of some layers' numbers overflow in float32 before they do themselves

WHOLE = -1
"""In a draw's place: asks a gradient kernel for ∇f_i itself, over all data and without noise."""


Needed = Callable[[int, int], tuple[int, int]]
"""needed(worker, draw) says which coordinates of a gradient are used: from where to where."""


def gradient_type(f: Any) -> Any:
    """Return the signature of a gradient kernel for float type `f` (numba float32 or float64).

    gradient(values, indices, layout, x, worker, draw, key, out, scratch, picks) writes into `out`,
    of shape (dim, n_lanes), the stochastic gradient of f_worker at each column of `x`. The sampled
    rows and the noise follow from (key, worker, draw) alone and are the same in every lane; the
    draw `WHOLE` has neither.
    """
    block = types.Array(f, 2, "C")
    data = (types.Array(f, 1, "C"), types.int32[::1], types.int64[::1])
    job = (types.int64, types.int64, types.int64)
    return types.void(*data, block, *job, block, types.Array(f, 1, "C"), types.int64[::1])


def evaluation_type(f: Any) -> Any:
    """Return the signature of an evaluation kernel for float type `f`; see `Kernels`."""
    numbers, block = types.Array(f, 1, "C"), types.Array(f, 2, "C")
    data = (numbers, types.int32[::1], types.int64[::1])
    return types.void(*data, block, types.float64[:, ::1], block, numbers, types.int64[::1])


N_TOLD = 20
"""Where in `touched` the picks begin, see `sparse_type`."""


def sparse_type(f: Any) -> Any:
    """Return the signature of a kernel that gives a stochastic gradient only where it is not zero.

    sparse(values, indices, layout, x, worker, draw, key, touched, out, scratch) writes into `out`
    the numbers, with the bits of `gradient` for one lane, and into `touched` where they
    stand: coordinate indices[touched[0] + i] · K + k has out[i · K + k], for i < touched[1] and
    k < K = touched[2]. It reads x there only. What stands in `touched` behind that, up to
    N_TOLD, is 0 before the first call, and the kernel's own: what it has worked out for the
    draws to come of this worker and key. From N_TOLD on it holds the picks of `gradient`. Columns
    that are no run of `indices` the kernel lists there: then touched[0] is minus where they begin.
    """
    numbers, integers = types.Array(f, 1, "C"), types.int64[::1]
    data = (numbers, types.int32[::1], integers)
    job = (types.int64, types.int64, types.int64)
    return types.void(*data, types.Array(f, 2, "C"), *job, integers, numbers, numbers)


class Kernels(NamedTuple):
    """What a problem computes, many lanes at a time."""

    gradient: Callable
    """As `gradient_type` says."""
    evaluation: Callable
    """evaluate(values, indices, layout, x, metrics, out, scratch, picks) writes f, ‖∇f‖², the share
    of correct predictions (NaN where there are no labels) and the loss on test rows (NaN where
    there are none) for each column of `x` into the rows of `metrics`, float64 of shape
    (4, n_columns), and ∇f into `out`. All else is as for `gradient`."""
    sparse: Callable | None = None
    """As `sparse_type` says, if stochastic gradients are zero nearly everywhere."""


class Packed(NamedTuple):
    """A compiled problem's data in three flat arrays, so that one walk serves all problems."""

    values: np.ndarray
    """float: parameters, features, targets."""
    indices: np.ndarray
    """int32: columns of sparse features."""
    layout: np.ndarray
    """int64: sizes and offsets."""


class Problem(ABC):
    """f = (1/n) Σ f_i. Subclass it to write a problem of your own in plain Python.

    Attributes
    ----------
    n_workers, dim : int
    x0 : numpy.ndarray
        float64 of shape (dim,), where a run starts unless told otherwise.
    notes : tuple of str
        What was chosen for the user, and why; a line each, which the command line prints.
    shapes : tuple of tuples of int
        Of the tensors that a model is made of, one after the other; none, where it is one vector.
        Some encoders go by them.
    dtype : "float64" or "float32"
        In which a run computes unless told otherwise.
    evaluates_gradient : bool
        Whether an evaluation computes ∇f. If not, ‖∇f‖ is NaN there, and a run has diverged by its
        loss.
    is_evaluated : bool
        Whether there is anything to evaluate. If not, runs and replays evaluate nothing.
    """

    name: ClassVar[str] = ""
    dtype: str = "float64"
    evaluates_gradient: bool = True
    is_evaluated: bool = True
    lanes_at_once: ClassVar[int] = 1
    """How many lanes of a replay take hardly longer than one."""

    n_workers: int
    dim: int
    notes: tuple[str, ...] = ()
    shapes: tuple[tuple[int, ...], ...] = ()

    def __repr__(self) -> str:
        """What it is, in one line; also while it is being built."""
        size, n_workers = getattr(self, "dim", "?"), getattr(self, "n_workers", "?")
        said = getattr(self, "label", f"{size} parameters, {n_workers} workers")
        return f"<{type(self).__name__}: {said}>"

    @abstractmethod
    def gradient(
        self, x: np.ndarray, worker: int, draw: int = 0, rng: np.random.Generator | None = None
    ) -> np.ndarray:
        """Return a stochastic gradient of f_worker at x, of shape (dim,).

        All randomness is to come from `rng`, which follows from the run's seed, the worker and the
        draw; so a job's gradient is the same in every run. `train` calls it from the threads of
        several workers at once.
        """

    @abstractmethod
    def loss(self, x: np.ndarray) -> float:
        """Return f(x)."""

    def full_gradient(self, x: np.ndarray) -> np.ndarray:
        """Return ∇f(x), of shape (dim,); by default the mean of the workers' `local_gradient`s."""
        if type(self).local_gradient is Problem.local_gradient:
            owner = type(self).__name__
            raise AsgradError(
                f"{owner}: full_gradient(x) must return ∇f(x), or local_gradient(x, worker) "
                f"∇f_worker(x), for what is asked here; {owner} defines neither. Runs do without, "
                "judged by their loss, where a class says evaluates_gradient = False."
            )
        return np.mean([self.local_gradient(x.copy(), i) for i in range(self.n_workers)], axis=0)

    def local_gradient(self, x: np.ndarray, worker: int) -> np.ndarray:
        """Return ∇f_worker(x), over all data of the worker and without noise, of shape (dim,).

        Runs do without it; what theory says of different data is measured with it.
        """
        owner = type(self).__name__
        raise AsgradError(
            f"{owner}: local_gradient(x, worker) must return ∇f_worker(x) for what is asked here; "
            f"{owner} does not define it."
        )

    def accuracy(self, x: np.ndarray) -> float:
        """Return the share of correct predictions at x; NaN where there are no labels."""
        return float("nan")

    def test_loss(self, x: np.ndarray) -> float:
        """Return the loss at x on rows that are none of f's; NaN where there are none."""
        return float("nan")

    @cached_property
    def x0(self) -> np.ndarray:
        """Where a run starts unless told otherwise."""
        return np.zeros(self.dim)

    @cached_property
    def smoothness(self) -> float:
        """L, a smoothness constant of every f_i; NaN where it is not known."""
        return float("nan")

    def parts(self) -> dict[str, Any]:
        """Return, by name, what the numbers follow from beside size and start.

        `asgrad.problems.fingerprint` compares what is a number, a text, an array or several arrays,
        when a run goes on. By default: all attributes that are numbers or arrays. Texts may be
        names of files, which change without the data.
        """
        found = vars(self) if hasattr(self, "__dict__") else {}
        return {
            name: part
            for name, part in found.items()
            if not isinstance(part, str)
            and not isinstance(getattr(type(self), name, None), cached_property)
        }

    serves_all = False
    """Of what `part_of` returns: that of every worker is the same, and need be sent only once."""

    def part_of(self, worker: int) -> Problem:
        """Return what a worker in another process needs of the problem, by default all of it.

        Its gradients for that worker must be the same, bit for bit; nothing is evaluated there.
        """
        return self

    def for_threads(self, places: Sequence[np.ndarray], needed: Needed | None) -> Problem:
        """Return the problem for threads whose models all stand in these arrays, of shape (dim,).

        One that copies models may compute at them there instead, and leave at 0 what is not
        `needed`; by default the problem itself.
        """
        return self

    @property
    def is_split(self) -> bool:
        """Whether it is known that workers have different rows."""
        return False

    def known_constants(self) -> dict[str, Any]:
        """Return, by name, what is known exactly of the constants that theorems ask for.

        The names are those of `asgrad.theorems.Constants`, and `minimiser`, of shape (dim,). What
        is left out is estimated by `ag.theory.estimate_constants`; L is `smoothness`.
        """
        return {}

    @property
    def smoothness_source(self) -> str:
        """How L is got, in a few words."""
        return "the problem's own" if np.isfinite(self.smoothness) else "not known"

    @property
    def measure(self) -> str:
        """The measure by which a stepsize is chosen unless told otherwise.

        The gradient norm, which theory bounds, where it is evaluated. A network of which a part is
        dead has a small one as well, so that its natural measure is the loss.
        """
        return "gradient_norm" if self.evaluates_gradient else "loss"

    @property
    def gains_by_threads(self) -> bool:
        """Whether a replay of many lanes is faster on several threads than in one."""
        return True

    @property
    def gains_by_lanes(self) -> bool:
        """Whether lanes share much of a gradient's work, such as reading its rows; else those of a
        large model are replayed one by one, for which caches have room."""
        return True

    @property
    def evaluation_cost(self) -> float:
        """How many stochastic gradients take about as long as an evaluation, where comparisons are
        to make fewer for that; by default 0."""
        return 0.0

    def undisturbed(self) -> AbstractContextManager[Any] | None:
        """Return what has workers wait while `on_evaluation` is called, if gradients use something
        that it may use too, such as a global generator; by default None."""
        return None

    def lanes_beside(self, n_lanes: int) -> int:
        """Return how many lanes are computed beside `n_lanes`, since all are done faster so."""
        missing = -n_lanes % self.lanes_at_once
        return missing if 2 * missing < self.lanes_at_once else 0

    def pack(self, dtype: Any) -> Packed:
        """Return the data that the kernels read, with floats of `dtype`."""
        return Packed(np.zeros(1, dtype), np.zeros(1, np.int32), np.zeros(1, np.int64))

    def packed(self, dtype: Any) -> Packed:
        """Return what `pack` does, for those who only read it."""
        return self.pack(dtype)

    def workspace(self, n_columns: int) -> tuple[int, int]:
        """Return how many floats and how many integers the kernels need beside their arguments."""
        return 1, 1

    def kernels(self) -> Kernels:
        """Return what computes gradients and evaluations."""
        return Kernels(self._gradient_of_lanes, self._evaluate_columns)

    def _gradient_of_lanes(
        self, values: Any, indices: Any, layout: Any, x: Any, worker: Any, draw: Any, key: Any,
        out: Any, scratch: Any, picks: Any,
    ) -> None:  # fmt: skip
        """Compute the gradient lane by lane, each with the same random numbers."""
        stream = job_stream(key, worker, draw)
        rng = generator(stream)
        begun = rng.bit_generator.state
        for lane in range(x.shape[1]):
            rng = _begun_again(rng, begun, stream) if lane else rng
            model = np.array(x[:, lane])  # a copy: the stored model must not change
            try:
                if draw == WHOLE:
                    found = self.local_gradient(model, int(worker))
                else:
                    found = self.gradient(model, int(worker), int(draw), rng)
            except AsgradError:
                raise
            except (Exception, SystemExit) as error:
                if not is_astray(x[:, lane]):
                    owner = type(self).__name__
                    raise GradientError.of(owner, int(worker), int(draw), error) from error
                found = np.full(self.dim, np.nan)
            out[:, lane] = self._checked("gradient", found)

    def _evaluate_columns(
        self, values: Any, indices: Any, layout: Any, x: Any, metrics: Any, out: Any, scratch: Any,
        picks: Any,
    ) -> None:  # fmt: skip
        """Evaluate column by column."""
        for column in range(x.shape[1]):
            try:
                self._evaluate_column(x[:, column], metrics[:, column], out[:, column])
            except Exception:
                if not is_astray(x[:, column]):
                    raise
                metrics[:, column] = np.nan

    def _evaluate_column(self, model: Any, metrics: Any, out: Any) -> None:
        """Evaluate one model, of which every function gets a copy: some change it, or keep it."""
        metrics[1] = np.nan
        if self.evaluates_gradient:
            out[:] = self._checked("full_gradient", self.full_gradient(model.copy()))
            metrics[1] = squared_norm(out)
        for row, name in ((0, "loss"), (2, "accuracy"), (3, "test_loss")):
            found = getattr(self, name)(model.copy())
            metrics[row] = as_number(type(self).__name__, f"what {name} returns", found)

    def _checked(self, name: str, found: Any) -> np.ndarray:
        """Return what a gradient function returned, if it is a real vector of the right shape."""
        try:
            vector = np.asarray(found)
        except ValueError:  # rows of different lengths
            vector = np.asarray(None)
        if vector.shape != (self.dim,) or vector.dtype.kind not in "fiu":
            is_array = isinstance(found, np.ndarray)
            got = f"{vector.dtype} of shape {vector.shape}" if is_array else short_repr(found)
            raise AsgradError(
                f"{type(self).__name__}: {name} must return real numbers of shape ({self.dim},), "
                f"got {got}."
            )
        return vector


def is_astray(x: np.ndarray) -> bool:
    """Say whether a model has diverged so far that code which computes with it may well fail.

    Some functions refuse NaN, or numbers that have overflowed. That is no mistake of the problem's,
    and is to end no other lanes.
    """
    return not np.abs(x).max() <= _ASTRAY


def _begun_again(rng: np.random.Generator, begun: Any, stream: int) -> np.random.Generator:
    """Return a generator as it was made: a new one takes twenty times as long as going back.

    How many generators were spawned of it is no part of what one can go back to.
    """
    seeds: Any = rng.bit_generator.seed_seq
    if seeds.n_children_spawned:
        return generator(stream)
    rng.bit_generator.state = begun
    return rng


def check_problem(owner: str, problem: Any) -> None:
    """Refuse what is no problem, or is an unfinished one, before anything is computed with it."""
    check_type(owner, "problem", problem, Problem, "ag.problems.Softmax('digits')")
    name = type(problem).__name__
    for size in ("n_workers", "dim"):
        check_integer(name, size, getattr(problem, size, None), minimum=1)
    try:
        held = sum(math.prod(shape) for shape in problem.shapes)
    except TypeError:
        raise ArgumentTypeError(
            f"{name}: shapes must hold one tuple for each tensor of a model, such as "
            f"((30, 40), (40,)), got {short_repr(problem.shapes)}."
        ) from None
    if problem.shapes and held != problem.dim:
        raise AsgradError(
            f"{name}: shapes must hold the model's {problem.dim} numbers, got tensors of {held}."
        )
    if isinstance(problem, CompiledProblem) and not is_builtin(type(problem)):
        kinds = gradient_type, evaluation_type, sparse_type
        kernels = problem.kernels() if type(problem).kernels is not Problem.kernels else None
        if not (isinstance(kernels, Kernels) and all(map(callable, kernels[:2]))):
            raise ArgumentTypeError(
                f"{name}: kernels() must return Kernels(gradient, evaluation), got "
                f"{short_repr(kernels)}."
            )
        for kernel, kind in zip(kernels, kinds, strict=True):
            if inspect.isfunction(kernel):
                raise ArgumentTypeError(
                    f"{name}: kernels must return compiled functions, got the plain "
                    f"{kernel.__name__}; write @inlined above it, from asgrad.kernels."
                )
            if kernel is not None and not is_builtin(kernel):
                KernelPointer(kernel, kind(from_dtype(np.dtype(problem.dtype))))  # or it is refused
    try:
        signature = inspect.signature(problem.gradient, follow_wrapped=False)
    except ValueError:
        return  # written in another language; it will be seen
    try:
        signature.bind(None, 0, 0, None)
    except TypeError as error:
        raise ArgumentTypeError(
            f"{name}: gradient is called as gradient(x, worker, draw, rng): {error}."
        ) from None


_PACKING = threading.RLock()
_PACKED: weakref.WeakKeyDictionary[Problem, dict[str, tuple[weakref.ref, ...]]]
_PACKED = weakref.WeakKeyDictionary()
"""Where the packed data of problems are, as long as somebody holds them. Not kept by the problems:
these may be copied and changed, or sent elsewhere."""


class CompiledProblem(Problem):
    """A problem whose gradients run compiled, many lanes at a time.

    A subclass gives `pack`, `workspace` and `kernels`; the methods for one model follow from them.
    """

    _x0: np.ndarray | None = None
    """Where a run starts; None: at zero."""

    @property
    def x0(self) -> np.ndarray:
        """Where a run starts unless told otherwise."""
        return np.zeros(self.dim) if self._x0 is None else self._x0.copy()

    def parts(self) -> dict[str, Any]:
        """Return nothing: what the kernels read is compared itself. A subclass names settings."""
        return {}

    def packed(self, dtype: Any) -> Packed:
        """Return what `pack` does, for those who only read it: one copy for all threads.

        It is forgotten when nobody holds it any more, so that a run sees what has been changed
        since the last one.
        """
        if type(self).__hash__ is None:  # a subclass that compares by value
            return self._checked_pack(dtype)
        with _PACKING:
            places = _PACKED.setdefault(self, {})
            found: list[Any] = [place() for place in places.get(np.dtype(dtype).name, ())]
            if found and all(array is not None for array in found):
                return Packed(*found)
            packed = self._checked_pack(dtype)
            places[np.dtype(dtype).name] = tuple(weakref.ref(array) for array in packed)
            return packed

    def _checked_pack(self, dtype: Any) -> Packed:
        """Return what `pack` does, if the kernels can read it."""
        owner, found = type(self).__name__, self.pack(dtype)
        if not (isinstance(found, tuple) and len(found) == len(Packed._fields)):
            raise ArgumentTypeError(f"{owner}: pack(dtype) must return a Packed, got {short_repr(found)}.")
        arrays = [np.asarray(each) for each in found]
        for name, array, kind in zip(
            Packed._fields, arrays, map(np.dtype, (dtype, np.int32, np.int64)), strict=True
        ):
            if array.ndim != 1 or array.dtype != kind:
                raise ArgumentTypeError(
                    f"{owner}: of what pack({np.dtype(dtype)}) returns, {name} must be {kind} in a "
                    f"row, got {array.dtype} of shape {array.shape}."
                )
        return Packed(*arrays)

    def gradient(
        self, x: np.ndarray, worker: int, draw: int = 0, rng: Any = None, *, key: int = 0
    ) -> np.ndarray:
        """Return the stochastic gradient of f_worker at x for stream `key`, of shape (dim,)."""
        check_integer(type(self).__name__, "draw", draw, minimum=0)
        return self._gradient_at(self.pack(np.float64), x, worker, draw, key)

    def local_gradient(self, x: np.ndarray, worker: int) -> np.ndarray:
        """Return ∇f_worker(x), over all data of the worker and without noise, of shape (dim,)."""
        # `packed`: whoever asks for many of them holds the data meanwhile.
        return self._gradient_at(self.packed(np.float64), x, worker, WHOLE, 0)

    def loss(self, x: np.ndarray) -> float:
        """Return f(x)."""
        return float(self._evaluate(x)[0][0, 0])

    def full_gradient(self, x: np.ndarray) -> np.ndarray:
        """Return ∇f(x), of shape (dim,)."""
        return self._evaluate(x)[1][:, 0]

    def accuracy(self, x: np.ndarray) -> float:
        """Return the share of correct predictions at x; NaN where there are no labels."""
        return float(self._evaluate(x)[0][2, 0])

    def test_loss(self, x: np.ndarray) -> float:
        """Return the loss at x on the test rows; NaN where there are none."""
        return float(self._evaluate(x)[0][3, 0])

    def buffers(self, n_columns: int, dtype: Any) -> tuple[np.ndarray, np.ndarray]:
        """Return scratch floats and the identity 0, 1, ... that kernels pick rows with."""
        n_floats, n_picks = self.workspace(n_columns)
        return np.empty(n_floats, dtype), np.arange(n_picks)

    def _gradient_at(
        self, packed: Packed, x: np.ndarray, worker: int, draw: int, key: int
    ) -> np.ndarray:
        """Return what the gradient's kernel gives at one model."""
        owner = type(self).__name__
        check_integer(owner, "worker", worker, minimum=0, maximum=self.n_workers - 1)
        out = np.empty((self.dim, 1))
        scratch, picks = self.buffers(1, np.float64)
        block = self._column(x)
        self.kernels().gradient(*packed, block, worker, draw, key, out, scratch, picks)
        return out[:, 0]

    def _evaluate(self, x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return metrics and gradient at one model."""
        metrics, out = np.full((4, 1), np.nan), np.empty((self.dim, 1))
        scratch, picks = self.buffers(1, np.float64)
        block = self._column(x)
        self.kernels().evaluation(*self.pack(np.float64), block, metrics, out, scratch, picks)
        return metrics, out

    def _column(self, x: np.ndarray) -> np.ndarray:
        """Return a model as a block of one lane."""
        try:
            model = np.ascontiguousarray(x, np.float64)
        except (TypeError, ValueError) as error:
            raise ArgumentTypeError(
                f"{type(self).__name__}: a model must be an array of numbers, got {short_repr(x)}."
            ) from error
        if model.shape != (self.dim,):
            raise AsgradError(
                f"{type(self).__name__}: a model must have shape ({self.dim},), got {model.shape}."
            )
        return model.reshape(self.dim, 1)
