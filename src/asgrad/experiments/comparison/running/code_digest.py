"""A digest of the user's code that an object can reach, with the values that it reads.

Its entries are named as in that code: "Outer.direction()", "config['decay']" or "args.seed". A
member of a user's class, object or module counts if the code names it, or if a library's base
class declares it. `docs/reference/studies.md` lists what a digest cannot see.
"""

from __future__ import annotations

import io
import pickle
import sys
from argparse import Namespace
from collections import ChainMap, OrderedDict, UserDict, defaultdict, deque
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from hashlib import sha256
from importlib.util import find_spec
from inspect import unwrap
from itertools import groupby
from numbers import Number
from pathlib import PurePath
from types import FunctionType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from asgrad._base.catalog import PLUGIN_CLASSES
from asgrad._base.component import RUNS
from asgrad._base.contents import GENERATORS
from asgrad._base.run_copies import is_installed
from asgrad.experiments.comparison.running.instructions import list_instructions

_PLAIN = Number | str | bytes | range | slice | Enum | PurePath | np.generic | None
_DICTS = dict | UserDict | ChainMap | MappingProxyType  # another mapping may load its values
_SEQUENCES = list | tuple | set | frozenset | deque
_MAX_ITEMS = 1000  # that are read of a long container, or of a large array
_MAX_WHOLE = 100_000  # elements of an array that is read whole, unless it is an item
_READS_ALL = {"asdict", "astuple", "getattr", "vars", "__dict__"}
_UNREACHED = "__annotate", "__repr__", "__str__", "__eq__", "__hash__"
_GENERATED = "__create_fn__"  # a method of a dataclass, which names even the unread fields
_WRAPPERS = MethodType | partial | property | cached_property | staticmethod | classmethod
_WRAPPED = "__func__", "__self__", "func", "args", "keywords", "fget"


def digest_code(root: object) -> dict[str, str]:
    """Return a hash for each of the user's functions and values that `root` can reach, by name."""
    search = _Search()
    search.describe(root, "")
    if graph := getattr(getattr(root, "method", None), "graph", None):  # held only by its name
        plugins = PLUGIN_CLASSES.get("asgrad.graphs", {})
        search.describe([cls for name, cls in plugins.items() if name in str(graph)], "")
    while search.follow_members():
        pass
    hashes = sorted((name, _hash(sorted(texts))) for name, texts in search.texts.items())
    digest: dict[str, str] = {}
    for variable, group in groupby(hashes, lambda entry: entry[0].partition("[")[0]):
        entries = dict(group)
        digest |= entries if len(entries) <= _MAX_ITEMS else {variable: _hash(entries)}
    return digest


def _hash(value: object) -> str:
    return sha256(value if isinstance(value, bytes) else repr(value).encode()).hexdigest()[:12]


def _sample(size: int, limit: int) -> np.ndarray:
    """Return all indices up to a `size` of `limit`, and else evenly spaced ones with both ends."""
    return np.arange(size) if size <= limit else np.linspace(0, size - 1, _MAX_ITEMS).astype(int)


class _Search:
    """Collects `texts` by name. An empty name only searches a value for the user's code."""

    def __init__(self) -> None:
        self.texts: dict[str, set[str]] = defaultdict(set)
        """Sets, so that further copies of an object change nothing."""
        self._seen: dict[int, tuple[str, object]] = {}
        self._open: set[int] = set()
        self._globals: set[tuple[str, int]] = set()
        self._names: set[str] = set()
        self._strings: set[str] = set()
        self._members: list[tuple[str, str, object]] = []
        """The owner, name and value of the members that no code has named so far."""
        self._for_libraries: list[object] = []
        """Those of them that the code of a library's base class may call."""

    def record(self, name: str, value: object) -> None:
        text = self.describe(value, name)
        if name:
            self.texts[name].add(text)

    def follow_members(self) -> bool:
        """Record the members that the code has named by now; return True if there were any."""
        members, self._members = self._members, []
        reads_all, n_named = self._names & _READS_ALL, 0
        parts = tuple(self._strings if "getattr" in reads_all else ())  # of a computed name
        for owner, name, value in members:
            is_named = name in self._names or name.endswith(parts) or name.startswith(parts)
            if is_named or (reads_all and not (name[0] == "_" or callable(value))):
                self.record(f"{owner}.{name}", value)
                n_named += 1
            else:
                self._members.append((owner, name, value))
        if n_named:
            return True
        others, self._for_libraries = self._for_libraries, []  # last, so that names take precedence
        for value in others:
            self.describe(value, "")
        return bool(others)

    def describe(self, value: Any, name: str) -> str:
        """Return a text that is equal in all processes, and record what `value` refers to."""
        if isinstance(value, Enum):
            self.describe(type(value), "")  # it may have methods
        elif isinstance(value, str) and name and value.isidentifier():
            self._strings.add(value)
        if isinstance(value, _PLAIN):
            return repr(value) if name else ""
        text = ""
        if id(value) not in self._open:
            self._open.add(id(value))
            with suppress(Exception):  # an object may refuse to be read
                text = self._describe(value, name)
            self._open.remove(id(value))
        return text

    def _describe(self, value: Any, name: str) -> str:
        if isinstance(value, _DICTS | _SEQUENCES):
            if _is_own(type(value)):
                self._search_once(value, name)
            describe = self._describe_dict if isinstance(value, _DICTS) else self._describe_items
            return describe(value, name)
        if _is_array(value):
            return name and f"{value.dtype} {tuple(value.shape)} {self._read_array(value, name)}"
        if isinstance(value, partial) and not name:
            called = unwrap(getattr(value.func, "__func__", value.func))
            called = called if isinstance(called, type | FunctionType) else type(called)
            name = called.__name__ if _is_own(called) else ""
        if isinstance(value, _WRAPPERS):
            return str([self.describe(getattr(value, part, None), name) for part in _WRAPPED])
        return self._search_once(value, name)

    def _describe_dict(self, value: Any, name: str) -> str:
        if not name:
            return self._describe_items(list(value.values()), "")
        items = [(self.describe(key, name), item) for key, item in list(value.items())]
        # If a dictionary of strings is built from a set, its order differs between processes.
        is_ordered = isinstance(value, OrderedDict) or all(isinstance(k, Number) for k in value)
        if not is_ordered:
            items.sort(key=lambda item: item[0])
        keys = [key for key, _ in items]
        if len(items) > _MAX_ITEMS:
            return _hash(keys) + self._describe_items([item for _, item in items], name)
        for key, item in items:
            self.record(f"{name}[{key}]", item)
        default = self.describe(getattr(value, "default_factory", None), name)
        return default + (_hash(keys) if is_ordered and len(keys) > 1 else "")

    def _describe_items(self, value: Any, name: str) -> str:
        if isinstance(value, set | frozenset):
            return _hash(sorted(self.describe(item, name and f"{name}[]") for item in value))
        items = list(value)
        if all(issubclass(kind, _PLAIN) for kind in set(map(type, items))):
            return name and _hash(items)
        indices = _sample(len(items), _MAX_ITEMS)
        indices = indices if name else indices[:: 1 + len(indices) // 100]
        texts = [self.describe(items[i], name and f"{name}[{i}]") for i in indices]
        return _hash([len(items), texts])

    def _read_array(self, value: Any, name: str) -> str:
        """Return a hash of the elements, without flattening, which would copy a strided view."""
        limit = _MAX_ITEMS if "[" in name else _MAX_WHOLE
        if isinstance(value, np.ndarray):
            part = np.asarray(value).flat[_sample(value.size, limit)]
            return self.describe([*part], name) if part.dtype.hasobject else _hash(part.tobytes())
        torch = sys.modules["torch"]
        indices = torch.as_tensor(_sample(value.numel(), limit), device=value.device)
        return _hash(value.detach().take(indices).cpu().view(torch.uint8).numpy().tobytes())

    def _search_once(self, value: Any, name: str, title: str = "") -> str:
        """Search a definition or an object, and return the text that stands for it."""
        is_definition = isinstance(value, type | FunctionType | ModuleType)
        definition = value if is_definition else type(value)
        title = title or getattr(definition, "__qualname__", definition.__name__)
        title = name if name and title.endswith("<lambda>") else title.replace("<locals>.", "")
        is_own = _is_own(definition) or definition in (Namespace, SimpleNamespace)
        if not (is_definition or is_own):
            return title + self._search_library_object(value, name)
        if id(value) not in self._seen:
            owner = title if isinstance(value, type) else name or title
            self._seen[id(value)] = owner, value
            if isinstance(value, FunctionType):
                self._search_function(value, title, owner)
            elif is_own:
                self._search_members(value, definition, owner)
        return f"{title} {self._seen[id(value)][0] if is_own else ''}"

    def _search_function(self, function: FunctionType, title: str, owner: str) -> None:
        code, is_own = function.__code__, _is_own(function)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable is not bound yet
                # A library's function may wrap the user's.
                self.record(f"{owner}.{name}" if is_own else "", cell.cell_contents)
        if not is_own:
            return
        instructions = list_instructions(code)
        self.texts[f"{title}()"].add(repr(instructions))
        for index, (operation, name) in enumerate(instructions):
            if operation.startswith(("LOAD_", "IMPORT_")) and isinstance(name, str):
                self._names.add(name)
            if operation in ("LOAD_GLOBAL", "LOAD_NAME") and name in function.__globals__:
                if (key := (name, id(function.__globals__))) not in self._globals:
                    self._globals.add(key)
                    self.record(name, function.__globals__[name])
            elif operation == "IMPORT_NAME":
                (_, level), (_, names) = instructions[index - 2 : index]
                with suppress(Exception):  # the run reports it, if it gets there
                    if level or _is_own_package(name.partition(".")[0], is_imported=False):
                        self.describe(__import__(name, function.__globals__, {}, names, level), "")
        if function.__defaults__ or function.__kwdefaults__:
            self.record(f"{owner}.defaults", (function.__defaults__, function.__kwdefaults__))
        self._members += [(owner, *item) for item in vars(function).items()]

    def _search_members(self, value: Any, definition: Any, owner: str) -> None:
        members = _list_members(value)
        bases = getattr(definition, "__mro__", ())
        self.describe(bases, "")
        if value is not definition:
            slots = [name for base in bases for name in getattr(base, "__slots__", ())]
            members |= {name: getattr(value, name, None) for name in slots}
        elif bases:
            self.texts[owner].add(str([base.__name__ for base in definition.__bases__]))
            for name, field in members.get("__dataclass_fields__", {}).items():
                self._members.append((owner, name, [field.default, field.default_factory]))
            self._members += [(owner, n, x) for n, x in members.get("_field_defaults", {}).items()]
        libraries = [base for base in bases if not _is_own(base)]
        for name, member in members.items():
            if name.startswith("__"):
                is_reached = isinstance(member, FunctionType) and not name.startswith(_UNREACHED)
                if is_reached and not member.__code__.co_qualname.startswith(_GENERATED):
                    self.describe(member, "")
            elif name[0] != "_" and any(hasattr(base, name) for base in libraries):
                self.record(f"{owner}.{name}", member)
            else:
                self._members.append((owner, name, member))
                if value is not definition and len(libraries) > 1:
                    self._for_libraries.append(member)

    def _search_library_object(self, value: Any, name: str) -> str:
        """Search it for the user's code. If that code names it, return a hash of its state."""
        members, module = _list_members(value), type(value).__module__
        if "__wrapped__" in members:  # such as a cached or a compiled function
            return self.describe(members["__wrapped__"], name)
        package, is_layer = module.partition(".")[0], "_modules" in members
        # Runs advance a generator, if only in another process. `os.environ` differs between jobs.
        if name and package not in ("asgrad", "os") and not isinstance(value, GENERATORS):
            with suppress(Exception):  # it is large, or holds a resource such as a file or a lock
                (pickler := _StatePickler(self, name)).dump(value)
                return _hash(pickler.file.getvalue())
        options = {key: x for key, x in members.items() if isinstance(x, _PLAIN) and key[0] != "_"}
        if (package in ("asgrad", "torch") or is_layer) and id(value) not in self._seen:
            self._seen[id(value)] = "", value
            for key, member in (members.get("_functions", {}) | members).items():
                has_role = module.startswith("asgrad.problems") and key != "function"
                if has_role and isinstance(member, FunctionType):
                    self._search_once(member, "", key.lstrip("_"))  # so that it may be renamed
                else:
                    is_option = is_layer and key in options
                    self.record(f"{type(value).__name__}.{key}" if is_option else "", member)
        return _hash(options) if name and package == "asgrad" else ""  # such as a schedule


class _StatePickler(pickle.Pickler):
    """Writes a small object of a library. Code, sets and arrays have no cheap and stable pickle."""

    def __init__(self, search: _Search, name: str):
        self.file, self._search, self._name, self._n_items = io.BytesIO(), search, name, 0
        super().__init__(self.file, protocol=5)

    def persistent_id(self, item: Any) -> str | None:
        self._n_items += 1
        is_buffer = isinstance(item, pickle.PickleBuffer | bytes)
        if self._n_items > 10 * _MAX_ITEMS or (is_buffer and memoryview(item).nbytes > _MAX_WHOLE):
            raise pickle.PicklingError
        is_described = isinstance(item, _PLAIN | set | frozenset | type | FunctionType | ModuleType)
        if is_described or isinstance(item, GENERATORS) or _is_array(item) or _is_own(type(item)):
            return self._search.describe(item, self._name)
        return None


def _is_array(value: object) -> bool:
    return isinstance(value, np.ndarray) or hasattr(type(value), "__torch_function__")


def _list_members(value: object) -> dict[str, Any]:
    """Return the attributes of `value`, without those that depend on its earlier use."""
    members = getattr(value, "__dict__", {})
    return {
        name: member
        for name, member in members.items()
        if name not in (RUNS, "training" if "_modules" in members else "")
        and not isinstance(getattr(type(value), name, None), cached_property)
    }


def _is_own(definition: Any) -> bool:
    """Return True for the user's module, class or function. Wrappers copy `__module__`."""
    if isinstance(definition, FunctionType):
        module = definition.__globals__.get("__name__")
    else:
        module = definition.__module__ if isinstance(definition, type) else definition.__name__
    if module == "abc":  # a call of `type` gives a subclass of an abstract class this module
        return definition.__name__ not in ("abc", *dir(sys.modules["abc"]))
    return _is_own_package(str(module).partition(".")[0])


def _is_own_package(package: str, is_imported: bool = True) -> bool:
    if package in sys.stdlib_module_names or package == "asgrad":
        return False
    if is_imported or package in sys.modules:
        return not is_installed(package)
    return "-packages" not in str(find_spec(package))
