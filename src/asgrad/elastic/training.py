"""A problem trained by several processes of this machine; needs the extra `torch`."""

from __future__ import annotations

import time
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from asgrad.elastic.launcher import launch
from asgrad.elastic.rules import Rule, rule_of
from asgrad.elastic.scheduler import Scheduler
from asgrad.elastic.simulation import ElasticResult, metrics_at
from asgrad.elastic.statistics import Rounds
from asgrad.errors import check_decay, check_integer, check_type, check_positive
from asgrad.kernels.random import Purpose, generator, job_stream, stream_key
from asgrad.problems import Problem
from asgrad.problems.torch import TorchProblem


class _Settings(NamedTuple):
    """What every process is told."""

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
    """Train a network in real processes of this machine, one a worker, under an elastic rule.

    What `schedule` plays in virtual time, with `Scheduler` and `torch.optim.SGD`; the stochastic
    gradients are of the same rows. Which layers are late is up to the machine.

    Parameters
    ----------
    problem : TorchProblem
    stepsize : float > 0
    rule : Rule or str
    steps : int >= 1
    momentum : float in [0, 1)
    seed : int >= 0
        Fixes the rows of the stochastic gradients.
    timeout : float > 0
        Seconds after which a process that does not answer is given up.

    Returns
    -------
    Schedule
        Evaluated at its beginning and end; times are in seconds since all processes were ready.
    """
    check_type("train", "problem", problem, TorchProblem, "asgrad.problems.networks.digits_mlp(2)")
    settings = _Settings(
        check_positive("train", "stepsize", stepsize),
        rule_of("train", rule),
        check_integer("train", "steps", steps, minimum=1),
        check_decay("train", "momentum", momentum),
        check_integer("train", "seed", seed, minimum=0),
        check_positive("train", "timeout", timeout),
    )
    found = launch(_work, problem.n_workers, problem, settings, timeout=timeout)
    record, seconds, model = found[0]
    ends = np.array(problem.x0, np.float64), model
    loss, accuracy, gradient_norm = np.array([metrics_at(problem, x) for x in ends]).T
    return ElasticResult(
        **vars(record),
        steps=np.array([0, steps]),
        times=np.array([0.0, seconds]),
        loss=loss,
        accuracy=accuracy,
        gradient_norm=gradient_norm,
        model=model,
        stepsize=settings.stepsize,
        momentum=settings.momentum,
    )


def _work(problem: TorchProblem, settings: _Settings) -> tuple[Rounds, float, np.ndarray]:
    """Be one of the workers; return the record, the seconds that it took, and the model."""
    worker, key = dist.get_rank(), stream_key(settings.seed, Purpose.GRADIENT)
    module = problem.module_at(problem.x0).train()
    trained = [each for each in module.parameters() if each.requires_grad]
    optimizer = torch.optim.SGD(trained, lr=settings.stepsize, momentum=settings.momentum)
    # The first takes longest: it is no time of the run, for which all meet in the next line.
    first = generator(job_stream(key, worker, 0))
    problem.sampled_loss(problem.module_at(problem.x0).train(), worker, 0, first).backward()
    scheduler = Scheduler(module, optimizer, settings.rule, timeout=settings.timeout)
    begun = time.perf_counter()
    for step in range(settings.steps):
        rng = generator(job_stream(key, worker, step))
        optimizer.zero_grad()
        problem.sampled_loss(module, worker, step, rng).backward()
        optimizer.step()
    record = scheduler.finish()
    seconds = time.perf_counter() - begun
    model = torch.cat([each.detach().reshape(-1) for each in trained]).double().numpy()
    return record, seconds, model
