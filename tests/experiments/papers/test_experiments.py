"""Small versions of all virtual-time experiments, their output files, and resuming."""

from __future__ import annotations

import csv
import errno
import tomllib
from base64 import b64encode

import pytest

import asgrad as ag
from asgrad import papers
from asgrad._base.catalog import catalogue
from asgrad.experiments.comparison.replays import executor as work
from asgrad.experiments.comparison.storage import writer as run
from asgrad.experiments.papers.experiment import ComparisonExperiment

pytestmark = pytest.mark.slow

SMALL = {
    "asgrad": papers.AsgradFigure(steps=20, evaluations=10, seeds=1),
    "asgrad-code": papers.AsgradCode(steps=60, evaluations=10, seeds=3),
    "asgrad-notebook": papers.AsgradNotebook(steps=20, evaluations=10, seeds=1),
    "asgrad-rates": papers.AsgradRates(steps=128, seeds=1),
    "asgrad-small-stepsizes": papers.AsgradSmallStepsizes(steps=20, evaluations=10, seeds=1),
    "asgrad-synthetic": papers.AsgradSynthetic(
        steps=20, evaluations=5, spreads=(1.0,), rows=10, seeds=1
    ),
    "asgrad-waiting": papers.AsgradWaiting(steps=20, evaluations=10, seeds=1),
    "detag": papers.DetagFigure(until_time=40.0, seeds=1),
    "detag-cnn": papers.DetagCNN(until_time=3.0, batch=2, seeds=1),
    "detag-slack": papers.DetagSlack(until_time=60.0, seeds=1, slacks=(1.0, 0.1)),
    "koloskova-minibatch": papers.KoloskovaMinibatch(until_time=30.0, seeds=1),
    "koloskova-odd-data": papers.KoloskovaOddData(steps=200, early=50, seeds=1, slower=(5.0,)),
    "koloskova-slow-worker": papers.KoloskovaSlowWorker(
        steps=300, evaluations=60, slower=(10, 20), seeds=1
    ),
    "mishchenko": papers.MishchenkoLeastSquares(
        until_time=10.0, seeds=1, rows=100, dim=5, batch=10, n_workers=4
    ),
    "mixml": papers.MixML(steps=40, seeds=1),
}


COMPARED = [
    pytest.param(name, marks=[pytest.mark.soak] * (name == "detag-cnn"))  # slow; like `detag`
    for name, kind in catalogue(papers).items()
    if issubclass(kind, ComparisonExperiment)
]


@pytest.mark.long
@pytest.mark.parametrize("name", COMPARED)
def test_experiment_produces_verdicts(name):
    experiment = SMALL[name]
    question = experiment.question(experiment.stand_in)
    comparison = ag.compare(**question, protocol="grid", seed=1)
    conclusion = experiment.conclude(comparison, question)
    assert conclusion.verdicts
    assert conclusion.draw is None or conclusion.draw().axes
    for verdict in conclusion.verdicts:
        assert verdict.measurements
        assert verdict.source == "ours" or experiment.based_on == "full text"
        assert "nan" not in verdict.measured
        by_worst_seed = "fewest", "largest", "root mean square distance / bound, worst run"
        if not verdict.measured.startswith(by_worst_seed):
            assert verdict.status == "inconclusive"  # too few seeds for an interval


def test_resume_computes_only_missing_replays(tmp_path, monkeypatch):
    """The disk fills up after five of twelve replays."""
    saved, replayed, write, replay = [], [], run.write_piece, work.replay

    def full(path, key, result):
        if len(saved) == 5:
            raise OSError(errno.ENOSPC, "No space left on device")
        saved.append(key)
        write(path, key, result)

    def counted(*args, **options):
        replayed.append(args)
        return replay(*args, **options)

    options = {"out": tmp_path / "run", "threads": 1}
    monkeypatch.setattr(run, "write_piece", full)
    with pytest.raises(ag.AsgradError, match="No space left"):
        papers.reproduce(SMALL["asgrad"], **options)
    monkeypatch.setattr(run, "write_piece", write)
    monkeypatch.setattr(work, "replay", counted)
    first = papers.reproduce("asgrad:steps=20,evaluations=10,seeds=1", **options)
    assert len(replayed) == 7
    again = papers.reproduce("asgrad:steps=20,evaluations=10,seeds=1", **options)
    assert len(replayed) == 7
    assert again.verdicts == first.verdicts
    with open(first.folder / "verdicts.csv", encoding="utf-8") as file:
        assert [row["verdict"] for row in csv.DictReader(file)] == [
            verdict.status for verdict in first.verdicts
        ]
    with open(first.folder / "measurements.csv", encoding="utf-8") as file:
        rows = [row for row in csv.DictReader(file) if row["paper"] == "3.8 to 5.3 in Figure 1"]
    assert [row["case"] for row in rows] == ["fixed", "poisson", "normal", "uniform"]
    assert all(float(row["ours"]) > 0 for row in rows)
    settings = tomllib.loads((first.folder / "settings.toml").read_text("utf-8"))
    assert settings["steps"] == 20
    assert settings["data"] == "breast-cancer"
    page = (first.folder / "report.html").read_text("utf-8")
    assert f"Inconclusive, on breast-cancer instead of w7a: {first.verdicts[0].claim}" in page
    assert "Verdict: inconclusive, on breast-cancer instead of w7a" in str(first)
    assert "array(" not in repr(first)
    assert settings["command"] in page
    assert first.notes
    assert b64encode(first.figure.read_bytes()).decode() in page


def test_invalid_name_or_data_is_rejected(tmp_path, error_line):
    text = error_line(lambda: papers.reproduce("mishchenko", data="w7a.svm", out=tmp_path / "run"))
    assert text == (
        "mishchenko: this experiment makes its own data, got data='w7a.svm'; omit --data."
    )
    assert "asgrad-code" in error_line(lambda: papers.reproduce("asgrad-coda"))
    assert "no file" in error_line(lambda: papers.reproduce("asgrad", data="nowhere/w7a.svm"))


@pytest.mark.long
def test_unstable_grid_is_noted(tmp_path):
    # With L ≈ 1/4, a delay of 78 is stable only below 0.08, and the grid starts at 0.1.
    spec = "mishchenko:n_workers=80,rows=200,dim=10,batch=8,until_time=200,seeds=1"
    note = papers.reproduce(spec, out=tmp_path / "run").notes[0]
    assert "outside the grid" in note
    assert "pure" in note


def test_default_grid_is_from_notebook():
    assert papers.AsgradFigure().stepsizes == tuple(0.5**k for k in range(1, 11))
    assert max(papers.AsgradSmallStepsizes().stepsizes) == 0.005


@pytest.mark.long
def test_setting_seed_selects_other_seeds_and_resumes(tmp_path, error_line):
    def reproduce(settings):
        spec = f"koloskova-minibatch:until_time=20,{settings}"
        return {key.seed for key in papers.reproduce(spec, out=tmp_path / "run").found.results}

    assert reproduce("seeds=1,seed=1") == {1000}
    assert reproduce("seeds=2,seed=1") == {1000, 1001}
    assert reproduce("seeds=2") == {1000, 1001}
    assert "seed must be that of the stored run" in error_line(lambda: reproduce("seed=0"))


def test_stored_run_gains_seeds_only_on_request(tmp_path, error_line):
    def reproduce(**settings):
        experiment = papers.AsgradCode(steps=20, evaluations=5, **settings)
        done = papers.reproduce(experiment, out=tmp_path / "run")
        stored = tomllib.loads((done.folder / "settings.toml").read_text("utf-8"))["seeds"]
        assert {key.seed for key in done.found.results} == set(range(stored))
        return stored, "stored run's seeds" in done.notes[-1]

    assert reproduce(seeds=1) == (1, False)
    assert reproduce() == (1, True)
    assert reproduce(seeds=3) == (3, False)
    assert reproduce(seeds=2) == (3, True)
    assert "seed must be that of the stored run" in error_line(lambda: reproduce(seed=1))
