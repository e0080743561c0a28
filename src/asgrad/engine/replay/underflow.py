# mypy: allow-untyped-defs
"""Flushing momentum to zero before it becomes subnormal, which slows many processors severely.

Without gradients, m ← β m never reaches 0 for β > 1/2: it rounds to a subnormal fixed point. An
element below 2⁻⁹⁰⁰ is therefore set to zero if its weight exceeds 2⁻³⁰⁰ (in float32, 2⁻¹¹⁰ and
2⁻³⁰). Its steps would be lost in the rounding of that weight, so models keep their bits.

This argument fails if another part of the recipe can amplify the momentum, or shrink the weight
without a gradient. The engine therefore flushes, and not the kernels, which do not know the recipe.

Long runs can still slow down with weight decay, `download`, `views=True`, a subclass of an
optimizer, or tiny weights. Adam's second moment is never flushed, nor its first with a tiny ε.
`muon` keeps tiny values in a matrix with a zero weight, or with over five iterations.
`private-momentum` keeps them with another encoder, an optimizer, a correction, an estimator or
`leashed` threads.
"""

from __future__ import annotations

from asgrad.kernels import jitable, noinline
from asgrad.kernels.vectors import copy_columns, flattened
from asgrad.methods.parts.encoders import PrivateMomentum
from asgrad.methods.parts.optimizers import SGD, Adam, AMSGrad, DelayedNesterov, HeavyBall, Nesterov
from asgrad.methods.recipes import Parts

FLUSH_PERIOD = 32  # steps of the server, or gradients of a worker
_MIN_EPSILON = 1e-10  # Adam amplifies the momentum by up to 1/ε


def can_flush_optimizer(parts: Parts) -> bool:
    """Return True if the first block of the optimizer's state is momentum that may be flushed."""
    optimizer = parts.optimizer
    if optimizer.weight_decay or parts.download:
        return False
    if type(optimizer) is Adam or type(optimizer) is AMSGrad:
        return bool(optimizer.epsilon >= _MIN_EPSILON)
    return type(optimizer) in (HeavyBall, Nesterov, DelayedNesterov)


def can_flush_encoder(parts: Parts) -> bool:
    """Return True if the state of each worker is momentum that may be flushed."""
    if parts.correction or parts.download or parts.estimator is not None:
        return False
    is_plain = type(parts.optimizer) is SGD and not parts.optimizer.weight_decay
    return is_plain and type(parts.encoder) is PrivateMomentum


@noinline
def flush_momentum(memory, x):
    """Zero the elements of the momentum memory[0] that are far too small to change those of `x`."""
    m, weights = flattened(memory[0]), flattened(x)
    tiny, large = (2.0**-900, 2.0**-300) if x.itemsize == 8 else (2.0**-110, 2.0**-30)
    for i in range(m.size):
        # Zeros are not written again, because Hogwild! threads share the momentum.
        if (abs(m[i]) < tiny) & (m[i] != 0) & (abs(weights[i]) > large):
            m[i] = 0


@jitable
def store_moments(kept, local):
    """Copy the state of local AdamW from the `local` blocks of a finished job to those `kept`."""
    flush_momentum(local[2:], local[0])
    for block in range(kept.shape[0]):
        copy_columns(kept[block], 0, local[2 + block])
