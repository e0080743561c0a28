"""``python -m bench.real_learners``: the times and bytes of real runs over the simulated ones.

Three workers sleep for 0.05, 0.05 and 0.1 s per gradient, and exchange a model of 88 kB. That is
small enough for Ray to send it through sockets, where `link` can delay it. Every run takes the same
number of gradients. Its time is measured over their last three quarters, when all workers have
started, and scaled to the whole. Its bytes are those of all packets on the link, with the headers
of TCP and of Ray, less one whole model per worker for the start.
"""

from __future__ import annotations

import argparse
import itertools
import os
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

import asgrad as ag
from asgrad.methods.recipes import parse_recipe
from asgrad.serving.server.launcher import open_local_ray
from bench.real_learners.link import Link

SECONDS = 0.05, 0.05, 0.1
N_LAYERS, WIDTH = 8, 2750
MODEL_BYTES = 4 * N_LAYERS * WIDTH
LINKS = {"8 Mbit/s": (1e6, 0.0), "40 Mbit/s, 50 ms": (5e6, 0.05)}
_CLEAR_LEAD = 1.2


class Sleeping(ag.Problem):
    """Random gradients, which take `SECONDS` if the problem `sleeps`."""

    dim, shapes, dtype = N_LAYERS * WIDTH, ((1, WIDTH),) * N_LAYERS, "float32"
    n_workers, evaluates_gradient = len(SECONDS), False

    def __init__(self, sleeps: bool):
        self.sleeps = sleeps

    def gradient(self, x: np.ndarray, worker: int, draw: int, rng: Any) -> np.ndarray:
        """Return noise, so that every value of the model changes."""
        end = time.monotonic() + self.sleeps * SECONDS[worker]
        noise = rng.random(x.size, np.float32) - 0.5
        time.sleep(max(end - time.monotonic(), 0))
        return noise

    def loss(self, x: np.ndarray) -> float:
        """Return 0: only times and bytes are measured."""
        return 0.0


class Averaging(ag.Learner):
    """The example of `ag.Learner`."""

    def compute(self, job: Any) -> None:
        """Average the worker's model with the answer, after the early steps."""
        y = job.train(job.y, job.early)
        job.y = job.train((y + job.x) / 2, job.work - job.early)
        job.send(job.x - job.y)


_STREAMING, _DECOUPLED = "streaming-diloco:local_steps=8,overlap=3", "decoupled:steps=8"
RECIPES: dict[str, Any] = {
    "ddp": "ddp:accumulate=8/8/4",
    "diloco": "diloco:local_steps=8",
    "diloco+int8+download": "diloco:local_steps=8+int8+download",
    "streaming-diloco": _STREAMING,
    "async-diloco": "async-diloco:local_steps=8",
    "decoupled": _DECOUPLED,
    "own learner": Averaging(n=8, overlap=4),
    "launch streaming-diloco": _STREAMING,
    "launch decoupled": _DECOUPLED,
}


def get_seconds(trace: ag.Trace, n_gradients: int) -> float:
    """Return the time for `n_gradients` at the pace of the last three quarters of `trace`."""
    rows = trace.contributions
    done = np.cumsum(np.bincount(rows.first_step, trace.jobs.work[rows.job], trace.n_steps))
    first = np.searchsorted(done, done[-1] / 4)
    elapsed = trace.step_times[-1] - trace.step_times[first]
    return float(n_gradients * elapsed / (done[-1] - done[first]))


def count_gradients(trace: ag.Trace) -> int:
    """Return the gradients that have reached the server."""
    return int(trace.jobs.work[trace.jobs.delivered].sum())


def simulate(recipe: Any, bandwidth: float, latency: float, n: int) -> tuple[float, float]:
    """Return the simulated seconds and bytes of `n` gradients."""
    times = ag.times.Fixed(SECONDS), ag.times.Links(latency, server_bandwidth=bandwidth)
    trace = ag.train(Sleeping(False), recipe, 0.5, workers=ag.Virtual(times), gradients=n).trace
    parsed = parse_recipe("bench", recipe)
    download = parsed.download_bytes(Sleeping.dim, 4) or MODEL_BYTES
    n_bytes = trace.jobs.delivered.sum() * (parsed.code_bytes(Sleeping.dim, 4) + download)
    return get_seconds(trace, n), n_bytes * n / count_gradients(trace)


def _find_ports(pid: int, status: str, peer: int = 0) -> list[int]:
    import psutil  # Ray ships it

    found = psutil.Process(pid).net_connections("tcp")
    return [
        c.laddr.port for c in found if c.status == status and (not peer or c.raddr.port == peer)
    ]


def run_train(recipe: Any, link: Link, n: int) -> ag.Trace:
    """Return the trace of `train` on Ray, whose actors are behind `link`."""

    def shape(session: Any) -> None:
        for worker in session._workers:
            for port in _find_ports(worker.pid, "LISTEN"):
                link.shape(port, is_server=False)

    options = {"workers": ag.Ray(cpus=0), "evaluate_every": None, "on_open": shape}
    return ag.train(Sleeping(True), recipe, 0.5, gradients=n, **options).trace


def run_launch(recipe: Any, link: Link, n: int) -> ag.Trace:
    """Return the trace of `launch`, whose mailbox actor is on the server's side of `link`."""
    import psutil

    def shape() -> None:
        while True:  # the workers need longer to import PyTorch
            time.sleep(0.1)
            for child in psutil.Process().children(recursive=True):
                with suppress(psutil.Error):
                    is_mailbox = "ray::Mailbox" in "".join(child.cmdline())
                    for port in _find_ports(child.pid, "LISTEN") if is_mailbox else ():
                        if own_ports := _find_ports(os.getpid(), "ESTABLISHED", port):
                            for own in own_ports:
                                link.bypass(own)
                            link.shape(port, is_server=True)
                            return

    threading.Thread(target=shape, daemon=True).start()
    script, arguments = Path(__file__).with_name("loop.py"), [N_LAYERS, WIDTH, *SECONDS]
    with tempfile.TemporaryDirectory() as folder:
        options = {"out": Path(folder, "run"), "samples": n, "quiet": True, "recipe": recipe}
        return ag.launch(script, len(SECONDS), list(map(str, arguments)), **options).trace


def main() -> None:
    """Print one row per link and recipe, and the clear simulated leads that reverse."""
    parser = argparse.ArgumentParser(prog="bench.real_learners")
    parser.add_argument("--recipes", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--links", nargs="+", choices=LINKS, default=list(LINKS))
    parser.add_argument("--gradients", type=int, default=400)
    args = parser.parse_args()
    if not os.environ.get("BENCH_IN_NAMESPACE"):  # the link changes the routing
        os.environ["BENCH_IN_NAMESPACE"] = "1"
        script, command = 'ip link set lo up && exec "$@"', [sys.executable, *sys.orig_argv[1:]]
        os.execvp("unshare", ["unshare", "-rn", "sh", "-c", script, "sh", *command])
    link, n = Link(), args.gradients
    print("link | recipe | simulated s | real s | ratio | simulated MB | real MB | ratio")
    with open_local_ray() as (_, variables):
        os.environ.update(variables)  # the workers of launch need the token
        for link_name in args.links:
            times = {}
            for name in args.recipes:
                seconds, n_bytes = simulate(RECIPES[name], *LINKS[link_name], n)
                link.reset(*LINKS[link_name])
                is_launch = name.startswith("launch")
                trace = (run_launch if is_launch else run_train)(RECIPES[name], link, n)
                real = get_seconds(trace, n)
                sent = (link.n_bytes - len(SECONDS) * MODEL_BYTES) * n / count_gradients(trace)
                times[name] = seconds, real
                print(
                    f"{link_name} | {name} | {seconds:.1f} | {real:.1f} | {real / seconds:.2f} | "
                    f"{n_bytes / 1e6:.1f} | {sent / 1e6:.1f} | {sent / n_bytes:.2f}",
                    flush=True,
                )
            for (a, first), (b, second) in itertools.permutations(times.items(), 2):
                if _CLEAR_LEAD * first[0] < second[0] and first[1] > second[1]:
                    print(f"{link_name}: the lead of {a} over {b} reverses")


if __name__ == "__main__":
    main()
