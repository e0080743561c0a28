"""The releases that are checked, and the location of their data."""

from pathlib import Path

RELEASES = ("cab5d88", "5490280c", "414abba2")


def release_dir(release):
    return Path(__file__).resolve().parent / "releases" / release
