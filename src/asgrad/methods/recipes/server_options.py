"""Moving the options of `Clients` to the server, for the recipes that take no local steps."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from asgrad._base.component import replace_keeping
from asgrad._base.defaults import DefaultInt, get_marked, is_default
from asgrad._base.named_function import is_same_function
from asgrad._base.specs import label
from asgrad.errors import AsgradError
from asgrad.methods.parts.optimizers import SGD, Adam, HeavyBall, Nesterov, Optimizer, Torch
from asgrad.methods.parts.work import Accumulation, ClipMean
from asgrad.methods.parts.work.inner_schedule import parse_schedule, scale_durations
from asgrad.methods.parts.work.local_options import ADAM_DECAY, check_optimizer
from asgrad.methods.recipes.base import Recipe
from asgrad.methods.recipes.data_parallel import Alone, DataParallel

_OF_OPTIMIZER = {"optimizer", "momentum", "weight_decay", "adam_decay"}
_MOVED = {*_OF_OPTIMIZER, "schedule", "clip", "accumulate"}
_FOR_LOCAL_STEPS = {"steps", "epochs", "drop_last", "stepsize"}


def move_to_server(recipe: Recipe, options: Mapping[str, Any]) -> Recipe:
    """Return a `DataParallel` recipe whose server steps as a client with these `options` would.

    A tuned recipe already has the resulting parts, and keeps them.
    """
    if others := sorted(options.keys() - _MOVED - _FOR_LOCAL_STEPS):
        raise AsgradError(f"it takes no local steps, and samples no clients; omit {others[0]}.")
    accumulate = options.get("accumulate", 1)
    if "schedule" in options:
        recipe = _set_schedule(recipe, options["schedule"], accumulate)
    optimizer = _make_optimizer(options)
    if options.keys() & _OF_OPTIMIZER:
        recipe = _set_part(recipe, "optimizer", optimizer)
    if "clip" in options and not isinstance(optimizer, Torch):
        recipe = _set_part(recipe, "aggregator", ClipMean(threshold=options["clip"]))
    work = recipe.work
    if accumulate > 1 and isinstance(work, Accumulation) and is_default(get_marked(work, "n")):
        # `compare` may derive a multiple of it, except for `alone`.
        n = accumulate if isinstance(recipe.named, Alone) else DefaultInt(accumulate)
        recipe = replace(recipe, work=replace_keeping(work, n=n))
    return recipe


def _make_optimizer(options: Mapping[str, Any]) -> Optimizer:
    kind, momentum = options.get("optimizer", "adam"), options.get("momentum", 0)
    decay, beta = options.get("weight_decay", 0.0), options.get("adam_decay", ADAM_DECAY)
    check_optimizer("Clients", kind, momentum, beta, decay)
    if callable(kind):
        return Torch(kind, options.get("clip"))
    if kind == "adam":
        return Adam(decay=beta, weight_decay=decay, decoupled=bool(decay))
    return HeavyBall(momentum, weight_decay=decay) if momentum else SGD(weight_decay=decay)


def _set_schedule(recipe: Recipe, text: str, accumulate: int) -> Recipe:
    """Return `recipe` with the schedule `text` of steps that have `accumulate` gradients each."""
    named = recipe.named
    assert isinstance(named, DataParallel)
    text = label(scale_durations(parse_schedule(text), accumulate), given=True)
    if named.schedule == text:
        return recipe
    if own := named.schedule or (recipe.schedule and label(recipe.schedule)):
        raise AsgradError(f"it has the schedule {own}; remove one of the two.")
    return replace(recipe, named=replace_keeping(named, schedule=text))


def _set_part(recipe: Recipe, kind: str, part: Any) -> Recipe:
    """Return `recipe` with `part`, unless the user gave it another one of this `kind`."""
    assert recipe.named is not None
    own = getattr(recipe, kind)
    if own == getattr(recipe.named.build(), kind):
        return replace(recipe, **{kind: part})
    if not _is_same(own, part):
        raise AsgradError(f"it has +{label(own)} instead of +{label(part)}; remove one of the two.")
    return recipe


def _is_same(own: Any, part: Any) -> bool:
    """Return True if `own` is `part`, possibly with the momentum that tuning added."""
    if isinstance(own, Torch) and isinstance(part, Torch):
        return own.clip == part.clip and is_same_function(own.build, part.build)
    if type(own) is Nesterov and type(part) is SGD:
        return bool(own.weight_decay == part.weight_decay)
    return bool(own == part)
