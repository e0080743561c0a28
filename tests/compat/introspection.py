"""Describe modules, classes, functions and constants in the format of surface.json."""

import ast
import contextlib
import enum
import functools
import inspect
import re
import textwrap
from importlib import import_module

PUBLIC_DUNDERS = {"__float__", "__iter__", "__len__", "__getitem__", "__enter__", "__call__"}


def resolve(path):
    """Return the object with a dotted name, importing submodules as needed."""
    first, *rest = path.split(".")
    obj = import_module(first)
    for i, name in enumerate(rest):
        try:
            obj = getattr(obj, name)
        except AttributeError:
            if not inspect.ismodule(obj):
                raise
            obj = import_module(".".join([first, *rest[: i + 1]]))
    return obj


def stable_repr(value):
    """Return a repr that does not depend on the process or the operating system."""
    if inspect.isroutine(value) or inspect.isclass(value):
        return value.__name__
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value)).replace("WindowsPath", "PosixPath")


def get_parameters(function):
    """Return [name, kind, repr of the default or None] per parameter; None without a signature."""
    try:
        signature = inspect.signature(getattr(function, "py_func", function))
    except (TypeError, ValueError):
        return None
    parameters = [
        [p.name, p.kind.name.lower(), None if p.default is p.empty else stable_repr(p.default)]
        for p in signature.parameters.values()
        if p.name != "self"
    ]
    # Deprecated keywords that a decorator translates: {old name: current name or None}.
    defaults = {name: default for name, _, default in parameters}
    for old, current in getattr(function, "__renamed_parameters__", {}).items():
        parameters.append([old, "keyword_only", defaults.get(current, "None")])
    return parameters


def is_asgrad_class(cls):
    return cls.__module__.partition(".")[0] == "asgrad"


@functools.cache
def defined_members(cls):
    """Return the public names that a class itself defines, annotates or assigns on `self`."""
    names = {*vars(cls), *inspect.get_annotations(cls)}
    if hasattr(cls, "model_fields"):  # pydantic; its fields belong to the "config" section
        names = {n for n in names if not n.startswith("model_") and n not in cls.model_fields}
    for function in vars(cls).values():
        if inspect.isfunction(function) and function.__code__.co_names:
            with contextlib.suppress(OSError, SyntaxError):
                tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
                names |= {
                    node.attr
                    for node in ast.walk(tree)
                    if isinstance(node, ast.Attribute)
                    and isinstance(node.ctx, ast.Store)
                    and getattr(node.value, "id", "") == "self"
                }
    return {name for name in names if not name.startswith("_") or name in PUBLIC_DUNDERS}


def describe(obj):
    """Return the snapshot entry of a module, class, function or constant."""
    if inspect.ismodule(obj):
        return {"kind": "module"}
    if inspect.isclass(obj) and issubclass(obj, enum.Enum):
        return {"kind": "enum", "values": {n: e.value for n, e in obj.__members__.items()}}
    if inspect.isclass(obj):
        abstract = sorted(getattr(obj, "__abstractmethods__", ()))
        parameters = None if hasattr(obj, "model_fields") else get_parameters(obj)
        return {"kind": "class", "parameters": parameters, "abstract": abstract}
    if inspect.isroutine(obj) or hasattr(obj, "py_func"):
        return {"kind": "function", "parameters": get_parameters(obj)}
    if isinstance(obj, bool | int | float | str):
        return {"kind": "constant", "value": repr(obj)}
    return {"kind": "constant"}


def describe_member(cls, name):
    """Return the snapshot entry of a class member; raise AttributeError if it does not exist."""
    if not any(name in defined_members(base) for base in cls.__mro__ if is_asgrad_class(base)):
        getattr(cls, name)
    member = getattr(cls, name, None)
    fields = [*getattr(cls, "__dataclass_fields__", ()), *getattr(cls, "_fields", ())]
    is_routine = inspect.isroutine(member) and not isinstance(member, functools.cached_property)
    if is_routine and name != "kernel" and name not in fields:
        return {"kind": "method", "parameters": get_parameters(member)}
    is_field = name in fields and name in [p[0] for p in get_parameters(cls) or ()]
    return {"kind": "field" if is_field else "attribute"}
