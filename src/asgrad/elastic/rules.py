"""When a worker may go on although layers of the last step are still on their way."""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from asgrad._utils.registry import build, label
from asgrad.errors import AsgradError, check_fraction, check_integer, check_type

__all__ = ["NormBounded", "Rule", "VarianceBounded", "rule_of"]


class Rule(ABC):
    """What a layer waits for before its next forward pass.

    It goes on once its own gradient, averaged over the workers, has arrived, or once the worker may
    pass; from then on no layer of this pass waits.

    Attributes
    ----------
    beta : float
    max_outstanding : int
        A forward pass begins only when fewer steps than this have gradients on their way.
    substitutes : bool
        Whether a worker steps by its own gradient where the average is missing.
    """

    name: ClassVar[str] = ""
    substitutes: ClassVar[bool] = False
    beta: float
    max_outstanding: int

    def passes(self, norms: Sequence[float], arrived: Sequence[bool]) -> bool:
        """Say whether a worker may go on without the layers that are missing.

        Parameters
        ----------
        norms : sequence of float
            ‖g_l‖ of the worker's own gradient, by layer, once its backward pass has ended.
        arrived : sequence of bool
            Whether the layer's average is there.
        """
        if all(arrived) or self.beta == 0.0:
            return True
        if self.beta == 1.0:  # a layer whose own gradient is zero counts too
            return False
        there = math.fsum(norm for norm, is_there in zip(norms, arrived, strict=True) if is_there)
        return there > 0.0 and there >= self.beta * math.fsum(norms)

    @property
    def label(self) -> str:
        """The rule with its parameters, as a text from which it can be built."""
        return label(self)


@dataclass(frozen=True)
class NormBounded(Rule):
    """Go on once the layers that have arrived make up a share β of the gradient's norm.

    The norms are those of the worker's own gradient, Σ_l ‖g_l‖ over the layers that have arrived
    against all, so that each worker decides for itself. A layer that is late is used as it is, and
    steps when its average arrives.

    Parameters
    ----------
    beta : float in [0, 1]
        0 never waits, 1 waits for every layer: synchronous SGD.
    max_outstanding : int >= 1
        How many steps may have gradients on their way. With β > 0 it is never more than two; with 1
        a forward pass begins only when all layers have arrived.

    References
    ----------
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh: Elastic consistency, AAAI 2021, arXiv
    2001.05918. Deviations: a late layer takes a step for every gradient, with its momentum as ever.
    """

    beta: float = 0.5
    max_outstanding: int = 10

    name: ClassVar[str] = "norm-bounded"

    def __post_init__(self) -> None:
        object.__setattr__(self, "beta", check_fraction("NormBounded", "beta", self.beta))
        n_most = check_integer("NormBounded", "max_outstanding", self.max_outstanding, minimum=1)
        object.__setattr__(self, "max_outstanding", n_most)


@dataclass(frozen=True)
class VarianceBounded(Rule):
    """Go on at once, with one's own gradient where the average is missing.

    v = x − γ g_i in the layers that are late. The next step makes up for the difference: the layer
    goes back to x, and steps by the average.

    Parameters
    ----------
    beta : float in [0, 1]
        As for `NormBounded`: 0 never waits, 1 is synchronous SGD.

    References
    ----------
    Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh: Elastic consistency, AAAI 2021, arXiv
    2001.05918. Deviations: averages come whole, so that of a late layer all others' gradients are
    missing.
    """

    beta: float = 0.0

    name: ClassVar[str] = "variance-bounded"
    substitutes: ClassVar[bool] = True
    max_outstanding: ClassVar[int] = 2  # type: ignore[misc]
    """The step that is being computed, and the one before: that is made up for by the next."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "beta", check_fraction("VarianceBounded", "beta", self.beta))


def rule_of(owner: str, said: Any) -> Rule:
    """Return the rule that an argument is: an object, or a text such as "norm-bounded:beta=0.5"."""
    if isinstance(said, str):
        from asgrad.elastic import rules

        try:
            built: Rule = build("rule", rules, said)
        except AsgradError as error:
            raise type(error)(f"{owner}: {error}") from None
        return built
    check_type(owner, "rule", said, Rule, "ag.elastic.NormBounded(beta=0.5)")
    found: Rule = said
    return found
