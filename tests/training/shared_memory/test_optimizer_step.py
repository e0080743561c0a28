"""Schedules, weight decay and momentum on real threads."""

from __future__ import annotations

import itertools
import threading
from dataclasses import replace

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.training.shared_memory.buffers import JOB_DTYPE
from asgrad.training.shared_memory.to_trace import logs_to_tables
from support.counting_problem import Counting, Hesitant

pytestmark = pytest.mark.slow

SIMULATED = ["hogwild", "assm", "locked", "leashed"]
OTHERS = ["atomic", "passm", "lap:groups=1", "lpp:groups=1", "fsgdla:groups=1"]
COSINE = "cosine:length=30,warm_up=5"
FACTORS = np.append(np.arange(1, 6) / 5, (1 + np.cos(np.pi * np.arange(25) / 25)) / 2)


def softmax(n_workers: int) -> ag.Problem:
    return ag.problems.Softmax("digits", n_workers=n_workers, batch=8)


def colliding(spec: str) -> ag.Recipe:
    return replace(ag.methods.recipes.parse_recipe("test", spec), stepsize=Hesitant())


def train(problem, recipe, scheme, steps=30, **options) -> ag.TrainingResult:
    workers = ag.SharedMemory(scheme=scheme, measure_every=1)
    return ag.train(
        problem, recipe, 0.05, workers=workers, steps=steps, evaluate_every=None, **options
    )


@pytest.mark.parametrize("scheme", SIMULATED)
def test_one_thread_matches_numpy_and_simulation(scheme):
    problem, key = softmax(1), stream_key(0, Purpose.GRADIENT)
    rng = np.random.default_rng(SIMULATED.index(scheme))
    for name, decoupled in itertools.product(["sgd", "heavy-ball", "nesterov"], [False, True]):
        decay, beta = rng.uniform(0.1, 0.9, 2).round(2)
        options = f"weight_decay={decay},decoupled={str(decoupled).lower()}"
        options += "" if name == "sgd" else f",momentum={beta}"
        recipe = f"{scheme}+{COSINE}+{name}:{options}"
        x, m = problem.x0, 0.0
        for draw, rate in enumerate(0.05 * FACTORS):
            d = problem.gradient(x, 0, draw, key=key) + (0 if decoupled else decay * x)
            m = beta * m + d
            move = {"sgd": d, "heavy-ball": m, "nesterov": d + beta * m}[name]
            x = (1 - rate * decay * decoupled) * x - rate * move
        run = train(problem, recipe, scheme)
        np.testing.assert_allclose(run.model, x, atol=1e-12)
        trace = ag.simulate(recipe, "linear+memory:write=0.1", n_workers=1, steps=30)
        np.testing.assert_array_equal(ag.replay(trace, problem, 0.05).models[:, 0], run.model)


@pytest.mark.parametrize("scheme", SIMULATED + OTHERS)
@pytest.mark.parametrize("is_sparse", [False, True])
def test_schedule_scales_every_write(scheme, is_sparse):
    run = train(Counting(5, 1, is_sparse), f"pure+{COSINE}", scheme)
    np.testing.assert_allclose(run.model, -0.05 * FACTORS.sum())


@pytest.mark.parametrize("scheme", ["atomic", "assm", "locked", "leashed"])
def test_threads_share_one_schedule(scheme):
    recipe = colliding("pure+warm-up:300")
    run = train(Counting(5, 3, is_sparse=True), recipe, scheme, steps=300)
    np.testing.assert_allclose(run.model, -0.05 * 301 / 2)


@pytest.mark.parametrize("scheme", ["locked", "leashed", "leashed:max_retries=0"])
@pytest.mark.parametrize(
    "parts",
    [
        "nesterov:weight_decay=0.01+cosine:length=300,warm_up=20,by=gradients",
        "heavy-ball:weight_decay=0.01,decoupled=true+linear-decay:5,by=seconds",
        "top-k:share=0.1,feedback=true+sgd:weight_decay=0.01+step-decay:100",
    ],
)
def test_resumed_threads_replay_bit_for_bit(scheme, parts, tmp_path):
    problem, recipe = softmax(3), colliding(f"pure+{parts}")
    checkpoints = ag.Checkpoints(tmp_path)
    for steps in (101, 202, 300):
        run = train(problem, recipe, scheme, steps, checkpoints=checkpoints, resume=steps > 101)
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.05).models[:, 0], run.model)


@pytest.mark.parametrize("scheme", SIMULATED)
def test_momentum_and_schedule_survive_resume(scheme, tmp_path):
    arguments = softmax(1), f"pure+{COSINE}+nesterov:weight_decay=0.01", scheme
    for steps in (7, 8, 30):
        run = train(*arguments, steps, checkpoints=ag.Checkpoints(tmp_path), resume=steps > 7)
    np.testing.assert_array_equal(run.model, train(*arguments).model)


def test_repeated_clock_readings_of_schedule_are_kept():
    log = np.zeros(3, JOB_DTYPE)
    log["step"], log["end"] = [0, 1, 2], [10**9, 10**9, 3 * 10**9]
    assert logs_to_tables([log], 1.0, interpolates=False).step_times.tolist() == [1, 1, 3]


def test_residual_includes_schedule():
    """Top-1 of all-ones gradients withholds the other four coordinates of every step."""
    run = train(Counting(5, 1), f"pure+{COSINE}+top-k:k=1", "atomic")
    np.testing.assert_allclose(run.trace.jobs.view_distance[1:], 2 * FACTORS.cumsum()[:-1])


class Overtaken(ag.Problem):
    """All-ones gradients. Worker 1 reads x_0, and writes after 20 steps of worker 0."""

    dim, n_workers, x0 = 4, 2, np.zeros(4)
    is_split = False  # so no thread waits for the other

    def __init__(self):
        self.both, self.slow_thread = threading.Barrier(2), None

    def gradient(self, x, worker, draw=0, rng=None):
        if worker == 1:
            self.slow_thread = threading.current_thread()
        if draw == 0:
            self.both.wait()
        if worker == 1 or draw == 20:
            self.both.wait()
        if draw == 20:
            self.slow_thread.join()
        return np.ones(4)

    def loss(self, x):
        return float(x.sum())

    def full_gradient(self, x):
        return np.ones(4)


class Boost(ag.schedules.Schedule):
    """Factors that fall from 4, so that the bound for a constant stepsize would fail."""

    def parameters(self):
        return np.zeros(1)

    @staticmethod
    def kernel(parameters, step, seconds, gradients):
        return 4 - step / 100


def test_consistency_bound_under_schedule_is_nearly_attained(error_line):
    problem = Overtaken()
    run = train(problem, ag.Recipe(ag.methods.Pure(), schedule=Boost()), "atomic", steps=21)
    result = ag.theory.consistency(run.trace, problem, 0.05)
    assert result.measured == pytest.approx(2 * (4 - np.arange(20) / 100).sum())
    assert result.bound == pytest.approx(2 * 4 * 21)
    # The convergence theorem assumes a constant stepsize.
    assert "boost" in error_line(lambda: ag.theory.certify(run.trace, problem, 0.05)).lower()


def test_shared_momentum_is_measured_against_model_without_bound():
    problem = Overtaken()
    run = train(problem, "pure+heavy-ball:0.5", "assm", steps=21)
    result = ag.theory.consistency(run.trace, problem, 0.05)
    assert result.measured == pytest.approx(2 * (2 - 0.5 ** np.arange(20)).sum())
    assert result.bound == np.inf


@pytest.mark.parametrize("scheme", [*OTHERS, "downpour"])
def test_rejected_optimizer_names_schemes_that_support_it(scheme, error_line):
    text = error_line(lambda: train(Counting(5), "pure+nesterov", scheme))
    assert "+nesterov needs the scheme hogwild, assm, locked or leashed" in text


@pytest.mark.parametrize("scheme", SIMULATED)
@pytest.mark.parametrize(
    ("part", "decay"),
    [
        ("nesterov:weight_decay=0.05,weight_decay_on=matrices", 0.05),
        ("private-momentum:nesterov=true", 0.0),
    ],
)
def test_one_thread_matches_pytorch(scheme, part, decay):
    torch = pytest.importorskip("torch")
    from torch import nn

    from asgrad.problems.torch import TorchProblem

    torch.manual_seed(0)
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten(), nn.Linear(64, 3)
    module, loss = nn.Sequential(*layers), nn.functional.cross_entropy
    images, labels = torch.randn(48, 1, 6, 6), torch.randint(3, (48,))
    problem = TorchProblem(module, loss, (images, labels), n_workers=1, split="shared")
    run = train(problem, f"{scheme}+{COSINE}+{part}", scheme)
    groups = [{"params": [p], "weight_decay": decay * (p.ndim > 1)} for p in module.parameters()]
    optimizer = torch.optim.SGD(groups, momentum=0.9, nesterov=True)
    for factor in FACTORS:
        for group in optimizer.param_groups:
            group["lr"] = 0.05 * factor
        optimizer.zero_grad()
        loss(module(images), labels).backward()
        optimizer.step()
    expected = nn.utils.parameters_to_vector(module.parameters()).detach()
    np.testing.assert_allclose(run.model, expected, atol=1e-5)
