"""Experiments on real threads: small runs, resuming, and verdicts on synthetic measurements."""

from __future__ import annotations

import csv
import itertools
import math
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from asgrad import papers, problems
from asgrad._base.catalog import catalogue
from asgrad.experiments.papers import elastic_cnn, feedback_stepsizes, leashed
from asgrad.experiments.papers.harness.real_threads import ThreadExperiment, ThreadRuns
from asgrad.experiments.papers.leashed import mnist_like
from asgrad.problems import Perceptron, load

pytestmark = pytest.mark.slow

FEEDBACK = {"steps": 3, "threads": 2, "stepsizes": (0.1,), "seeds": 1, "rows": 100}
SMALL = {
    "elastic-cnn": papers.ElasticCNN(
        steps=3, threads=(1, 2), shares=(0.1,), stepsizes=(0.1,), seeds=1
    ),
    "elastic-cnn-momentum": papers.ElasticMomentumCNN(**FEEDBACK),
    "elastic-softmax": papers.ElasticSoftmax(**FEEDBACK),
    "leashed": papers.LeashedThreads(seconds=0.02, threads=(1, 2), seeds=1, looks=2),
}
N_CASES = {
    "elastic-cnn": 2 * 3 * 2,
    "elastic-cnn-momentum": 2 * 2,
    "elastic-softmax": 2 * 3,
    "leashed": 2 * 5,
}
MODULES = {
    "elastic-cnn": elastic_cnn,
    "elastic-cnn-momentum": feedback_stepsizes,
    "elastic-softmax": feedback_stepsizes,
    "leashed": leashed,
}


@pytest.fixture(autouse=True)
def use_step_limit(monkeypatch):
    """Replace timed runs with four steps, because a busy machine may take none in time."""
    run = leashed.run_case

    def counted(problem, case, until_time, **options):
        return run(problem, case, steps=4, **options)

    monkeypatch.setattr(leashed, "run_case", counted)


def test_all_thread_experiments_are_covered():
    timed = [name for name, kind in catalogue(papers).items() if issubclass(kind, ThreadExperiment)]
    assert set(timed) == {*SMALL, "elastic-delays", "elastic-cnn-delays"}  # these are simulated


def test_run_without_steps_is_rejected(monkeypatch, tmp_path, error_line):
    no_steps = SimpleNamespace(model=None), {"time": 0.01, "steps": 0}
    monkeypatch.setattr(leashed, "run_case", lambda problem, case, **options: no_steps)
    monkeypatch.setattr(Perceptron, "loss", lambda *_: 0.0)
    text = error_line(lambda: papers.reproduce(SMALL["leashed"], out=tmp_path / "run"))
    assert text.startswith("leashed: 1 threads (hogwild) took no step in 0.02 s; increase the")
    assert not (tmp_path / "run").exists()


def test_missing_torch_gives_install_hint(monkeypatch, tmp_path, error_line):
    monkeypatch.delattr(problems, "networks", raising=False)
    monkeypatch.setitem(sys.modules, "asgrad.problems.networks", None)
    text = error_line(lambda: papers.reproduce(SMALL["elastic-cnn"], out=tmp_path / "run"))
    assert text == 'elastic-cnn requires PyTorch; run pip install "torch>=2.13".'


@pytest.mark.long
@pytest.mark.parametrize("name", SMALL)
def test_resume_repeats_no_run(name, tmp_path, monkeypatch):
    """Ctrl-C arrives after three runs."""
    executed, run_case = [], MODULES[name].run_case

    def counted(problem, case, **options):
        if len(set(executed)) == 3 and case not in executed and not resumed:
            raise KeyboardInterrupt
        executed.append(case)
        return run_case(problem, case, **options)

    monkeypatch.setattr(MODULES[name], "run_case", counted)
    data = "digits" if name == "elastic-cnn-momentum" else None  # its default is a download
    resumed, shares = False, []
    first = papers.reproduce(SMALL[name], data=data, out=tmp_path / "run")
    assert not first.found.complete
    assert not first.verdicts
    resumed = True
    second = papers.reproduce(SMALL[name], data=data, out=tmp_path / "run", progress=shares.append)
    assert second.found.complete
    assert sum(shares) == pytest.approx(1)
    assert len(set(executed)) == N_CASES[name]
    assert len(executed) == N_CASES[name] * (2 if name == "leashed" else 1)  # two segments per run
    again = papers.reproduce(SMALL[name], data=data, out=tmp_path / "run")
    assert len(set(executed)) == N_CASES[name]
    assert again.verdicts == second.verdicts
    with open(second.folder / "verdicts.csv", encoding="utf-8") as file:
        assert len(list(csv.DictReader(file))) == len(second.verdicts) > 0
    assert second.figure.is_file()


def test_folder_with_other_contents_is_rejected(tmp_path, error_line):
    small = papers.LeashedThreads(seconds=0.01, threads=(1,), seeds=1, looks=1)
    other = papers.LeashedThreads(seconds=0.02, threads=(1,), seeds=1, looks=1)
    papers.reproduce(small, out=tmp_path / "run")
    text = error_line(lambda: papers.reproduce(other, out=tmp_path / "run"))
    assert "runs with different settings" in text
    assert papers.reproduce(other, out=tmp_path / "run", overwrite=True).found.complete
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "letter.txt").write_text("Dear")
    text = error_line(lambda: papers.reproduce(small, out=tmp_path / "mine", overwrite=True))
    assert "not from this experiment" in text


@pytest.mark.long
def test_elastic_cnn_accepts_cifar10_files(tmp_path, error_line):
    small = papers.ElasticCNN(steps=1, threads=1, shares=0.001, stepsizes=0.01, seeds=1)
    text = error_line(lambda: papers.reproduce(small, data="nowhere", out=tmp_path / "run"))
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
    assert done.verdicts[1].claim.startswith("top 0.1% with")
    assert done.figure.is_file()


def test_diverged_runs_still_produce_figure(tmp_path):
    diverging = papers.ElasticCNN(steps=40, threads=1, shares=0.5, stepsizes=1e9, seeds=1)
    done = papers.reproduce(diverging, out=tmp_path / "run")
    assert done.figure.is_file()
    assert {verdict.outcome for verdict in done.verdicts} <= {"does not hold", "cannot be judged"}


def test_settings_are_validated(error_line):
    assert papers.ElasticCNN(threads=4, shares=0.5).threads == (4,)
    assert papers.KoloskovaSlowWorker(slower=5).slower == (5,)
    wrong = {
        "ElasticCNN: shares must": lambda: papers.ElasticCNN(shares=(0.5, 2.0)),
        "ElasticCNN: threads must be an integer >= 1, got 0.": lambda: papers.ElasticCNN(threads=0),
        "LeashedThreads: threads must contain": lambda: papers.LeashedThreads(threads=()),
        "LeashedThreads: looks must be an integer >= 1": lambda: papers.LeashedThreads(looks=0),
        "LeashedThreads: seconds must": lambda: papers.LeashedThreads(seconds=math.nan),
        "KoloskovaSlowWorker: slower must": lambda: papers.KoloskovaSlowWorker(slower=(0, 5)),
        "AsgradFigure: steps must": lambda: papers.AsgradFigure(steps=0),
    }
    for text, make in wrong.items():
        assert error_line(make).startswith(text)


def test_perceptron_size():
    """784 inputs, three layers of 128 units, 10 classes."""
    problem = mnist_like(2)
    assert problem.dim == 785 * 128 + 2 * 129 * 128 + 129 * 10 == 134_794
    pixels = load("digits").features.sum()
    assert problem.features.sum() == pytest.approx(9 * pixels)  # 3 × 3 per pixel


def make_runs(processors: float) -> ThreadRuns:
    """Return synthetic runs on one and two threads.

    Two threads are 1.8 times faster with Hogwild! and 1.6 times otherwise. Without retries, 10%
    of the gradients are dropped. The loss is e⁻¹ after 1 s and e⁻³ after 2 s.
    """
    runs = ThreadRuns(complete=True)
    for threads in (1, 2):
        for case in papers.LeashedThreads(threads=(threads,), seeds=6).cases(runs):
            gain = 1 if threads == 1 else 1.8 if case.scheme == "hogwild" else 1.6
            once = case.scheme.endswith("=0") and threads == 2
            runs.measured[case] = {
                "time": np.ones(2), "at": np.arange(1.0, 3), "steps": np.full(2, 1000 * gain),
                "gradients": np.full(2, 1000 * gain), "dropped": np.full(2, 100 * gain * once),
                "retries": np.zeros(2), "delay": np.ones(2), "processors": np.full(2, processors),
                "loss": np.exp([-1.0, -3.0]),
            }  # fmt: skip
    return runs


def test_throughput_verdicts_need_idle_processors(monkeypatch):
    """1.8/1.6 = 1.125 exceeds 1.1. With half a processor per thread, all are inconclusive."""
    monkeypatch.setattr(leashed, "cpu_count", lambda: 2)
    experiment = papers.LeashedThreads(seconds=2.0, threads=(1, 2), seeds=6)
    outcomes = [verdict.outcome for verdict in experiment.judge(make_runs(1.9))]
    assert outcomes == ["holds", "does not hold", "does not hold", "does not hold", "holds"]
    verdicts = experiment.judge(make_runs(1.0))
    assert {verdict.outcome for verdict in verdicts} == {"cannot be judged"}
    assert [item.ours for item in verdicts[0].measurements] == ["1.8", "1.6", "1"]


def test_time_to_target_interpolates_log_loss():
    """From e⁻¹ at 1 s to e⁻³ at 2 s, ln 0.2 = −1.609 is reached at 1.305 s."""
    run = {"at": np.array([1.0, 2.0]), "loss": np.exp([-1.0, -3.0])}
    assert leashed._time_to_target(run) == pytest.approx(1 + (-math.log(0.2) - 1) / 2)
    assert leashed._time_to_target({**run, "loss": np.array([1.0, np.nan])}) == math.inf


def test_stepsize_search_uses_worse_seed():
    """0.4 is best with one seed and diverges with the other.

    A stepsize that loses with the first seed gets no second run. The search on two threads starts
    at the best stepsize for one. Results come from separate seeds.
    """
    experiment = papers.ElasticCNN(threads=(1, 2), stepsizes=(0.8, 0.05, 0.1, 0.2, 0.4), seeds=3)
    ends = {0.05: (3.0, 3.0), 0.1: (2.0, 2.9), 0.2: (3.0, 2.0), 0.4: (0.1, math.nan)}
    runs, executed = ThreadRuns(), []
    for case in itertools.takewhile(lambda case: case.recipe == "pure", experiment.cases(runs)):
        losses = ends[case.stepsize] if case.seed < 2 else {2: 5.0, 3: 4.0, 4: 4.5}
        runs.measured[case] = {"loss": np.array([losses[case.seed]])}
        executed.append((case.threads, case.stepsize, case.seed))
    best = [(0.1, seed) for seed in (2, 3, 4)]
    first, second = ([item[1:] for item in executed if item[0] == threads] for threads in (1, 2))
    twice = [(step, seed) for step in (0.2, 0.1, 0.4) for seed in (0, 1)]
    assert first == [*twice, (0.05, 0), *best]
    assert second == [(0.1, 0), (0.1, 1), (0.05, 0), (0.2, 0), *best]
    assert experiment._at_best(runs, elastic_cnn._loss, 1, "pure") == 4.5


@pytest.mark.parametrize(
    ("dense", "plain", "feedback", "statuses"),
    [
        (0.1, 0.2, 0.1, ["does not hold", "holds", "holds"]),
        (0.1, 0.2, 0.2, ["holds", "does not hold", "does not hold"]),
        (0.1, 0.1, 0.1, ["inconclusive", "holds", "does not hold"]),  # nothing to gain
        (2.3, 2.3, 2.3, ["inconclusive"] * 3),  # a uniform guess has the loss ln 10 = 2.303
    ],
)
def test_feedback_verdicts(dense, plain, feedback, statuses):
    experiment = papers.ElasticCNN(threads=(1,), shares=(0.5,), stepsizes=(0.05, 0.1, 0.2))
    sparse = "pure+top-k:share=0.5"
    losses = {"pure": dense, sparse: plain, f"{sparse},feedback=true": feedback}
    runs = ThreadRuns(complete=True)
    for case in experiment.cases(runs):
        loss = losses[case.recipe] + abs(case.stepsize - 0.1)
        runs.measured[case] = {"loss": np.array([loss]), "accuracy": np.ones(1)}
    assert [verdict.status for verdict in experiment.judge(runs)] == statuses


@pytest.mark.parametrize("name", SMALL)
def test_setting_seed_selects_other_seeds(name):
    runs = ThreadRuns()
    for case in replace(SMALL[name], seed=1).cases(runs):
        runs.measured[case] = {"loss": np.ones(1)}
    assert min(case.seed for case in runs.measured) == 1000
