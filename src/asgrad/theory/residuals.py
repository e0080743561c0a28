"""What workers have computed and the model has not had: late messages, and what codes leave out."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from asgrad.encoders import Drops, Encoder
from asgrad.encoders.base import strays_of
from asgrad.encoders.chained import links_of
from asgrad.engine.replay.buffers import has_virtual_iterate
from asgrad.kernels.random import Purpose, stream_key
from asgrad.recipes import Parts
from asgrad.stepsizes import Constant
from asgrad.trace import JobStatus, Trace
from asgrad.trace.tables import NEVER


class KeptBack(NamedTuple):
    """What is between the model and x̃ at most, in a run whose views lag by τ_max."""

    weight: float
    """Its length is at most so many times γ M; infinity where nothing bounds it."""
    formula: str
    """Of the bound on B, or why there is none."""
    mixing_time: float
    """After how many steps at most a step stands in all views; infinity where that is not known."""
    in_mean: bool = False
    """Chance says what is left out: the bound is on the root mean square."""
    sent: float = 1.0
    """s: a message is at most so many times M long."""


def kept_back(trace: Trace, dim: int, parts: Parts, seed: int) -> KeptBack:
    """Return what a run's workers and server keep back at most; the encoder is fitted to the run.

    `seed` is that of its gradients, from which follows which messages fail.

    Late gradients are counted. A code with error feedback leaves at most √c/(1 − √c) M at every
    worker, c its contraction, and is (1 + √c)/(1 − √c) M long at most. Momentum β keeps back
    β/(1 − β) of the longest that it has seen. Nothing is bounded where something is lost for good,
    or where the server does not use all that it is sent alike.
    """
    rows, mixed = trace.contributions, trace.oldest + 1
    if not (parts.is_direct or has_virtual_iterate(parts)):
        return KeptBack(np.inf, "what a gradient brings depends on others", np.inf)
    later = parts.optimizer.reach - 1.0  # β/(1 − β), of the server's momentum
    if parts.encoder is None:
        formula = "(τ_max + β/(1 − β)) M" if later else "τ_max M"
        return KeptBack(later, formula, np.inf if later else mixed)
    worker = trace.jobs.worker[rows.job]
    links = links_of(parts.encoder)
    messages = [link for link in links if link.is_of_messages]
    code = next((link for link in links if not link.is_of_messages), None)
    if len(links) - len(messages) > 1:
        return KeptBack(np.inf, "none is derived where a gradient is changed twice", np.inf)
    left, sent, what = _of_code(code, dim)
    if parts.encoder.twice:
        why = "what is left out of a direction is never made up for"
        return KeptBack(np.inf, why, np.inf)
    if left == np.inf or any(isinstance(each, Drops) and not each.feedback for each in messages):
        why = "what is left out is never made up for"
        if code and code.feedback:
            why = "codes may leave out as much as they are given"
        return KeptBack(np.inf, why, np.inf)
    if _forgot(trace):
        why = "workers that came back had forgotten what they kept"
        return KeptBack(np.inf, why, np.inf)
    heaviest = np.zeros(trace.n_workers)
    np.maximum.at(heaviest, worker, rows.weight)
    alike = rows.enter_once and isinstance(parts.stepsize, Constant)
    if _drops(trace) or not (alike and (rows.weight == heaviest[worker]).all()):
        why = "gradients are dropped, or weigh differently"
        return KeptBack(np.inf, why, np.inf)
    terms, weight, longest = ["τ_max", *([f"W {what}"] if code else [])], heaviest.sum() * left, 0
    if messages:
        late, longest, most = _late(trace, messages, seed)
        weight += sent * (late + most * strays_of(parts.encoder))
        sent *= 1 + most  # of a message, which brings what was late
        terms.append("ℓ (1 + √c)/(1 − √c)" if code and code.reach == 1 else "ℓ")
    if later:
        weight += later * sent
        terms.append("s β/(1 − β)")
    spreads = code is None and not later
    in_mean = code is not None and code.reach == 1 and not code.is_deterministic
    formula = f"({' + '.join(terms)}) M"
    mixing_time = mixed + longest if spreads else np.inf
    return KeptBack(float(weight), formula, mixing_time, in_mean, float(sent))


def _drops(trace: Trace) -> bool:
    """Say whether the run lacks something that a worker had sent before its last gradient was used.

    What a thread has tried in vain to write, it has taken back.
    """
    jobs, last = trace.jobs, np.full(trace.n_workers, -1)
    used = trace.contributions.job
    np.maximum.at(last, jobs.worker[used], jobs.draw[used])
    dropped = (jobs.fate == JobStatus.DROPPED) & (jobs.retries == 0)
    return bool((dropped & (jobs.draw < last[jobs.worker])).any())


def _forgot(trace: Trace) -> bool:
    """Say whether a worker began anew between two gradients that were used."""
    jobs, used = trace.jobs, trace.contributions.job
    first, last = np.full(trace.n_workers, NEVER), np.full(trace.n_workers, -1)
    np.minimum.at(first, jobs.worker[used], jobs.draw[used])
    np.maximum.at(last, jobs.worker[used], jobs.draw[used])
    between = (first[jobs.worker] < jobs.draw) & (jobs.draw <= last[jobs.worker])
    return bool((between & (jobs.fresh != 0)).any())


def _of_code(code: Encoder | None, dim: int) -> tuple[float, float, str]:
    """Return how much of M a worker keeps back at most, how long what it sends is, and the first as
    a formula; infinity where nothing bounds it. Lengths are of what gradients bring in the end."""
    if code is None:
        return 0.0, 1.0, ""
    if code.reach != 1:
        return code.reach - 1.0, 1.0, "β/(1 − β)"
    root = np.sqrt(code.contraction(dim))
    if not (code.feedback and root < 1):
        return np.inf, np.inf, ""
    return root / (1.0 - root), (1.0 + root) / (1.0 - root), "√c/(1 − √c)"


def n_missed(trace: Trace, parts: Parts, seed: int | None = None) -> int:
    """Return how many messages were lost, or late, by the faults of the recipe; by default with the
    trace's seed. Each counts once, whether steps used it often or never."""
    if parts.encoder is None:
        return 0
    settled = np.flatnonzero(np.isin(trace.jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED)))
    seed = trace.header.seed if seed is None else seed
    return int(_missed(trace, parts.encoder, settled, seed).sum())


def _missed(trace: Trace, encoder: Encoder, which: np.ndarray, seed: int) -> np.ndarray:
    """Return the messages of which jobs were lost, or late."""
    jobs, key = trace.jobs, stream_key(seed, Purpose.GRADIENT)
    return encoder.among(trace.n_workers).missed(jobs.worker[which], jobs.draw[which], key)


def _late(trace: Trace, messages: list[Encoder], seed: int) -> tuple[float, int, int]:
    """Return the largest weight of gradients that were late at once, how many steps the last of
    them took, and how many of a worker were sent together at most.

    A late gradient enters with its worker's next; if that may be dropped, too, with the first that
    is not.
    """
    rows, n_steps = trace.contributions, trace.n_steps
    order = np.argsort(trace.jobs.worker[rows.job], kind="stable")  # rows stand by step
    worker, step = trace.jobs.worker[rows.job][order], rows.first_step[order]
    place = enters = np.arange(order.size + 1)  # the last stands for the end
    most = 1
    for message in messages:
        failed = np.append(_missed(trace, message, rows.job[order], seed), False)
        comes = place + failed
        if isinstance(message, Drops):
            comes = np.minimum.accumulate(np.where(failed, order.size, place)[::-1])[::-1]
            most = int(np.bincount(comes[:-1]).max(initial=1))
        enters = comes[enters]
    enters = enters[:-1]
    there = enters < order.size
    there[there] = worker[enters[there]] == worker[there]
    comes = np.full(order.size, n_steps)  # not before the end
    comes[there] = step[enters[there]]
    weight = rows.weight[order]
    changes = np.bincount(step, weight, n_steps + 1) - np.bincount(comes, weight, n_steps + 1)
    longest = int((comes - step).max(initial=0))
    return float(np.cumsum(changes).max(initial=0.0)), longest, most
