"""Elastic training of a `TorchProblem` in local processes. Requires the `torch` extra."""

from __future__ import annotations

import time
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from asgrad.errors import check_decay, check_integer, check_positive, check_type
from asgrad.kernels.random import Purpose, generator, job_stream, stream_key
from asgrad.problems import Problem
from asgrad.problems.torch import TorchProblem
from asgrad.training.elastic.launcher import launch
from asgrad.training.elastic.rules import Rule, parse_rule
from asgrad.training.elastic.scheduler import Scheduler
from asgrad.training.elastic.simulation import ElasticResult, evaluate_model
from asgrad.training.elastic.statistics import Rounds


class _WorkerSettings(NamedTuple):
    """Training options sent to every worker process."""

    stepsize: float
    rule: Rule
    steps: int
    momentum: float
    seed: int
    timeout: float


def train(
    problem: Problem,
    stepsize: float,
    rule: Rule | str = "norm-bounded",
    *,
    steps: int = 200,
    momentum: float = 0.0,
    seed: int = 0,
    timeout: float = 300.0,
) -> ElasticResult:
    """Train a network with elastic scheduling, using one local process per worker.

    This runs what `schedule` simulates, with `Scheduler` and `torch.optim.SGD`, on the same
    mini-batches. Which layers are late depends on the machine's actual timing.

    Parameters
    ----------
    problem : TorchProblem
        Problem to train. It must be picklable.
    stepsize : float > 0
        Learning rate.
    rule : Rule or str
        Scheduling rule, such as `NormBounded(0.5)` or "variance-bounded".
    steps : int >= 1
        Number of rounds.
    momentum : float in [0, 1)
        Momentum of SGD.
    seed : int >= 0
        Seed of the mini-batch sampling.
    timeout : float > 0
        Seconds to wait for an unresponsive process.

    Returns
    -------
    ElasticResult
        Metrics of the initial and the final model. Times are in seconds since all processes were
        ready.
    """
    check_type("train", "problem", problem, TorchProblem, "asgrad.problems.networks.digits_mlp(2)")
    settings = _WorkerSettings(
        check_positive("train", "stepsize", stepsize),
        parse_rule("train", rule),
        check_integer("train", "steps", steps, minimum=1),
        check_decay("train", "momentum", momentum),
        check_integer("train", "seed", seed, minimum=0),
        check_positive("train", "timeout", timeout),
    )
    results = launch(_run_worker, problem.n_workers, problem, settings, timeout=timeout)
    statistics, seconds, model = results[0]
    first_and_last = np.array(problem.x0, np.float64), model
    loss, accuracy, gradient_norm = np.array([evaluate_model(problem, x) for x in first_and_last]).T
    return ElasticResult(
        **vars(statistics),
        steps=np.array([0, steps]),
        times=np.array([0.0, seconds]),
        loss=loss,
        accuracy=accuracy,
        gradient_norm=gradient_norm,
        model=model,
        stepsize=settings.stepsize,
        momentum=settings.momentum,
    )


def _run_worker(
    problem: TorchProblem, settings: _WorkerSettings
) -> tuple[Rounds, float, np.ndarray]:
    """Run one worker process; return its statistics, the elapsed seconds and the final model."""
    worker, key = dist.get_rank(), stream_key(settings.seed, Purpose.GRADIENT)
    module = problem.module_at(problem.x0).train()
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trained, lr=settings.stepsize, momentum=settings.momentum)
    # The first gradient is slow, so compute one before the Scheduler synchronizes the processes and
    # timing starts.
    warmup_rng = generator(job_stream(key, worker, 0))
    problem.sampled_loss(problem.module_at(problem.x0).train(), worker, 0, warmup_rng).backward()
    scheduler = Scheduler(module, optimizer, settings.rule, timeout=settings.timeout)
    start = time.perf_counter()
    for step in range(settings.steps):
        rng = generator(job_stream(key, worker, step))
        optimizer.zero_grad()
        problem.sampled_loss(module, worker, step, rng).backward()
        optimizer.step()
    statistics = scheduler.finish()
    seconds = time.perf_counter() - start
    model = torch.cat([parameter.detach().reshape(-1) for parameter in trained]).double().numpy()
    return statistics, seconds, model
