"""Fuzzing: damaged checkpoints and invalid configurations give one-line errors."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import asgrad as ag
from asgrad.experiments import TrainConfig
from asgrad.training.checkpoint import list_checkpoints, load_checkpoint

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")

FILES = ("state.safetensors", "checkpoint.json")


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    """A checkpoint's path, file contents and loaded state."""
    folder = tmp_path_factory.mktemp("kept")
    problem = ag.problems.Tridiagonal(6, n_workers=2, noise=0.1)
    ag.train(problem, ag.methods.Pure(), 0.1, steps=12, checkpoints=ag.Checkpoints(folder))
    path = list_checkpoints(folder)[-1]
    intact = {name: (path / name).read_bytes() for name in FILES}
    return path, intact, load_checkpoint(path)


def same(state: dict, other: dict) -> bool:
    return state.keys() == other.keys() and all(
        np.array_equal(state[name], other[name], equal_nan=True) for name in state
    )


def one_line(call) -> tuple[str, object]:
    """Return the call's one-line error message and None, or "" and its result."""
    try:
        return "", call()
    except ag.AsgradError as error:
        message = str(error)
    assert len(message.splitlines()) == 1
    return message, None


@settings(max_examples=150, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_damage_is_detected_or_harmless(checkpoint, data):
    path, contents, (state, metadata) = checkpoint
    name = data.draw(st.sampled_from(FILES))
    content = bytearray(contents[name])
    kind = data.draw(st.sampled_from(["flip", "cut", "add", "swap"]))
    if kind == "flip":
        for _ in range(data.draw(st.integers(1, 4))):
            content[data.draw(st.integers(0, len(content) - 1))] ^= data.draw(st.integers(1, 255))
    elif kind == "cut":
        content = content[: data.draw(st.integers(0, len(content) - 1))]
    elif kind == "add":
        content += data.draw(st.binary(min_size=1, max_size=40))
    else:
        content = bytearray(data.draw(st.binary(max_size=60)))
    (path / name).write_bytes(content)
    message, loaded = one_line(lambda: load_checkpoint(path))
    (path / name).write_bytes(contents[name])
    if not message:  # for example, added whitespace in the JSON
        assert loaded[1] == metadata
        assert same(loaded[0], state)


VALUES = st.one_of(
    st.none(), st.booleans(), st.integers(-3, 2**70), st.floats(), st.text(max_size=8),
    st.lists(st.floats(), max_size=3), st.dictionaries(st.text(max_size=3), st.none(), max_size=2),
)  # fmt: skip


@settings(max_examples=300, deadline=None)
@given(values=st.dictionaries(st.sampled_from([*TrainConfig.model_fields, "stepsiz"]), VALUES))
def test_invalid_settings_give_one_line_error(values):
    error_text, config = one_line(lambda: TrainConfig.read(None, values))
    if not error_text:
        assert config.stepsize is None or config.stepsize > 0
        assert config.workers >= 1


@settings(max_examples=150, deadline=None, suppress_health_check=list(HealthCheck))
@given(content=st.one_of(st.binary(max_size=60), st.text(max_size=60).map(str.encode)))
def test_invalid_config_file_is_rejected(content, tmp_path):
    path = tmp_path / "config.toml"
    path.write_bytes(content)
    error_text, config = one_line(lambda: TrainConfig.read(path, {}))
    assert error_text or config.model_dump() == TrainConfig.read(None, {}).model_dump()
