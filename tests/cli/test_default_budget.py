"""Tests of the default time limit, and of the other defaults of `compare` and `sweep`."""

import shutil
import tomllib

import numpy as np
import pytest

import asgrad as ag
from asgrad.cli.default_budget import choose_budget
from asgrad.experiments.comparison.config import CompareConfig
from cli.helpers import asgrad

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]

ROUNDS = "rounds+local-steps:pseudo_gradient=true"
SMALL = "--problem tridiagonal --dim 4 --lr 0.1"


@pytest.mark.parametrize(
    ("times", "method", "seconds"),
    [
        ("fixed:30/150", "sync", 150),
        ("fixed:50/inf", "pure", 50),
        ("fixed:10+links:latency=5+uplink:1/30", "pure", 50),
        ("fixed:20+links:bandwidth=20", "pure", 100),
        ("fixed:1+links:server_bandwidth=16", "pure", 100),
        ("fixed:1+server:step=49", "sync", 50),
        ("fixed:5+mixture:share=1,factor=10", "sync", 50),
        ("fixed:5", "sync+accumulation:n=10", 50),
        ("fixed:1+server:step=25", "pure", 50),
        ("fixed:10", "local-sgd:n=50", 500),
        ("fixed:40", "sync", 40),
        ("fixed:1/inf", "pure", 1),
        ("fixed:1/10", ROUNDS, 10),
        ("exponential:10", "d-psgd", 10),
        ("fixed:1+uplink:100", "pure+top-k:k=1", 3),
    ],
)
def test_budget_holds_sixty_jobs(times, method, seconds):
    problem = ag.problems.Tridiagonal(100, n_workers=2)
    assert choose_budget("compare", problem, times, [method]) == max(600, 60 * seconds)


def test_budget_counts_the_local_steps_of_clients():
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    assert choose_budget("compare", problem, "fixed:5", ["pure"], "steps=4") == 60 * 4 * 5


def test_short_measured_jobs_get_a_short_budget(tmp_path):
    ag.simulate("pure", "fixed:0.125/0.25", n_workers=2, steps=30).save(tmp_path / "run")
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    assert choose_budget("compare", problem, f"from-run:{tmp_path / 'run'}", ["pure"]) == 15


@pytest.mark.parametrize(("method", "seconds"), [("sync", 30), ("pure", 30), ("sync", 700)])
def test_budget_asks_a_time_model_only_for_jobs_of_the_run(method, seconds):
    calls = set()

    class Logged(ag.Times):
        def seconds(self, worker, draw, start):
            calls.add((worker, draw, start))
            return seconds - 5 * worker

    problem, times = ag.problems.Tridiagonal(4, n_workers=2), (Logged(), ag.times.Links(latency=5))
    ag.simulate(method, times, n_workers=2, until_time=60 * seconds, seed=3)
    of_run = calls.copy()
    assert choose_budget("train", problem, times, [method], seed=3) == float(
        f"{60 * (seconds + 10):.2g}"
    )
    assert calls == of_run


def run(words, folder):
    result = asgrad(*words.split(), cwd=folder)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize("command", ["train --on virtual", "compare --methods sync --seeds 1"])
@pytest.mark.parametrize(("limit", "seconds"), [("", 9000), ("--until-time 600", 600)])
def test_run_stores_its_budget(command, limit, seconds, tmp_path):
    run(f"{command} {SMALL} --times fixed:30,150 {limit} --out run", tmp_path)
    assert tomllib.loads((tmp_path / "run/config.toml").read_text())["until_time"] == seconds


def test_sweep_takes_the_largest_budget_and_keeps_it(tmp_path):
    def list_budgets():
        return [p.comparison.horizon.until_time for p in ag.Sweep.load(tmp_path / "run").points]

    options = f"{SMALL} --workers 2 --methods sync --seeds 1 --vary times=fixed:1,fixed:20"
    run(f"sweep {options} --out run", tmp_path)
    assert list_budgets() == [1200, 1200]
    shutil.rmtree(next((tmp_path / "run/points").iterdir()))
    run("sweep --resume run --vary times=fixed:30", tmp_path)
    assert list_budgets() == [1200, 1200, 1200]


@pytest.mark.parametrize(
    ("options", "has_rounds"),
    [({}, True), ({"stepsizes": [0.1]}, False), ({"clients": "epochs=1"}, False)],
)
def test_default_methods_have_a_cache_and_local_steps(options, has_rounds):
    methods = CompareConfig.read(None, options).methods
    assert ("ca2fl" in methods, ROUNDS in methods) == (True, has_rounds)


def test_equal_applies_to_every_split(no_warnings):
    options = {"split": ["label", "dirichlet"], "equal": True, "workers": 4}
    for problem in CompareConfig.read(None, options).build_problems().values():
        assert np.ptp(problem.sample_counts) == 0
