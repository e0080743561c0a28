"""Forwarding the output of a script's copies."""

import io
import os
import queue
import threading
from types import SimpleNamespace

import pytest

from asgrad.serving.server.copy_output import OutputRelay

pytestmark = pytest.mark.slow


def open_relay(stream):
    reading, writing = os.pipe()
    return OutputRelay(open(reading, "rb"), stream, "> "), open(writing, "wb")


def forward(*pieces):
    """Return the output for `pieces`, each of which arrives in a read of its own."""
    stream = io.TextIOWrapper(io.BytesIO())
    relay, pipe = open_relay(stream)
    with pipe:
        for piece in pieces:
            with relay._lock:
                relay._add(piece)
    relay.close()
    return stream.buffer.getvalue()


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (b"one\n\n  \ntwo", b"> one\n> \n>   \n> two\n"),
        (b"\xff\x00 \x1b[31m\xc3\xa9\n", b"> \xff\x00 \x1b[31m\xc3\xa9\n"),
        (b"same\r\nsame\r\n", b"> same\n> same\n"),
        (b"", b""),
    ],
)
def test_lines_are_prefixed_however_they_are_split(written, expected):
    assert forward(written) == expected
    assert forward(*(bytes([byte]) for byte in written)) == expected


@pytest.mark.parametrize("pattern", [b"\r%d", b"%d\r", b"\x1b[A\n\r%d"])
def test_a_fast_progress_bar_prints_at_most_one_state_before_its_last(pattern):
    lines = forward(*(pattern % number for number in range(1000)), b"\nend").splitlines()
    assert lines[-2:] == [b"> 999", b"> end"]
    assert len(lines) <= 3


def test_a_stalled_progress_bar_shows_its_current_state(monkeypatch):
    monkeypatch.setattr("asgrad.serving.server.copy_output._BAR_SECONDS", 0.05)
    lines = queue.Queue()
    relay, pipe = open_relay(SimpleNamespace(write=lines.put))
    with pipe:
        for written, expected in [(b"\r1 %", "> 1 %\n"), (b"\r2 %\r3 \xff", "> 3 \ufffd\n")]:
            os.write(pipe.fileno(), written)
            assert lines.get(timeout=60) == expected
    relay.close()
    assert lines.empty()


def test_a_closed_stream_does_not_block_the_writer():
    stream = io.StringIO()
    stream.close()
    relay, pipe = open_relay(stream)
    with pipe:
        assert pipe.write(b"line\n" * 100_000) == 500_000
    relay.close()


def test_close_waits_for_a_slow_stream_but_not_for_the_end_of_the_pipe(monkeypatch):
    monkeypatch.setattr("asgrad.serving.server.copy_output._DRAIN_SECONDS", 0.2)
    written, is_writing, may_continue = [], threading.Event(), threading.Event()

    def write(text):
        is_writing.set()
        may_continue.wait()
        written.append(text)

    relay, pipe = open_relay(SimpleNamespace(write=write))
    with pipe:
        os.write(pipe.fileno(), b"first\n")
        is_writing.wait(60)
        os.write(pipe.fileno(), b"second\nlast")
        threading.Timer(0.6, may_continue.set).start()
        relay.close()
        assert "".join(written) == "> first\n> second\n> last\n"
