"""Check that every name that the manual uses has an entry of the right kind in the API reference.

The check is part of the Sphinx build, which alone knows the entries that autodoc has produced.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from sphinx.util.logging import getLogger

_DOTTED = re.compile(r"(?<![\w/.-])(?:ag|asgrad)(?!\.(?:md|png)\b)((?:\.[A-Za-z]\w*)+)")
_IMPORT = re.compile(r"from (asgrad[\w.]*) import (\([^)]*\)|\w+(?:, \w+)*)")
_VARIABLES = {
    "advice": "asgrad.Advice",
    "comparison": "asgrad.Comparison",
    "ranking": "asgrad.experiments.Ranking",
    "run": "asgrad.TrainingResult",
    "server": "asgrad.methods.Server",
    "sweep": "asgrad.Sweep",
    "trace": "asgrad.Trace",
    "worker": "asgrad.serving.Worker",
}
"""The classes of the variables that the manual uses throughout."""


def check(app: Any, env: Any) -> None:
    """Emit a Sphinx warning for each missing or wrong entry."""
    entries = {name: entry.objtype for name, entry in env.get_domain("py").objects.items()}
    pages = [Path(app.srcdir).parent / "README.md"]
    pages += [Path(env.doc2path(page)) for page in env.found_docs if not page.startswith("api/")]
    names = find_names("\n".join(page.read_text("utf-8") for page in pages))
    for fault in find_faults(sorted(names), entries):
        getLogger(__name__).warning("API reference: %s; see docs/reference.py.", fault)


def find_names(text: str) -> set[str]:
    """Return the full names of the objects that a text mentions or imports."""
    names = {f"asgrad{path}" for path in _DOTTED.findall(text)}
    for module, imported in _IMPORT.findall(text):
        names |= {f"{module}.{name}" for name in re.findall(r"\w+", imported)}
    for variable, path in _VARIABLES.items():
        used = set(re.findall(rf"\b{variable}\.([a-z]\w*)", text))
        # Other matches are file names, or belong to another variable of that name.
        names |= {f"{path}.{member}" for member in used & _list_members(resolve_name(path))}
    return names


def find_faults(names: Iterable[str], entries: Mapping[str, str]) -> Iterator[str]:
    """Describe each name that `entries`, the kinds by full name, lacks or has as another kind."""
    for name in names:
        path, _, member = name.rpartition(".")
        try:
            parent = resolve_name(path)
            if inspect.isclass(parent):
                field = re.compile(rf"^(\w+, )*{member}(, \w+)* :", re.MULTILINE)
                is_described = path in entries and field.search(inspect.getdoc(parent) or "")
                if name not in entries and not is_described:
                    yield f"{name} has no entry"
                continue
            target = resolve_name(name)
        except ImportError, AttributeError:
            yield f"{name} does not exist"
            continue
        if inspect.ismodule(target):
            continue
        expected = _get_kind(target)
        if name not in entries:
            yield f"{name} has no entry"
        elif entries[name] != expected:
            yield f"{name} is listed as {entries[name]} instead of {expected}"


def _list_members(cls: type) -> set[str]:
    return {*dir(cls), *getattr(cls, "__dataclass_fields__", ())}


def _get_kind(target: object) -> str:
    if inspect.isclass(target):
        return "class"
    return "function" if inspect.isroutine(getattr(target, "py_func", target)) else "data"
