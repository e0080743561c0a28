"""PyTorch models as optimization problems. Requires the `torch` extra."""

from asgrad.problems.torch.problem import TorchProblem
from asgrad.problems.torch.token_windows import TokenWindows

__all__ = ["TokenWindows", "TorchProblem"]
