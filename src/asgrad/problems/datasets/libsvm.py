"""Reader for LIBSVM files: one "label index:value index:value ... # comment" line per sample."""

from __future__ import annotations

import codecs
import re
from ast import literal_eval
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import IO

import numpy as np
from scipy import sparse

from asgrad._base.system import check_memory
from asgrad._base.text_io import open_decompressed
from asgrad.errors import AsgradError, short_repr

_BOM = b"\xef\xbb\xbf"
_UNLABELED = re.compile(rb"\s*(qid|\d+):[-+.\deE]+(\s|$)")
MAX_COLUMNS = 2**31 - 1  # the kernels store column indices as int32
_LABEL_HINT = " Begin each line with its label; in rows to predict, write 0 if it is unknown."
FORMAT_HINT = (
    " For a table, name the column to predict with --label. For other formats, save the arrays "
    "x_train and y_train with np.savez, or pass (features, targets) in Python."
)
MAX_LINE_BYTES = 250_000_000
MAX_EMPTY_LINES = 1_000_000
"""Maximum number of consecutive lines that are blank or hold only a comment."""
_CHUNK_BYTES = 1 << 20  # long lines are read in chunks of this size; memory is checked as often
# Memory that is still needed after parsing, for the copies made by SciPy and by validation.
_BYTES_PER_VALUE, _BYTES_PER_ROW = 32, 40
_MEMORY_PER_LINE_BYTE = 20  # the parser splits a line into one Python object per token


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
    except (OSError, ValueError, OverflowError) as error:
        if isinstance(error, AsgradError):
            raise
        hint = _LABEL_HINT if _UNLABELED.match(lines.last) else FORMAT_HINT
        raise AsgradError(
            f"data: {path} is not a readable LIBSVM file: line {max(lines.number, 1)}: "
            f"{_explain_error(error)}.{hint if isinstance(error, ValueError) else ''}"
        ) from error
    if targets.size == 0:
        raise AsgradError(f"data: {path} is empty: its {lines.number} lines contain no samples.")
    zero_based = features.nnz == 0 or features.indices.min() == 0
    if zero_based and features.shape[1] > MAX_COLUMNS:
        row = np.searchsorted(features.indptr, features.indices.argmax(), side="right") - 1
        raise AsgradError(
            f"data: {path} is not a readable LIBSVM file: line {find_line_number(path, int(row))}: "
            f"a zero-based index must be below {MAX_COLUMNS}."
        )
    rows = sparse.csr_matrix(features if zero_based else features[:, 1:])
    return rows, targets, bool(zero_based)


def find_line_number(path: Path, row: int) -> int:
    """Return the one-based number of the line that holds sample `row`."""
    lines = _LineReader(path)
    with_data = (lines.number for line in lines if line.partition(b"#")[0].strip())
    return next(islice(with_data, row, None))


class _LineReader:
    """Iterates over the lines of a file, counting them and removing a byte order mark.

    A compressed file can expand a thousandfold, even within one line, so memory is checked while
    reading. The free memory must suffice to split the current line and to finish loading the rows
    read so far, and must be at least the size of their text.
    """

    def __init__(self, path: Path):
        self.path, self.number, self.last = path, 0, b""
        self._size = self._next_check = self._n_values = 0

    def __iter__(self) -> Iterator[bytes]:
        """Yield the lines as bytes."""
        check_memory("data", f"the rows of {self.path}", self.path.stat().st_size)
        self._size, self._next_check, self._n_values, n_empty = 0, _CHUNK_BYTES, 0, 0
        with open_decompressed(self.path) as file:
            if file.peek(2)[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE):  # from PowerShell
                file = codecs.EncodedFile(file, "utf-8", "utf-16")
            while line := self._read_line(file):
                self.number += 1
                n_empty = n_empty + 1 if line.lstrip()[:1] in b"#" else 0
                if n_empty > MAX_EMPTY_LINES:
                    raise self._limit_error(
                        self.number, f"{MAX_EMPTY_LINES:,} empty lines in a row"
                    )
                self.last = line.removeprefix(_BOM) if self.number == 1 else line
                yield self.last

    def _read_line(self, file: IO[bytes]) -> bytes:
        """Return the next line, or b"" at the end of the file."""
        chunks, start = [], self._size
        while True:
            chunk = file.readline(_CHUNK_BYTES)
            self._size += len(chunk)
            self._n_values += chunk.count(b":")
            if self._size >= self._next_check:
                self._check_size(self._size - start)
            chunks.append(chunk)
            if len(chunk) < _CHUNK_BYTES or chunk.endswith(b"\n"):
                return chunk if len(chunks) == 1 else b"".join(chunks)

    def _check_size(self, line_bytes: int) -> None:
        """Raise if the text read so far, with a current line of `line_bytes`, is too large."""
        if line_bytes > MAX_LINE_BYTES:
            raise self._limit_error(self.number + 1, f"{MAX_LINE_BYTES:,} bytes in a line")
        copies = _BYTES_PER_VALUE * self._n_values + _BYTES_PER_ROW * self.number
        n_bytes = max(self._size, copies + _MEMORY_PER_LINE_BYTE * line_bytes)
        check_memory("data", f"the rows of {self.path}", n_bytes)
        self._next_check = self._size + _CHUNK_BYTES

    def _limit_error(self, number: int, limit: str) -> AsgradError:
        """Return the error for a file that exceeds `limit` in line `number`."""
        return AsgradError(
            f"data: {self.path}: line {number} exceeds the limit of {limit}. A LIBSVM file has "
            "one sample per line."
        )

    def read(self) -> bytes:
        """Raise `TypeError`. scikit-learn needs this method to recognize a file object."""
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
