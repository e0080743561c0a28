"""The names under which tables show the options of the clients' local steps.

A record stores them under the part that has the field, which may be the server's rule. They are
renamed only for display, so that every row agrees and stored keys stay the same.
"""

from __future__ import annotations

from dataclasses import replace

from asgrad._base.settings import Component
from asgrad.methods.recipes.round_length import STEPS

CLIENT_RATE = "local_stepsize"
_TITLES = {"stepsize": CLIENT_RATE, "n": "local_steps"}  # as in `fedavg`


def takes_local_steps(component: Component) -> bool:
    """Return True for a part that has the options of `LocalSteps` or `LocalEstimator`."""
    names = component.settings.keys()
    has_options = "stepsize_decay" in names or names >= {"stepsize", "epochs"}
    return component.role == "work" and has_options


def with_client_titles(components: list[Component]) -> list[Component]:
    """Return a recipe's `components` with the clients' titles, unless other fields have them."""
    taken = {setting.title for part in components for setting in part.settings.values()}

    def retitle(part: Component) -> Component:
        changed = {
            name: setting._replace(title=_TITLES[name])
            for name, setting in part.settings.items()
            if setting.title not in ("", STEPS) and name in _TITLES and _TITLES[name] not in taken
        }
        return replace(part, settings=part.settings | changed)

    return [retitle(part) if takes_local_steps(part) else part for part in components]


def with_client_rate_key(component: Component) -> Component:
    """Return `component` with the clients' rate under its title, for a list of all settings."""
    if not takes_local_steps(component) or CLIENT_RATE in component.settings:
        return component
    items = component.settings.items()
    settings = {CLIENT_RATE if name == "stepsize" else name: setting for name, setting in items}
    return replace(component, settings=settings)
