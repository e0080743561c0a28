"""DC-ASGD: asynchronous SGD with delay compensation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad._base.defaults import (
    DefaultFloat,
    HasDefaults,
    get_marked,
    track_defaults,
)
from asgrad.methods import Pure
from asgrad.methods.parts.corrections import DelayCompensation
from asgrad.methods.recipes.base import BuiltinRecipe, Recipe


@track_defaults("strength")
@dataclass(frozen=True)
class DCASGD(BuiltinRecipe, HasDefaults):
    """DC-ASGD: asynchronous SGD with each gradient replaced by g + λ g⊙g⊙(x_now − x_read).

    Examples
    --------
    The second gradient, g = 1, arrives after the model has moved by −1. It is corrected to 1 − λ.

    >>> import asgrad as ag
    >>> recipe = ag.recipes.DCASGD(strength=0.25)  # or "dc-asgd:strength=0.25"
    >>> problem = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=2)  # f(x) = x
    >>> trace = ag.simulate(recipe, "fixed", n_workers=2, steps=2)
    >>> x = ag.replay(trace, problem, 1.0).loss[:, 0]
    >>> (x[:-1] - x[1:]).tolist()  # the length of each step
    [1.0, 0.75]

    Parameters
    ----------
    strength : float > 0
        The compensation coefficient λ, or λ_0 in the adaptive variant.
    decay : float in [0, 1), optional
        Decay of the running mean of g². If given, λ is λ_0 divided by the square root of that mean.

    References
    ----------
    Zheng et al., arXiv 1609.08326. For deviations, see `ag.corrections.DelayCompensation`.
    """

    strength: float = DefaultFloat(0.04)
    decay: float | None = None

    name: ClassVar[str] = "dc-asgd"
    reference: ClassVar[str] = "DC-ASGD, arXiv 1609.08326"

    def build(self) -> Recipe:
        """Return pure asynchronous SGD with delay compensation."""
        strength = get_marked(self, "strength")
        return Recipe(Pure(), correction=DelayCompensation(strength, self.decay))
