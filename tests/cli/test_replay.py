"""Tests of `asgrad replay`."""

from __future__ import annotations

import pandas as pd
import pytest

from cli.helpers import asgrad, get_error

pytestmark = pytest.mark.slow


def test_comparison_trace_uses_stored_problem(comparison):
    trace = comparison / "traces" / "sync-seed0"
    assert "--split label" in get_error("replay", str(trace))
    without_l = get_error("replay", str(trace), "--problem", "mlp", "--split", "shared")
    assert without_l.startswith("asgrad: replay: the problem's smoothness constant is unknown")
    result = asgrad("replay", str(trace), "--split", "shared", "--stepsizes", "0.2")
    assert result.returncode == 0, result.stderr
    results = pd.read_parquet(comparison / "metrics.parquet")
    rows = results[(results.panel == "equal data") & (results.method == "sync")]
    last = rows[rows.stepsize == 0.2].iloc[-1]
    assert f"{last.gradient_norm:.3e}" in result.stdout
