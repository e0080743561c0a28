"""A point in another process gives the result of a thread, or the caller computes it."""

import csv
import functools
import importlib
import random
import sys
from contextlib import nullcontext

import numba
import numpy as np
import pytest

import asgrad as ag
from asgrad._base.copy_error import CopyError
from asgrad.experiments.comparison.plan_builder import make_plan
from asgrad.experiments.comparison.running import backends, samples
from asgrad.experiments.comparison.settings import ComparisonSettings
from support.copied_code import LOSS, OPTIONS, expect_differences, run_script

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]


@pytest.fixture
def script(tmp_path, monkeypatch):
    with run_script(tmp_path, monkeypatch) as variables:
        yield variables


@pytest.fixture
def local_points(monkeypatch):
    """Has an entry for each point that the caller tunes."""
    calls, make_pool = [], backends.ReplayBackend.make_pool
    monkeypatch.setattr(
        backends.ReplayBackend, "make_pool", lambda *given: calls.append(1) or make_pool(*given)
    )
    return calls


def sweep(cases, **options):
    """Return the final loss of each pair of a problem and a method, in one process."""
    result = ag.sweep(
        lambda case: cases[case][0],
        "fixed",
        lambda case: [cases[case][1]],
        vary={"case": range(len(cases))},
        **OPTIONS | {"on": "processes", "target": 1.0} | options,
    )
    return [point.comparison.cells[0].loss for point in result.points]


def test_views_shared_objects_and_functions_stay_in_processes(script, local_points, tmp_path):
    scaled, helper = script.Scaled(), script.helper
    cases = [
        (script.Layers("float64"), "sync"),
        (script.Layers("float32"), "sync"),
        (script.RowOfGlobal(), "sync"),
        (script.HoldsGlobal(), "sync"),
        (script.Cached(), "sync"),
        (script.GradientInModule(), "sync"),
        (script.LossInModule(), "sync"),
        (script.Bowl(), script.Weighted(lambda _, mode=helper.FAST: 1 * helper.is_fast(mode))),
        (scaled, ("sync", script.Switching(scaled.scale))),
        (script.Bowl(), script.Weighted(lambda delay: 1, [object(), (len, script.count)])),
        (script.Bowl(), script.Weighted(functools.partial(lambda a, delay: a, 1))),
    ]
    with expect_differences():
        assert sweep(cases, out=tmp_path / "run") == pytest.approx([LOSS] * 11, rel=1e-5)
    assert not local_points
    saved = ag.Sweep.load(tmp_path / "run").points[-1].comparison
    assert repr(cases[-1][1].weight) in saved.cells[0].method


def test_caller_computes_the_points_whose_copies_differ(script, local_points):
    cases = [
        (script.Setting(), "sync"),
        (script.Bowl(), ("sync", script.ReadsSetting())),
        (script.Bowl(), script.Weighted(lambda _: csv.field_size_limit() / 3000)),
        (script.Bowl(), script.Weighted(lambda _: 1, script.Shuffled())),
        (script.Bowl(), "sync"),
    ]
    with expect_differences("the problem's gradient"):
        assert sweep(cases) == pytest.approx([LOSS] * 5)
    assert len(local_points) == 4


def test_score_that_reads_a_setting_is_computed_by_the_caller(script):
    def read(problem, x):
        return csv.field_size_limit() + 1e-9 * problem.loss(x)

    score = ag.Score(read, "digits", response="model", greater_is_better=False)
    problem, options = ag.problems.Tridiagonal(4, n_workers=2), OPTIONS | {"metric": score}
    with expect_differences("the problem's score"):
        result = ag.sweep(problem, "fixed", "sync", vary={"seed": [0]}, on="processes", **options)
    assert result.to_frame()["digits"].tolist() == pytest.approx([3000])


def test_default_dtype_applies_and_seeded_modules_stay_in_processes(local_points):
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    def gradient(x):
        return (torch.Tensor(x) + 1e6 - 1e6).numpy()

    torch.manual_seed(0)
    layers = (
        torch.nn.Linear(2, 4),
        torch.nn.BatchNorm1d(4),
        torch.nn.Dropout(),
        torch.nn.Linear(4, 1),
    )
    data = torch.randn(32, 2), torch.full((32, 1), 3.0)
    network = TorchProblem(
        torch.nn.Sequential(*layers), torch.nn.MSELoss(), data, n_workers=2, batch=8
    )
    (expected,) = sweep([(network, "sync")], on="threads")
    local_points.clear()
    torch.set_default_dtype(torch.float64)
    try:
        options = {"x0": np.ones(3), "n_workers": 2, "smoothness": 1}
        bowl = ag.Problem(gradient=gradient, loss=lambda x: x @ x / 2, **options)
        with expect_differences("the problem's gradient"):
            losses = sweep([(bowl, "sync"), (network, "sync")])
    finally:
        torch.set_default_dtype(torch.float32)
    assert losses == pytest.approx([LOSS, expected], rel=1e-6)
    assert len(local_points) == 1


def test_own_random_numbers_are_drawn_by_the_caller(local_points, monkeypatch):
    # The cost estimate computes a number of gradients that depends on the clock.
    monkeypatch.setattr("asgrad.experiments.sweeps.planning.estimate_cost", lambda *_: None)

    def make_case(draw):
        options = {"x0": np.ones(3), "n_workers": 2, "smoothness": 1}
        return ag.Problem(
            gradient=lambda x: x + draw() / 9, loss=lambda x: x @ x, **options
        ), "sync"

    def run(on):
        np.random.seed(0)  # noqa: NPY002
        seeded = make_case(lambda: np.random.random())  # noqa: NPY002
        return sweep([seeded, seeded, make_case(np.random.default_rng(0).random)], on=on)

    with expect_differences("the problem's gradient"):
        found = run("processes")
    assert len(local_points) == 3
    assert found == run("threads")


@pytest.mark.parametrize("has_torch", [False, True])
def test_check_leaves_own_generators_as_they_were(has_torch, tmp_path, monkeypatch):
    monkeypatch.setattr("asgrad.experiments.sweeps.planning.estimate_cost", lambda *_: None)
    source = "import numpy\nrng = numpy.random.default_rng(0)\ndef draw(): return rng.random()"
    (tmp_path / "own_noise.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)

    def make_case(draw):
        options = {"x0": np.ones(3), "n_workers": 2, "smoothness": 1}
        return ag.Problem(gradient=lambda x: x + draw(), loss=lambda x: x @ x, **options), "sync"

    def run(on):
        try:
            draws = [importlib.import_module("own_noise").draw, np.random.RandomState(0).randn]
            draws.append(lambda rng=random.Random(0): rng.random())  # noqa: B008
            if has_torch:
                torch = pytest.importorskip("torch")
                generator = torch.Generator().manual_seed(0)
                draws = [lambda: torch.rand(1, generator=generator).item()]
            return sweep(list(map(make_case, draws)), on=on)
        finally:
            del sys.modules["own_noise"]

    with expect_differences("the problem's gradient"):
        assert run("processes") == run("threads")


def plan(problem):
    return make_plan(ComparisonSettings(problem, "fixed", ["sync"], stepsizes=[0.1], steps=3), {})


@pytest.mark.parametrize(
    ("dtype", "error", "differs"),
    [("float32", 5e-8, False), ("float32", 1e-3, True), ("float64", 5e-8, True)],
)
def test_float32_rounding_is_no_difference_in_a_float64_loss(dtype, error, differs, script):
    original, copy = script.Layers(dtype), script.Layers(dtype)
    original.loss, copy.loss = (lambda x: 0.1), (lambda x: 0.1 * (1 + error))
    with pytest.raises(CopyError, match="loss") if differs else nullcontext():
        samples.check_point(samples.sample_point(plan(original)), plan(copy))
    with pytest.raises(CopyError, match="loss") if differs else nullcontext():
        samples.sample_replays(plan(original))[""](copy)


@pytest.mark.skipif(numba.config.NUMBA_NUM_THREADS < 2, reason="needs two cores")
@pytest.mark.parametrize("name", ["torch", "numba"])
def test_sample_has_one_thread_and_restores_the_number(name, script):
    library, problem = pytest.importorskip(name), script.Bowl()

    def count_threads(x):  # MKL's number can differ from `torch.get_num_threads()`
        lines = library.__config__.parallel_info().splitlines() if name == "torch" else []
        counts = [int(line.split()[-1]) for line in lines if "get_max_threads" in line]
        return max([library.get_num_threads(), *counts])

    problem.loss, before = count_threads, library.get_num_threads()
    library.set_num_threads(2)
    try:
        sample = samples.sample_point(plan(problem))
        assert count_threads(None) == 2
    finally:
        library.set_num_threads(before)
    assert [values[0] for key, values in sample.items() if "'s loss" in key[0]] == [1, 1]


@pytest.mark.skipif(numba.config.NUMBA_NUM_THREADS < 2, reason="needs two cores")
def test_caller_computes_a_point_that_needs_more_threads_than_its_process_has(local_points):
    def gradient(x):
        numba.set_num_threads(2)
        return x

    options = {"x0": np.ones(3), "n_workers": 2, "smoothness": 1}
    bowl = ag.Problem(gradient=gradient, loss=lambda x: x @ x / 2, **options)
    with expect_differences("the problem's gradient"):
        assert sweep([(bowl, "sync")], threads=1) == pytest.approx([LOSS])
    assert len(local_points) == 1
