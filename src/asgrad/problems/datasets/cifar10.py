"""Reader for the binary version of CIFAR-10."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from asgrad.errors import AsgradError, check_path

_TRAINING_FILES = tuple(f"data_batch_{i}.bin" for i in range(1, 6))
_TEST_FILE = "test_batch.bin"
_RECORD = 1 + 3 * 32 * 32  # bytes: the label, then the red, green and blue plane
_ARCHIVE = "cifar-10-batches-bin, the folder in the archive of the CIFAR-10 binary version"


def read_cifar10(folder: str | Path) -> list[tuple[np.ndarray, np.ndarray]]:
    """Return the training and test sets, each as uint8 images (N, 3, 32, 32) and int64 labels."""
    check_path("CIFAR-10", "the folder", folder)
    path = Path(folder)
    if not path.is_dir():
        raise AsgradError(f"CIFAR-10: data must be a folder, got {path}. Use {_ARCHIVE}.")
    for name in (*_TRAINING_FILES, _TEST_FILE):
        if not (path / name).is_file():
            raise AsgradError(f"CIFAR-10: {name} is missing from {path}. Use {_ARCHIVE}.")
    training = np.concatenate([_read_records(path / name) for name in _TRAINING_FILES])
    return [
        (records[:, 1:].reshape(-1, 3, 32, 32), records[:, 0].astype(np.int64))
        for records in (training, _read_records(path / _TEST_FILE))
    ]


def _read_records(path: Path) -> np.ndarray:
    """Return the labeled images in one file, uint8 of shape (n_records, 3073)."""
    try:
        content = np.fromfile(path, np.uint8)
    except OSError as error:
        raise AsgradError(f"CIFAR-10: cannot read {path}: {error.strerror}.") from error
    if not (content.size > 0 and content.size % _RECORD == 0):
        raise AsgradError(
            f"CIFAR-10: the size of {path} must be a positive multiple of {_RECORD} bytes, "
            f"got {content.size}. The file is truncated or in another format; extract the "
            "archive again."
        )
    records = content.reshape(-1, _RECORD)
    labels = records[:, 0]
    if not (labels <= 9).all():
        record = int(np.argmax(labels > 9))
        raise AsgradError(
            f"CIFAR-10: labels must be 0 to 9, got {labels[record]} in record {record} of "
            f"{path}. The file is damaged or in another format; extract the archive again."
        )
    return records
