"""The key `fused` of stored configurations."""

from __future__ import annotations

import pytest

from asgrad._runs import _rounding
from asgrad._runs.problem_config import ProblemConfig
from asgrad._runs.stored_config import to_stored
from asgrad.experiments.sweeps.config import SweepConfig


@pytest.mark.parametrize("default", [True, False])
def test_new_run_stores_its_rounding(default, monkeypatch):
    monkeypatch.setattr("asgrad.kernels.target.has_fused_multiply_add", lambda: default)
    for settings, expected in [
        ({"problem": "perceptron", "fused": None}, default),
        ({"problem": "perceptron", "fused": not default}, not default),
        ({"vary": {"problem": ["softmax", "perceptron"]}}, default),
        ({"problem": "perceptron", "vary": {"fused": [True, False]}}, None),
        ({"problem": "softmax"}, None),
    ]:
        assert to_stored(settings, "run").get("fused") is expected


def test_released_run_is_unfused_while_it_has_the_builtin_perceptron(tmp_path, monkeypatch):
    path = tmp_path / "config.toml"
    path.write_text('problem = "perceptron"\n')
    assert ProblemConfig.read(path, {}).fused is None  # a user wrote it
    path.write_text('problem = "perceptron"\nformat_version = 6\n')
    assert ProblemConfig.read(path, {}).fused is False
    assert ProblemConfig.read(path, {"fused": True}).fused is True
    assert ProblemConfig.read(path, {"problem": "softmax"}).fused is None
    monkeypatch.setattr(_rounding, "plugin_problems", lambda: {"perceptron": object})
    assert ProblemConfig.read(path, {}).fused is None


@pytest.mark.parametrize("axis", ['["softmax", "perceptron"]', '{a = "softmax", b = "perceptron"}'])
def test_released_sweep_over_problems_is_unfused(axis, tmp_path):
    def list_roundings(options, vary):
        points = SweepConfig.read(path, options, vary).point_configs()
        return [config.fused for config, _ in points.values()]

    path = tmp_path / "config.toml"
    path.write_text(f"format_version = 6\nvary.problem = {axis}\n")
    assert list_roundings({}, {}) == [None, False]
    assert list_roundings({}, {"problem": ["softmax", "auto"]}) == [None, None]
    assert list_roundings({"problem": "softmax"}, {"workers": [2]}) == [None]
    assert list_roundings({"problem": "perceptron"}, {"workers": [2]}) == [False]
