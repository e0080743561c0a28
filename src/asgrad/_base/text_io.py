"""Reading of users' text files: compression, encodings and size limits."""

from __future__ import annotations

import codecs
import os
import re
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

from asgrad._base.system import check_memory
from asgrad.errors import AsgradError, short_repr

MAX_TEXT_BYTES = 250_000_000
"""Maximum size of a table or edge list after decompression."""
MAX_LINES = 10_000_000
MAX_LINE_BYTES = 1_000_000
ZIP_MAGIC = b"PK\x03\x04"

_UNICODE = "utf-8", "utf-8-sig", "utf-16", "utf-32"
_CODE_PAGES = *(f"cp{n}" for n in (*range(1250, 1258), 874, 932, 949, 950)), "gb18030", "latin-1"
_WORD_BREAKS = bytes.maketrans(bytes(range(1, 64)), b" " * 63)  # digits and most punctuation
_CHUNK_BYTES = 1 << 16  # less than MAX_LINE_BYTES, so a line that is too long spans chunks
_MEMORY_PER_BYTE = 8  # the bytes, the string, the cells and the numbers
_JSON = re.compile(r'\s*(\{\s*["}]|\[\s*[\[{"\]]|\[\s*[\d.]+\s*,)')


@contextmanager
def open_decompressed(path: str | Path) -> Iterator[Any]:
    """Open a binary file that may be compressed. Damaged content raises OSError or ValueError."""
    from xopen import xopen

    with open(path, "rb") as named, open(named.fileno(), "rb", closefd=False) as raw:
        try:
            # Without a name, the content decides, but xopen misses Zstandard's skippable frames.
            kind = "zst" if raw.peek(4)[1:4] == b"\x2a\x4d\x18" else None
            with xopen(raw, "rb", threads=0, format=kind) as file:
                yield file
        except OSError, ValueError, MemoryError:
            raise
        except Exception as error:  # each decompressor has its own errors
            raise OSError(str(error)) from error


def read_text(
    caller: str, path: str | Path, encodings: Sequence[str] = ()
) -> tuple[str, str, bool]:
    """Return the text of a file, its encoding, and whether the detector is unsure of that.

    Any form of Unicode is called "utf-8". If `encodings` are given, other files have one of them.

    Raises
    ------
    AsgradError
        If the file is unreadable, binary or JSON, or exceeds a limit.
    """
    try:
        with _open_content(caller, os.path.expanduser(path)) as file:
            content = _read_within_limits(caller, path, file)
    except AsgradError, MemoryError:
        raise
    except Exception as error:  # each decompressor has its own errors
        reason = getattr(error, "strerror", None) or short_repr(str(error))[1:-1]
        raise AsgradError(f"{caller}: {path} cannot be read: {reason}.") from error
    encoding, is_unsure = _detect_encoding(content, encodings)
    try:
        text = content.decode(encoding).removeprefix("\ufeff") if encoding else "\0"
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise AsgradError(
            f"{caller}: {path}, line {line}: the text is not valid {encoding}; save the file in "
            "UTF-8, or give its encoding."
        ) from error
    if "\0" in text:
        raise AsgradError(f"{caller}: {path} is not a text file; save it as CSV.")
    if _JSON.match(text):
        raise AsgradError(f"{caller}: {path} is JSON, which is not supported; save it as CSV.")
    return text, "utf-8" if encoding in _UNICODE else encoding, is_unsure


def list_encodings(names: Iterable[str], known: str = "utf-8") -> list[str]:
    """Return the encodings for a file that repeats some `names`. A few rows are detected badly.

    That is the `known` one of the file with the names, or else any code page that can hold them.
    """
    if known != "utf-8":
        return [known]
    text = "".join(names)
    return [page for page in _CODE_PAGES if text.encode(page, "ignore").decode(page) == text]


def parse_encoding(caller: str, encoding: object) -> str:
    """Return the validated option `encoding`."""
    try:
        _detect_encoding("é".encode(), [name := codecs.lookup(str(encoding)).name])
    except LookupError, ValueError:
        raise AsgradError(
            f"{caller} must name an encoding such as cp1252, got {short_repr(encoding)}."
        ) from None
    return name


def _detect_encoding(content: bytes | bytearray, encodings: Sequence[str]) -> tuple[str, bool]:
    """Return Python's name for the encoding of `content`, "" if it is binary, and any doubt."""
    # Numbers and repetitions would mislead the detector, so it gets the distinct words. With
    # several bytes per character, as in UTF-16, they cannot be split before decoding.
    file, words, is_wide = BytesIO(content), dict[bytes, None](), b"\0" in content
    while not is_wide and (block := file.read(_CHUNK_BYTES) + file.readline()):
        if not block.isascii():
            words |= dict.fromkeys(block.translate(_WORD_BREAKS).split())
    if not (sample := content if is_wide else b" ".join(words)):
        return "utf-8", False  # importing the detector takes 25 ms
    import chardet

    found = chardet.detect(
        sample,
        encoding_era=chardet.EncodingEra.ALL if encodings else chardet.EncodingEra.MODERN_WEB,
        max_bytes=_CHUNK_BYTES if is_wide else len(sample) + 1,
        prefer_superset=True,
        compat_names=False,
        include_encodings=[*_UNICODE, *encodings] if encodings else None,
        no_match_encoding=encodings[-1] if encodings else "cp1252",
    )
    is_unsure = found["confidence"] < chardet.MINIMUM_THRESHOLD and len(encodings) != 1
    return codecs.lookup(found["encoding"]).name if found["encoding"] else "", is_unsure


@contextmanager
def _open_content(caller: str, path: str) -> Iterator[Any]:
    """Open a file like `open_decompressed`, or the only file in a ZIP archive."""
    with ExitStack() as stack:
        file = stack.enter_context(open(path, "rb"))
        if file.read(4) != ZIP_MAGIC or not zipfile.is_zipfile(file):
            yield stack.enter_context(open_decompressed(path))
            return
        archive = zipfile.ZipFile(file)
        # macOS adds hidden files with metadata.
        names = [name for name in archive.namelist() if not re.search(r"/$|(^|/)\.[^/]+$", name)]
        if len(names) != 1:
            raise AsgradError(
                f"{caller}: {path} must hold one file, got {short_repr(names)}. Unpack it."
            )
        yield stack.enter_context(archive.open(names[0]))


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
