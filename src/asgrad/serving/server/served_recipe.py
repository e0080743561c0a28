"""Divides a recipe between the server and the users' loops, which take the local steps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from asgrad._base.component import replace_keeping
from asgrad._base.defaults import get_marked, is_default
from asgrad.errors import AsgradError
from asgrad.methods import LocalSGD, TimedRounds
from asgrad.methods.gossip import Gossip
from asgrad.methods.parts.work import Accumulation, Learner, LocalSteps, NeverWaiting
from asgrad.methods.parts.work.estimator import reject_estimator
from asgrad.methods.parts.work.local_options import (
    ADAM_DECAY,
    InnerOptions,
    get_build,
    get_inner_options,
    has_epochs,
    keeps_moments,
)
from asgrad.methods.recipes import AnyRecipe, Recipe, parse_recipe

_LOOP_OPTIONS = {
    "inner_schedule": ("the schedule", None),
    "inner_clip": ("gradient clipping at", None),
    "inner_accumulate": ("gradient accumulation of", None),
    "weight_decay": ("the weight decay", 0),
    "adam_decay": ("the second beta", ADAM_DECAY),
    "momentum": ("the momentum", 0),
    "proximal": ("the proximal term", 0),
    "stepsize_decay": ("a decay of the rate per round of", 1),
}
"""The options of `LocalSteps` that only the loop can apply: their description and neutral value."""


def parse_served_recipe(recipe: AnyRecipe) -> Recipe:
    """Return the part of a recipe that the server applies; raise if no loop can do the rest."""
    parsed = parse_recipe("serve", recipe)
    if isinstance(parsed.method, Gossip):
        raise AsgradError(
            f"serve: the method must have a server, got the gossip method {parsed.method.label}; "
            "use rounds."
        )
    if isinstance(parsed.work, Accumulation) and parsed.work.mean:  # as in ddp and alone
        raise AsgradError(
            f"serve: a loop sends the change of its model, but {parsed.label} needs gradients; run "
            "the script with DistributedDataParallel under torchrun, or alone with "
            "ASGRAD_STANDALONE=1, or use ag.train."
        )
    if has_epochs(parsed.work):
        raise AsgradError(
            f"serve: the server cannot count the epochs of a loop, got {parsed.label}; give the "
            "number of local steps."
        )
    if not isinstance(parsed.work, Learner):
        reason = "the training loop computes the jobs; use ag.train"
        reject_estimator("serve", parsed.estimator, reason)
    if isinstance(parsed.work, LocalSteps) and parsed.work.pseudo_gradient:
        parsed = _without_inner_options(parsed)
    elif keeps_moments(parsed.work) or get_inner_options(parsed.work) != InnerOptions():
        raise AsgradError(
            f"serve: the training loop's optimizer takes the local steps, got {parsed.label}; "
            "remove optimizer=adam and the inner options, and use AdamW in the loop."
        )
    if parsed.builds:
        raise AsgradError(
            f"serve: the optimizer {parsed.builds[0]} needs a module, which the server lacks; use "
            "a built-in optimizer on the server, and your own in the training loop."
        )
    if parsed.encoder is not None and parsed.encoder.local_drift:
        raise AsgradError(
            f"serve: {parsed.label} computes gradients at its own local model, but here the "
            "training loop decides that; choose another encoder."
        )
    return parsed


def _without_inner_options(recipe: Recipe) -> Recipe:
    """Return `recipe` without the options that need a problem, and counting optimizer steps."""
    work: Any = recipe.work
    if (accumulate := get_inner_options(work).accumulate) > 1:
        recipe = _count_optimizer_steps(recipe, accumulate)
    is_paced = isinstance(recipe.method, TimedRounds) and recipe.method.overlap
    if type(work) is NeverWaiting and is_paced and not recipe.aggregator:
        return replace(recipe, work=None, named=None)  # the fused exchange applies this rule
    names = "inner_schedule", "inner_clip", "inner_accumulate"
    changes: dict[str, Any] = {name: None for name in names if getattr(work, name) is not None}
    if get_build(work):
        changes["optimizer"] = "adam"  # a stored label cannot name the function
    return replace(recipe, work=replace_keeping(work, **changes)) if changes else recipe


def _count_optimizer_steps(recipe: Recipe, accumulate: int) -> Recipe:
    """Return `recipe` with a method that counts steps of `accumulate` gradients, as loops do."""
    method = recipe.method
    if not isinstance(method, LocalSGD | TimedRounds):
        return recipe
    names = ("n", "least") if isinstance(method, LocalSGD) else ("steps", "first")
    steps = {name: -(-getattr(method, name) // accumulate) for name in names}
    return replace(recipe, method=replace_keeping(method, **steps), named=None)


def describe_loop_settings(recipe: AnyRecipe) -> list[str]:
    """Return lines that state what the script must set, so that the run follows `recipe`."""
    if not isinstance(work := parse_recipe("serve", recipe).work, LocalSteps):
        return []
    settings, lines = [], []
    if keeps_moments(work):
        settings.append(f"the optimizer {get_build(work) or 'AdamW'}")
    if not is_default(get_marked(work, "stepsize")):
        settings.append(f"the learning rate {work.stepsize:g}")
    for name, (text, neutral) in _LOOP_OPTIONS.items():
        if (value := getattr(work, name)) != neutral:
            settings.append(f"{text} {value}")
    if work.optimizer == "adam" and not work.weight_decay:
        settings.append("no weight decay")  # PyTorch's AdamW has one by default
    if settings:
        lines.append(f"your script must set what the recipe assumes: {'; '.join(settings)}")
    if isinstance(work.n, tuple) and len(set(work.n)) > 1:
        steps = "/".join(map(str, work.n))
        lines.append(f"the local steps {steps} go to the workers in the order of ASGRAD_RANK")
    return lines
