"""Who computes what when, in virtual time; no gradient."""

from asgrad.engine.simulation.cost import Cost
from asgrad.engine.simulation.simulate import expected_cost, simulate

__all__ = ["Cost", "expected_cost", "simulate"]
