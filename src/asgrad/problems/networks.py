"""Ready-made classification problems in PyTorch. Requires the `torch` extra."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy import sparse
from torch import nn

from asgrad._utils.system import check_memory
from asgrad.errors import AsgradError, check_flag, check_integer, check_path
from asgrad.problems.datasets.dataset import Dataset, DataSource, load
from asgrad.problems.datasets.download import FASHION_MNIST
from asgrad.problems.datasets.holdout import hold_out
from asgrad.problems.datasets.idx import find_idx_files
from asgrad.problems.linear_models import LeastSquares, select_model
from asgrad.problems.split import DEFAULT_SPLIT, parse_owners, resolve_split
from asgrad.problems.torch import TorchProblem

__all__ = [
    "cifar10_lenet",
    "cifar10_resnet20",
    "cnn",
    "digits_cnn",
    "digits_mlp",
    "mlp",
    "training_labels",
]

_TRAINING_FILES = tuple(f"data_batch_{i}.bin" for i in range(1, 6))
_TEST_FILE = "test_batch.bin"
_RECORD = 1 + 3 * 32 * 32  # bytes: the label, then the red, green and blue plane
_ARCHIVE = "cifar-10-batches-bin, the folder in the archive of the CIFAR-10 binary version"
# Mean and standard deviation of red, green and blue over CIFAR-10's training images, in [0, 1].
_MEAN, _DEVIATION = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)


def mlp(
    data: DataSource,
    n_workers: int | None = None,
    *,
    hidden: int = 32,
    batch: int | None = 32,
    test: float | DataSource | None = None,
    seed: int = 0,
    **options: Any,
) -> TorchProblem:
    """Return an MLP classifier: features → `hidden` ReLU units → classes, with cross-entropy loss.

    Parameters
    ----------
    data : str, path, data frame, Dataset or (features, targets)
        A dataset with class labels, such as "fashion-mnist"; see `asgrad.problems.load`.
    n_workers : int >= 1, optional
        Default: 10, or the number of distinct owners.
    hidden : int >= 1
        Width of the hidden layer.
    batch : int >= 1 or None
        Batch size. None uses all of a worker's samples.
    test : float in (0, 1), str, path, Dataset or (features, targets), optional
        A random fraction of `data`, or a separate dataset. Default: the dataset's own test set,
        which for "digits" is samples 0, 5, 10, ...
    seed : int >= 0
        Seeds the split, the test set and the initial parameters.
    **options
        For a table, label and owner; see `asgrad.problems.load`. Passed to `TorchProblem`: split,
        alpha, equal, evaluation_rows, evaluation_batch, gradient_norm, device, x0.

    Examples
    --------
    >>> mlp("breast-cancer", 4).label
    'MLP with 1058 parameters, 4 workers'
    """
    check_integer("mlp", "hidden", hidden, minimum=1)
    options |= {"n_workers": n_workers, "batch": batch, "test": test, "seed": seed}
    return _make_classifier("mlp", data, hidden, **options)


def cnn(
    data: DataSource,
    n_workers: int | None = None,
    *,
    batch: int | None = 32,
    test: float | DataSource | None = None,
    seed: int = 0,
    **options: Any,
) -> TorchProblem:
    """Return a small convolutional classifier of grayscale images, with cross-entropy loss.

    Two 3×3 convolutions with 16 and 32 channels, each followed by ReLU and 2×2 max pooling, then a
    linear layer: 20,490 parameters on Fashion-MNIST.

    Parameters
    ----------
    data : str, path or Dataset
        "digits", "fashion-mnist" or a folder of IDX files; see `asgrad.problems.load`.
    n_workers, batch, test, seed, **options
        See `mlp`.
    """
    options |= {"n_workers": n_workers, "batch": batch, "test": test, "seed": seed}
    return _make_classifier("cnn", data, None, **options)


def digits_mlp(
    n_workers: int | None = None,
    *,
    hidden: int = 32,
    batch: int | None = 32,
    test: float | DataSource | None = None,
    seed: int = 0,
    **options: Any,
) -> TorchProblem:
    """Return an MLP with one hidden layer on scikit-learn's digits dataset.

    64 pixels in [0, 1] → `hidden` ReLU units → 10 classes, with cross-entropy loss. By default
    samples 0, 5, 10, ... form the test set and the other 1437 the training set.

    Parameters
    ----------
    n_workers : int >= 1, optional
        Default: 10, or the number of distinct owners if `split` is an array.
    hidden : int >= 1
        Width of the hidden layer.
    batch : int >= 1 or None
        Batch size. None uses all of a worker's samples.
    test : float in (0, 1), str, path or (features, targets), optional
        A different test set: a random fraction of the digits, or data in the same format.
    seed : int >= 0
        Seeds the split, the test set and the initial parameters.
    **options
        Passed to `TorchProblem`: split, alpha, equal, evaluation_rows, evaluation_batch,
        gradient_norm, device, x0.

    Examples
    --------
    >>> digits_mlp(4).label
    'MLP with 2410 parameters, 4 workers'
    """
    check_integer("digits_mlp", "hidden", hidden, minimum=1)
    options |= {"n_workers": n_workers, "batch": batch, "test": test, "seed": seed}
    return _make_classifier("digits_mlp", "digits", hidden, **options)


def digits_cnn(
    n_workers: int | None = None,
    *,
    batch: int | None = 32,
    test: float | DataSource | None = None,
    seed: int = 0,
    **options: Any,
) -> TorchProblem:
    """Return a small convolutional network on scikit-learn's digits dataset.

    Two 3×3 convolutions with 16 and 32 channels, each followed by ReLU and 2×2 max pooling, then a
    linear layer, with cross-entropy loss. By default samples 0, 5, 10, ... form the test set and
    the other 1437 the training set.

    Parameters
    ----------
    n_workers, batch, test, seed, **options
        See `digits_mlp`.

    Examples
    --------
    >>> digits_cnn(4).label
    'CNN with 6090 parameters, 4 workers'
    """
    options |= {"n_workers": n_workers, "batch": batch, "test": test, "seed": seed}
    return _make_classifier("digits_cnn", "digits", None, **options)


def cifar10_resnet20(
    folder: str | Path,
    n_workers: int | None = None,
    *,
    batch: int | None = 128,
    augment: bool = True,
    seed: int = 0,
    **options: Any,
) -> TorchProblem:
    """Return ResNet-20 on CIFAR-10, read from the binary version of the dataset.

    The network has a 3×3 convolution, 3 stages of 3 basic blocks with 16, 32 and 64 channels,
    global average pooling and a linear layer with 10 outputs: 269,722 parameters. The second and
    third stages halve the resolution. Shortcuts are zero-padded identities (option A). Weights use
    He initialization (arXiv 1502.01852).

    The images are stored as bytes, and the first layer normalizes the channels.

    Parameters
    ----------
    folder : str or path
        The folder with data_batch_1.bin to data_batch_5.bin (training) and test_batch.bin. In the
        published archive it is named cifar-10-batches-bin.
    n_workers : int >= 1, optional
        Default: 10, or the number of distinct owners if `split` is an array.
    batch : int >= 1 or None
        Batch size. None uses all of a worker's samples.
    augment : bool
        Whether to pad training images with 4 black pixels, crop 32×32 at random and flip with
        probability 1/2. The randomness is determined by the job's (seed, worker, draw).
    seed : int >= 0
        Seeds the split and the initial parameters.
    **options
        Passed to `TorchProblem`: split, alpha, equal, evaluation_rows, evaluation_batch,
        gradient_norm, device, x0.

    Raises
    ------
    AsgradError
        If a file is missing or is not in the CIFAR-10 binary format.

    References
    ----------
    He, Zhang, Ren, Sun: Deep residual learning for image recognition, arXiv 1512.03385, section
    4.2. Deviations: there is no weight decay; each channel is normalized, whereas the paper
    subtracts a mean image; BatchNorm statistics are re-estimated at every evaluation (see
    `TorchProblem`).
    """
    options |= {"n_workers": n_workers, "batch": batch}
    return _make_cifar10_problem("cifar10_resnet20", ResNet20, folder, augment, seed, **options)


def cifar10_lenet(
    folder: str | Path,
    n_workers: int | None = None,
    *,
    batch: int | None = 128,
    augment: bool = False,
    seed: int = 0,
    **options: Any,
) -> TorchProblem:
    """Return LeNet-5 on CIFAR-10, read from the binary version of the dataset.

    Two 5×5 convolutions with 6 and 16 channels, each followed by ReLU and 2×2 max pooling, then
    linear layers with 120, 84 and 10 outputs: 62,006 parameters.

    Parameters
    ----------
    folder, n_workers, batch, augment, seed, **options
        See `cifar10_resnet20`.

    References
    ----------
    LeCun, Bottou, Bengio, Haffner: Gradient-based learning applied to document recognition, 1998.
    Deviations, all common today: three input channels, ReLU, max pooling instead of average
    pooling, full connections between channels, and a softmax output.
    """
    options |= {"n_workers": n_workers, "batch": batch}
    return _make_cifar10_problem("cifar10_lenet", LeNet, folder, augment, seed, **options)


class MLP(nn.Sequential):
    """A network with one hidden layer of ReLU units that maps features to class logits."""

    def __init__(self, hidden: int, n_features: int = 64, n_classes: int = 10):
        super().__init__(nn.Linear(n_features, hidden), nn.ReLU(), nn.Linear(hidden, n_classes))


class CNN(nn.Sequential):
    """Two convolutions and a linear layer on grayscale images of `size` (height, width)."""

    def __init__(self, size: tuple[int, int] = (8, 8), n_classes: int = 10):
        super().__init__(
            nn.Conv2d(1, 16, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(16, 32, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(32 * (size[0] // 4) * (size[1] // 4), n_classes),
        )


class LeNet(nn.Sequential):
    """Two convolutions and three linear layers on uint8 images of shape (N, 3, 32, 32)."""

    def __init__(self) -> None:
        super().__init__(
            _Normalize(),
            nn.Conv2d(3, 6, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(6, 16, 5),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(16 * 5 * 5, 120),
            nn.ReLU(),
            nn.Linear(120, 84),
            nn.ReLU(),
            nn.Linear(84, 10),
        )


class ResNet20(nn.Module):
    """A 20-layer residual network on uint8 images of shape (N, 3, 32, 32)."""

    def __init__(self) -> None:
        super().__init__()
        self.normalize = _Normalize()
        self.first = _convolution(3, 16, stride=1)
        self.blocks = nn.Sequential(
            *(_BasicBlock(16, 16, stride=1) for _ in range(3)),
            _BasicBlock(16, 32, stride=2),
            *(_BasicBlock(32, 32, stride=1) for _ in range(2)),
            _BasicBlock(32, 64, stride=2),
            *(_BasicBlock(64, 64, stride=1) for _ in range(2)),
        )
        self.last = nn.Linear(64, 10)
        for part in self.modules():
            if isinstance(part, nn.Conv2d | nn.Linear):
                nn.init.kaiming_normal_(part.weight)
        nn.init.zeros_(self.last.bias)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return the class logits, of shape (N, 10)."""
        features = self.blocks(torch.relu(self.first(self.normalize(images))))
        scores: torch.Tensor = self.last(features.mean(dim=(2, 3)))
        return scores


class _Normalize(nn.Module):
    """Normalizes each channel of uint8 images with the mean and deviation of the training set."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", 255 * torch.tensor(_MEAN).view(3, 1, 1))
        self.register_buffer("deviation", 255 * torch.tensor(_DEVIATION).view(3, 1, 1))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return the normalized images in the module's dtype."""
        return (images.to(self.mean.dtype) - self.mean) / self.deviation


class _BasicBlock(nn.Module):
    """A basic residual block: two convolutions and an identity shortcut."""

    def __init__(self, n_in: int, n_out: int, stride: int):
        super().__init__()
        self.one = _convolution(n_in, n_out, stride)
        self.two = _convolution(n_out, n_out, 1)
        self.stride, self.n_added = stride, n_out - n_in

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Return relu(F(images) + shortcut(images))."""
        shortcut = images[:, :, :: self.stride, :: self.stride]
        shortcut = nn.functional.pad(shortcut, (0, 0, 0, 0, 0, self.n_added))
        return torch.relu(self.two(torch.relu(self.one(images))) + shortcut)


def _convolution(n_in: int, n_out: int, stride: int) -> nn.Sequential:
    """Return a 3×3 convolution and its BatchNorm."""
    return nn.Sequential(
        nn.Conv2d(n_in, n_out, 3, stride, padding=1, bias=False), nn.BatchNorm2d(n_out)
    )


def _build_seeded(caller: str, make: Callable[[], nn.Module], seed: int) -> nn.Module:
    """Build a module under `seed` without changing torch's global random state."""
    check_integer(caller, "seed", seed, minimum=0)
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        return make()


_Samples = tuple[torch.Tensor, torch.Tensor]


def training_labels(data: str | Path = "digits") -> np.ndarray:
    """Return the training labels of a built-in image dataset, for building a custom split.

    Parameters
    ----------
    data : str or path
        "digits" (without the default test set), "fashion-mnist", a folder of IDX files, or the
        CIFAR-10 folder; see `cifar10_resnet20`.

    Returns
    -------
    numpy.ndarray
        int64 of shape (n_samples,).

    Examples
    --------
    >>> digits_cnn(2, split=training_labels() % 2).n_workers  # even and odd digits
    2
    """
    if data == "digits":
        labels = load("digits").targets
        return labels[~_test_mask(labels.size)].astype(np.int64)
    if data == FASHION_MNIST or (isinstance(data, str | Path) and find_idx_files(Path(data))):
        return load(data).targets.astype(np.int64)
    return _load_cifar10(data)[0][1].numpy()


def _test_mask(n_rows: int) -> np.ndarray:
    """Return the boolean mask of the default test set of the digits."""
    return np.arange(n_rows) % 5 == 0


def _make_classifier(
    caller: str, source: DataSource, hidden: int | None, *, test: float | DataSource | None,
    seed: int, **options: Any,
) -> TorchProblem:  # fmt: skip
    """Return a cross-entropy problem: an MLP with `hidden` units, or a CNN if that is None."""
    check_integer(caller, "seed", seed, minimum=0)
    data = load(source, label=options.pop("label", None), owner=options.pop("owner", None))
    options["split"] = resolve_split(data, options.get("split", DEFAULT_SPLIT))
    classes = np.unique(data.targets)
    if select_model(data)[0] is LeastSquares or classes.size < 2:
        raise AsgradError(
            f"{caller}: targets must be labels of two or more classes, got {classes.size} distinct "
            f"values in {data.targets.size} rows of {data.name}. Use a linear model for regression."
        )
    if test is None and isinstance(source, str) and source == "digits":
        in_test = _test_mask(data.targets.size)
        training, notes = data.take(np.flatnonzero(~in_test)), list[str]()
        test_set: Dataset | None = data.take(np.flatnonzero(in_test))
    else:
        training, test_set, training_indices, notes = hold_out(caller, data, test, seed)
        if not isinstance(options["split"], str):
            options["split"] = parse_owners(options["split"], data.targets.size)[training_indices]
    if test_set is not None and (unknown := ~np.isin(test_set.targets, classes)).any():
        raise AsgradError(
            f"{caller}: test labels must be {classes[0]:g} to {classes[-1]:g}, got "
            f"{test_set.targets[unknown][0]:g}."
        )
    shape: tuple[int, ...] = training.features.shape[1:]
    if hidden is not None:
        module = _build_seeded(caller, lambda: MLP(hidden, shape[0], classes.size), seed)
    elif (size := data.image_shape) and min(size) >= 4:
        module, shape = _build_seeded(caller, lambda: CNN(size, classes.size), seed), (1, *size)
    else:
        raise AsgradError(
            f"{caller}: data must be images of at least 4×4 pixels (digits, fashion-mnist or an "
            f"IDX folder), got {data.name}. Use an MLP or a linear model."
        )
    problem = TorchProblem(
        module,
        nn.functional.cross_entropy,
        _to_tensors(training, shape, classes),
        test=None if test_set is None else _to_tensors(test_set, shape, classes),
        seed=seed,
        **options,
    )
    problem.notes = (*notes, *problem.notes)
    vars(problem).update(preprocessing=training.preprocessing, class_names=data.class_names)
    return problem


def _make_cifar10_problem(
    caller: str, make: Callable[[], nn.Module], folder: str | Path, augment: bool, seed: int,
    **options: Any,
) -> TorchProblem:  # fmt: skip
    """Return a cross-entropy problem on CIFAR-10."""
    check_flag(caller, "augment", augment)
    training, test = _load_cifar10(folder)
    return TorchProblem(
        _build_seeded(caller, make, seed),
        nn.functional.cross_entropy,
        training,
        augment=_crop_and_flip if augment else None,
        test=test,
        seed=seed,
        **options,
    )


def _to_tensors(data: Dataset, shape: tuple[int, ...], classes: np.ndarray) -> _Samples:
    """Return a dataset as float32 inputs of the given shape and int64 indices into `classes`."""
    n_rows, n_features = data.features.shape
    check_memory("data", f"the dense features of {data.name}", 8 * n_rows * n_features)
    rows = data.features  # not `astype`, which also copies and sorts the indices
    single = sparse.csr_matrix(
        (rows.data.astype(np.float32), rows.indices, rows.indptr), rows.shape
    )
    labels = np.searchsorted(classes, data.targets).astype(np.int64)
    return torch.from_numpy(single.toarray()).view(-1, *shape), torch.from_numpy(labels)


def _crop_and_flip(images: torch.Tensor, rng: np.random.Generator) -> torch.Tensor:
    """Return the images shifted by up to 4 pixels per axis and flipped with probability 1/2."""
    n_rows, n_channels, height, width = images.shape
    top, left = torch.from_numpy(rng.integers(0, 9, (2, n_rows))).to(images.device)
    mirrored = torch.from_numpy(rng.integers(0, 2, n_rows)).to(images.device) == 1
    columns = torch.arange(width, device=images.device)
    columns = left[:, None] + torch.where(mirrored[:, None], columns.flip(0), columns)
    rows = top[:, None] + torch.arange(height, device=images.device)
    image = torch.arange(n_rows, device=images.device)[:, None, None, None]
    channel = torch.arange(n_channels, device=images.device)[:, None, None]
    padded = nn.functional.pad(images, (4, 4, 4, 4))
    return padded[image, channel, rows[:, None, :, None], columns[:, None, None, :]]


def _load_cifar10(folder: str | Path) -> tuple[_Samples, _Samples]:
    """Return the CIFAR-10 training and test sets, as uint8 images and int64 labels."""
    check_path("CIFAR-10", "the folder", folder)
    path = Path(folder)
    if not path.is_dir():
        raise AsgradError(f"CIFAR-10: data must be a folder, got {path}. Use {_ARCHIVE}.")
    for name in (*_TRAINING_FILES, _TEST_FILE):
        if not (path / name).is_file():
            raise AsgradError(f"CIFAR-10: {name} is missing from {path}. Use {_ARCHIVE}.")
    records = np.concatenate([_read_records(path / name) for name in _TRAINING_FILES])
    return _parse_records(records), _parse_records(_read_records(path / _TEST_FILE))


def _read_records(path: Path) -> np.ndarray:
    """Return the records of one file, uint8 of shape (n_records, 3073)."""
    try:
        read = np.fromfile(path, np.uint8)
    except OSError as error:
        raise AsgradError(f"CIFAR-10: cannot read {path}: {error.strerror}.") from error
    if not (read.size > 0 and read.size % _RECORD == 0):
        raise AsgradError(
            f"CIFAR-10: the size of {path} must be a positive multiple of {_RECORD} bytes, "
            f"got {read.size}. The file is truncated or in another format; extract the "
            "archive again."
        )
    records = read.reshape(-1, _RECORD)
    labels = records[:, 0]
    if not (labels <= 9).all():
        record = int(np.argmax(labels > 9))
        raise AsgradError(
            f"CIFAR-10: labels must be 0 to 9, got {labels[record]} in record {record} of "
            f"{path}. The file is damaged or in another format; extract the archive again."
        )
    return records


def _parse_records(records: np.ndarray) -> _Samples:
    """Return the images and labels of some records."""
    images = torch.from_numpy(records[:, 1:].reshape(-1, 3, 32, 32))
    return images, torch.from_numpy(records[:, 0].astype(np.int64))
