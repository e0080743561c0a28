"""The children of a process that handles SIGTERM end as if it did not."""

import os
import signal
import subprocess
import sys

import pytest

from asgrad._base.signals import shield_children

pytestmark = pytest.mark.skipif(os.name != "posix", reason="it forks")

START = """
import os, signal, subprocess, time
from asgrad._base.signals import handle_signal, unshield_children

def end_child():
    if not (pid := os.fork()):
        time.sleep(20)
        os._exit(0)
    os.kill(pid, signal.SIGTERM)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def run(code):
    return subprocess.check_output([sys.executable, "-c", START + code], text=True).split()


def test_forked_child_ends_even_if_the_signal_comes_at_once():
    code = """
with handle_signal(signal.SIGTERM, print), handle_signal(signal.SIGTERM, lambda *_: print("inner")):
    for _ in range(5):
        end_child()
    signal.raise_signal(signal.SIGTERM)
print(signal.getsignal(signal.SIGTERM).name)
"""
    assert run(code) == [str(-signal.SIGTERM)] * 5 + ["inner", "SIG_DFL"]


def test_shielded_process_survives_but_its_children_do_not():
    code = """
os.kill(os.getpid(), signal.SIGTERM)
with unshield_children():
    os.kill(os.getpid(), signal.SIGTERM)
    end_child()
    (program := subprocess.Popen(["sleep", "20"])).terminate()
    print(program.wait())
"""
    with shield_children():
        assert run(code) == [str(-signal.SIGTERM)] * 2
