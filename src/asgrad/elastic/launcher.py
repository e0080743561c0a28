"""Several processes of this machine for one training; needs the extra `torch`."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from asgrad._utils.system import cpu_count
from asgrad.elastic.process_group import open_group
from asgrad.errors import AsgradError, check_callable, check_integer, check_positive, describe_error

_GRACE = 3.0
"""Seconds that the others have to end by themselves after one has failed."""
_NAME = "asgrad launch"


def launch(
    function: Callable[..., Any], n_processes: int, *arguments: Any, timeout: float = 300.0
) -> list[Any]:
    """Call a function in several processes of this machine, connected by `torch.distributed`.

    Parameters
    ----------
    function : callable
        One that other processes can import: it stands at the top of a module, and a script that
        calls `launch` does so under `if __name__ == "__main__":`.
    n_processes : int >= 1
    arguments
        What it is called with.
    timeout : float > 0
        Seconds after which processes give one another up, where `Scheduler` does not say.

    Returns
    -------
    list
        What it has returned, by process.

    Raises
    ------
    AsgradError
        If one fails or dies; the others are then ended.
    """
    ours = multiprocessing.current_process()
    if ours.name == _NAME and hasattr(ours, "_inheriting"):  # in the midst of its imports
        os._exit(1)  # whoever has started it says why
    check_callable("launch", "function", function)
    check_integer("launch", "n_processes", n_processes, minimum=1)
    check_positive("launch", "timeout", timeout)
    # Pickled, since a user's modules and functions have no other form. It goes through pipes that
    # only this process and those that it has started can open; nothing of it is ever in a file.
    # Sent as bytes: tensors that multiprocessing sends itself would lie in memory that all share.
    try:
        told = pickle.dumps((function, arguments))
    except Exception as error:  # of many kinds
        raise AsgradError(
            "launch: function and arguments must be such that other processes can import them, got "
            f"{describe_error(error)}."
        ) from error
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="asgrad-") as folder:
        place = str(Path(folder, "store")), n_processes, timeout
        pipes, processes = list[Connection](), list[Any]()

        def start() -> None:
            if sys.platform != "win32":  # only this process is to hear a terminal's Ctrl-C
                resource_tracker.ensure_running()  # which would undo what comes next
                signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            for rank in range(n_processes):
                ours, theirs = context.Pipe()
                pipes.append(ours)
                call = rank, place, theirs
                processes.append(context.Process(target=_run, args=call, name=_NAME, daemon=True))
                processes[-1].start()
                theirs.close()

        try:
            with ThreadPoolExecutor(1) as thread:  # where no Ctrl-C breaks a start off halfway
                thread.submit(start).result()
            for pipe in pipes:  # not as arguments: for one that dies early `Process` waits for ever
                with suppress(OSError):
                    pipe.send_bytes(told)
            return _results(pipes, processes)
        finally:
            for process in processes:
                if process.pid is not None:
                    process.kill()
                    process.join()


def _run(rank: int, place: tuple[str, int, float], pipe: Connection) -> None:
    """Be one of the processes."""
    path, n_processes, timeout = place
    threading.Thread(target=_end_with_parent, daemon=True).start()
    try:
        torch.set_num_threads(max(1, cpu_count() // n_processes))
        store = dist.FileStore(path, n_processes)
        open_group(timeout, store=store, rank=rank, world_size=n_processes)
        function, arguments = pickle.loads(pipe.recv_bytes())
        pipe.send_bytes(pickle.dumps((True, function(*arguments), "")))
    except BaseException as error:
        text = str(error) if isinstance(error, AsgradError) else describe_error(error)
        pipe.send_bytes(pickle.dumps((False, text, traceback.format_exc())))
        sys.stdout.flush()
        os._exit(1)  # gloo would wait for those who do not answer
    dist.destroy_process_group()


def _end_with_parent() -> None:
    """End this process once the one that has started it is gone, however that was ended."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _results(pipes: list[Connection], processes: list[Any]) -> list[Any]:
    """Return what all have returned, or raise what made the first of them fail."""
    missing: dict[Any, int] = {pipe: rank for rank, pipe in enumerate(pipes)}
    results, failures = dict[int, Any](), list[AsgradError]()
    while missing and (heard := wait(list(missing), _GRACE if failures else None)):
        for rank in [missing.pop(pipe) for pipe in heard]:
            try:
                went_well, results[rank], trace = pickle.loads(pipes[rank].recv_bytes())
            except (EOFError, OSError):  # what the others say has followed from it
                failures.insert(0, _died(rank, processes[rank]))
                continue
            if not went_well:
                error = AsgradError(f"launch: process {rank} failed: {results[rank]}")
                error.add_note(str(trace))
                failures.append(error)
    if failures:
        raise failures[0]
    return [results[rank] for rank in range(len(pipes))]


def _died(rank: int, process: Any) -> AsgradError:
    """Return the error for a process that has ended without a word."""
    process.join()
    code = process.exitcode
    if code == 1:  # whatever fails once it has begun is told
        return AsgradError(
            f"launch: process {rank} could not import the script that has started it; what starts "
            'processes must stand there under `if __name__ == "__main__":`.'
        )
    how = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
    return AsgradError(f"launch: process {rank} was ended {how} before it was done.")
