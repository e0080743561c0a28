"""Tests of `asgrad consistency`."""

from __future__ import annotations

import pytest

from cli.helpers import asgrad

pytestmark = pytest.mark.slow


def test_one_row_per_system():
    output = asgrad("consistency", "--systems", "sync sync+faults:n=2 atomic", "--workers", "4",
                  "--steps", "50").stdout.splitlines()  # fmt: skip
    rows = [line.split() for line in output if "contributed to no" not in line][-3:]
    assert [row[0] for row in rows] == ["sync", "sync+faults:n=2", "atomic"]
    assert rows[0][1:4] == ["0", "0", "0"]
    assert "100" in rows[1]
    output = asgrad("simulate", "sync+sign+faults:n=2", "--workers", "4", "--steps", "50")
    assert "\n100 messages were lost or late\n" in output.stdout


def test_unused_workers_are_reported():
    """The first step of pure uses one worker; that of sync uses all."""
    output = asgrad(
        "consistency", "--systems", "sync pure", "--workers", "4", "--steps", "1"
    ).stdout
    assert "pure: 3 workers contributed to no step" in output
    assert output.count("contributed to no") == 1
