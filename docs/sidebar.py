"""Nest each detail page under its guide in the sidebar. `index.md` lists the top level.

A table of contents in the guide itself would appear as a code block on GitHub.
"""

from __future__ import annotations

from typing import Any

DETAILS = {
    "guide/extending": ["reference/estimators", "reference/extensions"],
    "guide/comparing": ["reference/tuning", "reference/results", "reference/protocols"],
    "guide/data": ["reference/tables", "reference/custom-problems"],
    "guide/sweeps": ["reference/long-runs"],
    "guide/federated": ["reference/clients"],
    "guide/choosing": ["reference/advise"],
    "guide/own-loop": ["reference/join"],
    "guide/ray": ["reference/ray"],
    "guide/training": ["reference/training", "reference/memory"],
    "guide/pytorch": ["reference/pytorch-modules"],
    "guide/flower": ["reference/flower"],
    "methods/index": [
        "methods/catalog",
        "methods/recipes",
        "methods/shared-memory",
        "methods/decentralized",
        "methods/elastic-scheduling",
    ],
    "theory/index": [
        "theory/guarantees",
        "theory/exact-error",
        "theory/lower-bounds",
        "theory/elastic-consistency",
    ],
    "limits": ["reference/limits"],
}


def append_details(app: Any, page: str, source: list[str]) -> None:
    """Append a hidden table of contents to a guide's text, `source[0]`."""
    if page in DETAILS:
        entries = "".join(f"/{name}\n" for name in DETAILS[page])
        source[0] += f"\n```{{toctree}}\n:hidden:\n\n{entries}```\n"
