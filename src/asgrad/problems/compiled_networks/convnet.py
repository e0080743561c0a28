"""A compiled convolutional network: strided convolutions before the layers of a perceptron."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar, cast

import numpy as np
from numpy.typing import ArrayLike

from asgrad.errors import ArgumentTypeError, AsgradError, check_integer, short_repr, warn
from asgrad.problems.compiled_networks.convolutions import count_patches, count_weights
from asgrad.problems.compiled_networks.perceptron import Perceptron
from asgrad.problems.datasets.dataset import Dataset, Features
from asgrad.problems.datasets.holdout import load_test_set
from asgrad.problems.datasets.images import from_table, has_channels_first, holds_images
from asgrad.problems.datasets.loading import DataSource, load, names_images
from asgrad.problems.datasets.stored_preparation import get_stored_preparation
from asgrad.problems.datasets.table import is_frame
from asgrad.problems.datasets.table_options import Column, Columns, Marks
from asgrad.problems.split import DEFAULT_SPLIT

_BLOCK = 256  # images whose patches NumPy holds at once


class ConvNet(Perceptron):
    """A convolutional network for images, compiled like `Perceptron`. It needs no PyTorch.

    Each convolution has 3 × 3 filters, stride 2, padding 1, biases and ReLU, so it halves both
    sides, rounding up. The layers of a `Perceptron` follow. There is no pooling or normalization.

    The model vector holds each convolution as a matrix W of shape (9 c_in, c_out), followed by its
    biases. The rows of W are ordered by the filter's row, its column and the input channel. The
    first dense layer reads its input by row, column and channel too.

    Parameters
    ----------
    data, targets
        "digits", "fashion-mnist", a folder of IDX files, an .npz file, a table of pixels, or arrays
        or tensors of images; see the notes and `asgrad.problems.load`.
    channels : sequence of int >= 1
        Output channels of each convolution.
    hidden : sequence of int >= 1
        Width of each hidden layer after the convolutions.
    image_shape : (int, int) or (int, int, int), optional
        Height, width and, with color, the channels, which vary fastest within a row of the data.
        Flattened arrays require it, and so do tables of images that have color or are not square.
        Default: the dataset's own shape.
    label, owner, drop, features, missing, decimal, header
        For a table of pixels only; see `Softmax`.
    n_workers, split, alpha, equal, test, batch, reshuffle
        See `Softmax`.
    x0, redraw_x0, gradient_norm, evaluation_rows, seed, fused
        See `Perceptron`. A convolution's default parameters are uniform in ±1/√(9 c_in).

    Raises
    ------
    AsgradError
        If the data are not images, a convolution would get a single pixel, or a parameter is
        invalid.

    Notes
    -----
    An array of images, also in `test`, has the shape (n, height, width) or (n, height, width,
    channels). With at most 4 channels and at least 8 × 8 pixels, it may have PyTorch's shape
    (n, channels, height, width). All images are scaled by one rule; see `asgrad.problems.load`.

    In a table, the label, the owner, row counters, identifiers, dates and empty columns are not
    pixels. All other columns must hold numbers. They are read in their order.

    Building the problem takes up to 24 bytes of memory per value of an array, and it keeps 12.

    Examples
    --------
    Two convolutions reduce 8 × 8 pixels to 2 × 2, so there are 10 · 4 + 37 · 8 + 33 · 10 weights.

    >>> ConvNet("digits", channels=(4, 8), n_workers=4).dim
    666
    """

    name: ClassVar[str] = "convnet"

    def __init__(
        self,
        data: DataSource | Features,
        targets: ArrayLike | None = None,
        *,
        channels: Sequence[int] = (16, 16),
        hidden: Sequence[int] = (),
        image_shape: Sequence[int] | None = None,
        label: Column | None = None,
        owner: Column | None = None,
        drop: Columns | None = None,
        features: Columns | None = None,
        missing: Marks | None = None,
        decimal: str | None = None,
        header: bool | None = None,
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
        self.channels = _check_counts("channels", channels, "one or more integers", 1, math.inf)
        self.image_shape: tuple[int, ...] = ()
        if image_shape is not None:
            rule = "height, width and optionally channels"
            self.image_shape = _check_counts("image_shape", image_shape, rule, 2, 3)
        super().__init__(
            data, targets, label=label, owner=owner, drop=drop, features=features, missing=missing,
            decimal=decimal, header=header, hidden=hidden, n_workers=n_workers, split=split,
            alpha=alpha, equal=equal, test=test, batch=batch, reshuffle=reshuffle, x0=x0,
            redraw_x0=redraw_x0, gradient_norm=gradient_norm, evaluation_rows=evaluation_rows,
            seed=seed, fused=fused,
        )  # fmt: skip

    def _read_sources(self, source: DataSource, test: Any, **options: Any) -> tuple[Dataset, Any]:
        has_axes, data = holds_images(source), load(source, **options)
        _check_image_shape(self.image_shape, data.image_shape or (), is_certain=has_axes)
        table, caller = data.table, "ConvNet"
        try:
            images = from_table(data, table) if table else data
            caller = "ConvNet: test"
            is_file = isinstance(test, str | Path) and not names_images(test)
            is_flat = isinstance(test, tuple) and not holds_images(test)
            if has_axes and is_flat and _has_planes(cast(tuple, source)[0]):
                raise AsgradError(
                    "flattened images do not show the order of their channels; reshape them like "
                    "the training images."
                )
            if table and (is_file or is_frame(test) or (isinstance(test, Dataset) and test.table)):
                test = replace(from_table(load_test_set(data, test), table), image_shape=None)
        except AsgradError as error:
            raise type(error)(f"{caller}: {error}") from error
        if self.image_shape and (table or not data.image_shape):  # test images must have it too
            images = replace(images, image_shape=self.image_shape)
        return images, test

    def _fit_layers(self, data: Dataset) -> None:
        shape, n_features = self.image_shape or data.image_shape, data.features.shape[1]
        if not shape:
            raise AsgradError(
                f"ConvNet: data must be images with a known shape, got {data.name} with "
                f"{n_features} values per row. Pass image_shape= in Python, or an array or .npz "
                "file with the axes (n, height, width). For other data, use Perceptron (--problem "
                "perceptron)."
            )
        if math.prod(shape) != n_features:
            raise AsgradError(
                f"ConvNet: image_shape must have the {n_features} values of a row of {data.name}, "
                f"got {shape}, which has {math.prod(shape)}."
            )
        self.image_shape = tuple(shape)
        height, width, depth = (*shape, 1)[:3]
        for n_out in self.channels:
            if height == width == 1:
                raise AsgradError(
                    f"ConvNet: {len(self._convolutions)} convolutions reduce images of {shape[0]} "
                    f"× {shape[1]} pixels to one pixel, so channels must not have more entries, "
                    f"got {self.channels}."
                )
            self._convolutions += ((height, width, depth, n_out),)
            height, width, depth = (height + 1) // 2, (width + 1) // 2, n_out

    @property
    def _n_row_products(self) -> float:
        reuses = (count_weights(layer) * (count_patches(layer) - 1) for layer in self._convolutions)
        return float(self.dim + sum(reuses))

    @property
    def label(self) -> str:
        """A short description of the problem."""
        channels, sizes = ("-".join(map(str, each)) for each in (self.channels, self.sizes))
        return f"{super(Perceptron, self).label}, channels {channels}, layers {sizes}"

    def _convolve(self, inputs: np.ndarray, parts: Sequence[np.ndarray]) -> np.ndarray:
        outputs = []
        for units in np.split(inputs, range(_BLOCK, len(inputs), _BLOCK)):
            for i, (height, width, depth, n_out) in enumerate(self._convolutions):
                images = units.reshape(-1, height, width, depth)
                padded = np.pad(images, ((0, 0), (1, 1), (1, 1), (0, 0)))
                shifts = [
                    padded[:, y : y + height : 2, x : x + width : 2] for y, x in np.ndindex(3, 3)
                ]
                patches = np.concatenate(shifts, axis=3).reshape(-1, 9 * depth)
                units = np.maximum(patches @ parts[2 * i].reshape(-1, n_out) + parts[2 * i + 1], 0)
            outputs.append(units.reshape(-1, self.sizes[0]))
        return np.concatenate(outputs)


def _has_planes(images: Any) -> bool:
    """Return True for images with several channels that come first."""
    return has_channels_first(shape := images[0].shape) and shape[0] > 1


def _check_counts(name: str, counts: Any, rule: str, least: int, most: float) -> tuple[int, ...]:
    """Return a list of `least` to `most` positive integers as a tuple."""
    if not (isinstance(counts, list | tuple) and least <= len(counts) <= most):
        raise ArgumentTypeError(
            f"ConvNet: {name} must be a list of {rule}, got {short_repr(counts)}."
        )
    return tuple(check_integer("ConvNet", f"each entry of {name}", n, minimum=1) for n in counts)


def _check_image_shape(given: tuple[int, ...], own: tuple[int, ...], *, is_certain: bool) -> None:
    """Check the option `image_shape` against the data's `own` shape, and warn of a doubtful order.

    Either may be empty. The option overrules a shape that is not certain.
    """
    if given and is_certain and (*given, 1)[:3] != (*own, 1)[:3]:
        raise AsgradError(
            f"ConvNet: image_shape must match the images, which are {own} with any channels last, "
            f"got {given}; omit it, or flatten the images."
        )
    if has_channels_first(given) and not (is_certain or get_stored_preparation()):
        raise AsgradError(
            f"ConvNet: image_shape={given} means {given[2]} channels, because they come last. If "
            f"your images have them first, pass images.reshape{(-1, *given)} and omit "
            "image_shape. Reshape any test images too."
        )
    if not given and len(own) == 3 and own[2] > own[0]:
        warn(
            f"ConvNet: the images are read as {own[0]} × {own[1]} pixels with {own[2]} channels. "
            "If the channels come first, pass np.moveaxis(np.asarray(images), 1, -1); otherwise "
            f"confirm it with image_shape={own}."
        )
