"""Records the contents of asgrad's source files as they are imported, for the cache of runs.

Dates cannot reveal a later edit, because `rsync -a`, `cp -p` and NFS servers set them. Reading all
files at once would slow down `import asgrad`, and miss an edit before a module's lazy import.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # importing typing would take longer than importing asgrad
if TYPE_CHECKING:
    from collections.abc import Mapping


class ImportedSources:
    """An entry of `sys.meta_path` that finds nothing, and observes the imports of one package."""

    def __init__(self, package: str, folder: str) -> None:
        self.folder = folder
        self._package = package
        self._seen: set[tuple[str, int]] = set()

    def install(self) -> None:
        """Record the modules that are imported already, and all later ones."""
        for name in sys.modules.copy():
            self.find_spec(name)
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Record the source of the module `name`, which another finder is about to load."""
        package, *parts = name.split(".")
        if package != self._package:
            return
        stem = os.path.join(self.folder, *parts)
        source = os.path.join(stem, "__init__.py") if os.path.isdir(stem) else f"{stem}.py"
        try:
            with open(source, "rb") as file:
                self._seen.add((source, hash(file.read())))
        except OSError:  # a deprecated import path has no file
            pass

    def list_changed(self, sources: Mapping[str, bytes]) -> list[str]:
        """Return the imported files that are not known to have had the contents in `sources`."""
        modules = sys.modules.copy()
        names = (name for name in modules if name.partition(".")[0] == self._package)
        files = (getattr(modules[name], "__dict__", {}).get("__file__") for name in names)
        seen = self._seen.copy()
        unseen = {os.path.abspath(path) for path in files if path} - {path for path, _ in seen}
        edited = {path for path, checksum in seen if hash(sources.get(path)) != checksum}
        return sorted(unseen | edited)


SOURCES = ImportedSources("asgrad", os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
