"""Tests of `asgrad advise`."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.files import read_json, write_json
from asgrad.cli.advise_served import ServedSource
from asgrad.experiments.advice.candidates import candidates, pilot_recipes
from asgrad.experiments.advice.config import AdviseConfig
from asgrad.serving.server.settings import choose_settings, count_slots
from asgrad.training.run_folder import METADATA_KIND
from cli.helpers import asgrad, get_error, get_json

pytestmark = pytest.mark.slow

RELEASED_RUN = Path(__file__).parents[1] / "compat/releases/414abba2/stored/served"
ROUNDS = "rounds+local-steps:stepsize=0.5"


@pytest.mark.long
def test_uses_workers_of_trace(tmp_path):
    trace = ag.simulate("pure", "fixed:scale=1/1/5", n_workers=3, jobs=30)
    path = str(trace.save(tmp_path / "trace"))
    options = ["--noise-ratio", "0", "--lr", "0.5"]
    output = asgrad("advise", path, *options)  # a trace has no problem
    assert output.returncode == 0, output.stderr
    assert f"worker times: from-run:run={path}, 3 workers" in output.stdout
    assert "Worker 2 takes 5 times as long as worker 0" in output.stdout
    assert "No problem was given, so this assumes a quadratic" in output.stdout
    assert "; IID data;" in output.stdout
    problem = ["--problem", "tridiagonal", "--dim", "8", "--lr", "0.5"]
    output = asgrad("advise", "--times", path, *problem, "--target", "0.3").stdout
    assert "a gradient norm of 0.3 after about" in output
    assert "No problem was given" not in output


def test_config_takes_problem_and_workers_of_run(tmp_path):
    """Targets, limits and stepsizes are not taken. A real run gives its measured times."""
    common = 'problem = "tridiagonal"\ndim = 8\nworkers = 3\nuntil_time = 7.0\n'
    compared, trained = tmp_path / "compared.toml", tmp_path / "run" / "config.toml"
    compared.write_text(common + 'methods = ["pure"]\ntimes = "fixed"\ntarget = [0.2, 0.1]\n')
    loaded = AdviseConfig.read(compared, {})
    assert (loaded.problem, loaded.dim, loaded.workers, loaded.times) == (
        "tridiagonal",
        8,
        3,
        "fixed",
    )
    assert loaded.target is None
    assert loaded.until_time is None
    trained.parent.mkdir()
    trained.write_text(common + 'method = "pure"\nstepsize = 0.1\ntarget = 0.1\n')
    assert AdviseConfig.read(trained, {}).times == "linear"
    (trained.parent / "run.json").write_text(json.dumps({"kind": METADATA_KIND}))
    assert AdviseConfig.read(trained, {}).times == f"from-run:run={trained.parent}"
    assert AdviseConfig.read(trained, {"times": "fixed", "target": 0.3}).target == 0.3
    compared.write_text(common + 'methos = ["pure"]\n')
    with pytest.raises(ag.AsgradError, match="methos"):
        AdviseConfig.read(compared, {})


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        "--times fixed:1,1,9 --noise-ratio 0",
        "--workers 3 --graph ring --noise-ratio 0",
        "--workers 2 --data breast-cancer --split iid --equal --batch-size 64 --lr 0.05,0.2 "
        "--metric gradient_norm --evaluation-rows 400",
        "--workers 2 --data breast-cancer --split iid --batch-size 64 --lr 0.2 --tune-momentum "
        "--metric gradient_norm",
    ],
)
def test_last_line_is_a_working_train_command(options, tmp_path):
    output = asgrad("advise", *options.split()).stdout
    program, *arguments = shlex.split(output.splitlines()[-1])
    assert (program, arguments[0]) == ("asgrad", "train")
    assert ("--steps" in arguments) != ("--graph" in options)  # real workers may be slower
    trained = get_json(*arguments, cwd=tmp_path)
    assert f"Recommended: {trained['method']}, with learning rate" in output
    assert trained["steps"] > 0
    assert ("nesterov" in trained["method"]) == ("--tune-momentum" in options)
    if "--data" in options:
        assert (trained["settings"]["batch_size"], trained["status"]) == (64, "target")
        assert f"with learning rate {trained['stepsize']:.3g}" in output


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        "--data table.csv --label kind --drop y,c --no-tune-momentum",
        "--data table.csv --label y --drop kind",
        "--data breast-cancer --problem perceptron --hidden 4,4 --no-fused",
    ],
)
def test_default_on_a_dataset_prints_a_command_that_gives_the_stated_model(options, tmp_path):
    values = np.random.default_rng(0).normal(size=(200, 4))
    rows = [f"{a},{b},{c},{a - b + e / 3},{'ab'[int(a + e / 3 > 0)]}" for a, b, c, e in values]
    (tmp_path / "table.csv").write_text("\n".join(["a,b,c,y,kind", *rows]))
    common = "--workers 2 --split iid --test 0.2 --lr 0.1,0.3"
    result = get_json("advise", *options.split(), *common.split(), cwd=tmp_path)
    assert result["metric"] == result["measure"] == "loss"
    assert ("nesterov" in str(result["ranking"])) != ("--no-tune-momentum" in options)
    output = asgrad(*shlex.split(result["train_command"])[1:], cwd=tmp_path).stdout
    loss = float(re.search(r"loss \S+ → (\S+),", output)[1])
    stated = re.search(r"a loss of (\S+) and a test (accuracy|R²) of (\S+)\.", result["reasons"][0])
    assert loss <= result["target"]
    assert loss == pytest.approx(float(stated[1]), rel=1e-3)
    assert stated[2] == "R²" or f"accuracy {stated[3]}" in output


def test_output_names_the_split_as_it_was_given_and_the_origin_of_each_row():
    options = "--data breast-cancer --split iid --times fixed:1,3 --lr 0.3 --no-tune-momentum"
    output = asgrad("advise", *options.split()).stdout
    assert output.count("split iid (random shards)") == 2
    assert "split shuffled" not in output
    result = get_json("advise", *options.split())
    assert result["settings"]["split"] == "shuffled"
    assert (result["origin"], result["reached"], result["seeds"]) == ("tuned", 32, 32)
    assert result["time_to_target"] < result["run_length"]


@pytest.fixture
def served(tmp_path):
    """Return a served run whose workers take 0.1, 0.1 and 0.4 s per step, and 0.25 s to upload."""
    run = shutil.copytree(RELEASED_RUN, tmp_path / "run", ignore=shutil.ignore_patterns("trace"))
    times = "fixed:0.1/0.1/0.4+links:latency=0.25"
    ag.simulate("rounds", times, n_workers=3, steps=6).save(run / "trace")
    edit_json(run / "run.json", lambda data: data["settings"].update(until_time=60.0, steps=6))
    return run


def edit_json(path, change):
    data = read_json(path)
    change(data)
    write_json(path, data)


@pytest.fixture
def parse_launch(monkeypatch, tmp_path):
    """Return a function that runs a launch command until it has chosen the server's settings."""
    (tmp_path / "train.py").touch()
    chosen = []

    def open_server(out, recipe, overrides, resume, options):
        settings, parsed = choose_settings(recipe, None, overrides)
        count_slots(parsed, settings.workers)
        chosen.append(settings)
        raise ag.AsgradError("opened")

    def parse(command):
        program, *arguments = shlex.split(command)
        assert (program, arguments[0]) == ("asgrad", "launch")
        assert get_error(*arguments, cwd=tmp_path) == "asgrad: opened"
        return chosen[-1]

    monkeypatch.setattr("asgrad.serving.server.launcher.open_server", open_server)
    return parse


@pytest.mark.long
def test_served_run_ends_with_a_launch_command(served, parse_launch):
    output = asgrad("advise", "--times", f"from-run:{served}", "--noise-ratio", "0").stdout
    assert "+links:latency=0.25, 3 workers" in output
    assert "Recommended: rounds:steps=" in output
    assert "were not simulated" in output
    settings = parse_launch(output.splitlines()[-1])
    assert settings == choose_settings(None, None, {"workers": 3, "until_time": 60.0})[0]


@pytest.mark.long
def test_served_run_with_unequal_data_is_simulated_as_non_iid(served, parse_launch):
    edit_json(served / "status.json", lambda data: data["workers"][0].update(data_differ=True))
    result = get_json("advise", str(served), "--noise-ratio", "0")
    assert "non-IID" in result["assumptions"][0]
    assert any(row["method"].startswith("rounds:weights=workers") for row in result["ranking"])
    assert parse_launch(result["launch_command"]).gradient_correction


def test_served_source_reads_own_data_and_keeps_given_links(served):
    times = f"from-run:{served}+links:latency=2"
    assert ServedSource.find(times) == ServedSource(times, False, {"until_time": 60.0})
    for recipe in (None, "rounds"):
        settings = vars(choose_settings(recipe, None, {"own_data": True})[0])
        edit_json(served / "run.json", lambda data, new=settings: data["settings"].update(new))
        assert ServedSource.find(times).data_differ
    (served / "status.json").unlink()
    with pytest.warns(ag.errors.AsgradWarning, match="status.json"):
        assert ServedSource.find(times).data_differ


@pytest.mark.parametrize("recipe", [*candidates(3), *pilot_recipes(3, momentum=False, caches=True)])
def test_launch_gets_another_method_only_if_it_beats_rounds_on_iid_data(recipe, parse_launch):
    def suggest(rounds_time, data_differ=False):
        best = SimpleNamespace(recipe=recipe, time=1.0)
        ranking = best, SimpleNamespace(recipe=ROUNDS, time=rounds_time)
        advice = SimpleNamespace(best=best, ranking=ranking, paces=np.ones(3))
        return ServedSource("", data_differ, {}).suggest_launch(advice, 0.1)[0]

    assert parse_launch(suggest(np.inf)).recipe == recipe
    assert suggest(1.05) == "asgrad launch --workers 3 train.py"
    assert suggest(2.0, data_differ=True) == "asgrad launch --workers 3 --own-data train.py"
