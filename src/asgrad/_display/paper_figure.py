"""The class of every figure that asgrad creates. Importing this loads Matplotlib."""

from __future__ import annotations

from contextlib import AbstractContextManager
from io import BytesIO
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
    """A figure that notebooks show, and whose PDF and PostScript files embed TrueType fonts."""

    def savefig(self, *arguments: Any, **options: Any) -> None:
        """Save the figure; see `matplotlib.figure.Figure.savefig`."""
        with paper_style():
            super().savefig(*arguments, **options)

    def _repr_png_(self) -> tuple[bytes, dict[str, int]]:
        """Return the figure as a PNG image, with its width on the screen in pixels.

        IPython knows how to show a plain `Figure` only after pyplot has loaded its backend.
        """
        image = BytesIO()
        self.savefig(image, format="png", dpi=200)
        return image.getvalue(), {"width": round(120 * self.get_figwidth())}
