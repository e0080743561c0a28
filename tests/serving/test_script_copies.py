"""Restarting the copies of a script."""

import os
import socket
import subprocess
import sys
import time
from contextlib import closing, suppress

import pytest

from asgrad.serving.server.script_copies import ScriptCopies

pytestmark = pytest.mark.slow


@pytest.mark.skipif(sys.platform == "win32", reason="needs signals")
def test_only_killed_copies_are_restarted_and_three_times():
    code = "import os; exit(3) if os.environ['RANK'] == '0' else os.kill(os.getpid(), 9)"
    environments, lines = [{**os.environ, "RANK": rank} for rank in "01"], []
    with closing(ScriptCopies([sys.executable, "-c", code], environments, lines.append)) as copies:
        deadline = time.monotonic() + 60
        while copies.n_running and time.monotonic() < deadline:
            time.sleep(0.01)
    assert copies.exit_codes == {0: 3, 1: -9}
    assert lines == ["worker 1 was killed by signal 9; restarting it"] * 3


def test_output_larger_than_the_pipes_arrives_in_whole_lines(capfd):
    code = (
        "import os\n"
        "for i in range(3000):\n"
        "    for fd in (1, 2): os.write(fd, b'%d ' % fd); os.write(fd, b'%050d\\n' % i)\n"
    )
    with closing(ScriptCopies([sys.executable, "-c", code], [{**os.environ}] * 2, print)) as copies:
        deadline = time.monotonic() + 60
        while copies.n_running and time.monotonic() < deadline:
            time.sleep(0.01)
    for fd, text in enumerate(capfd.readouterr(), 1):
        lines = sorted(text.splitlines(), key=lambda line: line[:10])  # keeps each copy's order
        assert lines == [f"[worker {r}] {fd} {i:050}" for r in (0, 1) for i in range(3000)]


def test_copies_end_with_a_killed_launcher():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(120)
        copy = f"import socket; socket.create_connection({listener.getsockname()}).recv(1)"
        code = (
            "import os, sys\n"
            "from asgrad.serving.server.script_copies import ScriptCopies\n"
            f"ScriptCopies([sys.executable, '-c', {copy!r}], [dict(os.environ)], print)\n"
            "input('started\\n')"
        )
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-c", code], **pipes) as launcher:
            launcher.stdout.readline()
            connection, _ = listener.accept()
            launcher.kill()
    with connection, suppress(ConnectionResetError):  # as Windows reports the end
        connection.settimeout(60)
        assert connection.recv(1) == b""
