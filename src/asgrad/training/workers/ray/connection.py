"""How the server comes to a Ray: one that runs, or one of its own."""

from __future__ import annotations

import math
import os
import secrets
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from asgrad._utils.system import processors
from asgrad.errors import AsgradError, in_one_line
from asgrad.training.workers.ray.actor import MAX_INLINE_BYTES

_INLINE_HERE = 1_000_000  # as INLINE, in a Ray that is started for this run
_KNOCK = 5.0  # seconds to wait for a cluster's address to answer
_CLUSTER_VARIABLE = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"  # ENABLE_RAY_CLUSTER in child processes
_QUIET = {"log_to_driver": False, "logging_level": "error"}
# A process has one Ray at most. Runs at the same time share it, and the last to end stops it, if it
# was started, or connected, for the first.
_changing = threading.Lock()
_sharing: list[Connection] = []


class Connection(NamedTuple):
    """A Ray that is connected."""

    ray: Any
    """The module."""
    inline: int
    """Bytes; a smaller array travels with a call, a larger one through the object store."""

    def close(self) -> None:
        """Stop it, unless it was there before, or is used by another run."""
        with _changing:
            if self in _sharing:
                _sharing.remove(self)
                if not _sharing:
                    self.ray.shutdown()


def import_ray() -> Any:
    """Return the module ray."""
    try:
        import ray
    except ImportError as error:
        raise AsgradError("workers on Ray need Ray: pip install 'asgrad[ray]'.") from error
    return ray


def connect(ray: Any, address: str | None, n_cpus: float) -> Connection:
    """Connect to the cluster at `address`, or start a Ray here, unless one is connected already."""
    with _changing:
        if _sharing:
            _sharing.append(_sharing[0])
        elif ray.is_initialized():
            return Connection(ray, MAX_INLINE_BYTES)
        elif address is not None:
            _join(ray, address)
            _sharing.append(Connection(ray, MAX_INLINE_BYTES))
        else:
            _start(ray, max(processors(), math.ceil(n_cpus)))  # there may be more than cores
            _sharing.append(Connection(ray, _INLINE_HERE))
        return _sharing[-1]


@contextmanager
def _sigterm_kept() -> Iterator[None]:
    """Leave SIGTERM to who has it: Ray would have it end the process at once."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    if callable(before) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, before)


@_sigterm_kept()
def _join(ray: Any, address: str) -> None:
    """Connect to a cluster that runs."""
    _knock(address)
    try:
        ray.init(address=address, **_QUIET)
    except Exception as error:  # some are of Ray's own kinds
        reason = in_one_line(error).rstrip(".")
        raise AsgradError(
            f"Ray: no cluster at {address}: {reason}. Give the HOST:PORT of one that ray start "
            "--head has started, or leave the address out. If it asks for a token, set "
            "RAY_AUTH_MODE=token here too; the token is the one in ~/.ray/auth_token."
        ) from error


@_sigterm_kept()
def _start(ray: Any, room: int) -> None:
    """Start a Ray with room for so many CPUs."""
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    if not os.access(os.path.expanduser("~"), os.W_OK):  # where Ray would keep its token
        os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))
    limits = {
        "max_direct_call_object_size": _INLINE_HERE,
        "task_rpc_inlined_bytes_limit": 100 * _INLINE_HERE,
        "free_objects_batch_size": 1,  # at once: fresh memory costs more than a copy
        "event_stats": False,  # of every small message, for Ray's own developers
    }
    with local_only(ray):
        try:
            ray.init(
                address="local",  # never an existing cluster on this machine
                num_cpus=room,
                include_dashboard=False,
                _system_config=limits,
                **_QUIET,
            )
        except Exception as error:  # Ray also raises plain Exception
            raise AsgradError(
                f"Ray: could not start a local instance: {in_one_line(error).rstrip('.')}. Try "
                "again if the machine is busy, or use ag.Threads."
            ) from error


@contextmanager
def local_only(ray: Any) -> Iterator[None]:
    """Confine the Ray nodes that start inside this context to the machine.

    They listen only on the loopback interface, because anyone who can reach Ray can run code in it.
    They also start no dashboard process: it probes cloud metadata addresses even if the dashboard
    and usage statistics are disabled. Ray has no public option for either, so two private
    attributes are replaced temporarily.

    Parameters
    ----------
    ray : module
        The `ray` module.

    Raises
    ------
    AsgradError
        If this version of Ray lacks one of the attributes.
    """
    try:
        constants, node = ray._private.ray_constants, ray._private.node.Node
        originals = constants.ENABLE_RAY_CLUSTER, node.start_api_server
    except AttributeError as error:
        raise AsgradError(
            f"Ray: cannot confine this version of Ray to the local machine ({error}). Install Ray "
            "2.60, or call ray.init() yourself before training."
        ) from error
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    previous = os.environ.get(_CLUSTER_VARIABLE)
    os.environ[_CLUSTER_VARIABLE] = "0"
    constants.ENABLE_RAY_CLUSTER, node.start_api_server = False, lambda *args, **kwargs: None
    try:
        yield
    finally:
        constants.ENABLE_RAY_CLUSTER, node.start_api_server = originals
        if previous is None:
            os.environ.pop(_CLUSTER_VARIABLE, None)
        else:
            os.environ[_CLUSTER_VARIABLE] = previous


def _knock(address: str) -> None:
    """Refuse an address where nobody listens; Ray itself would try for more than a minute."""
    host, colon, port = address.removeprefix("ray://").rpartition(":")
    if not (colon and port.isdecimal()):
        return  # "auto" and the like
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=_KNOCK).close()
    except (OSError, OverflowError, ValueError) as error:
        raise AsgradError(
            f"Ray: no cluster at {address}: {error}. Start one there with ray start --head, or "
            "leave the address out."
        ) from error
