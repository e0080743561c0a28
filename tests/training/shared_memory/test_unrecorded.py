"""Shared-memory runs that keep no log of their jobs."""

from __future__ import annotations

import json
import subprocess
import sys
import tracemalloc

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import TraceError
from asgrad.trace import JobStatus
from asgrad.training.checkpoint import list_checkpoints, load_metadata
from asgrad.training.shared_memory import job_totals
from asgrad.training.shared_memory.buffers import JOB_DTYPE
from asgrad.training.shared_memory.to_trace import logs_to_tables
from cli.helpers import asgrad, get_error, get_json
from support.waiting import wait_until

pytestmark = pytest.mark.slow
SCHEMES = [
    "hogwild", "atomic", "assm", "locked", "leashed", "leashed:max_retries=0",
    "passm:alternate=true", "lap:groups=1,partial=true", "downpour",
]  # fmt: skip
COMMAND = ["train", "--method", "hogwild", "--workers", "2", "--lr", "0.01", "--no-record"]


def softmax(n_workers):
    return ag.problems.Softmax("digits", n_workers=n_workers, batch=1, split="shared")


def train(problem, steps, folder=None, recipe="pure", scheme="hogwild", record=False):
    saved = folder and ag.Checkpoints(folder)
    return ag.train(
        problem, recipe, 0.01, workers=ag.SharedMemory(scheme=scheme, record=record), steps=steps,
        checkpoints=saved, resume=bool(saved and saved.has_checkpoint),
    )  # fmt: skip


def assert_same_bits(problem, folder, **options):
    for steps in (31, 80):
        recorded = train(problem, steps, folder / "a", record=True, **options)
        run = train(problem, steps, folder / "b", **options)
        assert run.model.tobytes() == recorded.model.tobytes()
        assert run.loss[-1] == recorded.loss[-1] != run.loss[0]
        assert (run.trace.n_steps, run.trace.max_delay) == (steps, recorded.trace.delays.max())


@pytest.mark.parametrize("scheme", SCHEMES)
def test_one_thread_has_the_bits_of_a_recorded_run(tmp_path, scheme):
    assert_same_bits(softmax(1), tmp_path, scheme=scheme)


def test_encoder_and_optimizer_have_the_bits_of_a_recorded_run(tmp_path):
    assert_same_bits(softmax(1), tmp_path, recipe="pure+top-k+nesterov")


@pytest.mark.parametrize("recipe", ["pure", "pure+top-k"])
def test_module_has_the_bits_of_a_recorded_run(tmp_path, recipe):
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    nn = torch.nn
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.1), nn.Linear(8, 3))
    data = torch.randn(64, 6), torch.randint(3, (64,))
    problem = TorchProblem(module, nn.functional.cross_entropy, data, n_workers=1, batch=8)
    assert_same_bits(problem, tmp_path, recipe=recipe)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_totals_equal_those_of_the_discarded_logs(tmp_path, monkeypatch, scheme):
    logs, add = [], job_totals.add_totals

    def keep(log, totals):
        logs.extend([log.copy().view(JOB_DTYPE)[:, 0]] if log.size else [])
        add(log, totals)

    monkeypatch.setattr(job_totals, "add_totals", keep)
    train(softmax(3), 5000, tmp_path, scheme=scheme)
    trace = train(softmax(3), 10_000, tmp_path, scheme=scheme).trace
    whole = ag.Trace(*logs_to_tables(logs, 0.01, interpolates=False)[:3], trace.header)
    assert trace.n_steps == whole.n_steps == 10_000
    assert trace.n_jobs == np.sum(whole.jobs.fate != JobStatus.IN_FLIGHT)
    assert (trace.mean_delay, trace.max_delay) == (whole.delays.mean(), whole.delays.max())


def test_memory_and_disk_stay_below_the_size_of_a_log(tmp_path):
    problem, steps = ag.problems.Quadratic([1.0], n_workers=1), 1_000_000
    train(problem, 10, tmp_path)
    tracemalloc.start()
    try:
        train(problem, steps, tmp_path)
        assert tracemalloc.get_traced_memory()[1] < steps * JOB_DTYPE.itemsize / 4
    finally:
        tracemalloc.stop()
    assert sum(path.stat().st_size for path in tmp_path.rglob("*.*")) < 20_000


@pytest.mark.parametrize("scheme", ["hogwild", "leashed"])
def test_uses_of_the_trace_name_the_option(scheme):
    problem = softmax(2)
    trace = train(problem, 100, scheme=scheme).trace
    for use in (ag.replay, ag.theory.certify, ag.theory.consistency, ag.theory.diagnose):
        with pytest.raises(TraceError, match=r"record=False \(--no-record\)"):
            use(trace, problem, 0.01)
    for name in ("jobs", "summary", "delays", "first_steps", "last_steps", "n_gradients"):
        with pytest.raises(TraceError, match="record=False"):
            getattr(trace, name)


@pytest.mark.parametrize(("record", "version"), [(True, 1), (False, 4)])
def test_files_say_whether_the_run_was_recorded(tmp_path, record, version):
    folder = train(softmax(1), 10, tmp_path / "saved", record=record).trace.save(tmp_path / "trace")
    assert json.loads((folder / "header.json").read_text())["schema_version"] == version
    trace = ag.Trace.load(folder)
    assert (trace.is_recorded, trace.n_steps) == (record, 10)
    with pytest.raises(ag.AsgradError, match=r"record=False.*x0=checkpoints\.model"):
        train(softmax(1), 20, tmp_path / "saved", record=not record)


def test_checkpoints_keep_their_order_beyond_twelve_digits(tmp_path):
    paths = [tmp_path / f"step-{step:012d}" for step in (7, 10**12 - 1, 10**12, 10**13)]
    for path in paths:
        path.mkdir()
    assert list_checkpoints(tmp_path) == paths


def test_commands(tmp_path):
    run = tmp_path / "run"
    result = asgrad(*COMMAND, "--steps", "200", "--out", run)
    assert (result.returncode, result.stderr) == (0, "")
    assert "Verify" not in result.stdout
    assert "No trace was recorded" in (run / "report.html").read_text("utf-8")
    shown, trace = get_json("show", run), ag.Trace.load(run / "trace")
    assert (shown["steps"], shown["max_delay"]) == (200, trace.max_delay)
    for command in (["replay"], ["verify"], ["certify"], ["report", "--diagnose"]):
        assert "--no-record" in get_error(*command, run)
    assert "--no-record" in get_error("advise", "--times", f"from-run:{run}")
    assert "--on memory" in get_error("train", "--no-record", cwd=tmp_path)


@pytest.mark.long
def test_killed_run_resumes_with_the_bits_of_a_recorded_run(tmp_path):
    command = [*COMMAND, "--workers", "1", "--checkpoint-seconds", "0.05"]
    saved = tmp_path / "run-unfinished/checkpoints"
    endless = [sys.executable, "-m", "asgrad", *command, "--steps", str(10**12), "--out", "run"]
    with subprocess.Popen(endless, cwd=tmp_path) as process:
        try:
            wait_until(lambda: any(saved.glob("step-*[1-9]*")))
        finally:
            process.kill()
    steps = load_metadata(list_checkpoints(saved)[-1])["step"] + 100
    for arguments in (["train", "--resume", "run"], [*command, "--record", "--out", "whole"]):
        assert asgrad(*arguments, "--steps", steps, cwd=tmp_path).returncode == 0
    run, whole = tmp_path / "run", tmp_path / "whole"
    assert (run / "model.safetensors").read_bytes() == (whole / "model.safetensors").read_bytes()
    assert [ag.Trace.load(path / "trace").is_recorded for path in (run, whole)] == [False, True]
