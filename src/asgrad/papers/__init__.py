"""Reproductions of experiments from papers, with a verdict on each claim."""

from asgrad.papers.asgrad import (
    AsgradFigure,
    AsgradNotebook,
    AsgradSmallStepsizes,
    AsgradSynthetic,
    AsgradWaiting,
)
from asgrad.papers.asgrad_code import AsgradCode
from asgrad.papers.asgrad_rates import AsgradRates
from asgrad.papers.detag import DetagCNN, DetagFigure, DetagSlack
from asgrad.papers.elastic import ElasticCNN
from asgrad.papers.experiment import Experiment
from asgrad.papers.koloskova import KoloskovaMinibatch, KoloskovaOddData, KoloskovaSlowWorker
from asgrad.papers.leashed import LeashedThreads
from asgrad.papers.mishchenko import MishchenkoLeastSquares
from asgrad.papers.mixml import MixML
from asgrad.papers.reproduce import Reproduction, reproduce
from asgrad.papers.verdict import Measurement, Verdict

__all__ = [
    "AsgradCode",
    "AsgradFigure",
    "AsgradNotebook",
    "AsgradRates",
    "AsgradSmallStepsizes",
    "AsgradSynthetic",
    "AsgradWaiting",
    "DetagCNN",
    "DetagFigure",
    "DetagSlack",
    "ElasticCNN",
    "Experiment",
    "KoloskovaMinibatch",
    "KoloskovaOddData",
    "KoloskovaSlowWorker",
    "LeashedThreads",
    "Measurement",
    "MishchenkoLeastSquares",
    "MixML",
    "Reproduction",
    "Verdict",
    "reproduce",
]
