"""Record the public surface of the installed asgrad as releases/RELEASE/surface.json.

Usage: PYTHONPATH=tests python -m compat.record RELEASE
"""

import argparse
import contextlib
import enum
import inspect
import json
import re
import sys
import tempfile
from pathlib import Path

from asgrad._compat.names import RENAMED
from compat.declarations import read_commands, read_config, read_registry
from compat.introspection import (
    defined_members,
    describe,
    describe_member,
    is_asgrad_class,
    resolve,
)
from compat.sample_runs import make_sample_runs
from compat.versions import release_dir

PACKAGES = (
    "experiments",
    "papers",
    "problems.networks",
    "problems.torch",
    "report",
    "serving.huggingface",
    "serving.lightning",
    "trace",
    "training",
)
"""Packages whose `__all__` is public, besides those that asgrad exports or the docs mention."""
IMPORT = re.compile(r"^ *from (asgrad[\w.]*) import (\([^)]*\)|[^#\n]+)", re.M)


def find_replacements():
    """Return the dotted names that the warnings of renamed classes and functions recommend.

    Their modules are often internal, so the other contents of those are not public.
    """
    return {
        name if "." in name else f"{module}.{name}"
        for module, renamed in RENAMED.items()
        for name in renamed.values()
    }


def find_documented_names(docs):
    """Return the dotted names that the docs and the README import or mention."""
    names = set()
    for path in [*docs.rglob("*.md"), docs / "reference.py", docs.parent / "README.md"]:
        text = path.read_text("utf-8") if path.exists() else ""
        if path.name.startswith("upgrading"):  # it may mention deprecated and internal names
            continue
        for module, imported in IMPORT.findall(text):
            clauses = re.sub(r"#.*|[()]", "", imported).split(",")
            names |= {f"{module}.{clause.split()[0]}" for clause in clauses if clause.strip()}
        # Importing one name from a module does not make the rest of the module public.
        text = IMPORT.sub("", text)
        names |= {f"asgrad{n}" for n in re.findall(r"(?<![\w/.-])(?:ag|asgrad)((?:\.\w+)+)", text)}
        if path.suffix == ".py":  # the API reference lists names as strings, without "asgrad."
            names |= {f"asgrad.{name}" for name in re.findall(r'"(\w+(?:\.\w+)+)"', text)}
    return names


def find_public_objects(docs):
    """Return all public modules, classes, functions and constants by dotted name."""
    objects = {}
    names = find_documented_names(docs) | find_replacements()
    queue = ["asgrad", *(f"asgrad.{n}" for n in PACKAGES), *sorted(names)]
    while queue:
        path = queue.pop(0)
        if path in objects or "._" in path or path.endswith((".md", ".png")):
            continue
        parent = path.rpartition(".")[0]
        try:
            if parent and inspect.isclass(resolve(parent)):
                queue.append(parent)  # members are recorded with their class
                continue
            obj = objects[path] = resolve(path)
        except (ImportError, AttributeError) as error:
            if isinstance(error, ImportError) and not (error.name or "").startswith("asgrad"):
                raise  # a missing extra must not make the surface smaller
            print(f"skipped, cannot be imported: {path}", file=sys.stderr)
            continue
        # The docs import asgrad.memory.schemes by name, without making its contents public.
        if inspect.ismodule(obj) and path != "asgrad.memory.schemes":
            defined = [
                name
                for name, value in vars(obj).items()
                if getattr(getattr(value, "py_func", value), "__module__", "") == obj.__name__
            ]
            queue += [f"{path}.{name}" for name in getattr(obj, "__all__", defined)]
    return objects


def read_names(docs):
    """Return the entries of all public names and of the members of public classes."""
    objects = find_public_objects(docs)
    shortest = {}
    for path in sorted(objects, key=lambda path: (path.count("."), path)):
        if inspect.isclass(objects[path]):
            shortest.setdefault(objects[path], path)
    entries = {path: describe(obj) for path, obj in objects.items()}
    for cls, path in shortest.items():
        bases = [base for base in cls.__mro__[1:] if base in shortest]
        builtin = [f"builtins.{b.__name__}" for b in cls.__mro__[1:-1] if is_builtin(b)]
        entries[path]["bases"] = [shortest[base] for base in bases] + builtin
        if issubclass(cls, enum.Enum):
            continue
        # Members inherited from a public base are recorded with that base.
        covered = {ancestor for base in bases for ancestor in base.__mro__}
        for base in cls.__mro__:
            if is_asgrad_class(base) and base not in covered:
                entries |= {f"{path}.{n}": describe_member(cls, n) for n in defined_members(base)}
    return entries


def is_builtin(cls):
    return cls.__module__ == "builtins"


def public_attributes(obj):
    """Return the public attributes of an object, except those of non-asgrad base classes."""
    foreign = {n for base in type(obj).__mro__ if not is_asgrad_class(base) for n in dir(base)}
    return [name for name in dir(obj) if not name.startswith("_") and name not in foreign]


def format_surface(release, docs):
    """Return the text of surface.json, with one entry per line."""
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        runs = make_sample_runs()
    if runs.errors:
        sys.exit("\n".join(["Sample runs failed:", *runs.errors]))
    sections = {
        "names": read_names(docs),
        "registry": read_registry(),
        "commands": read_commands(),
        "config": read_config(),
        "tables": runs.tables,
        "objects": {f"{n} .{a}": {} for n, o in runs.objects.items() for a in public_attributes(o)},
        "strings": runs.strings,
    }
    blocks = [f'"release": "{release}"']
    for section, entries in sections.items():
        rows = (f" {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries))
        blocks.append(f'"{section}": {{\n' + ",\n".join(rows) + "\n}")
    return "{\n" + ",\n".join(blocks) + "\n}\n"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", help="name of the new release")
    parser.add_argument("--docs", type=Path, default="docs", help="its docs (default: docs)")
    arguments = parser.parse_args()
    folder = release_dir(arguments.release)
    if (folder / "surface.json").exists():
        parser.error(f"{folder / 'surface.json'} exists; a snapshot is recorded only once")
    if not arguments.docs.is_dir():
        parser.error(f"--docs must be a directory, got {arguments.docs}")
    text = format_surface(arguments.release, arguments.docs.resolve())
    folder.mkdir(exist_ok=True)
    (folder / "surface.json").write_text(text, "utf-8")
    (folder / "exemptions.toml").touch()


if __name__ == "__main__":
    main()
