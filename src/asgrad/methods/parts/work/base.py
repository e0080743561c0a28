# mypy: allow-untyped-defs
"""Base class and kernels for jobs that consist of several gradients."""

from __future__ import annotations

import math
from abc import abstractmethod
from typing import ClassVar

import numpy as np

from asgrad._base.component import Component
from asgrad.kernels import inlined, jitable, noinline
from asgrad.kernels.epochs import WEIGHS_MINIBATCHES
from asgrad.kernels.vectors import copy_columns, flattened, set_zero
from asgrad.methods.parts.work.inner_schedule import compute_factor, parse_schedule
from asgrad.methods.parts.work.local_options import (
    get_inner_options,
    get_local_options,
    has_local_options,
    keeps_moments,
)

# Indices into the result of `local_step_parameters`.
_SCALE, _PROXIMAL, _FIRST_DRAW, _STEPSIZE_DECAY, _MOMENTUM, _WEIGHT_DECAY, _ADAM = range(1, 8)
_EPSILON, _KEEPS_MOMENTS, _ACCUMULATE, _CLIP, _N_WORKERS, _SCHEDULE = _ADAM + 2, *range(11, 16)
CLIP_EPSILON = 1e-6
"""Added to the norm of a gradient that is clipped, as in `torch.nn.utils.clip_grad_norm_`."""
N_KEPT = 3
"""The blocks of a worker's kept AdamW state: both moments, and one that starts with its steps."""


class Work(Component):
    """Base class of recipe components that make a job compute several gradients.

    A job with w gradients delivers Σ_{q<w} g(y_q), where y_0 is the model that it read and
    y_{q+1} = y_q − η g(y_q). It uses w consecutive minibatches of its worker. With η = 0, all
    gradients are computed at y_0. An encoder receives the sum.

    Examples
    --------
    Worker i computes i + 1 gradients per job, at 1 s each, so a round of three workers takes 3 s.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> class Staggered(ag.work.Work):
    ...     local_stepsize = 0.1
    ...
    ...     def gradients(self, n_workers):
    ...         return np.arange(1, n_workers + 1, dtype=np.int16)
    >>> trace = ag.simulate(("sync", Staggered()), "fixed", n_workers=3, steps=2)
    >>> trace.step_times.tolist()
    [3.0, 6.0]
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    pseudo_gradient: bool = False
    """Whether the job delivers its model difference, which is η times the sum of its gradients."""
    proximal: float = 0.0
    """Coefficient μ of FedProx's term μ (local model − initial model), added to each gradient."""

    @abstractmethod
    def gradients(self, n_workers: int) -> np.ndarray:
        """Return each worker's gradients per job, which the method may override.

        The result is int16 of shape (`n_workers`,), with all values >= 1.
        """

    @property
    @abstractmethod
    def local_stepsize(self) -> float:
        """Stepsize η of the local steps."""

    @property
    def adam(self) -> tuple[float, ...]:
        """(β₁, β₂, ε, λ) if the local steps use AdamW; an empty tuple for SGD."""
        return ()

    @property
    def sums_gradients(self) -> bool:
        """Whether a job delivers the plain sum of its gradients, as the theorems assume."""
        is_scaled = self.pseudo_gradient or self._result_scale != 1
        return not (has_local_optimizer(self) or is_scaled or self.proximal)

    @property
    def _result_scale(self) -> float:
        """The factor by which a job multiplies the sum of its gradients."""
        return self.local_stepsize if self.pseudo_gradient else 1.0


def has_local_optimizer(work: Work | None) -> bool:
    """Return True if the local steps are more than plain SGD on independent minibatches."""
    return work is not None and (bool(work.adam) or has_local_options(work))


def local_step_parameters(work: Work | None, n_workers: int) -> np.ndarray:
    """Pack the settings of the local steps into the array that `add_up_gradients` takes as `rule`.

    It holds only the local stepsize η if a job delivers the plain sum of its gradients. Otherwise
    the result's scale, the proximal coefficient μ and any parameters of a local optimizer follow.
    """
    if work is None or work.sums_gradients:
        return np.array([work.local_stepsize if work else 0.0], np.float64)
    rule = [work.local_stepsize, work._result_scale, work.proximal]
    if has_local_optimizer(work):
        accumulate, clip, schedule = get_inner_options(work)
        rule += [*get_local_options(work), *(work.adam or (0.0,) * 4), keeps_moments(work)]
        rule += [accumulate, clip, n_workers]
        rule += parse_schedule(schedule).parameters().tolist() if schedule else []
    return np.array(rule, np.float64)


@jitable
def count_kept_blocks(rule):
    """Return the number of blocks that a worker keeps between jobs with the local steps `rule`."""
    return N_KEPT if rule.size > _KEEPS_MOMENTS and rule[_KEEPS_MOMENTS] != 0 else 0


@jitable
def get_step_factor(rule, n_used, index):
    """Return the schedule's factor in step `index` of a job whose model has `n_used` gradients."""
    if rule.size <= _SCHEDULE:
        return 1.0
    position = n_used / (rule[_ACCUMULATE] * rule[_N_WORKERS]) + index
    return compute_factor(rule[_SCHEDULE:], position, 0.0, 0)


def n_local_blocks(work: Work | None, several: bool) -> int:
    """Return the number of model-sized scratch vectors that a job needs for its local steps.

    `work` is the recipe's local-step or accumulation component, if any. `several` is True if a job
    may have several gradients.
    """
    if not has_local_optimizer(work):
        return 2 * several
    return (2 + N_KEPT if keeps_moments(work) else 4) + (get_inner_options(work).accumulate > 1)


@inlined
def _first_local_step(y, x, eta, g):
    """Take a job's first local step from the server's model `x`: y = x − η g."""
    flat_y, flat_x, flat_g = flattened(y), flattened(x), flattened(g)
    for i in range(flat_y.size):
        flat_y[i] = flat_x[i] - eta * flat_g[i]


@inlined
def _next_local_step(total, y, eta, g):
    """Take a local SGD step, y −= η g, and add `g` to the job's `total` in the same pass."""
    flat_total, flat_y, flat_g = flattened(total), flattened(y), flattened(g)
    for i in range(flat_y.size):
        flat_total[i] += flat_g[i]
        flat_y[i] -= eta * flat_g[i]


@noinline
def _add_proximal(g, total, rule, eta):
    """Add FedProx's term μ (y − y_0) to the gradient `g`, for local model y and initial model y_0.

    It is computed from y − y_0 = −η total, so y_0 is not needed and y may overwrite it.
    """
    flat_g, flat_total, factor = flattened(g), flattened(total), rule[_PROXIMAL] * eta
    if factor != 0:
        for i in range(flat_g.size):
            flat_g[i] -= factor * flat_total[i]


@noinline
def _scale_result(total, scale):
    """Multiply a job's gradient sum by `scale`, which is η for a pseudo-gradient."""
    flat = flattened(total)
    if scale != 1:
        for i in range(flat.size):
            flat[i] *= scale


@noinline
def _add_minibatch(g, other):
    """Add the gradient `other` to `g`."""
    flat_g, flat_other = flattened(g), flattened(other)
    for i in range(flat_g.size):
        flat_g[i] += flat_other[i]


@noinline
def _clip(g, limit):
    """Scale each column of `g` to a norm of at most `limit`."""
    for lane in range(g.shape[1]):
        squares = 0.0
        for i in range(g.shape[0]):
            squares += float(g[i, lane]) * float(g[i, lane])
        factor = limit / (math.sqrt(squares) + CLIP_EPSILON)
        if factor < 1:
            for i in range(g.shape[0]):
                g[i, lane] *= factor


@noinline
def _get_decay(rule, step):
    """Return the factor of the local stepsize in a job that read the model x_step."""
    return rule[_STEPSIZE_DECAY] ** float(max(step, 0))


@noinline
def _local_sgd_step(total, local, rule, eta, factor, span, decays):
    """Take a local step of `torch.optim.SGD`, and add its direction to the job's `total`.

    `local` holds the local model, its gradient and the momentum. The step covers the parameters
    from span[0] to span[1], and has weight decay only if `decays`. `factor` is the schedule's.
    """
    momentum = rule[_MOMENTUM]
    weight_decay = rule[_WEIGHT_DECAY] * decays
    begin, end = span
    flat_total, y = flattened(total[begin:end]), flattened(local[0][begin:end])
    g, velocity = flattened(local[1][begin:end]), flattened(local[2][begin:end])
    for i in range(y.size):
        velocity[i] = momentum * velocity[i] + (g[i] + weight_decay * y[i])
        flat_total[i] += factor * velocity[i]
        y[i] -= eta * factor * velocity[i]


@noinline
def _local_adam_step(total, local, rule, eta, factor, n_steps, span, decays):
    """Take a local AdamW step, and add its direction to the job's `total`.

    `local` holds the local model, its gradient and the two moments. See `_local_sgd_step`.
    """
    beta1 = rule[_ADAM]
    beta2 = rule[_ADAM + 1]
    epsilon, decay = rule[_ADAM + 2], rule[_ADAM + 3] * decays
    correction1, correction2 = 1.0 - beta1 ** float(n_steps), 1.0 - beta2 ** float(n_steps)
    begin, end = span
    flat_total, y = flattened(total[begin:end]), flattened(local[0][begin:end])
    g = flattened(local[1][begin:end])
    m, v = flattened(local[2][begin:end]), flattened(local[3][begin:end])
    for i in range(y.size):
        m[i] = beta1 * m[i] + (1.0 - beta1) * g[i]
        v[i] = beta2 * v[i] + (1.0 - beta2) * (g[i] * g[i])
        d = m[i] / correction1 / (math.sqrt(v[i] / correction2) + epsilon) + decay * y[i]
        flat_total[i] += factor * d
        y[i] -= eta * factor * d


@jitable
def _announce_minibatches(layout, picks, n_batches, first):
    """Tell the gradient kernel which draws belong to one step, if it weights them."""
    if layout.size > 0 and layout[0] == WEIGHS_MINIBATCHES:
        picks[0] = n_batches if n_batches > 1 else 0
        picks[1] = first


@jitable
def add_up_gradients(gradient, data, x, job, rule, key, out, buffers):
    """Compute a job's result: out = Σ_{q<work} g(y_q; draw + q), y_{q+1} = y_q − η g(y_q).

    Workers and replays both call this function, so their results are bitwise identical.

    Parameters
    ----------
    gradient, data
        The problem's gradient kernel and its data.
    x : ndarray of shape (dim, n_lanes)
        The model y_0 that the job read.
    job : tuple of int
        (step, n_used, worker, draw, work): the index of that model, the gradients in it, the
        worker, the job's first draw, and its number of gradients.
    rule : ndarray of float64
        Result of `local_step_parameters`.
    key : int
        Key of the random stream.
    out : ndarray of shape (dim, n_lanes)
        Receives the sum, times η for a pseudo-gradient.
    buffers : tuple
        (local, scratch, samples, tensors). `local` has `n_local_blocks` blocks of shape (dim,
        n_lanes) for y, its gradient and any moments. A worker that keeps its moments passes its
        state in local[2:5], where it is updated. A last block serves for accumulating. The next two
        are work arrays of `gradient`, and `tensors` is `KernelParameters.tensors`.
    """
    step, n_used, worker, draw, work = job
    local, scratch, samples, tensors = buffers
    if rule.size > _FIRST_DRAW:
        decay = _get_decay(rule, step)
        eta = rule[0] * decay
        first = draw + int(rule[_FIRST_DRAW])
        copy_columns(local[0], 0, x)
        n_before, accumulate = 0, int(rule[_ACCUMULATE])
        n_steps = -(-work // accumulate)
        if count_kept_blocks(rule) > 0:
            n_before = int(local[4, 0, 0])
            local[4, 0] = n_before + n_steps
        else:
            set_zero(local[2])
            set_zero(local[3])
        set_zero(out)
        is_plain = rule[_EPSILON] == 0 and rule[_MOMENTUM] == 0 and rule[_WEIGHT_DECAY] == 0
        for k in range(n_steps):
            n_batches = min(accumulate, work - k * accumulate)
            _announce_minibatches(data.layout, samples, n_batches, first + k * accumulate)
            for q in range(n_batches):
                g = local[len(local) - 1 if q else 1]
                gradient(
                    data.values, data.indices, data.layout, local[0], worker,
                    first + k * accumulate + q, key, g, scratch, samples,
                )  # fmt: skip
                if q:
                    _add_minibatch(local[1], g)
            if n_batches > 1:
                _announce_minibatches(data.layout, samples, 0, 0)
                _scale_result(local[1], 1 / n_batches)
            _add_proximal(local[1], out, rule, eta)
            if rule[_CLIP] > 0:
                _clip(local[1], rule[_CLIP])
            factor = get_step_factor(rule, n_used, k)
            if is_plain and factor == 1:
                _next_local_step(out, local[0], eta, local[1])
                continue
            for begin, end, optional in tensors:
                span, decays = (begin, end), not optional or bool(local[1][begin:end].any())
                if rule[_EPSILON] > 0:
                    _local_adam_step(out, local, rule, eta, factor, n_before + k + 1, span, decays)
                else:
                    _local_sgd_step(out, local, rule, eta, factor, span, decays)
        _scale_result(out, rule[_SCALE] * decay)
        return
    _announce_minibatches(data.layout, samples, work if rule[0] == 0 else 0, draw)
    gradient(
        data.values, data.indices, data.layout, x, worker, draw, key, out, scratch, samples
    )  # fmt: skip
    if work > 1:
        y, g, eta = local[0], local[1], rule[0]
        _first_local_step(y, x, eta, out)
        for q in range(1, work):
            gradient(
                data.values, data.indices, data.layout, y, worker, draw + q, key, g, scratch,
                samples,
            )  # fmt: skip
            if rule.size > 1:
                _add_proximal(g, out, rule, eta)
            _next_local_step(out, y, eta, g)
        _announce_minibatches(data.layout, samples, 0, 0)
    if rule.size > 1:
        _scale_result(out, rule[_SCALE])
