"""Experiments on real threads: small ones, broken off and gone on with, and judged by hand."""

from __future__ import annotations

import csv
import itertools
import math
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from asgrad import papers, problems
from asgrad._utils.registry import catalogue
from asgrad.papers import elastic, leashed
from asgrad.papers.leashed import mnist_like
from asgrad.papers.thread_benchmarks import Runs, Timed
from asgrad.problems import Perceptron, load

SMALL = {
    "elastic-cnn": papers.ElasticCNN(
        steps=3, threads=(1, 2), shares=(0.1,), stepsizes=(0.1,), seeds=1
    ),
    "leashed": papers.LeashedThreads(seconds=0.02, threads=(1, 2), seeds=1, looks=2),
}
N_CASES = {"elastic-cnn": 2 * 3 * 2, "leashed": 2 * 5}
WHERE = {"elastic-cnn": elastic, "leashed": leashed}


@pytest.fixture(autouse=True)
def steps_are_counted(monkeypatch):
    """Have runs of some time take four steps instead: a busy machine might take none in it."""
    run = leashed.run_case

    def counted(problem, case, until_time, **said):
        return run(problem, case, steps=4, **said)

    monkeypatch.setattr(leashed, "run_case", counted)


def test_all_are_here():
    """Whoever adds one finds this table."""
    timed = [name for name, kind in catalogue(papers).items() if issubclass(kind, Timed)]
    assert timed == list(SMALL)


def test_runs_too_short_for_a_step_are_refused(monkeypatch, tmp_path, refused):
    """Nothing could be divided by their speed."""
    still = SimpleNamespace(model=None), {"time": 0.01, "steps": 0}
    monkeypatch.setattr(leashed, "run_case", lambda problem, case, **said: still)
    monkeypatch.setattr(Perceptron, "loss", lambda *_: 0.0)
    text = refused(lambda: papers.reproduce(SMALL["leashed"], out=tmp_path / "run"))
    assert text.startswith("leashed: 1 threads (hogwild) took no step in 0.02 s; give them more")
    assert not (tmp_path / "run").exists()


def test_without_torch_a_network_is_refused_in_one_line(monkeypatch, tmp_path, refused):
    """The line says what to install."""
    monkeypatch.delattr(problems, "networks", raising=False)
    monkeypatch.setitem(sys.modules, "asgrad.problems.networks", None)
    text = refused(lambda: papers.reproduce(SMALL["elastic-cnn"], out=tmp_path / "run"))
    assert text == "elastic-cnn needs PyTorch: pip install 'asgrad[torch]'."


@pytest.mark.parametrize("name", SMALL)
def test_one_that_is_interrupted_goes_on_and_is_judged_again_for_nothing(
    name, tmp_path, monkeypatch
):
    """After three runs somebody presses Ctrl-C: the others are made, none of them twice."""
    made, whole = [], WHERE[name].run_case

    def counted(problem, case, **said):
        if len(set(made)) == 3 and case not in made and not goes_on:
            raise KeyboardInterrupt
        made.append(case)
        return whole(problem, case, **said)

    monkeypatch.setattr(WHERE[name], "run_case", counted)
    goes_on, shares = False, []
    first = papers.reproduce(SMALL[name], out=tmp_path / "run")
    assert not first.found.complete
    assert not first.verdicts
    goes_on = True
    second = papers.reproduce(SMALL[name], out=tmp_path / "run", progress=shares.append)
    assert second.found.complete
    assert sum(shares) == pytest.approx(1)
    assert len(set(made)) == N_CASES[name]
    assert len(made) == N_CASES[name] * (2 if name == "leashed" else 1)  # it looks twice
    again = papers.reproduce(SMALL[name], out=tmp_path / "run")
    assert len(set(made)) == N_CASES[name]
    assert again.verdicts == second.verdicts
    with open(second.folder / "verdicts.csv", encoding="utf-8") as file:
        assert len(list(csv.DictReader(file))) == len(second.verdicts) > 0
    assert second.figure.is_file()


def test_what_stands_there_is_not_mixed_with_other_settings(tmp_path, refused):
    """Nor is what is no experiment of this kind written over."""
    small = papers.LeashedThreads(seconds=0.01, threads=(1,), seeds=1, looks=1)
    other = papers.LeashedThreads(seconds=0.02, threads=(1,), seeds=1, looks=1)
    papers.reproduce(small, out=tmp_path / "run")
    text = refused(lambda: papers.reproduce(other, out=tmp_path / "run"))
    assert "runs with other settings" in text
    assert papers.reproduce(other, out=tmp_path / "run", overwrite=True).found.complete
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "letter.txt").write_text("Dear")
    text = refused(lambda: papers.reproduce(small, out=tmp_path / "mine", overwrite=True))
    assert "holds something else" in text


def test_other_images_may_be_named(tmp_path, refused):
    """Those of CIFAR-10, of which B is measured too; where there are none, nothing is left."""
    small = papers.ElasticCNN(steps=1, threads=1, shares=0.001, stepsizes=0.01, seeds=1)
    text = refused(lambda: papers.reproduce(small, data="nowhere", out=tmp_path / "run"))
    assert text.startswith("CIFAR-10: data must be a folder, got nowhere")
    assert not (tmp_path / "run").exists()
    records = np.random.default_rng(0).integers(0, 10, (8, 3073), dtype=np.uint8)
    for name in (*(f"data_batch_{i}" for i in range(1, 6)), "test_batch"):
        records.tofile(tmp_path / f"{name}.bin")
    done = papers.reproduce(small, data=str(tmp_path), out=tmp_path / "run")
    assert done.verdicts[-1].outcome == "cannot be judged"
    assert [run["B"][-1] for run in done.found.of(seed=1)] == [0, 0, 0]  # at x_0
    summary = (done.folder / "summary.csv").read_text().splitlines()
    assert (
        summary[0]
        == "recipe,threads,stepsize,accuracy,loss,B,steps a second,least loss,largest loss"
    )
    assert [row.count(",1,0.01,") for row in summary[1:]] == [1, 1, 1]
    assert done.verdicts[0].claim.startswith("where 0.1% of")
    assert done.figure.is_file()


def test_runs_that_diverge_are_drawn_all_the_same(tmp_path):
    """And help nobody."""
    wild = papers.ElasticCNN(steps=40, threads=1, shares=0.5, stepsizes=1e9, seeds=1)
    done = papers.reproduce(wild, out=tmp_path / "run")
    assert done.figure.is_file()
    assert {verdict.outcome for verdict in done.verdicts} <= {"does not hold", "cannot be judged"}


def test_settings_are_checked(refused):
    """One number may stand for a list of one."""
    assert papers.ElasticCNN(threads=4, shares=0.5).threads == (4,)
    assert papers.KoloskovaSlowWorker(slower=5).slower == (5,)
    wrong = {
        "ElasticCNN: shares must": lambda: papers.ElasticCNN(shares=(0.5, 2.0)),
        "ElasticCNN: threads must be an integer >= 1, got 0.": lambda: papers.ElasticCNN(threads=0),
        "LeashedThreads: threads must hold": lambda: papers.LeashedThreads(threads=()),
        "LeashedThreads: looks must be an integer >= 1": lambda: papers.LeashedThreads(looks=0),
        "LeashedThreads: seconds must": lambda: papers.LeashedThreads(seconds=math.nan),
        "KoloskovaSlowWorker: slower must": lambda: papers.KoloskovaSlowWorker(slower=(0, 5)),
        "AsgradFigure: steps must": lambda: papers.AsgradFigure(steps=0),
    }
    for text, make in wrong.items():
        assert refused(make).startswith(text)


def test_the_network_is_that_of_the_paper():
    """784 inputs, three layers of 128 units, 10 classes."""
    problem = mnist_like(2)
    assert problem.dim == 785 * 128 + 2 * 129 * 128 + 129 * 10 == 134_794
    pixels = load("digits").features.sum()
    assert problem.features.sum() == pytest.approx(9 * pixels)  # 3 × 3 for each


def of_two_threads(processors: float) -> Runs:
    """Runs on one and two threads: with two Hogwild! takes 1.8 times as many steps, Leashed 1.6;
    a tenth of the gradients is dropped; the loss is e⁻¹ after 1 s, e⁻³ after 2."""
    runs = Runs(complete=True)
    for threads in (1, 2):
        for case in papers.LeashedThreads(threads=(threads,), seeds=1).cases(runs):
            gain = 1 if threads == 1 else 1.8 if case.scheme == "hogwild" else 1.6
            once = case.scheme.endswith("=0") and threads == 2
            runs.measured[case] = {
                "time": np.ones(2), "at": np.arange(1.0, 3), "steps": np.full(2, 1000 * gain),
                "gradients": np.full(2, 1000 * gain), "dropped": np.full(2, 100 * gain * once),
                "retries": np.zeros(2), "delay": np.ones(2), "processors": np.full(2, processors),
                "loss": np.exp([-1.0, -3.0]),
            }  # fmt: skip
    return runs


def test_throughput_is_judged_where_the_processors_were_free(monkeypatch):
    """1.8/1.6 = 1.125 is more than 1.1; with half a processor each nothing can be said."""
    monkeypatch.setattr(leashed, "cpu_count", lambda: 2)
    experiment = papers.LeashedThreads(threads=(1, 2), seeds=1)
    outcomes = [verdict.outcome for verdict in experiment.judge(of_two_threads(1.9))]
    assert outcomes == ["holds", "does not hold", "does not hold", "does not hold", "holds"]
    verdicts = experiment.judge(of_two_threads(1.0))
    assert {verdict.outcome for verdict in verdicts} == {"cannot be judged"}
    assert "hogwild 1.8, leashed 1.6; 2 threads had 1.00 of 2 processors" in verdicts[0].measured


def test_the_time_to_a_loss_lies_on_a_straight_line_of_its_logarithm():
    """From e⁻¹ at 1 s to e⁻³ at 2 s: log 0.2 = −1.609 is met at 1.305 s."""
    run = {"at": np.array([1.0, 2.0]), "loss": np.exp([-1.0, -3.0])}
    assert leashed._until_goal(run) == pytest.approx(1 + (-math.log(0.2) - 1) / 2)
    assert leashed._until_goal({**run, "loss": np.array([1.0, np.nan])}) == math.inf


def test_the_best_stepsize_lies_between_two_that_are_worse():
    """Of two seeds the worse run decides: 0.4 is the best with one, and diverges with the other.
    A stepsize that is worse with the first seed has no second run. The search goes from the middle,
    and on two threads from there; what the best comes to is said of other runs."""
    experiment = papers.ElasticCNN(threads=(1, 2), stepsizes=(0.8, 0.05, 0.1, 0.2, 0.4), seeds=3)
    ends = {0.05: (3.0, 3.0), 0.1: (2.0, 2.9), 0.2: (3.0, 2.0), 0.4: (0.1, math.nan)}
    found, made = Runs(), []
    for case in itertools.takewhile(lambda case: case.recipe == "pure", experiment.cases(found)):
        losses = ends[case.stepsize] if case.seed < 2 else {2: 5.0, 3: 4.0, 4: 4.5}
        found.measured[case] = {"loss": np.array([losses[case.seed]])}
        made.append((case.threads, case.stepsize, case.seed))
    best = [(0.1, seed) for seed in (2, 3, 4)]
    first, second = ([of[1:] for of in made if of[0] == threads] for threads in (1, 2))
    twice = [(step, seed) for step in (0.2, 0.1, 0.4) for seed in (0, 1)]
    assert first == [*twice, (0.05, 0), *best]
    assert second == [(0.1, 0), (0.1, 1), (0.05, 0), (0.2, 0), *best]
    assert experiment._at_best(found, elastic._loss, 1, "pure") == 4.5


@pytest.mark.parametrize(("loss", "outcome"), [(2.3, "cannot be judged"), (0.5, "holds")])
def test_equal_losses_say_something_only_where_something_was_learnt(loss, outcome):
    """Who gives each of ten classes a tenth has the loss ln 10 = 2.303."""
    experiment = papers.ElasticCNN(threads=(1,), shares=(0.5,), stepsizes=(0.1,), seeds=1)
    found = Runs(complete=True)
    for case in experiment.cases(found):
        found.measured[case] = {n: np.array([loss]) for n in ("loss", "accuracy", "B")}
    assert {verdict.outcome for verdict in experiment.judge(found)} == {outcome}
