"""Network isolation for tests in which Ray might start its dashboard process.

The dashboard probes cloud metadata addresses. Two independent measures keep a test from doing so:
a network namespace with only the loopback interface, and an audit hook that blocks the process.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

_SITECUSTOMIZE = """
import sys

def block_dashboard(event, args):
    if event == "subprocess.Popen" and any(str(arg).endswith("dashboard.py") for arg in args[1]):
        open({marker!r}, "w").close()
        raise PermissionError("tests must not start Ray's dashboard")

sys.addaudithook(block_dashboard)
"""


def run_isolated(code: str, folder: Path, timeout: float = 280.0) -> bool:
    """Run Python code in isolation; return True if any process tried to start the dashboard.

    Fails the test if the code fails. If no network namespace can be created, the test is skipped,
    or fails if ASGRAD_REQUIRE_NAMESPACES is set, as it is in CI.
    """
    prefix = _namespace_prefix()
    site, marker = folder / "site", folder / "dashboard-blocked"
    site.mkdir()
    (site / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(marker=str(marker)))
    paths = [str(site), *filter(None, [os.environ.get("PYTHONPATH")])]
    result = subprocess.run(
        [*prefix, sys.executable, "-c", code],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)},
        capture_output=True,
        text=True,
        timeout=timeout,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return marker.exists()


def _namespace_prefix() -> list[str]:
    """Return the command prefix that enters a new loopback-only network namespace."""
    if shutil.which("unshare"):
        for flags in (["--net"], ["--net", "--map-root-user"]):  # the second is for non-root users
            prefix = ["unshare", *flags, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
            if subprocess.run([*prefix, "true"], capture_output=True).returncode == 0:
                return prefix
    reason = "cannot create a loopback-only network namespace (needs Linux, unshare and ip)"
    if os.environ.get("ASGRAD_REQUIRE_NAMESPACES"):
        pytest.fail(reason)
    pytest.skip(reason)
