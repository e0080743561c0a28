"""Construction of the initial model x0 from a name, a file or an array."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

from asgrad._base.files import read_arrays
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_integer,
    describe_error,
    short_repr,
    unknown_name_error,
)
from asgrad.kernels.random import Purpose, generator, stream_key

STARTS = ("normal", "ones", "zeros")
_CHUNK = 1 << 16  # values


def make_x0(caller: str, x0: ArrayLike | Path | None, dim: int, seed: int) -> np.ndarray | None:
    """Return the initial model as a new float64 array, or None if `x0` is None.

    Parameters
    ----------
    caller : str
        Name that prefixes error messages.
    x0 : str, path, array or None
        "zeros", "ones", "normal" (x_0 ~ N(0, I), unscaled), an array of shape (dim,), or the path
        of a .npy file or of a run's model.safetensors. A leading ~ is expanded.
    dim : int
        Number of model parameters.
    seed : int >= 0
        Seeds the random stream used by "normal".

    Raises
    ------
    AsgradError
        If the name is unknown, the file is unreadable, the shape is wrong or a value is not finite.
    """
    check_integer(caller, "seed", seed, minimum=0)
    if x0 is None:
        return None
    if not isinstance(x0, str | Path):
        return validate_model(caller, x0, dim).copy()
    if x0 == "zeros":
        return np.zeros(dim)
    if x0 == "ones":
        return np.ones(dim)
    if x0 == "normal":
        rng = generator(stream_key(seed, Purpose.START))
        return rng.normal(size=dim)
    path = Path(os.path.expanduser(x0))
    if path.is_dir():
        raise AsgradError(
            f"{caller}: x0 must be a file, got the folder {short_repr(str(path))}. Give the "
            "path of a file in it."
        )
    if not os.path.isfile(path):
        if path.suffix or len(path.parts) > 1:
            raise AsgradError(f"{caller}: x0: no file {short_repr(str(path))}.")
        raise unknown_name_error("x0", str(x0), [*STARTS, "a .npy file"])
    return validate_model(f"{caller}: {path}", _read(caller, path), dim).copy()


def validate_model(caller: str, x0: ArrayLike, dim: int, dtype: str = "float64") -> np.ndarray:
    """Return `x0` as a finite array of shape (dim,), copying only if necessary.

    The result is float64, unless `x0` already has the floating-point type `dtype`.
    """
    try:
        array = np.asarray(x0)
        if np.ma.is_masked(x0) or array.dtype.kind not in "biufO":
            raise TypeError
        # A memory-mapped file of the wrong shape may be too large to convert.
        is_converted = (array.shape == (dim,) and array.dtype != dtype) or array.dtype.kind == "O"
        model: np.ndarray = np.asarray(array, np.float64) if is_converted else array
    except TypeError, ValueError, OverflowError:
        hint = "; names, files and state_dicts are accepted only by the x0 argument of a problem"
        raise ArgumentTypeError(
            f"{caller}: x0 must be an array of numbers, got {short_repr(x0)}"
            f"{hint if isinstance(x0, str | Path | Mapping) else ''}."
        ) from None
    if model.shape != (dim,):
        raise AsgradError(f"{caller}: x0 must have shape ({dim},), got {model.shape}.")
    if not (np.isfinite(model.min()) and np.isfinite(model.max())):  # needs no temporary array
        raise AsgradError(f"{caller}: x0 must be finite.")
    return model


def hash_model(x: np.ndarray) -> str:
    """Return the SHA-256 that `fingerprint.hash_arrays` gives for a model converted to float64.

    The conversion is done in chunks, so that a large model is not copied.
    """
    digest = hashlib.sha256(f"{np.dtype(np.float64).str}{x.shape}".encode())
    for begin in range(0, x.size, _CHUNK):
        digest.update(np.ascontiguousarray(x[begin : begin + _CHUNK], np.float64).data)
    return f"sha256:{digest.hexdigest()}"


def _read(caller: str, path: Path) -> np.ndarray:
    """Return the array in a .npy file (memory-mapped) or in a run's model.safetensors."""
    if path.suffix == ".safetensors":
        arrays = read_arrays(path)
        if list(arrays) != ["model"]:
            raise AsgradError(
                f"{caller}: x0: {path} must contain a single array named 'model', got "
                f"{short_repr(list(arrays))}."
            )
        return arrays["model"]
    try:
        array: np.ndarray = np.lib.format.open_memmap(path, mode="r")
    except OSError as error:  # for example, the file exceeds the address space
        raise AsgradError(f"{caller}: x0: {path} cannot be read: {error.strerror}.") from error
    except Exception as error:  # NumPy raises many exception types
        raise AsgradError(
            f"{caller}: x0: {path} is not a numeric .npy file as written by np.save: "
            f"{describe_error(error)}"
        ) from error
    return array
