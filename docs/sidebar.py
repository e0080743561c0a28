"""Nest each detail page under its guide in the sidebar. `index.md` lists the top level.

A table of contents in the guide itself would appear as a code block on GitHub.
"""

from __future__ import annotations

from typing import Any

DETAILS = {
    "guide/extending": ["reference/estimators", "reference/extensions"],
    "guide/comparing": ["reference/tuning"],
    "guide/data": ["reference/custom-problems"],
    "guide/sweeps": ["reference/long-runs"],
    "guide/federated": ["reference/clients"],
    "theory/guarantees": ["theory/exact-error", "theory/elastic-consistency"],
    "guide/training": ["guide/checkpointing", "reference/training"],
    "guide/pytorch": ["reference/pytorch-modules"],
    "guide/ray": ["reference/ray"],
    "guide/own-loop": ["guide/trainers", "guide/clusters", "reference/join"],
    "guide/flower": ["reference/flower"],
}


def append_details(app: Any, page: str, source: list[str]) -> None:
    """Append a hidden table of contents to a guide's text, `source[0]`."""
    if page in DETAILS:
        entries = "".join(f"/{name}\n" for name in DETAILS[page])
        source[0] += f"\n```{{toctree}}\n:hidden:\n\n{entries}```\n"
