"""Tables, figures, HTML reports and progress output, gathered from the features that own them."""

from typing import TYPE_CHECKING

from asgrad._base.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad._display.progress_line import progress_callbacks
    from asgrad._display.trace_figures import gantt
    from asgrad._report_page import write_page
    from asgrad.experiments.comparison.views.figures import convergence
    from asgrad.experiments.comparison.views.summary_figure import summary_figure
    from asgrad.experiments.comparison.views.table import table_text

# Imported lazily, so that a progress line does not load the experiments.
_MODULES = {
    "convergence": "asgrad.experiments.comparison.views.figures",
    "gantt": "asgrad._display.trace_figures",
    "progress_callbacks": "asgrad._display.progress_line",
    "summary_figure": "asgrad.experiments.comparison.views.summary_figure",
    "table_text": "asgrad.experiments.comparison.views.table",
    "write_page": "asgrad._report_page",
}

__all__ = [
    "convergence",
    "gantt",
    "progress_callbacks",
    "summary_figure",
    "table_text",
    "write_page",
]


__getattr__ = lazy_exports(__name__, _MODULES)


def __dir__() -> list[str]:
    """Include the names that are imported on first use."""
    return sorted({*globals(), *__all__})
