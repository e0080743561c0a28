"""Tells whether asgrad's source files still hold the code that this process imported.

`rsync -a` and `cp -p` set a file's modification time, but no program can set its change time
(`st_ctime`). Windows has only the former. If the clock of a file server is behind by some seconds,
an edit within that many seconds of the import is missed.
"""

from __future__ import annotations

import os
import sys
import time


class ImportedSources:
    """The source files of the package in `folder`, whose import begins now."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self._import_time = time.time()
        # Renaming a folder or redirecting a link replaces all files with others that may be older.
        self._marker = os.path.join(folder, "__init__.py")
        self._marker_times = _read_times(self._marker)

    def list_changed(self) -> list[str]:
        """Return the imported files that may differ from the code that runs."""
        if _read_times(self._marker) != self._marker_times:
            return [self._marker]
        package = os.path.basename(self.folder)
        modules = sys.modules.copy()
        names = (name for name in modules if name.partition(".")[0] == package)
        files = (getattr(modules[name], "__dict__", {}).get("__file__") for name in names)
        return [path for path in files if path and self._is_changed(path)]

    def _is_changed(self, path: str) -> bool:
        changed, modified = _read_times(path)
        return changed > self._import_time or self._import_time < modified <= time.time()


def _read_times(path: str) -> tuple[float, float]:
    """Return the change time and the modification time of a file; infinity if it is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return float("inf"), float("inf")
    return status.st_ctime, status.st_mtime


SOURCES = ImportedSources(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
