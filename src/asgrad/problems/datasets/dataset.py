"""Loading and validation of datasets: named data, files, folders, arrays and Syn(α, β)."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeAlias, cast

import numpy as np
from numpy.typing import ArrayLike
from scipy import sparse

from asgrad._utils.limits import check_worker_count
from asgrad._utils.system import check_memory
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_integer,
    check_positive,
    describe_error,
    sanitize_name,
    short_repr,
    unknown_name_error,
)
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.datasets import table_cells as cells
from asgrad.problems.datasets.download import (
    FASHION_MNIST,
    FETCHED,
    fetch,
    fetch_fashion_mnist,
    is_fetched,
)
from asgrad.problems.datasets.idx import find_idx_files, read_images
from asgrad.problems.datasets.leaf import find_leaf_files, read_leaf
from asgrad.problems.datasets.libsvm import MAX_COLUMNS, line_of_row, read_libsvm
from asgrad.problems.datasets.preprocessing import Preprocessing
from asgrad.problems.datasets.table import (
    DataFrame,
    Table,
    is_frame,
    is_table_file,
    list_names,
    read_table,
)
from asgrad.problems.datasets.table_cells import MAX_MAGNITUDE

Features: TypeAlias = ArrayLike | DataFrame | sparse.spmatrix | sparse.sparray
"""A matrix with one row per sample."""

MAX_CLASSES = 1000
_MAX_EXACT_INTEGER = 2**53  # float64 represents all smaller integers exactly

_PositionFormatter = Callable[[int, int | None], str]


def _make_position_formatter(features: object) -> _PositionFormatter:
    """Return a function that describes a (row, column) position for error messages.

    The column is None for a target. Data frame columns are given by name.
    """
    names = getattr(features, "columns", None)

    def where(row: int, column: int | None) -> str:
        if column is None:
            return f"row {row}"
        return f"row {row}, column {column if names is None else short_repr(names[column])}"

    return where


@dataclass(frozen=True, eq=False)
class Dataset:
    """A validated feature matrix with its targets.

    Attributes
    ----------
    features : scipy.sparse.csr_matrix
        Finite float64 of shape (n_rows, n_features). Dense features are stored as CSR too: the
        kernels apply each entry to many models, so the cost of an index is negligible.
    targets : numpy.ndarray
        float64 of shape (n_rows,): class labels or regression targets.
    name : str
        Name used in labels and messages.
    zero_based : bool or None
        Whether the LIBSVM file numbers its features from 0. None for other sources.
    columns : tuple of str or None
        The feature names, if the source has any.
    image_shape : (int, int) or None
        The height and width, if each row is a grayscale image.
    test : Dataset or None
        The dataset's own test set. Problems use it unless they are given another one.
    owners : numpy.ndarray or None
        The party that holds each row, such as a hospital or a user, if the source names one. By
        default each owner is a worker.
    class_names : tuple of str or None
        For text labels, the name of each class; `targets` holds indices into it.
    table, preprocessing : optional
        For a table, its rows and their conversion to `features`. A problem with a test set fits the
        conversion again, on its training rows only.
    notes : tuple of str
        Messages for the user on the choices made while reading the source.
    """

    features: sparse.csr_matrix
    targets: np.ndarray
    name: str = "data"
    zero_based: bool | None = None
    columns: tuple[str, ...] | None = None
    image_shape: tuple[int, int] | None = None
    test: Dataset | None = None
    owners: np.ndarray | None = None
    class_names: tuple[str, ...] | None = None
    table: Table | None = None
    preprocessing: Preprocessing | None = None
    notes: tuple[str, ...] = ()

    @classmethod
    def of(
        cls,
        features: Features,
        targets: ArrayLike,
        name: str = "data",
        *,
        where: _PositionFormatter | None = None,
    ) -> Dataset:
        """Validate arrays and return them as a dataset.

        Parameters
        ----------
        features : array, sparse matrix, data frame or list, of shape (n_rows, n_features)
            Numbers or booleans.
        targets : array, series or list, of shape (n_rows,)
            Numbers or booleans.
        name : str
            Name used in labels and messages.
        where : callable, optional
            where(row, column) describes a position for error messages.

        Raises
        ------
        AsgradError
            If the data is empty, ragged or masked, the lengths differ, or a value is not a real
            number of magnitude at most 1e140.
        """
        where = where or _make_position_formatter(features)
        check_order(name, "targets", features, targets)
        rows, values = _parse_features(features, name, where), _parse_targets(targets, name, where)
        n_rows, n_features = rows.shape
        if n_rows == 0 or n_features == 0:
            raise AsgradError(f"{name}: the dataset is empty: {n_rows} rows, {n_features} columns.")
        if values.shape != (n_rows,):
            hint = " Flatten them with np.ravel(targets)." if values.size == n_rows else ""
            raise AsgradError(
                f"{name}: there must be one target per row, got targets of shape "
                f"{values.shape} for {n_rows} rows.{hint}"
            )
        return cls(rows, values, name, columns=get_column_names(features))

    def take(self, rows: np.ndarray) -> Dataset:
        """Return the subset with the row indices `rows`, in that order."""
        return replace(
            self,
            features=self.features[rows],
            targets=self.targets[rows],
            owners=None if self.owners is None else self.owners[rows],
            table=self.table and self.table.take(rows),
        )


def encode_table(
    table: Table, class_names: tuple[str, ...] | None, preprocessing: Preprocessing | None = None
) -> Dataset:
    """Convert a table to a dataset. If `preprocessing` is None, it is fitted on this table."""
    preprocessing = preprocessing or Preprocessing(table)
    targets, notes = table.labels, table.notes
    if class_names or targets.dtype == object:
        labels = cells.respell(cells.to_text(targets), class_names or ())
        indices = {name: index for index, name in enumerate(class_names or ())}
        if unknown := sorted(set(labels).difference(indices)):
            known = list_names(class_names) if class_names else "numbers"
            raise AsgradError(
                f"labels of {table.name} must be those of the training data, {known}; got "
                f"{list_names(unknown, 5)}. Remove these rows."
            )
        targets = np.array([indices[label] for label in labels], np.float64)
    return replace(
        Dataset.of(preprocessing.transform(table), targets, table.name),
        columns=preprocessing.feature_names,
        owners=table.owners,
        class_names=class_names,
        table=table,
        preprocessing=preprocessing,
        notes=notes,
    )


def get_column_names(features: object) -> tuple[str, ...] | None:
    """Return the column names of a table, or None if it has none."""
    names = getattr(features, "column_names", None) or getattr(features, "columns", ())
    return tuple(map(str, names)) or None


def check_columns(
    caller: str, training: tuple[str, ...] | None, test: tuple[str, ...] | None
) -> None:
    """Raise if the test and training columns differ in name or order."""
    if not (training and test):
        return
    are_numbered = any(all(map(str.isdecimal, names)) for names in (training, test))
    if are_numbered and set(training) != set(test):  # default names of a frame built from an array
        return
    for name, test_name in zip(training, test, strict=False):
        if name != test_name:
            raise AsgradError(
                f"{caller}: test data must have the training columns in the same order, got "
                f"{test_name!r} instead of {name!r}. Use test[training.columns]."
            )


def check_order(caller: str, name: str, rows: Any, series: Any) -> None:
    """Raise if the pandas index of `series` is a permutation of the index of `rows`.

    Values are matched to rows by position, so a permuted index would mismatch them silently.
    """
    if not (hasattr(rows, "iloc") and hasattr(series, "iloc")) or rows.index.equals(series.index):
        return
    if len(rows) == len(series) and set(rows.index) == set(series.index):
        raise AsgradError(
            f"{caller}: {name} must be in the same order as the features, but the index order "
            f"differs. Use {name}.loc[features.index], or {name}.to_numpy() to match by "
            "position."
        )


DataSource: TypeAlias = str | Path | DataFrame | Dataset | tuple[Features, ArrayLike]
"""The data that `load` accepts."""


def load(source: DataSource, *, label: str | None = None, owner: str | None = None) -> Dataset:
    """Load a dataset.

    Parameters
    ----------
    source : str, path, data frame, Dataset or (features, targets)
        - A table with `label`: a CSV file, a Parquet file or a data frame. Numeric columns are
          imputed and standardized, text is one-hot encoded, and an intercept is added.
        - LEAF data, whose users are the owners: a JSON file, or a folder with train/ and test/.
        - "digits": 1797 images of 8×8 pixels scaled to [0, 1], ten classes (from scikit-learn).
        - "breast-cancer": 569 samples, 30 standardized features, two classes (from scikit-learn).
        - "fashion-mnist": 60,000 training and 10,000 test images of 28×28 pixels scaled to [0, 1],
          ten classes. It is read from Debian's package dataset-fashion-mnist if that is installed,
          and otherwise downloaded once, with pooch.
        - The path of a folder with IDX files that are named like those of MNIST.
        - "w7a": the AsGrad authors' file, with 25,057 samples, 300 binary features and two classes.
          It is downloaded once, with pooch.
        - A URL that ends with the file's checksum, such as "https://.../a9a#sha256=...". It is
          downloaded once too.
        - The path of a LIBSVM file, plain or compressed with gzip, bzip2 or xz. A leading ~ is
          expanded.
        - (features, targets) as NumPy arrays, SciPy sparse matrices, lists or data frames.
    label : str, optional
        The table's column to predict: class labels, as text or numbers, or regression targets.
    owner : str, optional
        The table's column that assigns each row to a worker.

    Returns
    -------
    Dataset

    Raises
    ------
    AsgradError
        If the dataset or file does not exist, or its content is invalid.
    """
    if is_frame(source) or label is not None or owner is not None:
        return _load_table(read_table(find_table(source, label), label, owner))
    if isinstance(source, Dataset):
        return source
    if isinstance(source, tuple) and len(source) == 2:
        return Dataset.of(*source)
    if not isinstance(source, str | Path):
        raise ArgumentTypeError(
            f"data must be a name, a path or (features, targets), got {short_repr(source)}."
        )
    if str(source) in BUNDLED:
        return BUNDLED[str(source)]()
    path = Path(os.path.expanduser(source))
    if file := _find_file(source):
        return _load_leaf(file) if is_leaf(file) else _load_libsvm(file)
    if source and os.path.isdir(path):
        if files := find_idx_files(path):
            return _load_idx(files, path.resolve().name)
        if is_leaf(path):
            return _load_leaf(path)
        raise AsgradError(
            f"data: {sanitize_name(str(path), 200)} is a folder. Give the path of a file in it, or "
            "of a folder with IDX files such as train-images-idx3-ubyte.gz or LEAF's JSON files."
        )
    if path.suffix or len(path.parts) > 1:
        raise AsgradError(f"data: no file {sanitize_name(str(path), 200)}.")
    raise unknown_name_error("data set", str(source), [*BUNDLED, *FETCHED])


def find_table(source: DataSource, label: str | None) -> Path | DataFrame:
    """Return the data frame or the path of the file that `source` names; raise for other data."""
    if is_frame(source):
        return cast(DataFrame, source)
    if isinstance(source, str | Path) and str(source) not in BUNDLED and not is_leaf(source):
        if file := _find_file(source):
            return file
        if not os.path.isdir(os.path.expanduser(source)):
            raise AsgradError(f"data: no file {sanitize_name(str(source), 200)}.")
    key = "owner" if label is None else "label"
    got = short_repr(str(source)) if isinstance(source, str | Path) else type(source).__name__
    raise AsgradError(
        f"{key}: applies only if the data is a CSV file, a Parquet file or a data frame, got "
        f"{got}; remove it."
    )


def is_leaf(source: str | Path) -> bool:
    """Return True if `source` is a file or folder in the JSON format of the LEAF benchmark."""
    path = Path(os.path.expanduser(source))
    if str(source) in ("", *BUNDLED) or not os.path.exists(path):
        return False
    return bool(find_leaf_files(path)[0]) and not find_idx_files(path)


def _find_file(source: str | Path) -> Path | None:
    """Return the file that `source` names, downloading it if necessary, or None."""
    path = Path(os.path.expanduser(source))
    if os.path.isfile(path):  # unlike Path.is_file, returns False for invalid file names
        return path
    return fetch(source) if isinstance(source, str) and is_fetched(source) else None


def synthetic(
    alpha: float,
    beta: float,
    *,
    n_workers: int = 10,
    n_rows: int = 200,
    n_features: int = 300,
    seed: int = 0,
) -> Dataset:
    """Generate the heterogeneous binary classification dataset Syn(α, β).

    B_i ~ N(0, β²); v_i ~ N(B_i, 1)^d; a_ij ~ N(v_i, diag(k^{−1.2})); u_i ~ N(0, α²);
    c_i ~ N(u_i, 1); w_i ~ N(u_i, 1)^d. The label is −1 with probability sigmoid(w_i·a_ij + c_i),
    and +1 otherwise.

    Parameters
    ----------
    alpha : float >= 0
        Standard deviation that controls how much the workers' true models differ.
    beta : float >= 0
        Standard deviation that controls how much the workers' features differ.
    n_workers : int >= 1
        Number of workers.
    n_rows : int >= 1
        Number of samples per worker.
    n_features : int >= 1
        Number of features d.
    seed : int >= 0
        Random seed.

    Returns
    -------
    Dataset
        The samples are grouped by worker, so use it with split="contiguous".

    References
    ----------
    AsGrad, arXiv 2310.20452, experiments. Deviations: none.
    """
    check_positive("synthetic", "alpha", alpha, zero=True)
    check_positive("synthetic", "beta", beta, zero=True)
    check_worker_count("synthetic", n_workers)
    for name, value in (("n_rows", n_rows), ("n_features", n_features)):
        check_integer("synthetic", name, value, minimum=1)
    n_numbers = n_workers * n_rows * n_features
    # Bytes per value: 8 in the blocks, 8 in their concatenation and 12 in the CSR matrix.
    check_memory(
        "synthetic", f"{n_numbers} features", 28 * n_numbers, "use fewer samples or features"
    )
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


def _parse_features(features: Any, name: str, where: _PositionFormatter) -> sparse.csr_matrix:
    """Return features as finite CSR rows of float64."""
    if sparse.issparse(features):
        _check_real(features.dtype, f"{name}: the features", "biuf")
    else:
        features = _to_float64(
            features,
            f"{name}: the features",
            "a table of numbers with rows of equal length (fill missing values, and encode "
            "strings, for example with pandas.get_dummies)",
            where,
        )
    if features.ndim != 2:
        raise AsgradError(
            f"{name}: the features must have two axes (rows, columns), got shape {features.shape}."
        )
    if not features.shape[1] <= MAX_COLUMNS:
        raise AsgradError(
            f"{name}: there must be at most {MAX_COLUMNS} columns, got {features.shape[1]}."
        )
    if hasattr(features, "check_format"):  # SciPy does not validate indices on construction
        try:
            features.copy().check_format(full_check=True)
        except ValueError as error:
            raise AsgradError(
                f"{name}: sparse features must have indices within their shape "
                f"{features.shape} and nondecreasing index pointers: {describe_error(error)}"
            ) from error
    rows = sparse.csr_matrix(features, dtype=np.float64, copy=True)
    rows.sum_duplicates()
    bad = ~(np.abs(rows.data) <= MAX_MAGNITUDE)
    if bad.any():
        position = int(np.argmax(bad))
        row = int(np.searchsorted(rows.indptr, position, side="right") - 1)
        raise AsgradError(
            f"{name}: features must be finite and at most {MAX_MAGNITUDE:g} in magnitude, got "
            f"{rows.data[position]} in "
            f"{where(row, int(rows.indices[position]))}.{_missing_value_hint(rows.data[position])}"
        )
    return rows


def _parse_targets(targets: ArrayLike, name: str, where: _PositionFormatter) -> np.ndarray:
    """Return targets as finite float64."""
    rule = (
        "numbers (encode labels first, for example with np.unique(labels, return_inverse=True)[1])"
    )
    values = _to_float64(targets, f"{name}: the targets", rule, where)
    bad = ~(np.abs(values) <= MAX_MAGNITUDE)
    if bad.any():
        row = int(np.argmax(bad))
        raise AsgradError(
            f"{name}: targets must be finite and at most {MAX_MAGNITUDE:g} in magnitude, got "
            f"{values.flat[row]} in {where(row, None)}.{_missing_value_hint(values.flat[row])}"
        )
    return values


def _missing_value_hint(number: float) -> str:
    """Return the hint to append to an error if `number` is NaN, otherwise ""."""
    return " Fill in missing values or drop their rows." if np.isnan(number) else ""


def _to_float64(values: Features, subject: str, rule: str, where: _PositionFormatter) -> np.ndarray:
    """Convert real values to a float64 array. Errors read "`subject` must be `rule`"."""
    if np.ma.is_masked(values):
        raise AsgradError(
            f"{subject} must have no masked entries. Fill them in or drop their rows."
        )
    try:
        array = np.asarray(values)
    except ValueError as error:  # rows of unequal length
        raise AsgradError(f"{subject} must be {rule}: {short_repr(str(error))}.") from error
    except (RuntimeError, TypeError) as error:  # tensors that NumPy cannot convert
        raise AsgradError(
            f"{subject} must be convertible to a NumPy array: "
            f"{describe_error(error).rstrip('.')}. For a tensor, pass "
            "tensor.detach().cpu().double()."
        ) from error
    for index, value in _find_non_numeric(array):
        at = f" in {where(index[0], index[1] if len(index) > 1 else None)}" if index else ""
        has_decimal_comma = isinstance(value, str) and re.fullmatch(r"\s*-?[\d.]*,\d+\s*", value)
        hint = " Read it with pandas.read_csv(..., decimal=',')." if has_decimal_comma else ""
        raise AsgradError(f"{subject} must be {rule}; got {short_repr(value)}{at}.{hint}")
    _check_real(array.dtype, subject, "biufO")
    with np.errstate(over="ignore"):  # a long double may become infinite, which callers reject
        numbers: np.ndarray = array.astype(np.float64)
    if array.dtype.kind in "iu" and array.size and not (np.abs(numbers) < _MAX_EXACT_INTEGER).all():
        raise AsgradError(
            f"{subject} must be integers below 2^53 in magnitude, which float64 represents "
            "exactly. Convert them to floats or renumber them."
        )
    return numbers


def _find_non_numeric(array: np.ndarray) -> Iterator[tuple[tuple[int, ...], object]]:
    """Yield the index and value of each string or other non-numeric element."""
    if array.dtype.kind not in "USO":
        return
    for index, value in np.ndenumerate(array.astype(object)):
        if value is None:  # NumPy converts None to NaN
            continue
        try:
            if isinstance(value, str | bytes):
                raise TypeError
            float(value)
        except (TypeError, ValueError, OverflowError):
            yield index, value


def _check_real(dtype: np.dtype, subject: str, kinds: str) -> None:
    """Raise unless the kind of `dtype` is one of `kinds`."""
    if dtype.kind not in kinds:
        raise AsgradError(f"{subject} must be real numbers, got {dtype}.")


def _load_libsvm(path: Path) -> Dataset:
    """Read a LIBSVM file as a dataset. Errors in its values name the line of the file."""
    try:
        features, targets, zero_based = read_libsvm(path)
    except AsgradError:
        if is_table_file(path):  # tried second, because a LIBSVM file may have any name
            read_table(path, None)  # raises an error that lists the columns
        raise

    def where(row: int, column: int | None) -> str:
        line = f"line {line_of_row(path, row)}"
        return line if column is None else f"{line}, index {column + (not zero_based)}"

    name = path.name.split(".")[0] or path.name
    try:
        data = Dataset.of(features, targets, name, where=where)
    except AsgradError as error:
        raise AsgradError(f"data: {path}: {str(error).removeprefix(name + ': ')}") from error
    return replace(data, zero_based=zero_based)


def _load_table(table: Table) -> Dataset:
    """Return a table as a dataset, with its text labels as classes."""
    if table.labels.dtype != object:
        return encode_table(table, None)
    names, n_rows = tuple(cells.sort_categories(table.labels)), table.labels.size
    if len(names) > min(MAX_CLASSES, max(20, n_rows / 2)):
        raise AsgradError(
            f"label: column {short_repr(table.label)} must hold numbers or at most {MAX_CLASSES} "
            f"classes that repeat, got {len(names)} different texts in {n_rows} rows: "
            f"{list_names(names, 3)}. Choose another column."
        )
    return encode_table(table, names)


def _load_leaf(path: Path) -> Dataset:
    """Read data of the LEAF benchmark. A square number of features may be used as an image."""
    name = path.stem if path.is_file() else path.resolve().name

    def read(files: list[Path]) -> Dataset:
        features, targets, owners, notes = read_leaf(files)

        def where(row: int, column: int | None) -> str:
            return f"a sample of user {short_repr(str(owners[row]))}"

        side = math.isqrt(features.shape[1])
        shape = (side, side) if side**2 == features.shape[1] else None
        data = Dataset.of(features, targets, name, where=where)
        return replace(data, owners=owners, image_shape=shape, notes=notes)

    training, test = find_leaf_files(path)
    return replace(read(training), test=read(test) if test else None)


def _load_idx(files: dict[str, Path], name: str) -> Dataset:
    """Read the training images of an IDX folder, and its test images if it has any."""

    def read(subset: str) -> Dataset:
        features, targets, shape = read_images(files, subset)
        return Dataset(features, targets, name, image_shape=shape)

    has_test = any(key.startswith("test") for key in files)
    return replace(read("train"), test=read("test") if has_test else None)


def _read_bundled(name: str, n_headers: int, loader: str) -> tuple[np.ndarray, np.ndarray]:
    """Read a dataset from scikit-learn's files directly; importing the package takes a second."""
    spec = find_spec("sklearn")
    try:
        path = Path(str(spec and spec.origin)).parent / "datasets" / "data" / name
        table = np.loadtxt(path, delimiter=",", skiprows=n_headers)
    except (OSError, ValueError):  # other versions may store the files elsewhere
        arrays = getattr(import_module("sklearn.datasets"), loader)(return_X_y=True)
        return arrays[0], arrays[1]
    return table[:, :-1], table[:, -1]


def _load_digits() -> Dataset:
    """Return the bundled handwritten digits, pixels scaled to [0, 1]."""
    features, targets = _read_bundled("digits.csv.gz", 0, "load_digits")
    return replace(Dataset.of(features / 16.0, targets, "digits"), image_shape=(8, 8))


def _load_breast_cancer() -> Dataset:
    """Return the bundled breast cancer data, every feature with mean 0 and variance 1."""
    features, targets = _read_bundled("breast_cancer.csv", 1, "load_breast_cancer")
    return Dataset.of(
        (features - features.mean(axis=0)) / features.std(axis=0), targets, "breast-cancer"
    )


BUNDLED: dict[str, Callable[[], Dataset]] = {
    "breast-cancer": _load_breast_cancer,
    "digits": _load_digits,
    FASHION_MNIST: lambda: _load_idx(find_idx_files(fetch_fashion_mnist()), FASHION_MNIST),
}
