"""Rules that decide when a worker may continue while averaged gradients are still in flight."""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from asgrad._base.spec_parser import build
from asgrad._base.specs import label
from asgrad.errors import AsgradError, check_fraction, check_integer, check_type

__all__ = ["NormBounded", "Rule", "VarianceBounded", "parse_rule"]


class Rule(ABC):
    """Base class of elastic scheduling rules.

    In a forward pass, each layer waits until its averaged gradient has arrived or until `passes`
    returns True. Once `passes` is True, no later layer of that forward pass waits.

    Attributes
    ----------
    beta : float
        Fraction of the gradient norm that must have arrived before a worker continues.
    max_outstanding : int
        A forward pass starts only when fewer than this many steps have gradients in flight.
    substitutes : bool
        Whether a worker provisionally applies its local gradient to layers whose average is late.
    """

    name: ClassVar[str] = ""
    substitutes: ClassVar[bool] = False
    beta: float
    max_outstanding: int

    def passes(self, norms: Sequence[float], arrived: Sequence[bool]) -> bool:
        """Return True if a worker may continue without the layers that have not arrived.

        Parameters
        ----------
        norms : sequence of float
            Norm ‖g_l‖ of the worker's local gradient in each layer, after its backward pass.
        arrived : sequence of bool
            Whether the averaged gradient of each layer has arrived.
        """
        if all(arrived) or self.beta == 0.0:
            return True
        if self.beta == 1.0:  # also wait for layers whose local gradient is zero
            return False
        arrived_norm = math.fsum(
            norm for norm, has_arrived in zip(norms, arrived, strict=True) if has_arrived
        )
        return arrived_norm > 0.0 and arrived_norm >= self.beta * math.fsum(norms)

    @property
    def label(self) -> str:
        """Spec string of the rule and its parameters, from which the rule can be rebuilt."""
        return label(self)


@dataclass(frozen=True)
class NormBounded(Rule):
    """Rule that continues once the arrived layers account for a fraction β of the gradient norm.

    Each worker decides independently, by comparing the sum Σ_l ‖g_l‖ of its local gradient over the
    arrived layers with the sum over all layers. A late layer is used with stale parameters and is
    updated when its average arrives.

    Parameters
    ----------
    beta : float in [0, 1]
        Required fraction. 0 never waits; 1 waits for every layer, which is synchronous SGD.
    max_outstanding : int >= 1
        Maximum number of steps with gradients in flight. With β > 0 there are never more than two.
        With 1, a forward pass starts only after all layers have arrived.

    References
    ----------
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh: Elastic consistency, AAAI 2021, arXiv
    2001.05918. Deviation: a late layer takes one step per gradient, with ordinary momentum.
    """

    beta: float = 0.5
    max_outstanding: int = 10

    name: ClassVar[str] = "norm-bounded"

    def __post_init__(self) -> None:
        object.__setattr__(self, "beta", check_fraction("NormBounded", "beta", self.beta))
        limit = check_integer("NormBounded", "max_outstanding", self.max_outstanding, minimum=1)
        object.__setattr__(self, "max_outstanding", limit)


@dataclass(frozen=True)
class VarianceBounded(Rule):
    """Rule that continues immediately, substituting the local gradient for late averages.

    Worker i uses v = x − γ g_i in the late layers. The next step corrects the difference: the layer
    is reset to x and updated with the averaged gradient.

    Parameters
    ----------
    beta : float in [0, 1]
        As in `NormBounded`: 0 never waits, 1 is synchronous SGD.

    References
    ----------
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh: Elastic consistency, AAAI 2021, arXiv
    2001.05918. Deviation: an average arrives all at once, so a late layer lacks the gradients of
    all other workers.
    """

    beta: float = 0.0

    name: ClassVar[str] = "variance-bounded"
    substitutes: ClassVar[bool] = True
    max_outstanding: ClassVar[int] = 2  # type: ignore[misc]
    """The current step and the previous one, whose substitution the next step corrects."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "beta", check_fraction("VarianceBounded", "beta", self.beta))


def parse_rule(caller: str, spec: object) -> Rule:
    """Return the rule for a `Rule` object or a spec string.

    Parameters
    ----------
    caller : str
        Name of the calling function, for error messages.
    spec : Rule or str
        A rule, or a string such as "norm-bounded:beta=0.5".
    """
    if isinstance(spec, str):
        from asgrad.training.elastic import rules

        try:
            built: Rule = build("rule", rules, spec)
        except AsgradError as error:
            raise type(error)(f"{caller}: {error}") from None
        return built
    check_type(caller, "rule", spec, Rule, "ag.elastic.NormBounded(beta=0.5)")
    assert isinstance(spec, Rule)
    return spec
