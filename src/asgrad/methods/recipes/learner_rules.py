"""The methods and parts with which a `Learner` can run."""

from __future__ import annotations

from typing import Any

from asgrad._base.specs import label, label_name
from asgrad.errors import AsgradError
from asgrad.methods import Buffered, LocalSGD, Pure, Sync, TimedRounds
from asgrad.methods.parts.encoders.chained import chain_stages
from asgrad.methods.parts.encoders.sparse import Sparse
from asgrad.methods.parts.optimizers import SGD
from asgrad.methods.parts.work import Learner, Streaming


def check_learner(parts: Any, method: object = None) -> None:
    """Raise if `parts` has a learner that cannot run with `method`, or else with the others."""
    if not isinstance(work := parts.work, Learner):
        return
    if text := _describe_method(work, method) if method else _describe_parts(parts):
        raise AsgradError(f"{label_name(work)}: {text}.")


def _describe_parts(parts: Any) -> str:
    work = parts.work
    if parts.optimizer != SGD() and isinstance(work, Streaming):
        return (
            f"+{label(parts.optimizer)} would move all fragments in every round; remove it, and "
            "set outer_momentum"
        )
    if parts.optimizer != SGD() and work.download_share < 1:
        return (
            f"+{label(parts.optimizer)} would move more of the model than an answer holds; remove "
            "it, and apply its rule in direction, to the part that travels"
        )
    if parts.download and work.download_share < 1:  # noqa: SIM102
        if parts.download.format == "int2" or parts.aggregator:
            return (
                f"+{label(parts.download)} must leave the rest of the model unchanged; use a "
                "format other than int2, and no aggregator"
            )
    is_sparse = work.upload_share < 1 and work.fragments == 1
    for stage in chain_stages(parts.encoder) if is_sparse else ():
        has_share = isinstance(stage, Sparse) and not (stage.k or getattr(stage, "per_tensor", 0))
        if not (has_share or hasattr(stage, "wire_format")):
            return (
                f"+{label(stage)} needs the whole model in every message; use a format such as "
                "int8, top-k with a share, or fragments"
            )
    return ""


def _describe_method(work: Learner, method: object) -> str:
    if (isinstance(work, Streaming) or work.fragments > 1) and not isinstance(method, Sync):
        return f"all workers send one fragment, so the method must be sync, got {label(method)}"
    if isinstance(method, TimedRounds) and work.overlap != (None if method.overlap else 0):
        return (
            f"use overlap=None with rounds:overlap=true, or overlap=0 with rounds; got overlap="
            f"{work.overlap} with {label(method)}"
        )
    has_one_job = isinstance(method, Buffered | LocalSGD | Pure | Sync | TimedRounds)
    if work.overlap is None and (work.epochs or not has_one_job):
        return (
            "a worker that never waits has no epochs, and needs rounds, local-sgd, buffered, pure "
            f"or sync, got {label(method)}; give an overlap in steps"
        )
    return ""


def never_waits(recipe: Any) -> bool:
    """Return True if the workers of `recipe` train until their answer arrives."""
    return isinstance(recipe.work, Learner) and recipe.work.overlap is None


def scores_workers(parts: Any) -> bool:
    """Return True if a replay evaluates the mean of the workers' models; see `scored_model`."""
    if not isinstance(work := parts.work, Learner):
        return False
    if work.scored_model:
        return work.scored_model == "workers"
    selects = work.upload_share < 1 or parts.encoder is None
    return bool(work.fragments == 1 and work.download_share < 1 and selects)


def describe_idle_overlap(recipe: Any) -> str:
    """Say that the rounds of `recipe` expect workers that never wait, but lack them; or ""."""
    is_overlapped = isinstance(recipe.method, TimedRounds) and recipe.method.overlap
    if not is_overlapped or isinstance(recipe.work, Learner):
        return ""
    return (
        "overlap=true needs workers that train during the exchange; use the recipe decoupled, add "
        "+never-waiting, or remove overlap."
    )
