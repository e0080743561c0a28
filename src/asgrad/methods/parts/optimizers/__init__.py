"""Server-side optimizers, which turn a step's direction into a model update."""

from asgrad.methods.parts.optimizers.adam import Adam, AMSGrad
from asgrad.methods.parts.optimizers.base import Optimizer
from asgrad.methods.parts.optimizers.delayed_nesterov import DelayedNesterov
from asgrad.methods.parts.optimizers.efcp import SparseGGT, SparseMFAC
from asgrad.methods.parts.optimizers.muon import Muon
from asgrad.methods.parts.optimizers.sgd import SGD, HeavyBall, Nesterov
from asgrad.methods.parts.optimizers.torch_optim import Torch

__all__ = [
    "AMSGrad",
    "Adam",
    "DelayedNesterov",
    "HeavyBall",
    "Muon",
    "Nesterov",
    "Optimizer",
    "SGD",
    "SparseGGT",
    "SparseMFAC",
    "Torch",
]
