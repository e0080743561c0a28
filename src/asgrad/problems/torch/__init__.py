"""PyTorch models as optimization problems. Requires the `torch` extra."""

from asgrad.problems.torch.problem import TorchProblem

__all__ = ["TorchProblem"]
