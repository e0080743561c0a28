"""Tests of comparisons and sweeps that a scheduler starts repeatedly."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

import asgrad as ag
from asgrad._base import files
from asgrad.experiments.comparison.replays import executor
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.experiments.sweeps.folder import SWEEP, open_sweep
from cli.helpers import asgrad, get_error

GUIDE = Path(__file__).parents[3] / "docs/reference/studies.md"
CONFIG = """\
methods = ["sync", "pure"]
split = "shared"
metric = "loss"
target = 2.2
until_time = 20
stepsizes = [0.1]
seeds = 2

[vary]
workers = [2, 4, 8]
"""


@pytest.fixture(
    params=[ag.compare, partial(ag.sweep, vary={"seed": [0]})], ids=["compare", "sweep"]
)
def job(request):
    problem = ag.problems.Tridiagonal(4, n_workers=2, noise=0.01)
    options = {"until_time": 9, "stepsizes": [0.1], "seeds": 4, "metric": "loss", "threads": 1}
    return partial(request.param, problem, "linear", "pure", **options)


@pytest.mark.slow
def test_one_call_starts_and_continues(job, tmp_path, monkeypatch, error_line, no_figures):
    saved = []
    save_piece = ComparisonWriter.save_piece

    def save_until_preempted(writer, key, result, method):
        save_piece(writer, key, result, method)
        saved.append(key.seed)
        if len(saved) == 2:
            raise SystemExit

    expected = job().to_frame()
    job = partial(job, out=tmp_path / "run", resume="auto")
    monkeypatch.setattr(ComparisonWriter, "save_piece", save_until_preempted)
    with pytest.raises(SystemExit):
        job()
    assert "cannot resume" in error_line(lambda: job(until_time=10))
    assert job().to_frame().equals(expected)
    assert sorted(saved) == [0, 1, 2, 3]
    monkeypatch.delattr(executor, "replay_chunk")
    assert job().to_frame().equals(expected)


def test_sweep_starts_after_a_kill_in_its_first_writes(tmp_path, monkeypatch, error_line):
    def start(folder):
        with open_sweep(folder, config={"seeds": 2}, resume=SWEEP.is_at(folder)) as writer:
            writer.begin({})
            return SWEEP.read_metadata(folder)

    def keep_state(source, target):
        states.append(shutil.copytree(target.parent, tmp_path / f"before-{target.stem}"))
        source.replace(target)

    states = []
    with monkeypatch.context() as patch:
        patch.setattr(files, "replace_path", keep_state)
        expected = start(tmp_path / "run")
    own = shutil.copytree(states[1], tmp_path / "own", ignore=shutil.ignore_patterns(".*"))
    assert list(map(start, states)) == [expected] * 3
    assert "left unchanged" in error_line(lambda: start(own))
    assert (own / "config.toml").exists()


def test_invalid_resume_is_rejected(job, tmp_path, error_line):
    assert "resume='auto' requires out" in error_line(lambda: job(resume="auto"))
    job = partial(job, out=tmp_path / "run")
    assert "got 'yes'; the only other value is 'auto'" in error_line(lambda: job(resume="yes"))
    assert "cannot both be set" in error_line(lambda: job(resume="auto", overwrite=True))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs bash")
def test_slurm_array_of_the_guide_equals_one_sweep(tmp_path, monkeypatch, no_figures):
    """bash expands the commands. asgrad runs in this process, which saves its start-up time."""

    def list_commands(script):
        command = ["bash", "-c", 'asgrad() { echo "$@"; false; }\n' + script]
        output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
        return map(shlex.split, output.splitlines())

    monkeypatch.chdir(tmp_path)
    Path("sweep.toml").write_text(CONFIG)
    array, join = re.findall(r"```bash\n(.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)
    assert asgrad("sweep", "sweep.toml", "--out", "whole").returncode == 0
    for task in re.search(r"--array=(\S+)", array)[1].split(","):
        monkeypatch.setenv("SLURM_ARRAY_TASK_ID", task)
        resume, start = list_commands(array)
        assert "no sweep found" in get_error(*resume)
        assert asgrad(*start).returncode == 0
    assert len(ag.Sweep.load("runs/part-2").points) == 1
    monkeypatch.delattr(executor, "replay_chunk")
    assert asgrad(*resume).returncode == 0
    (command,) = list_commands(join)
    assert asgrad(*command).returncode == 0
    assert ag.Sweep.load("runs/all").to_frame().equals(ag.Sweep.load("whole").to_frame())
