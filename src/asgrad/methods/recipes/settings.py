"""The settings of a recipe's method and parts, and which defaults a table of results names."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from asgrad._base.defaults import get_marked, is_default
from asgrad._base.instability import collect_instabilities
from asgrad._base.settings import (
    DEFAULT,
    GIVEN,
    TUNED,
    Component,
    Setting,
    format_plain,
    is_active_number,
    to_plain,
)
from asgrad._base.specs import get_fields, is_given, is_momentum, label_name
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods import AnyMethod
from asgrad.methods.gossip.base import Gossip, get_network
from asgrad.methods.parts.corrections import SampleWeights
from asgrad.methods.parts.encoders import PrivateMomentum, RandK, TopK
from asgrad.methods.parts.encoders.sparse import Sparse
from asgrad.methods.parts.stepsizes import Fleet, Koloskova, MindTheStep
from asgrad.methods.parts.work import Aggregator, Learner, LocalEstimator, Work
from asgrad.methods.python_method import SAMPLING_RULE
from asgrad.methods.recipes.base import PART_KINDS, Recipe, part_field
from asgrad.methods.recipes.federated import FedAvg, FedProx
from asgrad.methods.recipes.ignored_options import explain_no_effect
from asgrad.methods.recipes.page import PageBatches
from asgrad.methods.recipes.round_weights import defaults_to_rounds
from asgrad.methods.recipes.tuned_parameter import get_parameter_names, replace_field
from asgrad.methods.recipes.tuning_ranges import (
    get_parameter_name,
    has_effect,
    has_range,
    list_tuning_ranges,
)
from asgrad.problems.settings import read_object
from asgrad.trace import Trace

_NEUTRAL = ("wait", "slack", "stepsize_decay", "epsilon", "adam_decay")
"""Built-in fields whose nonzero default leaves a method as it is."""
_NEUTRAL_SWITCHES = ("pseudo_gradient", "mean", "distinct")
"""The first two set only the unit of the stepsize, and the last matters only in outages."""
_VARIANTS = {"nesterov": PrivateMomentum, "per_tensor": TopK}
"""Switches that leave these parts as published. Other classes may use the same names."""


def read_recipe(
    given: Recipe,
    chosen: Recipe,
    tuned: Collection[str],
    n_workers: int,
    traces: Sequence[Trace] = (),
) -> list[Component]:
    """Return the method and the parts of `chosen`, which is `given` with `tuned` parameters.

    `traces` are its runs, from which some defaults follow.
    """
    components = []
    pairs = zip(_list_parts(given), _list_parts(chosen), strict=False)
    for original, part in pairs:
        settings = _read_part(given, original, part, tuned, n_workers)
        for name, value in _derive_defaults(part, n_workers, traces).items():
            if settings.get(name) == Setting(None, DEFAULT):
                title = name if isinstance(value, bool) else ""
                settings[name] = Setting(to_plain(value), DEFAULT, title)
        settings |= _read_client_rules(chosen, part)
        if part is chosen.method:
            settings |= _read_sampling_rule(chosen, traces)
        kind = part_field(part)
        role = PART_KINDS[kind].title if kind else "method"
        components.append(Component(role, label_name(part), settings))
    if given.work is None and "local_steps" in get_parameter_names(given.named):
        steps = get_marked(given.named, "local_steps")
        source = (DEFAULT, "local_steps") if is_default(steps) else (GIVEN, "")
        components.append(Component("work", "", {"local_steps": Setting(to_plain(steps), *source)}))
    may_weigh = given.correction is not None or isinstance(given.work, Aggregator | LocalEstimator)
    if isinstance(given.named, FedAvg | FedProx) and not may_weigh:
        weighted = Setting(False, DEFAULT, "weighted")  # the papers weight by sample counts
        components.append(Component("averaging", "", {"weighted": weighted}))
    return components


def list_titled(components: Iterable[Component], source: str) -> list[str]:
    """Return "name=value" for the settings from `source` that a table of results names."""
    texts = (
        f"{setting.title}={'default' if setting.value is None else format_plain(setting.value)}"
        for component in components
        for setting in component.settings.values()
        if setting.title and setting.source == source
    )
    return list(dict.fromkeys(texts))


def list_untuned_parameters(
    recipe: Recipe, n_workers: int, derived: Collection[str] = ()
) -> list[str]:
    """Return "name=value" for the defaults that shape `recipe`, except the `derived` ones."""
    tuned = [span.parameter for span in list_tuning_ranges(recipe, n_workers, 1.0)]
    return list_titled(read_recipe(recipe, recipe, [*tuned, *derived], n_workers), DEFAULT)


def _read_part(
    recipe: Recipe, original: object, part: object, tuned: Collection[str], n_workers: int
) -> dict[str, Setting]:
    """Return the settings of `part`, which is the tuned form of `original` in `recipe`."""
    settings = {}
    resolved = _resolve_unset(part, n_workers)
    is_known = is_builtin(type(part)) or isinstance(part, Aggregator | Learner | LocalEstimator)
    for name, setting in read_object(part).items():
        value = resolved.get(name) if setting.value is None else setting.value
        source = setting.source
        title = name
        if name in get_parameter_names(original):
            is_tuned = get_parameter_name(recipe, original, name) in tuned
            source = TUNED if is_tuned else _find_source(recipe, original, name, source)
            title = _make_title(recipe, original, name)
        if source != DEFAULT:
            is_named = source == TUNED or _is_unlabeled(recipe, original, name, n_workers)
            settings[name] = Setting(value, source, title if is_named else "")
        elif name == "n" and _ignores_steps(original, n_workers):
            continue
        elif not (is_known and explain_no_effect(recipe, original, name)):
            is_free = has_effect(recipe, original, name) and not _is_forced(recipe, original, name)
            is_named = is_free and _is_main(original, name, value, n_workers)
            title = _find_offered_title(recipe, original, title)
            settings[name] = Setting(value, source, title if is_named else "")
    if isinstance(part, AnyMethod) and not resolved and (text := part.defaults(n_workers)):
        settings["derived"] = Setting(f"({text})", DEFAULT)
    return settings


def _find_offered_title(recipe: Recipe, part: object, title: str) -> str:
    """Return the `title` of a default, or "" if the predefined recipe of `part` cannot set it."""
    named = recipe.named
    if named is None or not is_builtin(type(named)) or _find_in_preset(recipe, part) is None:
        return title
    name, offered = title.rpartition(".")[2], get_parameter_names(named)
    if name == "momentum" and part is recipe.optimizer and "outer_momentum" in offered:
        return "outer_momentum"
    is_of_clients = part is recipe.work and name in ("n", "stepsize")  # see `client_names`
    return title if name in offered or is_of_clients else ""


def _ignores_steps(part: Any, n_workers: int) -> bool:
    """Return True if the user's own `gradients` does not depend on the field `n` of `part`."""
    if isinstance(part, Work) and not part.gradients.__module__.startswith("asgrad."):
        with suppress(Exception):  # the user's class may reject another value
            doubled = replace_field(part, "n", 2 * vars(part)["n"])
            return bool((doubled.gradients(n_workers) == part.gradients(n_workers)).all())
    return False


def _is_unlabeled(recipe: Recipe, part: object, name: str, n_workers: int) -> bool:
    """Return True for a given value that stops its tuning, but is a default, which labels omit."""
    if name not in get_parameter_names(part) or not has_effect(recipe, part, name):
        return False
    defaults = [item.default for item in get_fields(part) if item.name == name]
    preset = _find_in_preset(recipe, part)
    if preset is not None and part not in recipe.components:
        defaults = [get_marked(preset, name)]
    is_tracked = is_default(defaults[0]) or (is_momentum(name) and is_given(part, name))
    is_equal = is_tracked and getattr(part, name) == defaults[0]
    return is_equal and (has_range(part, name, n_workers) or is_momentum(name) or name == "every")


def _read_sampling_rule(recipe: Recipe, traces: Sequence[Trace]) -> dict[str, Setting]:
    """Return whether a method that called `sample_idle` passed on the jobs of offline workers."""
    for ran in (*(trace.recipe for trace in traces), recipe):
        reassign = getattr(getattr(ran, "method", None), SAMPLING_RULE, None)
        if reassign is not None:
            return {"reassign": Setting(reassign, GIVEN)}
    return {}


def _read_client_rules(recipe: Recipe, part: object) -> dict[str, Setting]:
    """Return the defaults of `part` that depend on the method of `recipe`."""
    if type(part) is SampleWeights and part.normalize is None:
        return {"normalize": Setting("round" if defaults_to_rounds(recipe) else "all", DEFAULT)}
    return {}


def _resolve_unset(part: object, n_workers: int) -> dict[str, Any]:
    """Return the values that `part` uses in place of fields that are None, as far as it tells."""
    if isinstance(part, Sparse) and part.k is None:
        return {"share": float(Sparse.parameters(part)[1])}
    if not isinstance(part, Gossip):
        return {}
    with collect_instabilities():
        constants = part.graph_constants(get_network(part, n_workers))
    return {name: to_plain(int(x) if x % 1 == 0 else x) for name, x in constants.items()}


def _derive_defaults(part: object, n_workers: int, traces: Sequence[Trace]) -> dict[str, object]:
    """Return what a built-in `part` derives for unset fields. Tables name only switches."""
    if not is_builtin(type(part)):
        return {}
    match part:
        case Koloskova() if traces:
            counts = [trace.summary.tau_c for trace in traces]
            return {"concurrency": counts if len(set(counts)) > 1 else counts[0]}
        case Fleet():
            return {"threshold": n_workers + 1}
        case MindTheStep():
            return {"mean_delay": n_workers}
        case RandK():
            return {"unbiased": part.is_unbiased}
        case PageBatches():
            return {"large_batch": (part.batch or n_workers) ** 2}
    return {}


def _find_source(recipe: Recipe, part: object, name: str, by_value: str) -> str:
    """Return the source of a field. What a predefined recipe sets by itself is a default."""
    value = get_marked(part, name)
    if is_default(value):
        return DEFAULT
    if not isinstance(value, int | float | str):
        return by_value
    preset = _find_in_preset(recipe, part)
    if preset is None or recipe.named is None:
        return GIVEN if is_given(part, name) else DEFAULT
    default = get_marked(preset, name)
    if value == default:
        return GIVEN if is_default(default) else DEFAULT
    is_replaced = part not in _list_parts(recipe.named.recipe)
    return DEFAULT if is_replaced and not is_given(part, name) else GIVEN


def _find_in_preset(recipe: Recipe, part: object) -> object | None:
    """Return the counterpart of `part` in the predefined recipe with all its defaults, if any."""
    if recipe.named is None:
        return None
    with suppress(TypeError, AsgradError):  # a user's recipe may require arguments
        kind: Any = type(recipe.named)
        parts = _list_builtin_parts(kind) if is_builtin(kind) else _list_parts(kind().recipe)
        return next((other for other in parts if type(other) is type(part)), None)
    return None


@cache  # a comparison asks for every field of every setting that it tries
def _list_builtin_parts(kind: Any) -> list[Any]:
    return _list_parts(kind().recipe)


def _list_parts(recipe: Recipe) -> list[Any]:
    return [recipe.method, *recipe.stages]


def _is_forced(recipe: Recipe, part: object, name: str) -> bool:
    """Return True for a switch of the encoder that a decentralized method requires to be off."""
    has_own_models = isinstance(recipe.method, Gossip) and recipe.method.own_models
    return has_own_models and part is recipe.encoder and name in ("feedback", "twice")


def _is_main(part: object, name: str, value: object, n_workers: int) -> bool:
    """Return True if the default `value` of a field shapes the method.

    Those are switches, the numbers in effect, and a choice in the first field, such as a graph.
    """
    if isinstance(part, Learner) and part.fragments == 1 and name in ("fragments", "strided"):
        return False
    fields = get_parameter_names(part)
    if name in fields and is_default(get_marked(part, name)):
        return not isinstance(value, bool)  # the label states such a switch
    if value is None:
        return has_range(part, name, n_workers)
    if isinstance(value, bool):
        is_variant = isinstance(part, _VARIANTS.get(name, ()))
        return not is_variant and name not in _NEUTRAL_SWITCHES
    if isinstance(value, str):
        return fields[:1] == [name]
    base = next(cls for cls in type(part).__mro__ if is_builtin(cls))
    if name not in get_parameter_names(base):
        return type(value) in (int, float)
    return is_active_number(value) and name not in _NEUTRAL


def _make_title(recipe: Recipe, part: object, name: str) -> str:
    """Return a name for a field that no other field of `recipe` has."""
    title = get_parameter_name(recipe, part, name)
    others = [other for other in _list_parts(recipe) if other is not part]
    is_ambiguous = title == name and any(name in get_parameter_names(other) for other in others)
    return f"{label_name(part)}.{name}" if is_ambiguous else title
