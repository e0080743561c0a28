"""Tests for the summary at the top of a comparison's HTML report."""

from __future__ import annotations

import re

import pytest

import asgrad as ag
from asgrad.experiments.comparison.views.page import summarize_scenario
from asgrad.report import write_page
from support.fake_results import NEVER, comparison, line, race, tie


def summarize(result) -> str:
    return summarize_scenario(result, result.rankings[0])


def test_summary_is_the_verdict():
    assert summarize(tie()) == "Fastest: Pure ASGD or ACE; 6 seeds do not separate them."


@pytest.mark.parametrize(
    ("result", "part"),
    [
        (race(sync=[5] * 6, ace=[10] * 6), "SGD is fastest, 2.0× as fast as ACE."),
        (race(sync=[NEVER] * 6, ace=[50] * 6), "at least 4.0× as fast as Synchronous SGD"),
        (race(sync=[9] * 3, ace=[5] * 3), "too few seeds to rank the methods"),
        (race(ace=[5], pure=[6]), "Synchronous SGD was not compared."),
        (race(ace=[5]), "ACE reaches ‖∇f‖ ≤ 0.3 in 5 s. Synchronous SGD"),
        (
            comparison([line("ace", [5] * 6, gradient_norm=0.1), line("sync", [4] * 6)]),
            "ACE has the best final gradient norm",
        ),
        (comparison([line("ace"), line("sync", chosen=False)]), "Synchronous SGD diverged."),
        (comparison([line("ace", chosen=False)]), "Every method diverged."),
        (
            comparison([line("ace", gradient_norm=0.5), line("sync", gradient_norm=0.6)]),
            "No method improved on the initial model, which has ‖∇f‖ 4.00e-01.",
        ),
        (comparison([line("ace", gradient_norm=0.399)]), "No method clearly improved"),
    ],
)
def test_summary_of_special_cases(result, part):
    assert part in summarize(result)


@pytest.mark.slow
def test_report_gives_each_method_one_name(tmp_path):
    problem = ag.problems.Quadratic([1.0, 0.5], n_workers=2, noise=0.1)
    options = {"stepsizes": [0.1, 0.2], "seeds": 6, "until_time": 60, "target": 0.2}
    result = ag.compare(problem, "fixed:1,4", ["sync", "pure"], **options)
    page = write_page(result, tmp_path / "page.html").read_text("utf-8").partition("<script")[0]
    # Only the record of the setup, the configuration and this sentence have the recipes.
    page = re.sub(r"(?s)<h2>(Setup|Repeating the run)</h2>.*?</section>", "", page)
    text = re.sub(r"(?s)<style>.*?</style>|<[^>]*>|The tuned recipe of [^<]*", " ", page)
    assert "Pure ASGD is fastest" in text
    assert re.findall(r".{20}\b(?:sync|pure)\b", text) == []
