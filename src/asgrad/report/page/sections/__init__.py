"""The sections of the HTML report.

A section is a function from a `ReportContext` to a `Section`. To add one, write its module and list
the function in `SECTIONS`.
"""

from __future__ import annotations

from collections.abc import Callable

from asgrad.report.page.components import Section
from asgrad.report.page.context import ReportContext
from asgrad.report.page.sections.by_worker import by_worker_section
from asgrad.report.page.sections.certificates import guarantees_section
from asgrad.report.page.sections.convergence import convergence_section
from asgrad.report.page.sections.gantt import gantt_section
from asgrad.report.page.sections.goodput import goodput_section
from asgrad.report.page.sections.lower_bounds import lower_bound_section
from asgrad.report.page.sections.paper_figure import paper_figure_section
from asgrad.report.page.sections.results import results_section
from asgrad.report.page.sections.settings import settings_section
from asgrad.report.page.sections.stepsize_heatmap import grid_section

__all__ = ["SECTIONS"]

SECTIONS: tuple[Callable[[ReportContext], Section | None], ...] = (
    paper_figure_section,
    convergence_section,
    goodput_section,
    results_section,
    grid_section,
    guarantees_section,
    lower_bound_section,
    gantt_section,
    by_worker_section,
    settings_section,
)
"""The sections in display order. A function returns None if it does not apply to the run."""
