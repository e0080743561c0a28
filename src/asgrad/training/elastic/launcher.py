"""Launcher of local `torch.distributed` processes. Requires the `torch` extra."""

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
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from asgrad._base.system import cpu_count
from asgrad.errors import AsgradError, check_callable, check_integer, check_positive, describe_error
from asgrad.training.elastic.process_group import open_group

_GRACE_SECONDS = 3.0
"""Seconds that the other processes get to exit after one has failed."""
_PROCESS_NAME = "asgrad launch"


def launch(
    function: Callable[..., Any], n_processes: int, *arguments: Any, timeout: float = 300.0
) -> list[Any]:
    """Call a function in several local processes that are connected by `torch.distributed`.

    Parameters
    ----------
    function : callable
        Function to call. The child processes must be able to import it, so define it at module
        level. A script must call `launch` under `if __name__ == "__main__":`.
    n_processes : int >= 1
        Number of processes.
    arguments
        Positional arguments for `function`. They must be picklable.
    timeout : float > 0
        Timeout of the default process group, in seconds. A `Scheduler` has its own.

    Returns
    -------
    list
        Return values of `function`, ordered by rank.

    Raises
    ------
    AsgradError
        If a process raises or dies. The other processes are then killed.
    """
    current = multiprocessing.current_process()
    if current.name == _PROCESS_NAME and hasattr(current, "_inheriting"):
        # This is a child that is still importing __main__.
        os._exit(1)  # the parent reports the missing __main__ guard
    check_callable("launch", "function", function)
    check_integer("launch", "n_processes", n_processes, minimum=1)
    check_positive("launch", "timeout", timeout)
    # User modules and functions can only be sent by pickling. The payload goes through pipes that
    # only this process and its children can open, and is never written to a file. It is sent as
    # bytes because multiprocessing would move tensors into memory shared by all processes.
    try:
        payload = pickle.dumps((function, arguments))
    except Exception as error:  # pickling raises many exception types
        raise AsgradError(
            "launch: function and arguments must be picklable and importable by other "
            f"processes, got {describe_error(error)}."
        ) from error
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="asgrad-") as folder:
        group_config = str(Path(folder, "store")), n_processes, timeout
        pipes, processes = list[Connection](), list[BaseProcess]()

        def start() -> None:
            if sys.platform != "win32":  # only the parent should receive Ctrl-C
                resource_tracker.ensure_running()  # starting it later would unblock SIGINT
                signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            for rank in range(n_processes):
                connection, child_end = context.Pipe()
                pipes.append(connection)
                call = rank, group_config, child_end
                processes.append(
                    context.Process(target=_run, args=call, name=_PROCESS_NAME, daemon=True)
                )
                try:
                    processes[-1].start()
                except BrokenPipeError as error:  # it has exited already
                    raise _make_start_error(rank) from error
                child_end.close()

        try:
            with ThreadPoolExecutor(1) as thread:  # Ctrl-C cannot interrupt this thread mid-start
                thread.submit(start).result()
            for pipe in pipes:  # as arguments, the processes would have to start one by one
                with suppress(OSError):
                    pipe.send_bytes(payload)
            return _collect_results(pipes, processes)
        finally:
            for process in processes:
                if process.pid is not None:
                    process.kill()
                    process.join()


def _run(rank: int, group_config: tuple[str, int, float], pipe: Connection) -> None:
    """Entry point of a child process: join the group, call the function and send the outcome."""
    path, n_processes, timeout = group_config
    threading.Thread(target=_exit_with_parent, daemon=True).start()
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
        os._exit(1)  # a clean shutdown of gloo would wait for unresponsive peers
    dist.destroy_process_group()


def _exit_with_parent() -> None:
    """Exit this process as soon as its parent exits, even if the parent was killed."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _collect_results(pipes: list[Connection], processes: list[BaseProcess]) -> list[Any]:
    """Return the results of all processes by rank, or raise the error of the first failure."""
    pending: dict[Any, int] = {pipe: rank for rank, pipe in enumerate(pipes)}
    results, failures = dict[int, Any](), list[AsgradError]()
    while pending and (ready := wait(list(pending), _GRACE_SECONDS if failures else None)):
        for rank in [pending.pop(pipe) for pipe in ready]:
            try:
                succeeded, results[rank], traceback_text = pickle.loads(pipes[rank].recv_bytes())
            except EOFError, OSError:  # listed first: it caused the other failures
                failures.insert(0, _make_exit_error(rank, processes[rank]))
                continue
            if not succeeded:
                error = AsgradError(f"launch: process {rank} failed: {results[rank]}")
                error.add_note(str(traceback_text))
                failures.append(error)
    if failures:
        raise failures[0]
    return [results[rank] for rank in range(len(pipes))]


def _make_start_error(rank: int) -> AsgradError:
    """Return the error for a process that exited before it could report an error itself."""
    return AsgradError(
        f"launch: process {rank} could not import the main script; call launch under `if "
        '__name__ == "__main__":`.'
    )


def _make_exit_error(rank: int, process: BaseProcess) -> AsgradError:
    """Return the error for a process that exited without sending a result."""
    process.join()
    code = process.exitcode or 0
    if code == 1:  # failures after start-up are sent through the pipe
        return _make_start_error(rank)
    cause = f"by {signal.Signals(-code).name}" if code < 0 else f"with exit code {code}"
    return AsgradError(f"launch: process {rank} was terminated {cause} before it finished.")
