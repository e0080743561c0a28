"""The share of the live workers' capacity that is used while one is killed every 15 seconds."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch

import asgrad as ag
from asgrad.serving.server.launcher import open_local_ray
from asgrad.serving.server.run_folder import verify_served_run
from bench.own_loop.trial import SLOWDOWNS
from bench.own_loop.workloads import Fashion, get_workload

_KILL_SECONDS, _N_KILLS = 15.0, 4


def _train(rank: int) -> None:
    """Be a worker, and print the time at which it is ready to join."""
    torch.set_num_threads(1)
    workload, generator = get_workload("fashion"), torch.Generator().manual_seed(os.getpid())
    model = workload.make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.003, fused=True)
    print(time.monotonic(), flush=True)
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            end = time.monotonic() + Fashion.step_seconds * SLOWDOWNS[rank]
            optimizer.zero_grad()
            workload.sample_loss(model, workload.batch_size, generator).backward()
            time.sleep(max(end - time.monotonic(), 0))
            optimizer.step()


def run() -> Iterator[dict[str, object]]:
    """Yield the steps that entered the model, relative to those of workers that never wait.

    A worker is live from the moment at which its script calls `join` until it is killed.
    """
    with open_local_ray() as (_, variables), tempfile.TemporaryDirectory() as folder:

        def start(rank: int) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", __name__, str(rank)]
            return subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE)

        out, duration = Path(folder) / "run", _KILL_SECONDS * (_N_KILLS + 1)
        processes = [start(rank) for rank in range(len(SLOWDOWNS))]
        ready = [float(process.stdout.readline()) for process in processes]
        name, lives = variables["ASGRAD_NAME"], []
        with ThreadPoolExecutor(1) as thread:
            server = thread.submit(ag.serve, out, name=name, until_time=duration, quiet=True)
            while not (out / "checkpoints").exists() and not server.done():
                time.sleep(0.01)
            began = time.monotonic()
            for kill, rank in zip(range(_N_KILLS), itertools.cycle(range(len(SLOWDOWNS)))):
                time.sleep(max(began + (kill + 1) * _KILL_SECONDS - time.monotonic(), 0))
                processes[rank].kill()
                lives.append((rank, ready[rank], time.monotonic()))
                processes[rank] = start(rank)
                ready[rank] = float(processes[rank].stdout.readline())
            served = server.result()
        lives += [(rank, ready[rank], began + duration) for rank in range(len(SLOWDOWNS))]
        for process in processes:
            process.wait()
        capacity = sum(
            (end - max(since, began)) / (Fashion.step_seconds * SLOWDOWNS[rank])
            for rank, since, end in lives
        )
        jobs = served.trace.jobs
        used = int(jobs.work[jobs.fate == ag.trace.JobStatus.APPLIED].sum())
        yield {
            "job": f"kills: one worker every {_KILL_SECONDS:g} s, goodput {served.goodput:.0%}",
            "asgrad": f"{used} steps; exact replay of {verify_served_run(out)[-1]} rounds",
            "plain": f"{capacity:.0f} steps of capacity",
            "ratio": used / capacity,
            "goal": 0.9,
        }


if __name__ == "__main__":
    _train(int(sys.argv[1]))
