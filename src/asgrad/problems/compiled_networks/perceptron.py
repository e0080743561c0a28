"""A compiled multilayer perceptron whose gradients run in parallel threads, without the GIL."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import ArrayLike, DTypeLike

from asgrad._base.system import check_memory
from asgrad.errors import ArgumentTypeError, AsgradError, check_flag, check_integer, short_repr
from asgrad.kernels.matrix_product import FUSED
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.kernels.target import has_fused_multiply_add
from asgrad.problems.base import Kernels, Packed
from asgrad.problems.compiled_networks import kernels
from asgrad.problems.compiled_networks.convolutions import count_patches, locate_buffers
from asgrad.problems.compiled_networks.forward_evaluation import (
    count_rows,
    make_evaluation,
    select_rows,
)
from asgrad.problems.compiled_networks.layers import (
    MAX_ROWS,
    N_CONVOLUTIONS,
    ROUNDING,
    row_size,
)
from asgrad.problems.dataset_problem import DatasetProblem
from asgrad.problems.datasets.dataset import Features
from asgrad.problems.datasets.loading import DataSource
from asgrad.problems.datasets.table_options import Column, Columns, Marks
from asgrad.problems.fingerprint import EVALUATION_ROWS
from asgrad.problems.linear.kernels import SOFTMAX
from asgrad.problems.redrawing import ModelOrigin, make_model_origin
from asgrad.problems.samples import Limit
from asgrad.problems.sampling import FEATURES
from asgrad.problems.shared_rows import SharedRows, stack_rows
from asgrad.problems.split import DEFAULT_SPLIT


def _draw_layers(
    sizes: Sequence[int], seed: int, filters: Sequence[tuple[int, int]] = ()
) -> np.ndarray:
    """Return the default initial model for the shapes of `filters`, and dense layers of `sizes`."""
    rng = generator(stream_key(seed, Purpose.START))
    return np.concatenate(
        [
            rng.uniform(-1, 1, (n_in + 1) * n_out) / math.sqrt(n_in)
            for n_in, n_out in (*filters, *pairwise(sizes))
        ]
    )


class Perceptron(DatasetProblem):
    """A multilayer perceptron with ReLU activations and cross-entropy loss.

    a_0 is the feature vector, a_l = max(a_{l−1} W_l + b_l, 0), and the last layer's a W + b gives
    the logits. Gradients are compiled and release the GIL, so threads compute in parallel, which a
    `TorchProblem` of this size cannot do. The model vector holds the layers in order, each as W_l
    (n_{l−1} × n_l) followed by b_l. Unlike the linear models, it computes in float32, unless
    `replay` or `train` gets ``dtype="float64"``.

    Parameters
    ----------
    data, targets, label, owner, drop, features, missing, decimal, header
        See `Softmax`. The features are stored densely.
    hidden : sequence of int >= 1
        Width of each hidden layer.
    n_workers, split, alpha, equal, test, batch, reshuffle
        See `Softmax`.
    x0 : str, path or array, optional
        The initial model. By default W_l and b_l are uniform in ±1/√n_{l−1}, as in PyTorch.
    redraw_x0 : bool
        Whether each seed of a comparison draws its own initial model.
    gradient_norm : bool
        Whether evaluations also compute ∇f, at more than twice the cost. Without it ‖∇f‖ is NaN,
        divergence is detected from the loss, and `train` accepts no `target`.
    evaluation_rows : int >= 1, optional
        Maximum number of training samples, and of test samples, per evaluation; by default all.
        They are drawn once, with the same limit for every worker. Requires gradient_norm=False.
    seed : int >= 0
        Seeds the split, the test set, the evaluated samples and the initial model.
    fused : bool, optional
        Whether the layers use fused multiply-adds. With False, processors that lack them round
        alike. By default, a stored run is replayed and resumed with its own rounding, and a
        new run uses them if the processor has them; their emulation is about ten times slower.

    Raises
    ------
    AsgradError
        If the data, the labels or a parameter are invalid.

    Notes
    -----
    To start from a PyTorch module of Linear and ReLU layers, pass
    ``x0=torch.cat([p.detach().t().flatten() for p in module.parameters()]).numpy()``.

    Examples
    --------
    >>> Perceptron("digits", hidden=(32,), n_workers=4).dim
    2410
    """

    name: ClassVar[str] = "perceptron"
    dtype = "float32"
    _loss: ClassVar[int] = SOFTMAX
    _has_output_per_class: ClassVar[bool] = True
    _takes_lanes_in_turn: ClassVar[bool] = True
    _is_compiled_network: ClassVar[bool] = True
    _fuses_products = False
    _adopts_rounding = True
    """Whether a stored run decides `_fuses_products`; see the module `rounding`."""
    _limits: tuple[Limit, ...] | None = None
    """Select the samples of evaluations without ∇f; None if evaluations compute ∇f."""
    _convolutions: tuple[tuple[int, int, int, int], ...] = ()
    """The layers of a `ConvNet` that precede the dense ones; see the module `convolutions`."""

    def __init__(
        self,
        data: DataSource | Features,
        targets: ArrayLike | None = None,
        *,
        label: Column | None = None,
        owner: Column | None = None,
        drop: Columns | None = None,
        features: Columns | None = None,
        missing: Marks | None = None,
        decimal: str | None = None,
        header: bool | None = None,
        hidden: Sequence[int] = (32,),
        n_workers: int | None = None,
        split: str | ArrayLike = DEFAULT_SPLIT,
        alpha: float | None = None,
        equal: bool = False,
        test: float | DataSource | None = None,
        batch: int | None = 32,
        reshuffle: bool | int = False,
        x0: ArrayLike | Path | None = None,
        redraw_x0: bool = False,
        gradient_norm: bool = True,
        evaluation_rows: int | None = None,
        seed: int = 0,
        fused: bool | None = None,
    ):
        caller = "ConvNet" if self.name == "convnet" else "Perceptron"
        self._adopts_rounding = fused is None
        self._fuses_products = (
            has_fused_multiply_add() if fused is None else check_flag(caller, "fused", fused)
        )
        if not isinstance(hidden, list | tuple):
            raise ArgumentTypeError(
                f"{caller}: hidden must be a list of layer widths, such as (32,), got "
                f"{short_repr(hidden)}."
            )
        self.hidden = tuple(
            check_integer(caller, "a hidden layer's width", n, minimum=1) for n in hidden
        )
        if not check_flag(caller, "gradient_norm", gradient_norm):
            self.evaluates_gradient = False
            self._limits = ()
        if evaluation_rows is not None:
            limit = check_integer(caller, "evaluation_rows", evaluation_rows, minimum=1)
            if gradient_norm:
                raise AsgradError(
                    f"{caller}: evaluation_rows requires gradient_norm=False, because ∇f is "
                    "computed on all samples."
                )
            self._limits = (Limit(limit, seed),)
        super().__init__(
            data, targets, label=label, owner=owner, drop=drop, features=features, missing=missing,
            decimal=decimal, header=header, n_workers=n_workers, split=split, alpha=alpha,
            equal=equal, test=test, batch=batch, reshuffle=reshuffle, x0=x0, seed=seed,
        )  # fmt: skip
        n_features = self.features.shape[1]
        n_rows = self.targets.size + self.test_targets.size
        check_memory(caller, f"{n_rows} dense rows", 8.0 * n_rows * n_features)
        self.sizes = self._list_sizes(n_features)
        matrices = *self._filters, *pairwise(self.sizes)
        self.shapes = tuple(shape for matrix in matrices for shape in (matrix, matrix[1:]))
        if self._x0 is None:
            draw = partial(_draw_layers, self.sizes, filters=self._filters)
            self._x0 = draw(seed)
            if check_flag(caller, "redraw_x0", redraw_x0):
                self._model_origin = ModelOrigin(draw, seed)
        else:
            self._model_origin = make_model_origin(caller, redraw_x0, x0, self.dim, seed, "omit x0")

    @property
    def _filters(self) -> list[tuple[int, int]]:
        """The shape of each convolution's matrix of weights."""
        return [(9 * n_in, n_out) for *_, n_in, n_out in self._convolutions]

    def _list_sizes(self, n_features: int) -> tuple[int, ...]:
        """Return the number of inputs of the first dense layer, and the outputs of each."""
        return self._count_units(n_features)[-1], *self.hidden, self.n_outputs

    def _count_units(self, n_features: int) -> list[int]:
        """Return the number of features, and the outputs of each convolution."""
        return [n_features, *(count_patches(layer) * layer[3] for layer in self._convolutions)]

    def _size(self, n_features: int) -> int:
        """Return the number of model parameters."""
        matrices = *self._filters, *pairwise(self._list_sizes(n_features))
        return sum((n_in + 1) * n_out for n_in, n_out in matrices)

    @property
    def default_metric(self) -> str:
        """The default tuning metric: "loss", since dead units give a small gradient too."""
        return "loss"

    @property
    def label(self) -> str:
        """A short description of the problem."""
        if self._limits is None:  # stored runs have this label
            return super().label
        return f"{super().label}, layers {'-'.join(map(str, self.sizes))}"

    @property
    def evaluation_cost(self) -> float:
        """Cost of an evaluation without ∇f in stochastic gradients, as for a `TorchProblem`."""
        if self._limits is None:
            return super().evaluation_cost
        n_drawn = np.minimum(self.shards.sizes, self.batch or self._largest_shard).mean()
        return float(count_rows(self._bounds, self._limits) / (3 * n_drawn))

    def fingerprint_inputs(self) -> dict[str, object]:
        """Return the settings that a resumed run must share with the original one."""
        inputs = super().fingerprint_inputs()
        if self._limits is not None:
            inputs[EVALUATION_ROWS] = self._limits[0].n_rows if self._limits else None
        return inputs

    def full_gradient(self, x: np.ndarray) -> np.ndarray:
        """Return ∇f(x) on all samples, of shape (dim,)."""
        if self._limits is None:
            return super().full_gradient(x)
        clone = copy(self)
        clone._limits = None
        return Perceptron.full_gradient(clone, x)

    def with_sampled_evaluation(self, n_samples: int, seed: int) -> Self:
        """Return the problem that evaluates about `n_samples` training and test samples."""
        if self._limits is None:
            return super().with_sampled_evaluation(n_samples, seed)
        limits = *self._limits, Limit(n_samples, seed)
        is_fewer = 2 * count_rows(self._bounds, limits) <= count_rows(self._bounds, self._limits)
        if not (is_fewer and self._benefits_from_sampling):
            return self
        clone = copy(self)
        clone._limits = limits
        clone._sampled = self, limits[-1]
        return clone

    def _has_more_rows(self, n_rows: int) -> bool:
        has_few = any(limit.n_rows < 2 * n_rows for limit in self._limits or ())
        return super()._has_more_rows(n_rows) and not has_few

    def _limit_evaluation(self, n_rows: int | None) -> None:
        self._limits = (*(self._limits or ()), *([Limit(n_rows, 0)] if n_rows else []))

    def pack(self, dtype: DTypeLike) -> Packed:
        """Return the data that the kernels read, with floats of type `dtype`."""
        if isinstance(self.features, SharedRows):
            values = self.features.store.pack(np.dtype(dtype)).values
            indices = stack_rows([self.features, self.test_features]).positions.astype(np.int32)
            n_rows = self.features.store.lengths.size
        else:
            values = self._pack_values(dtype)
            indices = np.zeros(1, np.int32)
            n_rows = self._bounds[-1]
        head = self._pack_head(n_rows * self.features.shape[1])
        head[N_CONVOLUTIONS] = len(self._convolutions)
        layout = np.concatenate([head, self._bounds, *self._convolutions, self.sizes])
        return self._with_rounding(Packed(values, indices, layout), self._fuses_products)

    def _pack_values(self, dtype: DTypeLike) -> np.ndarray:
        """Return the dense features of the training and test samples, and then their targets."""
        targets = np.concatenate([self.targets, self.test_targets])
        values = np.zeros(FEATURES + targets.size * (self.features.shape[1] + 1), dtype)
        at = FEATURES
        for rows in (self.features.tocsr(), self.test_features.tocsr()):
            out = values[at : at + math.prod(rows.shape)].reshape(rows.shape)
            row = np.zeros(rows.shape[1], rows.dtype)
            kernels.write_dense(rows.data, rows.indices, rows.indptr, row, out)
            at += out.size
        values[at:] = targets
        return values

    @property
    def _n_packed_entries(self) -> int:
        return int(math.prod(self.features.shape))

    def _with_rounding(self, packed: Packed, is_fused: bool) -> Packed:
        """Return `packed` with a layout that selects the rounding."""
        layout = packed.layout.astype(np.int64)
        layout[ROUNDING] = FUSED if is_fused else self._loss
        return packed._replace(layout=layout)

    def workspace(self, n_columns: int) -> tuple[int, int]:
        """Return the sizes of the kernels' float and integer buffers for `n_columns` models."""
        *images, _ = self._count_units(self.features.shape[1])
        spare = max(self.sizes if images else self.sizes[1:])
        units = MAX_ROWS * sum(map(row_size, (*images, *self.sizes, spare)))
        units += max((locate_buffers(layer)[-1] for layer in self._convolutions), default=0)
        n_picks = int(max(self.shards.sizes.max(), self.test_targets.size))
        return 2 * row_size(self.dim) + units, n_picks

    def kernels(self) -> Kernels:
        """Return the gradient and evaluation kernels."""
        return Kernels(kernels.gradient, self._on_subsample(self._select_evaluation()))

    def _list_evaluated(self, bounds: tuple[int, ...]) -> list[np.ndarray]:
        if self._limits:
            return select_rows(bounds, self._limits)
        return super()._list_evaluated(bounds)

    def _make_forward(self, features: Any) -> Callable[[np.ndarray], np.ndarray]:
        inputs = features.astype(self.dtype).toarray()
        ends = np.cumsum([math.prod(shape) for shape in self.shapes])[:-1]

        def forward(x: np.ndarray) -> np.ndarray:
            parts = np.split(x.astype(self.dtype), ends)
            dense = parts[2 * len(self._convolutions) :]
            with np.errstate(all="ignore"):  # the model may be diverging
                units = self._convolve(inputs, parts)
                for weights, bias in zip(dense[::2], dense[1::2], strict=True):
                    outputs = units @ weights.reshape(-1, bias.size) + bias
                    units = np.maximum(outputs, 0)
            return np.asarray(outputs, np.float64)

        return forward

    def _convolve(self, inputs: np.ndarray, parts: Sequence[np.ndarray]) -> np.ndarray:
        """Return the input of the first dense layer, given the weights and biases of all layers."""
        return inputs

    def _select_evaluation(self) -> Callable:
        return kernels.evaluate if self._limits is None else make_evaluation(self._limits)

    def _on_subsample(self, evaluate: Callable) -> Callable:
        """Return `evaluate` on the subsample. Without ∇f, it selects its rows itself."""
        return super()._on_subsample(evaluate) if self._limits is None else evaluate
