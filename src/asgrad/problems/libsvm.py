"""Reader for LIBSVM files: one "label index:value index:value ... # comment" line per sample."""

from __future__ import annotations

import lzma
import zlib
from ast import literal_eval
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from scipy import sparse

from asgrad._utils.system import check_memory
from asgrad._utils.text_io import open_decompressed
from asgrad.errors import AsgradError, short_repr

_BOM = b"\xef\xbb\xbf"
MAX_COLUMNS = 2**31 - 1  # the kernels store column indices as int32
_FORMAT_HINT = (
    " For other formats, load the data with pandas or numpy.load and pass (features, "
    "targets) in Python, or convert it with sklearn.datasets.dump_svmlight_file."
)
_CHUNK_BYTES = 1 << 24  # long lines are read in chunks of this many bytes


def read_libsvm(path: Path) -> tuple[sparse.csr_matrix, np.ndarray, bool]:
    """Read a LIBSVM file, plain or compressed with gzip, bzip2 or xz.

    Feature indices must increase within a line. They are zero-based if index 0 occurs, and
    one-based otherwise. Comments and query ids (qid:7) are ignored.

    Returns
    -------
    features : scipy.sparse.csr_matrix
    targets : numpy.ndarray
    zero_based : bool
        Whether the file numbers its features from 0.

    Raises
    ------
    AsgradError
        If the file is unreadable, malformed or empty. The message names the line.
    """
    from sklearn.datasets import load_svmlight_file

    lines = _LineReader(path)
    try:
        features, targets = load_svmlight_file(lines, zero_based=True)
    except (OSError, EOFError, ValueError, OverflowError, zlib.error, lzma.LZMAError) as error:
        if isinstance(error, AsgradError):
            raise
        raise AsgradError(
            f"data: {path} is not a readable LIBSVM file: line {max(lines.number, 1)}: "
            f"{_explain_error(error)}.{_FORMAT_HINT if isinstance(error, ValueError) else ''}"
        ) from error
    if targets.size == 0:
        raise AsgradError(f"data: {path} is empty: its {lines.number} lines contain no samples.")
    zero_based = features.nnz == 0 or features.indices.min() == 0
    if zero_based and features.shape[1] > MAX_COLUMNS:
        row = np.searchsorted(features.indptr, features.indices.argmax(), side="right") - 1
        raise AsgradError(
            f"data: {path} is not a readable LIBSVM file: line {line_of_row(path, int(row))}: "
            f"a zero-based index must be below {MAX_COLUMNS}."
        )
    rows = sparse.csr_matrix(features if zero_based else features[:, 1:])
    return rows, targets, bool(zero_based)


def line_of_row(path: Path, row: int) -> int:
    """Return the one-based number of the line that holds sample `row`."""
    lines = _LineReader(path)
    with_data = (lines.number for line in lines if line.partition(b"#")[0].strip())
    return next(islice(with_data, row, None))


class _LineReader:
    """Iterates over the lines of a file, counting them and removing a byte order mark.

    A compressed file can expand a thousandfold, even within one line, so memory is checked while
    reading. Parsing needs at least as much free memory as the text read so far.
    """

    def __init__(self, path: Path):
        self.path, self.number = path, 0
        self._size = self._checked = 0

    def __iter__(self) -> Iterator[bytes]:
        """Yield the lines as bytes."""
        self._size, self._checked = 0, self.path.stat().st_size
        check_memory("data", f"the rows of {self.path}", self._checked)
        with open_decompressed(self.path) as file:
            while line := self._read_line(file):
                self.number += 1
                yield line.removeprefix(_BOM) if self.number == 1 else line

    def _read_line(self, file: Any) -> bytes:
        """Return the next line, or b"" at the end of the file."""
        chunks = []
        while True:
            chunk: bytes = file.readline(_CHUNK_BYTES)
            self._size += len(chunk)
            if self._size > self._checked:
                check_memory("data", f"the rows of {self.path}", self._size)
                self._checked = self._size + self._size // 4
            chunks.append(chunk)
            if len(chunk) < _CHUNK_BYTES or chunk.endswith(b"\n"):
                return chunk if len(chunks) == 1 else b"".join(chunks)

    def read(self) -> bytes:
        """Raise. The method exists because scikit-learn detects file objects by it."""
        raise TypeError("read line by line")


def _explain_error(error: BaseException) -> str:
    """Translate a parser exception into a short explanation."""
    text = " ".join(str(error).split()).rstrip(".")
    if isinstance(error, OverflowError):
        return "a feature's index must be at most 2147483647"
    if "unpack" in text:
        return "features must be written index:value"
    if text.startswith("could not convert string to float: b"):
        token = literal_eval(text.partition(": ")[2]).decode(errors="replace")
        return f"labels and values must be numbers, got {short_repr(token)}"
    if text.startswith("invalid literal for int() with base 10: b"):
        token = literal_eval(text.partition(": ")[2]).decode(errors="replace")
        return f"a feature's index must be an integer, got {short_repr(token)}"
    if "sorted and unique" in text:
        return "feature indices must be strictly increasing"
    return short_repr(text)[1:-1] if text else type(error).__name__
