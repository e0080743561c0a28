"""The mark of a trace of simulated shared-memory threads, and the caveat that its results carry."""

from __future__ import annotations

from asgrad.trace.header import Header

SIMULATED_THREADS = "simulated_threads"
"""A key of `Header.constants`. The method's name does not tell, as a user's class may have it."""
OMISSIONS = (
    "Simulated threads have no torn reads, lost writes or cache contention, which favors Hogwild!; "
    "the model has not been validated on more than two real cores."
)


def describe_omissions(header: Header) -> str:
    """Return what a simulation of threads omits; empty for any other run."""
    return OMISSIONS if SIMULATED_THREADS in header.constants else ""
