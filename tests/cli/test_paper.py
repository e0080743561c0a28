"""Tests of `asgrad paper`."""

from __future__ import annotations

import pytest

import asgrad as ag
from cli.helpers import asgrad, get_error

pytestmark = pytest.mark.slow


def test_list_and_reproduce(tmp_path):
    listed = asgrad("paper").stdout
    for word in ("asgrad-code", "2310.20452", "2206.08307", "2206.07638", "w7a"):
        assert word in listed
    titles = [group.split()[0] for group in listed.split("\n\n")]
    assert titles[:3] == ["AsGrad", "Sharper", "Elastic"]
    result = asgrad(
        "paper", "koloskova-odd-data:steps=100,early=50,seeds=1,slower=5/", cwd=tmp_path
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("Sharper Convergence Guarantees for Asynchronous SGD")
    assert "\nSetting: Ten workers" in result.stdout
    assert "over 50 steps, the error grows" in result.stdout
    assert "Run: runs/papers/koloskova-odd-data\n" in result.stdout
    assert max(map(len, (listed + result.stdout).splitlines())) <= 100
    assert "1.25" not in result.stdout
    folder = tmp_path / "runs/papers/koloskova-odd-data"
    assert (folder / "figures/paper.png").is_file()
    certified = asgrad("certify", str(folder), "--quick")
    assert certified.returncode == 0, certified.stderr
    first = ag.Comparison.load(folder).lines[0]
    assert f"{first.method}  " in certified.stdout
    (trace,) = (folder / "traces").iterdir()
    assert "does not store its problem; give it" in get_error("replay", str(trace))
    assert "theorem's stepsize" in certified.stdout
    (folder / "settings.toml").write_text("command = 5")
    assert "is damaged: settings.toml" in get_error("certify", str(folder))
