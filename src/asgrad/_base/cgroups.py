"""The memory that is left in the Linux control groups (cgroups) of this process.

A limit on any enclosing group applies too. Slurm and systemd, for example, limit a job or a slice
and run the process in a group below it.
"""

from __future__ import annotations

import math
from contextlib import suppress
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import NamedTuple


class _Controller(NamedTuple):
    """The mount point and file names of the cgroup memory controller, in cgroups version 1 or 2."""

    default_mount: str
    limit: str
    usage: str
    file_cache: tuple[str, str]
    """Keys in memory.stat. Cached files count as used, but are evicted before the limit is hit."""


_V1 = _Controller(
    "/sys/fs/cgroup/memory",
    "memory.limit_in_bytes",
    "memory.usage_in_bytes",
    ("total_active_file", "total_inactive_file"),
)
_V2 = _Controller(
    "/sys/fs/cgroup", "memory.max", "memory.current", ("active_file", "inactive_file")
)
_NO_LIMIT = 2**62  # version 1 reports "no limit" as a number above this


def cgroup_free_memory(resident: int, root: Path = Path("/")) -> float:
    """Return the bytes left below the tightest cgroup limit, or infinity if there is none.

    `resident` is the memory of this process, which is used for a group that reports no usage.
    `root` is the folder that contains proc and sys.
    """
    free = math.inf
    for folder, controller in _find_groups(root, _read(root / "proc/self/cgroup")):
        limit = _read(folder / controller.limit)
        if limit.isdecimal() and 0 < int(limit) < _NO_LIMIT:
            free = min(free, int(limit) - _get_usage(folder, controller, resident))
    return max(free, 0)


def _get_usage(folder: Path, controller: _Controller, default: int) -> int:
    """Return the bytes that a cgroup uses and the kernel cannot reclaim; `default` if unknown."""
    with suppress(ValueError):
        stat = dict(line.split() for line in _read(folder / "memory.stat").splitlines())
        cached = sum(int(stat.get(key, 0)) for key in controller.file_cache)
        return max(int(_read(folder / controller.usage)) - cached, 0)
    return default


@lru_cache(maxsize=1)
def _find_groups(root: Path, memberships: str) -> list[tuple[Path, _Controller]]:
    """Return the folders of the cgroups listed in /proc/self/cgroup, and of their ancestors."""
    paths = {_V1: PurePosixPath("/"), _V2: PurePosixPath("/")}
    for line in memberships.splitlines():
        names, _, name = line.partition(":")[2].partition(":")
        if not names or "memory" in names.split(","):
            paths[_V1 if names else _V2] = PurePosixPath(name)
    groups = []
    for controller, top, mount in _find_mounts(root):
        path = paths[controller]
        is_visible = path.is_relative_to(top) and ".." not in path.parts
        relative = path.relative_to(top) if is_visible else PurePosixPath()
        base = root / mount.lstrip("/")
        groups += [(base / part, controller) for part in (relative, *relative.parents)]
    return list(dict.fromkeys(groups))


def _find_mounts(root: Path) -> list[tuple[_Controller, str, str]]:
    """Return the controller, topmost visible cgroup and mount point of each memory hierarchy."""
    mounts = [(controller, "/", controller.default_mount) for controller in (_V1, _V2)]
    for line in _read(root / "proc/self/mountinfo").splitlines():
        with suppress(ValueError):
            location, file_system = line.split(" - ")
            top, mount = location.split()[3:5]
            kind, *_, options = file_system.split()
            if kind == "cgroup2" or (kind == "cgroup" and "memory" in options.split(",")):
                mounts.append((_V2 if kind == "cgroup2" else _V1, top, mount))
    return mounts


def _read(path: Path) -> str:
    """Return the stripped text of a file, or "" if it cannot be read."""
    try:
        return path.read_text("utf-8", "surrogateescape").strip()
    except OSError:
        return ""
