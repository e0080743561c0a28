"""Generate the API reference, with one page per method and per other named component."""

from __future__ import annotations

import dataclasses
import inspect
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from docstrings import ARXIV

import asgrad as ag
from asgrad._compat.class_members import list_deprecated_members
from asgrad._display.trace_figures import gantt
from asgrad._utils.catalog import catalogue
from asgrad.memory import schemes
from asgrad.recipes.parser import component_packages
from asgrad.theorems import Theorem
from asgrad.theorems.formulas import format_formula

TITLES = {
    "methods": "Methods",
    "gossip": "Decentralized methods",
    "recipes": "Predefined recipes",
    "stepsizes": "Stepsize rules",
    "schedules": "Learning-rate schedules",
    "work": "Local steps and estimators",
    "encoders": "Encoders (compression and clipping)",
    "corrections": "Staleness corrections",
    "optimizers": "Optimizers",
    "times": "Worker times",
    "graphs": "Graphs",
    "schemes": "Shared-memory schemes",
}
_FUNCTIONS = (
    *("simulate", "replay", "train", "compare", "advise"),
    *("report.write_page", "report.summary_figure", "report.convergence", "report.gantt"),
    *("report.progress_callbacks", "training.tensorboard.tensorboard_callback"),
)
_CLASSES = (
    *("training.EarlyStop", "trace.Header", "trace.Jobs", "trace.JobStatus", "trace.Contributions"),
    *("trace.tables.Absences", "trace.Mixings"),
)
"""Classes to document in addition to those that `asgrad` exports."""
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
"""The base class of each package's components."""
_FULL_PACKAGES = {
    "problems": "Problems",
    "problems.torch": "PyTorch problems",
    "problems.networks": "Built-in networks",
    "theory": "Theory",
    "elastic": "Elastic scheduling",
}
"""Packages whose exports are all documented on the index page."""


_GANTT_SETUP = "linear", 4, 12.0
"""Worker times, number of workers and duration in seconds of the example Gantt charts."""
_EXAMPLES = {"local-sgd": "local-sgd:n=2,least=1", "mindflayer": "mindflayer:allotted=3"}
"""Parameters for methods whose defaults show little in such a short run."""


def write(folder: Path) -> None:
    """Write all pages to `folder`. Unchanged pages are not touched, so Sphinx skips them."""
    pages = {"index.md": _index()}
    for package in (*component_packages().values(), ag.times, ag.graphs, schemes):
        name = package.__name__.rpartition(".")[2]
        classes = catalogue(package)
        if not classes:
            continue
        pages[f"{name}/index.md"] = _package_page(name, classes)
        pages |= {
            f"{name}/{key}.md": _component_page(package, key, cls) for key, cls in classes.items()
        }
    for package in (ag.methods, ag.gossip):
        name = package.__name__.rpartition(".")[2]
        for key in catalogue(package):
            pages[f"{name}/{key}.md"] += _draw_gantt(key, folder / name)
    for path, text in pages.items():
        file = folder / path
        text = ARXIV.sub(r"[arXiv:\1](https://arxiv.org/abs/\1)", text)
        file.parent.mkdir(parents=True, exist_ok=True)
        if not file.exists() or file.read_text("utf-8") != text:
            file.write_text(text, "utf-8")


def _index() -> str:
    """Return the index page: links to the components, then functions and classes."""
    named = "\n".join(f"{name}/index" for name in TITLES)
    functions = "\n".join(f".. autofunction:: asgrad.{name}" for name in _FUNCTIONS)
    packages = {"memory", "report", *_FULL_PACKAGES}
    others = sorted(set(ag.__all__) - set(_FUNCTIONS) - set(TITLES) - packages)
    classes = "\n".join(_class_directive(f"asgrad.{name}") for name in (*others, *_CLASSES))
    sections = "".join(
        f"\n## {title}\n\n{_package_directives(package)}"
        for package, title in _FULL_PACKAGES.items()
    )
    return (
        "# API reference\n\n```{toctree}\n:maxdepth: 1\n\n" + named + "\n```\n\n"
        "## Functions\n\n```{eval-rst}\n" + functions + "\n```\n\n"
        "## Classes\n\n```{eval-rst}\n" + classes + "\n```\n" + sections
    )


def _package_directives(package: str) -> str:
    """Return the autodoc directives for all exports of a package."""
    module = import_module(f"asgrad.{package}")
    directives = "\n".join(
        f".. autofunction:: asgrad.{package}.{name}\n"
        if inspect.isfunction(getattr(module, name))
        else _class_directive(f"asgrad.{package}.{name}")
        for name in module.__all__
        # top-level names are documented above
        if getattr(module, name) is not getattr(ag, name, None)
    )
    return "```{eval-rst}\n" + directives + "\n```\n"


def _class_directive(name: str) -> str:
    """Return the autodoc directive for a class and its members, without deprecated ones."""
    module, _, attribute = name.rpartition(".")
    cls = getattr(import_module(module), attribute)
    deprecated = ", ".join(list_deprecated_members(cls)) if isinstance(cls, type) else ""
    exclude = f"   :exclude-members: {deprecated}\n" if deprecated else ""
    return f".. autoclass:: {name}\n   :members:\n{exclude}"


def _package_page(name: str, classes: dict[str, type]) -> str:
    """Return a package's index page, with a summary line per component."""
    has_papers = any(getattr(cls, "reference", "") for cls in classes.values())
    header = ["Name", "Description", "Reference"] if has_papers else ["Name", "Description"]
    table = [header, ["---"] * len(header)]
    for key, cls in classes.items():
        table.append([f"[`{key}`]({key}.md)", _summary_line(cls), getattr(cls, "reference", "")])
    rows = [f"| {' | '.join(row[: len(header)])} |" for row in table]
    base = _BASES.get(name)
    base_docs = f"\n```{{eval-rst}}\n{_class_directive(f'asgrad.{name}.{base}')}```" if base else ""
    return "\n".join(
        [
            f"# {TITLES[name]}\n",
            *rows,
            base_docs,
            "\n```{toctree}\n:hidden:\n",
            *classes,
            "```\n",
        ]
    )


def _component_page(package: ModuleType, key: str, cls: type) -> str:
    """Return a component's page: its string form, its docstring and its theorems."""
    fields = [field.name for field in dataclasses.fields(cls)] if _has_fields(cls) else []
    spec = key + (":" + ",".join(f"{name}=…" for name in fields) if fields else "")
    leading = [component_packages()[kind] for kind in ("method", "gossip", "recipe")]
    if (
        package in component_packages().values() and package not in leading
    ):  # a part is appended to a method
        spec = f"+{spec}"
    return (
        f"# {key}\n\n"
        f"String form, for the command line, recipes and configuration files: `{spec}`\n\n"
        "```{eval-rst}\n"
        f".. autoclass:: {package.__name__}.{cls.__name__}\n```\n"
        + "".join(map(_format_theorem, getattr(cls, "theorems", ())))
    )


def _has_fields(cls: Any) -> bool:
    return dataclasses.is_dataclass(cls)


def _format_theorem(theorem: Theorem) -> str:
    """Return the statement of a theorem as Markdown."""
    order = ", up to constant factors" if theorem.up_to_constants else ""
    notation = "[notation](../../theory/guarantees.md#stepsizes-and-rates)"
    lines = [f"\n**{theorem.source}**{order} ({notation}):\n"]
    for label, formulas, separator in (
        ("Stepsize: γ is the minimum of", theorem.stepsize.values(), ", "),
        (f"Bound: in expectation, {theorem.bounds} is at most", theorem.rate.values(), " + "),
        ("Conditions:", theorem.conditions, ", "),
    ):
        if formulas:
            lines.append(f"- {label} " + separator.join(f"`{format_formula(f)}`" for f in formulas))
    if theorem.assumes:
        lines.append(f"- Assumptions: {', '.join(theorem.assumes)}")
    return "\n".join(lines) + "\n"


def _draw_gantt(name: str, folder: Path) -> str:
    """Save a Gantt chart of a method with four workers, and return the Markdown that shows it."""
    times, n_workers, until_time = _GANTT_SETUP
    recipe = _EXAMPLES.get(name, name)
    trace = ag.simulate(recipe, times, n_workers=n_workers, until_time=until_time)
    folder.mkdir(parents=True, exist_ok=True)
    gantt({recipe: trace}).savefig(folder / f"{name}.svg", metadata={"Date": None})
    return (
        f"\n![Gantt chart of {name}]({name}.svg)\n\n*{n_workers} workers that take 1, 2, 3 "
        "and 4 seconds per gradient.*\n"
    )


def _summary_line(cls: type) -> str:
    """Return the summary line of a class's docstring, escaped for a table cell."""
    return (inspect.getdoc(cls) or "").split("\n")[0].replace("|", "\\|")
