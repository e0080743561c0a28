"""Fine-tuning distilgpt2: peak memory in copies of the model, and the time spent on exchanges."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path

import asgrad as ag
from asgrad.serving.server.launcher import open_local_ray

_MODEL, _MODEL_BYTES = "distilbert/distilgpt2", 4 * 81_912_576
_N_WORKERS = 4
_SLACK_SECONDS = 180
"""Beyond the budget, after which a process counts as hung."""


def download() -> None:
    """Download the model. Call this outside the network namespace."""
    from huggingface_hub import snapshot_download

    snapshot_download(_MODEL, allow_patterns=["config.json", "model.safetensors"])


def _read_status(field: str) -> float:
    """Return a size in this process's status, in copies of the model."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if field in line) / _MODEL_BYTES


def _train(joins: bool) -> None:
    """Print a loop's peak resident memory beyond its imports, and the share of time in `join`."""
    import ray  # noqa: F401
    import torch
    from transformers import GPT2LMHeadModel

    join, before = ag.join, _read_status("VmRSS")
    torch.set_num_threads(1)
    model = GPT2LMHeadModel.from_pretrained(_MODEL, local_files_only=True).train()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    stepped, in_hooks = [], 0.0
    optimizer.register_step_post_hook(lambda *_: stepped.append(time.monotonic()))
    print("ready", flush=True)
    with join(model, optimizer) if joins else nullcontext() as worker:
        for step in itertools.count():
            tokens = torch.randint(50_000, (1, 16))
            optimizer.zero_grad()
            model(input_ids=tokens, labels=tokens).loss.backward()
            optimizer.step()
            if worker.done if joins else step == 3:
                break
            in_hooks += time.monotonic() - stepped[-1]
    print(_read_status("VmHWM") - before, in_hooks / (stepped[-1] - stepped[0]))


def _serve(out: str, seconds: float) -> None:
    """Print the growth of the server's peak resident memory beyond its imports."""
    import ray  # noqa: F401

    serve, before = ag.serve, _read_status("VmRSS")
    serve(out, until_time=seconds, checkpoint_seconds=seconds / 3)
    print(_read_status("VmHWM") - before)


def run(seconds: float) -> Iterator[dict[str, object]]:
    """Yield the peaks with four workers. Ray's object store counts while it is mapped."""
    with (
        open_local_ray() as (_, variables),
        tempfile.TemporaryDirectory() as folder,
        ExitStack() as cleanup,
    ):

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", __name__, *arguments]
            quiet = {"HF_HUB_DISABLE_PROGRESS_BARS": "1", "TRANSFORMERS_VERBOSITY": "error"}
            environment = os.environ | variables | quiet
            process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE)
            cleanup.callback(process.kill)
            return process

        def read(process: subprocess.Popen[bytes]) -> list[float]:
            output = process.communicate(timeout=seconds + _SLACK_SECONDS)[0]
            if process.returncode:
                raise RuntimeError(f"{process.args} ended with code {process.returncode}.")
            return list(map(float, output.splitlines()[-1].split()))

        plain, _ = read(start("plain"))
        workers = [start("join") for _ in range(_N_WORKERS)]
        for process in workers:  # one that came after the end would wait for another server
            process.stdout.readline()
        (server,) = read(start("serve", f"{folder}/run", str(seconds)))
        worker, share = map(max, zip(*map(read, workers), strict=True))
    yield {
        "job": f"memory: distilgpt2, {_N_WORKERS} workers (goals: worker +4 M, server 7 M, 10%)",
        "asgrad": f"worker {worker:.2f} M, server {server:.2f} M, exchanges {share:.1%}",
        "plain": f"plain loop {plain:.2f} M",
        "ratio": None,
        "goal": None,
    }


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        _serve(sys.argv[2], float(sys.argv[3]))
    else:
        _train(sys.argv[1] == "join")
