"""Restarting the copies of a script."""

import os
import sys
import time
from contextlib import closing

import pytest

from asgrad.serving.script_copies import ScriptCopies


@pytest.mark.skipif(sys.platform == "win32", reason="needs signals")
def test_only_killed_copies_are_restarted_and_three_times():
    code = "import os; exit(3) if os.environ['RANK'] == '0' else os.kill(os.getpid(), 9)"
    environments, lines = [{**os.environ, "RANK": rank} for rank in "01"], []
    with closing(ScriptCopies([sys.executable, "-c", code], environments, lines.append)) as copies:
        deadline = time.monotonic() + 60
        while copies.n_running and time.monotonic() < deadline:
            time.sleep(0.01)
    assert copies.exit_codes == {0: 3, 1: -9}
    assert lines == ["copy 1 was killed by signal 9; restarting it"] * 3
