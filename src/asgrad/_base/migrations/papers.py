"""Migrations of paper experiments. Their settings.toml has no version key."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

RESTATED = "restated_links"
"""Key of a run.json that is true if its links were converted exactly, and need no correction."""
_NEIGHBORS = {" detag:weights=half": 2, "d-psgd:slack=0.0625 local-gossip:every=16 ": 15}
"""By a part of the methods of such an experiment, the most neighbors of any worker."""
_FORMER_VALUES: dict[str, dict[str, Any]] = {
    "koloskova-odd-data": {"start": "ones"},
    "elastic-cnn-delays": {"tuning_rule": "best"},
}
"""By experiment, the values with which it ran before it had these settings."""


def complete_settings(experiment: str, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `stored` settings of a run of `experiment` with those that it did not store."""
    return {"seed": 0, **_FORMER_VALUES.get(experiment, {}), **stored}


def restate_links(run: dict[str, Any]) -> dict[str, Any]:
    """Return the run.json of a DeTAG or MixML experiment with the links that it states today.

    Up to 0.16.0, a worker sent to all neighbors in the time of one message. On a ring, twice
    its bandwidth gives the same traces. Other comparisons are returned unchanged.
    """
    pattern = r"(fixed\+links:latency=0\.05,bandwidth=)([\d.]+)(,server_bandwidth=\2)"
    links = re.fullmatch(pattern, str(run["identity"]["times"]))
    methods = " ".join(run["asked"]["methods"])
    factor = next((n for text, n in _NEIGHBORS.items() if text in methods), 0)
    is_paper = factor and run["asked"].get("protocol", "grid") == "grid"
    if not (links and is_paper):
        return run
    times = f"{links[1]}{factor * float(links[2])}{links[3]}"
    return run | {"identity": run["identity"] | {"times": times}, RESTATED: factor == 2}
