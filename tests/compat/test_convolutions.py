"""Stored runs of convolutional modules keep the bits of a plain PyTorch loop."""

import shutil
from functools import cache

import pytest
from safetensors.numpy import load_file

import asgrad as ag
from compat.command_line import command
from compat.stored_files import assert_same, read_json
from compat.versions import release_dir

pytestmark = [pytest.mark.compat, pytest.mark.filterwarnings("ignore")]

ROOT = release_dir("d800c7e5") / "stored"
MANIFEST = read_json(ROOT / "manifest.json")
BUILT_IN = "torch-cnn"  # from the command line
OWN = "torch-own-cnn"  # from Python


@pytest.fixture(autouse=True)
def fresh_copy(name, tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    if name == BUILT_IN and torch.backends.cpu.get_cpu_capability() == "DEFAULT":
        pytest.skip("without fused multiply-add, PyTorch draws another initial model")
    for folder in (name, f"{name}-killed-unfinished"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    monkeypatch.chdir(tmp_path)


def make_problem(name):
    from compat import convolutions

    return convolutions.make_problem(**MANIFEST[name]["problem"])


def read_steps(name):
    return read_json(ROOT / f"{name}-loop/steps.json")


def read_models(name):
    stored = load_file(ROOT / f"{name}-loop/models.safetensors")
    return {int(step): model for step, model in stored.items()}


def run_loop(name, first, last):
    """Return the plain loop's model at step `last`, from the stored models up to step `first`."""
    from compat.convolutions import descend

    steps = read_steps(name)
    known = {step: model for step, model in read_models(name).items() if step <= first}
    kind = MANIFEST[name]["problem"]["kind"]
    return descend(kind, known, steps["read_steps"][:last], steps["rows"], steps["stepsize"])[last]


@cache
def rounds_as_recorded(name):
    recorded = ag.Trace.load(ROOT / name / "trace").header.environment
    current = ag.simulate("pure", "linear", n_workers=1, steps=1).header.environment
    if any(current.get(key) != value for key, value in recorded.items()):
        return False
    end = len(read_steps(name)["rows"])
    return (run_loop(name, 0, end) == read_models(name)[end]).all()


def assert_has_curves(folder, name):
    actual = ag.Comparison.load(folder).results
    expected = ag.Comparison.load(ROOT / f"{name}-compared").results
    rtol = 0.0 if rounds_as_recorded(name) else 1e-2
    for key, result in expected.items():
        assert_same(actual[key].loss, result.loss, f"the loss of {key.method}", rtol)
    if name == BUILT_IN:  # with the four stepsizes of OWN, replay and compare round differently
        result = actual["", "pure", 0]  # not among the stored pieces, so computed here
        trace = ag.Trace.load(ROOT / f"{name}-compared/traces/pure-seed0")
        replayed = ag.replay(trace, make_problem(name), result.stepsizes, evaluations=result.steps)
        assert_same(result.loss, replayed.loss, "the replayed loss")


@pytest.mark.parametrize("name", [BUILT_IN, OWN])
def test_trace_replays(name):
    steps = read_steps(name)
    trace = ag.Trace.load(f"{name}/trace")
    result = ag.replay(trace, make_problem(name), steps["stepsize"], evaluations=1)
    assert_same(result.models[:, 0], run_loop(name, 0, steps["stored"]), "the model")


@pytest.mark.parametrize("name", [BUILT_IN, OWN])
def test_training_resumes(name):
    steps = read_steps(name)
    end = len(steps["rows"])
    checkpoints = ag.Checkpoints(f"{name}/checkpoints")
    if name == BUILT_IN:
        command(f"train --resume {name} --steps {end}")
    else:
        ag.train(
            make_problem(name),
            "pure",
            steps["stepsize"],
            workers=ag.Virtual("linear"),
            steps=end,
            checkpoints=checkpoints,
            resume=True,
        )
    assert_same(checkpoints.model, run_loop(name, steps["stored"], end), "the model")


@pytest.mark.parametrize("name", [BUILT_IN])
def test_training_repeats(name):
    command(f"train {name}/config.toml --out again")
    expected = run_loop(name, 0, read_steps(name)["stored"])
    assert_same(ag.Checkpoints("again/checkpoints").model, expected, "the model")
    if rounds_as_recorded(name):
        assert "bit for bit" in command(f"verify {name}")


@pytest.mark.parametrize("name", [BUILT_IN, OWN])
def test_comparison_resumes(name):
    out = f"{name}-killed"
    if name == BUILT_IN:
        command(f"compare --resume {out}")
    else:
        entry = MANIFEST[f"{out}-unfinished"]
        options = entry["options"]
        ag.compare(make_problem(name), "linear", entry["methods"], out=out, resume=True, **options)
    assert_has_curves(out, name)


@pytest.mark.parametrize("name", [BUILT_IN])
def test_comparison_repeats(name):
    command(f"compare {name}-killed-unfinished/config.toml --out again")
    assert_has_curves("again", name)
