"""Tests of `asgrad train`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from cli.helpers import asgrad, get_error

pytestmark = pytest.mark.slow


def test_verify_replay_and_certify_a_run(tmp_path):
    folder = tmp_path / "run"
    result = asgrad("train", "--method", "ringmaster:max_delay=3+mishchenko", "--workers", "3",
                  "--steps", "60", "--stepsize", "0.2", "--slowdown", "1,1,2",
                  "--out", str(folder))  # fmt: skip
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""
    assert "stopped (reason: steps)" in result.stdout
    assert "split iid (random shards)" in result.stdout
    verified = asgrad("verify", str(folder))
    assert verified.returncode == 0, verified.stderr
    assert "bit for bit: 2 models compared, from step 0 to 60" in verified.stdout
    replayed = asgrad("replay", str(folder), "--stepsizes", "0.1,0.3", "--recipe", "koloskova")
    assert replayed.stdout.count("finished") == 2
    assert "replayed with koloskova" in replayed.stdout
    from_trace = asgrad("replay", str(folder / "trace"), "--stepsizes", "0.1,0.3",
                        "--recipe", "koloskova")  # fmt: skip
    assert from_trace.stdout == replayed.stdout  # the problem comes from the run
    moved = asgrad("verify", str(folder), "--data", "digits")
    assert moved.returncode == 0, moved.stderr
    for command in ("replay", "certify"):
        assert "was run with another x0" in get_error(command, str(folder), "--x0", "ones")
    assert asgrad("replay", str(folder), "--data", "digits").returncode == 0
    assert asgrad("replay", str(folder / "trace"), "--x0", "ones").returncode == 0
    for option in (["--batch-size", "3"], ["--config", "nowhere.toml"]):
        assert "stores its problem" in get_error("replay", str(folder), *option)
    certified = asgrad("certify", str(folder), "--constants", "f_star=0", "--quick")
    assert certified.returncode == 0, certified.stderr
    assert "over 60 of 60 steps, stepsize 0.2" in certified.stdout
    output = get_error("verify", str(folder), "--stepsizes", "0.1")
    assert "No such option" in output
    assert "--stepsizes" in output
    printed = asgrad("show", str(folder))
    output = [line for line in result.stdout.splitlines() if not line.startswith("note: ")]
    assert printed.stdout.splitlines()[1:] == output[1:-3]  # without the paths

    from safetensors.numpy import load_file, save_file

    model = load_file(folder / "model.safetensors")["model"]
    model[7] = np.nextafter(model[7], 1.0)
    save_file({"model": model}, folder / "model.safetensors")
    assert "the model at step 60 differs from the replay" in get_error("verify", str(folder))
    (folder / "model.safetensors").write_bytes(b"\x00" * 100)
    assert "is damaged" in get_error("verify", str(folder))
    (folder / "trace").rename(tmp_path / "trace")
    assert "a trace without a model" in get_error("verify", str(tmp_path / "trace"))


@pytest.mark.slow
def test_scheme_as_method_runs_real_threads(tmp_path):
    small = "--problem", "tridiagonal", "--dim", "8", "--workers", "2", "--steps", "3"
    result = asgrad("train", "--method", "leashed:1+sign", *small, cwd=tmp_path)
    header = "pure+sign:feedback=true, 2 workers, worker times: measured:leashed:max_retries=1"
    assert header in result.stdout
    assert 'on = "memory"' in (tmp_path / "runs/train/config.toml").read_text("utf-8")


def test_default_folder_is_numbered(tmp_path):
    small = "--problem", "tridiagonal", "--dim", "8", "--workers", "2", "--steps", "3"
    for name in ("train", "train-2"):
        assert f"Run: runs/{name} " in asgrad("train", *small, cwd=tmp_path).stdout


def test_run_inside_traces_folder(tmp_path):
    (tmp_path / "config.toml").write_text("workers = 2\nsteps = 5\n")
    result = asgrad("train", "config.toml", "--out", "traces/run1", cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    verified = asgrad("verify", "traces/run1", cwd=tmp_path)
    assert verified.returncode == 0, verified.stderr


def test_divergence_exits_with_code_1(tmp_path):
    folder = tmp_path / "run"
    config = tmp_path / "config.toml"
    config.write_text("evaluate_every = 1000\n")  # so that gradients reveal the divergence
    result = asgrad("train", str(config), "--workers", "2", "--lr", "1e6", "--steps", "100000",
                  "--out", str(folder))  # fmt: skip
    assert result.returncode == 1
    assert result.stderr == "asgrad: diverged; try a smaller stepsize\n"
    assert "stopped (reason: diverged)" in result.stdout
    assert "lost 11, in flight 2" in result.stdout
    assert asgrad("verify", str(folder)).returncode == 0
    assert "nan" not in asgrad("replay", str(folder)).stdout


def test_test_loss_is_printed(tmp_path):
    run = str(tmp_path / "run")
    train = asgrad("train", "--workers", "2", "--steps", "5", "--test", "0.2", "--out", run)
    metrics = pd.read_parquet(tmp_path / "run" / "metrics.parquet")
    first, last = (f"{metrics.test_loss.iloc[end]:.5g}" for end in (0, -1))
    for printed in (train.stdout, asgrad("show", run).stdout):
        assert f", test loss {first} → {last}, accuracy " in printed
    head, row = asgrad("replay", run).stdout.splitlines()[-2:]
    assert head.split()[-4:] == ["loss", "test", "loss", "accuracy"]
    assert row.split()[-2] == last


def test_no_accuracy_without_labels(tmp_path):
    folder = tmp_path / "run"
    result = asgrad("train", "--problem", "tridiagonal", "--workers", "2", "--steps", "5",
                  "--out", str(folder))  # fmt: skip
    assert "accuracy -\n" in result.stdout
    for printed in (result.stdout, asgrad("replay", str(folder)).stdout):
        assert "nan" not in printed
        assert "test loss" not in printed


def test_virtual_run_matches_simulation(tmp_path):
    out, trace = str(tmp_path / "run"), str(tmp_path / "trace")
    result = asgrad("train", "--on", "virtual", "--times", "normal:scale=sqrt", "--workers", "3",
                  "--method", "shuffled", "--steps", "30", "--split", "shared",
                  "--out", out)  # fmt: skip
    assert result.returncode == 0, result.stderr
    assert "shuffled, 3 workers, worker times: normal:scale=sqrt" in result.stdout
    replayed = asgrad("replay", f"{out}/trace", "--batch-size", "8", "--stepsizes", "0.1")
    assert "split shared, batch 8" in replayed.stdout  # other settings come from the run
    result = asgrad("train", "--resume", out, "--steps", "50")
    assert result.returncode == 0, result.stderr
    assert "bit for bit" in asgrad("verify", out).stdout
    asgrad("simulate", "shuffled", "--times", "normal:scale=sqrt", "--workers", "3",
           "--steps", "50", "--out", trace)  # fmt: skip
    assert ag.Trace.load(f"{out}/trace").equals(ag.Trace.load(trace))


def test_resume_extends_finished_run(tmp_path):
    folder = tmp_path / "run"
    first = asgrad("train", "--workers", "2", "--steps", "50", "--out", str(folder))
    assert first.returncode == 0, first.stderr
    assert "remove --method" in get_error("train", "--resume", str(folder), "--method", "sync")
    assert "nothing to resume" in get_error("train", "--resume", str(tmp_path / "none"))
    more = asgrad("train", "--resume", str(folder), "--steps", "120")
    assert more.returncode == 0, more.stderr
    assert "steps 120 in" in more.stdout
    verified = asgrad("verify", str(folder))
    assert "3 models compared, from step 0 to 120" in verified.stdout
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_ctrl_c_saves_run(tmp_path):
    folder = tmp_path / "run"
    command = [sys.executable, "-m", "asgrad", "train", "--workers", "2", "--until-time", "100",
               "--checkpoint-steps", "1", "--out", str(folder)]  # fmt: skip
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    checkpoints = tmp_path / "run-unfinished" / "checkpoints"
    limit = time.monotonic() + 600  # the child may have to compile its kernels
    try:
        while not list(checkpoints.glob("step-*[1-9]*")) and time.monotonic() < limit:
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=60)
    finally:
        process.kill()  # in case it is still running
    assert process.returncode == 130, errors
    assert errors == f"asgrad: interrupted; resume with: asgrad train --resume {folder}\n"
    assert "stopped (reason: interrupted)" in output
    assert asgrad("verify", str(folder)).returncode == 0


@pytest.mark.soak
@pytest.mark.xdist_group("Ray")
def test_ray_run_is_verified(tmp_path):
    """Also without a home directory for Ray's token."""
    pytest.importorskip("ray")
    folder = tmp_path / "run"
    command = [sys.executable, "-m", "asgrad", "train", "--on", "ray", "--workers", "2",
               "--steps", "40", "--out", str(folder)]  # fmt: skip
    result = subprocess.run(
        command, env={**os.environ, "HOME": "/proc/nothing"}, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert "worker times: measured:ray" in result.stdout
    assert asgrad("verify", str(folder)).returncode == 0
