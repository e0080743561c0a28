"""Write the pages of the reference: one for every method and every other named thing."""

from __future__ import annotations

import dataclasses
import inspect
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import asgrad as ag
from asgrad._utils.registry import catalogue
from asgrad.memory import schemes
from asgrad.recipes.parser import rooms
from asgrad.report.figures import gantt
from asgrad.theorems import Theorem
from asgrad.theorems.formulas import shown

TITLES = {
    "methods": "Methods",
    "gossip": "Methods without a server",
    "recipes": "Recipes that have a name",
    "stepsizes": "Stepsize rules",
    "schedules": "Schedules",
    "work": "Local steps",
    "encoders": "Encoders",
    "corrections": "Corrections",
    "optimizers": "Optimizers",
    "times": "Worker times",
    "graphs": "Graphs",
    "schemes": "Ways to share a model in memory",
}
_FUNCTIONS = (
    *("simulate", "replay", "train", "compare", "advise"),
    *("report.write_page", "report.live_line", "training.tensorboard.logged"),
)
_CLASSES = (
    *("training.EarlyStop", "trace.Header", "trace.Jobs", "trace.JobStatus", "trace.Contributions"),
    *("trace.tables.Absences", "trace.Mixings"),
)
"""What else is told of, beside all classes that `asgrad` itself has."""
_BASES = {
    "gossip": "Gossip",
    "recipes": "Parts",
    "stepsizes": "Stepsize",
    "schedules": "Schedule",
    "work": "Work",
    "encoders": "Encoder",
    "corrections": "Correction",
    "optimizers": "Optimizer",
    "times": "ScaledTimes",
    "graphs": "Network",
}
"""What the named things of a room have in common."""
_TOLD_WHOLE = {
    "problems": "Problems",
    "problems.torch": "PyTorch modules as problems",
    "problems.networks": "Networks that are ready to run",
    "theory": "Theory",
    "elastic": "Layers that come late",
}
"""Rooms of which all that they export stands on the first page."""


_SCENE = "linear", 4, 12.0
"""Of the charts: worker times, workers, seconds."""
_EXAMPLES = {"local-sgd": "local-sgd:n=2,least=1", "mindflayer": "mindflayer:allotted=3"}
"""Methods of which little is seen in that time without parameters."""


def write(folder: Path) -> None:
    """Write all pages; one that would say what it says is left, so that it is not built again."""
    pages = {"index.md": _index()}
    for room in (*rooms().values(), ag.times, ag.graphs, schemes):
        name = room.__name__.rpartition(".")[2]
        classes = catalogue(room)
        if not classes:
            continue
        pages[f"{name}/index.md"] = _room(name, classes)
        pages |= {f"{name}/{known}.md": _page(room, known, cls) for known, cls in classes.items()}
    for room in (ag.methods, ag.gossip):
        name = room.__name__.rpartition(".")[2]
        for known in catalogue(room):
            pages[f"{name}/{known}.md"] += _drawn(known, folder / name)
    for path, text in pages.items():
        place = folder / path
        place.parent.mkdir(parents=True, exist_ok=True)
        if not place.exists() or place.read_text("utf-8") != text:
            place.write_text(text, "utf-8")


def _index() -> str:
    """Return the page that leads to the others: functions, classes, and what goes by a name."""
    named = "\n".join(f"{name}/index" for name in TITLES)
    functions = "\n".join(f".. autofunction:: asgrad.{name}" for name in _FUNCTIONS)
    rooms_told = {"memory", "report", *_TOLD_WHOLE}
    others = sorted(set(ag.__all__) - set(_FUNCTIONS) - set(TITLES) - rooms_told)
    classes = "\n".join(_members(f"asgrad.{name}") for name in (*others, *_CLASSES))
    whole = "".join(f"\n## {title}\n\n{_all_of(room)}" for room, title in _TOLD_WHOLE.items())
    return (
        "# Reference\n\n```{toctree}\n:maxdepth: 1\n\n" + named + "\n```\n\n"
        "## Functions\n\n```{eval-rst}\n" + functions + "\n```\n\n"
        "## Classes\n\n```{eval-rst}\n" + classes + "\n```\n" + whole
    )


def _all_of(room: str) -> str:
    """Return the directives for all functions and classes of a room."""
    exported = import_module(f"asgrad.{room}")
    told = "\n".join(
        f".. autofunction:: asgrad.{room}.{name}\n"
        if inspect.isfunction(getattr(exported, name))
        else _members(f"asgrad.{room}.{name}")
        for name in exported.__all__
        if getattr(exported, name) is not getattr(ag, name, None)  # that stands above
    )
    return "```{eval-rst}\n" + told + "\n```\n"


def _members(name: str) -> str:
    """Return the directive for a class with its public methods."""
    return f".. autoclass:: {name}\n   :members:\n"


def _room(name: str, classes: dict[str, type]) -> str:
    """Return the page of a kind: what there is, in a sentence each."""
    rows = [f"| [`{known}`]({known}.md) | {_sentence(cls)} |" for known, cls in classes.items()]
    shared = _BASES.get(name)
    told = f"\n```{{eval-rst}}\n{_members(f'asgrad.{name}.{shared}')}```" if shared else ""
    return "\n".join(
        [
            f"# {TITLES[name]}\n",
            "| name | what it does |",
            "|---|---|",
            *rows,
            told,
            "\n```{toctree}\n:hidden:\n",
            *classes,
            "```\n",
        ]
    )


def _page(room: ModuleType, known: str, cls: type) -> str:
    """Return the page of one: how it is written, its docstring, and what is proven of it."""
    fields = [field.name for field in dataclasses.fields(cls)] if _has_fields(cls) else []
    written = known + (":" + ",".join(f"{name}=…" for name in fields) if fields else "")
    begins = [rooms()[kind] for kind in ("method", "gossip", "recipe")]
    if room in rooms().values() and room not in begins:  # a part follows a method
        written = f"+{written}"
    return (
        f"# {known}\n\n"
        f"On the command line, in recipes and configurations: `{written}`\n\n"
        "```{eval-rst}\n"
        f".. autoclass:: {room.__name__}.{cls.__name__}\n```\n"
        + "".join(map(_proven, getattr(cls, "theorems", ())))
    )


def _has_fields(cls: Any) -> bool:
    return dataclasses.is_dataclass(cls)


def _proven(theorem: Theorem) -> str:
    """Return what a theorem says; docs/theory.md says what its signs mean."""
    order = ", up to constant factors" if theorem.up_to_constants else ""
    lines = [f"\n**{theorem.source}**{order}, in the signs of [theory](../../theory.md):\n"]
    for what, formulas in (
        ("γ is the least of", theorem.stepsize.values()),
        (f"{theorem.bounds}, averaged over the noise, is at most", theorem.rate.values()),
        ("if", theorem.conditions),
        ("and", ()),
    ):
        texts = [f"`{shown(formula)}`" for formula in formulas]
        texts += theorem.assumes if what == "and" else ()
        if texts:
            lines.append(f"- {what} {(' + ' if 'at most' in what else ', ').join(texts)}")
    return "\n".join(lines) + "\n"


def _drawn(known: str, folder: Path) -> str:
    """Draw what a method has four workers do, and return what shows the picture."""
    times, n_workers, until_time = _SCENE
    recipe = _EXAMPLES.get(known, known)
    trace = ag.simulate(recipe, times, n_workers=n_workers, until_time=until_time)
    folder.mkdir(parents=True, exist_ok=True)
    gantt({recipe: trace}).savefig(folder / f"{known}.svg", metadata={"Date": None})
    return (
        f"\n![Who computes when, and which gradients are used]({known}.svg)\n\n"
        f"*{n_workers} workers that take 1, 2, 3 and 4 seconds for a gradient.*\n"
    )


def _sentence(cls: type) -> str:
    """Return the first sentence of a class's docstring, for a cell of a table."""
    return (inspect.getdoc(cls) or "").split("\n")[0].replace("|", "\\|")
