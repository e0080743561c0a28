"""Images from arrays with their own axes, from .npz files, and from tables of pixels."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np
from numpy.lib import format as npy

from asgrad._utils.system import check_memory
from asgrad._utils.tables.names import list_names, name_key
from asgrad.errors import AsgradError, describe_error, short_repr, warn
from asgrad.problems.datasets.column_roles import DATES, IDENTIFIERS, INDEXES, is_missing
from asgrad.problems.datasets.dataset import MEMORY_PER_VALUE, Dataset, to_array
from asgrad.problems.datasets.table import Table

_MAX_CHANNELS, _MIN_SIDE = 4, 8  # of images whose channels come first
_NPZ_KEYS = ("x_{}", "y_{}"), ("{}_images", "{}_labels")  # as in Keras, and in MedMNIST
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
    """Return an array or a tensor of images as rows, with the channels last."""
    array = to_array(images, f"{name}: the images", "arrays of equal shape")
    if not 2 <= array.ndim <= 4:
        raise AsgradError(f"{name}: the images must have 2 to 4 axes, got shape {array.shape}.")
    if has_channels_first(array.shape[1:]):
        array = np.moveaxis(array, 1, -1)
    if getattr(labels, "shape", ())[1:] == (1,):
        labels = to_array(labels, f"{name}: the targets", "numbers").ravel()
    shape = array.shape[1:3] if array.shape[3:] == (1,) else array.shape[1:]
    data = Dataset.of(array.reshape(len(array), math.prod(shape)), labels, name)
    return replace(data, image_shape=shape if len(shape) > 1 else None)


def read_npz(path: Path, subset: str) -> Dataset | None:
    """Read the subset "train" or "test" of an .npz file, if it has one. Bytes are scaled."""
    try:
        with ZipFile(path) as file:
            names = [name.removesuffix(".npy") for name in file.namelist()]
            pairs = [[key.format(subset) for key in keys] for keys in _NPZ_KEYS]
            pair = next(filter(set(names).issuperset, pairs), None)
            if pair is None and subset == "test" and {keys[0] for keys in pairs}.isdisjoint(names):
                return None
            if pair is None:
                raise AsgradError(
                    f"data: {path} must hold the arrays {', or '.join(map(' and '.join, pairs))}, "
                    f"got {list_names(names, 6) or 'none'}. Name them so in np.savez."
                )
            images, labels = (_read_member(file, path, key) for key in pair)
    except AsgradError:
        raise
    except Exception as error:  # each decompressor, and NumPy's parser, has its own errors
        raise AsgradError(
            f"data: {path} cannot be read: {describe_error(error).rstrip('.')}. Save arrays of "
            "numbers with np.savez."
        ) from error
    data = from_arrays(images, labels, path.stem)
    if images.dtype != np.uint8:
        return data
    data.features.data /= 255
    return replace(data, notes=(f"the bytes of {path.name} are divided by 255",))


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
    """Return the rows of a table as images in [0, 1], with the pixel columns of `training`."""
    assert data.table is not None
    names = _list_pixels(training)
    numbers = [int(match[1]) for match in map(_NUMBERED.fullmatch, names) if match]
    if data.table is training and len(numbers) == len(names) and numbers != sorted(numbers):
        warn(
            f"data: the pixels of {data.name} are read in the order of its columns, but their "
            f"names are not in order: {list_names(names, 4)}. Sort them by row and column."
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
    pixels = np.empty((data.targets.size, len(names)), np.uint8, order="F")
    for index, name in enumerate(names):
        values = data.table.columns.get(name, columns[name_key(name)])
        if (wrong := values[~np.isin(values, np.arange(256))]).size:
            raise AsgradError(
                f"data must be images, so the columns of {data.name} must hold integers from 0 to "
                f"255, got {short_repr(wrong.item(0))} in {short_repr(name)}. Exclude other "
                "columns with --drop (drop= in Python), or save other pixel values as an .npz "
                "file. For other data, use Perceptron (--problem perceptron)."
            )
        pixels[:, index] = values
    features = Dataset.of(pixels, data.targets, data.name).features
    features.data /= 255
    note = f"{len(names)} columns are read as pixels, row by row, and divided by 255"
    return replace(
        data, features=features, image_shape=(side, side) if side**2 == len(names) else None,
        columns=None, table=None, preprocessing=None, notes=(*data.notes, note),
    )  # fmt: skip
