"""Tests for the summary at the top of a comparison's HTML report."""

from __future__ import annotations

import pytest

from asgrad.experiments.comparison.views.page_summary import summarize_scenario
from support.fake_results import NEVER, comparison, line, race, tie


def summarize(result) -> str:
    return summarize_scenario(result, result.scenarios[0])


def test_summary_is_the_verdict():
    assert summarize(tie()) == (
        "No clear winner among Pure ASGD and ACE (6 seeds; more may separate them). Pure ASGD is "
        "faster than Synchronous SGD: 2.5× (2.5–2.5). The target is ‖∇f‖ ≤ 0.3."
    )


@pytest.mark.parametrize(
    ("result", "part"),
    [
        (race(sync=[5] * 6, ace=[10] * 6), "ACE is slower than Synchronous SGD: 0.50×"),
        (race(sync=[NEVER] * 6, ace=[50] * 6), "Synchronous SGD: at least 4.0×"),
        (race(sync=[9] * 3, ace=[5] * 3), "too few seeds to rank the methods"),
        (race(ace=[5], pure=[6]), "Synchronous SGD was not compared."),
        (race(ace=[5]), "ACE reaches ‖∇f‖ ≤ 0.3 in 5 s. Synchronous"),
        (
            comparison([line("ace", [5] * 6, gradient_norm=0.1), line("sync", [4] * 6)]),
            "ACE has the best final gradient norm",
        ),
        (comparison([line("ace"), line("sync", chosen=False)]), "Synchronous SGD diverged."),
        (comparison([line("ace", chosen=False)]), "Every method diverged"),
        (
            comparison([line("ace", gradient_norm=0.5), line("sync", gradient_norm=0.6)]),
            "No method improved on the initial model, which has ‖∇f‖ 4.00e-01.",
        ),
        (comparison([line("ace", gradient_norm=0.399)]), "No method clearly improved"),
    ],
)
def test_summary_of_special_cases(result, part):
    assert part in summarize(result)
