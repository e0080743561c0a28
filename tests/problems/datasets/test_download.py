"""Tests of dataset downloads, against a server on the loopback interface."""

from __future__ import annotations

import hashlib
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

import asgrad as ag
from asgrad.problems.datasets.download import FETCHED

pytestmark = pytest.mark.slow

TEXT = b"+1 1:1 3:0.5\n-1 2:1\n"


class _Quiet(SimpleHTTPRequestHandler):
    """A file server that does not log requests."""

    def log_message(self, *args):
        """Stay silent."""


@pytest.fixture
def server(tmp_path, monkeypatch):
    """Serve a small file as w7a, with an empty cache."""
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


def test_named_dataset_is_cached(server, monkeypatch):
    data = ag.problems.load("w7a")
    assert data.features.toarray().tolist() == [[1, 0, 0.5], [0, 1, 0]]
    assert data.targets.tolist() == [1, -1]
    monkeypatch.setitem(FETCHED, "w7a", ("http://127.0.0.1:9/nobody", FETCHED["w7a"][1]))
    assert ag.problems.load("w7a").name == "w7a"


def test_download_failures_are_reported(server, monkeypatch, error_line):
    address, checksum = FETCHED["w7a"]
    monkeypatch.setitem(FETCHED, "w7a", (address, "0" * 64))
    assert "does not match its checksum" in error_line(lambda: ag.problems.load("w7a"))
    monkeypatch.setitem(FETCHED, "w7a", ("http://127.0.0.1:9/nobody", checksum))
    assert "could not download w7a.svm from 127.0.0.1" in error_line(
        lambda: ag.problems.load("w7a")
    )
    monkeypatch.setitem(sys.modules, "pooch", None)
    assert 'pip install "pooch>=1.9"' in error_line(lambda: ag.problems.load("w7a"))


def test_url_requires_matching_checksum(server, error_line):
    address, checksum = FETCHED["w7a"]
    data = ag.problems.load(f"{address}#sha256={checksum}")
    assert data.targets.tolist() == [1, -1]
    assert data.name == "w7a"
    assert "does not match its checksum" in error_line(
        lambda: ag.problems.load(f"{address}#sha256={'0' * 64}")
    )
    for without in (address, f"{address}#sha256=", f"{address}#sha256={checksum}0"):
        message = error_line(lambda without=without: ag.problems.load(without))
        assert "a URL must end with #sha256=" in message
