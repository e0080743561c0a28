"""Data sets that are fetched, from a server on this machine."""

from __future__ import annotations

import hashlib
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

import asgrad as ag
from asgrad.problems.download import FETCHED

TEXT = b"+1 1:1 3:0.5\n-1 2:1\n"


class _Quiet(SimpleHTTPRequestHandler):
    """Says nothing of what it is asked."""

    def log_message(self, *said):
        """Stay silent."""


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server that has a small file in the place of w7a; an empty cache."""
    pytest.importorskip("pooch")
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "w7a.txt").write_bytes(TEXT)
    monkeypatch.setattr("pooch.os_cache", lambda name: tmp_path / "cache" / name)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    handler = partial(_Quiet, directory=str(tmp_path / "site"))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as running:
        address = f"http://127.0.0.1:{running.server_port}/w7a.txt"
        checksum = hashlib.sha256(TEXT).hexdigest()
        monkeypatch.setitem(FETCHED, "w7a", (address, checksum))
        thread = threading.Thread(target=running.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield running
        running.shutdown()
        thread.join()


def test_a_named_set_is_fetched_once(server, monkeypatch):
    """The second time the server need not be there."""
    data = ag.problems.load("w7a")
    assert data.features.toarray().tolist() == [[1, 0, 0.5], [0, 1, 0]]
    assert data.targets.tolist() == [1, -1]
    monkeypatch.setitem(FETCHED, "w7a", ("http://127.0.0.1:9/nobody", FETCHED["w7a"][1]))
    assert ag.problems.load("w7a").name == "w7a"


def test_what_cannot_be_fetched_is_one_line(server, monkeypatch, refused):
    """Another file than it was, no server, no pooch."""
    address, checksum = FETCHED["w7a"]
    monkeypatch.setitem(FETCHED, "w7a", (address, "0" * 64))
    assert "could not be fetched" in refused(lambda: ag.problems.load("w7a"))
    monkeypatch.setitem(FETCHED, "w7a", ("http://127.0.0.1:9/nobody", checksum))
    assert "give its path" in refused(lambda: ag.problems.load("w7a"))
    monkeypatch.setitem(sys.modules, "pooch", None)
    assert "pip install 'asgrad[data]'" in refused(lambda: ag.problems.load("w7a"))


def test_any_file_is_fetched_by_its_address_and_checksum(server, refused):
    """It is named after the file."""
    address, checksum = FETCHED["w7a"]
    data = ag.problems.load(f"{address}#sha256={checksum}")
    assert data.targets.tolist() == [1, -1]
    assert data.name == "w7a"
    assert "another file" in refused(lambda: ag.problems.load(f"{address}#sha256={'0' * 64}"))
    for without in (address, f"{address}#sha256=", f"{address}#sha256={checksum}0"):
        said = refused(lambda without=without: ag.problems.load(without))
        assert "an address must end with the checksum of its file" in said
