"""The Rich console of the command line."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from asgrad._base.control_characters import mask_controls
from asgrad._base.encoding import fit_encoding

if TYPE_CHECKING:
    from rich.console import Console
    from rich.segment import Segment


def make_console(wide: int = 160) -> Console:
    """Return a console that masks control characters, `wide` columns wide without a terminal."""
    from rich.console import Console

    class MaskedConsole(Console):
        def render(self, *arguments: Any, **options: Any) -> Iterator[Segment]:
            for part in super().render(*arguments, **options):
                text = fit_encoding(mask_controls(part.text), self.file)
                yield part if part.control else part._replace(text=text)

    return MaskedConsole(width=None if sys.stdout.isatty() else wide)
