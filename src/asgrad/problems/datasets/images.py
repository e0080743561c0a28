"""Images from arrays with their own axes, from .npz files, and from tables of pixels."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np
from numpy.lib import format as npy

from asgrad._base.system import check_memory
from asgrad._base.tables.names import list_names, name_key
from asgrad.errors import AsgradError, describe_error, short_repr
from asgrad.problems.datasets.categories import respell, sort_categories, to_text
from asgrad.problems.datasets.column_roles import DATES, IDENTIFIERS, INDEXES, is_missing
from asgrad.problems.datasets.dataset import MEMORY_PER_VALUE, Dataset, to_array
from asgrad.problems.datasets.stored_preparation import get_stored_preparation
from asgrad.problems.datasets.table import Table

_MAX_CHANNELS, _MIN_SIDE = 4, 8  # of images whose channels come first
_IMAGE_KEYS = "x_{}", "{}_images", "{}_x", "images_{}"  # the first two as in Keras and MedMNIST
_LABEL_KEYS = "y_{}", "{}_labels", "{}_y", "labels_{}"
_NUMBERED = re.compile(r"\D*(\d{1,9})")


def has_channels_first(shape: tuple[int, ...]) -> bool:
    """Return True if the `shape` of an image has PyTorch's order."""
    return len(shape) == 3 and shape[0] <= _MAX_CHANNELS and min(shape[1:]) >= _MIN_SIDE


def holds_images(source: Any) -> bool:
    """Return True for a pair of labels and images that are not flattened, or a list of them."""
    if not (isinstance(source, tuple) and len(source) == 2):
        return False
    if isinstance(images := source[0], list) and images:
        return getattr(images[0], "ndim", 0) > 1
    return getattr(images, "ndim", 0) > 2


def from_arrays(images: Any, labels: Any, name: str = "data") -> Dataset:
    """Return images as unscaled rows, with the channels last. Labels may be text or one-hot."""
    array = to_array(images, f"{name}: the images", "arrays of equal shape")
    if not 2 <= array.ndim <= 4:
        raise AsgradError(f"{name}: the images must have 2 to 4 axes, got shape {array.shape}.")
    if has_channels_first(array.shape[1:]):
        array = np.moveaxis(array, 1, -1)
    shape = array.shape[1:3] if array.shape[3:] == (1,) else array.shape[1:]
    targets, names = _parse_labels(labels, name)
    data = Dataset.of(array.reshape(len(array), math.prod(shape)), targets, name)
    return replace(data, image_shape=shape if len(shape) > 1 else None, class_names=names)


def _parse_labels(labels: Any, name: str) -> tuple[np.ndarray, tuple[str, ...] | None]:
    """Return the targets, and the names of the classes if the labels are text."""
    values = to_array(labels, f"{name}: the targets", "numbers")
    if values.shape[1:] == (1,):
        values = values.ravel()
    elif values.ndim == 2 and np.isin(values, (0, 1)).all() and (values.sum(axis=1) == 1).all():
        values = values.argmax(axis=1)
    if values.ndim != 1 or not all(isinstance(value, str | bytes) for value in values):
        return values, None
    with suppress(ValueError):  # as in a table, numbers may be written as text
        return values.astype(np.float64), None
    texts = np.array([v.decode(errors="replace") if isinstance(v, bytes) else v for v in values])
    names = tuple(sort_categories(texts.tolist()))
    return np.array([*map({text: i for i, text in enumerate(names)}.get, texts)]), names


def match_images(caller: str, test: Dataset, training: Dataset) -> Dataset:
    """Return `test` with the class numbers of `training`; raise if its images have other sides."""
    shapes = [data.image_shape[:2] for data in (training, test) if data.image_shape]
    if len(set(shapes)) > 1 and not get_stored_preparation():
        expected, found = (f"{height} × {width}" for height, width in shapes)
        raise AsgradError(
            f"{caller}: the images must have the {expected} pixels of the training images, got "
            f"{found}. Transpose or resize them."
        )
    if test.class_names in (None, training.class_names):
        return test
    known = training.class_names or ()
    labels = respell(to_text(np.array(test.class_names, object)), known)
    if unknown := sorted(set(labels).difference(known)):
        raise AsgradError(
            f"{caller}: labels must be those of the training data, "
            f"{list_names(known) or 'numbers'}; got {list_names(unknown, 5)}."
        )
    numbers = np.array([known.index(label) for label in labels], np.float64)
    return replace(test, targets=numbers[test.targets.astype(np.int64)], class_names=known)


def read_npz(path: Path, subset: str, *, needs_labels: bool = True) -> Dataset | None:
    """Read the subset "train" or "test" of an .npz file, if it has one, without scaling it.

    Unless it `needs_labels`, absent ones are NaN.
    """
    try:
        with ZipFile(path) as file:
            names = [name.removesuffix(".npy") for name in file.namelist()]
            key, label_key = (_find_key(names, keys, subset) for keys in (_IMAGE_KEYS, _LABEL_KEYS))
            if key is None and subset == "test":
                return None
            key = names[0] if len(names) == 1 and not needs_labels else key
            if key is None or (label_key is None and needs_labels):
                raise AsgradError(
                    f"data: {path} must hold the arrays x_{subset} and y_{subset}, or "
                    f"{subset}_images and {subset}_labels, got {list_names(names, 6) or 'none'}. "
                    "Name them so in np.savez."
                )
            images = _read_member(file, path, key)
            labels = (
                _read_member(file, path, label_key) if label_key else np.zeros(images.shape[:1])
            )
    except AsgradError:
        raise
    except Exception as error:  # each decompressor, and NumPy's parser, has its own errors
        raise AsgradError(
            f"data: {path} cannot be read: {describe_error(error).rstrip('.')}. Save arrays of "
            "numbers with np.savez."
        ) from error
    data = from_arrays(images, labels, path.stem)
    return replace(
        data, targets=data.targets if label_key else data.targets * np.nan,
        _stored_as="bytes" if images.dtype == np.uint8 else "numbers",
        _is_respelled=subset == "test" and key not in ("x_test", "test_images"),
    )  # fmt: skip


def _find_key(names: list[str], patterns: tuple[str, ...], subset: str) -> str | None:
    """Return the array of a `subset`, in any letter case. That of training may have no suffix."""
    wanted = [pattern.format(subset) for pattern in patterns]
    if subset == "train":
        wanted += [pattern.format("").strip("_") for pattern in patterns]
    by_key = {name.casefold().replace("_", ""): name for name in names}
    return next(filter(None, (by_key.get(key.replace("_", "")) for key in wanted)), None)


def _read_member(file: ZipFile, path: Path, key: str) -> np.ndarray:
    """Return an array of an .npz file. Its size is checked before it is unpacked."""
    with file.open(f"{key}.npy") as member:
        is_first = npy.read_magic(member) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_first else npy.read_array_header_2_0
        shape, _, dtype = read_header(member)
        n_bytes = math.prod(shape) * (dtype.itemsize + MEMORY_PER_VALUE)
        check_memory("data", f"reading {key} of {path}", n_bytes, "use fewer samples")
        member.seek(0)
        return npy.read_array(member, allow_pickle=False)


def _list_pixels(table: Table) -> list[str]:
    """Return the names of the columns of pixels. Unlike other features, they may be constant."""
    names = (n for n, role in table.roles.items() if role not in (INDEXES, IDENTIFIERS, DATES))
    return [name for name in names if not is_missing(table.columns[name]).all()]


def from_table(data: Dataset, training: Table) -> Dataset:
    """Return the rows of a table as unscaled images, with the pixel columns of `training`."""
    assert data.table is not None
    names = _list_pixels(training)
    numbers = [int(match[1]) for match in map(_NUMBERED.fullmatch, names) if match]
    is_unordered = len(numbers) == len(names) and numbers != sorted(numbers)
    if data.table is training and is_unordered and not get_stored_preparation():
        raise AsgradError(
            f"the pixel columns of {data.name} must be in the order of their numbers, got "
            f"{list_names(names, 4)}. Sort them by row and column, or rename them."
        )
    columns = {name_key(name): values for name, values in data.table.columns.items()}
    side = math.isqrt(len(names))
    # A few other columns are ignored, as in any test table, but larger images add a row of pixels.
    others = columns.keys() - set(map(name_key, training.header))
    if len(others) >= side or not columns.keys() >= set(map(name_key, names)):
        raise AsgradError(
            f"{data.name} must have the {len(names)} pixel columns of the training table, got "
            f"{len(columns)} columns: {list_names(list(data.table.columns), 4)}."
        )
    pixels = np.empty((data.targets.size, len(names)), order="F")
    for index, name in enumerate(names):
        values = data.table.columns.get(name, columns[name_key(name)])
        if (wrong := values if values.dtype == object else values[np.isnan(values)]).size:
            raise AsgradError(
                f"data must be images, so the columns of {data.name} must hold numbers, got "
                f"{short_repr(wrong.item(0))} in {short_repr(name)}. Exclude other columns with "
                "--drop (drop= in Python). For other data, use Perceptron (--problem perceptron)."
            )
        pixels[:, index] = values
    features = Dataset.of(pixels, data.targets, data.name).features
    notes = [f"{len(names)} columns are read as pixels, row by row"]
    if dropped := sorted(training.roles.keys() - set(names)):
        notes.append(f"dropped columns that are no pixels: {list_names(dropped, 4)}")
    return replace(
        data, features=features, image_shape=(side, side) if side**2 == len(names) else None,
        columns=None, table=None, preprocessing=None, notes=(*data.notes, *notes),
        _stored_as="bytes" if np.isin(features.data, np.arange(256)).all() else "numbers",
    )  # fmt: skip
