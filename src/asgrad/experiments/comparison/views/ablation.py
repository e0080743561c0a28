"""Joining the recipes that differ between the points of a sweep into one curve.

In an ablation, the label of a method changes from point to point, as in "rennala:batch=2" and
"rennala:batch=4". The n-th recipe with a given method at each point belongs to the same curve. The
curve is named after what its recipes have in common, here "rennala".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from asgrad._base.specs import split
from asgrad.experiments.comparison.findings.outcomes import Outcome

Curves = dict[tuple[str, str], str]
"""The name of a curve, by the `repr` of a point's settings and the label of a recipe there."""


def find_curves(outcomes: Sequence[Outcome]) -> Curves:
    """Return the curve of each recipe among `outcomes` that is not the same at all points."""
    lists_methods = "methods" in outcomes[0].settings
    families = [
        family
        for points in _group_by_method(outcomes).values()
        for family in _match_by_position(points)
        # Lists of methods may also differ in their parts, which are then separate methods.
        if not lists_methods or len({tuple(_parse(label)) for label in family.values()}) == 1
    ]
    members = {member for family in families for member in family.items()}
    taken = {o.method for o in outcomes if (repr(o.settings), o.method) not in members}
    names = [_name_curve(list(family.values()), marks_varied=False) for family in families]
    curves: Curves = {}
    for family, name in zip(families, names, strict=True):
        if name in taken or names.count(name) > 1:
            name = _name_curve(list(family.values()), marks_varied=True)
        if name not in taken:
            taken.add(name)
            curves |= dict.fromkeys(family.items(), name)
    return curves


def _group_by_method(outcomes: Sequence[Outcome]) -> dict[str, dict[str, list[str]]]:
    """Return the labels of the recipes, by the name of their method and by point."""
    groups: dict[str, dict[str, list[str]]] = {}
    for point, label in dict.fromkeys((repr(o.settings), o.method) for o in outcomes):
        method = next(iter(_parse(label)))
        groups.setdefault(method, {}).setdefault(point, []).append(label)
    return groups


def _match_by_position(points: Mapping[str, list[str]]) -> list[dict[str, str]]:
    """Return the label at each point, for each position at which the lists in `points` differ."""
    has_same_length = len({len(labels) for labels in points.values()}) == 1
    if not has_same_length or len({frozenset(labels) for labels in points.values()}) == 1:
        return []
    columns = zip(*points.values(), strict=True)
    return [dict(zip(points, column, strict=True)) for column in columns if len(set(column)) > 1]


def _name_curve(labels: list[str], *, marks_varied: bool) -> str:
    """Return the components and parameters that all `labels` share.

    With `marks_varied`, the other parameters appear as "name=*", and other components as "*".
    """
    recipes = [_parse(label) for label in labels]
    segments = []
    for name in dict.fromkeys(name for recipe in recipes for name in recipe):
        if not all(name in recipe for recipe in recipes):
            segments += ["*"] * marks_varied
            continue
        parameters = []
        for item in dict.fromkeys(item for recipe in recipes for item in recipe[name]):
            if all(item in recipe[name] for recipe in recipes):
                parameters.append(item)
            elif marks_varied:
                parameters.append(f"{item.partition('=')[0]}=*")
        segments.append(f"{name}:{','.join(dict.fromkeys(parameters))}" if parameters else name)
    return "+".join(dict.fromkeys(segments))


def _parse(label: str) -> dict[str, list[str]]:
    """Return the parameters, such as "batch=2", of each component of a recipe's label."""
    segments = (segment.partition(":") for segment in split(label, r"\+(?![\d.])"))
    return {name: split(parameters, ",") if parameters else [] for name, _, parameters in segments}
