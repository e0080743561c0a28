"""Tests that runs killed at random times resume to the same result."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pandas as pd
import pytest

import asgrad as ag
from asgrad.trace import JobStatus
from asgrad.training.from_config import run_training
from asgrad.training.run_folder import check_training, resume_training
from asgrad.training.stored_run import StoredTraining, save_training

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")

RUN = [sys.executable, "-m", "asgrad", "train"]
COMPARE = [sys.executable, "-m", "asgrad", "compare"]
CONFIG = """
method = "{method}+heavy-ball"
workers = 3
steps = {steps}
stepsize = 0.2
checkpoint_steps = 20
slowdown = [1, 2, 3]
on = "{on}"
out = "{out}"
"""


def kill_after(arguments: Sequence[str], seconds: float) -> bool:
    """Start a process and kill it after `seconds`; return True if it was still running."""
    process = subprocess.Popen([*RUN, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        process.send_signal(signal.SIGKILL)
    _, errors = process.communicate()
    assert process.returncode in (0, -signal.SIGKILL), errors.decode()
    return process.returncode != 0


def check_run(folder: Path, steps: int) -> None:
    """Check that every job is accounted for and that the replay reproduces the models."""
    stored = StoredTraining.load(folder)
    assert stored.verify(stored.config.build_problem())[-1] == steps
    trace = stored.trace
    assert trace.n_steps == steps
    jobs = trace.jobs
    assert sum(int((jobs.fate == status).sum()) for status in JobStatus) == trace.n_jobs
    keys = set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))
    assert len(keys) == trace.n_jobs
    assert not folder.with_name(f"{folder.name}-unfinished").exists()


def survive(
    folder: Path, method: str, steps: int, delays: Sequence[float], on: str = "threads"
) -> int:
    """Train, killing the process after each of the given delays; return the number of kills."""
    folder.mkdir()
    config, run = folder / "config.toml", folder / "run"
    config.write_text(CONFIG.format(method=method, steps=steps, out=run, on=on))
    kills = 0
    for delay in delays:
        if not kill_after(start_or_resume(run, config), delay):
            break
        kills += 1
    if not run.exists():
        last = subprocess.run([*RUN, *start_or_resume(run, config)], capture_output=True, text=True)
        assert last.returncode == 0, last.stderr
    check_run(run, steps)
    return kills


def start_or_resume(run: Path, config: Path) -> list[str]:
    """Return the arguments to start the run, or to resume it once its settings exist."""
    has_started = run.exists() or (run.with_name("run-unfinished") / "config.toml").exists()
    return ["--resume", str(run)] if has_started else [str(config)]


SHARED = """
workers = 2
batch = 256
steps = {steps}
checkpoint_seconds = 0.1
on = "memory"
out = "{out}"
"""


@pytest.mark.parametrize("text", [CONFIG, SHARED], ids=["server", "memory"])
def test_killed_training_resumes_from_newest_checkpoint(text, tmp_path, error_line):
    config, run = tmp_path / "config.toml", tmp_path / "run"
    config.write_text(
        text.format(method="ringmaster:max_delay=2", steps=10**7, out=run, on="threads")
    )
    process = subprocess.Popen([*RUN, str(config)])
    checkpoints = tmp_path / "run-unfinished" / "checkpoints"
    limit = time.monotonic() + 600  # the child may have to compile its kernels
    while len(list(checkpoints.glob("step-*"))) < 2 and time.monotonic() < limit:
        time.sleep(0.005)
    process.kill()
    assert process.wait() == -signal.SIGKILL
    newest = max(int(path.name.removeprefix("step-")) for path in checkpoints.glob("step-*"))
    assert newest > 0
    assert "--resume" in error_line(lambda: check_training(run))
    longer = resume_training(run, {"steps": newest + 500})
    problem = longer.build_problem()
    save_training(run_training(longer, problem, resume=True), longer)
    check_run(run, newest + 500)


@pytest.mark.soak
@pytest.mark.parametrize("method", ["pure", "ringleader", "rennala:batch=4", "shuffled:wait=2"])
def test_training_survives_random_kills(method, tmp_path):
    random.seed(method)
    kills = sum(
        survive(tmp_path / f"{i}", method, 40_000, [random.uniform(0.3, 4.0) for _ in range(6)])
        for i in range(3)
    )
    assert kills >= 6


@pytest.mark.soak
def test_training_on_ray_survives_random_kills(tmp_path):
    pytest.importorskip("ray")
    random.seed(1)
    delays = [random.uniform(8.0, 14.0) for _ in range(4)]
    assert survive(tmp_path / "run", "pure", 12_000, delays, on="ray") >= 2


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(3))
def test_comparison_survives_random_signals(seed, tmp_path):
    """Methods and seeds are added halfway."""
    rng = random.Random(seed)
    settings = ["--until-time", "150", "--batch", "16", "--max-grid-extensions", "2"]
    one_go = [*settings, "--methods", "sync pure ringmaster", "--seeds", "3"]
    whole, run = tmp_path / "whole", tmp_path / "run"
    subprocess.run([*COMPARE, *one_go, "--out", whole], check=True, capture_output=True)

    def interrupt_until_done(first: Sequence[str], again: Sequence[str]) -> int:
        """Run and resume under random signals until done; return the number of interruptions."""
        arguments, n_ends = first, 0
        while True:
            process = subprocess.Popen([*COMPARE, *arguments], stderr=subprocess.PIPE, text=True,
                                       stdout=subprocess.DEVNULL)  # fmt: skip
            name = rng.choice(("SIGINT", "SIGINT", "SIGKILL", "SIGTERM", "SIGHUP"))
            try:
                process.wait(rng.uniform(0.2, 4.0) if n_ends < 12 else None)
            except subprocess.TimeoutExpired:
                process.send_signal(getattr(signal, name))
            _, errors = process.communicate()
            assert "Traceback" not in errors
            if process.returncode == 0:
                return n_ends
            assert process.returncode in (130, -getattr(signal, name)), errors
            n_ends += 1
            has_started = run.exists() or (tmp_path / "run-unfinished" / "run.json").exists()
            arguments = again if has_started else first

    few = [*settings, "--methods", "pure", "--seeds", "2", "--out", run]
    n_ends = interrupt_until_done(few, ["--resume", run])
    more = ["--resume", run, "--methods", "ringmaster sync", "--seeds", "3"]
    n_ends += interrupt_until_done(more, more)
    assert n_ends >= 3
    order = ["panel", "method", "seed", "stepsize", "evaluation"]
    actual, expected = (
        pd.read_parquet(folder / "metrics.parquet").sort_values(order, ignore_index=True)
        for folder in (run, whole)
    )
    pd.testing.assert_frame_equal(actual, expected, check_exact=True)
    actual, expected = (ag.Comparison.load(folder) for folder in (run, whole))
    assert {repr(line) for line in actual.lines} == {repr(line) for line in expected.lines}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["run", "whole"]
