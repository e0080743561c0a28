"""Tests of `asgrad advise`."""

from __future__ import annotations

import json
import shlex

import pytest

import asgrad as ag
from asgrad.experiments.advice.config import AdviseConfig
from asgrad.training.run_folder import METADATA_KIND
from cli.helpers import asgrad, get_json


def test_uses_workers_of_trace(tmp_path):
    trace = ag.simulate("pure", "fixed:scale=1/1/5", n_workers=3, jobs=30)
    path = str(trace.save(tmp_path / "trace"))
    output = asgrad("advise", path, "--noise-ratio", "0")  # a trace has no problem
    assert output.returncode == 0, output.stderr
    assert f"worker times: from-run:run={path}, 3 workers" in output.stdout
    assert "Worker 2 takes 5 times as long as worker 0" in output.stdout
    assert "No problem was given, so this assumes a quadratic" in output.stdout
    assert "; IID data;" in output.stdout
    problem = ["--problem", "tridiagonal", "--dim", "8"]
    output = asgrad("advise", "--times", path, *problem, "--target", "0.3").stdout
    assert "‖∇f‖ ≤ 0.3 after about" in output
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


@pytest.mark.parametrize(
    "options",
    [
        "--times fixed:1,1,9 --noise-ratio 0",
        "--workers 3 --graph ring --noise-ratio 0",
        "--workers 2 --data breast-cancer --split iid --equal --batch-size 64 --lr 0.05,0.2",
    ],
)
def test_last_line_is_a_working_train_command(options, tmp_path):
    output = asgrad("advise", *options.split()).stdout
    program, *arguments = shlex.split(output.splitlines()[-1])
    assert (program, arguments[0]) == ("asgrad", "train")
    trained = get_json(*arguments, cwd=tmp_path)
    assert f"{trained['method']} with stepsize" in output
    assert trained["steps"] > 0
    if "--data" in options:
        assert (trained["settings"]["batch_size"], trained["status"]) == (64, "target")
        assert f"with stepsize {trained['stepsize']:.3g}" in output
