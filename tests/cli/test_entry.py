"""Tests of signal handling and terminal output."""

from __future__ import annotations

import os
import signal

import pytest

from asgrad._base.files import read_json, write_json
from asgrad.cli.entry import _Terminal
from cli.helpers import asgrad

pytestmark = pytest.mark.slow


def test_early_ctrl_c_is_one_line(monkeypatch):

    def interrupted(*args):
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


def test_control_characters_do_not_reach_terminal(tmp_path):
    name = "d\x1b]0;title\x07\x1b[8m\x9b.svm"
    (tmp_path / name).write_text("".join(f"{i % 3} 1:{i % 7} 2:1\n" for i in range(60)))
    options = "--methods pure --workers 2 --batch-size 4 --steps 9 --seeds 1 --split shared --out r"
    results = [asgrad("compare", "--data", name, *options.split(), cwd=tmp_path)]
    path = tmp_path / "r" / "run.json"
    write_json(path, {**read_json(path), "notes": ["a\x1b[2Kb"]})
    results.append(asgrad("show", "r", "--verbose", cwd=tmp_path))
    assert [result.returncode for result in results] == [0, 0]
    assert "a?[2Kb" in results[1].stdout
    assert not set("\x1b\x07\x9b") & {c for r in results for c in r.stdout + r.stderr}


def test_text_is_masked_after_ray_has_replaced_print(monkeypatch):
    original = print

    def safe_print(*arguments, **options):
        original(*arguments, **options)

    monkeypatch.setattr("builtins.print", safe_print)
    monkeypatch.setattr("asgrad.__version__", "1\x1b[8m2")
    assert asgrad("--version").stdout == "asgrad 1?[8m2\n"


def test_printed_text_is_masked(monkeypatch):
    monkeypatch.setattr("asgrad.__version__", "1\r\x1b[8m2")
    assert asgrad("--version").stdout == "asgrad 1??[8m2\n"
