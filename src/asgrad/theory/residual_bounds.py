"""Bounds on the residual: late messages and compression error not yet applied to the model.

x is the model, x̃ the auxiliary sequence, and M the largest norm of a gradient or step direction.

Late messages. x̃ contains a late gradient and the model does not, so x_t − x̃_t = γ Σ w_j g_j over
the gradients that are currently late. ℓ is the maximum of their total weight. In synchronous rounds
of p workers with f late messages, ℓ = f/p and no view is stale.

Substituted gradients. The view is v = x_t − γ (f/p) g_i, so v − x̃_t = (γ/p) Σ_j (g_j − g_i) over
the f late gradients. Let σ be the largest ‖g_j − ḡ‖, where ḡ is the round's mean gradient. Each
term is at most 2σ, so B ≤ 2σf/p. For methods without rounds, add M f/p to the bound for late
messages.

Error feedback. A worker keeps the residual e ← a − C(a), where a = g + e. Then ‖e⁺‖ ≤ √c (M + ‖e‖),
so ‖e‖ ≤ M √c/(1 − √c). If every message of worker i is applied with the same weight w_i, then
x_t − x̃_t = γ Σ_i w_i e_i. With W = Σ_i w_i, this distance is at most γWM √c/(1 − √c), in addition
to the staleness term. For top-k, c = 1 − K/d. For random compressors the argument holds in mean
square, and the reported ratio uses the typical distance. A late message has norm
‖C(a)‖ ≤ (1 + √c)‖a‖ ≤ M (1 + √c)/(1 − √c).

Momentum. For a gradient g that arrived k steps ago, the model still lacks γ β^k g/(1 − β), or β
times that with `nesterov`. Thus x_t − x̃_t = γβ m_t/(1 − β), where m_t = Σ_k β^k g_{t−1−k} has norm
at most M/(1 − β). Worker momentum is the same with weights w_i. If compressed or late messages have
norm up to sM, server momentum contributes sMβ/(1 − β).

No error feedback. x_t − x̃_t is the sum of everything ever discarded, which is unbounded. The same
applies to a compressed step direction and to residuals that a worker loses when it goes offline.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from asgrad.engine.replay.buffers import has_virtual_iterate
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.parts.encoders import Drops, Encoder
from asgrad.methods.parts.encoders.base import get_local_drift
from asgrad.methods.parts.encoders.chained import chain_stages
from asgrad.methods.recipes import Parts
from asgrad.theory.consistency_theorems import has_own_update, inherits_constant
from asgrad.theory.weights import is_constant
from asgrad.trace import JobStatus, Trace
from asgrad.trace.tables import NEVER


class ResidualBound(NamedTuple):
    """A bound on the distance between the model and the virtual iterate x̃.

    x̃ applies each uncompressed gradient at once. M denotes the largest gradient norm, and B the
    elastic consistency constant.
    """

    weight: float
    """The distance is at most this multiple of γ M; infinity if there is no bound."""
    formula: str
    """The formula of the bound on B, or the reason why there is none."""
    mixing_time: float
    """Maximum number of steps until an update is part of every view; infinity if unknown."""
    in_mean: bool = False
    """True for randomized compression, where the bound is on the root mean square."""
    sent: float = 1.0
    """s: the norm of a message is at most s M."""

    @classmethod
    def unbounded(cls, reason: str) -> ResidualBound:
        """Return the result for a run whose residual has no bound, with the `reason`."""
        return cls(np.inf, reason, np.inf)


def residual_bound(trace: Trace, dim: int, parts: Parts, seed: int) -> ResidualBound:
    """Return a bound on the updates that compression, momentum or late messages hold back.

    The encoder in `parts` must be fitted to the run. `seed` is the gradient seed, which determines
    the messages that fail.

    Late gradients are counted directly. Error feedback with contraction c leaves a residual of at
    most √c/(1 − √c) M per worker and sends messages of norm at most (1 + √c)/(1 − √c) M. Momentum β
    withholds β/(1 − β) of the largest message. There is no bound if an update is lost permanently
    or the server weights messages unequally.
    """
    rows, mixed = trace.contributions, trace.oldest + 1
    if parts.download is not None:
        return ResidualBound.unbounded("none is derived for a compressed download")
    if not (parts.is_direct or has_virtual_iterate(parts)):
        return ResidualBound.unbounded("the effect of a gradient depends on other gradients")
    if _has_unproved_part(parts):
        return ResidualBound.unbounded("none is derived for a user-defined kernel")
    momentum = parts.optimizer.total_gain - 1.0  # β/(1 − β), of the server's momentum
    if parts.encoder is None:
        formula = "(τ_max + β/(1 − β)) M" if momentum else "τ_max M"
        return ResidualBound(momentum, formula, np.inf if momentum else mixed)
    worker = trace.jobs.worker[rows.job]
    stages = chain_stages(parts.encoder)
    messages = [stage for stage in stages if stage.is_of_messages]
    compressor = next((stage for stage in stages if not stage.is_of_messages), None)
    if len(stages) - len(messages) > 1:
        return ResidualBound.unbounded("none is derived for two encoders in sequence")
    residual, sent, residual_formula = _compression_bounds(compressor, dim)
    if parts.encoder.twice:
        reason = "the compression error of the server's direction is never compensated"
        return ResidualBound.unbounded(reason)
    loses_updates = any(isinstance(stage, Drops) and not stage.feedback for stage in messages)
    if residual == np.inf or loses_updates:
        if compressor and compressor.feedback:
            return ResidualBound.unbounded("the compression is not contractive")
        return ResidualBound.unbounded("lost or truncated updates are never compensated")
    if _has_encoder_reset(trace):
        return ResidualBound.unbounded("restarted workers lost their residuals")
    max_weights = np.zeros(trace.n_workers)
    np.maximum.at(max_weights, worker, rows.weight)
    is_uniform = rows.enter_once and is_constant(parts.stepsize)
    is_uniform = is_uniform and (rows.weight == max_weights[worker]).all()
    if _has_dropped_gradients(trace) or not is_uniform:
        return ResidualBound.unbounded("gradients are dropped or weighted unequally")
    terms = ["τ_max", *([f"W {residual_formula}"] if compressor else [])]
    weight, max_wait = max_weights.sum() * residual, 0
    if messages:
        late, max_wait, max_batched = _late_message_bounds(trace, messages, seed)
        weight += sent * (late + max_batched * get_local_drift(parts.encoder))
        sent *= 1 + max_batched  # a message also carries the late gradients
        terms.append("ℓ (1 + √c)/(1 − √c)" if compressor and compressor.total_gain == 1 else "ℓ")
    if momentum:
        weight += momentum * sent
        terms.append("s β/(1 − β)")
    mixes = compressor is None and not momentum
    in_mean = (
        compressor is not None and compressor.total_gain == 1 and not compressor.is_deterministic
    )
    formula = f"({' + '.join(terms)}) M"
    mixing_time = mixed + max_wait if mixes else np.inf
    return ResidualBound(float(weight), formula, mixing_time, in_mean, float(sent))


def _has_unproved_part(parts: Parts) -> bool:
    """Return True if the gain or the contraction of a part does not describe its kernel."""
    return has_own_update(parts.optimizer) or any(
        inherits_constant(stage, "contraction" if stage.total_gain == 1 else "total_gain")
        for stage in chain_stages(parts.encoder)
    )


def _has_dropped_gradients(trace: Trace) -> bool:
    """Return True if a gradient was dropped before its worker's last applied one.

    Failed shared-memory writes do not count, because the thread rolls them back.
    """
    jobs, last = trace.jobs, np.full(trace.n_workers, -1)
    used = trace.contributions.job
    np.maximum.at(last, jobs.worker[used], jobs.draw[used])
    dropped = (jobs.fate == JobStatus.DROPPED) & (jobs.retries == 0)
    return bool((dropped & (jobs.draw < last[jobs.worker])).any())


def _has_encoder_reset(trace: Trace) -> bool:
    """Return True if a worker's encoder state was reset between two of its applied gradients."""
    jobs, used = trace.jobs, trace.contributions.job
    first, last = np.full(trace.n_workers, NEVER), np.full(trace.n_workers, -1)
    np.minimum.at(first, jobs.worker[used], jobs.draw[used])
    np.maximum.at(last, jobs.worker[used], jobs.draw[used])
    between = (first[jobs.worker] < jobs.draw) & (jobs.draw <= last[jobs.worker])
    return bool((between & (jobs.fresh != 0)).any())


def _compression_bounds(compressor: Encoder | None, dim: int) -> tuple[float, float, str]:
    """Return bounds on the norms of a compressor's residual and messages, and the first's formula.

    The bounds are multiples of the largest gradient norm, or infinity if there is none. With
    momentum, norms refer to a gradient's total effect.
    """
    if compressor is None:
        return 0.0, 1.0, ""
    if compressor.total_gain != 1:
        return compressor.total_gain - 1.0, 1.0, "β/(1 − β)"
    root = np.sqrt(compressor.contraction(dim))
    if not (compressor.feedback and root < 1):
        return np.inf, np.inf, ""
    return root / (1.0 - root), (1.0 + root) / (1.0 - root), "√c/(1 − √c)"


def n_missed(trace: Trace, parts: Parts, seed: int | None = None) -> int:
    """Return the number of messages that the recipe's injected faults dropped or delayed.

    Each message counts once, however many steps used it. `seed` defaults to the trace's.
    """
    if parts.encoder is None:
        return 0
    settled = np.flatnonzero(np.isin(trace.jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED)))
    seed = trace.header.seed if seed is None else seed
    return int(_missed_mask(trace, parts.encoder, settled, seed).sum())


def _missed_mask(trace: Trace, encoder: Encoder, which: np.ndarray, seed: int) -> np.ndarray:
    """Return a mask of the jobs in `which` whose messages were lost or late."""
    jobs, key = trace.jobs, stream_key(seed, Purpose.GRADIENT)
    return encoder.for_workers(trace.n_workers).missed(jobs.worker[which], jobs.draw[which], key)


def _late_message_bounds(
    trace: Trace, messages: list[Encoder], seed: int
) -> tuple[float, int, int]:
    """Return the peak weight of late gradients, their longest wait in steps, and the largest batch.

    A late gradient is delivered with its worker's next message that is not dropped. The batch is
    the number of gradients that one such message carries.
    """
    rows, n_steps = trace.contributions, trace.n_steps
    order = np.argsort(trace.jobs.worker[rows.job], kind="stable")  # rows are sorted by step
    worker, step = trace.jobs.worker[rows.job][order], rows.first_step[order]
    index = carrier = np.arange(order.size + 1)  # the last index represents the end of the run
    max_batched = 1
    for message in messages:
        failed = np.append(_missed_mask(trace, message, rows.job[order], seed), False)
        delivery = index + failed
        if isinstance(message, Drops):
            delivery = np.minimum.accumulate(np.where(failed, order.size, index)[::-1])[::-1]
            max_batched = int(np.bincount(delivery[:-1]).max(initial=1))
        carrier = delivery[carrier]
    carrier = carrier[:-1]
    delivered = carrier < order.size
    delivered[delivered] = worker[carrier[delivered]] == worker[delivered]
    delivery = np.full(order.size, n_steps)  # default: not delivered before the end
    delivery[delivered] = step[carrier[delivered]]
    weight = rows.weight[order]
    changes = np.bincount(step, weight, n_steps + 1) - np.bincount(delivery, weight, n_steps + 1)
    longest = int((delivery - step).max(initial=0))
    return float(np.cumsum(changes).max(initial=0.0)), longest, max_batched
