"""Reader for folders of images in the IDX format, as MNIST and Fashion-MNIST are published."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import NamedTuple

import numpy as np
from scipy import sparse

from asgrad._base.system import check_memory
from asgrad._base.text_io import open_decompressed
from asgrad.errors import AsgradError

MAX_IDX_VALUES = 2**31 - 1
_FILE_NAME = re.compile(
    r"(?:.+-)?(?P<subset>train|t10k|test)-(?P<kind>images|labels)[-.]idx\d-ubyte(\.gz|\.bz2|\.xz)?"
)
_UNSIGNED_BYTES = b"\0\0\x08"  # the start of the header; the number of axes follows
_MEMORY_PER_VALUE = 26  # the byte, its mask, and an entry of a CSR matrix and of its copy


class Images(NamedTuple):
    """Grayscale images as CSR rows of their bytes, their labels, and (height, width)."""

    features: sparse.csr_matrix
    targets: np.ndarray
    shape: tuple[int, int]


def find_idx_files(folder: Path) -> dict[str, Path]:
    """Return the IDX files in `folder` or its subfolder raw/, by keys such as "test labels"."""
    files: dict[str, Path] = {}
    # In sorted order, an extracted file precedes its archive.
    for path in (*sorted(folder.glob("*-ubyte*")), *sorted(folder.glob("raw/*-ubyte*"))):
        if (match := _FILE_NAME.fullmatch(path.name)) and path.is_file():
            key = f"{match['subset'].replace('t10k', 'test')} {match['kind']}"
            first = files.setdefault(key, path)
            if not path.name.startswith(first.name[: first.name.rindex("idx") - 1]):
                raise AsgradError(
                    f"data: {folder} must hold one dataset, got {first.name} and {path.name}. "
                    "Move each dataset to its own folder."
                )
    return files


def reject_idx_file(path: Path) -> None:
    """Raise if `path` is named like one file of an IDX folder."""
    if _FILE_NAME.fullmatch(path.name):
        raise AsgradError(
            f"data: {path} is a single IDX file; pass the folder that holds the images and their "
            f"labels, {path.absolute().parent}."
        )


def read_images(files: dict[str, Path], subset: str, *, needs_labels: bool = True) -> Images:
    """Read the subset "train" or "test" of the files that `find_idx_files` returned.

    Unless it `needs_labels`, absent ones are NaN.
    """
    for kind, n_axes in (("images", 3), ("labels", 1))[: 1 + needs_labels]:
        if f"{subset} {kind}" not in files:
            name = f"{subset.replace('test', 't10k')}-{kind}-idx{n_axes}-ubyte"
            folder = next(iter(files.values())).parent
            raise AsgradError(f"data: {name} is missing from {folder}; add it, plain or as .gz.")
    path = files[f"{subset} images"]
    labels = _read_array(file, 1) if (file := files.get(f"{subset} labels")) else None
    images = _read_array(path, 3)
    labels = np.full(len(images), np.nan) if labels is None else labels
    n_images, height, width = images.shape
    if n_images != labels.size:
        raise AsgradError(
            f"data: {path} must have one image per label, got {n_images} images and "
            f"{labels.size} labels. Use the files of one dataset."
        )
    # Several times faster than SciPy's conversion, which goes through 64-bit coordinates.
    pixels = images.reshape(n_images, -1)
    is_stored = pixels != 0
    columns = np.broadcast_to(np.arange(height * width, dtype=np.int32), pixels.shape)[is_stored]
    bounds = np.append(0, np.cumsum(np.count_nonzero(is_stored, axis=1)))
    features = sparse.csr_matrix((pixels[is_stored] * 1.0, columns, bounds), shape=pixels.shape)
    return Images(features, labels.astype(np.float64), (height, width))


def _read_array(path: Path, n_axes: int) -> np.ndarray:
    """Return the uint8 array in an IDX file. Its size is checked before its content is read."""
    hint = "Download or extract it again."
    try:
        with open_decompressed(path) as file:
            header = file.read(4 + 4 * n_axes)
            if len(header) < 4 + 4 * n_axes or header[:4] != _UNSIGNED_BYTES + bytes([n_axes]):
                if header[:4] == _UNSIGNED_BYTES + b"\x04":
                    hint = "Save color images as an .npz file instead."
                raise AsgradError(
                    f"data: {path} must be an IDX file of unsigned bytes that starts with "
                    f"0x0000080{n_axes}, got 0x{header[:4].hex()}. {hint}"
                )
            shape = np.frombuffer(header, ">u4", offset=4).tolist()
            size = math.prod(shape)
            if not 0 < size <= MAX_IDX_VALUES:
                raise AsgradError(
                    f"data: {path} must hold 1 to {MAX_IDX_VALUES:,} values, got the shape "
                    f"{tuple(shape)}. {hint}"
                )
            check_memory("data", f"reading {path}", _MEMORY_PER_VALUE * size)
            content = file.read(size + 1)
    except OSError as error:
        reason = getattr(error, "strerror", None) or error
        raise AsgradError(f"data: {path} cannot be read: {reason}. {hint}") from error
    if len(content) != size:
        raise AsgradError(
            f"data: {path} must hold the {size} values that its header declares, got "
            f"{len(content) if len(content) < size else 'more'}. {hint}"
        )
    return np.frombuffer(content, np.uint8).reshape(shape)
