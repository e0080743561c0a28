"""The description of the processor that accompanies every measurement."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from asgrad.trace.environment import current_environment


def describe_processor() -> str:
    """Return the processor's model, its vector instructions and the number of usable CPUs."""
    environment = current_environment()
    model = environment["processor"]  # LLVM's name of the family, available on every system
    with suppress(OSError, IndexError):
        model = re.findall(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text("utf-8"))[0]
    n_cpus = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return f"{model} ({environment['capability']}), {n_cpus} CPUs"
