"""Reproductions of papers and our own tests of their methods, with a verdict on each claim."""

from asgrad.experiments.papers.asgrad import (
    AsgradFigure,
    AsgradNotebook,
    AsgradSmallStepsizes,
    AsgradSynthetic,
    AsgradWaiting,
)
from asgrad.experiments.papers.asgrad_code import AsgradCode
from asgrad.experiments.papers.asgrad_rates import AsgradRates
from asgrad.experiments.papers.cgx import CGXQuantization
from asgrad.experiments.papers.detag import DetagCNN, DetagFigure, DetagSlack
from asgrad.experiments.papers.detag_star import DetagStarRounds
from asgrad.experiments.papers.efcp import SparsePreconditioners
from asgrad.experiments.papers.elastic_cnn import ElasticCNN
from asgrad.experiments.papers.elastic_resnet import ElasticResNet
from asgrad.experiments.papers.elastic_scheduler import ElasticScheduler
from asgrad.experiments.papers.error_feedback import ErrorFeedback
from asgrad.experiments.papers.exact_rates import (
    AsgradAssignment,
    KoloskovaExponent,
    KoloskovaProfiles,
)
from asgrad.experiments.papers.experiment import Experiment
from asgrad.experiments.papers.feedback_stepsizes import (
    ElasticDelays,
    ElasticDelaysCNN,
    ElasticMomentumCNN,
    ElasticSoftmax,
)
from asgrad.experiments.papers.koloskova import (
    KoloskovaMinibatch,
    KoloskovaOddData,
    KoloskovaSlowWorker,
)
from asgrad.experiments.papers.leashed import LeashedThreads
from asgrad.experiments.papers.local_asynchrony import LocalAsynchrony
from asgrad.experiments.papers.mishchenko import MishchenkoLeastSquares
from asgrad.experiments.papers.mixml import MixML
from asgrad.experiments.papers.passm import PartitionedThreads
from asgrad.experiments.papers.reproduce import Reproduction, reproduce
from asgrad.experiments.papers.resnet_memory import ElasticResNetMemory
from asgrad.experiments.papers.slow_clients import KoloskovaClients
from asgrad.experiments.papers.staleness import AdaptiveStepsizes
from asgrad.experiments.papers.verdict import Measurement, Verdict
from asgrad.experiments.papers.worker_counts import KoloskovaWorkers
from asgrad.experiments.papers.worst_case import KoloskovaWorstCase

__all__ = [
    "AdaptiveStepsizes",
    "AsgradAssignment",
    "AsgradCode",
    "AsgradFigure",
    "AsgradNotebook",
    "AsgradRates",
    "AsgradSmallStepsizes",
    "AsgradSynthetic",
    "AsgradWaiting",
    "CGXQuantization",
    "DetagCNN",
    "DetagFigure",
    "DetagSlack",
    "DetagStarRounds",
    "ElasticCNN",
    "ElasticDelays",
    "ElasticDelaysCNN",
    "ElasticMomentumCNN",
    "ElasticResNet",
    "ElasticResNetMemory",
    "ElasticScheduler",
    "ElasticSoftmax",
    "ErrorFeedback",
    "Experiment",
    "KoloskovaClients",
    "KoloskovaExponent",
    "KoloskovaMinibatch",
    "KoloskovaOddData",
    "KoloskovaProfiles",
    "KoloskovaSlowWorker",
    "KoloskovaWorkers",
    "KoloskovaWorstCase",
    "LeashedThreads",
    "LocalAsynchrony",
    "Measurement",
    "MishchenkoLeastSquares",
    "MixML",
    "PartitionedThreads",
    "Reproduction",
    "SparsePreconditioners",
    "Verdict",
    "reproduce",
]
