"""The digests of a comparison's code, and the changes between two of them.

The calling process takes the digests before the first run, so they do not depend on the backend.
A value that runs then change, such as a counter, is marked and no longer compared.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.running.code_digest import digest_code
from asgrad.methods.recipes import Recipe
from asgrad.problems import Problem

type Digest = dict[str, str]
type Digests = dict[str, Digest]
"""By the label of a method. That of the problems, the metric and the times is under `SHARED`."""
SHARED = ""
_WRITTEN = ""
"""In place of a hash. Under "NAME[", it says that runs add or remove items of that container."""


def take_digests(
    problems: Mapping[str, Problem], times: object, recipes: Sequence[Recipe]
) -> Digests:
    """Return the digests of a comparison, with the options of the optimizers that it builds."""
    digests = _digest_all(problems, times, recipes)
    for recipe in (recipe for recipe in recipes if recipe.builds):
        from asgrad.problems.torch.resident.optimizer_options import describe_options  # PyTorch

        for scenario, problem in problems.items():
            options = describe_options(problem, recipe.builds)
            digests[recipe.label] |= {f"{scenario} {n}".lstrip(): x for n, x in options.items()}
    return digests


def _digest_all(problems: object, times: object, recipes: Sequence[Recipe]) -> Digests:
    return {SHARED: digest_code([problems, times])} | {r.label: digest_code(r) for r in recipes}


def mark_written(digests: Digests, plan: ComparisonPlan) -> None:
    """Mark the values that have changed since `digests` were taken."""
    if not any(digests.values()):
        return
    for label, new in _digest_all(plan.problems, plan.times, plan.recipes).items():
        old = digests[label]
        for name in old.keys() ^ new.keys():
            if "[" in name:
                old[name.rpartition("[")[0] + "["] = _WRITTEN
        for name, text in new.items():
            if text != old.get(name) and not (name in old and is_code(name)):
                old[name] = _WRITTEN


def keep_marks(digests: Digests, stored: Digests) -> None:
    """Add the `stored` marks of unchanged code, because this call may not write all values."""
    for label in digests.keys() & stored.keys():
        if not any(map(is_code, list_changes(stored[label], digests[label]))):
            digests[label] |= {name: x for name, x in stored[label].items() if x == _WRITTEN}


def list_changes(old: Digest, new: Digest) -> list[str]:
    """Return the names of the entries that were changed, added or removed, except by runs."""
    written = {name for name, text in [*old.items(), *new.items()] if text == _WRITTEN}
    growing = tuple(name for name in written if name.endswith("["))
    one_sided = {name for name in old.keys() ^ new.keys() if not name.startswith(growing)}
    changed = {name for name in old.keys() & new.keys() if old[name] != new[name]}
    return sorted((one_sided | changed) - written)


def is_code(name: str) -> bool:
    """Return True for the name of a function's entry."""
    return name.endswith(")")
