"""Download of datasets on first use, with checksum verification."""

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
"""The URL and SHA-256 of each named dataset."""


_CHECKSUM_PREFIX = "#sha256="


def is_fetched(source: str) -> bool:
    """Return True if `source` is a URL or the name of a downloadable dataset."""
    return source in FETCHED or source.startswith(("https://", "http://"))


def fetch(source: str) -> Path:
    """Return the path of a dataset's file, downloading it unless it is cached.

    Parameters
    ----------
    source : str
        A name, or a URL that ends with the file's checksum: https://...#sha256=...

    Raises
    ------
    AsgradError
        If pooch is not installed, the download fails or the checksum does not match.
    """
    name, url, checksum = _parse_source(source)
    hint = "download the LIBSVM file yourself and pass its path"
    try:
        import pooch
    except ImportError as error:
        raise AsgradError(
            f"data: downloading {name} requires pooch. Run pip install '.[data]' in a clone "
            f"of asgrad, or {hint}."
        ) from error
    folder = pooch.os_cache("asgrad")
    if source not in FETCHED:  # different URLs may have the same file name
        folder = folder / checksum[:16]
    try:
        path = pooch.retrieve(url, f"sha256:{checksum}", fname=name, path=folder)
    except OSError as error:
        host, kind = urlsplit(url).hostname, type(error).__name__
        raise AsgradError(
            f"data: could not download {name} from {host} ({kind}); {hint}."
        ) from error
    except ValueError as error:
        raise AsgradError(
            f"data: the download of {name} does not match its checksum; {hint}."
        ) from error
    return Path(path)


def _parse_source(source: str) -> tuple[str, str, str]:
    """Return the file name, the URL and the checksum of a source."""
    if source in FETCHED:
        return (f"{source}.svm", *FETCHED[source])
    url, _, checksum = source.partition(_CHECKSUM_PREFIX)
    if not re.fullmatch("[0-9a-f]{64}", checksum):
        raise AsgradError(
            f"data: a URL must end with {_CHECKSUM_PREFIX} and the file's checksum of 64 "
            "hexadecimal digits, "
            f"got {source}. Compute it with sha256sum on a trusted copy."
        )
    return urlsplit(url).path.rpartition("/")[2] or "data", url, checksum
