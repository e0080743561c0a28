"""The faults that releases have corrected, and what to tell the user of a run that began before."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from asgrad._base.version import VERSION

FIRST_RELEASE = "first_release"
"""Key in a checkpoint's settings and in run.json: the release that began the run."""
TOLERANCE = {"float64": 1e-9, "float32": 1e-4}
"""Relative error allowed, by dtype, in verifying a run that an earlier release began."""
ROUNDING_NOTE = "began under an earlier release, whose arithmetic rounds differently"


class Correction(NamedTuple):
    """A fault of earlier releases."""

    release: tuple[int, int]
    """The first release without it."""
    feature: str
    """What a run must have to be affected: "served", or see `engine.replay.corrections`."""
    subject: str


CORRECTIONS = (
    Correction((0, 4), "estimator", "an estimator's state under outages and sample weights"),
    Correction((0, 5), "served", "long rounds, and the budget that trainers share"),
    Correction(
        (0, 8), "module", "weight decay, BatchNorm and the memory format of PyTorch modules"
    ),
    Correction((0, 10), "own class", "the assigned values and hooks of your own classes"),
    Correction((0, 17), "own value", "values in the bodies of your classes, and assigned ones"),
    Correction((0, 17), "local decay", "the local weight decay of unused parameters"),
    Correction((0, 17), "link size", "the times of compressed messages on links with a size"),
    Correction((0, 19), "padding", "the weights of accumulated minibatches with padding"),
    Correction((0, 20), "augmented labels", "the labels that a module receives after augment"),
    Correction((0, 20), "shifted labels", "the shift of labels for a fused loss or a test set"),
    Correction((0, 20), "early schedule", "the position of early steps in their schedule"),
    Correction((0, 20), "encoded fragments", "the encoding of fragments that hold zeros"),
    Correction((0, 20), "missed steps", "the time of a download that covers several steps"),
)


def predates(version: object, release: tuple[int, int]) -> bool:
    """Return True if a stored `version` is known, and older than `release`."""
    return () < tuple(map(int, re.findall(r"\d+", str(version))[:2])) < release


def had_other_torch_steps(version: object) -> bool:
    """Return True if `torch_steps` rounded differently in the release `version`."""
    return predates(version, (0, 18))


def estimate_first_release(version: str | None, settings: Mapping[str, Any]) -> str:
    """Return the release that began a run with `settings`, which `version` wrote last.

    Releases up to 0.16.0 continued a run by the rules with which it began, and marked them by keys.
    """
    problem = settings["problem"]
    has_state = settings.get("worker_state", "nothing") != "nothing"
    marks = {
        4: version is None or (has_state and "corrected_recipe" not in settings),
        8: problem.get("class") == "TorchProblem" and "corrected module" not in problem,
        10: "ignores_assigned" in settings or "ignores_helper_settings" in settings,
    }
    for minor, began_before in marks.items():
        if began_before and not predates(version, (0, minor)):
            return f"0.{minor - 1}.0 or earlier"
    return str(version)


def describe_corrections(version: object, features: Collection[str]) -> str:
    """Say what was corrected since `version` for a run with `features`; "" if nothing was."""
    found = [c for c in CORRECTIONS if c.feature in features and predates(version, c.release)]
    if not found:
        return ""
    subjects = "; ".join(correction.subject for correction in found)
    return f"it began with asgrad {version}, and later releases corrected {subjects}"


def describe_rounding(settings: Mapping[str, Any], arithmetic: int) -> str:
    """Say what it means that a checkpoint's `settings` lack today's `arithmetic`, or return ""."""
    if settings["arithmetic"] == arithmetic:
        return ""
    return (
        "was written by an earlier release, whose arithmetic rounds differently. Training "
        "continues from the stored model and step, but a replay may not match bit for bit; verify "
        f"allows a relative error of {TOLERANCE[settings['dtype']]:g}."
    )


def get_tolerance(first_release: str, dtype: str) -> float:
    """Return the relative error that `verify` allows if the bits of a model differ."""
    return 0.0 if first_release == VERSION else TOLERANCE[dtype]


def explain_mismatch(first_release: str, last_release: str, otherwise: str) -> str:
    """Return why a replay may differ from its run; `otherwise` applies to any release."""
    if first_release == VERSION:
        return otherwise
    cause = f"it began with asgrad {first_release}, whose rules may have been corrected since"
    if last_release == VERSION:
        return f"{cause}, so no single release may reproduce it. Otherwise, {otherwise}"
    return f"{cause}; verify it with asgrad {last_release}. If that fails too, {otherwise}"
