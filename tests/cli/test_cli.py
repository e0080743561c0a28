"""The commands, as they are typed."""

from __future__ import annotations

import io
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Callable
from contextlib import nullcontext, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import typer
from typer.main import get_command

import asgrad as ag
from asgrad._runs.config import CompareConfig, ProblemConfig, TrainConfig
from asgrad._runs.train_folder import KIND
from asgrad.cli import main
from asgrad.cli.app import app, commands
from asgrad.cli.entry import _Terminal
from asgrad.cli.options import with_options
from asgrad.errors import DivergedError
from asgrad.experiments.advice.config import AdviseConfig

SMALL = ["--workers", "3", "--until-time", "60", "--seeds", "1", "--stepsizes", "0.05,0.2"]


def asgrad(
    *arguments: str,
    cwd: Path | None = None,
    env: dict[str, str] | None = None,
    ctrl_c_once: Callable[[], bool] | None = None,
) -> subprocess.CompletedProcess:
    """Run the command line in this process, whose imports and kernels are loaded already."""
    output, errors = io.StringIO(), io.StringIO()
    handler = signal.getsignal(signal.SIGINT)
    ended_already = threading.Event()

    def press() -> None:
        while not ended_already.wait(0.01):
            if ctrl_c_once():
                os.kill(os.getpid(), signal.SIGINT)
                return

    if ctrl_c_once:
        threading.Thread(target=press, daemon=True).start()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(output), redirect_stderr(errors):
        patch.setattr(sys, "argv", ["asgrad", *arguments])
        patch.setattr("asgrad._utils.progress._FIRST", float("inf"))  # a slow machine says no more
        for name, value in (env or {}).items():
            patch.setenv(name, value)
        if cwd:
            patch.chdir(cwd)
        with pytest.raises(SystemExit) as ended:
            main()
    ended_already.set()
    signal.signal(signal.SIGINT, handler)
    code = ended.value.code
    return subprocess.CompletedProcess(arguments, code, output.getvalue(), errors.getvalue())


def refused(*arguments: str, **options) -> str:
    """Run a command that must be refused; return its one line."""
    run = asgrad(*arguments, **options)
    assert run.returncode == 2, run.stderr
    lines = run.stderr.strip().splitlines()
    assert len(lines) == 1, run.stderr
    assert lines[0].startswith("asgrad: ")
    return lines[0]


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> Path:
    """A small comparison, written by the command line."""
    folder = tmp_path_factory.mktemp("cli") / "run"
    done = asgrad("compare", *SMALL, "--methods", "sync pure+mishchenko ace", "--out", str(folder))
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""  # quiet where nobody watches
    assert "pure+mishchenko" in done.stdout
    return folder


@pytest.mark.parametrize("first", [[], ["--stepsizes", "0.05,0.2"]], ids=["default", "given"])
def test_the_config_of_a_run_that_was_added_to_repeats_it(first, tmp_path):
    """Methods, seeds and stepsizes come from three runs; the grid is the default one, or given."""
    folder, again = tmp_path / "run", tmp_path / "again"
    told = ["--workers", "3", "--until-time", "30", "--batch", "8", "--evaluations", "4"]
    grown = ["--seeds", "1", "--widen", "0", "--split", "label", *first]
    asgrad("compare", *told, *grown, "--methods", "sync", "--out", str(folder))
    add = ["compare", "--resume", str(folder)]
    asgrad(*add, "--methods", "pure:wait=2+mishchenko", "--stepsizes", "0.031,0.2")
    done = asgrad(*add, "--seeds", "2", "--stepsizes", "0.4")
    repeated = asgrad("compare", str(folder / "config.toml"), "--out", str(again))
    assert repeated.stdout == done.stdout.replace(str(folder), str(again))
    for name in ("metrics", "results"):
        one, other = (pd.read_parquet(path / f"{name}.parquet") for path in (folder, again))
        pd.testing.assert_frame_equal(one, other)
    n_stepsizes = len({0.031, 0.05, 0.2, 0.4}) if first else 8 + len({0.031, 0.2, 0.4})
    assert one.groupby(["method", "seed"]).size().to_list() == [n_stepsizes] * 4


def test_compare_writes_a_run_that_its_own_config_repeats(run, tmp_path):
    """config.toml is a complete input; the second run's results are equal."""
    config = tomllib.loads((run / "config.toml").read_text())
    assert config["methods"] == ["sync", "pure+mishchenko", "ace"]
    again = tmp_path / "again"
    done = asgrad("compare", str(run / "config.toml"), "--out", str(again))
    assert done.returncode == 0, done.stderr
    pd.testing.assert_frame_equal(
        pd.read_parquet(run / "results.parquet"), pd.read_parquet(again / "results.parquet")
    )


def test_what_somebody_else_put_into_a_comparison_stays(tmp_path):
    """Also what cannot be copied."""
    folder = tmp_path / "run"
    arguments = ["compare", *SMALL, "--methods", "sync", "--out", str(folder)]
    assert asgrad(*arguments).returncode == 0
    os.mkfifo(folder / "pipe")
    (folder / "notes.txt").write_text("mine")
    assert "holds a finished comparison" in refused(*arguments)
    done = asgrad(*arguments, "--overwrite")
    assert done.returncode == 0, done.stderr
    assert (folder / "notes.txt").read_text() == "mine"
    assert (folder / "pipe").is_fifo()
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_a_trace_of_a_comparison_is_replayed_on_its_problem(run):
    """Of several splits one is to be chosen; all else is as the run's config says."""
    trace = run / "traces" / "sync-seed0"
    assert "--split label" in refused("replay", str(trace))
    without_l = refused("replay", str(trace), "--problem", "mlp", "--split", "shared")
    assert without_l.startswith("asgrad: replay: the problem's smoothness constant is not known")
    done = asgrad("replay", str(trace), "--split", "shared", "--stepsizes", "0.2")
    assert done.returncode == 0, done.stderr
    results = pd.read_parquet(run / "metrics.parquet")
    mine = results[(results.panel == "equal data") & (results.method == "sync")]
    last = mine[mine.stepsize == 0.2].iloc[-1]
    assert f"{last.gradient_norm:.3e}" in done.stdout


def test_show_prints_the_same_table(run):
    """`asgrad show` gives the methods of the run."""
    shown = asgrad("show", str(run))
    assert shown.returncode == 0
    for method in ("sync", "pure+mishchenko", "ace"):
        assert method in shown.stdout


def test_a_report_is_opened_where_there_is_a_browser(run, tmp_path, monkeypatch):
    """Elsewhere the page is written all the same, and one line says so."""
    pytest.importorskip("plotly")
    page, opened = tmp_path / "a page.html", []
    monkeypatch.setattr("webbrowser.open", lambda address: not opened.append(address))
    assert asgrad("report", str(run), "--out", str(page), "--open").returncode == 0
    assert opened == [page.as_uri()]
    monkeypatch.setattr("webbrowser.open", lambda address: False)
    assert "no browser" in refused("report", str(run), "--out", str(page), "--open")
    assert page.exists()


def test_simulate_then_replay(tmp_path):
    """A trace that simulate wrote is replayed; a stepsize rule may be put on it afterwards."""
    path = tmp_path / "trace"
    made = asgrad("simulate", "ringmaster:max_delay=2", "--workers", "3", "--steps", "40",
                  "--times", "poisson", "--seed", "5", "--out", str(path))  # fmt: skip
    assert made.returncode == 0, made.stderr
    assert "steps 40" in made.stdout
    assert "steps 40" in asgrad("show", str(path)).stdout
    trace = ag.Trace.load(path)
    expected = ag.simulate(
        ag.methods.Ringmaster(max_delay=2), ag.times.Poisson(), n_workers=3, steps=40, seed=5
    )
    assert trace.equals(expected)
    for rule in ("constant", "koloskova:stale=drop"):
        done = asgrad("replay", str(path), "--stepsizes", "0.1,0.4", "--recipe", rule)
        assert done.returncode == 0, done.stderr
        assert done.stdout.count("finished") == 2


def test_simulate_says_what_workers_without_a_server_send():
    """Also what a method has taken from its graph, and that messages are compressed."""
    said = asgrad("simulate", "detag:ring,weights=third", "--workers", "16", "--steps", "3").stdout
    assert "with rounds=7, acceleration=0.521\n" in said  # λ = .9493
    assert f"sent one another {2 * 16 * 3 * 7 * 2} vectors, each as large as a model\n" in said
    said = asgrad("simulate", "choco:ring+top-k:k=2", "--workers", "4", "--steps", "3").stdout
    assert "sent one another 24 vectors, each a model's after top-k:k=2\n" in said


def test_a_simulated_run_is_certified_with_the_stepsize_that_theory_asks_for(tmp_path):
    """On any problem that has its workers; constants may be given."""
    path = str(tmp_path / "trace")
    assert asgrad("simulate", "pure", "--steps", "50", "--out", path).returncode == 0
    done = asgrad("certify", path, "--problem", "tridiagonal", "--dim", "9", "--noise", "0")
    assert done.returncode == 0, done.stderr
    problem = ag.problems.Tridiagonal(9, n_workers=10)
    stepsize = ag.methods.Pure().theory_stepsize(
        ag.theory.estimate_constants(problem), 50, ag.Trace.load(path)
    )
    assert f"stepsize {float(stepsize):.4g}" in done.stdout
    assert "AsGrad, arXiv 2310.20452, Theorem 2" in done.stdout
    assert "name=value" in refused("certify", path, "--constants", "f_star")
    assert "unknown constant 'f'" in refused("certify", path, "--constants", "f=1")


def test_a_comparison_is_certified_whole_or_one_method_of_it(run):
    """A line for every method on each problem, at its best stepsize; all terms of one."""
    done = asgrad("certify", str(run), "--quick")
    assert done.returncode == 0, done.stderr
    found = ag.Comparison.load(run)
    rows = [line.split() for line in done.stdout.splitlines()]
    shown = [row[:2] for row in rows if row and row[0] in {"sync", "pure+mishchenko", "ace"}]
    assert shown == [[line.method, f"{line.stepsize:.3g}"] for line in found.lines]

    shared = ag.problems.Softmax(
        "digits", n_workers=3, split="shared", batch=32, regularization=1e-3
    )
    stepsize = next(line.stepsize for line in found.lines if line.method == "sync")
    expected = ag.theory.certify(found.traces["sync", 0], shared, stepsize, along=False)
    whole = asgrad("certify", str(run), "--quick", "--method", "sync").stdout
    assert str(expected).splitlines()[0] in whole
    assert "Did you mean 'sync'?" in refused("certify", str(run), "--method", "sinc")
    far = refused("certify", str(run), "--quick", "--method", "sync", "--stepsize", "1e99")
    assert "there is no certificate" in far  # it diverges
    assert "unknown constant 'f'" in refused("certify", str(run), "--constants", "f=1")
    assert "names its own problem" in refused("certify", str(run), "--split", "label")
    assert "is for comparisons" in refused("certify", str(run / "traces/ace-seed0"), "--method=ace")
    assert "no trace at" in refused("certify", str(run / "nope"), "--method=ace")


def test_train_then_verify_then_ask_what_if(tmp_path):
    """A live run is stored, verified bit for bit, and answers what-if questions."""
    folder = tmp_path / "run"
    done = asgrad("train", "--method", "ringmaster:max_delay=3+mishchenko", "--workers", "3",
                  "--steps", "60", "--stepsize", "0.2", "--slowdown", "1,1,2",
                  "--out", str(folder))  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    assert "stopped by steps" in done.stdout
    verified = asgrad("verify", str(folder))
    assert verified.returncode == 0, verified.stderr
    assert "bit for bit: 2 models compared, from step 0 to 60" in verified.stdout
    what_if = asgrad("replay", str(folder), "--stepsizes", "0.1,0.3", "--recipe", "koloskova")
    assert what_if.stdout.count("finished") == 2
    assert "replayed with koloskova" in what_if.stdout
    from_trace = asgrad("replay", str(folder / "trace"), "--stepsizes", "0.1,0.3",
                        "--recipe", "koloskova")  # fmt: skip
    assert from_trace.stdout == what_if.stdout  # the run knows the problem
    moved = asgrad("verify", str(folder), "--data", "digits")
    assert moved.returncode == 0, moved.stderr
    for command in ("replay", "certify"):
        assert "is of a run with another x0" in refused(command, str(folder), "--x0", "ones")
    assert asgrad("replay", str(folder), "--data", "digits").returncode == 0
    assert asgrad("replay", str(folder / "trace"), "--x0", "ones").returncode == 0
    for option in (["--batch", "3"], ["--config", "nowhere.toml"]):
        assert "names its own problem" in refused("replay", str(folder), *option)
    certified = asgrad("certify", str(folder), "--constants", "f_star=0", "--quick")
    assert certified.returncode == 0, certified.stderr
    assert "over 60 of 60 steps, stepsize 0.2" in certified.stdout
    said = refused("verify", str(folder), "--stepsizes", "0.1")
    assert "No such option" in said
    assert "--stepsizes" in said
    shown = asgrad("show", str(folder))
    said = [line for line in done.stdout.splitlines() if not line.startswith("note: ")]
    assert shown.stdout.splitlines()[1:] == said[1:-2]  # which say where run and report are

    from safetensors.numpy import load_file, save_file

    model = load_file(folder / "model.safetensors")["model"]
    model[7] = np.nextafter(model[7], 1.0)
    save_file({"model": model}, folder / "model.safetensors")
    assert "the model at step 60 differs from the replay" in refused("verify", str(folder))
    (folder / "model.safetensors").write_bytes(b"\x00" * 100)
    assert "is damaged" in refused("verify", str(folder))
    (folder / "trace").rename(tmp_path / "trace")
    assert "no run that train wrote" in refused("verify", str(tmp_path / "trace"))


def test_methods_lists_all_with_references():
    """Every method with its arXiv number, every part, and how they are joined."""
    listed = asgrad("methods", env={"COLUMNS": "200"})
    assert listed.returncode == 0
    for kind in ("stepsize rule", "encoder", "correction", "optimizer", "--times", "--scheme"):
        assert f"\n{kind} " in listed.stdout
    assert listed.stdout.splitlines()[-1].startswith("A recipe is METHOD:name=value,…+PART:")
    for word in ("ringleader", "2509.22860", "shuffled", "2310.20452", "koloskova", "2206.08307",
                 "clip", "2606.13287", "delay-compensation", "1609.08326", "amsgrad",
                 "leashed"):  # fmt: skip
        assert word in listed.stdout


def test_methods_shows_one_by_name():
    """With the head of its table and how recipes are written."""
    shown = asgrad("methods", "shuffled", env={"COLUMNS": "200"}).stdout
    assert "Alg. 6" in shown
    assert len(shown.splitlines()) == 4
    assert "Did you mean 'shuffled'?" in asgrad("methods", "shufled").stderr


def test_papers_are_listed_and_reproduced(tmp_path):
    """The list names every paper; a run says its verdicts and where it stands."""
    listed = asgrad("paper").stdout
    for word in ("asgrad-code", "2310.20452", "2206.08307", "2206.07638", "w7a"):
        assert word in listed
    done = asgrad("paper", "koloskova-odd-data:steps=100,early=50,seeds=1,slower=5/", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "over T = 50 steps the error grows" in done.stdout
    assert "Run: runs/papers/koloskova-odd-data " in done.stdout
    folder = tmp_path / "runs/papers/koloskova-odd-data"
    assert (folder / "figures/paper.png").is_file()
    certified = asgrad("certify", str(folder), "--quick")
    assert certified.returncode == 0, certified.stderr
    first = ag.Comparison.load(folder).lines[0]
    assert f"{first.method}  " in certified.stdout
    (trace,) = (folder / "traces").iterdir()
    assert "which names no problem; say which it is" in refused("replay", str(trace))
    assert "theorem's stepsize" in certified.stdout
    (folder / "settings.toml").write_text("command = 5")
    assert "is damaged: settings.toml" in refused("certify", str(folder))


def test_a_list_in_a_recipe_is_a_method_each(tmp_path):
    """The config of the run names them one by one, so that others can be added."""
    folder = tmp_path / "run"
    done = asgrad("compare", *SMALL, "--problem", "tridiagonal", "--dim", "8", "--methods",
                  "pure:wait=1|2 + clip sync", "--out", str(folder))  # fmt: skip
    assert done.returncode == 0, done.stderr
    config = tomllib.loads((folder / "config.toml").read_text())
    assert config["methods"] == ["pure+clip", "pure:wait=2+clip", "sync"]
    assert config["dim"] == 8
    text = refused("train", "--method", "pure:wait=1|2", cwd=tmp_path)
    assert "'pure:wait=1|2' stands for 2 recipes; give one of them" in text
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_a_training_that_is_not_named_takes_a_free_name(tmp_path):
    small = "--problem", "tridiagonal", "--dim", "8", "--workers", "2", "--steps", "3"
    for name in ("train", "train-2"):
        assert f"Run: runs/{name} " in asgrad("train", *small, cwd=tmp_path).stdout


def test_advice_is_of_the_workers_of_a_run(tmp_path):
    """Their number and times are the run's; a problem that is named is no stand-in."""
    trace = ag.simulate("pure", "fixed:scale=1/1/5", n_workers=3, jobs=30)
    path = str(trace.save(tmp_path / "trace"))
    told = asgrad("advise", path, "--noise-ratio", "0")  # which names no problem
    assert told.returncode == 0, told.stderr
    assert f"times from-run:run={path}, 3 workers" in told.stdout
    assert "Worker 2 takes 5 times as long as worker 0" in told.stdout
    assert "Assumed, since no problem was given: all workers hold the same data" in told.stdout
    problem = ["--problem", "tridiagonal", "--dim", "8"]
    told = asgrad("advise", "--times", path, *problem, "--target", "0.3").stdout
    assert "‖∇f‖ ≤ 0.3 after about" in told
    assert "Assumed" not in told


def test_advice_takes_the_problem_and_the_workers_of_a_run(tmp_path):
    """Not its targets, limits and stepsizes; where no times were asked for, those it measured."""
    of_both = 'problem = "tridiagonal"\ndim = 8\nworkers = 3\nuntil_time = 7.0\n'
    compared, trained = tmp_path / "compared.toml", tmp_path / "run" / "config.toml"
    compared.write_text(of_both + 'methods = ["pure"]\ntimes = "fixed"\ntarget = [0.2, 0.1]\n')
    found = AdviseConfig.read(compared, {})
    assert (found.problem, found.dim, found.workers, found.times) == ("tridiagonal", 8, 3, "fixed")
    assert found.target is None
    assert found.until_time is None
    trained.parent.mkdir()
    trained.write_text(of_both + 'method = "pure"\nstepsize = 0.1\ntarget = 0.1\n')
    assert AdviseConfig.read(trained, {}).times == "linear"
    (trained.parent / "run.json").write_text(json.dumps({"kind": KIND}))
    assert AdviseConfig.read(trained, {}).times == f"from-run:run={trained.parent}"
    assert AdviseConfig.read(trained, {"times": "fixed", "target": 0.3}).target == 0.3
    compared.write_text(of_both + 'methos = ["pure"]\n')
    with pytest.raises(ag.AsgradError, match="methos"):
        AdviseConfig.read(compared, {})


def test_help_answers():
    """With and without --help."""
    assert "compare" in asgrad("--help").stdout
    assert "compare" in asgrad().stdout
    assert "--until-time" in asgrad("compare", "--help").stdout


def test_help_says_what_arguments_mean_and_what_holds_without_an_option():
    """But where a run is given, whose settings hold."""
    for command in commands().commands.values():
        assert all(parameter.help for parameter in command.params), command.name
    helps = {
        name: {parameter.name: parameter.help for parameter in command.params}
        for name, command in commands().commands.items()
    }
    assert "by default 32." in helps["train"]["batch"]
    assert "by default sync m-sync pure" in helps["compare"]["methods"]
    assert "by default" not in helps["replay"]["batch"]


def test_libsvm_file_is_compared(tmp_path):
    """A file with labels ±1 becomes a logistic regression by itself."""
    rows = [f"{1 if i % 2 else -1} {1 + i % 3}:1 {4 + i % 2}:{0.5 + i / 40}" for i in range(40)]
    path = tmp_path / "small.svm"
    path.write_text("\n".join(rows) + "\n")
    done = asgrad("compare", *SMALL, "--data", str(path), "--methods", "pure", "--split",
                  "shuffled", "--batch", "0", "--out", str(tmp_path / "run"))  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert "logistic on small" in done.stdout


def test_a_run_that_nobody_can_compute_again_is_certified_with_its_own_stepsize(tmp_path):
    """What its threads have measured says nothing of another."""
    options = ("--problem", "tridiagonal", "--dim", "9", "--workers", "2", "--stepsize", "0.1")
    folder = str(tmp_path / "run")
    asgrad("train", "--on=memory", "--scheme=atomic", "--steps=50", "--out", folder, *options)
    assert asgrad("certify", folder, "--stepsize", "0.1").returncode == 0
    text = refused("certify", folder, "--stepsize", "0.2")
    assert "--stepsize must be the run's own, 0.1" in text
    assert "rounding=" not in asgrad("show", folder).stdout  # which nobody has asked for


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["compare", "--methods", "pur"], "Did you mean 'pure'"),
        (["compare", "--methods", "pure,sync"], '--methods "pure sync"'),
        (["compare", "--methods", "pure+kolskova"], "Did you mean 'koloskova'"),
        (["compare", "--methods", "ringmaster:max_dely=3"], "Did you mean 'max_delay'"),
        (["compare", "--methods", "ringmaster:max_delay=2.5"], "max_delay must be an integer"),
        (["compare", "--methods", "m-sync:m=11"], "m must be at most 10"),
        (["compare", "--methods", "pure:wait=11"], "wait must be at most 10"),
        (["compare", "--times", "linar"], "Did you mean 'linear'"),
        (["compare", "--times", "fixed:scale=-1"], "scale must be >= 0"),
        (["compare", "--split", "lable"], "Did you mean 'label'"),
        (["compare", "--split", "label label"], "name every split once"),
        (["compare", "--split", ""], "name every split once, got none"),
        (["compare", "--problem", "logistic"], "labels must be of two classes"),
        (["compare", "--problem", "logistc"], "Did you mean 'logistic'"),
        (["compare", "--data", "nowhere.svm"], "no file nowhere.svm"),
        (["compare", "--data", "digts"], "Did you mean 'digits'"),
        (["compare", "--workers", "0"], "workers"),
        (["compare", "--workers", "5000"], "at least one row a worker"),
        (["compare", "--stepsizes", "-1"], "stepsize must be finite and > 0"),
        (["compare", "--stepsizes", "a"], "numbers joined by commas"),
        (["train", "--slowdown", "1,2"], "one number for each of the 10 workers"),
        (["train", "--slowdown", "0.5"], "slowdown"),
        (["train", "--steps", "abc"], "--steps must be a valid integer, got 'abc'. It means: Stop"),
        (["train", "--stepsize", "0.1,0.2"], "--stepsize must be a valid number, got '0.1,0.2'"),
        (["train", "--until-time", "-1"], "until_time: must be greater than 0, got -1.0"),
        (["train", "--method", "pur"], "Did you mean 'pure'"),
        (["train", "--out", "/proc/nothing"], "cannot write"),
        (["compare", "--target", "nan"], "target"),
        (["compare", "--out", "/proc/nothing"], "cannot write"),
        (["compare", "nowhere.toml"], "cannot read nowhere.toml"),
        (["compare", "--methods", "sync", "pure"], 'stand in quotes: --methods "sync pure"'),
        (["compare", "--wrkers", "3"], "--wrkers"),
        (["compare", "."], "say --resume .; settings are a file, as config.toml."),
        (["train", "pure"], "Methods belong to an option: --method pure"),
        (["frobnicate"], "frobnicate"),
        (["replay"], "Missing argument"),
        (["replay", "nowhere"], "no trace at nowhere"),
        (["replay", "my", "run"], "argument (run); what has spaces in it stands in quotes."),
        (["verify", "nowhere"], "no training run of asgrad at nowhere"),
        (["certify", "nowhere", "--stepsize", "0"], "stepsize must be finite and > 0, got 0"),
        (["show", "nowhere"], "no run of asgrad"),
        (["paper", "asgrad-coda"], "Did you mean 'asgrad-code'"),
        (["paper", "mishchenko", "--data", "w7a.svm"], "this experiment makes its own data"),
        (["paper", "asgrad:steps=-1"], "steps must be an integer >= 1"),
        (["simulate", "rennala:batch=0"], "batch must be an integer >= 1"),
        (["simulate", "pure", "--steps", "-1"], "steps must be an integer >= 0"),
        (["simulate", "pure", "--until-time", "1e15"], "or insist: insist=True, on the command"),
        (["simulate", "pure", "--out", "/proc/nothing"], "cannot write"),
        (["simulate", "pure", "--workers", "0"], "n_workers must be an integer >= 1, got 0"),
        (["simulate", "PURE"], "Did you mean 'pure'"),
        (["compare", "--data", "."], "is a folder; name a file in it"),
        (["compare", "--test", "nowhere.svm"], "test: data: no file"),
        (["consistency", "--systems", ""], "name at least one"),
        (["simulate", "pure", "--out", "a\nb"], "a name must have no line breaks"),
        (["simulate", "mindflayer:trials=1|2"], "join a list of numbers by /, as in 1/2/5."),
        (["simulate", "pure", "--times", "fixed:1|2"], "A list is joined by /, as in 1/2/5."),
    ],
)
def test_wrong_input_is_one_line_and_exit_code_2(arguments, said, tmp_path):
    """Each wrong input is answered by one clear line, and nothing is written."""
    assert said in refused(*arguments, cwd=tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_simulate_leaves_a_trace_that_is_there_before_it_plays(tmp_path, monkeypatch):
    """Nothing is played; with --overwrite it is replaced."""
    old = ag.simulate("pure", "fixed", n_workers=2, steps=3)
    old.save(tmp_path / "trace")
    played = sys.modules["asgrad.engine.simulation.simulate"]
    with monkeypatch.context() as patched:
        patched.setattr(played, "_Run", None)
        said = refused("simulate", "pure", "--steps", "5", "--out", "trace", cwd=tmp_path)
    assert "holds a trace already" in said
    assert "--overwrite" in said
    assert ag.Trace.load(tmp_path / "trace").equals(old)
    command = ["simulate", "pure", "--steps", "5", "--out", "trace", "--overwrite"]
    assert asgrad(*command, cwd=tmp_path).returncode == 0
    assert ag.Trace.load(tmp_path / "trace").n_steps == 5


def test_misspelt_key_of_a_config_names_the_closest(tmp_path):
    """As does a config that is no TOML."""
    path = tmp_path / "config.toml"
    path.write_text("methds = ['pure']\n")
    assert "Did you mean 'methods'" in refused("compare", str(path))
    path.write_text("methods = [\n")
    assert "not valid TOML" in refused("compare", str(path))
    path.write_text("seeds = 'many'\n")
    assert "seeds" in refused("compare", str(path))


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # as outside of tests
def test_ctrl_c_keeps_what_is_computed(tmp_path):
    """SIGINT in a long comparison: exit code 130, and what was computed is kept to go on from."""
    folder, pieces = tmp_path / "run", tmp_path / "run-unfinished" / "pieces"
    done = asgrad("compare", "--methods", "reshuffling pure", "--until-time", "20000", "--seeds",
                  "5", "--out", str(folder),
                  ctrl_c_once=lambda: any(pieces.glob("*.parquet")))  # fmt: skip
    stderr = done.stderr
    assert done.returncode == 130, stderr
    assert "interrupted" in stderr
    assert len(stderr.splitlines()) == 1, stderr
    assert f"--resume {folder}" in stderr
    assert [path.name for path in tmp_path.iterdir()] == ["run-unfinished"]
    assert "go on with it: asgrad compare --resume" in refused("show", str(folder))


def test_profile_measures_workers_that_compare_then_uses(tmp_path):
    """The slow worker shows; the run it writes serves as worker times."""
    folder = tmp_path / "profile"
    done = asgrad("profile", "--workers", "2", "--seconds", "1", "--slowdown", "1,30",
                  "--out", str(folder))  # fmt: skip
    assert done.returncode == 0, done.stderr
    rows = [line.split() for line in done.stdout.splitlines()[2:4]]
    assert [row[0] for row in rows] == ["0", "1"]
    assert float(rows[1][-1]) > 3
    assert f"--times from-run:run={folder}" in done.stdout
    compared = asgrad("compare", "--workers", "2", "--times", "from-run", str(folder),
                      "--until-time", "0.05", "--methods", "pure sync", "--seeds", "1",
                      "--stepsizes", "0.1", "--out", str(tmp_path / "run"))  # fmt: skip
    assert compared.returncode == 0, compared.stderr
    again = ("profile", "--workers", "3", "--out", str(folder))
    assert "holds a trace already" in refused(*again)
    assert asgrad(*again, "--seconds", "0.2", "--overwrite").returncode == 0
    assert ag.Trace.load(folder).n_workers == 3
    text = refused(*again, "--seconds", "1e-7", "--overwrite")
    assert "delivered nothing in" in text
    assert "--seconds" in text
    assert ag.Trace.load(folder).n_jobs > 3  # the old one is still there
    (folder / "header.json").unlink()
    assert "is left as it is" in refused("profile", "--seconds", "0.2", "--out", str(folder))
    within = tmp_path / "run" / "traces"
    (within.parent / "trace").mkdir()
    next(within.glob("*")).rename(within.parent / "trace")
    assert "is left as it is" in refused("profile", "--out", str(within.parent / "trace"))


@pytest.mark.parametrize("out", [None, "a, b=c:d 'e'"])
def test_what_profile_says_to_do_next_can_be_done(out, capsys, monkeypatch, tmp_path):
    """Whatever the path; without one, a fresh name is found."""
    monkeypatch.chdir(tmp_path)
    small = ["--workers", "2", "--seconds", "0.3", *(["--out", out] if out else [])]
    for name in ("runs/profile", "runs/profile-2")[: 1 if out else 2]:
        monkeypatch.setattr(sys, "argv", ["asgrad", "profile", *small])
        with pytest.raises(SystemExit) as ended:
            main()
        assert not ended.value.code
        said = capsys.readouterr().out.strip().splitlines()[-1]
        assert ag.Trace.load(out or name).n_jobs > 2
    command = shlex.split(said.partition("asgrad ")[2])
    assert command[-1].endswith(("runs/profile-2", f'run="{out}"'))
    monkeypatch.setattr(
        sys, "argv", ["asgrad", *command, "--methods", "pure", "--seeds", "1", "--stepsizes", "0.1",
                      "--until-time", "0.01"],
    )  # fmt: skip
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code


def test_an_interrupted_profile_does_not_replace_a_whole_one(tmp_path, monkeypatch):
    """It is kept beside it."""
    came: set[int] = set()

    def press(job):
        if len(came) < 2:
            came.add(job.worker)
            if len(came) == 2:  # once: a second Ctrl-C would break off
                os.kill(os.getpid(), signal.SIGINT)

    folder = tmp_path / "profile"
    small = ["profile", "--workers", "2", "--out", str(folder)]
    assert asgrad(*small, "--seconds", "0.2").returncode == 0
    whole = ag.Trace.load(folder)
    line = lambda title: nullcontext({"on_arrival": press})  # noqa: E731
    monkeypatch.setattr(sys.modules["asgrad.cli.profile"], "progress_callbacks", line)
    done = asgrad(*small, "--seconds", "60", "--overwrite")
    assert done.returncode == 130, done.stderr
    assert "interrupted" in done.stderr
    assert f"from-run:run={folder}-interrupted" in done.stdout
    assert ag.Trace.load(folder).equals(whole)
    assert ag.Trace.load(f"{folder}-interrupted").n_jobs > 2


@pytest.mark.parametrize(
    "arguments",
    [
        ["show", "."],
        ["show", "./-unfinished"],
        ["replay", "/"],
        ["train", "--resume", "."],
        ["train", "--resume", ""],
    ],
)
def test_paths_without_a_name_hold_no_run(arguments, tmp_path):
    """One line, whatever the path."""
    text = refused(*arguments, cwd=tmp_path)
    assert any(said in text for said in ("no run", "no training run", "is not a trace", "no trace"))


def test_a_run_may_stand_among_traces(tmp_path):
    """It names its own problem, whatever configuration stands nearby."""
    (tmp_path / "config.toml").write_text("workers = 2\nsteps = 5\n")
    done = asgrad("train", "config.toml", "--out", "traces/run1", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    verified = asgrad("verify", "traces/run1", cwd=tmp_path)
    assert verified.returncode == 0, verified.stderr


def test_a_comparison_is_shown_whatever_stands_beside_it(run, tmp_path):
    """A folder that is named like an unfinished training, or its own name."""
    (tmp_path / "mine-unfinished").mkdir()
    shutil.copytree(run, tmp_path / "mine")
    shutil.copytree(run, tmp_path / "other-unfinished")
    for name in ("mine", "other-unfinished"):
        assert asgrad("show", str(tmp_path / name)).returncode == 0


def test_a_run_that_diverges_says_so_with_its_exit_code(tmp_path):
    """It is kept all the same."""
    folder = tmp_path / "run"
    config = tmp_path / "config.toml"
    config.write_text("evaluate_every = 1000\n")  # the gradients are seen to diverge first
    done = asgrad("train", str(config), "--workers", "2", "--stepsize", "1e6", "--steps", "100000",
                  "--out", str(folder))  # fmt: skip
    assert done.returncode == 1
    assert done.stderr == "asgrad: diverged; try a smaller stepsize\n"
    assert "stopped by diverged" in done.stdout
    assert "lost 11, in flight 2" in done.stdout
    assert asgrad("verify", str(folder)).returncode == 0
    assert "nan" not in asgrad("replay", str(folder)).stdout


def test_systems_stand_side_by_side():
    """As many rows as were asked for, with what landed of faults."""
    told = asgrad("consistency", "--systems", "sync sync+faults:n=2 atomic", "--workers", "4",
                  "--steps", "50").stdout.splitlines()  # fmt: skip
    rows = [line.split() for line in told if "had no part" not in line][-3:]
    assert [row[0] for row in rows] == ["sync", "sync+faults:n=2", "atomic"]
    assert rows[0][1:4] == ["0", "0", "0"]
    assert "100" in rows[1]
    told = asgrad("simulate", "sync+sign+faults:n=2", "--workers", "4", "--steps", "50")
    assert "\n100 messages were lost or late\n" in told.stdout


def test_a_comparison_is_certified_on_its_own_data_alone(tmp_path):
    out = str(tmp_path / "run")
    asgrad("compare", "--workers", "2", "--data", "breast-cancer", "--methods", "sync", "--seeds",
           "1", "--steps", "5", "--stepsizes", "0.1", "--out", out)  # fmt: skip
    assert "is of a run with another x0" in refused("certify", out, "--quick", "--x0", "ones")
    same = asgrad("certify", out, "--quick", "--data", "breast-cancer", "--constants", "f_star=0")
    assert same.returncode == 0, same.stderr


def test_workers_that_were_never_heard_are_named():
    """One step of pure is one worker's, one of sync everybody's."""
    told = asgrad("consistency", "--systems", "sync pure", "--workers", "4", "--steps", "1").stdout
    assert "pure: 3 workers had no part in any step" in told
    assert told.count("had no part") == 1


@pytest.mark.parametrize("ended_by", [DivergedError("it diverged."), KeyboardInterrupt()])
def test_a_rule_that_comes_to_nothing_costs_no_other_its_line(ended_by, monkeypatch):
    play = ag.elastic.schedule

    def played(problem, stepsize, rule, **said):
        if rule.beta == 0:
            raise ended_by
        return play(problem, stepsize, rule, **said)

    monkeypatch.setattr(ag.elastic, "schedule", played)
    rules = "norm-bounded:beta=1 norm-bounded:beta=0"
    done = asgrad("schedule", "--rules", rules, "--problem", "tridiagonal", "--steps", "2")
    lines = done.stdout.splitlines()
    assert lines[2].startswith("norm-bounded:beta=1")
    if done.returncode == 130:
        assert isinstance(ended_by, KeyboardInterrupt)
    else:
        assert lines[-1] == "norm-bounded:beta=0.0: it diverged."


def test_test_rows_show_in_what_a_run_says(tmp_path):
    """Wherever its end is shown: the loss on them, from the first evaluation to the last."""
    run = str(tmp_path / "run")
    train = asgrad("train", "--workers", "2", "--steps", "5", "--test", "0.2", "--out", run)
    metrics = pd.read_parquet(tmp_path / "run" / "metrics.parquet")
    first, last = (f"{metrics.test_loss.iloc[end]:.5g}" for end in (0, -1))
    for shown in (train.stdout, asgrad("show", run).stdout):
        assert f", test loss {first} → {last}, accuracy " in shown
    head, row = asgrad("replay", run).stdout.splitlines()[-2:]
    assert head.split()[-4:] == ["loss", "test", "loss", "accuracy"]
    assert row.split()[-2] == last


@pytest.mark.parametrize(
    ("command", "config", "others"),
    [
        ("compare", CompareConfig, {"extra_stepsizes"}),
        ("advise", AdviseConfig, set()),
        ("train", TrainConfig, {"resources"}),  # a table
        ("schedule", ProblemConfig, set()),
        ("profile", ProblemConfig, set()),
        ("replay", ProblemConfig, {"workers"}),  # its trace has them
        ("certify", ProblemConfig, {"workers", "gradient_norm"}),  # always evaluated
    ],
)
def test_every_field_of_a_configuration_is_an_option(command, config, others):
    """Named like the field, with what the field means for help."""
    options = {parameter.name: parameter for parameter in get_command(app).commands[command].params}
    assert set(config.model_fields) - set(options) == others
    for name in set(config.model_fields) - others:
        assert options[name].opts[0] == f"--{name.replace('_', '-')}"
        assert config.model_fields[name].description[1:] in options[name].help
    assert next(iter(options)) in ("config", "run", "trace")


def test_options_are_read_as_their_fields_take_them():
    """Numbers joined by commas, texts by spaces, one of them as it is where one will do."""
    taken = {}

    fields = ["methods", "split", "target", "stepsizes", "test", "equal", "seeds"]

    @with_options(CompareConfig, only=fields)
    def compare(options: dict[str, Any]) -> None:
        taken.update(options)

    @with_options(TrainConfig, only=["cpus", "slowdown", "until_time", "on", "restarts"])
    def train(options: dict[str, Any], last: int = 3) -> None:
        taken.update(options, last=last)

    small = typer.Typer()
    small.command()(compare)
    small.command()(train)
    for line, said in {
        "compare --seeds 5,7": {"seeds": [5, 7]},
        "compare --seeds 5": {"seeds": 5},
        'compare --methods "sync pure:wait=1|2+clip" --split "label shared" --target 0.1,1e-2': {
            "methods": ["sync", "pure:wait=1|2+clip"],
            "split": ["label", "shared"],
            "target": [0.1, 0.01],
        },
        "compare --split label --target 0.1 --stepsize 1 --test 0.2 --equal": {
            "split": "label", "target": 0.1, "stepsizes": [1.0], "test": 0.2, "equal": True,
        },
        "compare --test a.svm": {"test": "a.svm"},
        "train --cpus 1 --slowdown 2 --until-time 3 --on ray --restarts 4 --last 5": {
            "cpus": 1.0, "slowdown": [2.0], "until_time": 3.0, "on": "ray", "restarts": 4,
            "last": 5,
        },
        "train --cpus 1,0.5": {"cpus": [1.0, 0.5], "last": 3},
    }.items():  # fmt: skip
        taken.clear()
        get_command(small).main(shlex.split(line), standalone_mode=False)
        assert taken == said


def test_options_of_the_problem_arrive_in_every_command(tmp_path):
    """What the run was, by its config; what was replayed, by its loss at x_0 with λ = 2."""
    said = ["--split", "dirichlet", "--alpha", "7", "--strength", "2", "--x0", "ones"]
    said += ["--regularizer", "nonconvex"]
    run = str(tmp_path / "run")
    asgrad("train", *said, "--workers", "2", "--steps", "1", "--out", run)
    config = tomllib.loads((tmp_path / "run" / "config.toml").read_text())
    assert (config["alpha"], config["strength"], config["regularizer"]) == (7, 2, "nonconvex")
    trace = str(tmp_path / "trace")
    assert asgrad("simulate", "pure", "--workers", "2", "--steps", "1", "--out", trace).stdout
    shown = asgrad("replay", trace, *said, "--stepsize", "1e-12").stdout
    assert "split dirichlet" in shown
    # λ Σ x²/(1 + x²) = 640 for 640 ones; at equal scores every class has log(10).
    assert f"{640 + np.log(10):.5g}" in shown
    profile = ["--workers", "2", "--seconds", "0.3", "--out", str(tmp_path / "profile")]
    assert asgrad("profile", *said, *profile).returncode == 0


def test_a_problem_without_labels_has_no_accuracy(tmp_path):
    folder = tmp_path / "run"
    done = asgrad("train", "--problem", "tridiagonal", "--workers", "2", "--steps", "5",
                  "--out", str(folder))  # fmt: skip
    assert "accuracy -\n" in done.stdout
    for shown in (done.stdout, asgrad("replay", str(folder)).stdout):
        assert "nan" not in shown
        assert "test loss" not in shown


def test_a_run_in_virtual_time_is_a_simulation_with_a_model(tmp_path):
    """Its trace is that of simulate; it is verified, and goes on."""
    out, trace = str(tmp_path / "run"), str(tmp_path / "trace")
    done = asgrad("train", "--on", "virtual", "--times", "normal:scale=sqrt", "--workers", "3",
                  "--method", "shuffled", "--steps", "30", "--split", "shared",
                  "--out", out)  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert "shuffled, times normal:scale=sqrt, 3 workers" in done.stdout
    what_if = asgrad("replay", f"{out}/trace", "--batch", "8", "--stepsizes", "0.1")
    assert "split shared, batch 8" in what_if.stdout  # what was not said is the run's
    done = asgrad("train", "--resume", out, "--steps", "50")
    assert done.returncode == 0, done.stderr
    assert "bit for bit" in asgrad("verify", out).stdout
    asgrad("simulate", "shuffled", "--times", "normal:scale=sqrt", "--workers", "3",
           "--steps", "50", "--out", trace)  # fmt: skip
    assert ag.Trace.load(f"{out}/trace").equals(ag.Trace.load(trace))


def test_a_finished_run_is_prolonged(tmp_path):
    """--resume with a new limit; other settings are the run's own."""
    folder = tmp_path / "run"
    first = asgrad("train", "--workers", "2", "--steps", "50", "--out", str(folder))
    assert first.returncode == 0, first.stderr
    assert "leave out method" in refused("train", "--resume", str(folder), "--method", "sync")
    assert "nothing to resume" in refused("train", "--resume", str(tmp_path / "none"))
    more = asgrad("train", "--resume", str(folder), "--steps", "120")
    assert more.returncode == 0, more.stderr
    assert "steps 120 in" in more.stdout
    verified = asgrad("verify", str(folder))
    assert "3 models compared, from step 0 to 120" in verified.stdout
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_ctrl_c_ends_a_live_run_in_order(tmp_path):
    """It is saved as interrupted, and can be verified and resumed."""
    folder = tmp_path / "run"
    command = [sys.executable, "-m", "asgrad", "train", "--workers", "2", "--until-time", "100",
               "--checkpoint-steps", "1", "--out", str(folder)]  # fmt: skip
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    kept = tmp_path / "run-unfinished" / "checkpoints"
    limit = time.monotonic() + 60
    try:
        while not list(kept.glob("step-*[1-9]*")) and time.monotonic() < limit:
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=60)
    finally:
        process.kill()  # if it is still there
    assert process.returncode == 130, errors
    assert errors == f"asgrad: interrupted; go on with: asgrad train --resume {folder}\n"
    assert "stopped by interrupted" in output
    assert asgrad("verify", str(folder)).returncode == 0


@pytest.mark.soak
@pytest.mark.xdist_group("Ray")
def test_a_run_on_ray_is_verified(tmp_path):
    """Ray is started for it and stopped, also where there is no home to keep its token in."""
    pytest.importorskip("ray")
    folder = tmp_path / "run"
    command = [sys.executable, "-m", "asgrad", "train", "--on", "ray", "--workers", "2",
               "--steps", "40", "--out", str(folder)]  # fmt: skip
    done = subprocess.run(
        command, env={**os.environ, "HOME": "/proc/nothing"}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert "times measured:ray" in done.stdout
    assert asgrad("verify", str(folder)).returncode == 0


def test_ctrl_c_before_anything_is_done_is_one_line(monkeypatch):
    """In whichever moment of a command it comes."""

    def interrupted(*of):
        raise KeyboardInterrupt

    monkeypatch.setattr("asgrad.experiments.TrainConfig.read", interrupted)
    done = asgrad("train")  # which gives SIGINT back to whoever had it
    assert done.returncode == 130
    assert done.stderr == "asgrad: interrupted.\n"


@pytest.mark.parametrize("is_ignored", [False, True])
@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_what_ends_a_process_is_taken_for_ctrl_c(name, is_ignored, tmp_path, monkeypatch):
    """By schedulers and closed terminals, also where Ctrl-C is ignored; with the way on."""
    signals = [getattr(signal, name)]
    signal.signal(signals[0], signal.SIG_DFL)  # Ray may have left a handler of its own

    def wait(session, until):
        if signals:
            signal.raise_signal(signals.pop())
        return []

    monkeypatch.setattr("asgrad.training.workers.threads._ThreadSession.wait", wait)
    before = signal.getsignal(signal.SIGINT)
    if is_ignored:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    done = asgrad("train", "--workers", "2", "--out", str(tmp_path / "run"))
    signal.signal(signal.SIGINT, before)
    assert done.returncode == 130
    assert f"go on with: asgrad train --resume {tmp_path / 'run'}\n" in done.stderr
    assert (tmp_path / "run").exists() is not is_ignored  # else it was broken off, and is kept
    assert signal.getsignal(getattr(signal, name)) is signal.SIG_DFL


def test_a_closed_terminal_ends_nothing():
    """What is written to it is lost."""
    pty = pytest.importorskip("pty")
    ours, theirs = pty.openpty()
    with _Terminal(theirs, "w") as output:
        assert output.write(b"seen") == 4
        os.close(ours)
        assert output.write(b"unseen") == 6


LONG = "n" * 5000
NESTED = "[" * 100_000


@pytest.mark.parametrize(
    "arguments",
    [
        ["train", "--resume", LONG],
        ["train", "--out", LONG],
        ["train", "--out", "n" * 250],
        ["train", "--data", LONG],
        ["train", "nested.toml"],
        ["train", "--resume", "nested"],
        ["profile", "--out", LONG],
        ["profile", LONG],
        ["profile", "nested.toml"],
        ["show", LONG],
        ["show", "nested"],
        ["replay", LONG],
        ["verify", LONG],
        ["verify", "nested"],
        ["replay", "nested", "--config", "nested.toml"],
        ["compare", LONG],
        ["compare", "nested.toml"],
        ["compare", "--times", f"from-run:{LONG}"],
        [LONG],
        ["simulate", f"--{LONG}"],
        ["simulate", "pure", "--times", LONG],
        ["train", "--steps", LONG],
    ],
    ids=lambda arguments: " ".join(text[:12] for text in arguments),
)
def test_long_names_and_deep_nesting_are_one_line(arguments, tmp_path):
    """Through every door."""
    (tmp_path / "nested.toml").write_text(f"a = {NESTED}")
    (tmp_path / "nested" / "trace").mkdir(parents=True)
    (tmp_path / "nested" / "model.safetensors").write_bytes(b"")
    (tmp_path / "nested" / "run.json").write_text(NESTED)
    before = sorted(tmp_path.rglob("*"))
    assert len(refused(*arguments, cwd=tmp_path)) < 2000
    assert sorted(tmp_path.rglob("*")) == before


def test_a_run_of_which_no_theorem_speaks_has_its_b(tmp_path):
    problem = ag.problems.Tridiagonal(9, n_workers=3)
    trace = ag.simulate("pure+adam", "linear", n_workers=3, steps=20)
    options = "--problem", "tridiagonal", "--dim", "9", "--noise", "0", "--stepsize", "0.1"
    said = asgrad("certify", str(trace.save(tmp_path / "trace")), *options).stdout
    assert str(ag.theory.consistency(trace, problem, 0.1)) in said
    assert "the run was made with adam" in said


def test_of_a_single_rule_schedule_says_what_its_b_promises():
    done = asgrad("schedule", "--rules", "norm-bounded", "--problem", "tridiagonal", "--steps", "5")
    assert "bound, derived: τ M" in done.stdout
    assert "views: (L γ B)²" in done.stdout


def test_runs_in_rounds_are_kept_shown_and_certified(tmp_path):
    out, options = str(tmp_path / "rounds"), ("--problem", "tridiagonal", "--workers", "3")
    made = asgrad("schedule", *options, "--steps", "20", "--out", out).stdout.splitlines()
    assert asgrad("show", out).stdout.splitlines() == made[1:-1]
    problem = ProblemConfig.read(None, {"problem": "tridiagonal", "workers": 3}).build_problem()
    layers = ag.elastic.Layers(None, 1.0, 2.0, 3.0)
    run = ag.elastic.schedule(problem, 0.1, "variance-bounded", layers=layers, steps=20)
    said = asgrad("certify", out).stdout
    assert said.count("bound, derived") == 4
    assert f"= {np.mean(run.gradient_norm[:-1] ** 2):.4g} over 20 of 20 steps" in said
    assert run.gradient_norm[-1] == pytest.approx(np.linalg.norm(problem.full_gradient(run.model)))
    said = asgrad("certify", out, "--method", "variance-bounded", "--constants", "smoothness=2")
    known = ag.theory.estimate_constants(problem).replace(smoothness=2.0)
    assert said.stdout.endswith(f"{run.consistency}\npromised {run.promise(problem, known)}\n")
    assert said.stdout.count("bound, derived") == 1
    for arguments, why in {
        ("schedule", *options, "--out", out): "holds a run in rounds already",
        ("certify", out, "--method", "norm-bounded:beta=0.3"): "must be a rule of",
        ("certify", out, "--stepsize", "0.2"): "the run's own, 0.1",
        ("certify", out, "--problem", "softmax"): "names its own problem",
        ("replay", out): "which have no trace",
        ("report", out): "which have no trace",
    }.items():
        done = asgrad(*arguments)
        assert (done.returncode, why in done.stderr) == (2, True), done.stderr
    asgrad("schedule", *options, "--steps", "20", "--stepsize", "0.2", "--out", f"{out}-2")
    (tmp_path / "rounds-2" / "rounds.parquet").replace(tmp_path / "rounds" / "rounds.parquet")
    assert "rounds.parquet and run.json are of different runs" in asgrad("show", out).stderr
