"""The answer on top of a page, also where it is a poor one."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from asgrad.report.page.paper import PaperResults
from asgrad.report.page.sections.summary import summarize_scenario, summarize_training
from made_up import NAN, NEVER, comparison, line


def said(*lines, values=None, **changes) -> str:
    """What is said of these lines; `values` are those of the seeds, by method."""
    found = comparison(list(lines), **changes)
    found.cells = [
        SimpleNamespace(panel="", method=method, chosen=True, gradient_norm=value)
        for method, each in (values or {one.method: [one.gradient_norm] for one in lines}).items()
        for value in each
    ]
    return summarize_scenario(found, found.panels[0])


def at(method: str, norm: float, time: float, **changes):
    """A line that ends at a norm and reaches the target at a time."""
    return line(method, gradient_norm=norm, times_to_target=[(time, time, time)], **changes)


def test_who_is_first_stands_beside_synchronous_sgd():
    """By how much, and how much sooner."""
    text = said(at("ace", 0.1, 20.0), at("pure", 0.12, 10.0), at("sync", 0.2, 50.0))
    assert text == (
        "ace is first, with ‖∇f‖ 1.00e-01; tuned synchronous SGD ends at 2.00e-01, 2 times as "
        "high. Soonest at ‖∇f‖ ≤ 3.00e-01: pure, after 10 s; synchronous SGD needs 50 s, 5 times "
        "as long."
    )


@pytest.mark.parametrize(
    ("lines", "part"),
    [
        ([at("sync", 0.1, 5.0), at("ace", 0.2, 9.0)], "sync is first, with ‖∇f‖ 1.00e-01; ace "),
        ([at("ace", 0.1, 5.0), at("sync", 0.2, NEVER)], "synchronous SGD never gets there."),
        ([at("ace", 0.1, 5.0), at("pure", 0.2, 6.0)], "synchronous SGD was not compared."),
        ([at("ace", 0.1, 5.0), line("sync", stepsize=NAN)], "; synchronous SGD diverged."),
        ([line("ace", stepsize=NAN)], "Nothing came of it: every method diverged"),
        (
            [at("ace", 0.5, NEVER, helps=False), at("sync", 0.6, NEVER, helps=False)],
            "Nothing helped: no method ends better than it began. The best, ace, went from ‖∇f‖ "
            "4.00e-01 to 5.00e-01.",
        ),
        (
            [at("ace", 0.399, NEVER, helps=False)],
            "no method ends clearly better than it began. The best, ace, went from ‖∇f‖ 4.00e-01 "
            "to 3.99e-01.",
        ),
    ],
)
def test_other_endings_are_told_as_they_are(lines, part):
    """Where sync is first, absent, or never there; where nothing helped, or everything diverged."""
    assert part in said(*lines)


def test_an_order_on_which_the_seeds_disagree_is_called_so():
    """The first's worst seed is worse than the other's best."""
    lines = [at("ace", 0.1, 5.0), at("sync", 0.2, 9.0)]
    apart = said(*lines, values={"ace": [0.09, 0.1, 0.11], "sync": [0.15, 0.2, 0.3]})
    mixed = said(*lines, values={"ace": [0.09, 0.1, 0.16], "sync": [0.15, 0.2, 0.3]})
    # ace is there first, and ends higher with every seed.
    later = said(*lines[::-1], values={"ace": [0.09, 0.1, 0.11], "sync": [0.15, 0.2, 0.3]})
    assert "within the spread of the seeds" not in later
    assert "; ace ends at 1.00e-01, as well." in said(at("sync", 0.1, 5.0), at("ace", 0.1, 5.0))
    assert "within the spread of the seeds" not in apart
    assert "within the spread of the seeds" in mixed


def test_a_training_that_did_not_help_is_called_so():
    """Its loss rose; one that was never evaluated has no verdict."""

    def told(loss) -> str:
        none = np.full(len(loss), NAN)
        trace = SimpleNamespace(n_steps=1000, header=SimpleNamespace(end_time=2.5))
        run = SimpleNamespace(
            trace=trace, status="time", loss=np.array(loss), gradient_norm=none, accuracy=none,
            test_loss=none,
        )  # fmt: skip
        return summarize_training(run)

    began = "The training ran for its time: 1,000 steps in 2.5 s."
    assert told([2.0, 1.0]) == f"{began} The loss fell: loss 2 → 1."
    assert told([2.0, 3.0]) == f"{began} It did not help, the loss did not fall: loss 2 → 3."
    assert "the loss fell by less than 1%: loss 2 → 1.99." in told([2.0, 1.99])
    assert told([]) == f"{began} Nothing was evaluated."


def test_a_method_alone_is_not_called_the_first():
    """There is nobody to be ahead of."""
    assert said(at("ace", 0.1, 5.0)) == (
        "ace ends at ‖∇f‖ 1.00e-01; synchronous SGD was not compared. It is at ‖∇f‖ ≤ 3.00e-01 "
        "after 5 s."
    )


@pytest.mark.parametrize(
    ("verdicts", "together"),
    [
        (["holds"], []),
        (["holds", "does not hold"], ["Of 2 claims 1 holds."]),
        (["holds", "does not hold", "holds"], ["Of 3 claims 2 hold."]),
        (["cannot be judged", "holds by step but not by time"], ["Of 2 claims none holds."]),
    ],
)
def test_of_a_paper_it_says_first_how_many_claims_hold(verdicts, together, tmp_path):
    """Then each claim, with its verdict."""
    (tmp_path / "settings.toml").write_text('experiment = "e"\npaper = "p"\ncommand = "c"\n')
    rows = [f"{verdict},faster,by time 2" for verdict in verdicts]
    (tmp_path / "verdicts.csv").write_text("\n".join(["verdict,claim,measured", *rows]) + "\n")
    each = [f"{verdict.capitalize()}: faster (by time 2)." for verdict in verdicts]
    assert PaperResults.of(tmp_path).verdicts == together + each


@pytest.mark.parametrize("left", [0, 40, 55])
def test_verdicts_that_were_cut_are_refused(left, tmp_path, refused):
    """Before the first row, in the middle of a row, and of a cell in quotes."""
    (tmp_path / "settings.toml").write_text('experiment = "e"\npaper = "p"\ncommand = "c"\n')
    whole = 'claim,verdict,measured,rule\nfaster,holds,"by time 2, by step 1",above 1\n'
    (tmp_path / "verdicts.csv").write_text(whole[:left])
    assert "is damaged: settings.toml or verdicts.csv" in refused(lambda: PaperResults.of(tmp_path))
