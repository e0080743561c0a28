"""Deprecated attributes, methods and behavior of classes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from asgrad._compat.parameters import RENAMED as RENAMED_KEYWORDS
from asgrad._compat.removed_members import REMOVED, Removed, accept_old_result_keys, track_sessions
from asgrad._compat.signatures import accept_old_save, adapt_optimizer, adapt_stepsize_rule
from asgrad._compat.warn import warn_deprecated

C = TypeVar("C", bound=type)
_Adapter = Callable[[Any], None]

RENAMED: dict[str, dict[str, str]] = {
    "Bucketed": {"centre": "center", "longest": "max_bucket_size"},
    "ChunkedEncoder": {"n_before": "payload_offset", "pieces": "chunks", "pieces_of": "get_chunks"},
    "Encoder": {"among": "for_workers", "is_certain": "is_deterministic", "strays": "local_drift"},
    "Gossip": {"n_told": "n_sent", "outlasts": "fault_tolerant", "tells_late": "sends_last"},
    "AnyTimes": {"things": "components"},
    "Checkpoints": {"begun": "has_checkpoint"},
    "Choco": {"told_in": "with_encoder_error"},
    "Graph": {"own_weights": "explicit_weights"},
    "_GridGraph": {"ways": "neighbor_offsets"},
    "HasKernel": {"is_own": "is_user_defined"},
    "HasTheorems": {"proven": "applicable_theorems", "symbols_of_run": "run_symbols"},
    "Horizon": {"most_moments": "max_evaluations"},
    "Optimizer": {"n_blocks_of": "count_blocks"},
    "Parts": {"beside": "differences_from"},
    "Problem": {
        "gains_by_lanes": "benefits_from_batching",
        "gains_by_threads": "benefits_from_threads",
        "lanes_beside": "n_padding_lanes",
        "part_of": "for_worker",
        "undisturbed": "evaluation_context",
    },
    "Recipe": {"things": "components"},
    "Remote": {"beside": "buffer_values"},
    "Scheme": {
        "mates": "shard_group",
        "n_places": "n_model_vectors",
        "places": "vector_indices",
        "takes_all": "updates_all_coordinates",
    },
    "Symbols": {"and_also": "with_values"},
    "Ray": {**RENAMED_KEYWORDS["Ray"], "asked_for": "actor_options"},
    **{
        name: RENAMED_KEYWORDS[name]
        for name in ("LinearModel", "SharedMemory", "SuperNodes", "Threads")
    },
}
"""For each class, the current name of each deprecated member."""


class _Alias:
    """A descriptor that forwards reads and writes of a deprecated member to the current one."""

    def __init__(self, cls: type, old: str, new: str) -> None:
        self._class_name, self._old, self._new = cls.__name__, old, new

    def __get__(self, instance: Any, cls: type) -> Any:
        warn_deprecated(f"{self._class_name}.{self._old}", self._new)
        target = cls if instance is None else instance
        for base in cls.__mro__:
            if self._old in vars(base) and vars(base)[self._old] is not self:
                # Reached through super() in an override of the old name, which also serves as the
                # new name. Continue behind the last such override to avoid endless recursion.
                target = super(base, cls if instance is None else instance)
        return getattr(target, self._new, self) if instance is None else getattr(target, self._new)

    def __set__(self, instance: Any, value: Any) -> None:
        warn_deprecated(f"{self._class_name}.{self._old}", self._new)
        object.__setattr__(instance, self._new, value)  # also serves frozen dataclasses


class _Override:
    """A descriptor that reads a current member from a subclass's attribute with the old name.

    It does not copy the value, because an instance or a dataclass field may still replace it.
    """

    def __init__(self, old: str) -> None:
        self._old = old

    def __get__(self, instance: Any, cls: type) -> Any:
        return getattr(cls if instance is None else instance, self._old)


class _Emulation:
    """A descriptor that warns and then delegates to the emulation of a removed member."""

    def __init__(self, name: str, removed: Removed) -> None:
        self._name, self._removed = name, removed

    def __get__(self, instance: Any, cls: type) -> Any:
        if instance is not None:  # documentation tools read every attribute of the class
            warn_deprecated(self._name, self._removed.replacement)
        return self._removed.member.__get__(instance, cls)


def has_deprecated_members(cls: C) -> C:
    """Decorate a class with the deprecated members and behavior that are listed for it here."""
    name = cls.__name__
    if name in RENAMED:
        _add_aliases(cls)
    for old, removed in REMOVED.get(name, {}).items():
        setattr(cls, old, _Emulation(f"{name}.{old}", removed))
    for adapt in _ADAPTERS.get(name, ()):
        adapt(cls)
    return cls


def list_deprecated_members(cls: type) -> list[str]:
    """Return the names of the deprecated members of a class, including inherited ones."""
    tables = (table.get(base.__name__, ()) for base in cls.__mro__ for table in (RENAMED, REMOVED))
    return [name for table in tables for name in table]


def _add_aliases(cls: type) -> None:
    """Give `cls` the deprecated member names in `RENAMED`, which forward to the current ones.

    A subclass that overrides a deprecated name also overrides the current one.
    """
    renamed = RENAMED[cls.__name__]
    for old, new in renamed.items():
        setattr(cls, old, _Alias(cls, old, new))

    def follow_overrides(subclass: type) -> None:
        for old, new in renamed.items():
            # The override may also come from a mixin that precedes asgrad's class.
            definer = next(b for b in subclass.__mro__ if old in vars(b) or new in vars(b))
            if definer is not cls and new not in vars(definer):
                warn_deprecated(f"{subclass.__name__}.{old}", new)
                member = vars(definer)[old]
                setattr(subclass, new, member if hasattr(member, "__get__") else _Override(old))

    _on_subclassing(cls, before=follow_overrides)


def _on_subclassing(
    cls: type, *, before: _Adapter | None = None, after: _Adapter | None = None
) -> None:
    """Call `before` and `after` with each new subclass of `cls`, around `__init_subclass__`."""
    original = vars(cls).get("__init_subclass__")

    def init_subclass(subclass: type, **options: Any) -> None:
        if before:
            before(subclass)
        if original is None:
            super(cls, subclass).__init_subclass__(**options)  # type: ignore[arg-type]
        else:
            original.__func__(subclass, **options)
        if after:
            after(subclass)

    cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment, arg-type]


def _include_siblings(cls: Any) -> None:
    """Make `isinstance` against `cls` hold for everything that derives from its base class.

    Programs for earlier releases expect every method to be a `Method` and every time model `Times`.
    Python caches the answer, so the warning appears once per class.
    """
    (base,) = cls.__bases__

    def subclasshook(queried: type, other: type) -> Any:
        if queried is not cls or cls in other.__mro__ or base not in other.__mro__[1:]:
            return NotImplemented
        warn_deprecated(
            f"Checking {other.__name__} against asgrad.{cls.__name__}",
            f"{base.__module__.rpartition('.')[0]}.{base.__name__}",
        )
        return True

    cls.__subclasshook__ = classmethod(subclasshook)


_ADAPTERS: dict[str, tuple[_Adapter, ...]] = {
    "Comparison": (accept_old_result_keys, accept_old_save),
    "Method": (_include_siblings,),
    "Optimizer": (partial(_on_subclassing, after=adapt_optimizer),),
    "Ray": (track_sessions,),
    "Stepsize": (adapt_stepsize_rule, partial(_on_subclassing, after=adapt_stepsize_rule)),
    "Times": (_include_siblings,),
}
"""For each class, the functions that add other deprecated behavior to it."""
