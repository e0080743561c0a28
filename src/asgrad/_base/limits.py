"""Limits on the number of workers and threads and on the size of files that are read whole."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from asgrad._base import system
from asgrad._base.system import check_memory, format_bytes
from asgrad.errors import AsgradError, FileTooLargeError, check_integer

MAX_WORKERS = 10_000_000
MAX_THREADS = 10_000
"""Maximum number of threads, and of workers that are real threads or Ray actors."""
MAX_CONFIG_BYTES = 50_000_000
MAX_METADATA_BYTES = 500_000_000

_CHUNK_BYTES = 1 << 20
_MEMORY_PER_TEXT_BYTE = 10  # the bytes, the string and the parsed objects
_MEMORY_PER_CELL = 16  # a value of 8 bytes in Arrow and again in NumPy
_BYTES_PER_VIRTUAL_WORKER = 4000  # measured with 10⁵ workers and a model of dimension 2
_DEFAULT_STACK_BYTES = 2 << 20  # glibc's choice if the stack size is unlimited
_SIMULATE_HINT = "; for more workers, use virtual time (ag.Virtual or simulate)"


def check_worker_count(caller: str, value: object) -> int:
    """Return `value` as an int if it is a supported number of workers, else raise."""
    return check_integer(caller, "n_workers", value, minimum=1, maximum=MAX_WORKERS)


def check_thread_count(caller: str, value: object) -> int:
    """Return `value` as an int if it is a supported size of a thread pool, else raise."""
    return check_integer(caller, "threads", value, minimum=1, maximum=MAX_THREADS)


def check_backend_size(backend: str, n_workers: int) -> None:
    """Raise if the backend with the class name `backend` cannot run `n_workers` workers."""
    if backend in ("Threads", "Ray") and n_workers > MAX_THREADS:
        raise AsgradError(
            f"train: {backend} supports at most {MAX_THREADS} workers, got "
            f"{n_workers}{_SIMULATE_HINT}."
        )
    if backend == "Virtual":
        n_bytes = n_workers * _BYTES_PER_VIRTUAL_WORKER
        check_memory("train", f"{n_workers} virtual workers", n_bytes, "use simulate and replay")
    if backend == "Threads":
        # A stack is reserved but mostly untouched, so only the address space limits it.
        n_bytes, free = n_workers * _get_stack_bytes(), system.free_address_space()
        if n_bytes > free:
            raise AsgradError(
                f"train: the stacks of {n_workers} threads would take {format_bytes(n_bytes)} of "
                f"address space, ulimit leaves {format_bytes(free)}{_SIMULATE_HINT}."
            )


def _get_stack_bytes() -> int:
    """Return the stack size of a new thread."""
    if size := threading.stack_size():
        threading.stack_size(size)  # the call above resets it
        return size
    with suppress(ImportError):  # not on Windows
        import resource

        if (size := resource.getrlimit(resource.RLIMIT_STACK)[0]) > 0:
            return size
    return _DEFAULT_STACK_BYTES


def read_limited(path: Path, max_bytes: int = MAX_METADATA_BYTES) -> bytes:
    """Return the content of a text file that is going to be parsed.

    Raises
    ------
    FileTooLargeError
        If the file exceeds `max_bytes`, or parsing it would exceed the available memory.
    """
    chunks, n_read = [], 0
    with open(path, "rb") as file:
        declared = os.fstat(file.fileno()).st_size  # 0 for a pipe or a device
        while chunk := file.read(_CHUNK_BYTES):
            chunks.append(chunk)
            n_read += len(chunk)
            size = max(declared, n_read)
            if size > max_bytes:
                reason = f"the file exceeds the limit of {format_bytes(max_bytes)}"
                raise FileTooLargeError(errno.EFBIG, reason, str(path))
            if len(chunks) == 1 or n_read > declared:
                _check_file_memory(path, _MEMORY_PER_TEXT_BYTE * size)
    return b"".join(chunks)


def check_file_fits(path: Path) -> None:
    """Raise FileTooLargeError if an uncompressed file of arrays exceeds the available memory."""
    _check_file_memory(path, path.stat().st_size)


def check_parquet_fits(path: Path) -> None:
    """Raise FileTooLargeError if a Parquet table would exceed the available memory when decoded.

    A column of equal values takes almost no space on disk, so the file size is no useful bound.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        metadata = pq.read_metadata(path)
    except OSError, ValueError, pa.ArrowException:  # reported when the table is read
        return
    groups = [metadata.row_group(index) for index in range(metadata.num_row_groups)]
    n_cells = sum(group.num_rows * group.num_columns for group in groups)
    encoded = sum(group.total_byte_size for group in groups)
    _check_file_memory(path, max(_MEMORY_PER_CELL * n_cells, encoded))


def _check_file_memory(path: Path, n_bytes: int) -> None:
    """Raise FileTooLargeError if reading `path` takes more memory, `n_bytes`, than is available."""
    if n_bytes > _CHUNK_BYTES and n_bytes > (free := system.available_memory()):
        reason = (
            f"reading the file would take {format_bytes(n_bytes)} of memory, "
            f"{format_bytes(free)} are available"
        )
        raise FileTooLargeError(errno.ENOMEM, reason, str(path))


@contextmanager
def explain_exhaustion() -> Iterator[None]:
    """Convert running out of memory or threads, which estimates can miss, to an AsgradError."""
    try:
        yield
    except FileTooLargeError as error:
        raise AsgradError(str(error)) from error
    except MemoryError as error:
        detail = f" ({error})" if str(error) else ""
        raise AsgradError(
            f"out of memory{detail}; use fewer workers or a smaller problem, or raise the limit."
        ) from error
    except RuntimeError as error:
        if "can't start new thread" not in str(error):
            raise
        raise AsgradError(
            "the system cannot start another thread; use fewer workers or threads, or raise the "
            "limits (ulimit -u, ulimit -v)."
        ) from error
