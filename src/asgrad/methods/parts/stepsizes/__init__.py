"""Delay-adaptive stepsize rules."""

from asgrad.methods.parts.stepsizes.base import StatefulStepsize, Stepsize
from asgrad.methods.parts.stepsizes.constant import Constant
from asgrad.methods.parts.stepsizes.koloskova import Koloskova
from asgrad.methods.parts.stepsizes.mind_the_step import MindTheStep
from asgrad.methods.parts.stepsizes.mishchenko import Mishchenko
from asgrad.methods.parts.stepsizes.staleness import Fleet, Hinge, Polynomial
from asgrad.methods.parts.stepsizes.tail import Tail

__all__ = [
    "Constant",
    "Fleet",
    "Hinge",
    "Koloskova",
    "MindTheStep",
    "Mishchenko",
    "Polynomial",
    "StatefulStepsize",
    "Stepsize",
    "Tail",
]
