"""The class of every figure that asgrad creates. Importing this loads Matplotlib."""

from __future__ import annotations

from contextlib import AbstractContextManager
from io import BytesIO
from typing import Any

from matplotlib import rc_context
from matplotlib.figure import Figure

from asgrad.errors import AsgradError, check_positive

_MIN_WIDTH, _MAX_WIDTH = 2, 20  # inches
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


def check_width(caller: str, width: float | None, ax: object) -> float | None:
    """Return the validated `width` of a new figure in inches. It excludes a given `ax`."""
    if width is not None:
        width = check_positive(caller, "width", width)
        if not _MIN_WIDTH <= width <= _MAX_WIDTH:
            raise AsgradError(
                f"{caller}: width must be from {_MIN_WIDTH} to {_MAX_WIDTH} inches, got {width:g}; "
                "an inch is 72.27 pt or 2.54 cm."
            )
        if ax is not None:
            raise AsgradError(f"{caller}: width applies only to a new figure; omit width or ax.")
    return width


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
