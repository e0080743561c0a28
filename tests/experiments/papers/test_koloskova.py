"""The experiments on Sharper Guarantees, against plain NumPy loops."""

import numpy as np
import pytest

import asgrad as ag
from asgrad import papers
from asgrad.experiments.papers.harness.multi_run import MeasuredRuns
from asgrad.experiments.papers.reproduce import load_problems
from asgrad.experiments.papers.slow_clients import ClientCase
from asgrad.experiments.papers.worst_case import BoundCurve

pytestmark = pytest.mark.slow


def list_steps(trace):
    """Return the worker and the read step of each step's gradient."""
    jobs = trace.contributions.job[np.argsort(trace.contributions.first_step)]
    return zip(trace.jobs.worker[jobs], trace.jobs.read_step[jobs], strict=True)


@pytest.mark.slow
def test_worst_case_brackets_a_quadratic(tmp_path):
    run = papers.reproduce("koloskova-worst-case:slower=10,workers=3", out=tmp_path / "run")
    trace = ag.simulate("pure", ag.times.Fixed((1.0,) * 9 + (10.0,)), n_workers=10, steps=2000)
    rules = {
        "constant": lambda delay: 1 / (2 * np.sqrt(90 * 10)),
        "adaptive": lambda delay: 1 / 20 if delay <= 10 else 1 / (4 * delay),
    }
    for name, rule in rules.items():
        x = [np.sqrt(2)]
        stepsizes = []
        for step, (_, read) in enumerate(list_steps(trace)):
            stepsizes.append(rule(step - read))
            x.append(x[-1] - stepsizes[-1] * x[read])
        expected = 2000 * np.average(np.square(x[:-1]), weights=stepsizes)
        measured = run.found.measured[BoundCurve(name, "τ_max")]
        assert measured["lower"][0] == pytest.approx(expected)
        assert expected < measured["upper"][0] < np.inf
    assert run.verdicts[0].status == "inconclusive"  # one point has no exponent
    assert run.figure.is_file()


@pytest.mark.slow
def test_error_and_delays_of_slow_clients():
    experiment = papers.KoloskovaClients(steps=1000, stepsizes=0.004)
    (row,) = experiment.measure(ClientCase("all outliers", 3.0, 7), "")
    times = ag.times.Fixed((3.0,) * 100 + (1.0,) * 900)
    trace = ag.simulate("random:concurrency=100", times, n_workers=1000, steps=1000, seed=7)
    x = [np.array([1.0, 0.0, 1.0, 0.0])]
    delays = []
    for step, (worker, read) in enumerate(list_steps(trace)):
        x.append(x[-1] - 0.004 * (x[read] - 5 * (worker < 100)))
        if worker < 100:
            delays.append(step - read)
    assert row["error"] == pytest.approx(np.square(np.array(x[:-1:5]) - 0.5).sum(axis=1).mean())
    assert row["mean_delay"] == pytest.approx(np.mean(delays))
    assert row["largest_delay"] == max(delays)


def test_clients_are_tuned_on_other_seeds():
    """Only the tuning seed prefers the middle stepsize, at which slow outliers triple the error."""
    experiment = papers.KoloskovaClients(slower=5, stepsizes=(1, 2, 3), tuning_seeds=1, seeds=6)
    found = MeasuredRuns()
    for case in experiment.cases(found):
        errors = [0.1, 3 if case.slow == "all outliers" else 1, 9] if case.seed else [2, 1, 2]
        found.measured[case] = {
            "stepsize": experiment.stepsizes,
            "error": errors,
            "mean_delay": [1] * 3,
            "largest_delay": [case.slowdown] * 3,
        }
    results = [(v.status, v.measurements[0].ours) for v in experiment.judge(found)]
    assert results == [("reproduced", "1"), ("holds", "3"), ("holds", "1")]
    assert experiment.draw(found).axes[0].lines[1].get_ydata().tolist() == [1, 3]


def test_default_start_is_neutral(error_line):
    problem = papers.KoloskovaOddData(slower=5).question("")["problem"]["slow, 5×"]
    assert problem.full_gradient(problem.x0) == pytest.approx([0.5, -0.5, 0.5, -0.5])
    assert "neutral" in error_line(lambda: papers.KoloskovaOddData(start="middle"))


@pytest.mark.slow
def test_stored_run_without_a_start_keeps_ones(tmp_path):
    spec = "koloskova-odd-data:steps=100,seeds=1,slower=5"
    old = papers.reproduce(f"{spec},start=ones", out=tmp_path / "run", threads=1)
    path = old.folder / "settings.toml"
    lines = path.read_text("utf-8").splitlines()
    path.write_text("\n".join(line for line in lines if "start" not in line), "utf-8")
    assert load_problems(old.folder, [])["slow, 5×"].x0.tolist() == [1, 1, 1, 1]
    again = papers.reproduce(spec, out=old.folder, threads=1)
    assert again.verdicts == old.verdicts
    assert "stored run's start=ones" in again.notes[-1]
