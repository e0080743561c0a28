"""The records of the user's modules that the driver stores for Ray's workers."""

from __future__ import annotations

import pickle
import sys
from dataclasses import dataclass, field
from typing import Any, NamedTuple

Key = tuple[str, str, str]
"""The names of a module, of a class in it or "", and of a variable."""
Pickled = bytes | str | Exception
"""A pickle, the digest of one that is stored separately, or the reason why there is none."""
SETUP_FLAG = "a setup flag"
"""The reason for not sending a variable that is only logged, because it is usually right."""


class ValueRecord(NamedTuple):
    """A variable or a class attribute on the driver."""

    digest: bytes | None
    """None if the value cannot be compared."""
    obstacle: str
    """Why the value cannot be sent, or "" if it can."""
    identity: int | None
    """The ID of a mutable value, which is equal for all of its names."""
    is_flag: bool
    """Whether it is True, or a dictionary of such values."""


@dataclass
class ModuleRecord:
    """One of the driver's modules."""

    path: str
    source: bytes
    folders: list[str] | None
    """The folders of its submodules, if it is a package."""
    is_imported: bool
    """Whether the driver has imported it. Otherwise it has no values."""
    values: dict[Key, ValueRecord] = field(default_factory=dict)
    groups: dict[Key, Pickled] = field(default_factory=dict)
    """For each variable, the dictionary of all variables with which it shares objects."""
    contained: list[Key] = field(default_factory=list)
    """The variables whose values are also a part of a value."""
    classes: dict[Key, tuple[str, Pickled]] = field(default_factory=dict)
    """Each class's description, and its metaclass, bases and layout."""
    existing_paths: list[str] = field(default_factory=list)
    """The paths in its configuration objects that exist on the driver."""


@dataclass
class CodeSnapshot:
    """The index of the user's modules in Ray's object store. Workers fetch only what they need."""

    modules: dict[str, str] = field(default_factory=dict)
    """By module, the digest of the stored dictionary that has its record."""
    used: list[str] = field(default_factory=list)
    """The modules to which the problem and the recipes refer."""
    folders: list[str] = field(default_factory=list)
    """The folders that plugin files add to the import path."""
    references: dict[str, Any] = field(default_factory=dict, compare=False)
    """The stored pickles, by digest."""
    fetched: dict[str, ModuleRecord] = field(default_factory=dict, compare=False)

    def fetch(self, name: str) -> ModuleRecord:
        """Return the record of the module `name`."""
        if name not in self.fetched:
            self.fetched |= self.unpickle(self.modules[name])
        return self.fetched[name]

    def unpickle(self, data: Pickled) -> Any:
        """Return the value of `data`, or raise the error that prevented its pickling."""
        if isinstance(data, Exception):
            raise data
        if isinstance(data, str):
            return pickle.loads(sys.modules["ray"].get(self.references[data]))
        return pickle.loads(data)
