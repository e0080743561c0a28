"""Tests of cgroup memory limits, on fake /proc and /sys trees."""

from __future__ import annotations

import math

import pytest

from asgrad._base.cgroups import cgroup_free_memory

V1, V2 = "sys/fs/cgroup/memory", "sys/fs/cgroup"
CASES = {
    "no cgroups": ({}, math.inf),
    "v2, limit on an ancestor": (
        {
            "proc/self/cgroup": "0::/job/step/task",
            f"{V2}/job/memory.max": 1000,
            f"{V2}/job/memory.current": 700,
            f"{V2}/job/memory.stat": "anon 400\nactive_file 100\ninactive_file 200",
            f"{V2}/job/step/memory.max": "max",
            f"{V2}/job/step/task/memory.max": 800,
            f"{V2}/job/step/task/memory.current": 100,
            f"{V2}/other/memory.max": 5,
        },
        1000 - 400,
    ),
    "v2, limit on the own group": (
        {
            "proc/self/cgroup": "0::/job/task:1",
            f"{V2}/job/memory.max": 1000,
            f"{V2}/job/task:1/memory.max": 300,
            f"{V2}/job/task:1/memory.current": 100,
        },
        200,
    ),
    "v1, limit on an ancestor": (
        {
            "proc/self/cgroup": "5:cpu:/other\n4:memory:/job/task\n0::/",
            f"{V1}/memory.limit_in_bytes": 9223372036854771712,
            f"{V1}/job/memory.limit_in_bytes": 1000,
            f"{V1}/job/memory.usage_in_bytes": 900,
            f"{V1}/job/memory.stat": "inactive_file 1\ntotal_inactive_file 250",
            f"{V1}/other/memory.limit_in_bytes": 5,
        },
        1000 - 650,
    ),
    "v1, a container's group mounted elsewhere": (
        {
            "proc/self/cgroup": "4:cpu,memory:/docker/abc/inner",
            "proc/self/mountinfo": "40 36 0:36 /docker/abc /cg rw - cgroup cgroup rw,cpu,memory",
            "cg/memory.limit_in_bytes": 1000,
            "cg/inner/memory.limit_in_bytes": 500,
            "cg/inner/memory.usage_in_bytes": 20,
        },
        480,
    ),
    "usage is not reported": ({f"{V2}/memory.max": 1000}, 1000 - 50),
    "over the limit": ({f"{V2}/memory.max": 1000, f"{V2}/memory.current": 1100}, 0),
    "unexpected content": (
        {"proc/self/cgroup": "?", "proc/self/mountinfo": "?", f"{V2}/memory.max": "?"},
        math.inf,
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_tightest_limit_applies(tmp_path, name):
    files, expected = CASES[name]
    for path, content in files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(f"{content}\n")
    assert cgroup_free_memory(50, tmp_path) == expected
