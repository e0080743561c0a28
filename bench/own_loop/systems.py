"""One training loop, and the three ways in which worker processes run it together."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import ray
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import asgrad as ag
from asgrad.serving.worker.worker_endpoint import ClusterConnection
from bench.own_loop.trial import Result, Trial, get_lr_factor
from bench.own_loop.workloads import evaluate


@dataclass(frozen=True)
class Job:
    """A trial, and the addresses at which its workers meet."""

    trial: Trial
    n_rounds: int
    """Of DDP and torchft."""
    addresses: dict[str, str]


class Loop:
    """A worker's model and optimizer, whose steps are padded by sleeping.

    The padding covers the forward pass, the backward pass and the optimizer's arithmetic. The time
    that a system takes to synchronize comes on top.
    """

    def __init__(self, trial: Trial, rank: int):
        self.trial, self.rank, self._workload = trial, rank, trial.load_shard(rank)
        torch.manual_seed(trial.seed)
        self.model = self._workload.make_model()
        self.parameters = [p for p in self.model.parameters() if p.requires_grad]
        self.optimizer = torch.optim.AdamW(self.parameters, trial.lr, fused=True)
        self._generator = torch.Generator()
        self.backward(self.model, 1)  # warm-up
        self._generator.manual_seed(1000 * trial.seed + rank)
        self.n_batches = self.step_end = 0.0
        self.n_overruns = 0
        """Steps whose computation took longer than their padded time: the machine was busy."""

    def backward(self, module: Any, n_batches: float, weight: float = 1.0) -> None:
        """Compute the gradient of so many batches."""
        self.optimizer.zero_grad()
        size = round(n_batches * self._workload.batch_size)
        (weight * self._workload.sample_loss(module, size, self._generator)).backward()

    def begin_step(self, n_batches: float = 1) -> None:
        """Count a step of so many batches, and set the time at which it ends."""
        self.n_batches += n_batches
        seconds = n_batches * self.trial.step_seconds * self.trial.slowdowns[self.rank]
        self.step_end = time.monotonic() + seconds

    def pad(self, *_: object) -> None:
        """Sleep until the end of the step."""
        seconds = self.step_end - time.monotonic()
        self.n_overruns += self.step_end > 0 > seconds
        time.sleep(max(seconds, 0))

    def set_progress(self, progress: float) -> None:
        """Decay the learning rate."""
        self.optimizer.param_groups[0]["lr"] = self.trial.lr * get_lr_factor(progress)

    def step(self) -> None:
        """Train on one batch. `pad` must be the optimizer's first hook."""
        self.begin_step()
        self.backward(self.model, 1)
        self.optimizer.step()


def run_worker(rank: int, job: Job, barrier: Any) -> Result:
    """Train. The time runs from when all workers are set up until this one has the final model."""
    loop, times = Loop(job.trial, rank), []
    if job.trial.system == "asgrad" and not ray.is_initialized():  # stay connected between trials
        ClusterConnection(job.addresses["ray"])
    barrier.wait()  # asgrad's clock starts when the first worker joins

    def start() -> None:
        barrier.wait()
        barrier.wait()  # in between, the harness limits the link
        times.append(time.monotonic())

    _SYSTEMS[job.trial.system](loop, job, start, lambda: times.append(time.monotonic()))
    barrier.wait()
    scores = {} if rank else evaluate(job.trial.workload, loop.model)
    seconds = times[1] - times[0]
    return {
        **scores,
        "seconds": seconds,
        "batches": loop.n_batches,
        "overruns": loop.n_overruns,
    }


Mark = Callable[[], None]


def _ddp(loop: Loop, job: Job, start: Mark, stop: Mark) -> None:
    """DDP with batch sizes in proportion to the workers' speeds."""
    trial, n_workers = job.trial, len(job.trial.slowdowns)
    share = 1 / trial.slowdowns[loop.rank]
    n_batches = trial.local_steps * share
    weight = share * n_workers / trial.capacity  # DDP averages, so unequal batches need weights
    state, reduce = None, default_hooks.allreduce_hook
    name, _, rank = trial.compression.partition("-")
    if name == "fp16":
        reduce = default_hooks.fp16_compress_hook
    elif name == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, int(rank), start_powerSGD_iter=2)
        reduce = powerSGD_hook.powerSGD_hook

    def pad_and_reduce(state, bucket):  # DDP communicates inside the backward pass
        if bucket.is_last():
            loop.pad()
        return reduce(state, bucket)

    dist.init_process_group("gloo", job.addresses["store"], rank=loop.rank, world_size=n_workers)
    try:
        module = torch.nn.parallel.DistributedDataParallel(loop.model, broadcast_buffers=False)
        module.register_comm_hook(state, pad_and_reduce)
        for _ in range(2):  # DDP arranges its buckets, and PowerSGD does not compress yet
            loop.backward(module, n_batches)
        start()
        for step in range(job.n_rounds):
            loop.begin_step(n_batches)
            if step:  # the previous gradient is applied here, so that the padding covers it
                loop.optimizer.step()
            loop.set_progress(step / job.n_rounds)
            loop.backward(module, n_batches, weight)
        loop.optimizer.step()
        stop()
        dist.barrier()
        time.sleep(0.5)  # gloo's threads need the GIL to release the hooks' futures
    finally:
        dist.destroy_process_group()


def _torchft(loop: Loop, job: Job, start: Mark, stop: Mark) -> None:
    """torchft's DiLoCo with local steps in proportion to the workers' speeds."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.checkpointing.pg_transport import PGTransport
    from torchft.local_sgd import DiLoCo

    trial, group = job.trial, ProcessGroupGloo()
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        group, lambda state: None, dict, len(trial.slowdowns), use_async_quorum=False, rank=0,
        world_size=1, store_addr="127.0.0.1", store_port=store.port, replica_id=str(loop.rank),
        lighthouse_addr=job.addresses["lighthouse"], hostname="127.0.0.1", init_sync=False,
        checkpoint_transport=PGTransport(group, timedelta(seconds=60), torch.device("cpu")),
    )  # fmt: skip
    outer = torch.optim.SGD(
        loop.parameters, trial.outer_lr, trial.momentum, nesterov=trial.momentum > 0
    )
    per_round = trial.local_steps // trial.slowdowns[loop.rank]
    loop.optimizer.register_step_post_hook(loop.pad)
    try:
        with DiLoCo(
            manager, [loop.model], loop.optimizer, outer, per_round, pin_memory=False,
            use_bucketization=True, bucket_cap_mb=1,
        ):  # fmt: skip
            manager.start_quorum()  # forms the process group
            start()
            for step in range(job.n_rounds * per_round):
                loop.set_progress(step / (job.n_rounds * per_round))
                loop.step()
            stop()
    finally:
        manager.shutdown(wait=False)
        group.shutdown()


def _asgrad(loop: Loop, job: Job, start: Mark, stop: Mark) -> None:
    """asgrad with its defaults. The server decays the outer learning rate."""
    loop.optimizer.register_step_post_hook(loop.pad)
    with ag.join(loop.model, loop.optimizer, name=job.addresses["name"]) as worker:
        start()
        while not worker.done:
            loop.step()
        stop()


_SYSTEMS = {"ddp": _ddp, "torchft": _torchft, "asgrad": _asgrad}
