"""Comparisons with optimizers on tensors continue inside their runs."""

import multiprocessing
import os
import signal
import sys
import time
from functools import partial
from itertools import count

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay import checkpoints
from asgrad.errors import AsgradWarning
from support.short_jobs import assert_same_bits, run_in_short_jobs, save_at_every_step

torch = pytest.importorskip("torch")

from support import killed_study as study  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures", "no_warnings")]
long = partial(pytest.param, marks=pytest.mark.long)


@pytest.mark.parametrize("torch_steps", [True, long(False)])
def test_study_finishes_in_short_jobs(torch_steps, tmp_path):
    compare = partial(study.compare, study.make_problem(torch_steps=torch_steps))
    assert_same_bits(run_in_short_jobs(compare, tmp_path, n_saves=14), compare())


@pytest.mark.long
@pytest.mark.parametrize("torch_steps", [True, False])
@pytest.mark.parametrize(
    "method",
    [
        "pure+local-steps:n=2,stepsize=0.01,optimizer=adam",
        "pure+top-k:k=9+adam",
        ("pure", ag.optimizers.Torch(study.adamw)),
        (
            "sync",
            ag.work.Streaming(n=4, fragments=2),
            ag.Clients(optimizer=study.adamw, stepsize=0.01),
        ),
    ],
    ids=["local Adam", "error feedback", "scheduler on the server", "learner"],
)
def test_other_state_is_saved(method, torch_steps, tmp_path):
    compare = partial(study.compare, study.make_problem(torch_steps=torch_steps), {"one": method})
    assert_same_bits(run_in_short_jobs(compare, tmp_path, n_saves=5), compare())


def test_optimizer_with_hidden_state_gets_no_checkpoints(tmp_path):
    def build(module, lr):
        optimizer, steps = torch.optim.SGD(module.parameters(), lr), count()
        halve = lambda *_: next(steps) == 99 and optimizer.param_groups[0].update(lr=lr / 2)  # noqa: E731
        optimizer.register_step_post_hook(halve)
        return optimizer

    methods = {"one": ("pure", ag.optimizers.Torch(build))}
    with save_at_every_step(), pytest.warns(AsgradWarning, match="cannot be saved") as caught:
        study.compare(study.make_problem(), methods, seeds=2, out=tmp_path / "run")
    assert len(caught) == 1


def test_changed_option_is_rejected(tmp_path, error_line):
    def compare(**options):
        build = lambda module, lr: torch.optim.AdamW(module.parameters(), lr, **options)  # noqa: E731
        methods = {"one": ("sync", ag.optimizers.Torch(build))}
        study.compare(problem, methods, out=tmp_path / "run", resume="auto")

    problem = study.make_problem()
    compare()
    message = error_line(lambda: compare(eps=2e-8))
    assert "eps of group 0 in lambda()" in message


LONG = {"steps": None, "gradients": 600, "seeds": 2}


def slow_loss(outputs, targets):
    """Make a run last for several jobs on any machine."""
    time.sleep(0.004)
    return torch.nn.functional.cross_entropy(outputs, targets)


def continue_study(folder, interval):
    checkpoints.INTERVAL_SECONDS, checkpoints._MAX_SHARE = interval, 1
    torch.set_num_threads(1)  # a fork has no thread pool
    study.compare(study.make_problem(slow_loss), **LONG, out=folder / "run", resume="auto")


def start_job(folder, interval, n_ended=0):
    """Start a process that continues the study; return it inside a run, after `n_ended` others."""
    for path in folder.rglob("*.running"):
        path.unlink()
    context = multiprocessing.get_context("fork")  # imports would take most of the time
    (job := context.Process(target=continue_study, args=(folder, interval))).start()
    while job.is_alive():
        suffixes = [path.suffix for path in folder.glob("*/pieces/*")]
        if ".running" in suffixes and suffixes.count(".parquet") >= n_ended:
            break
        time.sleep(0.01)
    return job


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_study_survives_20_kills(tmp_path):
    """Every other job ends by SIGKILL. The others write a checkpoint only because of SIGTERM."""
    expected = study.compare(study.make_problem(), **LONG)
    rng, n_progressed = np.random.default_rng(0), 0
    for index, number in enumerate([signal.SIGKILL, signal.SIGTERM] * 10):
        before = {path: path.read_bytes() for path in tmp_path.rglob("*.npz")}
        job = start_job(tmp_path, 0.05 if number == signal.SIGKILL else 600, index // 4)
        time.sleep(rng.uniform(0, 0.3))
        os.kill(job.pid, number)
        job.join()
        assert job.exitcode == -number
        n_progressed += any(before.get(p) != p.read_bytes() for p in tmp_path.rglob("*.npz"))
    assert n_progressed >= 15
    (job := start_job(tmp_path, 600)).join()
    assert job.exitcode == 0
    assert_same_bits(ag.Comparison.load(tmp_path / "run"), expected)
