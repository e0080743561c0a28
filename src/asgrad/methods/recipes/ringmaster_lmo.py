"""Ringmaster LMO: Ringmaster ASGD with the Muon optimizer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from asgrad.methods import Ringmaster
from asgrad.methods.parts.optimizers import Muon
from asgrad.methods.recipes.base import BuiltinRecipe, Recipe


@dataclass(frozen=True)
class RingmasterLMO(BuiltinRecipe):
    """Ringmaster LMO: a Muon step per gradient; jobs stop at delay R.

    m ← β m + (1 − β) g and x ← x − γ LMO(β m + (1 − β) g); see `ag.optimizers.Muon`.

    Examples
    --------
    The slow worker needs 5 s, but its job reaches the delay 2 and is restarted every 4 s.

    >>> import asgrad as ag
    >>> recipe = ag.recipes.RingmasterLMO(max_delay=2)  # or "ringmaster-lmo:max_delay=2"
    >>> trace = ag.simulate(recipe, ag.times.Fixed([2, 5]), n_workers=2, steps=5)
    >>> trace.jobs.assign_time[trace.jobs.worker == 1].tolist()
    [0.0, 4.0, 8.0]

    Parameters
    ----------
    max_delay : int >= 1, optional
        The delay threshold R. Defaults to the number of workers.
    momentum : float in [0, 1)
        The momentum coefficient β.
    rule : "authors" or "lmo"
        The default, "authors", is the update of the authors' code. "lmo" uses the coefficients of
        PyTorch's Muon and normalizes vectors; see `ag.optimizers.Muon`. A label states the rule.

    References
    ----------
    arXiv 2605.18174; code at github.com/vectozavr/ringmaster-lmo. Deviations: "lmo" follows a
    secondary source. The parameter-free variant, in which R, β and γ change with the step, is not
    included.
    """

    max_delay: int | None = None
    momentum: float = 0.95
    rule: str | None = None

    name: ClassVar[str] = "ringmaster-lmo"
    reference: ClassVar[str] = "Ringmaster LMO, arXiv 2605.18174"

    def __post_init__(self) -> None:
        if self.rule is None:  # `_base.migrations` gives "lmo" to a label without a rule
            object.__setattr__(self, "rule", "authors")
        super().__post_init__()

    def build(self) -> Recipe:
        """Return Ringmaster with cancellation of stale jobs, and Muon."""
        optimizer = Muon(self.momentum, rule=str(self.rule))
        return Recipe(Ringmaster(self.max_delay, stop_stale=True), optimizer=optimizer)
