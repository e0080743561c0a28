"""Linear models: logistic, softmax and least-squares regression."""

from __future__ import annotations

from copy import copy
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from scipy import sparse
from threadpoolctl import threadpool_limits

from asgrad._compat.members import has_deprecated_members
from asgrad._compat.parameters import accepts_deprecated_keywords
from asgrad._utils.system import check_memory
from asgrad.errors import (
    AsgradError,
    check_choice,
    check_integer,
    check_positive,
    pluralize,
    short_repr,
)
from asgrad.kernels.simd import SIMD_WIDTH
from asgrad.problems import linear
from asgrad.problems import sparse_gradients as touched
from asgrad.problems.base import CompiledProblem, Kernels, Packed
from asgrad.problems.curvature import largest_eigenvalue
from asgrad.problems.data import LARGEST, Dataset, check_order, load
from asgrad.problems.holdout import hold_out
from asgrad.problems.initialization import start
from asgrad.problems.sampling import (
    BATCH,
    HEAD,
    LOSS,
    N_FEATURES,
    N_OUTPUTS,
    N_SHARDS,
    N_STORED,
    REGULARIZER,
    TOGETHER,
)
from asgrad.problems.split import Shards, owners_of, warn_of_small_shards, workers_of
from asgrad.problems.split import split as split_rows

_REGULARIZERS = {"l2": linear.L2, "nonconvex": linear.NONCONVEX}
_CURVATURE = {"l2": 1.0, "nonconvex": 2.0}
_MOST_CLASSES = 1000


@has_deprecated_members
@accepts_deprecated_keywords
class LinearModel(CompiledProblem):
    """f_i(x) = mean over worker i's rows of ℓ(a·x, y) + a regulariser; concrete classes choose ℓ.

    Parameters
    ----------
    data : str, path, Dataset or (features, targets)
        See `asgrad.problems.load`; also two arrays, features and targets, one after the other.
    n_workers : int >= 1, optional
        By default 10, or as many as `split` names owners.
    split : str or array
        "contiguous", "shuffled", "label", "dirichlet" or "shared", or the owner of every row; see
        `asgrad.problems.split`.
    alpha : float > 0, optional
        For the Dirichlet split.
    equal : bool
        Whether rows are left out so that all workers have as many.
    test : float in (0, 1), str, path, Dataset or (features, targets), optional
        Rows on which accuracy and `test_loss` are measured: a share of the rows of `data`, drawn
        uniformly under `seed` before the others are dealt out, or other rows. By default there are
        none, and the accuracy is that of the training rows. f is the training rows' in any case.
    batch : int >= 1, optional
        Rows of a stochastic gradient, drawn without replacement; a worker with fewer rows uses all
        of them, of which a warning tells. By default every gradient is over all rows of its worker.
    reshuffle : bool or int >= 0
        Whether a worker goes through all its rows before it takes one again, in another order each
        time; by default each batch is drawn anew. A number above 1: so many neighbours stay
        together, which memory gives faster; a split that shuffles has drawn them at random.
    regularizer : str
        "l2": (λ/2) ‖x‖². "nonconvex": λ Σ x²/(1 + x²), as in AsGrad, arXiv 2310.20452.
    regularization : float in [0, 1e140], optional
        λ; by default 0.
    x0 : str, path or array, optional
        Where a run starts: "zeros" (the default), "ones", "normal" (x_0 ~ N(0, I) under `seed`), a
        .npy file, or numbers of shape (dim,).
    seed : int >= 0
        Fixes the split, the test rows and a random start.

    Raises
    ------
    AsgradError
        If the data, the labels or a parameter are refused.
    """

    lanes_at_once: ClassVar[int] = SIMD_WIDTH

    _loss: ClassVar[int]
    _loss_curvature: ClassVar[float]

    def __init__(
        self,
        data: Any,
        targets: Any = None,
        *,
        n_workers: int | None = None,
        split: Any = "shuffled",
        alpha: float | None = None,
        equal: bool = False,
        test: Any = None,
        batch: int | None = None,
        reshuffle: bool | int = False,
        regularizer: str = "l2",
        regularization: float | None = None,
        x0: Any = None,
        seed: int = 0,
    ):
        owner = type(self).__name__
        count = workers_of(split) if n_workers is None else n_workers
        self.n_workers = check_integer(owner, "n_workers", count, minimum=1)
        self.batch = 0
        if batch is not None:
            self.batch = check_integer(owner, "batch", batch, minimum=1, none="all rows")
        if isinstance(reshuffle, bool):
            reshuffle = int(reshuffle)
        self.reshuffle = check_integer(owner, "reshuffle", reshuffle, minimum=0)
        self.regularization = check_positive(
            owner, "regularization", 0 if regularization is None else regularization, zero=True
        )
        if not self.regularization <= LARGEST:
            raise AsgradError(
                f"{owner}: regularization must be at most {LARGEST:g}, got {self.regularization:g}."
            )
        self.regularizer = check_choice("regularizer", regularizer, _REGULARIZERS)
        if regularization is None and regularizer != "l2":
            raise AsgradError(
                f"{owner}: regularizer {regularizer!r} needs a strength, for instance regularization=0.1."
            )
        whole = load(data if targets is None else _pair(owner, data, targets))
        classes = self._classes(whole)
        dataset, held, kept, notes = hold_out(owner, whole, test, seed)
        if not isinstance(split, str):
            check_order(owner, "split", data[0] if isinstance(data, tuple) else data, split)
            split = owners_of(split, whole.targets.size)[kept]
        self.n_outputs = len(classes) if self._loss == linear.SOFTMAX else 1
        self.dim = self._size(whole.features.shape[1])
        # The least that any use takes: x0, a model and a gradient.
        check_memory(owner, f"vectors of dimension {self.dim}", 3 * 8 * self.dim)
        coded = self._coded(classes, dataset, "training")
        self.split_name = split if isinstance(split, str) else "by owner"
        rows = Dataset(dataset.features, coded)
        self.shards = split_rows(rows, self.n_workers, split, alpha=alpha, equal=equal, seed=seed)
        self.features: sparse.csr_matrix = dataset.features[self.shards.order]
        self.targets = coded[self.shards.order]
        self._largest_shard = int(self.shards.sizes.max())
        self.test_features, self.test_targets = self.features[:0], self.targets[:0]
        if held is not None:
            self.test_features = held.features
            self.test_targets = self._coded(classes, held, "test")
        self.data_name = whole.name
        self._x0 = start(owner, x0, self.dim, seed)
        left = self.shards.said_of_rows_left(coded.size)
        self.notes = (*self._said_of(classes, whole), *notes, *left)
        warn_of_small_shards(owner, self.shards.sizes, self.batch)

    def _size(self, n_features: int) -> int:
        """Return how many numbers a model has."""
        return n_features * self.n_outputs

    def _classes(self, data: Dataset) -> np.ndarray:
        """Return the labels, sorted; none where targets are values."""
        return np.zeros(0)

    def _coded(self, classes: np.ndarray, data: Dataset, which: str) -> np.ndarray:
        """Return targets as the kernel wants them; `which` rows they are, for error messages."""
        if not classes.size:
            return data.targets
        owner = type(self).__name__
        unknown = ~np.isin(data.targets, classes)
        if unknown.any():
            row = int(np.argmax(unknown))
            raise AsgradError(
                f"{owner}: labels of {which} rows must be labels of the data, got "
                f"{data.targets[row]:g} in row {row} of {data.name}."
            )
        if which == "training" and np.ptp(data.targets) == 0:
            raise AsgradError(
                f"{owner}: the training rows that test leaves are of one class only; take a "
                "smaller share, or another seed."
            )
        index: np.ndarray = np.searchsorted(classes, data.targets).astype(np.float64)
        return index

    def _said_of(self, classes: np.ndarray, data: Dataset) -> list[str]:
        """Return what is to be said of the labels."""
        return []

    @cached_property
    def smoothness(self) -> float:
        """L = max_i L_i: the largest eigenvalue of A_iᵀA_i/m_i times ℓ's curvature, plus the
        regulariser's curvature (λ, or 2λ for the non-convex one). See `largest_eigenvalue` for how
        exact it is."""
        bounds = self.shards.bounds
        with threadpool_limits(1):  # the matrices are small: threads would wait for each other
            largest = max(
                largest_eigenvalue(self.features[a:b]) / (b - a) for a, b in pairwise(bounds)
            )
        return self._loss_curvature * largest + _CURVATURE[self.regularizer] * self.regularization

    def known_constants(self) -> dict[str, Any]:
        """Return μ >= λ where (λ/2) ‖x‖² is added; the data may make f more convex."""
        is_convex = self.regularizer == "l2" or self.regularization == 0
        return {"strong_convexity": self.regularization} if is_convex else {}

    def parts(self) -> dict[str, Any]:
        """Return the settings of which a change is to be named."""
        return {
            "batch": self.batch,
            "regularizer": self.regularizer,
            "strength": self.regularization,
            "split": (self.shards.order, self.shards.bounds),
        }

    @property
    def gains_by_lanes(self) -> bool:
        """Whether the rows of a gradient hold more numbers than a tenth of the model has."""
        a_row = self.features.nnz * self.n_outputs / self.features.shape[0]
        return bool(10 * (self.batch or self._largest_shard) * a_row > self.dim)

    def part_of(self, worker: int) -> LinearModel:
        """Return the problem with the rows of one worker alone, unless all share them."""
        if self.shards.sizes.size == 1:
            return self
        part, (first, end) = copy(self), self.shards.bounds[worker : worker + 2]
        part.shards = Shards(self.shards.order[first:end], np.array([0, end - first]))
        part.features, part.targets = self.features[first:end], self.targets[first:end]
        part.test_features, part.test_targets = self.features[:0], self.targets[:0]
        return part

    @property
    def is_split(self) -> bool:
        """Whether workers have different rows."""
        return self.n_workers > 1 and self.split_name != "shared"

    def pack(self, dtype: Any) -> Packed:
        """Return the data that the kernels read, with floats of `dtype`."""
        rows, targets = self.features, np.concatenate([self.targets, self.test_targets])
        if self.test_targets.size:
            rows = sparse.vstack([rows, self.test_features], "csr")
        order = self._by_length(rows)
        if (np.diff(order) < 0).any():
            rows, targets = rows[order], targets[order]
        head = np.zeros(HEAD, np.int64)
        head[N_SHARDS] = self.shards.sizes.size
        head[N_FEATURES] = rows.shape[1]
        head[N_OUTPUTS] = self.n_outputs
        head[BATCH] = self.batch
        head[TOGETHER] = self.reshuffle
        head[LOSS] = self._loss
        head[REGULARIZER] = _REGULARIZERS[self.regularizer]
        head[N_STORED] = rows.nnz
        return Packed(
            np.concatenate([[self.regularization], rows.data, targets]).astype(dtype),
            rows.indices.astype(np.int32),
            np.concatenate([head, self.shards.bounds, [rows.shape[0]], rows.indptr]).astype(
                np.int64
            ),
        )

    def _by_length(self, rows: sparse.csr_matrix) -> np.ndarray:
        """Return an order in which rows that are only used all together stand by their length.

        A processor guesses where a row ends, and guesses right where it is as long as the last: a
        step of a few lanes takes a fifth less time. Rows of which batches are drawn stay in place.
        """
        lengths = np.diff(rows.indptr)
        if 0 < self.batch < self._largest_shard:  # of all, also in a part: the bits depend on it
            lengths[: self.targets.size] = 0
        shard = np.searchsorted(self.shards.bounds, np.arange(lengths.size), side="right")
        order: np.ndarray = np.lexsort([lengths, shard])
        return order

    def workspace(self, n_columns: int) -> tuple[int, int]:
        """Return how many floats and how many integers the kernels need beside their arguments."""
        n_picks = int(max(self.shards.sizes.max(), self.test_targets.size))
        n_floats = linear.n_floats(self.n_outputs, n_columns)
        if self._sparse_kernel() is touched.sparse_batch:
            return n_floats + touched.n_sums(self.dim), n_picks + self.features.shape[1]
        return n_floats, n_picks

    def kernels(self) -> Kernels:
        """Return what computes gradients and evaluations."""
        return Kernels(linear.gradient, linear.evaluate, self._sparse_kernel())

    def _sparse_kernel(self) -> Any:
        """Return what computes a gradient only where it is not zero, if that is little of it."""
        if self.regularization > 0 or self.batch == 0:  # λ x is nowhere zero
            return None
        if self.batch == 1:
            return touched.sparse_gradient
        n_rows, n_columns = self.features.shape
        # Beyond an eighth of the columns it takes longer to list them than to go through all.
        is_few = 8 * self.batch * self.features.nnz <= n_rows * n_columns
        return touched.sparse_batch if is_few else None

    @property
    def label(self) -> str:
        """The problem in a few words."""
        batch = f", batch {self.batch}" if self.batch else ""
        test = f", {self.test_targets.size} test rows" if self.test_targets.size else ""
        workers = f"{pluralize(self.n_workers, 'worker')}, split {self.split_name}"
        return f"{self.name} on {self.data_name}, {workers}{batch}{test}"

    @property
    def smoothness_source(self) -> str:
        """How L is got, in a few words."""
        return "exact, by the largest eigenvalue of every worker's AᵀA/m"


class Logistic(LinearModel):
    """Binary logistic regression: ℓ(z, y) = log(1 + exp(−y z)), y = ±1.

    The labels may be any two numbers; the smaller one is −1. See `LinearModel` for the parameters.
    """

    name: ClassVar[str] = "logistic"
    _loss: ClassVar[int] = linear.LOGISTIC
    _loss_curvature: ClassVar[float] = 0.25

    def _classes(self, data: Dataset) -> np.ndarray:
        """Return the two labels."""
        found = _two_at_least("Logistic", data)
        if found.size > 2:
            some = ", ".join(f"{label:g}" for label in found[:6])
            raise AsgradError(
                f"Logistic: labels must be of two classes, got {found.size}: {some}"
                f"{', ...' if found.size > 6 else ''} in {data.name}. Map them first, for instance "
                "labels = np.where(labels == positive, 1, -1), or take Softmax for several classes."
            )
        return found

    def _coded(self, classes: np.ndarray, data: Dataset, which: str) -> np.ndarray:
        """Return the labels as ±1."""
        return 2.0 * super()._coded(classes, data, which) - 1.0

    def _said_of(self, classes: np.ndarray, data: Dataset) -> list[str]:
        """Return how the labels are mapped, where they are."""
        smaller, larger = classes
        if (smaller, larger) == (-1, 1):
            return []
        return [f"label {smaller:.15g} of {data.name} counts as -1, label {larger:.15g} as 1"]


class Softmax(LinearModel):
    """Softmax regression: the cross-entropy of K linear scores, one for every label.

    Labels may be any numbers. The model is a flat vector of K numbers a feature. See `LinearModel`
    for the parameters; the curvature of the cross-entropy is at most 1/2.
    """

    name: ClassVar[str] = "softmax"
    _loss: ClassVar[int] = linear.SOFTMAX
    _loss_curvature: ClassVar[float] = 0.5

    def _classes(self, data: Dataset) -> np.ndarray:
        """Return the labels, sorted; refuse measurements, of which hardly two are the same."""
        found, n_rows = _two_at_least("Softmax", data), data.targets.size
        if 2 * found.size > n_rows and not (found == np.round(found)).all():
            raise AsgradError(
                f"Softmax: targets must be classes, got {found.size} different real numbers in "
                f"{n_rows} rows of {data.name}; LeastSquares takes them."
            )
        return found


class LeastSquares(LinearModel):
    """Least squares: ℓ(z, y) = (z − y)²/2. See `LinearModel` for the parameters."""

    name: ClassVar[str] = "least-squares"
    _loss: ClassVar[int] = linear.SQUARES
    _loss_curvature: ClassVar[float] = 1.0


def suited_model(data: Dataset) -> tuple[type[LinearModel], str]:
    """Return the model that suits the targets of some data, and why in words.

    Two different targets: logistic regression, whatever they are. Integers: softmax regression,
    unless there are more than 1000 different ones, or more than half as many as rows. All else is a
    regression: least squares.
    """
    found, n_rows = np.unique(data.targets), data.targets.size
    if found.size <= 2:
        labels = " and ".join(f"{label:g}" for label in found)
        return Logistic, f"the targets of {data.name} are of two classes, {labels}"
    if not (found == np.round(found)).all():
        return LeastSquares, f"the targets of {data.name} are real numbers, not classes"
    if found.size <= _MOST_CLASSES and 2 * found.size <= n_rows:
        return Softmax, f"the targets of {data.name} are integers, {found.size} classes"
    return (
        LeastSquares,
        f"the targets of {data.name} are {found.size} different integers in {n_rows} rows, too "
        "many for classes",
    )


def _two_at_least(owner: str, data: Dataset) -> np.ndarray:
    """Return the labels of data, sorted; refuse a single one."""
    found: np.ndarray = np.unique(data.targets)
    if found.size == 1:
        raise AsgradError(
            f"{owner}: {data.name} has one class only, label {found[0]:g}; two are needed."
        )
    return found


def _pair(owner: str, data: Any, targets: Any) -> tuple[Any, Any]:
    """Return features and targets that were given one after the other."""
    if isinstance(data, str | Path | Dataset | tuple):
        raise AsgradError(
            f"{owner}: targets are given beside {short_repr(data)}, which has its own; give features "
            "and targets as two arrays, or leave the targets out."
        )
    return data, targets
