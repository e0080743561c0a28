"""A sweep copies the user's objects only on request."""

import sys
from dataclasses import dataclass

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.experiments.comparison.replays.user_code import has_user_code
from asgrad.experiments.comparison.running import cost
from asgrad.experiments.sweeps import planning, point_workers, remote_point
from asgrad.methods.recipes import parse_recipe
from asgrad.times import parse_times
from compat.command_line import command

pytestmark = pytest.mark.usefixtures("no_figures")
PLUGIN = """
import asgrad as ag

class Mine(ag.methods.Pure):
    name = "mine"

class Steady(ag.Times):
    name = "steady"
    def seconds(self, worker, draw, start):
        return 1.0

class Plain(ag.Estimator):
    name = "plain"
    def compute(self, job):
        job.send(job.gradient(job.x))
"""
LINE = "--with own.py sweep --problem tridiagonal --lr 0.1 --seeds 2 --metric loss --steps 5 "
LINE += "--vary workers=2,3 --threads 2"


@pytest.fixture
def counts(monkeypatch, tmp_path, no_plugins):
    """The numbers of processes that sweeps would start. They then run on threads."""
    requested = []
    monkeypatch.setattr(point_workers, "LocalProcesses", lambda *given: requested.append(given[3]))
    monkeypatch.setattr(sys.modules["asgrad.engine.replay.replay"], "cpu_count", lambda: 2)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(PLUGIN)
    return requested


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--methods sync", [2]),
        ("--methods sync,mine", []),
        ("--methods sync+plain", []),
        ("--methods sync --times steady", []),
        ("--methods mine --on processes", [2]),
    ],
)
def test_long_command_copies_user_code_only_on_request(flags, expected, counts, monkeypatch):
    monkeypatch.setattr(cost, "_time_bookkeeping", lambda: 9)
    command(f"{LINE} {flags}")
    assert counts == expected


@pytest.mark.slow
def test_long_command_with_user_code_names_the_option(counts, monkeypatch):
    texts = []
    monkeypatch.setattr(cost, "_time_bookkeeping", lambda: 200)
    monkeypatch.setattr(cost, "warn", lambda text, stacklevel: texts.append(text))
    command(f"{LINE} --methods mine")
    assert ["(--on processes)" in text for text in texts] == [True]


@pytest.mark.slow
@pytest.mark.parametrize(("hours", "is_accepted"), [(1.5, True), (3, False)])
def test_guard_counts_user_code_as_running_in_one_process(hours, is_accepted, counts, monkeypatch):
    seconds = 1800.0 * hours  # of each of the two points, all of it serial
    estimate = cost.ComparisonCost(1, 1, seconds, 1, serial_seconds=seconds)
    monkeypatch.setattr(planning, "estimate_cost", lambda *_: estimate)
    if is_accepted:
        command(f"{LINE} --methods mine")
    else:
        with pytest.raises(AssertionError, match="this would take"):
            command(f"{LINE} --methods mine")
    assert not counts


@pytest.mark.slow
@pytest.mark.parametrize(("method", "is_sent"), [("sync", False), ("mine", True)])
def test_plugin_is_sent_only_if_a_point_uses_it(method, is_sent, counts, monkeypatch):
    packed, pack = [], remote_point.pack_task
    monkeypatch.setattr(remote_point, "pack_task", lambda *a: packed.append(pack(*a)) or packed[-1])
    command(f"{LINE} --methods {method} --on processes")
    _, payload = packed[0]
    assert (b"Steady" in payload.data) == is_sent


@pytest.mark.parametrize(("threads", "expected"), [(None, [1]), (2, [2])])
def test_problem_on_a_gpu_defaults_to_one_process(threads, expected, counts, monkeypatch):
    monkeypatch.setattr(ag.problems.Tridiagonal, "_is_on_accelerator", True)
    options = {"stepsizes": [0.1], "seeds": 1, "steps": 5, "metric": "loss", "progress": False}
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    vary = {"seed": [0, 1]}
    ag.sweep(problem, "fixed", "sync", vary=vary, on="processes", threads=threads, **options)
    assert counts == expected


def test_built_in_objects_are_not_user_code():
    features = np.random.default_rng(0).normal(size=(40, 3))
    labels, options = np.sign(features[:, 0]), {"n_workers": 2, "batch": 4}
    problems = [
        ag.problems.Tridiagonal(4, n_workers=2),
        ag.problems.Logistic(features, labels, **options),
        ag.problems.Logistic(sparse.csr_array(features), labels, split="label", **options),
        ag.problems.Softmax("digits", test=0.2, **options),
        ag.problems.Perceptron("digits", **options),
    ]
    recipes = [parse_recipe("", text) for text in ("fedavg", "d-psgd", "pure+top-k:k=1+adam")]
    others = parse_times("", "exponential+server:0.1"), np.random.default_rng(0)
    assert [value for value in [*problems, *recipes, *others] if has_user_code(value)] == []


def test_user_code_is_found_inside_built_in_objects():
    class Steady(ag.Times):
        def seconds(self, worker, draw, start):
            return 1.0

    @dataclass(frozen=True)
    class Preset(ag.methods.recipes.Named):
        def build(self):
            return ag.Recipe(ag.methods.Pure())

    values = [
        ag.Problem(gradient=lambda x: x, loss=np.sum, dim=1, n_workers=1),
        ag.Score(np.dot, "dot"),
        parse_times("", (Steady(), ag.times.ServerTime(0.1))),
        Preset().recipe,
        [].append,
        type("Generated", (ag.methods.Pure,), {})(),
    ]
    assert [value for value in values if not has_user_code(value)] == []


@pytest.mark.parametrize("call", [ag.compare, ag.sweep])
@pytest.mark.parametrize("limit", [{"until_time": 40}, {"until_time": 400, "steps": 10}])
def test_own_times_are_asked_only_for_the_jobs_of_the_methods(call, limit):
    draws = set()

    class Logged(ag.Times):
        def seconds(self, worker, draw, start):
            draws.add(draw)
            return [1.0, 4.0][worker]

    options = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", "progress": False} | limit
    options["evaluation_jitter"] = False  # its default reads durations, and ignores errors
    options |= {"vary": {"seed": [0]}} if call is ag.sweep else {}
    call(ag.problems.Tridiagonal(4, n_workers=2), Logged(), ["sync"], **options)
    assert max(draws) in (9, 10)  # ten rounds of 4 s, and the jobs that the last one starts


@pytest.mark.slow
def test_log_of_a_synchronous_run_suffices_for_costly_evaluations():
    class Logged(ag.Times):
        def seconds(self, worker, draw, start):
            return [[1.0] * 11, [4.0] * 11][worker][draw]

    problem = ag.problems.Perceptron("digits", n_workers=2, gradient_norm=False)
    options = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", "progress": False}
    result = ag.compare(problem, Logged(), ["sync"], until_time=40, **options)
    assert [trace.n_steps for trace in result.traces.values()] == [10]


def test_built_in_problem_on_a_table_is_no_user_code(tmp_path):
    rows = (f"{i / 7},{'xyz'[i % 3]},{i % 2}" for i in range(40))
    (path := tmp_path / "t.csv").write_text("\n".join(["size,town,y", *rows]))
    sources = path, pd.read_csv(path)
    assert not has_user_code([ag.problems.Logistic(each, label="y", test=0.2) for each in sources])
