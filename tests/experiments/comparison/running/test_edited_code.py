"""Resuming notices edited code, also in an unfinished run."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.methods import TuningRange

pytestmark = pytest.mark.slow
OPTIONS = {"until_time": 12, "evaluations": 6, "seeds": [1], "metric": "loss", "force": True}
QUADRATIC = ag.problems.Quadratic([1.0, 0.3], n_workers=3, noise=0.05)


@pytest.fixture(params=["compare", "grid", "sweep"])
def run(request, tmp_path):
    """Return a function that runs in one folder, and resumes from its second call on."""

    def run(problem, method):
        options = {"out": tmp_path / "run", "resume": any(tmp_path.glob("run*")), **OPTIONS}
        if request.param == "sweep":
            return ag.sweep(problem, "linear", [method], vary={"window": [0.2]}, **options)
        protocol = "grid" if request.param == "grid" else None
        return ag.compare(problem, "linear", [method], protocol=protocol, **options)

    return run


class Plain(ag.Estimator):
    def compute(self, job):
        job.send(job.gradient(job.x))


def make_recipe(factor):
    @dataclass(frozen=True)
    class Mine(ag.Estimator):
        weight: float = 1.0

        def compute(self, job):
            job.send(factor * self.weight * job.gradient(job.x))

        def tuning_range(self, n_workers):
            return TuningRange("weight", [0.25, 0.5], 0.25, 0.5)

    return "pure", Mine()


def make_problem(shift):
    """The fingerprint probes only the first and the last worker."""
    return ag.Problem(
        gradient=lambda x, worker: x - 1 - shift() * (worker == 1),
        loss=lambda x: np.sum((x - 1) ** 2),
        dim=2,
        n_workers=3,
    )


@pytest.mark.long
def test_edited_estimator_is_rejected(run, error_line):
    run(QUADRATIC, make_recipe(1))
    assert "factor changed" in error_line(lambda: run(QUADRATIC, make_recipe(1.01)))
    assert run(QUADRATIC, make_recipe(1)).complete


@pytest.mark.long
def test_edit_is_noticed_after_an_interruption(run, error_line, monkeypatch):
    save_piece = ComparisonWriter.save_piece

    def save_and_interrupt(*arguments):
        save_piece(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(ComparisonWriter, "save_piece", save_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            run(QUADRATIC, make_recipe(-1))
    assert "factor changed" in error_line(lambda: run(QUADRATIC, make_recipe(1)))
    assert run(QUADRATIC, make_recipe(-1)).complete


def test_edited_problem_is_rejected(run, error_line):
    run(make_problem(lambda: 0.5), "rennala")
    edited = make_problem(lambda: 0.0)
    assert "gradient.shift() changed" in error_line(lambda: run(edited, "rennala"))


@pytest.mark.parametrize(("evaluations", "n_own"), [(2, 0), (20, 0), (2, 4), (20, 4)])
def test_jobs_with_time_for_one_and_a_half_runs_finish(evaluations, n_own, tmp_path, error_line):
    state = {"left": np.inf, "shift": 0.0}

    def gradient(x, worker):
        state["left"] -= 1
        if state["left"] < 0:
            raise KeyboardInterrupt
        return x - 1 - state["shift"] * (worker == 1)

    problem = ag.Problem(gradient=gradient, loss=lambda x: np.sum((x - 1) ** 2), dim=2, n_workers=3)
    own = [type(f"Own{i}", (Plain,), {"name": f"own{i}"})() for i in range(n_own)]
    methods = [("pure", part) for part in own] or ["sync", "pure", "sync+adam", "pure+adam"]
    options = {"stepsizes": [0.01], "gradients": 1500, "metric": "loss", "seeds": 1, "threads": 1}
    options |= {"evaluations": evaluations, "out": tmp_path / "run", "resume": "auto"}

    def run_job():
        state["left"] = 1.5 * 1500
        with suppress(KeyboardInterrupt):
            return ag.compare(problem, "linear", methods, **options).complete
        return False

    assert [run_job(), run_job()] == [False, False]
    state["shift"] = 0.1
    assert "state['shift'] changed" in error_line(run_job)
    state["shift"] = 0.0
    # A run that meets the default target at once is repeated with denser evaluations.
    assert any(run_job() for _ in range(6))


def test_change_that_the_digest_cannot_see_is_noticed(tmp_path, error_line):
    def compare(factor, **options):
        path.write_text(str(factor))
        options |= {"stepsizes": [0.1], "out": tmp_path / "run", "resume": "auto"}
        ag.compare(QUADRATIC, "linear", [("pure", Reads())], **OPTIONS | options)

    class Reads(ag.Aggregator):
        def direction(self, server, total):
            return total * float(path.read_text())

    path = tmp_path / "factor.txt"
    compare(1)
    text = error_line(lambda: compare(0.5))
    assert "the first steps of pure+Reads changed" in text
    assert "ignore_changes=True" in text
    compare(0.5, ignore_changes=True)
    compare(0.5, recompute="pure+Reads")
    compare(0.5)


def test_edit_that_needs_a_delay_is_noticed_in_an_unfinished_run(tmp_path, error_line, monkeypatch):
    """The first step of a run has no delay, and the first evaluation is too late to repeat."""
    powers, save_piece = [1], ComparisonWriter.save_piece

    class Discounted(ag.Aggregator):
        def receive(self, server, message, job):
            return message / (1 + server.step - job.step) ** powers[0]

    def save_and_interrupt(*arguments):
        save_piece(*arguments)
        raise KeyboardInterrupt

    def compare():
        options = {"clients": "steps=10,stepsize=0.02", "stepsizes": [0.3], "steps": 30}
        options |= {"evaluations": 2, "seeds": 2, "out": tmp_path / "run", "resume": "auto"}
        ag.compare(QUADRATIC, "linear", [("pure", Discounted())], metric="loss", **options)

    with monkeypatch.context() as patch:
        patch.setattr(ComparisonWriter, "save_piece", save_and_interrupt)
        with suppress(KeyboardInterrupt):
            compare()
    powers[0] = 2
    assert "powers changed" in error_line(compare)


def test_method_without_results_may_be_corrected(tmp_path):
    def compare(factor):
        options = {"stepsizes": [0.1], "out": tmp_path / "run", "resume": "auto", "threads": 1}
        return ag.compare(QUADRATIC, "linear", ["sync", make_recipe(factor)], **OPTIONS | options)

    def interrupt(writer, key, result, method):
        if key.method != "sync":
            raise KeyboardInterrupt
        save_piece(writer, key, result, method)

    save_piece = ComparisonWriter.save_piece
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ComparisonWriter, "save_piece", interrupt)
        with suppress(KeyboardInterrupt):
            compare(-1)
    assert compare(1).complete


@pytest.mark.long
def test_unseeded_problem_resumes_with_a_warning(run):
    problem = make_problem(np.random.default_rng(0).normal)
    run(problem, "pure")
    with pytest.warns(AsgradWarning, match="cannot notice a changed file"):
        assert run(problem, "pure").complete


@pytest.mark.long
def test_rejected_resume_leaves_a_sweep_complete(tmp_path, error_line):
    def sweep(factor, **options):
        options |= {"vary": {"window": [0.2]}, "out": tmp_path / "run", **OPTIONS}
        return ag.sweep(QUADRATIC, "linear", [make_recipe(factor)], **options)

    before = str(sweep(1))
    assert "factor changed" in error_line(lambda: sweep(2, resume=True, target=-100))
    assert str(ag.Sweep.load(tmp_path / "run")) == before


def test_loss_of_a_module_may_be_renamed_and_moved_but_not_edited(tmp_path, error_line):
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    def compare(module, name, body):
        exec(f"def {name}(out, y): return {body}", variables := {"__name__": module})
        data = torch.eye(4), torch.ones(4, 1)
        problem = TorchProblem(layer, variables[name], data, n_workers=2, batch=2)
        options = {"stepsizes": [0.1], "out": tmp_path / "run", "resume": "auto"}
        return ag.compare(problem, "linear", "pure", **OPTIONS | options).to_frame()

    layer, squares = torch.nn.Linear(4, 1), "((out - y) ** 2).mean()"
    assert compare("script", "mine", squares).equals(compare("losses", "squares", squares))
    assert "loss() changed" in error_line(lambda: compare("losses", "squares", f"2 * {squares}"))
