"""Tables, figures, HTML reports and progress output for finished and running experiments."""

from typing import TYPE_CHECKING

from asgrad._utils.lazy import lazy_exports

if TYPE_CHECKING:
    from asgrad.report.advice_table import advice_html, advice_text, print_advice
    from asgrad.report.comparison_table import print_comparison, table_html, table_text
    from asgrad.report.figures import convergence, draw_traces, write_figures
    from asgrad.report.page import write_page, write_page_if_available
    from asgrad.report.progress_line import progress_callbacks
    from asgrad.report.sweep_output import print_sweep, sweep_html, sweep_text, write_sweep_report
    from asgrad.report.time_to_target import summary_figure

# Imported lazily, so that importing `compare` loads neither Rich nor the HTML report.
_MODULES = {
    "advice_html": ".advice_table",
    "advice_text": ".advice_table",
    "convergence": ".figures",
    "draw_traces": ".figures",
    "print_advice": ".advice_table",
    "print_comparison": ".comparison_table",
    "print_sweep": ".sweep_output",
    "progress_callbacks": ".progress_line",
    "summary_figure": ".time_to_target",
    "sweep_html": ".sweep_output",
    "sweep_text": ".sweep_output",
    "table_html": ".comparison_table",
    "table_text": ".comparison_table",
    "write_figures": ".figures",
    "write_page": ".page",
    "write_page_if_available": ".page",
    "write_sweep_report": ".sweep_output",
    **{
        name: f".{name}"
        for name in ("curves", "figures", "labels", "page", "styles", "time_to_target")
    },
}

__all__ = [
    "advice_html",
    "advice_text",
    "convergence",
    "draw_traces",
    "print_advice",
    "print_comparison",
    "print_sweep",
    "progress_callbacks",
    "summary_figure",
    "sweep_html",
    "sweep_text",
    "table_html",
    "table_text",
    "write_figures",
    "write_page",
    "write_page_if_available",
    "write_sweep_report",
]


__getattr__ = lazy_exports(__name__, _MODULES)
