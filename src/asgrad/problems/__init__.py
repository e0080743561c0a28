"""Optimization problems, datasets and the partitioning of data across workers."""

from asgrad.problems import from_functions  # noqa: F401  # enables Problem(gradient=..., loss=...)
from asgrad.problems.base import CompiledProblem, Problem
from asgrad.problems.compiled_networks.convnet import ConvNet
from asgrad.problems.compiled_networks.perceptron import Perceptron
from asgrad.problems.datasets.dataset import Dataset
from asgrad.problems.datasets.loading import load
from asgrad.problems.datasets.synthetic import synthetic
from asgrad.problems.linear.models import LeastSquares, LinearModel, Logistic, Softmax
from asgrad.problems.quadratic import Quadratic, Tridiagonal
from asgrad.problems.remote_model import Remote
from asgrad.problems.split import split

__all__ = [
    "CompiledProblem",
    "ConvNet",
    "Dataset",
    "LeastSquares",
    "LinearModel",
    "Logistic",
    "Perceptron",
    "Problem",
    "Quadratic",
    "Remote",
    "Softmax",
    "Tridiagonal",
    "load",
    "split",
    "synthetic",
]
