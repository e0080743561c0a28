"""A Matplotlib figure that saves itself as publishers require. Importing this loads Matplotlib."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from matplotlib import rc_context
from matplotlib.figure import Figure

_REQUIRED: Any = {
    "pdf.fonttype": 42,  # TrueType; many publishers reject the default, Type 3
    "ps.fonttype": 42,
    "svg.hashsalt": "asgrad",  # the same figure gives the same file
    "text.usetex": False,  # labels are escaped for Matplotlib, not for LaTeX
    "text.parse_math": True,  # otherwise the escapes would be drawn
}


def paper_style() -> AbstractContextManager[None]:
    """Return a context in which to draw or save a figure; it restores the user's rcParams."""
    return rc_context(_REQUIRED)


class PaperFigure(Figure):
    """A figure whose PDF and PostScript files embed TrueType fonts, whatever rcParams say."""

    def savefig(self, *arguments: Any, **options: Any) -> None:
        """Save the figure; see `matplotlib.figure.Figure.savefig`."""
        with paper_style():
            super().savefig(*arguments, **options)
