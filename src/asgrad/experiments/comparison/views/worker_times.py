"""The sentences on the worker times in a header and in a caption, from the setup record."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from asgrad import times as time_models
from asgrad._base.catalog import catalogue
from asgrad._base.settings import GIVEN, Component, format_plain, format_values, keep_shared
from asgrad._base.system import format_bytes
from asgrad._display.file_names import hide_folders, shorten_values
from asgrad._display.formatting import abbreviate
from asgrad.errors import pluralize
from asgrad.experiments.comparison.findings.records import scenario_label
from asgrad.experiments.comparison.findings.setup_record import (
    DRAWS,
    PER_GRADIENT,
    PER_JOB,
    PER_UNTIMED_JOB,
    PROBLEM,
    TIMES,
    SetupRecord,
    Subject,
)
from asgrad.times import (
    Downlink,
    Fixed,
    FromRates,
    FromRun,
    FromTable,
    Linear,
    PerGradient,
    Sqrt,
    Stragglers,
    Uplink,
)

_MAX_LISTED_SCALES = 8
_FIXED = (Fixed.name, Linear.name, Sqrt.name)
_RESIZED = "_Repeated"  # the stored name of the wrapper that `resize_times` adds
_LINKS = {Uplink.about: "upload", Downlink.about: "download"}
_DRAWS = {
    PER_JOB: "all gradients of a job share one draw of the time",
    PER_UNTIMED_JOB: "all gradients of a job share one draw of the time, except in timed rounds",
    PER_GRADIENT: "each gradient of a job has its own draw of the time",
}


def summarize_times(record: SetupRecord) -> str:
    """Return the worker times in words if they are simple, and otherwise as a spec string."""
    subjects = record.select(TIMES)
    if not subjects:
        return ""
    first = subjects[0]
    if any(subject.label != first.label for subject in subjects):
        return "worker times differ between the scenarios"
    models = _get_models(first)
    if first.label == models[0].name == Linear.name:
        return "worker i takes i seconds per gradient"
    if len(models) == 1 and _has_equal_stragglers(models[0]):
        n_workers = record.select(PROBLEM)[0].components[0].values["n_workers"]
        return _count_stragglers(models[0].values, int(n_workers))
    if record.is_complete and len(models) == 1 and models[0].name == Fixed.name:
        return f"time per gradient: {_describe_model(models[0])}"
    text = "+".join(map(_format_spec, models)) if record.is_complete else first.label
    return f"worker times: {abbreviate(hide_folders(text))}"


def summarize_links(record: SetupRecord) -> list[str]:
    """Return a sentence on each direction whose times are drawn, if all scenarios share them."""
    subjects = record.select(TIMES)
    return _describe_links(subjects) if len({subject.label for subject in subjects}) == 1 else []


def describe_draws(subjects: Sequence[Subject]) -> str:
    """Return how jobs of several gradients are timed; empty if that makes no difference."""
    rules = {part.name for subject in subjects for part in subject.components if part.role == DRAWS}
    if not rules - {PER_GRADIENT}:
        return _DRAWS[PER_GRADIENT] if rules else ""
    text = _DRAWS[PER_UNTIMED_JOB if PER_UNTIMED_JOB in rules else PER_JOB]
    return f"without +per-gradient, {text}" if PER_GRADIENT in rules else text


def spell_out_times(records: Sequence[SetupRecord]) -> list[str]:
    """Return one sentence, or one per scenario, without the values that a sweep varies."""
    by_scenario: dict[str, list[Subject]] = {}
    for record in records:
        for subject in record.select(TIMES):
            by_scenario.setdefault(scenario_label(subject.scenario), []).append(subject)
    is_varied = any(len({s.label for s in subjects}) > 1 for subjects in by_scenario.values())
    if is_varied and not all(record.is_complete for record in records):
        return []
    texts = {scenario: _spell_out(subjects) for scenario, subjects in by_scenario.items()}
    if len(set(texts.values())) == 1:
        return [f"Time per gradient: {text}." for text in set(texts.values())]
    return [f"Time per gradient ({scenario}): {text}." for scenario, text in texts.items()]


def _spell_out(points: Sequence[Subject]) -> str:
    """Describe the time models and conditions of one scenario at all `points` of a sweep."""
    models = [_get_models(subject) for subject in points]
    texts = []
    for index, group in enumerate(zip(*models, strict=False)):
        shared = keep_shared(group)
        if shared is None:
            texts.append(" or ".join(dict.fromkeys(map(_format_spec, group))))
        elif shared != group[0]:
            varied = [name for name in group[0].settings if name not in shared.settings]
            texts.append(f"{_format_spec(shared)} with varied {' and '.join(varied)}")
        else:
            texts.append(_format_spec(shared) if index else _describe_model(shared))
    if len(set(map(len, models))) > 1:
        texts.append("further conditions as listed")
    draws = describe_draws(points)
    if draws == _DRAWS[PER_GRADIENT]:  # it spells out this condition
        texts = [text for text in texts if text != PerGradient.name]
    return abbreviate("; ".join(filter(None, [*texts, draws, *_describe_links(points)])))


def _describe_links(points: Sequence[Subject]) -> list[str]:
    """Describe the uploads and downloads at all `points` of a sweep."""
    texts = []
    for role, noun in _LINKS.items():
        links = [next((c for c in point.components if c.role == role), None) for point in points]
        if any(links):
            options = dict.fromkeys(_describe_link(link) if link else "none" for link in links)
            texts.append(f"time to {noun} a model: {' or '.join(options)}")
    return texts


def _describe_link(link: Component) -> str:
    settings = {name: s for name, s in link.settings.items() if not name.startswith("link.")}
    model = _unwrap(Component(link.role, link.name, settings))
    values = shorten_values(model.values)
    size, share = link.values.get("link.size"), link.values.get("link.share")
    if model.name == FromRates.name:
        text = f"set by the bandwidths in {values['path']}"
        text += " from random starts" if values.get("start") == "random" else ""
        text += f", for {format_bytes(size)}" if size else ""
    elif model.name == FromRun.name:
        text = f"sampled from the run {values['run']}"
    elif model.name == FromTable.name:
        columns = [values[key] for key in ("seconds", "start", "end") if values[key] != key]
        source = f"the column{'s' * (len(columns) > 1)} {' and '.join(columns)} of "
        text = f"sampled from {source if columns else ''}{values['path']}"
    else:
        text = _describe_model(model)
    return text if share is None else f"{text}, times {format_plain(share)} for every message"


def _get_models(subject: Subject) -> list[Component]:
    return [_unwrap(part) for part in subject.components if part.role in ("times", "condition")]


def _unwrap(model: Component) -> Component:
    """Return the measured times that a sweep has resized, or else `model` itself."""
    if model.name != _RESIZED or "times" not in model.settings:
        return model
    inner = {name.partition(".")[2]: item for name, item in model.settings.items() if "." in name}
    return Component(model.role, model.values["times"], inner)


def _format_spec(component: Component) -> str:
    """Return the name with the given values, and with the default numbers and scales."""
    values = {
        name: value
        for name, (value, source, _) in component.settings.items()
        if source == GIVEN or type(value) in (int, float) or name.endswith("scale")
        if value != component.name  # as in "linear:scale=linear"
        if (name, value) != ("skip", 0) or FromRun.name not in component.name
    }
    parameters = format_values(shorten_values(values), ",")
    return f"{hide_folders(component.name)}:{parameters}".removesuffix(":")


def _has_equal_stragglers(model: Component) -> bool:
    """Return True if only the slowdown of the stragglers distinguishes the workers."""
    values = model.values
    is_equal = model.name == Stragglers.name and isinstance(values.get("times.scale"), int | float)
    return is_equal and values["slowdown"] > 1


def _count_stragglers(values: Mapping[str, Any], n_workers: int) -> str:
    """Return how many workers are how much slower, and whether job times are random."""
    n_slow = int((Stragglers(values["share"]).begin(n_workers, 0).scales > 1).sum())
    text = f"{pluralize(n_slow, 'worker')} {'is' if n_slow == 1 else 'are'} "
    text += f"{values['slowdown']:g}× slower"
    return text if values["times"] in _FIXED else f"{text}, and job times fluctuate"


def _describe_model(model: Component) -> str:
    values = model.values
    if model.name == Stragglers.name and "times.scale" in values:
        inner = {name.partition(".")[2]: value for name, value in values.items() if "." in name}
        slow = f"{values['slowdown']:g}× that for {100 * values['share']:g}% of the workers"
        return f"{_describe_distribution(values['times'], inner)}, and {slow} (rounded up)"
    if "scale" in values and model.name in catalogue(time_models):
        return _describe_distribution(model.name, values)
    return _format_spec(model)


def _describe_distribution(name: str, values: Mapping[str, Any]) -> str:
    """Return, for example, "log-normal (sigma=1) with a scale of i seconds for worker i"."""
    scale = values["scale"]
    if isinstance(scale, list):
        scale = list(map(float, scale))  # infinity is stored as text
    if scale in ("linear", "sqrt"):
        seconds = f"{'i' if scale == 'linear' else '√i'} seconds for worker i"
    elif not isinstance(scale, list):
        seconds = f"{float(scale):g} s"
    elif len(scale) <= _MAX_LISTED_SCALES:
        seconds = f"{', '.join(f'{value:g}' for value in scale)} s by worker"
    else:
        seconds = f"{min(scale):.3g} to {max(scale):.3g} s by worker"
    if name in _FIXED:
        return seconds
    shape = "".join(f" ({key}={value})" for key, value in values.items() if key != "scale")
    return f"{name}{shape} with a scale of {seconds}"
