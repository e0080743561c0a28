"""The settings of a served run, which are stored with it and reused when it is resumed."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Any, Self

from asgrad._utils.limits import MAX_THREADS
from asgrad.errors import AsgradError, check_flag, check_integer, check_positive, short_repr
from asgrad.gossip import Gossip
from asgrad.recipes import AnyRecipe, Recipe, parse_recipe

DEFAULT_RECIPE = "rounds:weights=samples+int8+nesterov:momentum=0.5+download"
DEFAULT_STEPSIZE = 0.7
MAX_SLOTS = 1024
"""Number of workers that can be present at once, unless more are expected."""
_LIMITS = ("steps", "until_time")
_FIXED_ON_RESUME = ("recipe", "stepsize", "workers")


@dataclass(frozen=True)
class ServeSettings:
    """The stored arguments of `serve`. The field names are keys of run.json."""

    recipe: str = DEFAULT_RECIPE
    stepsize: float = DEFAULT_STEPSIZE
    workers: int | None = None
    steps: int | None = None
    until_time: float | None = None
    overlap: bool = False
    keep_payloads: float = 2e9
    worker_timeout: float = 20.0
    checkpoint_seconds: float | None = None

    def __post_init__(self) -> None:
        for name in ("stepsize", "worker_timeout"):
            check_positive("serve", name, getattr(self, name))
        if self.keep_payloads != float("inf"):
            check_positive("serve", "keep_payloads", self.keep_payloads, zero=True)
        check_flag("serve", "overlap", self.overlap)
        if self.workers is not None:
            check_integer("serve", "workers", self.workers, minimum=1, maximum=MAX_THREADS)
        if self.steps is not None:
            check_integer("serve", "steps", self.steps, minimum=0)
        for name in ("until_time", "checkpoint_seconds"):
            if getattr(self, name) is not None:
                check_positive("serve", name, getattr(self, name))

    @classmethod
    def merge(cls, stored: dict[str, Any] | None, overrides: dict[str, Any]) -> Self:
        """Combine the `stored` settings of a resumed run, or else the defaults, with `overrides`.

        Overrides that are None are ignored. Giving `steps` or `until_time` replaces both stored
        limits.
        """
        overrides = {name: value for name, value in overrides.items() if value is not None}
        if stored is None:
            return cls(**overrides)
        settings = cls(**{field.name: stored[field.name] for field in fields(cls)})
        for name in _FIXED_ON_RESUME:
            if name in overrides and overrides[name] != stored[name]:
                raise AsgradError(
                    f"serve: a resumed run must keep its {name}, {stored[name]!r}, got "
                    f"{short_repr(overrides[name])}; omit it."
                )
        limits = dict.fromkeys(_LIMITS) if overrides.keys() & set(_LIMITS) else {}
        return replace(settings, **{**limits, **overrides})

    @property
    def has_limit(self) -> bool:
        """Whether a step or time limit ends the run."""
        return self.steps is not None or self.until_time is not None


def parse_served_recipe(recipe: AnyRecipe) -> Recipe:
    """Parse a recipe, and raise if it cannot be applied to the updates of users' loops."""
    parsed = parse_recipe("serve", recipe)
    if isinstance(parsed.method, Gossip):
        raise AsgradError(
            f"serve: the method must have a server, got the gossip method {parsed.method.label}; "
            "use rounds."
        )
    if parsed.encoder is not None and parsed.encoder.local_drift:
        raise AsgradError(
            f"serve: {parsed.label} computes gradients at its own local model, but here the "
            "training loop decides that; choose another encoder."
        )
    return parsed


def count_slots(recipe: Recipe, workers: int | None) -> int:
    """Return how many workers can be present at once in a run that expects `workers` of them."""
    if recipe.method.open_membership:
        return max(MAX_SLOTS, workers or 0)
    if workers is None:
        raise AsgradError(
            f"serve: {recipe.method.label} needs a fixed number of workers; pass --workers "
            "(workers=), or use rounds, which takes any number."
        )
    return workers
