"""Replacing those values of a worker's modules that differ from the driver's.

The worker keeps every equal value, with its handles and compiled code. Variables that share objects
are replaced together. The docstring of `Ray` lists the exceptions.
"""

from __future__ import annotations

import gc
import os
import re
import sys
import weakref
from contextlib import suppress
from operator import methodcaller
from pathlib import PurePath
from types import new_class
from typing import Any

from asgrad.errors import describe_error
from asgrad.training.workers.ray.code_records import SETUP_FLAG, CodeSnapshot, Key, ValueRecord
from asgrad.training.workers.ray.module_values import (
    CACHED_FUNCTION,
    Libraries,
    Survey,
    describe_class,
    get_fields,
    list_values,
    may_be_unseeded,
)
from asgrad.training.workers.ray.user_modules import (
    find_definition,
    find_dependents,
    find_node_queries,
    is_new_container,
    is_plain,
    is_private_flag,
)


class ValueUpdater:
    """Gives the modules of this process the values in `code`.

    `replaced` holds the variables that any snapshot has set. They are always set again, because a
    digest omits the globals of the script's functions.

    Attributes
    ----------
    unsent : list of str
        The names that keep their own values, with reasons.
    """

    def __init__(self, code: CodeSnapshot, replaced: set[Key]):
        self.unsent: list[str] = []
        self._code = code
        self._replaced = replaced
        self._counterparts: dict[int | None, Any] = {}
        """By their ID on the driver, the objects that are up to date. Each must exist only once."""
        self._own: dict[Key, Any] = {}
        """The values before the current update."""
        self._surveys: dict[int, Survey] = {}
        """Their surveys, by ID."""
        self._first_names: dict[tuple[str, int], Key] = {}
        """The first name of each mutable object, by its side and its ID."""

    def update(self, modules: list[str]) -> None:
        """Replace the values in `modules` that differ from the driver's."""
        modules = [name for name in modules if self._code.fetch(name).is_imported]
        for name in modules:
            self._restore_classes(name)
        self._own = self._list_values(modules)
        self._first_names.clear()
        libraries = Libraries(self._code.modules)
        if keys := [key for name in modules for key in self._list_changes(name, libraries)]:
            self._assign(keys)
            self._clear_caches()
        self._remove_added_members()
        for key in _find_survivors(self._finish(modules)):
            self._report(key, "it was replaced, but a library still holds the old object")

    def provide(self, module: str, names: list[str]) -> None:
        """Give the variables `names` of `module` the driver's values, if they can be sent."""
        keys = [(module, "", name) for name in names]
        self._assign([key for key in keys if key in self._code.fetch(module).groups])

    def _list_values(self, modules: list[str]) -> dict[Key, Any]:
        values: dict[Key, Any] = {}
        for name in modules:
            values |= list_values(name, self._code.modules)
        return values

    def _get_record(self, key: Key) -> ValueRecord:
        return self._code.fetch(key[0]).values[key]

    def _get_source(self, key: Key) -> bytes:
        return self._code.fetch(key[0]).source

    def _report(self, key: Key, reason: str) -> None:
        self.unsent.append(f"{'.'.join(filter(None, key))} ({reason})")

    def _restore_classes(self, module: str) -> None:
        """Create the classes that an edit has removed or reshaped. They get their members later."""
        for key, (description, data) in self._code.fetch(module).classes.items():
            _, owner, name = key
            if describe_class(find_definition(module, f"{owner}.{name}")) == description:
                continue
            try:
                metaclass, bases, body = self._code.unpickle(data)[key]
                cls = new_class(name, bases, {"metaclass": metaclass}, methodcaller("update", body))
                setattr(find_definition(module, owner), name, cls)
            except Exception as error:  # from the user's __init_subclass__, for example
                self._report(key, describe_error(error))

    def _differs(self, key: Key, libraries: Libraries) -> bool:
        if key not in self._own:
            return True
        value, record = self._own[key], self._get_record(key)
        if record.identity in self._counterparts:  # a job may have changed it since then
            return value is not self._counterparts[record.identity]
        if record.digest is None:
            return key[0] in self._code.used or is_plain(value) or key in self._replaced
        if id(value) not in self._surveys:
            self._surveys[id(value)] = Survey(value, libraries)
        if record.identity:
            first = self._first_names.setdefault(("driver", record.identity), key)
            if first != self._first_names.setdefault(("worker", id(value)), key):
                return True  # the script has joined or separated two variables
        return record.digest != self._surveys[id(value)].digest or key in self._replaced

    def _list_changes(self, module: str, libraries: Libraries) -> list[Key]:
        """Return the variables of `module` that need the driver's values."""
        record = self._code.fetch(module)
        changed = [key for key in record.values if self._differs(key, libraries)]
        data = {key[2] for key in changed if not callable(self._own.get(key))}
        unsent = [key[2] for key in changed if record.values[key].obstacle]
        dependents = find_dependents(record.source, unsent) & data
        keys = []
        for key in changed:
            if obstacle := record.values[key].obstacle:
                self._report(key, obstacle)
            elif key[2] in dependents:
                self._report(key, "it is set together with a variable that is not sent")
            elif self._guards_only_the_process(key, data):
                self._report(key, SETUP_FLAG)
            else:
                keys.append(key)
        return keys

    def _guards_only_the_process(self, key: Key, changed: set[str]) -> bool:
        """Return True for a set flag whose function uses no other `changed` variable."""
        source, name = self._get_source(key), key[2]
        return (
            self._get_record(key).is_flag
            and is_private_flag(source, name)
            and name not in find_dependents(source, changed - {name})
        )

    def _assign(self, keys: list[Key]) -> None:
        """Give `keys`, and the variables that share objects with them, the driver's values."""
        done: set[Key] = set()
        # Classes need their methods before instances are unpickled.
        for key in sorted(keys, key=lambda key: (key[0] not in self._code.used, not key[1])):
            if key in done:
                continue
            try:
                group = self._code.unpickle(self._code.fetch(key[0]).groups[key])
                done.update(group)
                for member, value in group.items():
                    self._set(member, value)
            except Exception as error:  # from the user's __setstate__, for example
                self._report(key, describe_error(error))

    def _set(self, key: Key, sent: Any) -> None:
        if (owner := find_definition(*key[:2])) is None:
            return  # its import has not come that far
        own: Any = self._own.get(key)
        identity = self._get_record(key).identity
        if self._belongs_to_node(key, sent):
            self._report(key, "it depends on the node or the process")
            return
        if identity in self._counterparts:
            sent = self._counterparts[identity]
        else:
            self._keep_node_paths(key, sent)
            if self._can_refill(key, sent):  # a library that holds it stays connected
                own.clear()
                (own.extend if type(own) is list else own.update)(sent)
                sent = own
        setattr(owner, key[2], sent)
        self._replaced.add(key)
        if identity and key in self._own:
            self._counterparts[identity] = sent

    def _list_aliases(self, key: Key) -> set[Key]:
        return {each for each, value in self._own.items() if value is self._own[key]}

    def _can_refill(self, key: Key, sent: Any) -> bool:
        """Return True for a container that has the same names on both sides, and is in no value."""
        own = self._own.get(key)
        if type(own) not in (list, dict, set) or type(own) is not type(sent):
            return False
        aliases = self._list_aliases(key)
        records = {self._code.fetch(each[0]).values.get(each) for each in aliases}
        return (
            records == {self._get_record(key)}
            and key not in self._code.fetch(key[0]).contained
            and not any(id(own) in survey.contained for survey in self._surveys.values())
            and any(is_new_container(self._get_source(each), each[2]) for each in aliases)
        )

    def _belongs_to_node(self, key: Key, sent: Any) -> bool:
        """Return True if the worker's value of `key` describes its node or its process."""
        own = self._own.get(key)
        if type(own) is type(sent) and type(own).__name__ in ("Generator", "RandomState", "Random"):
            is_queried = any(map(self._is_queried, self._list_aliases(key)))
            return is_queried or (may_be_unseeded(own) and may_be_unseeded(sent))
        if _is_device(own) and _is_device(sent):
            return str(own) != str(sent)
        if is_plain([own, sent]) and own not in (None, sent) and self._is_queried(key):
            return True
        return _is_missing(own, sent)

    def _is_queried(self, key: Key) -> bool:
        return key[2] in find_node_queries(self._get_source(key))

    def _keep_node_paths(self, key: Key, sent: Any) -> None:
        """Put the worker's paths into the configuration object `sent`, where the driver's fail."""
        own, fields = get_fields(self._own.get(key)), get_fields(sent)
        existing = self._code.fetch(key[0]).existing_paths
        for name in own.keys() & fields.keys():
            if _is_missing(own[name], fields[name]) and str(fields[name]) in existing:
                fields[name] = own[name]
                self._report((*key[:2], f"{key[2]}.{name}"), "the node lacks the path")

    def _clear_caches(self) -> None:
        for value in self._own.values():
            if type(value) is CACHED_FUNCTION:
                value.cache_clear()

    def _remove_added_members(self) -> None:
        """Delete the class attributes that the driver lacks, since they hide inherited ones."""
        for key in self._own:
            module, owner, name = key
            outer, _, cls = owner.rpartition(".")
            record = self._code.fetch(module)
            if key not in record.values and (module, outer, cls) in record.classes:
                with suppress(AttributeError):  # an enumeration protects its members
                    delattr(find_definition(module, owner), name)

    def _finish(self, modules: list[str]) -> dict[Key, Any]:
        """End the update. Return the mutable values that `modules` no longer hold, each once."""
        own, self._own = self._own, {}
        surveys, self._surveys = self._surveys, {}
        dropped = {
            id(value): key
            for key, value in reversed(own.items())
            if id(value) in surveys and id(value) in surveys[id(value)].parts
        }
        for key, value in self._list_values(modules).items():
            if (record := self._code.fetch(key[0]).values.get(key)) and record.identity:
                self._counterparts[record.identity] = value
            dropped.pop(id(value), None)
            if key not in self._replaced and (survey := surveys.pop(id(value), None)):
                for part in survey.parts:
                    dropped.pop(part, None)
        return {key: own[key] for key in dropped.values() if not issubclass(type(own[key]), type)}


def _find_survivors(objects: dict[Key, Any]) -> list[Key]:
    """Release `objects`, and return the keys of those that stay alive."""
    references = {}
    for key in list(objects):
        with suppress(TypeError):  # for lists and dictionaries, the references are counted
            references[key] = weakref.ref(objects[key])
            del objects[key]

    def list_alive() -> list[Key]:
        probe = {0: object()}
        single = sys.getrefcount(probe[0])
        while unused := [key for key in objects if sys.getrefcount(objects[key]) == single]:
            for key in unused:
                del objects[key]
        return [*objects, *(key for key, each in references.items() if each() is not None)]

    previous = None
    while (alive := list_alive()) and alive != previous:
        previous = alive
        gc.collect()
    return alive


def _is_missing(own: object, sent: object) -> bool:
    """Return True for two absolute paths, of which only `own` exists."""
    if not (isinstance(own, str | PurePath) and isinstance(sent, str | PurePath)):
        return False
    return os.path.isabs(sent) and os.path.isabs(own) and os.path.exists(own) > os.path.exists(sent)


def _is_device(value: object) -> bool:
    is_text = type(value).__name__ in ("str", "device")
    return is_text and re.fullmatch(r"(cpu|cuda|mps|xpu)(:\d+)?", str(value)) is not None
