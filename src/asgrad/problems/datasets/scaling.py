"""The one divisor of images, and of a network's features that are far from unit scale.

It is chosen from the values of the training set, whatever their dtype or container. Test sets and
new rows get the same one. Columns of very different sizes are no pixels, and get one each.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from asgrad.errors import AsgradError
from asgrad.problems.datasets.dataset import Dataset
from asgrad.problems.datasets.stored_preparation import get_stored_preparation

_MEASURED_VALUES, _MIN_MEASURED_ROWS = 200_000, 50
_MAX_UNIT = 3  # root mean square of the nonzero values; standardized images have about 1
_MIN_PEAK = 0.1
_MAX_MAGNITUDE = 10  # root mean square of a typical row; the bytes of MNIST have about 80
_MIN_PIXELS, _MIN_BRIGHT = 16, 0.25
_MAX_SHIFT = 0.25  # in standard deviations of a typical training row
_CLEAR_RATIO, _DARK_RATIO, _MIN_DARK_ROWS = 8, 100, 10


class Scale(NamedTuple):
    """The values of a dataset before they were divided."""

    low: float
    high: float
    typical: float
    """The median of the largest magnitudes of the rows that are not empty."""
    are_integers: bool
    levels: Any = ()
    """The least, median and largest value of the rows' means, deviations and minima."""

    @property
    def peak(self) -> float:
        return max(-self.low, self.high)

    @classmethod
    def of(cls, data: Dataset) -> Scale:
        if isinstance(divisor := data.divisor or 1.0, list):
            return cls.of(rescale(data, 1.0))
        values = data.features.data
        low = values.min(initial=np.inf if values.size == np.prod(data.features.shape) else 0)
        rows = _sample_rows(data)
        ends = low, values.max(initial=low), np.median(_list_peaks(rows))
        are_integers = np.array_equal(np.round(rows.data * divisor) / divisor, rows.data)
        # Rounding removes the error of dividing and multiplying again.
        least, most, typical = (float(f"{end * divisor:.15g}") for end in ends)
        means, squares = (np.ravel(each.mean(axis=1)) for each in (rows, rows.power(2)))
        levels = means, np.abs(squares - means**2) ** 0.5, rows.min(axis=1).toarray()[:, 0]
        is_telling = rows.shape[0] >= _MIN_DARK_ROWS and rows.shape[1] >= _MIN_PIXELS
        ranges = np.quantile(levels, [0, 0.5, 1], axis=1) * divisor
        return cls(least, most, typical, are_integers, ranges.tolist() if is_telling else ())


def scale_features(data: Dataset, *, is_image: bool = False, is_network: bool = False) -> Dataset:
    """Return training data with its divisor, if it holds images or is unsuitable for a network."""
    if data.table is not None:  # it is standardized
        return data
    divisor = get_stored_preparation().get(name_divisor(data), data.divisor)
    if divisor is None and (is_image or (is_network and _needs_scaling(data))):
        divisor = _choose_divisor(data)
    return rescale(data, divisor or 1.0) if divisor or is_network else data


def name_divisor(data: Dataset) -> str:
    """Return the key under which a run stores the divisor of `data`."""
    return "byte divisor" if data._stored_as == "bytes" else "divisor"


def holds_pixels(data: Dataset) -> bool:
    """Return True for images, and for long rows of integers from 0 to 255."""
    if data.image_shape or data.features.shape[1] < _MIN_PIXELS:
        return bool(data.image_shape)
    scale = Scale.of(data)
    return scale.are_integers and 0 <= scale.low <= scale.high <= 255 and not is_uneven(data)


def is_uneven(data: Dataset) -> bool:
    """Return True if a few columns are far larger than the others, unlike the pixels of images."""
    if data.image_shape or not get_stored_preparation().get("uneven columns", True):
        return False
    rows = _sample_rows(data)
    is_large = _CLEAR_RATIO * _list_peaks(rows.T) >= np.quantile(_list_peaks(rows), 0.95)
    return bool(is_large.mean() < (_MIN_BRIGHT if rows.shape[1] >= _MIN_PIXELS else 1))


def rescale(data: Dataset, divisor: float | list[float]) -> Dataset:
    """Return `data` with its original values divided by `divisor`."""
    rows, old = data.features, data.divisor or 1.0
    if divisor != old:
        values = rows.data
        was, new = (np.take(d, rows.indices) if isinstance(d, list) else d for d in (old, divisor))
        if old != 1:
            integers = np.round(values * was)  # the product may be off in the last bit
            values = np.where(integers / was == values, integers, values * was)
        rows = sparse.csr_matrix((values / new, rows.indices, rows.indptr), rows.shape)
    return replace(data, features=rows, divisor=divisor)


def scale_like(caller: str, rows: Dataset, training: Dataset) -> Dataset:
    """Return test `rows` with the divisor of `training`; raise if they have another scale."""
    if training.divisor is None and rows.divisor is None:
        return rows
    if (stored := get_stored_preparation().get(name_divisor(rows))) is not None:
        return rescale(rows, stored)
    trained, found = Scale.of(training), Scale.of(rows)
    # Arrays in [0, 1] are what `load` returns for a file of bytes, so the two belong together.
    kinds = {training._stored_as: trained, rows._stored_as: found}
    if kinds.keys() == {"bytes", ""} and kinds["bytes"].high > 127:
        array = kinds[""]
        if array.low >= 0 and array.high <= 1 and not array.are_integers:
            return rescale(rows, 255.0 if rows._stored_as else 1.0)
    if not get_stored_preparation():  # a stored run has accepted these rows
        check_scale(caller, found, rows.targets.size, trained)
    return rescale(rows, training.divisor or 1.0)


def check_scale(caller: str, found: Scale, n_rows: int, trained: Scale) -> None:
    """Raise if new rows clearly have another scale than the `trained` ones.

    Small values may be dark images, unless they are fractions of integer pixels, or many and tiny.
    """
    are_fractions = trained.are_integers and not found.are_integers
    is_small = (
        found.peak < min(_MAX_UNIT, trained.typical / _CLEAR_RATIO)
        if are_fractions
        else n_rows >= _MIN_DARK_ROWS and 0 < found.peak < trained.typical / _DARK_RATIO
    )
    if is_small or found.typical > _CLEAR_RATIO * trained.peak > 0 or _is_shifted(found, trained):
        raise AsgradError(
            f"{caller}: the features must have the scale of the training data, {trained.low:.3g} "
            f"to {trained.high:.3g}, got {found.low:.3g} to {found.high:.3g}. Scale, shift and "
            "invert both in the same way, or neither."
        )


def _is_shifted(found: Scale, trained: Scale) -> bool:
    """Return True if the typical new row is unlike all training rows, and not just darker."""
    if not (found.levels and trained.levels):
        return False
    (low, middle, high), typical = np.array(trained.levels), np.array(found.levels[1])
    is_dark = trained.low <= found.low and found.high < trained.high and typical[0] < middle[0]
    margin = np.maximum(_MAX_SHIFT * middle[1], (high - low) / 2)  # a trend continues
    below = margin * [1, 1, _CLEAR_RATIO]  # added noise lowers the minima
    is_outside = ((typical < low - below) | (typical > high + margin)).any()
    return bool(is_outside and middle[1] > 0 and not is_dark)


def _needs_scaling(data: Dataset) -> bool:
    """Return True for pixels, and for features too large or small for a network's weights."""
    magnitude = np.median(np.ravel(_sample_rows(data).power(2).mean(axis=1))) ** 0.5
    return bool(magnitude > _MAX_MAGNITUDE or Scale.of(data).peak < _MIN_PEAK or holds_pixels(data))


def _choose_divisor(data: Dataset) -> float | list[float]:
    """Return 1 near unit scale, 255 for bytes that use most of their range, or else the peak."""
    if is_uneven(data):
        peaks = abs(data.features).max(axis=0).toarray()[0]
        return np.where(peaks > 0, peaks, 1).tolist()
    peak, rows = Scale.of(data).peak, _sample_rows(data)
    usual = float(np.quantile(_list_peaks(rows), 0.99, method="lower"))
    if peak > 255 and peak > _CLEAR_RATIO * usual > 0:  # a faulty pixel must not dim all images
        peak = usual
    values = rows.data[(rows.data != 0) & (np.abs(rows.data) <= peak)]
    if not values.size or (peak >= _MIN_PEAK and np.mean(values**2) <= _MAX_UNIT**2):
        return 1.0
    return 255.0 if 127 < peak < 255 else peak


def _sample_rows(data: Dataset) -> sparse.csr_matrix:
    """Return evenly spaced rows, few enough that measuring them takes little memory."""
    n_rows = max(_MIN_MEASURED_ROWS, _MEASURED_VALUES // data.features.shape[1])
    return data.features[:: max(1, data.targets.size // n_rows)]


def _list_peaks(rows: sparse.csr_matrix) -> np.ndarray:
    """Return the largest magnitude of each row that is not empty, or a single zero."""
    peaks = abs(rows).max(axis=1).data
    return np.asarray(peaks) if peaks.size else np.zeros(1)
