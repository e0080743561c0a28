"""The early steps that real workers take before their job arrives, and the bytes that they send."""

import threading
import time
from contextlib import nullcontext

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.epochs import bind_fragments
from asgrad.training.workers.computation import Computation
from asgrad.training.workers.encoder_state import RollbackMark
from asgrad.training.workers.fragments import make_unpacker

SCHEDULED = "inner_schedule=cosine:length=40"
DELIVERED = RollbackMark(0, 0)


class Eager(ag.Learner):
    """Its only call of `job.train` goes beyond the early steps."""

    def compute(self, job):
        delta = job.y - job.train(job.y, job.work)
        job.send(delta)
        job.y = job.x - delta / 2


class Stepwise(ag.Learner):
    def compute(self, job):
        for _ in range(job.work):
            job.y = job.train(job.y, 1)
        job.send(job.x - job.y)


class Masked(ag.Learner):
    upload_share = 0.1

    def compute(self, job):
        job.send((job.x - job.train(job.x, job.work)) * (job.rng.random(job.x.size) < 0.1))


def make_problem(n_workers=2, hidden=(8,)):
    return ag.problems.Perceptron("digits", hidden=hidden, n_workers=n_workers, batch=4)


def make_computation(problem, recipe):
    recipe = bind_fragments(parse_recipe("test", recipe), problem)
    recipe = recipe.fitted(problem.dim, problem.shapes, problem.n_workers)
    return Computation(problem, "float32", 7, 0, recipe.encoder, recipe.work, 0.5), recipe


def run_second_job(recipe, n_polls, mark=DELIVERED):
    """Return a worker's progress, message and state, if it can poll `n_polls` times in vain.

    Then return the message and the state of a worker that takes the same steps inside the job.
    """
    problem, results, progress = make_problem(), [], None
    x = problem.x0.astype("float32")[:, None]
    for leads in (True, False):
        compute, out = make_computation(problem, recipe)[0], np.empty_like(x)
        assert compute(x, 0, out, 6, RollbackMark(-1, -1), 0, 0)
        if leads:
            polls = iter([False] * n_polls)
            compute.leader.lead(lambda polls=polls: next(polls, True), lambda *_: None)
            progress = compute.accept(6, 6, False, mark)
        assert compute(0.9 * x, 6, out, progress.work, mark, 3, 50, progress.early)
        results.append((out, compute.encoder_state.blocks))
    for first, second in zip(*results, strict=True):
        assert first.tobytes() == second.tobytes()
    return progress[:2]


@pytest.mark.parametrize(
    ("recipe", "n_polls", "expected"),
    [
        ("pure+never-waiting", 0, (6, 0)),
        ("pure+never-waiting", 4, (6, 4)),
        ("pure+never-waiting", 9, (9, 9)),
        ("pure+never-waiting:optimizer=sgd", 3, (6, 3)),
        (f"pure+never-waiting:inner_accumulate=2,stepsize_decay=0.9,{SCHEDULED}", 2, (6, 4)),
        (f"streaming:n=12,overlap=2,{SCHEDULED}+top-k:k=5,feedback=true", 1, (6, 2)),
        (Eager(overlap=2, optimizer="adam"), 1, (6, 2)),
        (Stepwise(overlap=2, optimizer="adam"), 1, (6, 2)),
    ],
    ids=str,
)
def test_early_steps_have_the_bits_of_a_replay(recipe, n_polls, expected):
    assert run_second_job(recipe, n_polls) == expected


def test_early_steps_of_a_canceled_job_are_discarded():
    assert run_second_job("pure+never-waiting", 4, RollbackMark(-1, -1)) == (6, 0)


@pytest.mark.parametrize(
    ("recipe", "bits", "share"),
    [
        ("streaming-diloco", 32, 65 * 64 / 4810),
        ("streaming-diloco+int8", 8, 65 * 64 / 4810),
        ("streaming-diloco+quantize:bits=4", 4.5, 65 * 64 / 4810),
        ((Masked(), "int8"), 8 + 6, 0.1),  # the entropy of a position is 4.7 bits
    ],
    ids=str,
)
def test_payload_holds_only_the_values_that_travel(recipe, bits, share):
    problem = make_problem(hidden=(64,))
    compute, fitted = make_computation(problem, recipe)
    x = problem.x0.astype("float32")[:, None]
    message = np.empty_like(x)
    assert compute(x, 0, message, 5, None, 0, 0)
    payload = compute.pack_payload(message)
    assert len(payload) < 1.15 * share * problem.dim * bits / 8
    unpack = make_unpacker(fitted.work, fitted.encoder, problem.dim, "float32")
    assert unpack(payload).tobytes() == message.tobytes()


def replays_exactly(run, problem, stepsize=0.5):
    replayed = ag.replay(run.trace, problem, stepsize, evaluations=0)
    assert_array_equal(run.model, replayed.models[:, 0])


@pytest.mark.parametrize(
    "recipe", ["decoupled", f"streaming:{SCHEDULED}+int8+download", Stepwise(overlap=2)], ids=str
)
def test_threads_overlap_resume_and_replay(recipe, tmp_path):
    problem, workers = make_problem(), ag.Threads(sleep="fixed:0.001/0.01")
    options = {"checkpoints": ag.Checkpoints(tmp_path / "run"), "evaluate_every": None}
    waits = pytest.warns(ag.errors.AsgradWarning, match="real workers overlap only if")
    with waits if isinstance(recipe, Stepwise) else nullcontext():
        for steps in (8, 16):
            run = ag.train(
                problem, recipe, 0.5, workers=workers, steps=steps, resume=steps > 8, **options
            )
    assert run.trace.jobs.early.any()
    replays_exactly(run, problem)
    run.trace.save(folder := tmp_path / "trace")
    assert ag.simulate(recipe, str(folder), n_workers=2, steps=3).n_steps == 3


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_thread_that_hangs_in_its_early_steps_is_replaced():
    released = threading.Event()

    def gradient(x, worker, draw):
        if (worker, draw) == (0, 4):  # the first step of its second job
            released.wait(60)
        time.sleep(0.02 * worker)
        return x - 1

    problem = ag.Problem(gradient=gradient, loss=np.sum, dim=2, n_workers=2)
    workers = ag.Threads(first_deadline=2.0)
    run = ag.train(problem, Eager(n=4, overlap=2), 0.5, workers=workers, steps=3)
    released.set()
    assert run.trace.n_steps == 3
    assert "worker 0" in run.failures[0]
    replays_exactly(run, problem)


@pytest.mark.slow
def test_threads_overlap_with_a_torch_optimizer():
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    data = torch.randn(64, 5), torch.randn(64, 1)
    module = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
    problem = TorchProblem(module, torch.nn.functional.mse_loss, data, n_workers=2, batch=4)
    clients = ag.Clients(
        optimizer=lambda model, lr: torch.optim.AdamW(model.parameters(), lr),
        accumulate=2, schedule="cosine:length=200",
    )  # fmt: skip
    workers = ag.Threads(slowdown=[1, 4])
    for recipe in ("sync+never-waiting:n=2", "streaming-diloco"):
        run = ag.train(problem, (recipe, clients), 0.5, workers=workers, steps=6)
        assert run.trace.jobs.early.any()
        replays_exactly(run, problem)
