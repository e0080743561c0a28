"""The systems in virtual time and plain PyTorch, for tuning and for the single worker's curve.

Steps take exactly their padded time, and an exchange takes the time of its bytes plus a constant.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from dataclasses import replace
from functools import cache

import torch
from torch.nn.utils import parameters_to_vector

from bench.own_loop.gradients import differentiate_mlp, differentiate_transformer
from bench.own_loop.trial import DECAY, Result, Trial, get_lr_factor
from bench.own_loop.workloads import evaluate, get_workload

_LATENCY = {"ddp": 0.003, "torchft": 0.015, "asgrad": 0.02, "powersgd": 0.03}
"""Approximate seconds of an exchange between real processes on loopback."""
_BITS = {"": 32, "fp16": 16, "int8": 8.03, "int2": 2.06}
_BLOCK = 1024
_GRADIENTS = {"fashion": differentiate_mlp, "text": differentiate_transformer}


class _Task:
    """A workload as a function of the flat vector of its trainable parameters."""

    def __init__(self, name: str):
        self._name, self._workload = name, get_workload(name)
        self._model = self._workload.make_model()
        parameters = [p for p in self._model.parameters() if p.requires_grad]
        self._parameters, self.shapes = parameters, [p.shape for p in parameters]
        self._x = parameters_to_vector(parameters).detach()
        for parameter, part in zip(parameters, self.split(self._x), strict=True):
            parameter.data = part
        self._gradient = torch.empty_like(self._x)
        self._arrays = [part.numpy() for part in self.split(self._x)]
        self._gradient_arrays = [part.numpy() for part in self.split(self._gradient)]

    def split(self, x: torch.Tensor) -> list[torch.Tensor]:
        parts = x.split([shape.numel() for shape in self.shapes])
        return [part.view(shape) for part, shape in zip(parts, self.shapes, strict=True)]

    def make_start(self, seed: int) -> torch.Tensor:
        torch.manual_seed(seed)
        parameters = self._workload.make_model().parameters()
        return parameters_to_vector(p for p in parameters if p.requires_grad).detach()

    def compute_gradient(self, x: torch.Tensor, n_batches: float, generator, shard) -> torch.Tensor:
        self._x.copy_(x)
        size = round(n_batches * self._workload.batch_size)
        if differentiate := _GRADIENTS.get(self._name):
            batch = [tensor.numpy() for tensor in shard.sample(size, generator)]
            differentiate(self._arrays, batch, self._gradient_arrays)
            return self._gradient  # valid until the next call
        loss = shard.sample_loss(self._model, size, generator)
        return torch.cat([g.flatten() for g in torch.autograd.grad(loss, self._parameters)])

    def evaluate(self, x: torch.Tensor) -> Result:
        self._x.copy_(x)
        scores = evaluate(self._name, self._model)
        return scores if math.isfinite(scores["loss"]) else scores | {"loss": math.inf}


_get_task = cache(_Task)


class _Worker:
    """A copy of the model with its optimizer and its stream of batches."""

    def __init__(self, trial: Trial, rank: int = 0):
        self._trial, self.n_steps = trial, 0
        self.x = _get_task(trial.workload).make_start(trial.seed)
        self._optimizer = torch.optim.AdamW([self.x], trial.lr, fused=True)
        self._generator = torch.Generator().manual_seed(1000 * trial.seed + rank)
        # A function is not duplicated by `deepcopy`, unlike the data.
        self._get_shard = cache(lambda: trial.load_shard(rank))

    def step(self, progress: float = 0.0, n_batches: float = 1, compress=None) -> None:
        task = _get_task(self._trial.workload)
        gradient = task.compute_gradient(self.x, n_batches, self._generator, self._get_shard())
        self.x.grad = compress(gradient) if compress else gradient
        self._optimizer.param_groups[0]["lr"] = self._trial.lr * get_lr_factor(progress)
        self._optimizer.step()
        self.n_steps += 1


class _Quantizer:
    """The format "int2" or "int8", with error feedback."""

    def __init__(self, format: str):
        self._format, self._residual = format, 0.0

    def __call__(self, x: torch.Tensor) -> torch.Tensor:
        x = x + self._residual
        blocks = torch.nn.functional.pad(x, (0, -len(x) % _BLOCK)).view(-1, _BLOCK)
        sizes = blocks.abs()
        if self._format == "int8":
            unit = sizes.amax(1, keepdim=True).clamp(min=1e-30) / 127
            rounded = (blocks / unit).round_().mul_(unit)
        else:
            total = sizes.sum(1, keepdim=True)
            root_mean_square = blocks.norm(dim=1, keepdim=True) / math.sqrt(_BLOCK)
            is_high = (sizes - root_mean_square).sign_().clamp_(min=0)
            n_high, high = is_high.sum(1, keepdim=True), sizes.mul_(is_high).sum(1, keepdim=True)
            low = (total - high) / (_BLOCK - n_high).clamp(min=1)
            rounded = is_high.mul_(high / n_high.clamp(min=1) - low).add_(low).copysign_(blocks)
        sent = rounded.flatten()[: len(x)]
        self._residual = x - sent
        return sent


class _PowerSGD:
    """DDP's PowerSGD hook. It is linear, so it can be applied to the workers' mean gradient."""

    def __init__(self, task: _Task, rank: int):
        self._task, self._residual = task, 0.0
        self._factors = {
            index: torch.randn(shape[1], rank)
            for index, shape in enumerate(task.shapes)
            if len(shape) == 2 and 2 * rank * sum(shape) < shape.numel()
        }
        self.n_values = sum(
            rank * sum(shape) if index in self._factors else shape.numel()
            for index, shape in enumerate(task.shapes)
        )

    def __call__(self, gradient: torch.Tensor) -> torch.Tensor:
        gradient = gradient + self._residual
        sent = gradient.clone()
        parts = self._task.split(sent)
        for index, right in self._factors.items():
            left = torch.linalg.qr(parts[index] @ right).Q
            self._factors[index] = parts[index].T @ left
            parts[index].copy_(left @ self._factors[index].T)
        self._residual = gradient - sent
        return sent


def _make_powersgd(trial: Trial) -> _PowerSGD | None:
    name, _, rank = trial.compression.partition("-")
    return _PowerSGD(_get_task(trial.workload), int(rank)) if name == "powersgd" else None


def estimate_exchange(trial: Trial) -> float:
    """Return the seconds of one exchange, all of whose messages share one link."""
    if not trial.megabits:
        return _LATENCY[trial.system]
    latency = _LATENCY[trial.system]
    if powersgd := _make_powersgd(trial):
        latency, n_bits = _LATENCY["powersgd"], 32 * powersgd.n_values
    else:
        shapes = _get_task(trial.workload).shapes
        n_bits = _BITS[trial.compression] * sum(shape.numel() for shape in shapes)
    n_messages = 2 * (len(trial.slowdowns) - (trial.system != "asgrad"))  # a ring, or a server
    return latency + n_messages * n_bits / (1e6 * trial.megabits)


def count_rounds(trial: Trial) -> int:
    """Return the number of rounds of DDP or torchft that fills the budget."""
    seconds = trial.local_steps * trial.step_seconds + estimate_exchange(trial)
    return max(round(trial.seconds / seconds), 1)


_trunks: dict[Trial, _Worker] = {}
"""Single workers before their decay. A longer run continues from there."""


def _alone(trial: Trial) -> torch.Tensor:
    n_steps, key = round(trial.seconds / trial.step_seconds), replace(trial, seconds=0)
    n_constant = int((1 - DECAY) * n_steps)
    if key not in _trunks or _trunks[key].n_steps > n_constant:
        _trunks[key] = _Worker(trial)
    while _trunks[key].n_steps < n_constant:
        _trunks[key].step()
    worker = copy.deepcopy(_trunks[key])
    for step in range(n_constant, n_steps):
        worker.step(step / n_steps)
    return worker.x


def _ddp(trial: Trial) -> torch.Tensor:
    worker, n_rounds, powersgd = _Worker(trial), count_rounds(trial), _make_powersgd(trial)
    for step in range(n_rounds):
        worker.step(step / n_rounds, trial.local_steps * trial.capacity, powersgd)
    return worker.x


def _torchft(trial: Trial) -> torch.Tensor:
    workers = [_Worker(trial, rank) for rank in range(len(trial.slowdowns))]
    x, n_rounds = workers[0].x.clone(), count_rounds(trial)
    outer = torch.optim.SGD([x], trial.outer_lr, trial.momentum, nesterov=trial.momentum > 0)
    for _ in range(n_rounds):
        for worker, slowdown in zip(workers, trial.slowdowns, strict=True):
            worker.x.copy_(x)
            n_steps = trial.local_steps // slowdown
            for _ in range(n_steps):
                worker.step(worker.n_steps / (n_rounds * n_steps))
        x.grad = x - sum(worker.x for worker in workers) / len(workers)
        outer.step()
    return x


def _asgrad(trial: Trial) -> torch.Tensor:
    """Overlapped rounds: at each deadline, the workers send the steps that they have finished."""
    workers = [_Worker(trial, rank) for rank in range(len(trial.slowdowns))]
    x, exchange = workers[0].x.clone(), estimate_exchange(trial)
    period = max(trial.local_steps * trial.step_seconds, exchange)
    download, *uploads = (_Quantizer(trial.compression) for _ in range(len(workers) + 1))
    durations = [trial.step_seconds * slowdown for slowdown in trial.slowdowns]
    # Real workers' steps are not aligned with the deadlines or with each other.
    ends = [duration * (1 + rank / len(workers)) for rank, duration in enumerate(durations)]
    bases = [x.clone() for _ in workers]  # the models without their unsent progress
    weights = [1.0] * len(workers)
    if trial.own_data:  # in proportion to the step times, and at most 1 after the division below
        scale = trial.capacity / max(len(workers), *trial.slowdowns)
        weights = [scale * slowdown for slowdown in trial.slowdowns]
    in_transit: list[deque] = [deque() for _ in workers]
    for deadline in (period * (n + 1) for n in range(int(trial.seconds / period))):
        changes, total = {}, torch.zeros_like(x)
        for rank, worker in enumerate(workers):
            while ends[rank] <= deadline:
                worker.step()
                while in_transit[rank] and in_transit[rank][0][0] <= ends[rank]:
                    correction = in_transit[rank].popleft()[1]
                    worker.x += correction
                    bases[rank] += correction
                ends[rank] += durations[rank]
            if not torch.equal(worker.x, bases[rank]):
                changes[rank], bases[rank] = worker.x - bases[rank], worker.x.clone()
                update = uploads[rank](get_lr_factor(deadline / trial.seconds) * changes[rank])
                total += weights[rank] * update
        change = download(total / trial.capacity)
        x += change
        for rank, queue in enumerate(in_transit):
            queue.append((deadline + exchange, change - changes.get(rank, 0.0)))
    return x


def emulate(trial: Trial) -> Result:
    """Return the final test loss of a trial, and its duration in virtual time."""
    systems = {"alone": _alone, "ddp": _ddp, "torchft": _torchft, "asgrad": _asgrad}
    scores = _get_task(trial.workload).evaluate(systems[trial.system](trial))
    return scores | {"seconds": trial.seconds}
