"""Tests of the tables of final values, and of means with their standard deviations."""

from __future__ import annotations

from dataclasses import replace

import pytest

import asgrad as ag
from support.fake_results import NAN, NEVER, comparison, line, race
from support.sweeps import worker_sweep

LOW = [0.80, 0.82, 0.84, 0.80, 0.82, 0.84]
HIGH = [0.81, 0.84, 0.87, 0.84, 0.87, 0.90]  # 1 to 6 points higher


def accuracies(scenario="", **values) -> ag.Comparison:
    """Return a comparison by final accuracy, given each method's value on each seed."""
    lines = []
    for method, finals in values.items():
        cells, settings = line(method, [1.0] * len(finals), panel=scenario)
        cells = [replace(cell, accuracy=finals[cell.seed]) for cell in cells]
        lines.append((cells, settings))
    return comparison(
        lines, "accuracy", name=scenario, is_target_requested=False, accuracy_data="training"
    )


def test_difference_replaces_the_columns_of_the_target():
    result = accuracies(sync=LOW, ace=HIGH)
    header, _, first, second, _, notes = result.to_markdown().splitlines()
    assert header == "| Method | Learning rate | Training accuracy | Difference |"
    assert first == "| ACE | 0.5 | **85.5% (81.0%–90.0%)** | +3.5 (+1.0 to +6.0) |"
    assert second.endswith("| baseline |")
    assert "in percentage points, with a 95% interval" in notes
    assert "85.5%  +3.5 (+1.0 to +6.0)" in str(result)
    assert "target" not in (notes + str(result)).lower()
    assert "| Time (s) | Reached | Speed-up |" in result.to_markdown(metric="time_to_target")


def test_without_the_baseline_differences_refer_to_the_leader():
    text = str(accuracies(pure=LOW, ace=HIGH))
    assert "82.0%  −3.5 (−6.0 to −1.0)" in text
    assert "Difference to the leader" in text


def test_scenarios_stand_side_by_side():
    first = accuracies("a", sync=LOW, ace=HIGH)
    second = accuracies("b", sync=HIGH, ace=LOW)
    result = replace(
        first,
        scenarios=first.scenarios + second.scenarios,
        cells=first.cells + second.cells,
        tuning=replace(first.tuning, settings=first.tuning.settings + second.tuning.settings),
    )
    *rows, _, caption = result.to_markdown(spread="std").splitlines()
    # The sums of squared deviations are 16 and 49.5, with five degrees of freedom.
    assert rows == [
        "| Method | a | b |",
        "| :-- | --: | --: |",
        "| Synchronous SGD | 82.0 ± 1.8% | **85.5 ± 3.1%** |",
        "| ACE | **85.5 ± 3.1%** | 82.0 ± 1.8% |",
        "| *Difference* |  |  |",
        "| ACE | +3.5 (+1.0 to +6.0) | −3.5 (−6.0 to −1.0) |",
        "| *Learning rate* |  |  |",
        "| Synchronous SGD | 0.5 | 0.5 |",
        "| ACE | 0.5 | 0.5 |",
    ]
    assert "mean ± standard deviation over 6 seeds" in caption


@pytest.mark.parametrize(
    ("result", "cell"),
    [
        (race(sync=[100, 100, 400]), "200 ± 170"),
        (race(sync=[7]), "7"),
        (race(sync=[1, 2, NEVER]), "median 2"),
        (race(sync=[1, NEVER, NEVER]), "not reached"),
        (accuracies(sync=[0.8, 0.9, NAN]), "median 80.0% (1 diverged)"),
    ],
)
def test_mean_never_leaves_out_a_seed(result, cell):
    assert f"| 0.5 | {cell} |" in result.to_markdown(spread="std")


def test_sweep_has_means():
    assert "| 16 | 11 ± 1 | 5 ± 1 |" in worker_sweep().to_markdown(spread="std")
    with pytest.raises(ag.AsgradError, match=r"spread.*std"):
        worker_sweep().to_latex(spread="sd")


def test_tuned_values_have_three_digits_except_in_csv():
    parameter = "size=1024,local_stepsize=0.012345678"
    result = comparison([line("fedbuff", parameter=parameter)])
    assert " 0.5 0.0123 size=1024 " in " ".join(str(result).split())
    assert "& 0.5 & 0.0123 & size=1024 &" in result.to_latex()
    assert parameter in result.to_csv()


def test_constant_in_the_loss_keeps_values_apart():
    problem = ag.Problem(
        gradient=lambda x: x - 1, loss=lambda x: 5000 + (x[0] - 1) ** 2, dim=1, n_workers=1
    )
    options = {"stepsizes": [0.5], "seeds": 1, "steps": 2, "target": 5000.25}
    result = ag.compare(problem, "fixed", "sync", **options)
    assert "from 5001 to 5000.25," in str(result)
    assert "loss ≤ 5000.25" in result.to_markdown()
    assert all("5000.06" in text for text in (str(result), result.to_markdown()))
