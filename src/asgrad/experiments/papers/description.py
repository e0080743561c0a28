"""The title, the setting and the figure caption that make an experiment's output self-contained."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING

from asgrad._base.catalog import first_sentence
from asgrad.experiments.papers.experiment import Experiment
from asgrad.experiments.papers.harness.curve_figure import describe_bands
from asgrad.experiments.papers.summary import wrap

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_TITLES = {
    "arXiv 2310.20452": "AsGrad: A Sharp Unified Analysis of Asynchronous-SGD Algorithms",
    "arXiv 2206.08307": (
        "Sharper Convergence Guarantees for Asynchronous SGD for Distributed and Federated Learning"
    ),
    "arXiv 2001.05918": (
        "Elastic Consistency: A General Consistency Model for Distributed Stochastic Gradient "
        "Descent"
    ),
    "arXiv 2206.07638": "Asynchronous SGD Beats Minibatch SGD Under Arbitrary Delays",
    "arXiv 2006.08085": "Optimal Complexity in Decentralized Training",
    "JMLR 24(93), 2023": (
        "Decentralized Learning: Theoretical Optimality and Practical Improvements"
    ),
    "arXiv 2005.06706": "MixML: A Unified Analysis of Weakly Consistent Parallel Learning",
    "arXiv 1905.11845": (
        "Asynchronous Optimization Methods for Efficient Training of Deep Neural Networks with "
        "Guarantees"
    ),
    "arXiv 2203.06638": "Scaling the Wild: Decentralizing Hogwild!-style Shared-memory SGD",
    "FSGDLA, ICDCS 2024": "Federated SGD with Local Asynchrony",
    "arXiv 2111.08617": "CGX: Adaptive System Support for Communication-Efficient Deep Learning",
    "arXiv 2306.06098": "Error Feedback Can Accurately Compress Preconditioners",
    "Leashed-SGD, IPDPS 2021": (
        "Consistent Lock-free Parallel Stochastic Gradient Descent for Fast and Stable Convergence"
    ),
    "ASAP.SGD, ICML 2022": "ASAP.SGD: Instance-based Adaptiveness to Staleness in Asynchronous SGD",
}
"""Full titles by a part of the reference."""
_CHARS_PER_INCH = 14
_LINE_INCHES = 0.16


def find_title(experiment: Experiment) -> str:
    """Return the titles of an experiment's papers, or else its reference or name."""
    titles = [f"{title} ({key})" for key, title in _TITLES.items() if key in experiment.reference]
    return "; ".join(titles) or experiment.reference or experiment.name


def describe_setting(experiment: Experiment, data: str) -> str:
    """Return one sentence on a run with the dataset `data`; for a user's class, its summary."""
    if _is_built_in(experiment):
        return experiment._setting.format(data=data, **vars(experiment))
    return first_sentence(type(experiment))


def format_heading(title: str, setting: str) -> str:
    """Return the first lines of an experiment's output."""
    return f"{wrap(title)}\n{wrap(f'Setting: {setting}') if setting else ''}".strip()


def add_caption(figure: Figure, experiment: Experiment) -> Figure:
    """Explain the panels and bands above `figure`, unless its author has a title or own layout."""
    panels = experiment._panels if _is_built_in(experiment) else ""
    text = f"{panels} {describe_bands(figure)}".strip()
    if text and figure.get_constrained_layout() and not figure.texts:
        lines = textwrap.wrap(text, int(_CHARS_PER_INCH * figure.get_figwidth()))
        figure.set_figheight(figure.get_figheight() + _LINE_INCHES * len(lines))
        figure.suptitle("\n".join(lines), x=0.01, ha="left", fontsize=9)
    return figure


def _is_built_in(experiment: Experiment) -> bool:
    """Return False for a user's class, whose inherited descriptions may be wrong."""
    return type(experiment).__module__.startswith("asgrad.")
