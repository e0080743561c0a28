"""Describing goodput: the fraction of the workers' time that went into updates the server used."""

from __future__ import annotations

from collections.abc import Mapping

ACTIVITIES = {
    "training": "training that was used",
    "waiting": "waiting for other workers or the server",
    "upload": "uploading",
    "download": "downloading",
    "discarded": "lost or discarded jobs",
    "unfinished": "jobs cut off by the end",
}
"""The display text of each activity whose duration a served run records."""


def describe_goodput(seconds: Mapping[str, float]) -> str:
    """Return a sentence on how the workers spent their time, given `seconds` by activity."""
    total = sum(seconds.values())
    if not total:
        return "Goodput: no worker took part."
    others = sorted(ACTIVITIES.keys() - {"training"}, key=lambda name: (-seconds[name], name))
    shares = [(ACTIVITIES[name], seconds[name] / total) for name in others]
    rest = ", ".join(f"{text} {share:.0%}" for text, share in shares if share >= 0.005)
    goodput = f"Goodput: {seconds['training'] / total:.0%} of the workers' time was used training."
    return f"{goodput} The rest: {rest}." if rest else goodput
