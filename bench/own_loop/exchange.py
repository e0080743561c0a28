"""The cost and the delay of one exchange of a large model, with real processes.

``python -m bench.own_loop.exchange [CHECKOUT]`` runs `launch` with the default recipe, here and in
version 0.16.0 or another checkout. The workers' steps sleep, as if a GPU ran them, and every value
of the model changes in every round. All times are in nanoseconds per parameter:

- upload, load: the CPU time that each adds to the training loop, on one core.
- worker: both, and the CPU time of all other threads of the worker's process, per exchange.
- server: the CPU time of the server's process and of its mailbox actor per update. It includes
  the update's share of the step, and storing the update for `asgrad verify`.
- server thread: the part of it on the thread that handles updates. With idle cores, this is the
  time for which an update keeps the server busy.
- delay: the median wall-clock time from the end of a job until the worker has loaded the next
  model. It includes the wait for the other workers, but no network.

The first exchanges are left out, because they touch new memory. The file is also the script of the
server and of the workers, so it imports only what both checkouts have.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

import numpy as np

_ROOT = Path(__file__).resolve().parents[2]
_TENSOR_SIZE = 1_000_003  # the blocks of the wire formats straddle such tensors
_STEP_SECONDS = 0.5e-9  # per parameter
_N_SKIPPED = 3  # exchanges
_COSTS = "worker", "upload", "load", "server", "server thread", "delay"


def _train(folder: Path, n_tensors: int) -> None:
    """Be a worker, and save the wall-clock and CPU times at which each model was loaded."""
    import torch

    import asgrad as ag

    class SleepingOptimizer(torch.optim.Optimizer):
        """Sleeps, and adds noise to all values in the first step of a round."""

        is_new_round = True
        cpu_seconds = 0.0

        def step(self) -> None:
            start = time.thread_time()
            if self.is_new_round:
                for parameter in model:
                    offset = rng.integers(_TENSOR_SIZE)
                    parameter.detach().add_(noise[offset : offset + _TENSOR_SIZE])
            self.is_new_round = False
            time.sleep(_STEP_SECONDS * n_tensors * _TENSOR_SIZE)
            self.cpu_seconds = time.thread_time() - start

    torch.set_num_threads(1)  # so that the steps' CPU time is that of this thread
    rng = np.random.default_rng(int(os.environ["ASGRAD_RANK"]))
    noise = torch.from_numpy(1e-3 * rng.standard_normal(2 * _TENSOR_SIZE, np.float32))
    model = torch.nn.ParameterList(torch.ones(_TENSOR_SIZE) for _ in range(n_tensors))
    optimizer = SleepingOptimizer(model.parameters(), {"lr": 1.0})
    for parameter in model:
        parameter.grad = noise[:_TENSOR_SIZE]
    loads = []
    overheads = []
    upload_seconds = 0.0
    load_seconds = 0.0
    with ag.join(model, optimizer) as worker:
        version = worker.server_step
        is_done = worker.done
        while not is_done:
            start = time.thread_time()
            optimizer.step()
            is_done = worker.done  # the upload may wait for the end of the iteration
            overheads.append(time.thread_time() - start - optimizer.cpu_seconds)
            if worker.server_step != version and not is_done:
                version = worker.server_step
                optimizer.is_new_round = True
                load_seconds += overheads.pop()
                upload_seconds += max(overheads, default=0.0)
                overheads.clear()
                other_threads = time.process_time() - time.thread_time()
                total = upload_seconds + load_seconds + other_threads
                loads.append((time.monotonic(), total, upload_seconds, load_seconds))
    (folder / f"worker-{os.environ['ASGRAD_RANK']}.json").write_text(json.dumps(loads))


def _sample_server(samples: list[tuple[float, float, float]]) -> None:
    """Keep appending the time, and the CPU seconds of the whole server and of its main thread."""
    import psutil

    main_clock = time.pthread_getcpuclockid(threading.main_thread().ident)
    mailbox = None
    while mailbox is None:
        time.sleep(1)
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                mailbox = child if "ray::Mailbox" in "".join(child.cmdline()) else mailbox
    with suppress(psutil.Error):
        while True:
            seconds = time.process_time() - time.thread_time() + sum(mailbox.cpu_times()[:2])
            samples.append((time.monotonic(), seconds, time.clock_gettime(main_clock)))
            time.sleep(0.05)


def _serve(folder: Path, n_tensors: int, n_workers: int, n_exchanges: int) -> None:
    """Launch the workers, and save the seconds per exchange of each entry of `_COSTS`."""
    import asgrad as ag

    samples: list[tuple[float, float, float]] = []
    threading.Thread(target=_sample_server, args=(samples,), daemon=True).start()
    run = ag.launch(
        __file__,
        n_workers,
        ["--folder", folder, "--millions", n_tensors],
        out=folder / "run",
        steps=_N_SKIPPED + n_exchanges + 2,
        decay=0.0,
        checkpoint_seconds=1e6,
        worker_timeout=120.0,
    )
    loads = [np.array(json.loads(path.read_text())) for path in folder.glob("worker-*.json")]
    loads = [times[_N_SKIPPED:] for times in loads if len(times) > _N_SKIPPED + 1]
    if len(loads) < n_workers:
        sys.exit("a worker took part in too few exchanges; raise --exchanges")
    n_updates = sum(len(times) - 1 for times in loads)
    _, *worker = sum(times[-1] - times[0] for times in loads) / n_updates
    begin, end = np.mean([times[[0, -1], 0] for times in loads], axis=0)
    clock, *columns = np.transpose(samples)
    server = [np.ptp(np.interp([begin, end], clock, column)) / n_updates for column in columns]
    delays = []
    jobs = run.trace.jobs
    for index in range(n_workers):
        rows = np.flatnonzero(jobs.worker == index)[_N_SKIPPED:]
        delays += list(jobs.start_time[rows[1:]] - jobs.finish_time[rows[:-1]])
    seconds = dict(zip(_COSTS, (*worker, *server, np.nanmedian(delays)), strict=True))
    (folder / "seconds.json").write_text(json.dumps(seconds))


def _measure(checkout: Path, args: argparse.Namespace) -> dict[str, float]:
    """Return the nanoseconds per parameter of each entry of `_COSTS`, for the `checkout`."""
    options = [f"--{name}={getattr(args, name)}" for name in ("millions", "workers", "exchanges")]
    # This file's folder must not be searched for modules.
    variables = {**os.environ, "PYTHONPATH": str(checkout / "src"), "PYTHONSAFEPATH": "1"}
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, __file__, "--folder", folder, *options]
        process = subprocess.run(command, env=variables, capture_output=True, text=True)
        if process.returncode:
            sys.exit(f"the run in {checkout} failed:\n{process.stderr}")
        seconds = json.loads(Path(folder, "seconds.json").read_text())
    return {name: 1e9 * value / (args.millions * _TENSOR_SIZE) for name, value in seconds.items()}


def _compare(args: argparse.Namespace) -> None:
    """Print the costs in this checkout and in the other, and their ratios."""
    from bench.processor import describe_processor
    from bench.startup import copy_sources

    print(f"Processor: {describe_processor()}")
    print(f"{args.millions}M parameters, {args.workers} workers; ns per parameter", flush=True)
    this = _measure(_ROOT, args)
    with tempfile.TemporaryDirectory() as folder:
        if not args.checkout:
            copy_sources(None, Path(folder))
        other = _measure((args.checkout or Path(folder)).resolve(), args)
    print(f"{'':16}{'this':>8}{'other':>8}{'ratio':>8}")
    for name in _COSTS:
        ratio = this[name] / other[name]
        print(f"{name:16}{this[name]:8.2f}{other[name]:8.2f}{ratio:8.2f}")


def main() -> None:
    """Compare two checkouts, or be the server or a worker of one of their runs."""
    parser = argparse.ArgumentParser(prog="bench.own_loop.exchange")
    parser.add_argument(
        "checkout",
        type=Path,
        nargs="?",
        help="root folder of the other checkout (default: version 0.16.0, from the git history)",
    )
    parser.add_argument("--millions", type=int, default=50, help="of parameters (default: 50)")
    parser.add_argument("--workers", type=int, default=2, help="(default: 2)")
    parser.add_argument("--exchanges", type=int, default=8, help="that are timed (default: 8)")
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    # Otherwise Python would import the installed asgrad, and compare it with itself.
    if args.checkout and not (args.checkout / "src/asgrad/__init__.py").is_file():
        parser.error(f"checkout must contain src/asgrad, got {args.checkout}")
    if min(args.millions, args.workers, args.exchanges) < 1:
        parser.error("--millions, --workers and --exchanges must be at least 1")
    if args.folder is None:
        _compare(args)
    elif "ASGRAD_RANK" in os.environ:
        _train(args.folder, args.millions)
    else:
        _serve(args.folder, args.millions, args.workers, args.exchanges)


if __name__ == "__main__":
    main()
