"""Find the changes to a recorded surface that can break a program. Additions are allowed."""

import contextlib
import json
import tempfile
from importlib import import_module
from pathlib import Path

from compat.declarations import get_config_class
from compat.introspection import describe, describe_member, resolve

MISSING = "missing"


def compare_parameters(recorded, current):
    """Yield the reasons why a call that fit `recorded` may fail or change its meaning."""
    if recorded is None or current is None:
        return
    old_names = {name for name, _, _ in recorded}
    kinds = {name: kind for name, kind, _ in current}
    defaults = {name: default for name, _, default in current}
    positional = [name for name, kind, _ in current if kind.startswith("positional")]
    for i, (name, kind, default) in enumerate(recorded):
        if kind.startswith("var_"):
            if kind not in kinds.values():
                yield f"parameter *{name} is missing"
            continue
        if kind == "keyword_only" and name not in kinds and "var_keyword" in kinds.values():
            continue  # **kwargs may accept it; only a program can check that
        is_positional = kind.startswith("positional")
        successor = positional[i] if is_positional and i < len(positional) else None
        if kind != "positional_only" and kinds.get(name, "positional_only") == "positional_only":
            yield f"parameter {name} is missing"
        elif is_positional and successor != name:
            # A new name may take the position if the old name is still accepted as a keyword.
            if successor is None or successor in old_names or name in positional:
                yield f"parameter {name} is no longer at position {i + 1}"
        elif default is not None and defaults.get(name, default) != default:
            if name == "schema_version":
                continue  # it may increase; test_stored.py checks that old files load
            yield f"default of {name} changed from {default} to {defaults[name] or 'no default'}"
    n_positional = sum(kind.startswith("positional") for _, kind, _ in recorded)
    for name, kind, default in current:
        is_new = name not in old_names and name not in positional[:n_positional]
        if is_new and default is None and not kind.startswith("var_"):
            yield f"new parameter {name} has no default"


def compare_name(path, recorded):
    """Yield the breaks of an importable name or a class member."""
    parent, _, name = path.rpartition(".")
    try:
        if recorded["kind"] in ("method", "field", "attribute"):
            current = describe_member(resolve(parent), name)
        else:
            if parent:
                import_module(parent)  # as `from PARENT import NAME` does
            current = describe(resolve(path))
    except (AttributeError, ModuleNotFoundError) as error:
        module = (error.name if isinstance(error, ImportError) else None) or "asgrad"
        yield MISSING if module.startswith("asgrad") else f"requires {module}"
        return
    kinds = {recorded["kind"], current["kind"]}
    if len(kinds) > 1 and kinds != {"field", "attribute"}:
        yield f"kind changed from {recorded['kind']} to {current['kind']}"
        return
    yield from compare_parameters(recorded.get("parameters"), current.get("parameters"))
    if "value" in recorded and recorded["value"] != current.get("value"):
        yield f"value changed from {recorded['value']} to {current.get('value')}"
    for member, value in recorded.get("values", {}).items():
        if member not in current["values"]:
            yield f"member {member} is missing"
        elif current["values"][member] != value:
            yield f"member {member} changed from {value!r} to {current['values'][member]!r}"
    for method in sorted(set(current.get("abstract", ())) - set(recorded.get("abstract", ()))):
        yield f"new abstract method {method}"
    for base in recorded.get("bases", ()):
        with contextlib.suppress(AttributeError, ImportError):  # reported under the base's name
            if not issubclass(resolve(path), resolve(base)):
                yield f"no longer a subclass of {base}"


def compare_attribute(key, objects):
    """Yield the break of an attribute of a returned object; `key` is "OBJECT .ATTRIBUTE"."""
    name, _, attribute = key.rpartition(" .")
    if name not in objects:
        yield "the object could not be created"
    elif attribute not in dir(objects[name]) and not hasattr(objects[name], attribute):
        yield MISSING


def compare_entry(key, recorded, entries):
    """Yield the breaks of a recipe component, command, option, column or status string."""
    if key not in entries:
        yield MISSING
        return
    current = json.loads(json.dumps(entries[key]))  # tuples become lists, as in the snapshot
    for field, value in recorded.items():
        if field == "parameters":
            yield from compare_parameters(value, current[field])
        elif field == "required":
            if current[field] and current[field] != value:
                yield f"required changed from {value!r} to {current[field]!r}"
        elif current[field] != value and not (field == "default" and recorded.get("required")):
            yield f"{field} changed from {value!r} to {current[field]!r}"


def compare_config_key(key, recorded, entries):
    """Yield the breaks of a config key. A removed key is accepted if the reader translates it."""
    if key not in entries and recorded["default"] is not None:
        command_name, name = key.split()
        with tempfile.TemporaryDirectory() as folder, contextlib.suppress(Exception):
            path = Path(folder, "old.toml")
            path.write_text(f"{name} = {json.dumps(recorded['default'])}\n")
            get_config_class(command_name).read(path, {})
            return
    yield from compare_entry(key, recorded, entries)


def find_breaks(entries, compare):
    """Return one line per break, using `compare(key, entry)` for each recorded entry.

    The members of a missing name and the options of a missing command are not listed.
    """
    lines, missing = [], ()
    for key, recorded in entries.items():
        if key.startswith(missing):
            continue
        try:
            messages = list(compare(key, recorded))
        except Exception as error:  # report it together with the other breaks
            messages = [f"{type(error).__name__}: {error}"]
        if messages == [MISSING]:
            missing += (f"{key}.", f"{key} ")
        lines += [f"{key}: {message}" for message in messages]
    return lines
