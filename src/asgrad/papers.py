"""Reproductions of papers and our own tests of their methods, with a verdict on each claim."""
# ruff: noqa: F401, F403

from asgrad.experiments.papers import *
from asgrad.experiments.papers import __all__
