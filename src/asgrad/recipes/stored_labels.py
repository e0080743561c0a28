"""The recipes behind stored labels that mean something else when a user writes them today.

Up to release 414abba2, `fadas:rule=authors` had β₂ = 0.999. It now selects 0.99, and its label
states that. A stored label without `decay` therefore always means 0.999.

Up to release 0.2.0, a user's subclass of a built-in class had the label of that class, and the
`tuning_range` of a part was ignored. The legacy form of a recipe keeps both.

Up to release 0.3.0, idle workers took turns, an outage cleared an estimator's worker state, and the
server's mean of that state ignored sample weights. The uncorrected form of a recipe keeps these.

Up to release 0.4.0, sample weights were never normalized within a round, and neither `minibatch`
nor `sample_idle` passed lost jobs to idle workers. `as_before_0_5` keeps these.

Up to release 0.9.0, an estimator's `upload_size` was not a hook. `without_upload_size` keeps this.
"""

from __future__ import annotations

from collections.abc import Collection
from copy import copy
from dataclasses import replace
from typing import Any, TypeVar

from asgrad._utils._added_fields import get_option
from asgrad._utils.specs import LEGACY, UNCORRECTED, UNSIZED, label
from asgrad._utils.subclasses import has_inherited_name
from asgrad.corrections import SampleWeights
from asgrad.encoders.chained import replace_stage
from asgrad.errors import warn
from asgrad.methods import CA2FL, Buffered
from asgrad.recipes._round_weights import OLD_WEIGHTS, defaults_to_rounds, has_sample_weights
from asgrad.recipes._tuned_parameter import declares_range
from asgrad.recipes.base import Parts, Recipe, part_field
from asgrad.recipes.federated import AUTHORS_DECAY, DEFAULT_DECAY, FADAS
from asgrad.trace import Header
from asgrad.work._estimator import Estimator, SummedState, declares_upload_size

WEIGHTED_STATE = "weighted_state"
"""Key in the constants of a trace for whose recipe `weighs_state` held."""
SIZED_UPLOADS = "sized_uploads"
"""Key in a trace, a checkpoint or a comparison for whose recipe `declares_upload_size` held."""
_REMEDY = (
    "For the corrected method, start a new run without a stored configuration or the protocol "
    "staged-0.3."
)
P = TypeVar("P", bound=Parts)


def as_stored(recipe: Recipe, labels: Collection[str]) -> Recipe:
    """Return the earlier form of `recipe` if its label is among the stored `labels`.

    Otherwise return `recipe`. The earlier form has the stored label and the stored meaning.
    """
    named = recipe.named
    if not isinstance(named, FADAS) or named.rule != "authors" or recipe.label in labels:
        return recipe
    if named.decay not in (AUTHORS_DECAY, DEFAULT_DECAY):
        return recipe
    old = copy(named)
    object.__setattr__(old, "decay", None)  # the constructor would fill in today's default
    forms = [replace(recipe, named=old)]  # for a label that lists its own optimizer
    if recipe.optimizer == named.recipe.optimizer:
        forms.append(replace(recipe, named=old, optimizer=old.recipe.optimizer))
    return next((form for form in forms if form.label in labels), recipe)


def as_resumed(recipe: Recipe, labels: Collection[str]) -> Recipe:
    """Return `as_stored(recipe, labels)`, and warn if it computes differently from `recipe`."""
    stored = as_stored(recipe, labels)
    if stored != recipe:
        warn(
            f"the resumed run has {stored.label} of an earlier release, and continues with its "
            f"decay={DEFAULT_DECAY}. Start a new run to use the authors' decay={AUTHORS_DECAY}."
        )
    return stored


def as_legacy(recipe: Recipe) -> Recipe:
    """Return `recipe` in the form in which release 0.2.0 labeled and tuned it."""
    changes: dict[str, Any] = {}
    for kind, component in (("method", recipe.method), ("named", recipe.named)):
        if has_inherited_name(type(component)):
            changes[kind] = _mark(component, LEGACY)
    for part in recipe.stages:
        if has_inherited_name(type(part)) or declares_range(part):
            kind = str(part_field(part))
            marked = _mark(part, LEGACY)
            if kind == "encoder":
                marked = replace_stage(changes.get(kind, recipe.encoder), part, marked)  # type: ignore[arg-type]
            changes[kind] = marked
    return replace(recipe, **changes) if changes else recipe


def is_legacy(recipe: Recipe) -> bool:
    """Return True if `recipe` is a result of `as_legacy` that differs from today's form."""
    return any(hasattr(item, LEGACY) for item in (recipe.method, recipe.named, *recipe.stages))


def match_legacy(recipes: list[Recipe], labels: Collection[str]) -> list[Recipe]:
    """Return `recipes`, each in its legacy form if a run of release 0.2.0 has that among `labels`.

    A label that is also that of another of the `recipes` stays with that one.
    """
    taken = {recipe.label for recipe in recipes}
    matched = []
    for recipe in recipes:
        old = as_legacy(recipe)
        is_stored = old.label in labels and (old.label == recipe.label or old.label not in taken)
        if is_stored and old.label != recipe.label:
            warn(
                f"the stored run has {old.label}, which is how earlier releases labeled "
                f"{recipe.label}; it is taken to be that recipe. If it is the built-in one, give "
                "your class its own `name`."
            )
        matched.append(old if is_stored else recipe)
    return matched


def as_uncorrected(parts: P) -> P:
    """Return `parts` as release 0.3.0 computed them; the same object if no correction applies."""
    changes = {}
    method = getattr(parts, "method", None)
    if isinstance(method, Buffered | CA2FL) and method.concurrency is not None:
        changes["method"] = _mark(method, UNCORRECTED)
    if isinstance(parts.work, Estimator) and parts.work.worker_state:
        changes["work"] = _mark(parts.work, UNCORRECTED)
    return replace(parts, **changes) if changes else parts


def as_repeated(recipe: Recipe, remedy: str) -> Recipe:
    """Return `as_uncorrected(recipe)`, and warn of the differences, which its label does not show.

    `remedy` says how to get the corrections. Replays warn of state that an outage cleared.
    """
    if not is_corrected(recipe):
        return recipe
    old = as_uncorrected(recipe)
    differences = []
    if old.method is not recipe.method and get_option(recipe.method, "sampling") != "queue":
        differences.append("idle clients take turns (sampling=queue) instead of being sampled")
    if weighs_state(recipe.work, recipe.correction):
        differences.append("the estimator's state ignores the sample weights")
    if differences:
        warn(
            f"{recipe.label} runs as in release 0.3.0: {', and '.join(differences)}. For the "
            f"corrected method, {remedy}."
        )
    return old


def as_before_0_5(recipe: Recipe) -> Recipe:
    """Return `recipe` as release 0.4.0 computed it, and warn if its weights differ from today's."""
    if defaults_to_rounds(recipe):
        warn(f"{recipe.label} runs as before release 0.5.0: {OLD_WEIGHTS}. {_REMEDY}")
    return replace(recipe, _predates_0_5=True)


def without_upload_size(parts: P) -> P:
    """Return `parts` for a stored run that lacks `SIZED_UPLOADS`, and warn if that changes them."""
    if not declares_upload_size(parts.work):
        return parts
    warn(f"{label(parts.work)}: upload_size is ignored, as in the stored run. A new run uses it.")
    return replace(parts, work=_mark(parts.work, UNSIZED))


def warn_of_old_outages(recipe: Recipe) -> None:
    """Warn that a result of `as_before_0_5` replaces offline workers by the earlier rule."""
    warn(
        f"{recipe.method.label} runs as before release 0.5.0: the job of an offline client does "
        f"not pass to a random idle one. {_REMEDY}"
    )


def is_corrected(recipe: Recipe) -> bool:
    """Return True if `recipe` may compute differently than in release 0.3.0."""
    is_marked = hasattr(recipe.method, UNCORRECTED) or hasattr(recipe.work, UNCORRECTED)
    return not is_marked and as_uncorrected(recipe) is not recipe


def weighs_state(work: object, correction: object) -> bool:
    """Return True if `correction` also weights the server's mean of the workers' state."""
    has_both = isinstance(work, SummedState) and isinstance(correction, SampleWeights)
    return has_both and not hasattr(work, UNCORRECTED)


def names_work(text: str, parts: Parts) -> bool:
    """Return True if the recipe label `text` contains the label of `parts.work`."""
    return f"+{label(parts.work)}+" in f"+{text}+"


def as_recorded(parts: Parts, header: Header) -> Parts:
    """Return `parts` with the arithmetic that they had when the trace of `header` was recorded."""
    is_unsized = isinstance(parts.work, Estimator) and SIZED_UPLOADS not in header.constants
    if is_unsized and names_work(header.recipe, parts):
        parts = without_upload_size(parts)
    if not weighs_state(parts.work, parts.correction) or WEIGHTED_STATE in header.constants:
        return parts
    if not (has_sample_weights(header) and f"+{label(parts.work)}" in header.recipe):
        return parts
    warn(
        f"the trace of {header.recipe} is from an earlier release, and is replayed as then: the "
        "estimator's state ignores the sample weights. Start a new run to apply them."
    )
    return as_uncorrected(parts)


def _mark(component: Any, mark: str) -> Any:
    marked = copy(component)
    object.__setattr__(marked, mark, True)
    return marked
