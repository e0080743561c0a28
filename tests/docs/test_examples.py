"""Run the scripts in examples/ and check their output."""

from __future__ import annotations

import math
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from matplotlib.image import imread

import asgrad as ag
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from cli.helpers import asgrad
from compat.command_line import command
from support.shown_output import check_output, find_block, read_blocks

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"
SCRIPTS = sorted(path.stem for path in EXAMPLES.glob("*.py"))


@pytest.fixture
def run_example(tmp_path, monkeypatch, capsys, no_warnings):
    """Return a function that runs a script in an empty folder and parses its `key: value` lines."""
    monkeypatch.chdir(tmp_path)

    def run(name):
        runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")
        lines = capsys.readouterr().out.splitlines()
        return dict(line.split(": ", 1) for line in lines if ": " in line)

    return run


def test_every_script_is_listed_and_tested():
    readme = (EXAMPLES / "README.md").read_text("utf-8")
    assert SCRIPTS
    for name in SCRIPTS:
        assert f"]({name}.py)" in readme
        assert f"test_{name}" in globals()


def test_tutorial():
    """The script is the code of the tutorial, which test_documents.py runs and checks."""
    cells = re.split(r"^# %%.*\n", (EXAMPLES / "tutorial.py").read_text("utf-8"), flags=re.M)[1:]
    blocks = read_blocks(EXAMPLES.parent / "docs/guide/tutorial.md")
    shown = [block.code.strip() for block in blocks if block.language == "python"]
    assert shown == [cell.strip() for cell in cells]


@pytest.mark.slow
def test_algorithm_1(run_example):
    output = run_example("algorithm_1")
    methods = "pure", "random", "shuffled"
    assert [output[f"{method} equals asgrad's"] for method in methods] == ["True"] * 3
    assert len({output[f"{method} gradient norm"] for method in methods}) == 3


@pytest.mark.long
def test_bound_by_assignment(run_example):
    page = (EXAMPLES.parent / "docs/papers/asgrad.md").read_text("utf-8")
    shown = {f"{name} exponent": -float(x) for x, name in re.findall(r"−(\S+) for `(\w+)`", page)}
    printed = {key: float(x) for key, x in run_example("bound_by_assignment").items()}
    assert printed == pytest.approx(shown, abs=0.015)


@pytest.mark.slow
def test_simulate_delays(run_example):
    # The workers take 1, 1 and 3 s for 30 s. Synchronous SGD steps every 3 s, of which two workers
    # idle for 2 s. Pure steps at every arrival, six times during each job of the slow worker.
    assert run_example("simulate_delays") == {
        "sync steps": "10",
        "sync maximum delay": "0",
        "sync idle seconds": "40",
        "pure steps": "70",
        "pure maximum delay": "6",
        "pure idle seconds": "0",
    }


@pytest.mark.slow
def test_sweep_stepsizes(run_example):
    initial, *final = map(float, run_example("sweep_stepsizes").values())
    assert initial == pytest.approx(math.log(2), abs=1e-4)  # the logistic loss at x = 0
    assert initial > final[0] > final[1] > final[2] > 0


@pytest.mark.long
def test_compare_methods(run_example, tmp_path):
    # On non-IID data, pure is biased toward the fast workers. With tuned momentum, sync beats ace.
    assert run_example("compare_methods")["unbeaten"] == "sync"
    assert imread(tmp_path / "comparison.png").std() > 0


@pytest.mark.slow
def test_example_table_leads_to_predictions(tmp_path, monkeypatch, no_warnings):
    monkeypatch.chdir(tmp_path)
    shutil.copy(EXAMPLES / "sweep_workers/machines.csv", tmp_path)
    printed = command("advise --data machines.csv --label status --test 0.2 --times fixed:1,1,2,5")
    command(printed.replace(f"{tmp_path}{os.sep}", "").splitlines()[-1].partition("asgrad ")[2])
    command("predict runs/train machines.csv --out predictions.csv")
    truth, predictions = pd.read_csv("machines.csv").status, pd.read_csv("predictions.csv")
    assert (predictions.prediction == truth).mean() > truth.value_counts(normalize=True).max()


@pytest.mark.long
def test_language_model(run_example, monkeypatch, tmp_path):
    """A short study on a text whose next byte is certain, which then resumes without training."""
    pytest.importorskip("torch")
    (tmp_path / "text.txt").write_text("abcdefg" * 2000)
    monkeypatch.setattr(sys, "argv", ["study", "text.txt", "--seconds", "8", "--seed", "1"])
    compare = ag.compare
    monkeypatch.setattr(
        ag, "compare", lambda *a, **given: compare(*a, **given | {"tuning_runs": 3})
    )
    first, out = run_example("language_model"), tmp_path / "runs/language-model-demo-1"
    result, table = ag.Comparison.load(out), out.with_suffix(".tex").read_text("utf-8")
    names = "One worker", "DDP", "DiLoCo", "Streaming DiLoCo", "Async DiLoCo", "Decoupled"
    for name in *names, "Weighted":
        (run, _) = result.runs("", name)
        assert run.seeds[0] == 1000
        assert run.test_loss[0, 0] > math.log(7) - 0.3
        assert run.test_loss[-1, 0] < run.test_loss[0, 0] - 0.5
        assert name in table
    # One worker computes all the time, and DDP's batches follow the speeds.
    alone, ddp = (result.trace("", name, 1000).jobs for name in names[:2])
    assert set(alone.worker) == {0}
    assert 80 - 12 <= result.runs("", "One worker")[0].gradients[-1] <= 80
    assert (ddp.work[:8] / ddp.work[7]).tolist() == [3, 3, 3, 3, 2, 2, 1, 1]
    assert imread(out.with_suffix(".png")).std() > 0
    monkeypatch.setattr(ComparisonWriter, "save_piece", None)  # any computed run would call it
    assert run_example("language_model") == first


@pytest.mark.slow
def test_federated_fashion_mnist(monkeypatch, capsys, tmp_path):
    """The script runs on the digits, with fewer trips and seeds, and without tuning."""
    perceptron = ag.problems.Perceptron
    compare = ag.compare
    small = {"jobs": 200, "seeds": 2, "stepsizes": [0.5], "out": tmp_path / "run"}
    small["clients"] = ag.Clients(concurrency=10, epochs=2, stepsize=0.3)
    monkeypatch.setattr(
        ag.problems, "Perceptron", lambda _, **given: perceptron("digits", **given | {"batch": 8})
    )
    monkeypatch.setattr(ag, "compare", lambda *args, **given: compare(*args, **given | small))
    runpy.run_path(str(EXAMPLES / "federated_fashion_mnist.py"), run_name="__main__")
    accuracies = re.findall(r"([\d.]+) ± [\d.]+%", capsys.readouterr().out)
    assert len(accuracies) == 4
    assert min(map(float, accuracies)) > 30  # guessing gives 10


@pytest.mark.slow
def test_next_character(monkeypatch, capsys):
    """The script runs with fewer trips and seeds."""
    pytest.importorskip("torch")
    compare = ag.compare
    small = {"jobs": 10, "seeds": 2, "evaluations": 1}
    monkeypatch.setattr(ag, "compare", lambda *args, **given: compare(*args, **given | small))
    runpy.run_path(str(EXAMPLES / "next_character.py"), run_name="__main__")
    accuracies = re.findall(r"([\d.]+) ± [\d.]+%", capsys.readouterr().out)
    assert len(accuracies) == 2
    assert min(map(float, accuracies)) > 5  # guessing gives 0.8


@pytest.mark.slow
def test_custom_data(run_example):
    output = run_example("custom_data")
    assert output["workers"] == "3"
    coefficients = [float(value) for value in output["coefficients"].split()]
    assert coefficients == pytest.approx([1, 2, 3, 4], abs=0.01)  # these generated the targets


@pytest.mark.slow
def test_train_on_threads(run_example):
    output = run_example("train_on_threads")
    assert output["steps"] == "1000"
    assert float(output["training accuracy"]) > 0.85
    assert output["replay is identical"] == "True"


@pytest.mark.slow
def test_resume_from_checkpoint(run_example):
    assert run_example("resume_from_checkpoint") == {
        "stopped at step": "200",
        "resumed until step": "400",
        "same model as without interruption": "True",
    }


@pytest.mark.slow
def test_custom_method(run_example):
    # In 50 s, the two fast workers deliver 100 gradients with delay at most 1. The slow worker
    # delivers 10 gradients with delay 10.
    assert run_example("custom_method") == {"applied gradients": "100", "dropped gradients": "10"}


@pytest.mark.slow
def test_custom_estimator(run_example):
    # With exact gradients, SAGA's only fixed point is the optimum; that of pure is biased.
    biased, corrected = map(float, run_example("custom_estimator").values())
    assert biased > 1e-2
    assert corrected < 1e-5


def test_offsets(tmp_path, monkeypatch, capsys):
    """Importing it runs nothing, and running it ranks both variants; see also test_offsets.py."""
    calls = []
    monkeypatch.setattr(ag, "suite", lambda methods, **o: calls.append((*methods, o["problems"])))
    monkeypatch.setattr(sys, "argv", ["offsets.py", str(tmp_path)])
    runpy.run_path(str(EXAMPLES / "offsets.py"))
    assert (calls, capsys.readouterr().out) == ([], "")
    runpy.run_path(str(EXAMPLES / "offsets.py"), run_name="__main__")
    ranked = [(method.least_weight, problems) for method, problems in calls]
    assert ranked == [(0.15, "small"), (0, "small"), (0.15, "networks"), (0, "networks")]


@pytest.mark.slow
def test_pytorch_module(run_example):
    pytest.importorskip("torch")
    reported, recomputed = map(float, run_example("pytorch_module").values())
    assert recomputed > 0.85
    assert reported == pytest.approx(recomputed, abs=0.002)


@pytest.mark.long
def test_sweep_workers(run_example, tmp_path):
    assert run_example("sweep_workers")["figure"] == "workers.pdf"
    assert (tmp_path / "workers.pdf").read_bytes().startswith(b"%PDF")
    table = (tmp_path / "workers.tex").read_text()
    rows = re.findall(r"^(\d+) & (.*)", table, re.MULTILINE)
    assert [workers for workers, _ in rows[:4]] == ["2", "4", "8", "16"]
    assert r"\leq" in table  # the target

    # The configuration file describes the same experiment.
    for arguments in (
        ["sweep", EXAMPLES / "sweep_workers" / "sweep.toml", "--out", "run"],
        ["export", "run", "--format", "pdf"],
        ["export", "run", "--format", "tex"],
    ):
        assert asgrad(*arguments).returncode == 0
    assert all(cells in (tmp_path / "run" / "table.tex").read_text() for _, cells in rows)
    for name in ("figure.pdf", "results.csv", "figures/sweep.png"):
        assert (tmp_path / "run" / name).is_file()


@pytest.mark.xdist_group("Ray")
def test_own_loop(tmp_path):
    script = EXAMPLES / "own_loop.py"
    command = [sys.executable, "-m", "asgrad", "launch", "--samples", "50000", script]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    # The script must not warn. The server's advice on long rounds depends on the machine's load.
    assert "AsgradWarning" not in result.stdout + result.stderr
    first, second = re.findall(r"test accuracy: (\d\.\d{3})", result.stdout)
    assert first == second
    assert float(first) > 0.8
    check_output(
        find_block(EXAMPLES.parent / "docs/guide/own-loop.md", "asgrad launch"), result.stdout
    )
    for page in ("README.md", "docs/guide/own-loop.md"):  # they show the loop of this script
        loop = re.search(r"```py\n(with ag.join.*?)```", (EXAMPLES.parent / page).read_text(), re.S)
        assert all(line.split("  #")[0] in script.read_text() for line in loop[1].splitlines())


@pytest.mark.long
def test_proximal_lasso(tmp_path, monkeypatch, no_warnings):
    monkeypatch.chdir(tmp_path)
    script = runpy.run_path(str(EXAMPLES / "proximal_lasso.py"))
    a, b, comparison = script["a"], script["b"], script["comparison"]

    def objective(x):
        return np.mean((a @ x - b) ** 2) / 2 + 0.1 * abs(x).sum()

    best = np.zeros(50)
    for _ in range(300):  # proximal gradient descent
        best -= 0.5 * a.T @ (a @ best - b) / len(b)
        best -= best.clip(-0.05, 0.05)
    for run in comparison.results.values():
        gaps = run.to_frame().groupby("stepsize")["F − F*"].last()
        assert list(gaps) == pytest.approx([objective(x) - objective(best) for x in run.models.T])
        assert 0 < gaps.min() < 0.01
    assert imread(tmp_path / "lasso.png").std() > 0


@pytest.mark.long
def test_learners(capsys, no_warnings):
    """tests/methods/parts/work/test_learner_loops.py checks the two rules."""
    runpy.run_path(str(EXAMPLES / "learners.py"), run_name="__main__")
    rows = re.findall(r"^  (\w+) ", capsys.readouterr().out, flags=re.M)
    assert {"DiLoCo", "Streaming", "Eager", "SparseLoCo"} <= set(rows)


@pytest.mark.slow
def test_layer_rates():
    pytest.importorskip("torch")
    script = runpy.run_path(str(EXAMPLES / "layer_rates.py"))
    before, after = script["module"], script["trained"]
    # Adam moves a weight by about its learning rate in each of the 200 steps, or less.
    assert 0 < (after[0][0].weight - before[0][0].weight).abs().max() < 0.005
    assert (after[1].weight - before[1].weight).abs().max() > 0.05


@pytest.mark.soak
def test_lora(tmp_path, monkeypatch):
    peft = pytest.importorskip("peft")
    monkeypatch.chdir(tmp_path)
    try:
        script = runpy.run_path(str(EXAMPLES / "lora.py"), run_name="__main__")
    except OSError as error:  # raised by transformers when the hub is unreachable
        pytest.skip(f"The model cannot be downloaded: {str(error).splitlines()[0]}")
    run = script["run"]
    assert run.loss[-1] < run.loss[0] / 2
    again = ag.replay(run.trace, script["problem"], run.stepsize, evaluations=0)
    assert (again.models[:, 0] == run.model).all()
    base = script["AutoModelForCausalLM"].from_pretrained(script["name"], dtype="float32")
    saved = peft.PeftModel.from_pretrained(base, "adapters", is_trainable=True)
    trained = [part.detach().numpy().ravel() for part in saved.parameters() if part.requires_grad]
    assert (np.concatenate(trained) == run.model).all()


@pytest.mark.soak
def test_log_to_wandb(tmp_path):
    pytest.importorskip("wandb")
    subprocess.run([sys.executable, EXAMPLES / "log_to_wandb.py"], cwd=tmp_path, check=True)
    (log,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert b"test loss" in log.read_bytes()
