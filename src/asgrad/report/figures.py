"""The Matplotlib figures of comparisons and traces."""

from asgrad._display.figures import as_png
from asgrad._display.trace_figures import STATUS_STYLES, gantt
from asgrad.experiments.comparison.views.figures import convergence, draw_traces, write_figures

__all__ = ["STATUS_STYLES", "as_png", "convergence", "draw_traces", "gantt", "write_figures"]
