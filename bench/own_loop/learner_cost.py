"""The memory and the CPU time that a learner takes on a worker of `join`, with real processes.

``python -m bench.own_loop.learner_cost`` launches one worker per recipe, whose steps add noise.
The CPU time is that of all threads of its process, less the steps, per exchange and parameter that
travels. The memory is the growth of the process's peak during the block, less that for a tiny
model, which is Ray and the kernels. It includes the mapped pages of Ray's object store.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import tempfile
import time
from pathlib import Path
from typing import Any

import asgrad as ag
from asgrad.serving.server.launcher import open_local_ray

_N_LAYERS = 20
_N_SKIPPED = 4  # exchanges, which touch new memory


class Hooked(ag.work.Streaming):
    """Streaming DiLoCo through its hook, as a user's variant runs."""

    def compute(self, job: Any) -> None:
        """Do what the base class does."""
        super().compute(job)


def _read_bytes(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def _train(folder: Path, size: int) -> None:
    """Be the worker, and save its CPU seconds per exchange and the growth of its memory."""
    import torch

    torch.set_num_threads(1)
    layers = (torch.nn.Linear(size // _N_LAYERS, 1, bias=False) for _ in range(_N_LAYERS))
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    marks: dict[int, float] = {}
    steps = []  # the CPU times before and after each step, since these hooks precede those of join
    optimizer.register_step_pre_hook(lambda *_: steps.append(-time.thread_time()))
    optimizer.register_step_post_hook(lambda *_: steps.append(time.thread_time()))
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = _read_bytes("VmRSS")
    with ag.join(model, optimizer, samples_per_step=1) as worker:
        while not worker.done:
            marks.setdefault(worker.server_step, time.process_time() - sum(steps))
            peak = _read_bytes("VmHWM")
            optimizer.step()
    last = max(marks)
    seconds = (marks[last] - marks[_N_SKIPPED]) / (last - _N_SKIPPED)
    (folder / "cost.json").write_text(json.dumps([seconds, peak - before]))


def _measure(recipe: Any, size: int, n_exchanges: int) -> list[float]:
    with tempfile.TemporaryDirectory() as folder:
        ag.launch(
            __file__, 1, ["--folder", folder, "--size", str(size)], out=Path(folder, "run"),
            recipe=recipe, steps=_N_SKIPPED + n_exchanges + 1, keep_payloads=0,
            checkpoint_seconds=1e6, worker_timeout=120.0, quiet=True,
        )  # fmt: skip
        return list(json.loads(Path(folder, "cost.json").read_text()))


def main() -> None:
    """Print the costs of each recipe, or be the worker of one."""
    parser = argparse.ArgumentParser(prog="bench.own_loop.learner_cost")
    parser.add_argument("--size", type=int, default=20_000_000, help="(default: 20 million)")
    parser.add_argument("--exchanges", type=int, default=8, help="that are timed (default: 8)")
    parser.add_argument("--format", default="int2z", help='both ways, or "" (default: int2z)')
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.folder:
        _train(args.folder, args.size)
        return
    os.environ["PYTHONSAFEPATH"] = "1"  # this file's folder must not be searched for modules
    parts = (args.format, f"download:format={args.format}") if args.format else ()
    recipes = {  # with the share of the model that travels; each exchange follows two steps
        "fused (diloco)": (("diloco:local_steps=2", *parts), 1.0),
        "streaming-diloco": (("streaming-diloco:local_steps=4", *parts), 0.5),
        "the same as a hook": ((Hooked(n=4), *parts), 0.5),
    }
    print("recipe | CPU ns per parameter sent | models held")
    with open_local_ray() as (_, variables):
        os.environ.update(variables)  # the workers of launch need the token
        _, overhead = _measure(recipes["streaming-diloco"][0], 100 * _N_LAYERS, 2)
        for name, (recipe, share) in recipes.items():
            seconds, n_bytes = _measure(recipe, args.size, args.exchanges)
            n_models = (n_bytes - overhead) / (4 * args.size)
            print(
                f"{name} | {1e9 * seconds / (share * args.size):.1f} | {n_models:.1f}", flush=True
            )


if __name__ == "__main__":
    main()
