"""Options that the user wrote, and that the rest of the recipe leaves without effect.

An option is *ignored* if the recipe overrides it or has no use for it, which is an error. It is
*idle* if it has no effect only at a value that a sweep or `Clients` may set, such as one local
step. That is a warning, as is the replacement of a predefined recipe's own rule. Nothing is said of
a threshold that a run never reaches, or of a staleness rule in a run without delays.
"""

from __future__ import annotations

import dis
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import numpy as np

from asgrad._base.specs import format_value, is_given, label, label_name
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods import CA2FL, Buffered, LocalSGD, TimedRounds
from asgrad.methods.gossip import DeFacto, Gossip
from asgrad.methods.parts.corrections import DelayCompensation
from asgrad.methods.parts.encoders import Clip
from asgrad.methods.parts.optimizers import AMSGrad, Optimizer
from asgrad.methods.parts.stepsizes import (
    Constant,
    Fleet,
    Hinge,
    Koloskova,
    MindTheStep,
    Mishchenko,
    Polynomial,
)
from asgrad.methods.parts.work import (
    Accumulation,
    Aggregator,
    Dasha,
    Estimator,
    Learner,
    LocalAdam,
    LocalEstimator,
    LocalSteps,
    Scaffold,
)
from asgrad.methods.parts.work.local_options import (
    LocalOptions,
    get_build,
    has_epochs,
    keeps_moments,
)
from asgrad.methods.recipes.base import PART_KINDS, Parts, Recipe
from asgrad.methods.recipes.data_parallel import DataParallel
from asgrad.methods.recipes.federated import FedProx
from asgrad.methods.recipes.round_weights import weighs_state
from asgrad.methods.recipes.tuned_parameter import get_parameter_names

_ONE_STEP = "a job takes one local step"
_WITH_OPTIONS = Aggregator, Learner, LocalEstimator
_KINDS = ("method", *PART_KINDS)
_FOR_STALE_GRADIENTS = DelayCompensation, Fleet, Hinge, Koloskova, MindTheStep, Polynomial


def list_ignored_options(recipe: Recipe) -> list[str]:
    """Return one sentence for each option or part that `recipe` overrides or has no use for."""
    ignored = [pair for pair in _find_replaced(recipe) if pair[1] != _ONE_STEP]
    ignored += _find_replaced_work(recipe)
    ignored += [*_find_options(recipe, _explain_ignored), *_find_unused_in_gossip(recipe)]
    if is_builtin(type(recipe.estimator)):
        ignored += _find_bypassed(recipe)
    return [
        f"{recipe.label}: {what} would be ignored, because {why}; remove or change one of them."
        for what, why in ignored
    ]


def list_idle_options(recipe: Recipe) -> list[str]:
    """Return one sentence for each option or part that may have an effect in similar runs."""
    idle = [pair for pair in _find_replaced(recipe) if pair[1] == _ONE_STEP]
    idle += [*_find_replaced_rule(recipe), *_find_options(recipe, _explain_idle)]
    if not is_builtin(type(recipe.estimator)):  # `uses_total` can misjudge a user's code
        idle += _find_bypassed(recipe)
    if isinstance(recipe.method, Gossip) and recipe.method.own_models:
        reason = f"{label_name(recipe.method)} clips only the messages between workers"
        idle += [(f"+{label(p)} for gradients", reason) for p in recipe.stages if type(p) is Clip]
    return [f"{recipe.label}: {what} is ignored, because {why}." for what, why in idle]


def explain_no_effect(recipe: Recipe, component: Any, name: str) -> str:
    """Return why the field `name` of a `component` of `recipe` has no effect; "" if it has one."""
    return _explain_ignored(recipe, component, name) or _explain_idle(recipe, component, name)


def _find_options(
    recipe: Recipe, explain: Callable[[Recipe, Any, str], str]
) -> Iterator[tuple[str, str]]:
    """Yield the options that the user gave and for which `explain` has a reason, with that."""
    for component in (recipe.method, *recipe.stages):
        if is_builtin(type(component)) or isinstance(component, _WITH_OPTIONS):
            for name in get_parameter_names(component):
                if (reason := explain(recipe, component, name)) and is_given(component, name):
                    yield _format_option(component, name), reason


def _explain_ignored(recipe: Recipe, component: Any, name: str) -> str:
    if component is recipe.aggregator and name in Aggregator._client_options:
        return f"{label_name(recipe.work)} computes the jobs"
    match component, name:
        case LocalSteps() | Scaffold() | LocalEstimator(), "n" if isinstance(
            recipe.method, LocalSGD | TimedRounds
        ):
            return "the method sets the number of local steps"
        case LocalSteps() | Scaffold() | LocalEstimator(), "n" if has_epochs(component):
            return "the epochs set the number of local steps"
        case TimedRounds(), "steps" | "communication" | "stretch" if component.seconds is not None:
            return "seconds sets the length of a round"
        case TimedRounds(overlap=True), "communication" | "stretch":
            return "rounds that overlap are not lengthened"
        case Mishchenko(setting="practical") | Koloskova(stale="drop" | "scale"), "smoothness":
            return "this form of the rule does not use L"
        case Mishchenko(), "strong_convexity" if component.setting != "strongly-convex":
            return "only setting=strongly-convex uses it"
        case Dasha(), "a" if recipe.encoder is None:
            return "the recipe has no encoder"
        case AMSGrad(max_delay=None), "delay_rule":
            return "max_delay is not set"
    return ""


def _explain_idle(recipe: Recipe, component: Any, name: str) -> str:
    match component, name:
        case LocalSteps(), "stepsize" if _takes_one_step(recipe) and not component.pseudo_gradient:
            return _ONE_STEP
        case LocalSteps() | Scaffold(), "proximal" | "momentum" | "decay" if _takes_one_step(
            recipe
        ):
            return _ONE_STEP
        case LocalSteps() | Scaffold() | LocalEstimator(), "drop_last" if not has_epochs(component):
            return "epochs is not set"
        case LocalSteps(stepsize_decay=1) | Scaffold(stepsize_decay=1), "decay_trips":
            return "stepsize_decay is 1"
        case Learner(fragments=1), "strided":
            return "fragments is 1"
        case Learner(), "optimizer" if type(component).optimizer != "sgd":
            return ""  # "sgd" then replaces the default
        case LocalSteps(), "optimizer" | "adam_decay" if not keeps_moments(component):
            return "optimizer is not adam"
        case LocalSteps(), "momentum" | "weight_decay" | "adam_decay" if get_build(component):
            return f"{component.optimizer} sets the options of the optimizer"
        case LocalSteps(stepsize=0), "proximal":
            return "the local stepsize is 0"
        case Buffered(concurrency=None) | CA2FL(concurrency=None), "sampling":
            return "concurrency is not set"
        case Optimizer(weight_decay=0), "decoupled" | "weight_decay_on":
            return "weight_decay is 0"
    return ""


def _takes_one_step(recipe: Recipe) -> bool:
    method = recipe.method
    may_set_steps = isinstance(method, LocalSGD | TimedRounds) or not is_builtin(type(method))
    steps = getattr(recipe.work, "_epoch_steps", ()) or getattr(recipe.work, "n", 1)
    return not may_set_steps and bool(np.max(steps) == 1)


def _format_option(component: object, name: str) -> str:
    return f"{name}={format_value(getattr(component, name))} of {label_name(component)}"


def _find_replaced(recipe: Recipe) -> Iterator[tuple[str, str]]:
    """Yield the parameters of a predefined recipe that reach none of the parts, with the reason."""
    named: Any = recipe.named
    if named is None or not is_builtin(type(named)):
        return
    preset = named.build()
    for name in get_parameter_names(named):
        is_essential = isinstance(named, FedProx) and name == "mu"
        value = getattr(named, name)  # a label states these two even if they were omitted
        is_stated = name in ("rule", "decay") and value == getattr(type(named)(), name)
        if name == "schedule":  # see `inner_length`
            continue
        if is_stated or not (is_given(named, name) or is_essential):
            continue
        targets = _find_targets(named, name)
        if targets is None or any(
            _get_value(recipe, *target) == _get_value(preset, *target) for target in targets
        ):
            continue
        if part := getattr(recipe, targets[0][0] if targets else "work"):
            reason = f"+{label_name(part)} replaces the part that uses it"
        else:
            reason = "no part uses it" if targets else _ONE_STEP
        yield _format_option(named, name), reason


def _find_replaced_work(recipe: Recipe) -> Iterator[tuple[str, str]]:
    """Yield the work that defines a predefined recipe, if a part of another kind replaces it."""
    named, added = recipe.named, recipe.work
    if named is None or not is_builtin(type(named)) or added is None:
        return
    own = named.build().work
    if isinstance(own, Learner):
        what, is_kept = "the learner", isinstance(added, type(own))
    elif keeps_moments(own):  # `Clients` can choose another optimizer
        what = "the local AdamW steps"
        is_kept = isinstance(added, LocalSteps) and added.pseudo_gradient
    elif isinstance(own, LocalSteps):
        what = "the local steps"
        is_kept = not is_builtin(type(added)) or isinstance(added, LocalOptions | LocalAdam)
    elif isinstance(own, Accumulation):
        what, is_kept = "the mean gradient", isinstance(added, Accumulation) and added.mean
    else:
        return
    if not is_kept:
        reason = f"+{label_name(added)} replaces that part"
        if isinstance(added, Accumulation | LocalSteps) and is_builtin(type(added)):
            option = "accumulate" if isinstance(added, Accumulation) else "steps"
            reason += f", unlike ag.Clients({option}={format_value(added.n)})"
        yield f"{what} of {label_name(named)}", reason


def _find_replaced_rule(recipe: Recipe) -> Iterator[tuple[str, str]]:
    """Yield the correction or optimizer that defines a predefined recipe, if it is replaced."""
    if recipe.named is None or not is_builtin(type(recipe.named)):
        return
    if isinstance(recipe.named, DataParallel):  # any optimizer suits it
        return
    preset = recipe.named.build()
    for kind in ("correction", "optimizer"):
        own = getattr(preset, kind)
        added = getattr(recipe, kind)
        if added and own != getattr(Parts(), kind) and not isinstance(added, type(own)):
            reason = f"+{label_name(added)} replaces it; a recipe has only one {kind}"
            yield f"+{label_name(own)} of {label_name(recipe.named)}", reason


def _find_targets(named: Any, name: str) -> list[tuple[str, str]] | None:
    """Return the (kind, field) pairs that a preset's parameter sets; None if that is unknown.

    They are those that change with the parameter. The field "name" stands for the part's class.
    """
    value = getattr(named, name)
    if isinstance(value, bool | str) or np.ndim(value):
        other = getattr(type(named), name)
    else:
        is_real = isinstance(getattr(type(named), name, None), float)  # 1 may be its maximum
        other = value / 2 if 0 < value < 1 or (value == 1 and is_real) else value + 1
    try:
        changed = replace(named, **{name: other}).build()
    except AsgradError:
        return None
    preset = named.build()
    targets: list[tuple[str, str]] = []
    for kind in _KINDS:
        part = getattr(preset, kind)
        fields = get_parameter_names(part) if type(part) is type(getattr(changed, kind)) else []
        targets += [
            (kind, field)
            for field in ("name", *fields)
            if _get_value(preset, kind, field) != _get_value(changed, kind, field)
        ]
    return targets


def _get_value(recipe: Recipe, kind: str, field: str) -> object:
    return getattr(getattr(recipe, kind), field, None)


def _find_bypassed(recipe: Recipe) -> Iterator[tuple[str, str]]:
    """Yield the parts that act on a `total` which the estimator does not use, with the reason."""
    work = recipe.estimator
    if work is None or uses_total(work):
        return
    reason = f"the direction of {label_name(work)} does not use the weighted sum of the messages"
    if not isinstance(recipe.stepsize, Constant):
        yield f"+{label(recipe.stepsize)}", reason
    if recipe.correction and not weighs_state(work, recipe.correction):
        yield f"+{label(recipe.correction)}", reason


def _find_unused_in_gossip(recipe: Recipe) -> Iterator[tuple[str, str]]:
    """Yield the parts for stale gradients that `DeFacto` accepts, with the reason."""
    for part in recipe.stages if type(recipe.method) is DeFacto else ():
        is_practical = type(part) is Mishchenko and part.setting == "practical"
        if is_practical or type(part) in _FOR_STALE_GRADIENTS:
            yield f"+{label(part)}", "no gradient of defacto is stale"


def uses_total(estimator: Estimator) -> bool:
    """Return False if the estimator's direction(self, server, total) never mentions `total`."""
    code = getattr(estimator.direction, "__code__", None)
    if code is None or code.co_argcount != 3:
        return True
    operands = (instruction.argval for instruction in dis.get_instructions(code))
    # Since Python 3.13, one instruction may load two variables.
    names = (name for item in operands for name in (item if isinstance(item, tuple) else [item]))
    return code.co_varnames[2] in names
