"""Colors and line styles of methods, shared by the figures and the HTML report."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Sequence
from typing import Any

# The first six colors are Okabe and Ito's, which most color-blind readers can distinguish. Methods
# that are usually compared with each other have different colors.
_METHODS_BY_COLOR = {
    "#000000": ("sync",),
    "#0072B2": ("pure", "d-psgd", "hogwild"),
    "#D55E00": ("pure+mishchenko", "ad-psgd", "leashed"),
    "#009E73": ("ringmaster", "dsgt", "locked", "fedasync"),
    "#E69F00": ("ringleader", "d2", "atomic", "fadas"),
    "#56B4E9": ("rennala", "choco", "dc-asgd"),
    "#AA3377": ("ace", "detag", "mindflayer"),
    "#7B61D9": ("shuffled", "defacto", "ata"),
    "#A3AD1F": ("random", "local-gossip", "local-sgd"),
    "#96603A": ("m-sync", "reshuffling"),
    "#F08CB4": ("malenia", "pure+koloskova"),
    "#5F7F8C": ("buffered", "fedbuff", "minibatch"),
}
_COLORS = {method: color for color, methods in _METHODS_BY_COLOR.items() for method in methods}
_PALETTE = tuple(_METHODS_BY_COLOR)[1:]  # black is reserved for the baseline


def method_color(method: str) -> str:
    """Return the color of a recipe label as "#RRGGBB". It depends on the label only."""
    # CRC-32, because hash() differs between processes.
    checksum = zlib.crc32(method.encode(errors="replace"))
    return _COLORS.get(method, _PALETTE[checksum % len(_PALETTE)])


def line_styles(methods: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the Matplotlib `color` and `linestyle` of each recipe label in `methods`.

    The color is that of `method_color`. Methods that share a color get different dash patterns.
    """
    styles: dict[str, dict[str, Any]] = {}
    n_uses: Counter[str] = Counter()
    for method in sorted(methods, key=lambda method: (method not in _COLORS, method)):
        color = method_color(method)
        n = n_uses[color]
        n_uses[color] += 1
        # Solid, dashed, dotted, then dashes separated by a growing number of dots.
        dash = ("-", "--", ":")[n] if n < 3 else (0, (5, 1.5) + (1, 1.5) * (n - 2))
        styles[method] = {"color": color, "linestyle": dash}
    return {method: styles[method] for method in methods}
