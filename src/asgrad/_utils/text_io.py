"""Tolerant reading of users' text files: compression, encodings and size limits."""

from __future__ import annotations

import bz2
import codecs
import gzip
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from asgrad._utils.system import check_memory
from asgrad.errors import AsgradError, short_repr

MAX_TEXT_BYTES = 250_000_000
"""Maximum size of a table or edge list after decompression."""
MAX_LINES = 10_000_000
MAX_LINE_BYTES = 1_000_000

_DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}
ZIP_MAGIC = b"PK\x03\x04"
READ_ERRORS = (
    *(OSError, EOFError, ValueError, zlib.error, lzma.LZMAError, zipfile.BadZipFile),
    RuntimeError,  # a ZIP file that is encrypted, or compressed by an unknown method
)
_CHUNK_BYTES = 1 << 16  # less than MAX_LINE_BYTES, so a line that is too long spans chunks
_MEMORY_PER_BYTE = 8  # the bytes, the string, a StringIO of 4 bytes per character and the numbers
_JSON = re.compile(r'\s*(\{\s*["}]|\[\s*[\[{"\]]|\[\s*[\d.]+\s*,)')


def open_decompressed(path: str | Path) -> Any:
    """Open a file in binary mode, decompressing gzip, bzip2 or xz and recoding UTF-16 to UTF-8."""
    with open(path, "rb") as file:
        start = file.read(6)
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # Excel, PowerShell
        return codecs.EncodedFile(open(path, "rb"), "utf-8", "utf-16")
    openers = (opener for magic, opener in _DECOMPRESSORS.items() if start.startswith(magic))
    return next(openers, open)(path, "rb")


def read_text(caller: str, path: str | Path) -> str:
    """Return the text of a file in UTF-8 or UTF-16, falling back to Latin-1.

    The fallback covers Windows code pages. A wrong guess affects only names, and keeps them
    distinct.

    Raises
    ------
    AsgradError
        If the file is unreadable, binary or JSON, or exceeds a limit.
    """
    try:
        with _open_text(caller, os.path.expanduser(path)) as file:
            content = _read_within_limits(caller, path, file)
    except AsgradError:
        raise
    except READ_ERRORS as error:
        reason = getattr(error, "strerror", None) or short_repr(str(error))[1:-1]
        raise AsgradError(f"{caller}: {path} cannot be read: {reason}.") from error
    try:
        is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # in an archive
        text = content.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode("latin-1")
    if "\0" in text:
        raise AsgradError(f"{caller}: {path} is not a text file; save it as CSV.")
    if _JSON.match(text):
        raise AsgradError(f"{caller}: {path} is JSON, which is not supported; save it as CSV.")
    return text


def _open_text(caller: str, path: str) -> Any:
    """Open a file like `open_decompressed`, or the only file in a ZIP archive."""
    with open(path, "rb") as file:
        if file.read(4) != ZIP_MAGIC or not zipfile.is_zipfile(file):
            return open_decompressed(path)
    with zipfile.ZipFile(path) as archive:
        # macOS adds hidden files with metadata.
        names = [name for name in archive.namelist() if not re.search(r"/$|(^|/)\.[^/]+$", name)]
        if len(names) != 1:
            raise AsgradError(
                f"{caller}: {path} must hold one file, got {short_repr(names)}. Unpack it."
            )
        return archive.open(names[0])


def _read_within_limits(caller: str, path: str | Path, file: Any) -> bytearray:
    """Return the content of a binary file; raise as soon as it exceeds a limit."""
    content, n_lines, line_start, next_check = bytearray(), 0, 0, 1 << 22
    while chunk := file.read(_CHUNK_BYTES):
        offset = len(content)
        content += chunk
        # Count a CRLF once, also if it spans two chunks.
        n_lines += chunk.count(b"\n") + chunk.count(b"\r")
        n_lines -= content.count(b"\r\n", max(offset - 1, 0))
        ends = chunk.replace(b"\r", b"\n")
        line_end = offset + ends.find(b"\n") if b"\n" in ends else len(content)
        for count, limit, unit in (
            (len(content), MAX_TEXT_BYTES, "bytes after decompression"),
            (n_lines, MAX_LINES, "lines"),
            (line_end - line_start, MAX_LINE_BYTES, "bytes in a line"),
        ):
            if count > limit:
                kind = "is JSON and " if _JSON.match(content[:100].decode("latin-1")) else ""
                raise AsgradError(
                    f"{caller}: {path} {kind}exceeds the limit of {limit:,} {unit}. Use a smaller "
                    "text file with one record per line."
                )
        if line_end < len(content):
            line_start = offset + ends.rfind(b"\n") + 1
        if len(content) > next_check:
            check_memory(caller, f"reading {path}", _MEMORY_PER_BYTE * len(content))
            next_check += 1 << 22
    return content
