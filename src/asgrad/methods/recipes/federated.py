"""Predefined recipes for federated learning: FedAvg, FedProx, FedAsync, FedBuff and FADAS."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar

from asgrad._base.defaults import (
    DefaultFloat,
    DefaultInt,
    HasDefaults,
    get_marked,
    is_default,
    track_defaults,
    with_marks,
)
from asgrad.errors import AsgradError, check_choice, check_flag, check_integer, check_positive
from asgrad.methods import Buffered, Minibatch, Pure, Sync
from asgrad.methods.parts.corrections import Mixing, SampleWeights
from asgrad.methods.parts.optimizers import AMSGrad
from asgrad.methods.parts.stepsizes import Hinge, Polynomial, Stepsize
from asgrad.methods.parts.work import LocalSteps
from asgrad.methods.parts.work.local_steps import check_steps
from asgrad.methods.recipes.base import BuiltinRecipe, Named, Recipe

AUTHORS_DECAY = 0.99
"""β₂ in the code of FADAS's authors."""


@track_defaults("local_steps", "local_stepsize")
@dataclass(frozen=True)
class FedAvg(BuiltinRecipe, HasDefaults):
    """FedAvg: the workers take local steps from the same model, and the server averages them.

    x_{k+1} = x_k − γ Σ_i p_i (x_k − y_{i,Q}), where y_{i,0} = x_k and y_{q+1} = y_q − η g_i(y_q).
    The run's stepsize γ is the server learning rate; γ = 1 gives the mean of the workers' models.

    Examples
    --------
    On f(x) = x²/2, each local step multiplies x by 1 − η = 0.99, so one round gives 0.99².

    >>> import asgrad as ag
    >>> recipe = ag.recipes.FedAvg(local_steps=2)  # or "fedavg:local_steps=2"
    >>> problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=2)
    >>> trace = ag.simulate(recipe, "fixed", n_workers=2, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(4).tolist()
    [0.9801]

    Parameters
    ----------
    local_steps : int >= 1, or sequence with one per worker
        The number Q of local steps per round.
    local_stepsize : float > 0
        The workers' stepsize η.
    weighted : bool
        Make the p_i proportional to the workers' sample counts instead of equal. They sum to 1 in
        every round; see `ag.corrections.SampleWeights`.
    concurrency : int >= 1, optional
        The number of workers that are sampled for each round. Default: all.

    References
    ----------
    McMahan et al., arXiv 1602.05629, from a secondary source. Deviations: local work is counted in
    steps; for epochs, see `ag.Clients`.
    """

    local_steps: int | Sequence[int] = DefaultInt(10)
    local_stepsize: float = DefaultFloat(0.01)
    weighted: bool = False
    concurrency: int | None = field(default=None, kw_only=True)

    name: ClassVar[str] = "fedavg"
    reference: ClassVar[str] = "FedAvg, arXiv 1602.05629"

    def build(self) -> Recipe:
        """Return synchronous SGD with local steps that deliver model differences."""
        return _average_models(with_marks(self), proximal=0.0)


@track_defaults("mu", "local_steps", "local_stepsize")
@dataclass(frozen=True)
class FedProx(BuiltinRecipe, HasDefaults):
    """FedProx: FedAvg with a proximal term that keeps local models near the server's.

    The local steps are y_{q+1} = y_q − η (g_i(y_q) + μ (y_q − x_k)). The server acts as in
    `FedAvg`, so γ = 1 gives the mean of the workers' models.

    Examples
    --------
    On f(x) = x²/2, two local steps of FedAvg with η = 0.01 lead from 1 to 0.99 and 0.9801. The
    proximal term pulls the second one back by η μ (1 − 0.99) = 0.005.

    >>> import asgrad as ag
    >>> recipe = ag.recipes.FedProx(mu=50, local_steps=2)  # or "fedprox:mu=50,local_steps=2"
    >>> problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=2)
    >>> trace = ag.simulate(recipe, "fixed", n_workers=2, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(4).tolist()
    [0.9851]

    Parameters
    ----------
    mu : float >= 0
        The proximal coefficient μ; 0 gives FedAvg.
    local_steps : int >= 1, or sequence with one per worker
        The number Q of local steps per round.
    local_stepsize : float > 0
        The workers' stepsize η.
    weighted : bool
        Weight the models by the workers' sample counts.
    concurrency : int >= 1, optional
        The number of workers that are sampled for each round. Default: all.

    References
    ----------
    Li et al., arXiv 1812.06127, from a secondary source. Deviations: see `FedAvg`.
    """

    mu: float = DefaultFloat(0.1)
    local_steps: int | Sequence[int] = DefaultInt(10)
    local_stepsize: float = DefaultFloat(0.01)
    weighted: bool = False
    concurrency: int | None = field(default=None, kw_only=True)

    name: ClassVar[str] = "fedprox"
    reference: ClassVar[str] = "FedProx, arXiv 1812.06127"

    def build(self) -> Recipe:
        """Return FedAvg with a proximal term in the local steps."""
        mu = check_positive("FedProx", "mu", self.mu, zero=True)
        options = with_marks(self)
        return _average_models(options, options.mu if is_default(options.mu) else mu)


def _average_models(options: FedAvg | FedProx, proximal: float) -> Recipe:
    """Validate the options that FedAvg and FedProx share, and return their recipe."""
    caller = type(options).__name__
    n = check_steps(caller, "local_steps", options.local_steps)
    check_positive(caller, "local_stepsize", options.local_stepsize)
    check_flag(caller, "weighted", options.weighted)
    work = LocalSteps(n, options.local_stepsize, pseudo_gradient=True, proximal=proximal)
    concurrency = options.concurrency
    if concurrency is not None:
        check_integer(caller, "concurrency", concurrency, minimum=1)
    method = Sync() if concurrency is None else Minibatch(concurrency)
    return Recipe(method, work=work, correction=SampleWeights() if options.weighted else None)


@track_defaults("local_stepsize", "local_steps")
@dataclass(frozen=True)
class FedAsync(Named, HasDefaults):
    """FedAsync: the server averages in each arriving model, with less weight for stale ones.

    x_{t+1} = (1 − α_τ) x_t + α_τ y_Q, where y_0 = x_{t−τ} and y_{q+1} = y_q − η g(y_q). The mixing
    weight is α_τ = α s(τ), where α in (0, 1] is the run's stepsize. The polynomial rule is
    s(τ) = (τ + 1)^−a. The hinge rule is s(τ) = 1 for τ <= b, else 1/(a (τ − b) + 1).

    Examples
    --------
    Two workers start at x = 1 and both deliver the model 0. The first has the weight α = 0.5. The
    second is one step late and has the weight 0.25, which leaves x = 0.5 · 0.75.

    >>> import asgrad as ag
    >>> recipe = ag.recipes.FedAsync(slope=1)  # or "fedasync:slope=1"
    >>> problem = ag.Problem(gradient=lambda x: x, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=2)
    >>> trace = ag.simulate(recipe, "fixed", n_workers=2, steps=2)
    >>> ag.replay(trace, problem, 0.5).models[:, 0].tolist()
    [0.375]

    Parameters
    ----------
    local_stepsize : float > 0
        The workers' stepsize η.
    rule : "polynomial" or "hinge"
        The staleness function s.
    slope : float > 0, optional
        The parameter a of s. Default: 1/2 for the polynomial rule, 10 for the hinge rule.
    max_delay : int >= 0, optional
        The threshold b of the hinge rule. Default: 4.
    local_steps : int >= 1, or sequence with one per worker
        The number Q of local steps per job.
    concurrency : int >= 1, optional
        The maximum number of jobs in flight, each on a random idle worker. Default: one per worker.

    References
    ----------
    Xie, Koyejo, Gupta, arXiv 1903.03934. Deviations: no proximal term.
    """

    local_stepsize: float = DefaultFloat(1.0)
    rule: str = "polynomial"
    slope: float | None = None
    max_delay: int | None = None
    local_steps: int | Sequence[int] = DefaultInt(1)
    concurrency: int | None = field(default=None, kw_only=True)

    name: ClassVar[str] = "fedasync"
    reference: ClassVar[str] = "FedAsync, arXiv 1903.03934"

    def __post_init__(self) -> None:
        check_positive("FedAsync", "local_stepsize", self.local_stepsize)
        check_choice("rule", self.rule, ("polynomial", "hinge"))
        if self.max_delay is not None:
            check_integer("FedAsync", "max_delay", self.max_delay, minimum=0)
            if self.rule != "hinge":
                raise AsgradError(
                    "FedAsync: max_delay requires rule='hinge', got rule='polynomial'."
                )
        if self.concurrency is not None:
            check_integer("FedAsync", "concurrency", self.concurrency, minimum=1)
        if self.slope is not None:
            check_positive("FedAsync", "slope", self.slope)
        _make_local_steps("FedAsync", self)

    def build(self) -> Recipe:
        """Return pure asynchronous SGD with model mixing and the staleness rule."""
        if self.rule == "hinge":
            threshold = 4 if self.max_delay is None else self.max_delay
            rule: Stepsize = Hinge(10.0 if self.slope is None else self.slope, threshold)
        else:
            rule = Polynomial(0.5 if self.slope is None else self.slope)
        work = _make_local_steps("FedAsync", self)
        mixing = Mixing(get_marked(self, "local_stepsize"))
        method = Pure() if self.concurrency is None else Buffered(1, self.concurrency)
        return Recipe(method, stepsize=rule, work=work, correction=mixing)


@track_defaults("size", "local_steps", "local_stepsize")
@dataclass(frozen=True)
class FedBuff(BuiltinRecipe, HasDefaults):
    """FedBuff: each step averages K buffered updates weighted by (1 + τ)^−p; workers never wait.

    x_{k+1} = x_k − (γ/K) Σ (1 + τ_j)^−p Δ_j. Here Δ_j = (y_0 − y_Q)/η is the sum of a job's
    gradients, with y_0 = x_{k−τ_j} and y_{q+1} = y_q − η g(y_q). No weight exceeds 1. The delay τ
    counts server steps, not arrivals.

    Examples
    --------
    Six workers start at x_0 and fill the buffer three times, with the delays 0, 1 and 2.

    >>> import asgrad as ag
    >>> recipe = ag.recipes.FedBuff(size=2, power=1)  # or "fedbuff:size=2,power=1"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=6)  # f(x) = x
    >>> trace = ag.simulate(recipe, "fixed", n_workers=6, steps=3)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.0, 0.5, 0.333]

    Parameters
    ----------
    size : int >= 1
        The buffer size K.
    power : float >= 0
        The staleness exponent p; 0 gives equal weights.
    local_steps : int >= 1, or sequence with one per worker
        The number Q of local steps per job.
    local_stepsize : float >= 0
        The workers' stepsize η; it has no effect if Q = 1.
    concurrency : int >= 1, optional
        The maximum number of jobs in flight. Default: one per worker.
    sampling : "random" or "queue"
        The choice of the next worker under that limit; see `ag.methods.Buffered`.

    References
    ----------
    Nguyen et al., arXiv 2106.06639. Deviations: see `ag.methods.Buffered`. Also, γ multiplies sums
    of gradients, whereas the paper's server stepsize multiplies y_0 − y_Q, so γ = η η_server.
    """

    size: int = DefaultInt(10)
    power: float = 0.5
    local_steps: int | Sequence[int] = DefaultInt(1)
    local_stepsize: float = DefaultFloat(0.01)
    concurrency: int | None = None
    sampling: str = field(default="random", kw_only=True)

    name: ClassVar[str] = "fedbuff"
    reference: ClassVar[str] = "FedBuff, arXiv 2106.06639"

    def build(self) -> Recipe:
        """Return the buffered method with polynomial staleness weights and local steps."""
        work = _make_local_steps("FedBuff", self)
        size = get_marked(self, "size")
        buffered = Buffered(size, self.concurrency, sampling=self.sampling)
        return Recipe(buffered, stepsize=Polynomial(self.power), work=work)


@track_defaults("size", "max_delay", "local_steps", "local_stepsize")
@dataclass(frozen=True)
class FADAS(BuiltinRecipe, HasDefaults):
    """FADAS: buffered AMSGrad with a smaller step after long delays.

    If the largest delay τ among a step's gradients exceeds τ_c, the step uses γ/τ or min(γ, 1/τ);
    see `rule`.

    Examples
    --------
    Four workers deliver with the delays 0, 1, 2 and 3. Delays above τ_c = 1 divide the step.

    >>> import asgrad as ag
    >>> recipe = ag.recipes.FADAS(size=1)  # or "fadas:size=1"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=4)  # f(x) = x
    >>> trace = ag.simulate(recipe, "fixed", n_workers=4, steps=4)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).round(3).tolist()  # the length of each step
    [1.0, 1.0, 0.5, 0.333]

    Parameters
    ----------
    size : int >= 1
        The buffer size K, the number of updates per step.
    max_delay : int >= 0
        The delay threshold τ_c.
    local_steps : int >= 1, or sequence with one per worker
        The number Q of local steps per job.
    local_stepsize : float >= 0
        The workers' stepsize η; it has no effect if Q = 1.
    concurrency : int >= 1, optional
        The maximum number of jobs in flight. Default: one per worker.
    sampling : "random" or "queue"
        The choice of the next worker under that limit; see `ag.methods.Buffered`.
    rule : "authors" or "cap"
        The default, "authors", follows the authors' code: γ/τ, and Adam's bias correction. "cap" is
        min(γ, 1/τ) without bias correction, a reconstruction of the paper's rule. At the authors'
        γ = 0.001, "cap" has no effect for delays up to 1,000. A label always states the rule.
    decay : float in [0, 1), optional
        The decay rate β₂ of the second moment. Default: 0.99 for "authors", 0.999 for "cap".

    References
    ----------
    Wang et al., arXiv 2407.18365. The rule "cap" follows a secondary source.
    Deviations: see `ag.optimizers.AMSGrad`. Also, the optimizer receives sums of gradients, whereas
    the paper's receives y_Q − y_0, which is −η times that sum.
    """

    size: int = DefaultInt(10)
    max_delay: int = DefaultInt(1)
    local_steps: int | Sequence[int] = DefaultInt(1)
    local_stepsize: float = DefaultFloat(0.01)
    concurrency: int | None = None
    rule: str | None = None
    decay: float | None = None
    sampling: str = field(default="random", kw_only=True)

    name: ClassVar[str] = "fadas"
    reference: ClassVar[str] = "FADAS, arXiv 2407.18365"

    def __post_init__(self) -> None:
        # The label must state these values: `_base.migrations` gives others to one without them.
        if self.rule is None:
            object.__setattr__(self, "rule", "authors")
        if self.decay is None and self.rule == "authors":
            object.__setattr__(self, "decay", AUTHORS_DECAY)
        super().__post_init__()

    def build(self) -> Recipe:
        """Return the buffered method with local steps and AMSGrad."""
        work = _make_local_steps("FADAS", self)
        decay = AMSGrad.decay if self.decay is None else self.decay
        optimizer = AMSGrad(decay=decay, max_delay=get_marked(self, "max_delay"))
        if check_choice("rule", self.rule, ("cap", "authors")) == "authors":
            optimizer = replace(optimizer, delay_rule="divide", bias_correction=True)
        size = get_marked(self, "size")
        buffered = Buffered(size, self.concurrency, sampling=self.sampling)
        return Recipe(buffered, work=work, optimizer=optimizer)


def _make_local_steps(caller: str, options: FedAsync | FedBuff | FADAS) -> LocalSteps | None:
    """Validate the options and return a `LocalSteps`, or None if each job is a single gradient."""
    n = check_steps(caller, "local_steps", get_marked(options, "local_steps"))
    local_stepsize = get_marked(options, "local_stepsize")
    check_positive(caller, "local_stepsize", local_stepsize, zero=True)
    return None if n == 1 else LocalSteps(n, local_stepsize)
