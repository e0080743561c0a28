"""Nesterov momentum as a tuned parameter of the recipes that take plain SGD steps.

Momentum at every server step amplifies staleness, so a method with stale gradients also tries it on
the workers, and on the server once per round. On request, Adam's momentum moves to the workers too.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from asgrad._utils._settings import TUNED, Component
from asgrad._utils.notes import with_advice
from asgrad.encoders import PrivateMomentum
from asgrad.errors import AsgradError, check_choice
from asgrad.experiments.comparison.variants._client_recipes import as_given, as_ordinary
from asgrad.gossip import Gossip
from asgrad.methods._shared_memory import MemoryMethod
from asgrad.optimizers import SGD, Adam, DelayedNesterov, Nesterov
from asgrad.recipes import Recipe
from asgrad.recipes._settings import read_recipe
from asgrad.recipes._tuned_parameter import get_parameter_names
from asgrad.recipes._tuning_ranges import list_tuning_ranges
from asgrad.work import MVR, Accumulation, LocalEstimator, RobustMu2

MOMENTA = (0, 0.7, 0.9)
SERVER, WORKER, DELAYED = "server_momentum", "worker_momentum", "delayed_momentum"
EVERY = "momentum_every"
MOMENTUM_NAMES = ("momentum", SERVER, WORKER, DELAYED)
"""The stored names. The server's has the second with local steps, or if the first is taken."""
ALL_FORMS, SERVER_ONLY, WITH_ADAM = "all", "server", "with-adam"
"""The values of the option `momentum_forms`."""
SERVER_ONLY_NOTE = "Only the server's momentum was tried, which can favor synchronous methods."
MOMENTUM_HINT = (
    "Momentum was not tried, and can change the winner; tune_momentum=True (--tune-momentum) "
    "tries it."
)
ADAM_NOTE = with_advice(
    "Adam's momentum was tried only on the server, which can handicap stale gradients",
    'To try it on the workers too, pass tune_momentum=True and momentum_forms="with-adam" '
    "(--tune-momentum --momentum-forms with-adam)",
)
_ESTIMATORS = (MVR.name, RobustMu2.name)  # their momentum has another name


class Momentum(NamedTuple):
    """A candidate: its form, by the name of the parameter, and the coefficient β."""

    name: str
    beta: float


def check_forms(caller: str, forms: str | None, tune_momentum: bool | None) -> None:
    """Validate `momentum_forms`. A sweep may combine it with an explicit `tune_momentum=False`."""
    if forms is None:
        return
    check_choice("momentum_forms", forms, (ALL_FORMS, SERVER_ONLY, WITH_ADAM))
    if tune_momentum is None:
        raise AsgradError(
            f"{caller}: momentum_forms={forms!r} needs tune_momentum=True (--tune-momentum)."
        )


def is_plain_sgd(components: Iterable[Component]) -> bool:
    """Return True if the recorded parts of a recipe name no momentum and no other optimizer."""
    for part in components:
        if part.name in _ESTIMATORS or (part.role == "optimizer" and part.name != SGD.name):
            return False
        for name, (value, source, _) in part.settings.items():
            if name.endswith("_momentum") or (name == "momentum" and (value or source == TUNED)):
                return False
    return True


def takes_momentum(recipe: Recipe, n_workers: int) -> bool:
    """Return True if momentum can be tuned for `recipe`. That of `Clients` does not prevent it."""
    if type(recipe.optimizer) is not SGD:
        return False
    try:
        _with_momentum(recipe, SERVER, MOMENTA[-1])
    except AsgradError:  # the method supports no optimizer
        return False
    given = as_given(recipe)
    tuned = [span.parameter for span in list_tuning_ranges(given, n_workers, 1.0)]
    return is_plain_sgd(read_recipe(given, given, tuned, n_workers))


def takes_all_forms(recipe: Recipe) -> bool:
    """Return True if a recipe that `takes_momentum` sends plain gradients to plain SGD steps.

    Momentum on the workers scales the gradient but not the weight decay, which moves the optimum.
    Adam removes that scale before it applies a decoupled decay.
    """
    is_plain = recipe.encoder is None and (recipe.work is None or type(recipe.work) is Accumulation)
    optimizer = recipe.optimizer
    decays = optimizer.weight_decay and not (type(optimizer) is Adam and optimizer.decoupled)
    return is_plain and not (decays or isinstance(recipe.method, Gossip))


def has_movable_momentum(recipe: Recipe) -> bool:
    """Return True if `recipe` has Adam with a momentum that the workers could hold instead."""
    optimizer = recipe.optimizer
    return type(optimizer) is Adam and optimizer.momentum > 0 and takes_all_forms(recipe)


def list_momenta(recipe: Recipe, *, all_forms: bool = False) -> list[Momentum]:
    """Return the candidates of a recipe that `takes_momentum`, the server's `MOMENTA` first.

    Adam keeps its coefficient. Every method tries both places, because synchronous ones gain too.
    """
    if type(recipe.optimizer) is Adam:
        return [Momentum(form, float(recipe.optimizer.momentum)) for form in (SERVER, WORKER)]
    is_ambiguous = _has_field(recipe, "momentum") or isinstance(recipe.work, LocalEstimator)
    momenta = [Momentum(SERVER if is_ambiguous else "momentum", float(beta)) for beta in MOMENTA]
    if all_forms:  # threads in shared memory could not train with the delayed form
        forms = [WORKER] if isinstance(recipe.method, MemoryMethod) else [WORKER, DELAYED]
        momenta += [Momentum(form, beta) for form in forms for beta in MOMENTA[1:]]
    return momenta


def set_tuned_parameter(recipe: Recipe, name: str, value: int | float) -> Recipe:
    """Like `Recipe.with_parameter`, but also for the momentum that tuning adds."""
    if name in MOMENTUM_NAMES and not _has_field(recipe, name):
        return _with_momentum(recipe, name, value)
    if name == EVERY and type(recipe.optimizer) is DelayedNesterov:
        return replace(recipe, optimizer=replace(recipe.optimizer, every=int(value)))
    return recipe.with_parameter(name, value)


def describe_unchanged(labels: Iterable[str]) -> str:
    """Return the sentence on the recipes that get no tuned momentum; empty if there are none."""
    names = ", ".join(sorted(labels))
    return names and (
        f"No momentum was added to {names}: a recipe stays as given if it has its own optimizer "
        "or momentum, or cannot take one."
    )


def describe_restricted(labels: Iterable[str]) -> str:
    """Return the sentence on the recipes with stale gradients that fail `takes_all_forms`."""
    names = ", ".join(sorted(labels))
    return names and (
        f"Only the server's momentum was tried for {names}: the forms for stale gradients are not "
        "combined with weight decay, an encoder, an estimator, local steps or gossip."
    )


def get_schedule_label(recipe: Recipe) -> str:
    """Return a label that a recipe shares with its forms of momentum, which time jobs alike."""
    recipe = as_ordinary(recipe)
    if type(recipe.encoder) is PrivateMomentum:
        recipe = replace(recipe, encoder=None)
    if type(recipe.optimizer) in (SGD, Nesterov, DelayedNesterov):
        recipe = replace(recipe, optimizer=SGD())
    elif type(recipe.optimizer) is Adam:
        recipe = replace(recipe, optimizer=replace(recipe.optimizer, momentum=0.0))
    return recipe.label


def _has_field(recipe: Recipe, name: str) -> bool:
    return any(name in get_parameter_names(part) for part in (recipe.method, *recipe.stages))


def _with_momentum(recipe: Recipe, name: str, momentum: float) -> Recipe:
    """Return `recipe` with `momentum` in the form `name`. Its weight decay stays."""
    recipe = as_ordinary(recipe)
    if type(adam := recipe.optimizer) is Adam:
        recipe = replace(recipe, optimizer=replace(adam, momentum=momentum * (name != WORKER)))
        if name != WORKER:
            return recipe
    if name == WORKER:
        return replace(recipe, encoder=PrivateMomentum(momentum, nesterov=True))
    if name == DELAYED:
        return replace(recipe, optimizer=DelayedNesterov(momentum))
    decay = {name: getattr(recipe.optimizer, name) for name in get_parameter_names(SGD)}
    return replace(recipe, optimizer=Nesterov(momentum, **decay)) if momentum else recipe
