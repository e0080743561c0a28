"""Connecting to a Ray cluster, or starting a local Ray instance."""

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

from asgrad._utils.system import cpu_count
from asgrad.errors import AsgradError, describe_error
from asgrad.training.workers.ray.actor import MAX_INLINE_BYTES

_LOCAL_INLINE_BYTES = 1_000_000  # replaces MAX_INLINE_BYTES in a local instance
_CONNECT_TIMEOUT = 5.0  # seconds
_CLUSTER_VARIABLE = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"  # ENABLE_RAY_CLUSTER in child processes
_QUIET = {"log_to_driver": False, "logging_level": "error"}
# A process can have only one Ray connection. Concurrent runs share it. If asgrad opened it, the
# last run to finish closes it.
_lock = threading.Lock()
_users: list[Connection] = []


class Connection(NamedTuple):
    """An open connection to Ray."""

    ray: Any
    """The `ray` module."""
    inline: int
    """Size in bytes up to which an array is sent with a call instead of via the object store."""

    def close(self) -> None:
        """Shut Ray down, unless the user initialized it or another run still uses it."""
        with _lock:
            if self in _users:
                _users.remove(self)
                if not _users:
                    self.ray.shutdown()


def import_ray() -> Any:
    """Import and return the `ray` module."""
    try:
        import ray
    except ImportError as error:
        raise AsgradError(
            "Ray workers require the ray package. Run pip install '.[ray]' in a clone of asgrad."
        ) from error
    return ray


def connect(ray: Any, address: str | None, n_cpus: float) -> Connection:
    """Return a connection to Ray, reusing an existing one if possible.

    Parameters
    ----------
    ray : module
        The `ray` module.
    address : str or None
        Address of a running cluster, or None to start a local instance.
    n_cpus : float
        CPUs that the actors request in total. A local instance offers at least this many.
    """
    with _lock:
        if _users:
            _users.append(_users[0])
        elif ray.is_initialized():
            return Connection(ray, MAX_INLINE_BYTES)
        elif address is not None:
            _connect_to_cluster(ray, address)
            _users.append(Connection(ray, MAX_INLINE_BYTES))
        else:
            _start_local(ray, max(cpu_count(), math.ceil(n_cpus)))  # may exceed the core count
            _users.append(Connection(ray, _LOCAL_INLINE_BYTES))
        return _users[-1]


@contextmanager
def _preserve_sigterm() -> Iterator[None]:
    """Restore the SIGTERM handler afterwards. Ray installs one that exits immediately."""
    before = signal.getsignal(signal.SIGTERM)
    yield
    if callable(before) and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, before)


@_preserve_sigterm()
def _connect_to_cluster(ray: Any, address: str) -> None:
    """Connect to a running cluster."""
    _check_reachable(address)
    try:
        ray.init(address=address, **_QUIET)
    except Exception as error:  # Ray raises its own exception types
        reason = describe_error(error).rstrip(".")
        raise AsgradError(
            f"Ray: no cluster at {address}: {reason}. Pass the HOST:PORT of a cluster started "
            "with ray start --head, or omit the address. If it requires a token, set "
            "RAY_AUTH_MODE=token and put the token in ~/.ray/auth_token."
        ) from error


@_preserve_sigterm()
def _start_local(ray: Any, n_cpus: int) -> None:
    """Start a local Ray instance with `n_cpus` CPUs."""
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    if not os.access(os.path.expanduser("~"), os.W_OK):  # Ray stores its token there
        os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))
    system_config = {
        "max_direct_call_object_size": _LOCAL_INLINE_BYTES,
        "task_rpc_inlined_bytes_limit": 100 * _LOCAL_INLINE_BYTES,
        "free_objects_batch_size": 1,  # free at once: fresh memory costs more than a copy
        "event_stats": False,  # per-message statistics, meant for Ray's developers
    }
    with local_only(ray):
        try:
            ray.init(
                address="local",  # never an existing cluster on this machine
                num_cpus=n_cpus,
                include_dashboard=False,
                _system_config=system_config,
                **_QUIET,
            )
        except Exception as error:  # Ray also raises plain Exception
            raise AsgradError(
                f"Ray: could not start a local instance: {describe_error(error).rstrip('.')}. Try "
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


def _check_reachable(address: str) -> None:
    """Raise an error if nothing listens at `address`. Ray would retry for over a minute."""
    host, colon, port = address.removeprefix("ray://").rpartition(":")
    if not (colon and port.isdecimal()):
        return  # for example "auto"
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=_CONNECT_TIMEOUT).close()
    except (OSError, OverflowError, ValueError) as error:
        raise AsgradError(
            f"Ray: no cluster at {address}: {error}. Start one with ray start --head, or omit "
            "the address."
        ) from error
