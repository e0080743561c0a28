"""The stored record of everything that decides a comparison. Its texts are derived from it.

The keys in run.json are the fields of `SetupRecord` and its parts. Infinity is the string "inf".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from asgrad._base.settings import Component, Setting
from asgrad.experiments.comparison.findings.client_names import with_client_titles
from asgrad.problems.fingerprint import INTERNAL_KEYS

SETUP = "setup"
"""The key of the record in run.json and in `Comparison.origin`."""
PROTOCOL = "protocol"
PROBLEM = "problem"
TIMES = "worker times"
CLIENTS = "clients"
RECIPE = "recipe"
DRAWS = "draws"
"""The role of the component that tells how a job of several gradients is timed."""
PER_JOB = "one per job"
PER_UNTIMED_JOB = "one per job, but one per gradient in a timed round"
PER_GRADIENT = "one per gradient"
APPLIED = "applied_gradients"
"""Under a budget of work, the key of the gradients that entered a step."""
MEAN_MODEL = Component("scored model", "the mean of the workers' models")
"""The component of a recipe whose workers each have their own model."""
AVERAGING = Component("averaged model", "polynomial-decay averaging with power 8")


@dataclass(frozen=True)
class Subject:
    """The protocol, the problem, the worker times, the clients or a recipe in one scenario."""

    scenario: str
    kind: str
    label: str
    """The description of a problem, or the spec string of worker times or a recipe."""
    components: list[Component]


@dataclass(frozen=True)
class SetupRecord:
    """The setup of one comparison."""

    version: str
    protocol: list[str]
    """Sentences on the tuning, the measurement and the verdict."""
    subjects: list[Subject]
    is_complete: bool = True
    """False if it was assembled from the labels of a run that stored no record."""

    def select(self, kind: str) -> list[Subject]:
        """Return the subjects of one `kind`, in the order of their scenarios."""
        return [subject for subject in self.subjects if subject.kind == kind]

    def get_recipe(self, scenario: str, method: str) -> list[Component]:
        """Return the components of `method` in `scenario`, titled for a table, if it ran."""
        matches = (s for s in self.select(RECIPE) if (s.scenario, s.label) == (scenario, method))
        return next((with_client_titles(subject.components) for subject in matches), [])

    def to_dict(self) -> dict[str, Any]:
        """Return the entry of run.json."""
        subjects = [
            vars(subject) | {"components": list(map(_component_to_dict, subject.components))}
            for subject in self.subjects
        ]
        return vars(self) | {"subjects": subjects}


def read_record(origin: Mapping[str, Any]) -> SetupRecord | None:
    """Return the record in the `origin` of a comparison; None if its release stored none."""
    stored = origin.get(SETUP, {})
    if "subjects" not in stored:
        return None
    subjects = [
        Subject(**subject | {"components": list(map(_parse_component, subject["components"]))})
        for subject in stored["subjects"]
    ]
    return SetupRecord(**stored | {"subjects": subjects})


def _component_to_dict(component: Component) -> dict[str, Any]:
    settings = {name: setting._asdict() for name, setting in component.settings.items()}
    return vars(component) | {"settings": settings}


def _parse_component(stored: Mapping[str, Any]) -> Component:
    settings = {
        name: Setting(**setting)
        for name, setting in stored["settings"].items()
        if name.isidentifier() or name not in INTERNAL_KEYS  # a stored record may have some
    }
    return Component(stored["role"], stored["name"], settings)
