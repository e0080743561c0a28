"""Which recipes are worth a try on some workers, and how fast these are."""

from __future__ import annotations

import math
from typing import Any

from asgrad._runs.keys import BASELINE
from asgrad.gossip import ADPSGD, D2, DPSGD, DSGT, DeFacto, DeTAG
from asgrad.graphs import Network

_WITHOUT_PARAMETERS = ("pure", "shuffled", "ringleader", "ace", "malenia")
_SHARES = {
    "m-sync:m": (0.1, 0.25, 0.5, 0.75, 0.9),
    "ringmaster:max_delay": (0.1, 0.25, 0.5, 1.0, 2.0),
    "rennala:batch": (0.1, 0.25, 0.5, 1.0, 2.0),
    "pure:wait": (0.1, 0.25, 0.5),
    "shuffled:wait": (0.25, 0.5),
}
"""Parameters that are tried, in shares of the number of workers."""
_IDENTICAL = {"m-sync:m": lambda value, n: value == n, "pure:wait": lambda value, n: value == 1,
              "shuffled:wait": lambda value, n: value == 1}  # fmt: skip
"""When a method with a parameter is another that is there already."""


def candidates(n_workers: int) -> list[str]:
    """Return the recipes that advice chooses among, the synchronous baseline first."""
    if n_workers == 1:  # there every method is plain SGD
        return [BASELINE]
    found = [BASELINE, *_WITHOUT_PARAMETERS]
    for text, shares in _SHARES.items():
        values = dict.fromkeys(math.ceil(share * n_workers) for share in shares)
        same = _IDENTICAL.get(text, lambda value, n: False)
        found += [f"{text}={value}" for value in values if not same(value, n_workers)]
    return found


def decentralized_candidates(graph: Any, n_workers: int) -> list[str]:
    """Return the recipes without a server that advice chooses among, on a graph.

    DeTAG has the R of its paper, half and twice as many rounds, and a single one. All weigh their
    neighbours so that no eigenvalue of W is negative: few rounds would drive models apart else.
    """
    network = Network.of(graph, n_workers, weights="half")
    if n_workers == 1:  # as above
        return [DPSGD(graph).label]
    rounds = dict.fromkeys((1, math.ceil(network.rounds / 2), network.rounds, 2 * network.rounds))
    found = [
        *(kind(graph, weights="half") for kind in (DPSGD, DSGT, D2)),
        *(DeTAG(graph, weights="half", rounds=each) for each in rounds),
        DeFacto(graph),
        ADPSGD(graph),
    ]
    return [method.label for method in found]
