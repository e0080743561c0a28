"""Durable writing and checked reading of single files: text, JSON, safetensors and Parquet.

Text and JSON are written under a hidden temporary name, flushed to disk and then renamed, so a
partial write never appears under the final name. `atomic_folders` does the same for whole folders.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import stat
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from asgrad._base.limits import check_file_fits, check_parquet_fits, read_limited
from asgrad.errors import AsgradError, WriteError, describe_error, describe_read_failure

WRITING = ".writing"
"""The suffix of a file or folder while it is being written."""
RANDOM_GLOB = "[0-9a-f]" * 8
"""Matches the random part of a name from `make_hidden_sibling`."""
_HELD_ERRORS = 5, 32, 33  # Windows: access denied, sharing violation, lock violation
_RETRY_PAUSES = [0.01 * 2**i for i in range(9)]  # five seconds in all


def write_error(subject: str, error: OSError) -> AsgradError:
    """Return the error for a failed write of `subject`, with the reason and the affected path."""
    path = error.filename
    if path and str(path).endswith(WRITING):  # a temporary name would mean nothing to the user
        path = Path(path).absolute().parent
    where = f": {path}" if path else ""
    return WriteError(f"cannot write {subject}: {error.strerror or error}{where}.")


@contextmanager
def explain_write_errors(subject: str | Path) -> Iterator[None]:
    """Convert an OSError inside the block to the `write_error` for `subject`."""
    try:
        yield
    except OSError as error:
        raise write_error(str(subject), error) from error


def make_hidden_sibling(target: Path, suffix: str) -> Path:
    """Return a hidden, random name in the same folder as `target`.

    It contains the name of `target`, so that a later write finds what a crash left. Temporaries
    inside another one are removed with it, and omit the name to keep paths short for Windows.
    """
    name = "" if suffix == WRITING and is_in_new_folder(target) else target.name
    return target.with_name(f".{name}.{secrets.token_hex(4)}{suffix}")


def replace_path(source: Path, target: Path) -> None:
    """Rename a file or folder atomically, like `os.replace`."""
    _retry_while_held(os.replace, source, target)  # noqa: TID251


def rename_path(source: Path, target: Path) -> None:
    """Rename like `os.rename`, which on Windows raises FileExistsError if `target` exists."""
    _retry_while_held(os.rename, source, target)  # noqa: TID251


def _retry_while_held(rename: Callable[[Path, Path], None], source: Path, target: Path) -> None:
    """Call `rename`, and repeat it for a few seconds while Windows reports a file as in use.

    Virus scanners, search indexers and sync clients briefly open every new file.
    """
    for pause in _RETRY_PAUSES:
        try:
            return rename(source, target)
        except PermissionError as error:
            if getattr(error, "winerror", None) not in _HELD_ERRORS:
                raise
        time.sleep(pause)
    return rename(source, target)


def write_text(path: Path, text: str) -> None:
    """Write a text file atomically and flush it to disk."""
    temporary = make_hidden_sibling(path, WRITING)
    try:
        # "x" never follows a symbolic link. Line endings are the same on every system.
        with open(temporary, "x", encoding="utf-8", newline="\n") as file:
            file.write(text)
        flush(temporary)
        replace_path(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def write_output(command: str, path: Path, content: bytes, overwrite: bool) -> None:
    """Write a file atomically. A file with other contents is replaced only with `overwrite`."""
    with explain_write_errors(path):
        if path.is_file() and path.stat().st_size == len(content) and path.read_bytes() == content:
            return
        if os.path.lexists(path) and not (overwrite and path.is_file()):
            raise AsgradError(
                f"{command}: {path} exists; replace it with --overwrite, or choose another name "
                "with --out."
            )
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f".{command}-", dir=path.parent) as scratch:
            Path(scratch, "file").write_bytes(content)
            replace_path(Path(scratch, "file"), path)


def write_json(path: Path, data: dict[str, Any]) -> None:
    """Write a dictionary and its checksum atomically as JSON."""
    write_text(path, json.dumps({**data, "checksum": checksum(data)}, indent=1))


def read_json(path: Path, *, bare: bool = False) -> Any:
    """Read a file written by `write_json`. With `bare`, also accept files without a checksum.

    Raises
    ------
    OSError, ValueError, RecursionError
        If the file is unreadable, is not valid JSON, or fails its checksum.
    """
    data = json.loads(read_limited(path))
    if bare and not (isinstance(data, dict) and "checksum" in data):
        return data
    if not isinstance(data, dict) or data.pop("checksum", None) != checksum(data):
        raise ValueError("checksum mismatch")
    return data


def checksum(data: dict[str, Any]) -> int:
    """Return the CRC-32 of a dictionary's JSON form with sorted keys."""
    return zlib.crc32(json.dumps(data, sort_keys=True).encode())


@contextmanager
def default_permissions(path: Path) -> Iterator[None]:
    """Give the file that the block writes at `path` the permissions that `open` would give it.

    safetensors renames a private temporary file, whose mode is 0600 regardless of the umask.
    """
    is_new = not path.exists()
    path.touch()  # reading the umask would change it for all threads
    mode = stat.S_IMODE(path.stat().st_mode)
    try:
        yield
    except BaseException:
        if is_new:
            path.unlink(missing_ok=True)
        raise
    with suppress(OSError):  # some file systems have no permissions
        path.chmod(mode)


def write_arrays(
    path: Path, arrays: dict[str, np.ndarray], metadata: dict[str, str] | None = None
) -> int:
    """Write arrays as a safetensors file, flush it to the disk, and return its checksum.

    `metadata` is stored in the file's header.
    """
    save_arrays(path, arrays, metadata)
    return _file_checksum(path)


def save_arrays(
    path: Path, arrays: dict[str, np.ndarray], metadata: dict[str, str] | None = None
) -> None:
    """Write arrays as `write_arrays` does, without reading the file again for its checksum."""
    require_safetensors()
    from safetensors.numpy import save_file

    contiguous = {name: np.asarray(array, order="C") for name, array in arrays.items()}
    try:
        with default_permissions(path):
            save_file(contiguous, path, metadata)
    except OSError:
        raise
    except Exception as error:  # safetensors has its own exception types
        raise AsgradError(f"cannot write {path}: {describe_error(error)}.") from error
    flush(path)


def read_arrays(path: Path, checksum: int | None = None) -> dict[str, np.ndarray]:
    """Read a safetensors file, and verify its CRC-32 if `checksum` is given.

    Raises
    ------
    AsgradError
        If the file is missing or damaged.
    """
    require_safetensors()
    from safetensors.numpy import load_file

    try:
        check_file_fits(path)
        if checksum is not None and _file_checksum(path) != checksum:
            raise AsgradError(f"{path} is damaged: checksum mismatch.")
        # The default backend maps the file, which doubles the resident memory while loading.
        arrays: dict[str, np.ndarray] = (
            load_file(path, backend="pread") if os.name == "posix" else load_file(path)
        )
    except AsgradError:
        raise
    except Exception as error:  # safetensors has its own exception types
        raise _read_error(path, error) from error
    return arrays


def _read_error(path: Path, error: Exception) -> AsgradError:
    """Return the error for a file that could not be read."""
    if isinstance(error, FileNotFoundError):
        return AsgradError(f"{path} is missing.")
    return AsgradError(f"{path} {describe_read_failure(error)}: {describe_error(error)}")


def require_safetensors() -> None:
    """Raise if safetensors is not installed."""
    if find_spec("safetensors") is None:
        raise AsgradError(
            'saving and loading models requires safetensors: pip install "safetensors>=0.8".'
        )


def _file_checksum(path: Path) -> int:
    """Return the CRC-32 of a file."""
    value = 0
    with open(path, "rb") as file:
        while chunk := file.read(1 << 22):
            value = zlib.crc32(chunk, value)
    return value


def flush(path: Path) -> None:
    """Flush a file or a folder's entries to disk.

    Paths inside a folder that `new_folder` is writing are skipped; they are all flushed at its end.
    """
    if not is_in_new_folder(path):
        fsync(path)


def is_in_new_folder(path: Path) -> bool:
    """Return True if `path` is inside a folder that `new_folder` is writing."""
    return any(folder.match(f".*.{RANDOM_GLOB}{WRITING}") for folder in path.parents)


def fsync(path: Path) -> None:
    """Flush a file or folder to disk at once, if the system supports that."""
    try:
        handle = os.open(path, os.O_RDWR)  # Windows flushes only files that are open for writing
    except IsADirectoryError, PermissionError:
        try:
            handle = os.open(path, os.O_RDONLY)
        except PermissionError:  # Windows cannot open folders
            return
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in (errno.EBADF, errno.EINVAL):  # read-only, or a folder on SMB
            raise
    finally:
        os.close(handle)


def read_table(path: Path) -> dict[str, np.ndarray]:
    """Read the columns of a Parquet file.

    Raises
    ------
    AsgradError
        If it is missing or damaged.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        check_parquet_fits(path)
        table = pq.read_table(path, page_checksum_verification=True)
        return {name: table[name].to_numpy() for name in table.column_names}
    except (OSError, ValueError, pa.ArrowException) as error:
        raise _read_error(path, error) from error


def write_table(path: Path, columns: dict[str, Any]) -> None:
    """Write columns as a Parquet file with checksums. Call `flush` if it must survive a crash."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    table = pa.table(columns)
    # Without dictionaries, the numbers of a trace are written twice as fast, and are smaller.
    has_strings = any(map(pa.types.is_string, table.schema.types))
    with open(path, "wb") as file:
        pq.write_table(
            table, file, compression="zstd", use_dictionary=has_strings, write_page_checksum=True
        )
