"""Linear models: logistic, softmax and least-squares regression."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import cached_property, partial
from itertools import groupby, pairwise
from typing import Any, ClassVar, Self, cast

import numpy as np
from numpy.typing import DTypeLike
from threadpoolctl import threadpool_limits

from asgrad._base.tables.names import list_names
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.kernels.simd import SIMD_WIDTH
from asgrad.problems import sampling
from asgrad.problems.base import CompiledProblem, Kernels, Packed
from asgrad.problems.dataset_problem import DatasetProblem, find_classes, format_label, skip_test
from asgrad.problems.datasets.dataset import MAX_CLASSES, Dataset, with_test_labels
from asgrad.problems.datasets.stored_preparation import get_stored_preparation
from asgrad.problems.empty_rows import find_empty_rows
from asgrad.problems.kernel_signatures import LOSS_SUM, NORM, TEST_LOSS
from asgrad.problems.linear import blocked_evaluation, dense_kernels, dense_table, sparse_gradients
from asgrad.problems.linear import kernels as linear
from asgrad.problems.linear.gram_eigenvalue import largest_eigenvalue, screen_shards
from asgrad.problems.linear.intercept import find_intercept
from asgrad.problems.samples import Limit, Samples
from asgrad.problems.shared_rows import SharedRows, stack_rows, write_entries

_REGULARIZERS = {"l2": linear.L2, "lazy-l2": linear.L2, "nonconvex": linear.NONCONVEX}
_CURVATURE = {"l2": 1.0, "lazy-l2": 1.0, "nonconvex": 2.0}
_FEW_CLASSES = 20
_MAX_SHARD_SIZES = 4


class LinearModel(DatasetProblem):
    """Base class for linear models: f_i(x) = mean of ℓ(a·x, y) over shard i + a regularizer.

    Subclasses define the loss ℓ.

    Parameters
    ----------
    data : str, path, data frame, Dataset or (features, targets)
        See `asgrad.problems.load`. If `targets` is given, the feature matrix.
    targets : array of shape (n_samples,), optional
        The targets, if `data` holds only the features.
    label, owner : str or int, optional
        If `data` is a table, its column to predict and its column that assigns rows to workers.
    drop, features, missing, decimal, header : optional
        Override how a table is read; see `asgrad.problems.load`.
    n_workers : int >= 1, optional
        Default: 10, or the number of distinct owners for a split by owner.
    split : str or array
        "shuffled" (alias "iid"), "contiguous", "label", "dirichlet", "shared", "owner", or the
        owner of each sample; see `asgrad.problems.split`. Data with owners defaults to "owner".
    alpha : float > 0, optional
        Concentration of the Dirichlet split.
    equal : bool
        Whether to drop samples so that all shards have the same size.
    test : float in (0, 1), str, path, data frame, Dataset or (features, targets), optional
        The test set for `accuracy` and `test_loss`: a fraction of `data`, held out at random before
        the split, or a separate dataset. Default: the dataset's own test set. Without one, the
        accuracy is measured on the training set. f is always the training loss. A tie between
        classes counts as an error, and all classes tie on a row whose features are all zero.
        A fraction keeps the copies of a row on one side. Separate test data change no rows.
    batch : int >= 1, optional
        Batch size; samples are drawn without replacement. A worker with fewer samples uses all of
        them. By default every gradient uses the worker's entire shard.
    reshuffle : bool or int >= 0
        Whether to use random reshuffling: each worker passes through its shard in a new order every
        epoch. By default batches are sampled independently. An integer above 1 shuffles blocks of
        that many adjacent samples, which is faster to read from memory. With a shuffled split,
        adjacent samples are already random.
    regularizer : {"l2", "lazy-l2", "nonconvex"}
        "l2" is (λ/2) ‖x‖². "nonconvex" is λ Σ x²/(1 + x²), as in AsGrad, arXiv 2310.20452.
        "lazy-l2" has the objective of "l2", and keeps steps on sparse data fast. It is another
        algorithm: each step shrinks the current model, so the term λx is never stale. It needs
        plain SGD steps, and in `train` also `SharedMemory(record=False)`.
    regularization : float in [0, 1e140], optional
        The strength λ. Default: 0.
    x0 : str, path or array, optional
        The initial model: "zeros" (default), "ones", "normal" (x_0 ~ N(0, I)), a .npy file, or an
        array of shape (dim,).
    redraw_x0 : bool
        Whether each seed of a comparison draws its own initial model. It requires x0="normal".
    evaluation_rows : int >= 1, optional
        Maximum number of training samples, and of test samples, per evaluation of `replay`,
        `train` and comparisons; by default all. They are drawn once, with the same limit for every
        worker and at least one each. The training accuracy weights the workers by their numbers of
        samples. The models do not change. A subsample's gradient norm does not fall below its
        sampling error, so rank by the loss or the accuracy. Methods such as `loss`, and the tools
        in `ag.theory`, use all samples. Subclasses do not support this option.
    seed : int >= 0
        Seeds the split, the test set, the evaluated samples and a random x0.

    Attributes
    ----------
    preprocessing : Preprocessing or None
        For a table: `feature_names`, and `transform(table)`, which gives the features of new rows.
    class_names : tuple of str or None
        For text labels, the names of the classes in the model's order.
    divisor : float or list of float
        The number by which the features were divided, as new ones must be. It is 1 except for
        images (see `asgrad.problems.load`), and for a network's features far from unit scale.
        Columns of very different sizes then have one each.

    Raises
    ------
    AsgradError
        If the data, the labels or a parameter are invalid.
    """

    lanes_at_once: ClassVar[int] = SIMD_WIDTH

    _loss_curvature: ClassVar[float]
    _evaluates_only_loss = False
    """Set by `_for_target_loss`."""
    _intercept: tuple[int, float] | None = None
    """If the intercept has a center: its column, and the value of that feature."""
    _center = 0.0
    _starts_at_center = False

    def _fit_model(self, data: Dataset, training: Dataset, x0: object) -> float:
        if self._loss == linear.SQUARES:
            center = get_stored_preparation().get("center")
            self._intercept = None if center == 0 else find_intercept(data, training)
            self._starts_at_center = x0 is None
            self._place_center(center)
        elif type(self).kernels is LinearModel.kernels:  # other kernels may add a bias
            self._empty_rows = find_empty_rows(self.features, self.test_features)
        return self._center

    def _place_center(self, center: float | None = None) -> None:
        """Center an intercept at `center`, or else where it predicts the mean training label."""
        if self._intercept is not None:
            column, value = self._intercept
            self._center = float(self.targets.mean() / value) if center is None else center
            if self._starts_at_center:
                self._x0 = np.where(np.arange(self.dim) == column, self._center, 0.0)

    @property
    def _has_centered_penalty(self) -> bool:
        return self._intercept is not None and self.regularization > 0

    def _with_samples(self, samples: Samples) -> Self:
        clone = super()._with_samples(samples)
        if samples.training is not None:
            clone._place_center()
        return clone

    def _with_shared_rows(self) -> Self:
        # Each draw packs its own center.
        return self if self._has_centered_penalty else super()._with_shared_rows()

    def _size(self, n_features: int) -> int:
        """Return the number of model parameters."""
        return n_features * self.n_outputs

    @cached_property
    def smoothness(self) -> float:
        """The smoothness constant L = max_i L_i.

        L_i is the largest eigenvalue of A_iᵀA_i/m_i times the curvature of ℓ, plus the curvature of
        the regularizer (λ, or 2λ for the nonconvex one). See `largest_eigenvalue` for its accuracy.
        """
        vars(self).pop("_smoothnesses", None)  # it is outdated whenever this property is
        return cast(float, self._smoothnesses.max())

    @cached_property
    def _smoothnesses(self) -> np.ndarray:
        """L_i of each shard; −inf for some that are slow to compute, and not the largest."""
        values = np.full(self.shards.sizes.size, -np.inf)
        return self._fill_smoothnesses(values, only_largest=True)

    def _fill_smoothnesses(self, values: np.ndarray, *, only_largest: bool = False) -> np.ndarray:
        """Replace −inf in `values` by L_i, in place, and return them."""
        features, bounds = self.features.tocsr(), self.shards.bounds
        penalty = _CURVATURE[self.regularizer] * self.regularization
        with threadpool_limits(1):  # the matrices are too small to gain from BLAS threads
            skipped = screen_shards(features, bounds) if only_largest else set()
            for i, (start, stop) in enumerate(pairwise(bounds)):
                if values[i] == -np.inf and i not in skipped:
                    top = largest_eigenvalue(features[start:stop]) / (stop - start)
                    values[i] = self._loss_curvature * top + penalty
        return values

    @property
    def smoothness_source(self) -> str:
        """A short description of how L was obtained."""
        return "exact, from the largest eigenvalue of each worker's AᵀA/m"

    def known_constants(self) -> dict[str, float | np.ndarray]:
        """Return λ as a lower bound on the strong convexity μ, if the regularizer is convex."""
        is_convex = self.regularizer != "nonconvex" or self.regularization == 0
        return {"strong_convexity": self.regularization} if is_convex else {}

    @property
    def _uses_table(self) -> bool:
        """Whether runs prefer `dense_table`. User code may read or replace the sparse format."""
        if vars(self).keys() & {"kernels", "pack", "packed"}:  # a wrapper can look built in
            return False
        if not all(map(is_builtin, (type(self), self.kernels, self.pack, self.packed))):
            return False
        if type(self).kernels is not LinearModel.kernels or self.regularizer == "lazy-l2":
            return False
        # `for_worker` keeps this estimate, so that workers need no other kernels than the server.
        n_samples = self._largest_shard * (self.n_workers if self.is_split else 1)
        batch = min(self.batch or self._largest_shard, self._largest_shard)
        blocks = self.features, self.test_features
        return dense_table.benefits_from_table(blocks, n_samples, batch)

    def _pack_for_runs(self, dtype: DTypeLike) -> Packed:
        table = self._pack_table(dtype) if self._uses_table else None
        return table if table and not table.layout[dense_table.OVERFLOWS] else self.pack(dtype)

    def _packed_for_runs(self, dtype: DTypeLike) -> Packed:
        # Sparse rows that are in use save a second copy. A program may hold them for that purpose.
        is_needed = self._uses_table and not self._get_shared(np.dtype(dtype).name)
        table = self._packed_table(dtype) if is_needed else None
        return table if table and not table.layout[dense_table.OVERFLOWS] else self.packed(dtype)

    def _packed_table(self, dtype: DTypeLike) -> Packed:
        """Return the shared copy of the dense data, whose `values` all draws can use."""
        source = self._sampled[0] if self._sampled else self
        key = f"{np.dtype(dtype)} table with λ = {source.regularization}"
        return source._share_packed(key, partial(source._pack_table, dtype))

    def _pack_table(self, dtype: DTypeLike) -> Packed:
        """Return the samples of `pack`, in its order, in the format of `dense_table`."""
        blocks = [self.features, self.test_features]
        order = self._order_by_length(np.concatenate([np.diff(rows.indptr) for rows in blocks]))
        if isinstance(self.features, SharedRows):
            values, _, layout = self.features.store.pack(np.dtype(dtype))
            order, tail = stack_rows(blocks).positions[order], layout[dense_table.TAIL :]
        else:
            targets = np.concatenate([self.targets, self.test_targets])
            values, tail = dense_table.pack_table(blocks, targets, self.regularization, dtype)
            values[1] = self._center if self._has_centered_penalty else 0
        layout = np.concatenate([self._pack_head(-1), self.shards.bounds, [order.size], tail])
        return Packed(values, order.astype(np.int32), layout.astype(np.int64))

    def _pack_like(self, packed: Packed) -> Packed:
        return (self._pack_table if self._is_table(packed) else self.pack)(packed.values.dtype)

    def _is_table(self, packed: Packed) -> bool:
        return is_builtin(type(self)) and dense_table.is_table(packed.layout)

    def _kernels_for(self, packed: Packed) -> Kernels:
        if self._is_table(packed):
            return Kernels(dense_kernels.gradient, self._on_subsample(dense_kernels.evaluate))
        return self.kernels()

    def _count_own_bytes(self, packed: Packed) -> int:
        if self._is_table(packed):
            return super()._count_own_bytes(packed)
        return CompiledProblem._count_own_bytes(self, packed)  # sparse rows are always copied

    def _on_evaluated_rows(self, evaluate: Callable) -> Callable:
        if self._sampled or self._row_limit is None:
            return evaluate
        return self._restrict(evaluate, self._row_limit)

    def _limit_evaluation(self, n_rows: int | None) -> None:
        self._evaluates_only_loss = True
        self._row_limit = Limit(n_rows, 0) if n_rows else self._row_limit

    def _with_full_evaluation(self) -> Self:
        if self._row_limit is None:
            return self
        clone = copy(self)
        clone._row_limit = None
        return clone

    def pack(self, dtype: DTypeLike) -> Packed:
        """Return the data that the kernels read, with floats of type `dtype`."""
        rows, targets = self.features, np.concatenate([self.targets, self.test_targets])
        if self.test_targets.size:
            rows = stack_rows([rows, self.test_features])
        order = self._order_by_length(np.diff(rows.indptr))
        if (np.diff(order) < 0).any():
            rows, targets = rows[order], targets[order]
        end = sampling.FEATURES + rows.nnz
        if self._has_centered_penalty:
            targets = np.append(targets, self._center)
        values = np.empty(end + targets.size, dtype)
        values[sampling.REGULARIZATION] = self.regularization
        indices = write_entries(rows, values[sampling.FEATURES : end])
        values[end:] = targets
        head = self._pack_head(rows.nnz)
        layout = np.concatenate([head, self.shards.bounds, [rows.shape[0]], rows.indptr])
        return Packed(values, indices, layout.astype(np.int64))

    def _pack_head(self, n_stored: int) -> np.ndarray:
        head = super()._pack_head(n_stored)
        head[sampling.REGULARIZER] = _REGULARIZERS[self.regularizer]
        if self._intercept and self._has_centered_penalty:
            head[sampling.REGULARIZER] += 2 * (self._intercept[0] + 1)
        return head

    def _order_by_length(self, lengths: np.ndarray) -> np.ndarray:
        """Return a row order that sorts each shard by its rows' numbers of nonzero features.

        The branch predictor anticipates the end of a row that is as long as the previous one, which
        makes a step with few models 20% faster. Rows used for minibatches keep their order.
        """
        # Use the largest shard of the full problem even in `for_worker`: order affects rounding.
        if 0 < self.batch < self._largest_shard:
            lengths[: self.targets.size] = 0
        shard = np.searchsorted(self.shards.bounds, np.arange(lengths.size), side="right")
        order: np.ndarray = np.lexsort([lengths, shard])
        return order

    def workspace(self, n_columns: int) -> tuple[int, int]:
        """Return the sizes of the kernels' float and integer buffers for `n_columns` models."""
        n_picks = int(max(self.shards.sizes.max(), self.test_targets.size))
        n_floats = linear.n_floats(self.n_outputs, n_columns)
        if self._sparse_kernel() is sparse_gradients.sparse_batch:
            return n_floats + sparse_gradients.n_sums(self.dim), n_picks + self.features.shape[1]
        return n_floats, n_picks

    def kernels(self) -> Kernels:
        """Return the gradient and evaluation kernels."""
        return Kernels(linear.gradient, self._on_subsample(linear.evaluate), self._sparse_kernel())

    def _make_forward(self, features: Any) -> Callable[[np.ndarray], np.ndarray]:
        shape = (-1, self.n_outputs) if self.n_outputs > 1 else (-1,)
        return lambda x: np.asarray(features @ x.astype(np.float64).reshape(shape))

    @property
    def _n_evaluated_together(self) -> int:
        is_sparse = is_builtin(type(self)) and not self._uses_table
        is_blocked = is_sparse and blocked_evaluation.benefits_from_blocking(self.features)
        return blocked_evaluation.N_COLUMNS // self.n_outputs if is_blocked else 0

    def _select_evaluation(self) -> Callable:
        is_blocked = blocked_evaluation.benefits_from_blocking(self.features)
        kernel = blocked_evaluation.evaluate if is_blocked else linear.evaluate
        evaluate = partial(_evaluate_packed, kernel)
        return partial(_evaluate_loss, evaluate) if self._evaluates_only_loss else evaluate

    def _sparse_kernel(self) -> Callable | None:
        """Return the sparse gradient kernel, or None if gradients are not sparse enough."""
        if self.regularization > 0 or self.batch == 0:  # the term λx is dense
            return None
        if self.batch == 1:
            return sparse_gradients.sparse_gradient
        n_rows, n_columns = self.features.shape
        # Above an eighth of the columns, listing them is slower than a dense pass.
        is_sparse = 8 * self.batch * self.features.nnz <= n_rows * n_columns
        return sparse_gradients.sparse_batch if is_sparse else None


class Logistic(LinearModel):
    """Binary logistic regression: ℓ(z, y) = log(1 + exp(−y z)), y = ±1.

    The labels may be any two numbers; the smaller one is mapped to −1. See `LinearModel` for the
    parameters.
    """

    name: ClassVar[str] = "logistic"
    _loss: ClassVar[int] = linear.LOGISTIC
    _loss_curvature: ClassVar[float] = 0.25

    def _classes(self, data: Dataset) -> np.ndarray:
        """Return the two labels."""
        classes = find_classes("Logistic", data)
        if classes.size > 2:
            examples = ", ".join(format_label(data, label) for label in classes[:6])
            raise AsgradError(
                f"Logistic: labels must have two classes, got {classes.size}: "
                f"{examples}{', ...' if classes.size > 6 else ''} in {data.name}. Binarize them, "
                "for example with labels = np.where(labels == positive, 1, -1), or use "
                "Softmax."
            )
        return classes

    def _encode_targets(self, classes: np.ndarray, data: Dataset, subset: str) -> np.ndarray:
        """Return the labels as ±1."""
        return 2.0 * super()._encode_targets(classes, data, subset) - 1.0

    def _label_notes(self, classes: np.ndarray, data: Dataset) -> list[str]:
        """Return a message on the mapping of the labels to ±1, unless they already are ±1."""
        smaller, larger = classes
        if (smaller, larger) == (-1, 1):
            return []
        negative, positive = (format_label(data, label, ".15g") for label in classes)
        return [f"label {negative} of {data.name} is mapped to -1, label {positive} to 1"]


class Softmax(LinearModel):
    """Softmax regression: the cross-entropy of K linear scores, one per class.

    The labels may be any numbers. The model is a flat vector with K weights per feature. The
    curvature of the cross-entropy is at most 1/2. See `LinearModel` for the parameters.
    """

    name: ClassVar[str] = "softmax"
    _loss: ClassVar[int] = linear.SOFTMAX
    _loss_curvature: ClassVar[float] = 0.5
    _has_output_per_class: ClassVar[bool] = True


class LeastSquares(LinearModel):
    """Least squares: ℓ(z, y) = (z − y)²/2. See `LinearModel` for the parameters.

    The intercept of a table starts at the mean training label, unless `x0` is given, and the
    regularizer penalizes its distance from that mean. The same holds for a constant column of
    other data, if the labels' mean is over five standard deviations from 0.
    """

    name: ClassVar[str] = "least-squares"
    _loss: ClassVar[int] = linear.SQUARES
    _loss_curvature: ClassVar[float] = 1.0

    def _classes(self, data: Dataset) -> np.ndarray:
        """Return no class labels; raise if the targets are text."""
        if data.class_names:
            raise AsgradError(
                f"{type(self).__name__}: targets must be numbers, got the text labels "
                f"{list_names(data.class_names, 6)} in {data.name}. Use Logistic or Softmax."
            )
        return np.zeros(0)


def select_model(data: Dataset) -> tuple[type[LinearModel], str]:
    """Return the linear model class that suits a dataset's targets, and the reason as text.

    Two distinct targets give logistic regression. Text labels give softmax regression. So do
    integers, unless there are more than 1000 distinct values or more than half as many as samples.
    In a table, whose integers are often ages or prices, more than 20 values must also be numbered
    consecutively from 0 or 1. Everything else gives least squares.
    """
    values, n_rows = np.unique(data.targets), data.targets.size
    if values.size == 2:
        values = np.unique(with_test_labels(data, data.test).targets)
    if values.size <= 2:
        labels = " and ".join(format_label(data, label) for label in values)
        return Logistic, f"the targets of {data.name} have two classes, {labels}"
    if names := data.class_names:
        return Softmax, f"the targets of {data.name} are the classes {list_names(names, 10)}"
    if not (values == np.round(values)).all():
        return LeastSquares, f"the targets of {data.name} are real numbers, not classes"
    is_numbered = values[0] in (0, 1) and values[-1] - values[0] == values.size - 1
    if data.table and values.size > _FEW_CLASSES and not is_numbered:
        return LeastSquares, f"the targets of {data.name} are {values.size} integers, not classes"
    if values.size <= MAX_CLASSES and 2 * values.size <= n_rows:
        return Softmax, f"the targets of {data.name} are integer labels of {values.size} classes"
    return (
        LeastSquares,
        f"the targets of {data.name} are {values.size} distinct integers in {n_rows} rows, too "
        "many for classification",
    )


def _evaluate_packed(evaluate: Callable, *arguments: np.ndarray) -> None:
    """Call the kernel `evaluate`, or that for a dense table if the packed data is one."""
    (dense_kernels.evaluate if dense_table.is_table(arguments[2]) else evaluate)(*arguments)


def _evaluate_loss(
    evaluate: Callable, values: np.ndarray, indices: np.ndarray, layout: np.ndarray,
    x: np.ndarray, metrics: np.ndarray, out: np.ndarray, scratch: np.ndarray, picks: np.ndarray,
) -> None:  # fmt: skip
    """Write only f to `metrics`, by passing the shards to `evaluate` as test rows: they skip ∇f.

    Adjacent shards of equal size share a call. With many sizes, the calls would cost more than ∇f.
    """
    n_shards = layout[sampling.N_SHARDS]
    bounds = layout[sampling.HEAD : sampling.HEAD + n_shards + 1].tolist()
    counts = [len(list(equal)) for _, equal in groupby(b - a for a, b in pairwise(bounds))]
    if len(counts) > _MAX_SHARD_SIZES:
        skip_test(evaluate, values, indices, layout, x, metrics, out, scratch, picks)
    else:
        layout, mean, shard = layout.copy(), 0.0, 0
        for count in counts:
            first, end = bounds[shard], bounds[shard + count]
            layout[sampling.HEAD : sampling.HEAD + n_shards + 2] = [first] * (n_shards + 1) + [end]
            evaluate(values, indices, layout, x, metrics, out, scratch, np.arange(end - first))
            mean, shard = mean + metrics[TEST_LOSS] * (count / n_shards), shard + count
        metrics[LOSS_SUM] += mean  # it holds the regularizer
    metrics[NORM:] = np.nan
