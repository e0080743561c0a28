# mypy: allow-untyped-defs
"""The Adam and AMSGrad server optimizers."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from asgrad._base.defaults import HasDefaults, track_defaults
from asgrad.errors import (
    AsgradError,
    check_choice,
    check_decay,
    check_flag,
    check_integer,
    check_positive,
)
from asgrad.kernels import inlined
from asgrad.kernels.simd import (
    SIMD_WIDTH,
    add,
    add_product,
    divide,
    load,
    multiply,
    round_like,
    select_greater,
    square_root,
    store,
    subtract,
    to_float64,
)
from asgrad.kernels.vectors import flattened
from asgrad.methods.parts.optimizers.base import Optimizer, check_weight_decay


@inlined
def _blend(beta, old, new):
    """Return β old + (1 − β) new, computed in float64, for scalars or SIMD vectors."""
    return round_like(
        add_product(multiply(beta, to_float64(old)), 1.0 - beta, to_float64(new)), old
    )


@inlined
def _adam_at(constants, stepsize, i, direction, m, v, x, x_new):
    """Take Adam's step at the flat index `i`, on a SIMD vector or a scalar as `stepsize` is."""
    beta1, beta2, epsilon, correction1, correction2 = constants
    d, old = load(direction, i, stepsize), to_float64(load(x, i, stepsize))
    first = _blend(beta1, load(m, i, stepsize), d)
    second = _blend(beta2, load(v, i, stepsize), multiply(d, d))
    root = square_root(divide(to_float64(second), correction2))
    ratio = divide(divide(to_float64(first), correction1), add(root, epsilon))
    store(m, i, first)
    store(v, i, second)
    store(x_new, i, subtract(old, multiply(to_float64(stepsize), ratio)))


@inlined
def _adam(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Update the moments m and v, and set x_new = x − γ m̂/(√v̂ + ε) with bias correction."""
    beta1, beta2, epsilon = parameters[0], parameters[1], parameters[2]
    constants = beta1, beta2, epsilon, 1.0 - beta1 ** (step + 1.0), 1.0 - beta2 ** (step + 1.0)
    d, m, v = flattened(direction), flattened(memory[0]), flattened(memory[1])
    old, new = flattened(x), flattened(x_new)
    # Explicit vectors, because LLVM falls back to scalar code if x_new is x.
    for start in range(0, x.size, stepsizes.size):
        end = min(start + stepsizes.size, x.size)
        vector_end = end - (end - start) % SIMD_WIDTH
        for i in range(start, vector_end, SIMD_WIDTH):
            _adam_at(constants, load(stepsizes, i - start), i, d, m, v, old, new)
        for i in range(vector_end, end):
            _adam_at(constants, stepsizes[i - start], i, d, m, v, old, new)


@inlined
def _amsgrad_at(constants, stepsize, i, direction, m, v, largest, x, x_new):
    """Take AMSGrad's step at the flat index `i`, on a SIMD vector or a scalar as `stepsize` is."""
    beta1, beta2, epsilon, scale, max_stepsize = constants
    d, old = load(direction, i, stepsize), to_float64(load(x, i, stepsize))
    first = _blend(beta1, load(m, i, stepsize), d)
    second = _blend(beta2, load(v, i, stepsize), multiply(d, d))
    before, rate = load(largest, i, stepsize), to_float64(stepsize)
    # This form propagates NaN, so that a diverged lane is detected.
    peak = select_greater(before, second, before, second)
    root = to_float64(round_like(square_root(to_float64(peak)), peak))
    capped = multiply(scale, select_greater(rate, max_stepsize, max_stepsize, rate))
    store(m, i, first)
    store(v, i, second)
    store(largest, i, peak)
    store(x_new, i, subtract(old, multiply(capped, divide(to_float64(first), add(root, epsilon)))))


@inlined
def _amsgrad(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Take an AMSGrad step, with a smaller stepsize if `delay` exceeds FADAS's threshold.

    It updates the moments m and v and the running maximum v̂ of v, and sets x_new = x − γ m/(√v̂ +
    ε).
    """
    beta1, beta2, epsilon = parameters[0], parameters[1], parameters[2]
    is_late, divides = delay > parameters[3], parameters[4] != 0
    max_stepsize = 1.0 / delay if is_late and not divides else np.inf
    scale = 1.0 / delay if is_late and divides else 1.0
    if parameters[5] != 0:  # bias correction, moved out of the loop
        root = math.sqrt(1.0 - beta2 ** (step + 1.0))
        scale *= root / (1.0 - beta1 ** (step + 1.0))
        epsilon *= root
    constants = beta1, beta2, epsilon, scale, max_stepsize
    d, m, v = flattened(direction), flattened(memory[0]), flattened(memory[1])
    largest, old, new = flattened(memory[2]), flattened(x), flattened(x_new)
    for start in range(0, x.size, stepsizes.size):
        end = min(start + stepsizes.size, x.size)
        vector_end = end - (end - start) % SIMD_WIDTH
        for i in range(start, vector_end, SIMD_WIDTH):
            _amsgrad_at(constants, load(stepsizes, i - start), i, d, m, v, largest, old, new)
        for i in range(vector_end, end):
            _amsgrad_at(constants, stepsizes[i - start], i, d, m, v, largest, old, new)


@dataclass(frozen=True)
class Adam(Optimizer):
    """Adam scales each coordinate of the step by running estimates of the gradient's moments.

    For the step's direction d: m ← β₁ m + (1 − β₁) d, v ← β₂ v + (1 − β₂) d⊙d and
    x ← x − γ m̂/(√v̂ + ε). At step s, m̂ = m/(1 − β₁^t) and v̂ = v/(1 − β₂^t) with t = s + 1. Both
    moments start at 0.

    Examples
    --------
    The first step moves every coordinate by γ = 0.1, whatever the gradient's magnitude.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.Adam()  # or "adam"
    >>> g = np.array([1.0, -100.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 0.1).models[:, 0].round(3).tolist()
    [-0.1, 0.1]

    Parameters
    ----------
    momentum : float in [0, 1)
        Decay rate β₁ of the first moment.
    decay : float in [0, 1)
        Decay rate β₂ of the second moment.
    epsilon : float > 0
        Term ε added to the denominator.
    weight_decay : float >= 0
        Weight decay λ, which changes the direction to d + λ x.
    decoupled : bool
        Instead, multiply x by (1 − γ λ) before the step (AdamW, arXiv 1711.05101).
    weight_decay_on : "all" or "matrices"
        Parameters to decay; "matrices" excludes biases and normalization scales.

    References
    ----------
    Kingma, Ba, arXiv 1412.6980, Algorithm 1, with bias correction. Deviations: none; d may combine
    several gradients.
    """

    momentum: float = 0.9
    decay: float = 0.999
    epsilon: float = 1e-8
    weight_decay: float = 0.0
    decoupled: bool = False
    weight_decay_on: str = "all"

    name: ClassVar[str] = "adam"
    reference: ClassVar[str] = "arXiv 1412.6980"
    kernel: ClassVar = _adam

    def __post_init__(self) -> None:
        check_decay("Adam", "momentum", self.momentum)
        check_decay("Adam", "decay", self.decay)
        check_positive("Adam", "epsilon", self.epsilon)
        check_weight_decay(self)

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: the two decay rates β₁ and β₂, and ε."""
        return np.array([self.momentum, self.decay, self.epsilon])

    def n_blocks(self) -> int:
        """Return 2: Adam stores two model-sized vectors, the first and second moments."""
        return 2


@track_defaults("max_delay")
@dataclass(frozen=True)
class AMSGrad(Optimizer, HasDefaults):
    """AMSGrad is Adam with the running maximum of v; `max_delay` adds FADAS's delay adaptation.

    m and v are updated as in `Adam`, then v̂ ← max(v̂, v) and x ← x − γ m/(√v̂ + ε).

    Let τ be the largest delay among the gradients that a step uses for the first time. If τ exceeds
    `max_delay`, the step uses a smaller stepsize than γ; see `delay_rule`.

    Examples
    --------
    On f(x) = x²/2, the gradients are 1 and 0.5. Both are divided by the larger one, so x goes from
    1 to 0.5 and 0.25. Adam would take two steps of 0.5.

    >>> import asgrad as ag
    >>> optimizer = ag.optimizers.AMSGrad(momentum=0, decay=0)  # or "amsgrad:momentum=0,decay=0"
    >>> problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=1)
    >>> trace = ag.simulate(("sync", optimizer), "fixed", n_workers=1, steps=2)
    >>> ag.replay(trace, problem, 0.5).models[:, 0].round(3).tolist()
    [0.25]

    Parameters
    ----------
    momentum : float in [0, 1)
        Decay rate β₁ of the first moment.
    decay : float in [0, 1)
        Decay rate β₂ of the second moment.
    epsilon : float > 0
        Term ε added to the denominator.
    max_delay : int >= 0, optional
        Delay threshold τ_c. By default the stepsize does not depend on the delay.
    weight_decay : float >= 0
        Weight decay λ, which changes the direction to d + λ x.
    decoupled : bool
        Instead, multiply x by (1 − γ λ) before the step, bypassing the moments.
    weight_decay_on : "all" or "matrices"
        Parameters to decay; "matrices" excludes biases and normalization scales.
    delay_rule : "cap" or "divide"
        The stepsize after a long delay. "divide" is γ/τ, as in the code of FADAS's authors. "cap"
        is min(γ, 1/τ), a reconstruction of the paper's rule that has no effect while γ <= 1/τ.
    bias_correction : bool
        Divide m by 1 − β₁^t and v̂ by 1 − β₂^t in the step, as in `Adam` and in PyTorch.

    References
    ----------
    Reddi, Kale, Kumar, arXiv 1904.09237, Algorithm 2; FADAS: Wang et al., arXiv 2407.18365.
    Deviations: β₁ is constant, and the AMSGrad paper has no ε. The FADAS rule follows secondary
    sources, which place ε outside the square root.
    """

    momentum: float = 0.9
    decay: float = 0.999
    epsilon: float = 1e-8
    max_delay: int | None = None
    weight_decay: float = 0.0
    decoupled: bool = False
    weight_decay_on: str = "all"
    delay_rule: str = "cap"
    bias_correction: bool = False

    name: ClassVar[str] = "amsgrad"
    reference: ClassVar[str] = "arXiv 1904.09237; FADAS, arXiv 2407.18365"
    kernel: ClassVar = _amsgrad

    def __post_init__(self) -> None:
        check_decay("AMSGrad", "momentum", self.momentum)
        check_decay("AMSGrad", "decay", self.decay)
        check_positive("AMSGrad", "epsilon", self.epsilon)
        check_weight_decay(self)
        check_choice("delay_rule", self.delay_rule, ("cap", "divide"))
        check_flag("AMSGrad", "bias_correction", self.bias_correction)
        if self.max_delay is not None:
            check_integer("AMSGrad", "max_delay", self.max_delay, minimum=0)
        elif self.delay_rule != "cap":
            raise AsgradError("AMSGrad: delay_rule='divide' requires max_delay, got none.")

    def parameters(self) -> np.ndarray:
        """Return the kernel's parameters: β₁, β₂, ε, the delay threshold and two flags.

        The flags select the "divide" rule for long delays and bias correction.
        """
        threshold = np.inf if self.max_delay is None else self.max_delay
        flags = self.delay_rule == "divide", self.bias_correction
        return np.array([self.momentum, self.decay, self.epsilon, threshold, *flags])

    def n_blocks(self) -> int:
        """Return 3: AMSGrad stores both moments and the running maximum of the second."""
        return 3
