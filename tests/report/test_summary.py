"""Tests for the summary at the top of the HTML report."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from asgrad._display.page.paper_results import PaperResults
from asgrad._display.page.training import summarize_training
from asgrad.experiments.comparison.views.page_summary import summarize_scenario
from support.fake_results import NAN, NEVER, comparison, line


def summary_of(*lines, values=None, **changes) -> str:
    """Return the summary of these lines. `values` are each method's final values per seed."""
    result = comparison(list(lines), **changes)
    result.cells = [
        SimpleNamespace(panel="", method=method, chosen=True, gradient_norm=value)
        for method, items in (values or {row.method: [row.gradient_norm] for row in lines}).items()
        for value in items
    ]
    return summarize_scenario(result, result.scenarios[0])


def at(method: str, norm: float, time: float, **changes):
    """Return a line with a final gradient norm and a time to target."""
    return line(method, gradient_norm=norm, times_to_target=[(time, time, time)], **changes)


def test_summary_compares_with_synchronous_sgd():
    text = summary_of(at("ace", 0.1, 20.0), at("pure", 0.12, 10.0), at("sync", 0.2, 50.0))
    assert text == (
        "Pure ASGD reaches ‖∇f‖ ≤ 0.3 first, in 10 s; synchronous SGD needs 50 s, 5.0× as "
        "long. ACE ends at the best gradient norm, 1.00e-01; tuned synchronous SGD ends at "
        "2.00e-01, 2 times as high."
    )


@pytest.mark.parametrize(
    ("lines", "part"),
    [
        (
            [at("sync", 0.1, 5.0), at("ace", 0.2, 9.0)],
            "in 5 s. Synchronous SGD ends at the best gradient norm, 1.00e-01; ACE ",
        ),
        ([at("ace", 0.1, 5.0), at("sync", 0.2, NEVER)], "synchronous SGD does not reach it."),
        ([at("ace", 0.1, 5.0), at("pure", 0.2, 6.0)], "synchronous SGD was not compared."),
        ([at("ace", 0.1, 5.0), line("sync", stepsize=NAN)], "; synchronous SGD diverged."),
        ([line("ace", stepsize=NAN)], "Every method diverged"),
        (
            [at("ace", 0.5, NEVER, helps=False), at("sync", 0.6, NEVER, helps=False)],
            "No method improved on the initial model. The best, ACE, went from ‖∇f‖ 4.00e-01 "
            "to 5.00e-01.",
        ),
        (
            [at("ace", 0.399, NEVER, helps=False)],
            "No method clearly improved on the initial model. The best, ACE, went from ‖∇f‖ "
            "4.00e-01 to 3.99e-01.",
        ),
    ],
)
def test_summary_of_special_cases(lines, part):
    assert part in summary_of(*lines)


def test_overlapping_seed_ranges_are_reported():
    lines = [at("ace", 0.1, 5.0), at("sync", 0.2, 9.0)]
    apart = summary_of(*lines, values={"ace": [0.09, 0.1, 0.11], "sync": [0.15, 0.2, 0.3]})
    mixed = summary_of(*lines, values={"ace": [0.09, 0.1, 0.16], "sync": [0.15, 0.2, 0.3]})
    # The first method ends higher with every seed.
    later = summary_of(*lines[::-1], values={"ace": [0.09, 0.1, 0.11], "sync": [0.15, 0.2, 0.3]})
    assert "within the range over seeds" not in later
    assert "; ACE ends at 1.00e-01 as well." in summary_of(
        at("sync", 0.1, 5.0), at("ace", 0.1, 5.0)
    )
    assert "within the range over seeds" not in apart
    assert "within the range over seeds" in mixed


def test_training_summary_reports_change_in_loss():

    def summary_for(loss) -> str:
        none = np.full(len(loss), NAN)
        trace = SimpleNamespace(n_steps=1000, header=SimpleNamespace(end_time=2.5))
        run = SimpleNamespace(
            trace=trace, status="time", loss=np.array(loss), gradient_norm=none, accuracy=none,
            test_loss=none,
        )  # fmt: skip
        return summarize_training(run)

    prefix = "Training reached its time limit after 1,000 steps in 2.5 s."
    assert summary_for([2.0, 1.0]) == f"{prefix} The loss decreased: loss 2 → 1."
    assert summary_for([2.0, 3.0]) == f"{prefix} The loss did not decrease: loss 2 → 3."
    assert "The loss decreased by less than 1%: loss 2 → 1.99." in summary_for([2.0, 1.99])
    assert summary_for([]) == f"{prefix} The model was not evaluated."


def test_single_method_is_not_ranked():
    assert summary_of(at("ace", 0.1, 5.0)) == (
        "ACE reaches ‖∇f‖ ≤ 0.3 in 5 s. ACE ends at gradient norm 1.00e-01; synchronous SGD "
        "was not compared."
    )


@pytest.mark.parametrize(
    ("verdicts", "together"),
    [
        (["holds"], []),
        (["holds", "does not hold"], ["Claims reproduced: 1 of 2."]),
        (["reproduced", "partly reproduced", "reproduced"], ["Claims reproduced: 2 of 3."]),
        (["cannot be judged", "holds by step but not by time"], ["Claims reproduced: 0 of 2."]),
    ],
)
def test_paper_summary_counts_reproduced_claims(verdicts, together, tmp_path):
    (tmp_path / "settings.toml").write_text('experiment = "e"\npaper = "p"\ncommand = "c"\n')
    rows = [f"{verdict},faster,by time 2" for verdict in verdicts]
    (tmp_path / "verdicts.csv").write_text("\n".join(["verdict,claim,measured", *rows]) + "\n")
    items = [f"{verdict.capitalize()}: faster (by time 2)." for verdict in verdicts]
    assert PaperResults.read(tmp_path).verdicts == together + items


@pytest.mark.parametrize("left", [0, 40, 55])
def test_truncated_verdicts_are_rejected(left, tmp_path, error_line):
    """Truncated before the header, within a row and within a quoted cell."""
    (tmp_path / "settings.toml").write_text('experiment = "e"\npaper = "p"\ncommand = "c"\n')
    contents = 'claim,verdict,measured,rule\nfaster,holds,"by time 2, by step 1",above 1\n'
    (tmp_path / "verdicts.csv").write_text(contents[:left])
    assert "is damaged: settings.toml or verdicts.csv" in error_line(
        lambda: PaperResults.read(tmp_path)
    )
