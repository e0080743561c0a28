"""Tests of signal handling and terminal output."""

from __future__ import annotations

import os
import signal

import pytest

from asgrad.cli.entry import _Terminal
from cli.helpers import asgrad


def test_early_ctrl_c_is_one_line(monkeypatch):

    def interrupted(*of):
        raise KeyboardInterrupt

    monkeypatch.setattr("asgrad.experiments.TrainConfig.read", interrupted)
    result = asgrad("train")  # restores the SIGINT handler
    assert result.returncode == 130
    assert result.stderr == "asgrad: interrupted.\n"


@pytest.mark.parametrize("is_ignored", [False, True])
@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_termination_signal_acts_like_ctrl_c(name, is_ignored, tmp_path, monkeypatch):
    signals = [getattr(signal, name)]
    signal.signal(signals[0], signal.SIG_DFL)  # Ray may have installed a handler

    def wait(session, until):
        if signals:
            signal.raise_signal(signals.pop())
        return []

    monkeypatch.setattr("asgrad.training.workers.threads._ThreadSession.wait", wait)
    before = signal.getsignal(signal.SIGINT)
    if is_ignored:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    result = asgrad("train", "--workers", "2", "--out", str(tmp_path / "run"))
    signal.signal(signal.SIGINT, before)
    assert result.returncode == 130
    assert f"with: asgrad train --resume {tmp_path / 'run'}\n" in result.stderr
    assert (tmp_path / "run").exists() is not is_ignored  # otherwise it stays unfinished
    assert signal.getsignal(getattr(signal, name)) is signal.SIG_DFL


def test_closed_terminal_discards_output():
    pty = pytest.importorskip("pty")
    controller, terminal = pty.openpty()
    with _Terminal(terminal, "w") as output:
        assert output.write(b"seen") == 4
        os.close(controller)
        assert output.write(b"unseen") == 6
