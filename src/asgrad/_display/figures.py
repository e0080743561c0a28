"""Rendering Matplotlib figures, and laying out their legends."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from io import BytesIO
from typing import TYPE_CHECKING

from asgrad.errors import warn_on_error

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.figure import Figure

_CHARS_PER_INCH = 14  # in a legend
_LABEL_HEIGHT = 0.55  # inches below a subplot, for its tick labels and its axis label


def as_png(name: str, draw: Callable[[], Figure], dpi: int = 150) -> dict[str, bytes]:
    """Render the figure that `draw` returns at `dpi` dots per inch, and return {name: PNG data}.

    If drawing fails, for example because no font is installed, warn and return an empty dict, so
    that the run is still saved.
    """
    from matplotlib.backends.backend_agg import FigureCanvasAgg

    image = BytesIO()
    with warn_on_error(f"could not draw {name}.png"):
        figure = draw()
        with warnings.catch_warnings():  # missing glyphs are drawn as boxes
            warnings.filterwarnings("ignore", "Glyph .* missing from font")
            figure.set_dpi(dpi)
            # `savefig` would draw everything twice. The default compression level takes almost
            # twice as long for files that are a tenth smaller.
            FigureCanvasAgg(figure).print_png(image, pil_kwargs={"compress_level": 3})
        return {name: image.getvalue()}
    return {}


def legend_handles(figure: Figure) -> dict[str, Artist]:
    """Return the legend handles of all axes of a figure, by label."""
    return {
        label: handle
        for axes in figure.axes
        for handle, label in zip(*axes.get_legend_handles_labels(), strict=True)
    }


def lay_out_with_legend(figure: Figure, n_rows: int, title_height: float) -> None:
    """Set the margins of `n_rows` rows of subplots, and extend the figure by a legend below them.

    Each row has `title_height` inches above it. An automatic layout would draw the figure twice.
    """
    handles = legend_handles(figure)
    width, height = figure.get_size_inches()
    longest = max(map(len, handles), default=0)
    n_columns = max(1, int(_CHARS_PER_INCH * width / (longest + 8)))
    legend_height = 0.2 * math.ceil(len(handles) / n_columns) + 0.15 * bool(handles)
    row_height = height / n_rows - title_height - _LABEL_HEIGHT
    height += legend_height
    figure.set_size_inches(width, height)
    figure.subplots_adjust(
        left=0.9 / width,
        right=1 - 0.65 / width,
        bottom=(legend_height + _LABEL_HEIGHT) / height,
        top=1 - title_height / height,
        wspace=0.05,
        hspace=(title_height + _LABEL_HEIGHT) / row_height,
    )
    if handles:
        figure.legend(
            handles.values(), handles.keys(), fontsize=9, loc="lower center", ncols=n_columns
        )
