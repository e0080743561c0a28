"""Rendering Matplotlib figures, and placing their legends."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from io import BytesIO
from typing import TYPE_CHECKING, Any

from asgrad.errors import warn_on_error

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.figure import Figure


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


def add_legend(figure: Figure) -> None:
    """Add the legend to the right of the axes, or below them if the labels are long."""
    handles = legend_handles(figure)
    longest = max(map(len, handles), default=0)
    placement: dict[str, Any] = {"loc": "outside right upper"}
    if longest > 30:
        width, height = figure.get_size_inches()
        n_columns = max(1, int(14 * width / (longest + 6)))  # about 14 characters per inch
        figure.set_size_inches(width, height + 0.2 * math.ceil(len(handles) / n_columns))
        placement = {"loc": "outside lower left", "ncols": n_columns}
    if handles:
        figure.legend(handles.values(), handles.keys(), fontsize=9, **placement)
