"""Tables, figures, HTML reports and progress output for finished and running experiments."""

from asgrad._compat.names import deprecated_names
from asgrad.report.advice_table import advice_html, advice_text, print_advice
from asgrad.report.comparison_table import print_comparison, table_html, table_text
from asgrad.report.figures import convergence, draw_traces, write_figures
from asgrad.report.page import write_page, write_page_if_available
from asgrad.report.progress_line import progress_callbacks
from asgrad.report.sweep_output import print_sweep, sweep_html, sweep_text, write_sweep_report
from asgrad.report.time_to_target import summary_figure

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


__getattr__ = deprecated_names(__name__)
