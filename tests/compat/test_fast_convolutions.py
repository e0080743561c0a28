"""A stored run with fast convolutions keeps its model and its option."""

import shutil
import tomllib
from pathlib import Path

import pytest

import asgrad as ag
from compat.command_line import command
from compat.dense_problems import RTOL
from compat.stored_files import read_json
from compat.versions import release_dir

pytestmark = [pytest.mark.compat, pytest.mark.filterwarnings("ignore")]

STORED = release_dir("f29befa9") / "stored" / "torch-fast"
ENTRY = read_json(STORED.parent / "manifest.json")[STORED.name]


@pytest.fixture(autouse=True)
def fresh_copy(tmp_path, monkeypatch):
    if pytest.importorskip("torch").backends.cpu.get_cpu_capability() == "DEFAULT":
        pytest.skip("without fused multiply-add, PyTorch draws another initial model")
    shutil.copytree(STORED, tmp_path / "run")
    monkeypatch.chdir(tmp_path)


def assert_is_stored_model(model):
    expected = ag.Checkpoints("run/checkpoints").model
    recorded = ag.Trace.load("run/trace").header.environment
    current = ag.simulate("pure", "linear", n_workers=1, steps=1).header.environment
    rtol = 0.0 if recorded.items() <= current.items() else RTOL["float32"]
    assert abs(model - expected).max() <= rtol * abs(expected).max()


def test_trace_replays():
    from compat.convolutions import make_problem

    problem = make_problem(**ENTRY["problem"])
    result = ag.replay(ag.Trace.load("run/trace"), problem, ENTRY["stepsize"], evaluations=1)
    assert_is_stored_model(result.models[:, 0])


def test_training_repeats():
    command("train run/config.toml --out again")
    assert_is_stored_model(ag.Checkpoints("again/checkpoints").model)


def test_training_resumes_with_its_option():
    command("train --resume run --steps 18")
    assert ag.Trace.load("run/trace").n_steps == 18
    assert tomllib.loads(Path("run/config.toml").read_text("utf-8"))["fast_convolutions"]
