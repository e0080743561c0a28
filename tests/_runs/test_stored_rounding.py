"""The key `fused` of stored configurations."""

from __future__ import annotations

import pytest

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


def test_option_that_replaces_the_network_voids_its_rounding(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text('problem = "perceptron"\nfused = false\n')
    assert ProblemConfig.read(path, {}).fused is False
    assert ProblemConfig.read(path, {"fused": True}).fused is True
    assert ProblemConfig.read(path, {"problem": "softmax"}).fused is None


@pytest.mark.parametrize("axis", ['["softmax", "perceptron"]', '{a = "softmax", b = "perceptron"}'])
def test_rounding_of_a_sweep_applies_to_its_networks(axis, tmp_path):
    def list_roundings(options, vary):
        points = SweepConfig.read(path, options, vary).point_configs()
        return [config.fused for config, _ in points.values()]

    path = tmp_path / "config.toml"
    path.write_text(f"fused = false\nvary.problem = {axis}\n")
    assert list_roundings({}, {}) == [None, False]
    assert list_roundings({}, {"problem": ["softmax", "auto"]}) == [None, None]
    assert list_roundings({"problem": "softmax"}, {"workers": [2]}) == [None]
    assert list_roundings({"problem": "perceptron"}, {"workers": [2]}) == [False]
