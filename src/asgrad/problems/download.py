"""Data sets that are fetched when they are first asked for, and checked."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import urlsplit

from asgrad.errors import AsgradError

FETCHED = {
    "w7a": (
        "https://raw.githubusercontent.com/Rustem-Islamov/AsGrad-public/"
        "9abb963d214e899e98a58ea136dc30693eb66e0d/Datasets/w7a.txt",
        "8d8441243c081b67b2da7a3fd169b664be2535e245c9b951eb90d22c438dc1e8",
    ),
}
"""Where each is, and its SHA-256."""


_MARK = "#sha256="


def is_fetched(source: str) -> bool:
    """Say whether a data set is one that is fetched: by its name here, or its address."""
    return source in FETCHED or source.startswith(("https://", "http://"))


def fetch(source: str) -> Path:
    """Return the file of a data set, fetched unless it is there from before.

    Parameters
    ----------
    source : str
        A name, or an address that ends with the file's checksum: https://...#sha256=...

    Raises
    ------
    AsgradError
        If pooch is not installed, it cannot be fetched, or it is not what it was.
    """
    name, address, checksum = _known(source)
    remedy = "get the LIBSVM file yourself and give its path"
    try:
        import pooch
    except ImportError as error:
        raise AsgradError(
            f"data: {name} has to be fetched, which needs pooch: pip install 'asgrad[data]'; or "
            f"{remedy}."
        ) from error
    folder = pooch.os_cache("asgrad")
    if source not in FETCHED:  # others have files of that name too
        folder = folder / checksum[:16]
    try:
        found = pooch.retrieve(address, f"sha256:{checksum}", fname=name, path=folder)
    except OSError as error:
        host, kind = urlsplit(address).hostname, type(error).__name__
        raise AsgradError(
            f"data: {name} could not be fetched, {host} did not give it ({kind}); {remedy}."
        ) from error
    except ValueError as error:
        raise AsgradError(
            f"data: {name} could not be fetched: what came is another file than it was; {remedy}."
        ) from error
    return Path(found)


def _known(source: str) -> tuple[str, str, str]:
    """Return the name of a file, its address and its checksum."""
    if source in FETCHED:
        return (f"{source}.svm", *FETCHED[source])
    address, _, checksum = source.partition(_MARK)
    if not re.fullmatch("[0-9a-f]{64}", checksum):
        raise AsgradError(
            f"data: an address must end with the checksum of its file, {_MARK} and 64 hexadecimal "
            f"digits, which sha256sum says of a copy that you trust; got {source}."
        )
    return urlsplit(address).path.rpartition("/")[2] or "data", address, checksum
