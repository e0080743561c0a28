"""Data sets: bundled ones, LIBSVM files, arrays, and the synthetic Syn(α, β)."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from scipy import sparse

from asgrad._utils.system import check_memory
from asgrad.errors import (
    AsgradError,
    ArgumentTypeError,
    check_integer,
    check_positive,
    describe_error,
    sanitize_name,
    short_repr,
    unknown_name_error,
)
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.download import FETCHED, fetch, is_fetched
from asgrad.problems.libsvm import MOST_COLUMNS, line_of_row, read_libsvm

# Squares of a thousand million numbers of this size can still be added.
LARGEST = 1e140
_EXACT = 2**53  # float64 holds all integers below

_Where = Callable[[int, int | None], str]


def _where_in(features: Any) -> _Where:
    """Return what says where a number stands; a target has no column, and those of frames names."""
    names = getattr(features, "columns", None)

    def where(row: int, column: int | None) -> str:
        if column is None:
            return f"row {row}"
        return f"row {row}, column {column if names is None else short_repr(names[column])}"

    return where


@dataclass(frozen=True, eq=False)
class Dataset:
    """Features and targets, checked.

    Attributes
    ----------
    features : scipy.sparse.csr_matrix
        float64 of shape (n_rows, n_features), finite. Dense features are held as sparse rows too:
        the kernels run over many lanes at once, where an index costs nothing.
    targets : numpy.ndarray
        float64 of shape (n_rows,): labels or values.
    name : str
    zero_based : bool, optional
        Of a LIBSVM file: whether it counts features from 0. None: the data are of another origin.
    columns : tuple of str, optional
        What the features are called, if they came with names.
    """

    features: sparse.csr_matrix
    targets: np.ndarray
    name: str = "data"
    zero_based: bool | None = None
    columns: tuple[str, ...] | None = None

    @classmethod
    def of(
        cls, features: Any, targets: Any, name: str = "data", *, where: _Where | None = None
    ) -> Dataset:
        """Check arrays and make a data set of them.

        Parameters
        ----------
        features, targets : array, sparse matrix, data frame or list
            Of numbers or truth values.
        name : str
        where : callable, optional
            Says in errors where a number stands, of its row and column.

        Raises
        ------
        AsgradError
            If the data are empty or ragged, of unequal length, masked, or not finite real numbers
            below 1e140.
        """
        where = where or _where_in(features)
        check_order(name, "targets", features, targets)
        rows, values = _features(features, name, where), _targets(targets, name, where)
        n_rows, n_features = rows.shape
        if n_rows == 0 or n_features == 0:
            raise AsgradError(f"{name}: the data are empty: {n_rows} rows, {n_features} columns.")
        if values.shape != (n_rows,):
            remedy = " Make one row of them: np.ravel(targets)." if values.size == n_rows else ""
            raise AsgradError(
                f"{name}: there must be one target a row, got targets of shape {values.shape} for "
                f"{n_rows} rows.{remedy}"
            )
        return cls(rows, values, name, columns=columns_of(features))

    def take(self, rows: np.ndarray) -> Dataset:
        """Return some rows, in the order given."""
        return replace(self, features=self.features[rows], targets=self.targets[rows])


def columns_of(features: Any) -> tuple[str, ...] | None:
    """Return what the columns of a table are called; None if they have no names."""
    names: Any = getattr(features, "column_names", None) or getattr(features, "columns", ())
    return tuple(map(str, names)) or None


def check_columns(
    owner: str, training: tuple[str, ...] | None, test: tuple[str, ...] | None
) -> None:
    """Refuse test rows whose columns are called otherwise, or stand in another order."""
    if not (training and test):
        return
    are_numbered = any(all(map(str.isdecimal, names)) for names in (training, test))
    if are_numbered and set(training) != set(test):  # as a table is that was made of an array
        return
    for name, found in zip(training, test, strict=False):
        if name != found:
            raise AsgradError(
                f"{owner}: test rows must have the columns of the training rows in their order, "
                f"got {found!r} in the place of {name!r}; take test[training.columns]."
            )


def check_order(owner: str, name: str, rows: Any, beside: Any) -> None:
    """Refuse a series of pandas whose index has that of the rows in another order.

    What stands beside rows is taken place by place: it would belong to others.
    """
    if not (hasattr(rows, "iloc") and hasattr(beside, "iloc")) or rows.index.equals(beside.index):
        return
    if len(rows) == len(beside) and set(rows.index) == set(beside.index):
        raise AsgradError(
            f"{owner}: {name} must stand in the order of the rows, but their index has another; "
            f"take {name}.loc[features.index], or {name}.to_numpy() if they do."
        )


def load(source: Any) -> Dataset:
    """Load a data set.

    Parameters
    ----------
    source : str, path, Dataset or (features, targets)
        "digits" (1797 images of 8×8 pixels scaled to [0, 1], ten classes) and "breast-cancer" (569
        rows of 30 standardised features, two classes) come with scikit-learn. "w7a" (25 057 rows of
        300 binary features, two classes) is fetched once, with pooch; so is an address that ends
        with the checksum of its file, as in "https://.../a9a#sha256=...". A path is read as a
        LIBSVM file, plain or packed by gzip, bzip2 or xz; it may begin with ~. Arrays may be NumPy
        or SciPy sparse, lists or data frames.

    Raises
    ------
    AsgradError
        If there is no such data set or file, or its content is no usable data.
    """
    if isinstance(source, Dataset):
        return source
    if isinstance(source, tuple) and len(source) == 2:
        return Dataset.of(*source)
    if not isinstance(source, str | Path):
        raise ArgumentTypeError(f"data: give a name, a path or (features, targets), got {short_repr(source)}.")
    if str(source) in BUNDLED:
        return BUNDLED[str(source)]()
    path = Path(os.path.expanduser(source))
    if os.path.isfile(path):  # also says no of names that no file can have
        return _libsvm(path)
    if isinstance(source, str) and is_fetched(source):
        return _libsvm(fetch(str(source)))
    if source and os.path.isdir(path):
        raise AsgradError(f"data: {sanitize_name(str(path), 200)} is a folder; name a file in it.")
    if path.suffix or len(path.parts) > 1:
        raise AsgradError(f"data: no file {sanitize_name(str(path), 200)}.")
    raise unknown_name_error("data set", str(source), [*BUNDLED, *FETCHED])


def synthetic(
    alpha: float,
    beta: float,
    *,
    n_workers: int = 10,
    n_rows: int = 200,
    n_features: int = 300,
    seed: int = 0,
) -> Dataset:
    """Make Syn(α, β): α sets how much the workers' models differ, β how much their features do.

    B_i ~ N(0, β²); v_i ~ N(B_i, 1)^d; a_ij ~ N(v_i, diag(k^{−1.2})); u_i ~ N(0, α²); c_i ~
    N(u_i, 1); w_i ~ N(u_i, 1)^d; label −1 with probability sigmoid(w_i·a_ij + c_i), else +1. The
    rows stand worker by worker: split them "contiguous".

    Parameters
    ----------
    alpha, beta : float >= 0
        Standard deviations.
    n_workers, n_features : int >= 1
    n_rows : int >= 1
        Of each worker.
    seed : int >= 0

    References
    ----------
    AsGrad, arXiv 2310.20452, experiments. Deviations: none.
    """
    check_positive("synthetic", "alpha", alpha, zero=True)
    check_positive("synthetic", "beta", beta, zero=True)
    for name, value in (("n_workers", n_workers), ("n_rows", n_rows), ("n_features", n_features)):
        check_integer("synthetic", name, value, minimum=1)
    n_numbers = n_workers * n_rows * n_features
    # The blocks, all of them together, and those as sparse rows: 8 + 8 + 12 bytes.
    check_memory("synthetic", f"{n_numbers} features", 28 * n_numbers, "make fewer or shorter rows")
    rng = generator(stream_key(seed, Purpose.DATA))
    spread = np.arange(1, n_features + 1) ** -0.6  # standard deviations: variances are k^-1.2
    blocks, labels = [], []
    for _ in range(n_workers):
        center = rng.normal(beta * rng.normal(), 1.0, n_features)
        rows = center + spread * rng.normal(size=(n_rows, n_features))
        offset = alpha * rng.normal()
        intercept = rng.normal(offset, 1.0)
        model = rng.normal(offset, 1.0, n_features)
        logits = np.clip(rows @ model + intercept, -700.0, 700.0)
        negative = rng.random(n_rows) < 1.0 / (1.0 + np.exp(-logits))
        blocks.append(rows)
        labels.append(np.where(negative, -1.0, 1.0))
    name = f"syn({alpha:g},{beta:g})"
    return Dataset.of(np.concatenate(blocks), np.concatenate(labels), name)


def _features(features: Any, name: str, where: _Where) -> sparse.csr_matrix:
    """Return features as finite CSR rows of float64."""
    if sparse.issparse(features):
        _real(features.dtype, f"{name}: the features", "biuf")
    else:
        features = _numbers(
            features,
            f"{name}: the features",
            "a table of numbers with rows of one length; fill what is missing, and code texts by "
            "numbers, as pandas.get_dummies does",
            where,
        )
    if features.ndim != 2:
        raise AsgradError(
            f"{name}: the features must have two axes (rows, columns), got shape {features.shape}."
        )
    if not features.shape[1] <= MOST_COLUMNS:
        raise AsgradError(
            f"{name}: there must be at most {MOST_COLUMNS} columns, got {features.shape[1]}."
        )
    if hasattr(features, "check_format"):  # SciPy builds them from any indices
        try:
            features.copy().check_format(full_check=True)
        except ValueError as error:
            raise AsgradError(
                f"{name}: the indices of sparse features must lie within their shape "
                f"{features.shape}, and rows follow one another: {describe_error(error)}"
            ) from error
    rows = sparse.csr_matrix(features, dtype=np.float64, copy=True)
    rows.sum_duplicates()
    bad = ~(np.abs(rows.data) <= LARGEST)
    if bad.any():
        position = int(np.argmax(bad))
        row = int(np.searchsorted(rows.indptr, position, side="right") - 1)
        raise AsgradError(
            f"{name}: features must be finite and at most {LARGEST:g} in size, got "
            f"{rows.data[position]} in {where(row, int(rows.indices[position]))}."
            f"{_of_missing(rows.data[position])}"
        )
    return rows


def _targets(targets: Any, name: str, where: _Where) -> np.ndarray:
    """Return targets as finite float64."""
    remedy = (
        "numbers; map your labels to numbers first, for instance with np.unique(labels, "
        "return_inverse=True)[1]"
    )
    values = _numbers(targets, f"{name}: the targets", remedy, where)
    bad = ~(np.abs(values) <= LARGEST)
    if bad.any():
        row = int(np.argmax(bad))
        raise AsgradError(
            f"{name}: targets must be finite and at most {LARGEST:g} in size, got "
            f"{values.flat[row]} in {where(row, None)}.{_of_missing(values.flat[row])}"
        )
    return values


def _of_missing(number: float) -> str:
    """Return what to do about a number that is missing."""
    return " Fill what is missing, or leave its row out." if np.isnan(number) else ""


def _numbers(values: Any, what: str, rule: str, where: _Where) -> np.ndarray:
    """Return real numbers as an array of float64; `what` must be `rule`."""
    if np.ma.is_masked(values):
        raise AsgradError(f"{what} must have no masked entries; fill them, or leave the rows out.")
    try:
        found = np.asarray(values)
    except ValueError as error:  # rows of unequal length
        raise AsgradError(f"{what} must be {rule}: {short_repr(str(error))}.") from error
    except (RuntimeError, TypeError) as error:  # tensors that NumPy cannot look at
        raise AsgradError(
            f"{what} must be numbers that NumPy can read: {describe_error(error).rstrip('.')}; of a "
            "tensor give tensor.detach().cpu().double()."
        ) from error
    for place, value in _of_no_number(found):
        at = f" in {where(place[0], place[1] if len(place) > 1 else None)}" if place else ""
        is_european = isinstance(value, str) and re.fullmatch(r"\s*-?[\d.]*,\d+\s*", value)
        remedy = " Read it with pandas.read_csv(..., decimal=',')." if is_european else ""
        raise AsgradError(f"{what} must be {rule}; got {short_repr(value)}{at}.{remedy}")
    _real(found.dtype, what, "biufO")
    with np.errstate(over="ignore"):  # longer floats become infinite, which is refused
        numbers: np.ndarray = found.astype(np.float64)
    if found.dtype.kind in "iu" and found.size and not (np.abs(numbers) < _EXACT).all():
        raise AsgradError(
            f"{what} must be integers below 2^53 in size, which float64 holds exactly; give "
            "them as floats, or number them anew."
        )
    return numbers


def _of_no_number(found: np.ndarray) -> Iterator[tuple[tuple[int, ...], Any]]:
    """Yield where texts, and other objects that are no numbers, stand, and what they are."""
    if found.dtype.kind not in "USO":
        return
    for place, value in np.ndenumerate(found.astype(object)):
        if value is None:  # as NumPy has it, that is NaN
            continue
        try:
            if isinstance(value, str | bytes):
                raise TypeError
            float(value)
        except (TypeError, ValueError, OverflowError):
            yield place, value


def _real(dtype: np.dtype, what: str, kinds: str) -> None:
    """Refuse types that hold no real numbers."""
    if dtype.kind not in kinds:
        raise AsgradError(f"{what} must be real numbers, got {dtype}.")


def _libsvm(path: Path) -> Dataset:
    """Read a LIBSVM file."""
    features, targets, zero_based = read_libsvm(path)

    def where(row: int, column: int | None) -> str:
        line = f"line {line_of_row(path, row)}"
        return line if column is None else f"{line}, index {column + (not zero_based)}"

    name = path.name.split(".")[0] or path.name
    try:
        data = Dataset.of(features, targets, name, where=where)
    except AsgradError as error:
        raise AsgradError(f"data: {path}: {str(error).removeprefix(name + ': ')}") from error
    return replace(data, zero_based=zero_based)


def _bundled(name: str, n_headers: int, loader: str) -> tuple[np.ndarray, np.ndarray]:
    """Return features and targets that scikit-learn brings along; importing it takes a second."""
    home = find_spec("sklearn")
    try:
        path = Path(str(home and home.origin)).parent / "datasets" / "data" / name
        table = np.loadtxt(path, delimiter=",", skiprows=n_headers)
    except (OSError, ValueError):  # another version may keep them elsewhere
        found = getattr(import_module("sklearn.datasets"), loader)(return_X_y=True)
        return found[0], found[1]
    return table[:, :-1], table[:, -1]


def _digits() -> Dataset:
    """Return the bundled handwritten digits, pixels scaled to [0, 1]."""
    features, targets = _bundled("digits.csv.gz", 0, "load_digits")
    return Dataset.of(features / 16.0, targets, "digits")


def _breast_cancer() -> Dataset:
    """Return the bundled breast cancer data, every feature with mean 0 and variance 1."""
    features, targets = _bundled("breast_cancer.csv", 1, "load_breast_cancer")
    return Dataset.of(
        (features - features.mean(axis=0)) / features.std(axis=0), targets, "breast-cancer"
    )


BUNDLED: dict[str, Callable[[], Dataset]] = {
    "breast-cancer": _breast_cancer,
    "digits": _digits,
}
