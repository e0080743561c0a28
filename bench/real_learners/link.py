"""A server's link with a bandwidth and a latency, for chosen ports of a network namespace.

Routing rules send the packets of those ports into one TUN device per direction. A process reads
them, and writes them back when they would have crossed the link. Unlike `tc netem`, this needs no
optional kernel module.
"""

from __future__ import annotations

import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections import deque
from pathlib import Path
from typing import Any

_TUNSETIFF, _TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
_TABLES = {"upload": 101, "download": 102}
_BYPASS, _SHAPED, _LOCAL = 10, 20, 30  # priorities of the routing rules
_SETTINGS = {
    "conf/all/route_localnet": "1",
    "conf/all/accept_local": "1",
    "conf/all/rp_filter": "0",
    "conf/default/rp_filter": "0",
    "tcp_early_retrans": "0",  # a packet that waits in the queue is not lost
    "tcp_slow_start_after_idle": "0",
    "tcp_rmem": "4096 1048576 6291456",
    "tcp_wmem": "4096 1048576 4194304",
}


def _ip(command: str, check: bool = True) -> bool:
    return not subprocess.run(["ip", *command.split()], check=check, capture_output=True).returncode


def _carry(device: int, state: Any) -> None:
    """Return the packets of `device`, given the bytes per second and the latency in `state`."""
    queue: deque[tuple[float, bytes]] = deque()
    free_at = 0.0
    while True:
        timeout = max(queue[0][0] - time.monotonic(), 0) if queue else None
        if select.select([device], [], [], timeout)[0]:
            packet = os.read(device, 1 << 16)
            free_at = max(free_at, time.monotonic()) + len(packet) / state[0]
            queue.append((free_at + state[1], packet))
            state[2] += len(packet)
        while queue and queue[0][0] <= time.monotonic():
            os.write(device, queue.popleft()[1])


class Link:
    """The link. Create it once, in a namespace that has only a loopback device, before Ray."""

    def __init__(self) -> None:
        for name, value in _SETTINGS.items():
            Path("/proc/sys/net/ipv4", name).write_text(value)
        _ip(f"rule add priority {_LOCAL} lookup local")
        _ip("rule del priority 0")
        context = multiprocessing.get_context("fork")
        self._states = []
        for name, table in _TABLES.items():
            device = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", name.encode(), _TUN_WITHOUT_HEADER))
            _ip(f"link set dev {name} mtu 65535 up")
            _ip(f"route add 127.0.0.0/8 dev {name} src 127.0.0.1 table {table} rto_min 5s")
            self._states.append(state := context.RawArray("d", [1e9, 0.0, 0.0]))
            context.Process(target=_carry, args=(device, state), daemon=True).start()

    @property
    def n_bytes(self) -> float:
        """The bytes of all packets in both directions since `reset`, with their headers."""
        return float(sum(state[2] for state in self._states))

    def reset(self, bandwidth: float, latency: float) -> None:
        """Release all ports, and set the bytes per second and the one-way seconds."""
        for priority in _BYPASS, _SHAPED:
            while _ip(f"rule del priority {priority}", check=False):
                pass
        for state in self._states:
            state[:] = bandwidth, latency, 0.0

    def shape(self, port: int, is_server: bool) -> None:
        """Send the traffic of a listening `port`, the server's or a worker's, through the link."""
        ends = ("dport", "sport") if is_server else ("sport", "dport")
        for end, table in zip(ends, _TABLES.values(), strict=True):
            _ip(f"rule add priority {_SHAPED} iif lo ipproto tcp {end} {port} lookup {table}")

    def bypass(self, port: int) -> None:
        """Keep the connection from `port` off the link, because it stays on the server's side."""
        for end in "sport", "dport":
            _ip(f"rule add priority {_BYPASS} ipproto tcp {end} {port} lookup local")
