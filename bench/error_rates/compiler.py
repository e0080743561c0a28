"""Compiles the simulator in `native/` for this processor. Nothing is kept on disk."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path

SOURCE = Path(__file__).parent / "native" / "run.c"
FLAGS = ["-O3", "-fno-math-errno", "-shared", "-fPIC"]


def find_compiler() -> str | None:
    """Return the program that the variable CC names, or else the first usual compiler."""
    names = [os.environ["CC"]] if os.environ.get("CC") else ["cc", "gcc", "clang"]
    return next(filter(None, map(shutil.which, names)), None)


@cache
def load_library() -> ctypes.CDLL:
    """Return the compiled simulator, or exit with the reason why it cannot be built."""
    if not (compiler := find_compiler()):
        raise SystemExit(
            "bench.error_rates needs GCC or Clang; install one, or set CC to its path."
        )
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        library = str(Path(folder, "simulator.so"))
        for tuning in (["-march=native"], []):  # some compilers lack this flag on ARM
            command = [compiler, *FLAGS, *tuning, str(SOURCE), "-o", library, "-lm"]
            process = subprocess.run(command, capture_output=True, text=True)
            if process.returncode == 0:
                return ctypes.CDLL(library)
    raise SystemExit(f"bench.error_rates needs GCC or Clang; {compiler} failed.\n{process.stderr}")
