"""A small image dataset and perceptron, cheap enough for experiments that need hundreds of runs."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Any

import numpy as np

from asgrad.errors import AsgradError
from asgrad.problems import Dataset, Perceptron, load

_MAX_SIDE = 16  # images with a longer side are reduced


@lru_cache(maxsize=1)
def load_images(data: str, rows: int) -> tuple[Dataset, Dataset]:
    """Return training and test images, with 2 × 2 pixels averaged if a side exceeds 16 pixels.

    Parameters
    ----------
    data : str
        "fashion-mnist", "digits" or a folder of IDX files. Without a test set, every fifth image
        is held out.
    rows : int
        Maximum number of images in each set. They are evenly spaced, because files may be sorted.
    """
    training = load(data)
    if (shape := training.image_shape) is None or len(shape) > 2:
        raise AsgradError(
            "reproduce: data must be images in grayscale (fashion-mnist, digits, a folder of IDX "
            f"files or an .npz file), got {data}."
        )
    if (test := training.test) is None:
        is_test = np.arange(training.targets.size) % 5 == 0
        training, test = (training.take(np.flatnonzero(mask)) for mask in (~is_test, is_test))
    factor = 2 if max(shape) > _MAX_SIDE else 1
    height, width = shape[0] // factor, shape[1] // factor

    def reduce(full: Dataset) -> Dataset:
        size = full.targets.size
        part = full.take(np.linspace(0, size - 1, min(rows, size)).astype(int))
        images = part.features.toarray().reshape(-1, *shape)[:, : height * factor, : width * factor]
        pooled = images.reshape(-1, height, factor, width, factor).mean(axis=(2, 4))
        reduced = Dataset.of(pooled.reshape(len(pooled), -1), part.targets, full.name)
        return replace(reduced, image_shape=(height, width))

    return reduce(training), reduce(test)


class ImagePerceptron(Perceptron):
    """A perceptron that evaluates with matrix products and without ∇f, at a fraction of the cost.

    Parameters
    ----------
    training, test : Dataset
        The samples of the loss and of the accuracy.
    **options
        Passed to `Perceptron`.
    """

    evaluates_gradient = False

    def __init__(self, training: Dataset, test: Dataset, **options: Any):
        options.setdefault("fused", False)  # a stored experiment must continue with its rounding
        super().__init__(training, **options)
        self._label_values = np.unique(training.targets)
        self._labels = (
            np.searchsorted(self._label_values, training.targets),
            np.arange(training.targets.size),
        )
        self._images, self._test_images = (
            part.features.astype(np.float32).toarray().T for part in (training, test)
        )
        self._test_labels = test.targets
        self._packed_data = self.packed(np.dtype(self.dtype))  # keeps it cached between runs

    def loss(self, x: np.ndarray) -> float:
        """Return the mean cross-entropy of the training samples at the model `x`."""
        logits = self._logits(x, self._images)
        logits -= logits.max(axis=0)  # SciPy's logsumexp would take longer than the layers
        return float(np.mean(np.log(np.exp(logits).sum(axis=0)) - logits[self._labels]))

    def accuracy(self, x: np.ndarray) -> float:
        """Return the fraction of the test samples that the model `x` classifies correctly."""
        predicted = self._label_values[self._logits(x, self._test_images).argmax(axis=0)]
        return float(np.mean(predicted == self._test_labels))

    def _logits(self, x: np.ndarray, units: np.ndarray) -> np.ndarray:
        """Return the logits of the model `x` for the images `units`, with one column per image."""
        rest = np.asarray(x, np.float32)
        for n_out in self.sizes[1:]:
            layer, rest = np.split(rest, [(len(units) + 1) * n_out])
            units = layer[:-n_out].reshape(-1, n_out).T @ units
            units += layer[-n_out:, None]
            if rest.size:
                np.maximum(units, 0, out=units)
        return units


@lru_cache(maxsize=15)  # the seeds of one scenario
def make_perceptron(data: str, rows: int, **options: Any) -> ImagePerceptron:
    """Return a cached perceptron for at most `rows` images of the dataset `data`.

    The `options` are passed to `Perceptron`.
    """
    return ImagePerceptron(*load_images(data, rows), **{"split": "shared", **options})
