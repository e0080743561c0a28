"""Running a benchmark's workloads with the sources of this checkout and of another one."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
_ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")


def make_parser(module: str, workloads: Collection[str]) -> argparse.ArgumentParser:
    """Return a parser for the other checkout and a choice of `workloads`."""
    parser = argparse.ArgumentParser(prog=module)
    parser.add_argument("checkout", type=_parse_checkout, help="root folder of the other checkout")
    parser.add_argument("--only", choices=workloads, nargs="+", help="run only these workloads")
    return parser


def _parse_checkout(text: str) -> Path:
    # Otherwise Python would import the installed asgrad, and compare it with itself.
    if not Path(text, "src/asgrad/__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"checkout must contain src/asgrad, got {text}")
    return Path(text)


def run_workload(checkout: Path, module: str, name: str) -> dict[str, Any]:
    """Call `print_workload(name)` of `module` in a new process, and parse its last line as JSON."""
    code = f"from {module} import print_workload; print_workload({name!r})"
    environment = os.environ | _ONE_THREAD | {"PYTHONPATH": str(checkout.resolve() / "src")}
    output = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, env=environment)
    return json.loads(output.splitlines()[-1])
