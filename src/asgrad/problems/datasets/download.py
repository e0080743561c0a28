"""Download of datasets on first use, with checksum verification."""

from __future__ import annotations

import gzip
import re
import zlib
from collections.abc import Callable
from io import BytesIO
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
"""The URL and SHA-256 of each named LIBSVM file."""

FASHION_MNIST = "fashion-mnist"
FASHION_MNIST_FOLDER = Path("/usr/share/datasets/fashion-mnist")
"""The folder of Debian's package dataset-fashion-mnist."""
FASHION_MNIST_URL = "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/"
FASHION_MNIST_FILES = {
    "train-images-idx3-ubyte": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
    "train-labels-idx1-ubyte": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
    "t10k-images-idx3-ubyte": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "t10k-labels-idx1-ubyte": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
}
"""The SHA-256 of each file after decompression. Debian's archives differ from the authors'."""

_MAX_GUNZIPPED_BYTES = 50_000_000  # the largest of these files has 47 MB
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
    folder = "" if source in FETCHED else checksum[:16]  # URLs may have the same file name
    hint = "download the file yourself and pass its path"
    return _retrieve(url, checksum, Path(folder, name), hint)


def fetch_fashion_mnist() -> Path:
    """Return the folder of Fashion-MNIST: Debian's if it is installed, else a cached download."""
    if all((FASHION_MNIST_FOLDER / f"{name}.gz").is_file() for name in FASHION_MNIST_FILES):
        return FASHION_MNIST_FOLDER
    hint = "install Debian's dataset-fashion-mnist, or pass a folder with the four IDX files"
    for name, checksum in FASHION_MNIST_FILES.items():
        url = f"{FASHION_MNIST_URL}{name}.gz"
        path = _retrieve(url, checksum, Path(FASHION_MNIST, name), hint, _download_gunzipped)
    return path.parent


def _download_gunzipped(url: str, path: str, registry: object) -> None:
    """Download a gzip file and write its content to `path`. This is a downloader for pooch."""
    from pooch import HTTPDownloader

    archive = BytesIO()
    HTTPDownloader()(url, archive, registry)
    archive.seek(0)
    try:
        content = gzip.GzipFile(fileobj=archive).read(_MAX_GUNZIPPED_BYTES)
    except gzip.BadGzipFile, EOFError, zlib.error:
        content = b""  # fails the checksum
    Path(path).write_bytes(content)


def _retrieve(
    url: str, checksum: str, cached: Path, hint: str, downloader: Callable[..., None] | None = None
) -> Path:
    """Return the file at the relative path `cached` in the cache, downloading it if necessary."""
    name = cached.name
    try:
        import pooch
    except ImportError as error:
        raise AsgradError(
            f'data: downloading {name} requires pooch. Run pip install "pooch>=1.9", or {hint}.'
        ) from error
    folder = pooch.os_cache("asgrad") / cached.parent
    try:
        path = pooch.retrieve(
            url, f"sha256:{checksum}", fname=name, path=folder, downloader=downloader
        )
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
    """Return the file name, the URL and the checksum for a dataset's name or URL."""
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
