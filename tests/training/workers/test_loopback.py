"""In CI, a test that needs a network namespace cannot be skipped unnoticed."""

import pytest

from training.workers.loopback import run_isolated


@pytest.mark.parametrize(("required", "outcome"), [("", "Skipped"), ("1", "Failed")])
def test_missing_tools_fail_if_namespaces_are_required(required, outcome, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("ASGRAD_REQUIRE_NAMESPACES", required)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="namespace") as caught:
        run_isolated("", tmp_path)
    assert caught.typename == outcome
