"""Tests of `asgrad certify`."""

from __future__ import annotations

import re

import pytest

import asgrad as ag
from asgrad.experiments.comparison.config import CompareConfig
from cli.helpers import asgrad, get_error, get_json

pytestmark = pytest.mark.slow


def test_trace_uses_theoretical_stepsize(tmp_path):
    path = str(tmp_path / "trace")
    assert asgrad("simulate", "pure", "--steps", "50", "--out", path).returncode == 0
    result = asgrad("certify", path, "--problem", "tridiagonal", "--dim", "9", "--noise", "0", "-v")
    assert result.returncode == 0, result.stderr
    problem = ag.problems.Tridiagonal(9, n_workers=10)
    stepsize = ag.methods.Pure().theory_stepsize(
        ag.theory.estimate_constants(problem), 50, ag.Trace.load(path)
    )
    assert f"stepsize {float(stepsize):.4g}" in result.stdout
    assert "AsGrad, arXiv 2310.20452, Theorem 2" in result.stdout
    assert "name=value" in get_error("certify", path, "--constants", "f_star")
    assert "unknown constant 'f'" in get_error("certify", path, "--constants", "f=1")


def test_comparison_table_and_single_method(comparison):
    result = asgrad("certify", str(comparison), "--quick")
    assert result.returncode == 0, result.stderr
    loaded = ag.Comparison.load(comparison)
    rows = [line.split() for line in result.stdout.splitlines()]
    printed = [row[:2] for row in rows if row and row[0] in {"sync", "pure+mishchenko", "ace"}]
    assert printed == [[line.method, f"{line.stepsize:.3g}"] for line in loaded.lines]

    shared = ag.problems.Softmax(
        "digits", n_workers=3, split="shared", batch=32, regularization=1e-3
    )
    stepsize = next(line.stepsize for line in loaded.lines if line.method == "sync")
    expected = ag.theory.certify(loaded.traces["sync", 0], shared, stepsize, along=False)
    complete = asgrad("certify", str(comparison), "--quick", "--method", "sync").stdout
    assert str(expected).splitlines()[0] in complete
    assert "Did you mean 'sync'?" in get_error("certify", str(comparison), "--method", "sinc")
    far = get_error("certify", str(comparison), "--quick", "--method", "sync", "--stepsize", "1e99")
    assert "can be certified; no certificate for sync" in far  # it diverges
    assert "unknown constant 'f'" in get_error("certify", str(comparison), "--constants", "f=1")
    assert "stores its problem" in get_error("certify", str(comparison), "--split", "label")
    assert "needs a comparison" in get_error(
        "certify", str(comparison / "traces/ace-seed0"), "--method=ace"
    )
    assert "no trace at" in get_error("certify", str(comparison / "nope"), "--method=ace")


@pytest.mark.long
def test_comparison_uses_the_data_and_tuned_recipe_of_its_seed(tmp_path):
    out = tmp_path / "run"
    get_json("compare", "--workers", "4", "--data", "breast-cancer", "--split", "dirichlet",
             "--methods", "ringmaster", "--seed", "5", "--seeds", "1", "--until-time", "30",
             "--lr", "0.1", "--batch-size", "0", "--out", out)  # fmt: skip
    problem = CompareConfig.read(out / "config.toml", {}).build_problems()
    loaded = ag.Comparison.load(out)
    seed = loaded.cells[0].seed
    trace = loaded.trace(loaded.scenarios[0].name, "ringmaster", seed)
    drawn, given = (
        ag.theory.certify(trace, p, 0.1, along=False).measured
        for p in (problem.redraw(seed), problem)
    )
    (result,) = get_json("certify", out, "--quick")["results"]
    assert result["mean_squared_gradient_norm"] == drawn != given


def test_unreplayable_run_requires_its_stepsize(tmp_path):
    """Distances measured on threads say nothing about another stepsize."""
    options = ("--problem", "tridiagonal", "--dim", "9", "--workers", "2", "--stepsize", "0.1")
    folder = str(tmp_path / "run")
    asgrad("train", "--on=memory", "--scheme=atomic", "--steps=50", "--out", folder, *options)
    assert asgrad("certify", folder, "--stepsize", "0.1").returncode == 0
    text = get_error("certify", folder, "--stepsize", "0.2")
    assert "--stepsize must be the run's stepsize, 0.1" in text
    assert "rounding=" not in asgrad("show", folder).stdout  # an internal value


def test_comparison_requires_same_data(tmp_path):
    out = str(tmp_path / "run")
    asgrad("compare", "--workers", "2", "--data", "breast-cancer", "--methods", "sync", "--seeds",
           "1", "--steps", "5", "--stepsizes", "0.1", "--out", out)  # fmt: skip
    assert "was run with another x0" in get_error("certify", out, "--quick", "--x0", "ones")
    same = asgrad("certify", out, "--quick", "--data", "breast-cancer", "--constants", "f_star=0")
    assert same.returncode == 0, same.stderr


def test_uncovered_run_prints_consistency(tmp_path):
    problem = ag.problems.Tridiagonal(9, n_workers=3)
    trace = ag.simulate("pure+adam", "linear", n_workers=3, steps=20)
    options = "--problem", "tridiagonal", "--dim", "9", "--noise", "0", "--stepsize", "0.1"
    output = asgrad("certify", str(trace.save(tmp_path / "trace")), *options).stdout
    assert str(ag.theory.consistency(trace, problem, 0.1)) in output
    assert "the run used adam" in output


@pytest.mark.parametrize("recipe", ["sync", "pure", "ringmaster:max_delay=2", "d-psgd:ring"])
def test_summary_gives_largest_stepsize(recipe, tmp_path):
    """A theorem applies at the reported stepsize, and none applies 2% above it."""
    trace = ag.simulate(recipe, "linear", n_workers=3, steps=6)
    problem = ag.problems.Tridiagonal(9, n_workers=3)
    path = trace.save(tmp_path / "trace")
    arguments = "certify", path, "--problem", "tridiagonal", "--dim", "9", "--noise", "0"
    largest = get_json(*arguments, "--lr", "1.5")["results"][0]["largest_stepsize"]
    assert not any(rate.holds for rate in ag.theory.certify(trace, problem, 1.02 * largest).rates)
    applying = [rate for rate in ag.theory.certify(trace, problem, largest).rates if rate.holds]
    assert (
        f"No theorem applies at stepsize 1.5; the largest stepsize at which one would is "
        f"{largest:g} ({applying[0].theorem.source})."
    ) in asgrad(*arguments, "--lr", "1.5", "--verbose").stdout
    assert get_json(*arguments, "--lr", largest)["summary"].startswith(
        f"Theorems that apply at stepsize {largest:.3g}: {applying[0].theorem.source}"
    )


@pytest.mark.slow
def test_suggested_stepsize_gives_the_stated_bound(tmp_path):
    path = ag.simulate("pure", "exponential", n_workers=8, steps=400).save(tmp_path / "trace")
    arguments = "certify", path, "--problem=tridiagonal", "--dim=9", "--noise=0", "--quick"
    output = asgrad(*arguments, "--lr=0.6").stdout
    assert "FAILS" not in output
    assert "FAILS" in asgrad(*arguments, "--lr=0.6", "--verbose").stdout
    stepsize, value = re.search(
        r"use stepsize (\S+): the trace bound is then (\S+),", output
    ).groups()
    (result,) = get_json(*arguments, "--lr", stepsize)["results"]
    assert result["best_bound"] == result["trace_bound"]
    assert f"{result['best_bound']['value']:.3g}" == value
    assert not result["best_bound"]["is_vacuous"]


@pytest.mark.long
def test_comparison_opens_with_one_sentence_per_run(comparison):
    arguments = "certify", comparison, "--quick", "--constants", "f_star=0"
    sentences, summary, *_ = asgrad(*arguments, "--lr", "1e-4").stdout.split("\n\n")
    assert sentences.count("Try more steps or another stepsize.") == 6
    assert summary.startswith("A bound applies to ")
    assert "the best bound is vacuous" in summary
    summary = get_json(*arguments, "--lr", "3")["summary"]
    assert summary.startswith("No theorem applies to any of the 6 runs; the largest stepsize")


@pytest.mark.long
def test_training_run_and_its_report_name_the_cause(tmp_path):
    folder = tmp_path / "run"
    get_json("train", "--on", "virtual", "--data", "digits", "--problem", "softmax", "--split",
             "label", "--times", "linear", "--batch-size", "32", "--steps", "1200", "--lr", "0.1",
             "--out", folder)  # fmt: skip
    sentence = asgrad("certify", folder, "--quick", "--constants=f_star=0").stdout.splitlines()[0]
    assert sentence.startswith("Heterogeneity limits this run: with IID data it would end ")
    assert sentence not in (folder / "report.html").read_text("utf-8")
    assert asgrad("report", folder, "--diagnose").returncode == 0
    assert sentence in (folder / "report.html").read_text("utf-8")
    assert "needs a folder written by asgrad train" in get_error(
        "report", str(folder / "trace"), "--diagnose"
    )


def test_non_iid_bound_names_its_condition_and_the_cost_of_the_data(tmp_path):
    path = ag.simulate("shuffled", "linear", n_workers=4, steps=400).save(tmp_path / "trace")
    options = "--data=breast-cancer", "--problem=logistic", "--split=contiguous", "--quick"
    output = get_json("certify", path, *options, "--lr=0.02")
    best = output["results"][0]["best_bound"]
    assert not best["is_vacuous"]
    assert sum(best["terms"].values()) == pytest.approx(best["value"])
    assert (
        "if the estimated or given constants hold at every model. Of this bound, noise and "
        f"heterogeneity cost {best['terms']['noise and heterogeneity']:.3g}, or "
    ) in output["conclusion"]


@pytest.mark.parametrize(
    ("stepsize", "sentence"),
    [(0.05, "This run exceeds the bound"), (0.3, "A replay with smaller steps exceeds")],
)
def test_exceeded_bound_gives_no_advice(tmp_path, stepsize, sentence):
    """σ² is understated. At the larger stepsize, no bound applies."""
    path = ag.simulate("pure", "fixed", n_workers=8, steps=400).save(tmp_path / "trace")
    options = "--problem=tridiagonal", "--dim=9", "--noise=3", "--constants=variance=0", "--quick"
    conclusion = get_json("certify", path, *options, "--lr", stepsize)["conclusion"]
    _, advice = conclusion.splitlines()
    assert advice.startswith(sentence)
    assert "stepsize" not in advice


def test_table_marks_exceeded_bounds(comparison):
    wrong = "--constants=f_star=0,f_start=1e-9,variance=0"
    output = asgrad("certify", comparison, "--quick", "--lr=1e-4", wrong).stdout
    assert "runs exceeded a bound" in output
    assert "(exceeded)" in output


@pytest.mark.slow
def test_theoretical_stepsize_uses_the_exact_variance(tmp_path):
    trace = ag.simulate("sync", "fixed", n_workers=2, steps=200)
    options = "--data breast-cancer --split shared --batch-size 2 --regularization 0.1 --quick"
    printed = asgrad("certify", str(trace.save(tmp_path / "trace")), *options.split()).stdout
    problem = ag.problems.Logistic(
        "breast-cancer", n_workers=2, split="shared", batch=2, regularization=0.1
    )
    sampled, exact = (ag.theory.estimate_constants(problem, n_samples=n) for n in (30, None))
    old, new = (float(ag.methods.Sync().theory_stepsize(c, 200, trace)) for c in (sampled, exact))
    assert f"stepsize {new:.4g}" in printed
    assert f"stepsize {old:.4g}" not in printed
    assert f"{exact.variance:.6g}" in printed
