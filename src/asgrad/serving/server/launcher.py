"""`launch`, which runs a local Ray, the server and several copies of a training script."""

from __future__ import annotations

import os
import re
import secrets
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import fields, replace
from pathlib import Path
from types import ModuleType
from typing import Any

from asgrad._base.name_hints import suggest_name
from asgrad._base.system import cpu_count, defer_ctrl_c
from asgrad.errors import AsgradError, UnknownNameError, check_integer, check_path, short_repr, warn
from asgrad.methods.recipes import AnyRecipe
from asgrad.serving import messages
from asgrad.serving.server.orphan_guard import OrphanGuard
from asgrad.serving.server.results import ServedRun
from asgrad.serving.server.script_copies import ScriptCopies
from asgrad.serving.server.server import Resume, UnsavedOptions, open_server, resolve_resume
from asgrad.serving.server.settings import MAX_SLOTS, ServeSettings
from asgrad.training.result import warn_of_interruption
from asgrad.training.workers.ray.connection import connect, import_ray, local_only
from asgrad.training.workers.ray.environment import temporary_environment

_AGENT = re.compile(r"ray::\w+Agent|agent(.main)?\.py")
_DEFAULT_VARIABLES = {
    "PYTHONUNBUFFERED": "1",  # Python would hold back what it writes to a pipe
    "RAY_DISABLE_FAILURE_SIGNAL_HANDLER": "1",  # it prints a C++ stack trace on SIGTERM
}
_RAY_VARIABLES: dict[str, str | None] = {
    # Ray lowers the priority of actors, but every round waits for the mailbox.
    "RAY_worker_niceness": "0",
    # If the copies fill the memory, Ray's monitor would kill the mailbox, its only process.
    "RAY_memory_monitor_refresh_ms": "0",
}


def launch(
    script: str | Path,
    workers: int | None = None,
    arguments: Sequence[str] = (),
    *,
    out: str | Path | None = None,
    recipe: AnyRecipe | None = None,
    resume: Resume = False,
    **options: Any,
) -> ServedRun:
    """Train on this machine with several copies of a script that calls `join`.

    It starts a Ray instance that listens only on the loopback interface, runs the server in this
    process, and returns when all copies have exited. A copy that is killed or crashes is restarted
    up to three times. The cores and the GPUs are divided among the copies, which share GPUs only if
    there are too few. The variables ASGRAD_RANK and ASGRAD_WORKERS give each copy its number and
    the number of copies. Each line of its output gets the prefix "[worker RANK]".

    Parameters
    ----------
    script : path
        The Python file to run.
    workers : int in [1, 1024], default 2
        Number of copies. A resumed run defaults to its earlier number.
    arguments : sequence of str
        The script's command-line arguments.
    out, recipe, resume, **options
        As in `serve`, except for `address` and `name`.

    Returns
    -------
    ServedRun

    Raises
    ------
    AsgradError
        If an argument is invalid, or no copy joins.

    Warns
    -----
    AsgradWarning
        If a copy fails. `ServedRun.n_failed` counts those. Also if the run ends early, because its
        method waits for a copy that has exited.

    Notes
    -----
    On Windows, a killed copy is restarted only if it has called `join`.
    """
    check_path("launch", "script", script)
    if not Path(script).is_file():
        raise AsgradError(f"launch: script must be a Python file, got {short_repr(str(script))}.")
    if workers is not None:
        check_integer("launch", "workers", workers, minimum=1, maximum=MAX_SLOTS)
    saved, unsaved = ([f.name for f in fields(kind)] for kind in (ServeSettings, UnsavedOptions))
    valid = sorted({*unsaved, *saved, "own_data"})
    for name in options:
        if name not in valid:
            hint = suggest_name(name, [f"{option}=" for option in valid])
            raise UnknownNameError(
                f"unknown option of launch {short_repr(name)}.{hint} Valid: {', '.join(valid)}."
            )
    extras = UnsavedOptions(**{name: options.pop(name) for name in unsaved if name in options})
    overrides = options | {"workers": None if resolve_resume(out, resume) else workers or 2}
    command = [sys.executable, str(script), *map(str, arguments)]
    with (
        open_server(out, recipe, overrides, resume, extras) as server,
        open_local_ray() as (ray, variables),
    ):
        n_copies = workers or server.settings.workers or 2
        n_gpus = int(ray.cluster_resources().get("GPU", 0))
        environments = [
            {
                **_DEFAULT_VARIABLES,
                **os.environ,
                **variables,
                messages.STANDALONE_VARIABLE: "0",
                **_assign_resources(rank, n_copies, n_gpus),
            }
            for rank in range(n_copies)
        ]
        for rank, environment in enumerate(environments):
            server.log(f"starting worker {rank} {_describe_resources(environment, n_gpus)}")
        with ExitStack() as stack:
            with defer_ctrl_c():  # or the copies that have started would keep running
                copies = ScriptCopies(command, environments, server.log)
                stack.callback(copies.close)
            run = server.run(ray, variables[messages.NAME_VARIABLE], copies)
        failures = [
            f"worker {rank} exited with code {code}"
            for rank, code in sorted(copies.exit_codes.items())
            if code
        ]
        if problems := [*filter(None, [server.early_end]), *failures]:
            warn(f"launch: {'; '.join(problems)}.")
    warn_of_interruption("launch", run.status, run.trace)
    return replace(run, n_failed=len(failures))


@contextmanager
def open_local_ray() -> Iterator[tuple[ModuleType, dict[str, str]]]:
    """Start a local Ray; yield the module and the environment variables that workers need."""
    with ExitStack() as stack:
        with defer_ctrl_c(), ExitStack() as starting:  # an aborted start leaves processes behind
            ray = import_ray()
            if not ray.is_initialized():  # the copies need the token that is set in this block
                starting.enter_context(local_only(ray))
                starting.enter_context(temporary_environment(_RAY_VARIABLES))
            stack.enter_context(closing(connect(ray, "local", 0)))
            stack.enter_context(closing(OrphanGuard())).watch(_find_ray_agents(ray))
            variables = {key: value for key, value in os.environ.items() if key.startswith("RAY_")}
        address = ray.get_runtime_context().gcs_address
        name = f"launch-{secrets.token_hex(4)}"
        yield ray, {**variables, "RAY_ADDRESS": address, messages.NAME_VARIABLE: name}


def _find_ray_agents(ray: ModuleType) -> list[int]:
    """Return the process IDs of a local Ray's agents, which outlive a killed node by a minute."""
    with suppress(Exception):  # the attributes are private, and the node may be another process's
        import psutil  # Ray ships it

        (raylet,) = ray._private.worker._global_node.all_processes["raylet"]
        children = psutil.Process(raylet.process.pid).children()
        return [child.pid for child in children if _AGENT.search(" ".join(child.cmdline()[:3]))]
    return []


def _assign_resources(rank: int, n_copies: int, n_gpus: int) -> dict[str, str]:
    """Return the environment variables that set a script copy's rank, thread count and GPUs."""
    threads = os.environ.get("OMP_NUM_THREADS", str(max(1, cpu_count() // n_copies)))
    variables = {
        "ASGRAD_RANK": str(rank),
        "ASGRAD_WORKERS": str(n_copies),
        "OMP_NUM_THREADS": threads,
    }
    if n_gpus > 1:
        listed = os.environ.get("CUDA_VISIBLE_DEVICES")
        devices = listed.split(",") if listed else [str(index) for index in range(n_gpus)]
        start = rank * len(devices) // n_copies
        end = (rank + 1) * len(devices) // n_copies
        share = devices[start:end] if n_copies <= len(devices) else [devices[rank % len(devices)]]
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(share)
    return variables


def _describe_resources(environment: dict[str, str], n_gpus: int) -> str:
    """Describe the GPUs and the thread count in a copy's environment."""
    gpu = f"on GPU {environment.get('CUDA_VISIBLE_DEVICES', '0')}" if n_gpus else "without a GPU"
    return f"{gpu} (OMP_NUM_THREADS={environment['OMP_NUM_THREADS']})"
