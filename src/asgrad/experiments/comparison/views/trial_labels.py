"""Row labels of the tuning map: a method, and the parameters in which its candidates differ."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from asgrad._display.labels import method_name, round_parameters
from asgrad._display.page.components import wrap_label
from asgrad.experiments.comparison.findings.client_names import CLIENT_RATE
from asgrad.experiments.comparison.findings.tuning_records import Trial


def label_recipes(trials: Sequence[Trial], local_parts: Collection[str] = ()) -> dict[str, str]:
    """Return the Plotly label of each recipe that was tried in one scenario.

    `local_parts` names the parts whose stepsize is that of the clients.
    """
    labels = {}
    for method in dict.fromkeys(trial.method for trial in trials):
        recipes = {t.recipe: _read_parameters(t.recipe) for t in trials if t.method == method}
        keys = dict.fromkeys(key for values in recipes.values() for key in values)
        varied = [key for key in keys if len({v.get(key) for v in recipes.values()}) > 1]
        names = {key: _get_name(key, varied, local_parts) for key in varied}
        parts = {recipe: re.findall(r"(?:^|\+)([^\d:+][^:+]*)", recipe) for recipe in recipes}
        for recipe, values in recipes.items():
            lines = []
            for part in dict.fromkeys(parts[recipe]):  # tuning may add one, for its momentum
                lines += [f"+{part}"] * any(part not in others for others in parts.values())
                lines += [f"{names[k]}={values.get(k, 'default')}" for k in varied if k[0] == part]
            lines = [method_name(method), *map(round_parameters, lines)]
            labels[recipe] = "<br>".join(map(wrap_label, lines))
    return labels


def sort_key(recipe: str) -> list[float]:
    """Return the numbers in a recipe, which order the candidates of one method."""
    return [float(number) for number in re.findall(r"=(\d+\.?\d*(?:e[-+]?\d+)?)", recipe)]


def _read_parameters(recipe: str) -> dict[tuple[str, str], str]:
    """Return the values in a label by part and name. A user's class could not be parsed."""
    return {
        (part.partition(":")[0], name): value
        for part in re.split(r"\+(?=\D)", recipe)
        for name, value in re.findall(r"(\w+)=([^,]*)", part)
    }


def _get_name(
    key: tuple[str, str], varied: Sequence[tuple[str, str]], local_parts: Collection[str]
) -> str:
    """Return the name of a parameter, with its part if another varied one has the same name."""
    part, name = key
    if name == "stepsize" and part in ("local-steps", *local_parts):
        return CLIENT_RATE
    return name if sum(other == name for _, other in varied) == 1 else f"{part}.{name}"
