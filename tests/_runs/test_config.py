"""Tests of configurations: problems, validation, file paths and standard key names."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs.config import KEYWORDS, ProblemConfig, TrainConfig
from asgrad._runs.toml import to_toml
from asgrad.cli.default_budget import choose_budget
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.experiments.comparison.running import cost, simulation
from asgrad.methods.recipes.parser import parse_recipe
from asgrad.trace.format_versions import CONFIG_FORMAT
from asgrad.training.from_config import make_workers, profile, run_training
from asgrad.training.stored_run import StoredTraining, save_training

pytestmark = pytest.mark.slow

_NO_TORCH = """
import sys
import tomllib
from pathlib import Path
class NoTorch:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] == "torch":
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
sys.meta_path.insert(0, NoTorch())
"""


def without_torch(code: str) -> subprocess.CompletedProcess:
    """Run Python code in a process that cannot import torch."""
    command = [sys.executable, "-c", _NO_TORCH + code]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_network_without_torch_is_one_line_error():
    arguments = ["asgrad", "train", "--problem", "mlp", "--stepsize", "0.1"]
    run = without_torch(f"sys.argv = {arguments}\nfrom asgrad.cli import main\nmain()")
    assert run.returncode == 2
    assert run.stderr == ("asgrad: problem 'mlp' needs PyTorch: pip install \"torch>=2.13\".\n")
    run = without_torch(
        "from asgrad._runs.config import ProblemConfig\n"
        "print(ProblemConfig(workers=3).build_problem().n_workers)"
    )
    assert run.stdout == "3\n", run.stderr


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"problem": "mlp", "strength": 0.5}, "strength: does not apply to problem 'mlp', got 0.5"),
        ({"problem": "cnn", "regularizer": "nonconvex"}, "regularizer: does not apply"),
        ({"problem": "resnet20", "noise": 1.0}, "noise: does not apply to problem 'resnet20'"),
        ({"problem": "mlp", "dim": 7}, "dim: does not apply to problem 'mlp', got 7"),
        ({"problem": "resnet20", "test": 0.2}, "test: does not apply to problem 'resnet20', got"),
        ({"problem": "cnn", "data": "breast-cancer"}, "cnn: data must be images of at least"),
        ({"problem": "mlp", "split": "lable"}, "Did you mean 'label'?"),
        ({"problem": "tridiagonal", "evaluation_rows": 5}, "evaluation_rows: does not apply"),
        ({"problem": "tridiagonal", "evaluation_batch": 5}, "evaluation_batch: does not apply"),
        ({"problem": "resnet"}, "Did you mean 'resnet20'?"),
    ],
)
def test_inapplicable_network_options_are_rejected(error_line, values, text):
    assert text in error_line(lambda: ProblemConfig.read(None, values).build_problem())


def test_networks_are_built(tmp_path, error_line):
    pytest.importorskip("torch")
    from asgrad.problems import networks

    values = {"problem": "mlp", "workers": 3, "batch": 8, "split": "dirichlet", "alpha": 2.0}
    built = ProblemConfig.read(None, values).build_problem()
    reference = networks.digits_mlp(3, batch=8, split="dirichlet", alpha=2.0)
    for problem in (built, reference):
        assert problem.label == "MLP with 2410 parameters, 3 workers"
    actual, expected = (
        p.gradient(p.x0, 2, 0, np.random.default_rng(1)) for p in (built, reference)
    )
    np.testing.assert_array_equal(actual, expected)
    built = ProblemConfig.read(None, {"problem": "cnn", "workers": 2, "batch": 0}).build_problem()
    assert built.label == "CNN with 6090 parameters, 2 workers"
    assert built.batch == 0

    values = {"problem": "cnn", "workers": 3, "test": 0.25, "equal": True}
    built = ProblemConfig.read(None, values).build_problem()
    assert built.notes == (
        "449 of 1797 samples are held out at random for testing",
        "1 of 1348 samples are dropped to get equal shards of 449 samples",
    )
    values = {"problem": "mlp", "workers": 2, "evaluation_rows": 0, "evaluation_batch": 7}
    built = ProblemConfig.read(None, values).build_problem()
    assert sum(len(rows) for rows in built._training.evaluated) == 1437
    assert built._evaluation.chunk_size == 7
    assert not built.evaluates_gradient
    for wanted in ({"gradient_norm": True}, {"target": 0.1}):  # a target is a gradient norm
        config = TrainConfig.read(None, {"problem": "mlp", "workers": 2, **wanted})
        assert config.build_problem().evaluates_gradient
    values = {"problem": "mlp", "split": "shared", "best": "gradient_norm"}
    assert CompareConfig.read(None, values).build_problems().evaluates_gradient

    resnet = {"problem": "resnet20", "workers": 2, "batch": 0}
    assert "folder, got digits. Use cifar-10" in error_line(
        ProblemConfig.read(None, resnet).build_problem
    )
    for name in (*(f"data_batch_{i}.bin" for i in range(1, 6)), "test_batch.bin"):
        (tmp_path / name).write_bytes(bytes(2 * 3073))
    built = ProblemConfig.read(None, {**resnet, "data": str(tmp_path)}).build_problem()
    assert built.label == "ResNet20 with 269722 parameters, 2 workers"
    lenet = {**resnet, "problem": "lenet", "data": str(tmp_path)}
    built = ProblemConfig.read(None, lenet).build_problem()
    assert built.label == "LeNet with 62006 parameters, 2 workers"


def test_stored_network_run_is_verified(tmp_path):
    """config.toml has every field, including inapplicable ones, and builds the same problem."""
    pytest.importorskip("torch")
    values = {"problem": "mlp", "workers": 2, "steps": 30, "stepsize": 0.2}
    for name, options, dtype in (
        ("own", {}, "float32"),
        ("double", {"dtype": "float64", "evaluate_every": 0.0}, "float64"),
    ):
        config = TrainConfig.read(None, {**values, **options, "out": str(tmp_path / name)})
        run = run_training(config, config.build_problem())
        save_training(run, config)
        stored = StoredTraining.load(tmp_path / name)
        assert stored.model.dtype == dtype
        assert stored.metrics["test_loss"].size == (0 if options else run.steps.size)
        assert stored.verify(stored.config.build_problem()) == [0, 30]


def test_network_needs_stepsize_for_training_and_smoothness_for_rules(error_line, monkeypatch):
    """Its smoothness constant is unknown."""
    pytest.importorskip("torch")
    config = TrainConfig.read(None, {"problem": "mlp", "workers": 2})
    problem = config.build_problem()
    assert "pass --stepsize" in error_line(lambda: run_training(config, problem))
    for module in (cost, simulation):
        monkeypatch.setattr(module, "simulate", None)  # must not be called
    times, methods = ag.times.Linear(), ["sync", "pure+koloskova"]
    text = error_line(lambda: ag.compare(problem, times, methods, steps=9))
    assert "koloskova:smoothness=10" in text


@pytest.mark.parametrize(("size", "expected"), [(0.0, "got 0"), (1e-157, "got 1.25e-315")])
def test_zero_smoothness_is_reported(error_line, tmp_path, size, expected):
    """With zero or tiny features, 1/L would be infinite."""
    path = tmp_path / "flat.svm"
    path.write_text(f"1 1:{size}\n-1 2:{size}\n1 1:{size}\n-1 2:{size}\n")
    options = {"data": str(path), "workers": 2, "split": "shared", "batch": 0}
    (tmp_path / "config.toml").write_text("strength = 0.0")
    config = TrainConfig.read(tmp_path / "config.toml", options)
    problem = config.build_problem()
    for call in (
        lambda: run_training(config, problem),
        lambda: ag.compare(problem, "linear", ["pure"], steps=9),
        lambda: ag.compare(problem, "linear", ["pure+koloskova"], steps=9, stepsizes=[0.1]),
    ):
        assert f"must be finite and > 0 to derive a stepsize, {expected}" in error_line(call)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("batch = true", "batch: must be a valid integer, got True. Help: samples per"),
        ("workers = '4'", "workers: must be a valid integer, got '4'"),
        ("stepsize = '0.1'", "stepsize: must be a valid number, got '0.1'"),
        ("slowdown = [1, 'a']", "slowdown: must be a valid number, got 'a'"),
        ("until_time = inf", "until_time: must be a finite number, got inf"),
        ("on = 'spark'", "on: must be 'threads', 'ray', 'memory' or 'virtual', got 'spark'"),
        ("methods = ['pure']", "Did you mean 'method'"),
    ],
)
def test_wrong_type_is_rejected(line, expected, tmp_path, error_line):
    path = tmp_path / "config.toml"
    path.write_text(line)
    assert expected in error_line(lambda: TrainConfig.read(path, {}))


@pytest.mark.parametrize(
    "values",
    [
        {"gpus": 1.0},
        {"cpus": [1.0, 2.0]},
        {"address": "auto"},
        {"resources": {"a100": 1}},
        {"strategy": "SPREAD"},
        {"patience": 1.0},
        {"on": "ray", "sleep": "poisson"},
        {"times": "linear"},
        {"on": "virtual", "slowdown": [1.0, 2.0]},
        {"on": "virtual", "sleep": "poisson"},
    ],
)
def test_options_of_other_backends_are_rejected(values, error_line):
    config = TrainConfig.read(None, {"workers": 2, **values})
    key = list(values)[-1]
    known = {"times": "virtual", "sleep": "threads", "slowdown": "threads or ray"}.get(key, "ray")
    text = error_line(lambda: make_workers(config))
    assert text.startswith(f"{KEYWORDS.get(key, key)}: applies only to workers on {known}, got ")


def test_virtual_workers_have_default_times(error_line):
    config = TrainConfig.read(None, {"on": "virtual"})
    assert (config.times, config.until_time) == ("linear", None)  # the command chooses the limit
    assert make_workers(config) == ag.Virtual(ag.times.Linear())
    config = TrainConfig.read(None, {"on": "virtual", "times": "sqrt", "steps": 5, "restarts": 1})
    assert config.until_time is None
    assert make_workers(config) == ag.Virtual("sqrt", restarts=1)
    text = error_line(lambda: profile(config, config.build_problem(), 1.0))
    assert text.startswith("profile: on must be 'threads' or 'ray', got 'virtual'")


def test_worker_settings_round_trip(tmp_path, error_line):
    path = tmp_path / "config.toml"
    path.write_text(
        "on = 'ray'\nworkers = 2\ncpus = [1, 0.5]\ngpus = 0.5\nstrategy = 'SPREAD'\n"
        "resources = [{a100 = 1}, {}]\npatience = 5\nfirst_deadline = 60\nrestarts = 1\n"
    )
    config = TrainConfig.read(path, {})
    result = make_workers(config)
    wanted = ag.Ray(cpus=[1.0, 0.5], gpus=0.5, strategy="SPREAD", resources=[{"a100": 1.0}, {}],
                    wait_timeout=5.0, first_deadline=60.0, restarts=1)  # fmt: skip
    assert result == wanted
    # Without a version, a complete file would count as that of an early release.
    path.write_text(to_toml({"format_version": CONFIG_FORMAT.version} | config.model_dump()))
    assert TrainConfig.read(path, {}) == config
    threads = make_workers(TrainConfig.read(None, {"sleep": "exponential:scale=0.1"}))
    assert threads.sleep == ag.times.Exponential(0.1)
    assert "resources: must be a valid" in error_line(
        lambda: TrainConfig.read(None, {"resources": "a100"})
    )
    assert "unknown strategy" in error_line(
        lambda: make_workers(TrainConfig.read(None, {"on": "ray", "strategy": "PACK"}))
    )


def test_device_is_only_for_networks(error_line):
    for problem in ("auto", "tridiagonal"):
        values = {"problem": problem, "device": "cpu"}
        text = error_line(lambda values=values: ProblemConfig.read(None, values))
        assert text == f"device: does not apply to problem {problem!r}, got 'cpu'; remove it."
    pytest.importorskip("torch")
    config = ProblemConfig.read(None, {"problem": "mlp", "device": "nowhere"})
    assert "cannot move the module to device 'nowhere'" in error_line(config.build_problem)


@pytest.mark.parametrize("kind", [CompareConfig, TrainConfig])
def test_limit_option_replaces_limits_of_file(kind, tmp_path):
    path = tmp_path / "a.toml"
    path.write_text("until_time = 600.0\nworkers = 3\n")
    ended = kind.read(path, {"steps": 20})
    assert (ended.steps, ended.until_time, ended.workers) == (20, None, 3)
    assert kind.read(path, {"workers": 2}).until_time == 600
    both = kind.read(path, {"steps": 20, "until_time": 5.0})
    assert (both.steps, both.until_time) == (20, 5.0)


def test_target_option_keeps_limits_of_file(tmp_path):
    path = tmp_path / "a.toml"
    path.write_text("steps = 200\n")
    aimed = TrainConfig.read(path, {"target": 1e-9})
    assert (aimed.steps, aimed.target) == (200, 1e-9)
    path.write_text("until_time = 10.0\ntarget = 0.5\n")
    ended = TrainConfig.read(path, {"steps": 20})
    assert (ended.steps, ended.until_time, ended.target) == (20, None, 0.5)


def test_problem_is_read_from_any_config(tmp_path, error_line):
    path = tmp_path / "config.toml"
    path.write_text("method = 'sync'\nbatch = 7\nsteps = 3\n")
    assert ProblemConfig.read(path, {}).batch == 7
    path.write_text("methods = ['sync']\nbatch = 8\n")
    assert ProblemConfig.read(path, {}).batch == 8
    path.write_text("methd = 'sync'\n")
    assert "Did you mean 'method" in error_line(lambda: ProblemConfig.read(path, {}))
    path.write_text("batch = 8\nmethods = ['sync']\n")
    values = error_line(lambda: TrainConfig.read(path, {}))
    assert "which only asgrad compare accepts: 'methods'. Did you mean 'method'?" in values


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"problem": "tridiagonal", "split": "label"}, "split: does not apply to problem 'tridiag"),
        (
            {"problem": "tridiagonal", "alpha": 0.5},
            "alpha: does not apply to problem 'tridiagonal'",
        ),
        ({"problem": "tridiagonal", "regularizer": "l2"}, "regularizer: does not apply to problem"),
        ({"problem": "tridiagonal", "strength": 1e-3}, "strength: does not apply to problem"),
        ({"problem": "tridiagonal", "data": "digits"}, "data: does not apply to problem"),
        ({"problem": "tridiagonal", "batch": 32}, "batch: does not apply to problem"),
        ({"problem": "tridiagonal", "test": 0.2}, "test: does not apply to problem"),
        ({"problem": "softmax", "dim": 1000}, "dim: does not apply to problem 'softmax', got 1000"),
        ({"noise": 0.01}, "noise: does not apply to problem 'auto', got 0.01"),
        ({"alpha": 0.5}, "alpha: does not apply to split 'shuffled', got 0.5; remove it"),
        ({"split": "shared", "alpha": 0.5}, "alpha: does not apply to split 'shared', got 0.5"),
        ({"split": "shared", "equal": True}, "equal: does not apply to split 'shared', got True"),
    ],
)
def test_inapplicable_keys_are_rejected(values, text, tmp_path, error_line):
    """A file may repeat a default value, as a run's config.toml does."""
    assert text in error_line(lambda: ProblemConfig.read(None, values))
    path = tmp_path / "config.toml"
    path.write_text(to_toml(values))
    key = text.partition(":")[0]
    if values[key] == ProblemConfig.model_fields[key].default:
        ProblemConfig.read(path, {})
    else:
        assert text in error_line(lambda: ProblemConfig.read(path, {}))


@pytest.mark.parametrize("problem", ["auto", "least-squares", "tridiagonal", "mlp"])
def test_complete_file_round_trips(problem, tmp_path):
    config = ProblemConfig.read(None, {"problem": problem})
    path = tmp_path / "config.toml"
    path.write_text(to_toml(config.model_dump()))
    assert ProblemConfig.read(path, {}) == config
    assert ProblemConfig.read(
        path, {"split": "dirichlet", "alpha": 2.0} if problem == "auto" else {}
    )


def test_split_options_apply_to_matching_splits(error_line):
    values = {"split": ["shared", "dirichlet", "label"], "alpha": 2.0, "equal": True, "workers": 4}
    built = CompareConfig.read(None, values).build_problems()
    sizes = [problem.shards.sizes.tolist() for problem in built.values()]
    assert sizes[0] == [1797]
    assert len(set(sizes[1])) == 1
    assert sizes[2] == [449] * 4
    assert CompareConfig.read(None, {"problem": "tridiagonal"}).build_problems().name
    text = error_line(lambda: CompareConfig.read(None, {"alpha": 2.0}))
    assert text == (
        "alpha: does not apply to split 'label and shared', got 2.0; remove it, or use "
        "--split dirichlet."
    )


@pytest.mark.parametrize(
    ("targets", "expected"),
    [
        ("1 2 1 2", "logistic: the targets of small have two classes, 1 and 2"),
        ("1 -1 1 -1", "logistic: the targets of small have two classes, -1 and 1"),
        ("3 1 2 1 2 3", "softmax: the targets of small are integer labels of 3 classes"),
        ("0.5 1.5 2 3", "least-squares: the targets of small are real numbers, not classes"),
        ("1 2 3 4", "least-squares: the targets of small are 4 distinct integers in 4 rows, too"),
    ],
)
def test_auto_explains_its_choice(targets, expected, tmp_path):
    path = tmp_path / "small.svm"
    path.write_text("".join(f"{y} 1:{i}\n" for i, y in enumerate(targets.split())))
    options = {"data": str(path), "workers": 2, "split": "contiguous", "batch": 0}
    built = ProblemConfig.read(None, options).build_problem()
    assert built.name == expected.partition(":")[0]
    assert built.notes[0].startswith(f"the problem is {expected}")
    named = ProblemConfig.read(None, {**options, "problem": built.name}).build_problem()
    assert named.notes == built.notes[1:]


def test_x0_and_test_set(tmp_path):
    folder = tmp_path / "there"
    folder.mkdir()
    (folder / "a.svm").write_text("1 1:2\n-1 2:3\n1 2:1\n-1 1:1\n")
    (folder / "a.t").write_text("1 1:5\n-1 2:7\n")
    np.save(folder / "start.npy", [3.0, 4.0])
    path = folder / "config.toml"
    path.write_text(
        "data = 'a.svm'\ntest = 'a.t'\nx0 = './start.npy'\nsplit = 'shuffled'\nworkers = 2\n"
        "batch = 0\n"
    )
    config = ProblemConfig.read(path, {})
    assert config.data == str(folder / "a.svm")
    built = config.build_problem()
    assert built.x0.tolist() == [3.0, 4.0]
    assert built.test_targets.tolist() == [1.0, -1.0]
    assert ProblemConfig.read(path, {"x0": "ones"}).build_problem().x0.tolist() == [1.0, 1.0]
    share = ProblemConfig.read(path, {"test": 0.25, "x0": "normal"}).build_problem()
    assert share.test_targets.size == 1
    again = ProblemConfig.read(
        None,
        config.model_dump(
            exclude={"dim", "noise", "alpha", "device", "evaluation_rows", "evaluation_batch"}
        ),
    )
    assert again == config  # its paths are absolute
    quadratic = ProblemConfig.read(None, {"problem": "tridiagonal", "x0": "zeros", "dim": 5})
    assert quadratic.build_problem().x0.tolist() == [0.0] * 5


def test_network_x0():
    pytest.importorskip("torch")
    built = ProblemConfig.read(None, {"problem": "mlp", "workers": 2, "x0": "zeros"})
    assert not built.build_problem().x0.any()


def test_edge_file_is_relative_to_config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "there").mkdir()
    (tmp_path / "there" / "ring of 3.txt").write_text("0 1\n1 2\n2 0\n")
    named = 'd-psgd:graph=edges:\\"ring of 3.txt\\"+warm-up'
    values = f'methods = ["{named}", "dsgt:graph=edges:0/1/1/2", "pure"]'
    (tmp_path / "there" / "config.toml").write_text(values)
    result, pairs, pure = CompareConfig.read(Path("there/config.toml"), {}).methods
    assert (pairs, pure) == ("dsgt:graph=edges:0/1/1/2", "pure")
    graph = str(parse_recipe("test", result).method.graph)
    assert str(tmp_path / "there" / "ring of 3.txt") in graph


def test_edge_file_option_becomes_absolute(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "graph.txt").write_text("0 1\n1 2\n")
    result = TrainConfig.read(None, {"method": "d-psgd:edges:graph.txt", "workers": 3}).method
    assert str(tmp_path / "graph.txt") in result


def test_paths_are_relative_to_config(tmp_path, monkeypatch, error_line):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in ("there", "home"):
        (tmp_path / name).mkdir()
    (tmp_path / "here.svm").write_text("1 1:2\n-1 1:3\n")
    (tmp_path / "there" / "its").write_text("1 1:2\n-1 1:3\n")
    (tmp_path / "home" / "mine.svm").write_text("1 1:2\n-1 1:3\n")
    path = tmp_path / "there" / "config.toml"

    def read(name, **values):
        path.write_text(f"data = '{name}'")
        return ProblemConfig.read(path.relative_to(tmp_path), values).data

    assert read("its") == str(tmp_path / "there" / "its")
    assert read("../here.svm") == str(tmp_path / "here.svm")
    assert read("~/mine.svm") == str(tmp_path / "home" / "mine.svm")
    assert read("digts") == "digts"  # a misspelled name gets a hint later
    # --data may give its new location
    assert read(tmp_path / "gone.svm") == str(tmp_path / "gone.svm")
    text = error_line(lambda: read("here.svm"))  # a long path is shortened
    assert text.startswith(f"data: no file '{str(tmp_path)[:20]}")
    assert text.endswith("; paths in there/config.toml are relative to its folder.")
    # options are relative to the cwd
    assert read("here.svm", data="here.svm") == str(tmp_path / "here.svm")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b"\xef\xbb\xbfbatch = 7\n", None),
        (b"batch = 7\r\n", None),
        (b"a = " + b"[" * 20_000 + b"]" * 20_000, "is not valid TOML: it is nested too deeply"),
        (b"a = " + b"{a=" * 20_000, "is not valid TOML: it is nested too deeply"),
        (b"a." * 200 + b"a = 1", "unknown key of"),
        (b"a" * 100_000 + b" = 1", "unknown key of"),
        (b"data = '" + b"a" * 100_000 + b"'", "unknown data set 'aaa"),
        (b"data = '" + b"a/" * 50_000 + b"'", "data: no file "),
        (b"batch = 7\0", "is not valid TOML"),
        (b"\xff\xfe", "is not valid UTF-8"),
        (b'data = "C:\\Users\\a9a"', r"as in 'C:\data\a9a'"),
        (b'data = "data\\new.svm"', r"must be in single quotes"),
        ("data = “digits”".encode(), "(at line 1, column 8). The line is 'data = “digits”'"),
    ],
)
def test_unusual_files_load_or_fail_briefly(text, expected, tmp_path, error_line):
    path = tmp_path / "config.toml"
    path.write_bytes(text)
    if expected is None:
        assert ProblemConfig.read(path, {}).batch == 7
        return
    line = error_line(lambda: ProblemConfig.read(path, {}).build_problem())
    assert expected in line
    assert len(line) - len(str(path)) < 1100  # it lists all valid keys


def test_data_path_becomes_absolute(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "small.svm").write_text("1 1:2\n-1 1:3\n")
    (tmp_path / "digits").mkdir()
    assert ProblemConfig.read(None, {"data": "small.svm"}).data == str(tmp_path / "small.svm")
    assert ProblemConfig.read(None, {"data": "digits"}).data == "digits"
    assert ProblemConfig.read(None, {"data": "nowhere.svm"}).data == "nowhere.svm"


def test_times_paths_become_absolute(tmp_path, monkeypatch):
    folder = tmp_path / "a folder, with: signs"
    folder.mkdir()
    (folder / "away.csv").write_text("worker,begin,end\n0,1,9\n")
    (folder / "times.csv").write_text("worker,seconds\n0,1\n1,2\n")
    (folder / "config.toml").write_text('times = "from-table:times.csv"\nworkers = 2\n')
    config = CompareConfig.read(folder / "config.toml", {})
    assert choose_budget("compare", config.build_problems(), config.times, ["sync"]) == 60 * 2.0
    monkeypatch.chdir(folder)
    values = CompareConfig.read(None, {"times": "from-table:times.csv", "workers": 2})
    assert values.times == config.times
    by_path = {"times": "times.csv+availability:path=away.csv", "workers": 2}
    absent = CompareConfig.read(None, by_path)
    asleep = TrainConfig.read(None, {"sleep": "times.csv"})
    assert (asleep.sleep, asleep.workers) == (config.times, 2)
    monkeypatch.chdir(tmp_path)
    trace = ag.simulate("pure", config.times, n_workers=2, steps=4)
    assert trace.step_times.tolist() == [1.0, 2.0, 2.0, 3.0]
    trace = ag.simulate("pure", absent.times, n_workers=2, steps=4)
    assert trace.step_times.tolist() == [1.0, 2.0, 4.0, 6.0]  # worker 0 is offline from 1 to 9


def test_worker_count_defaults_to_times():
    for kind, more in ((CompareConfig, {}), (TrainConfig, {"on": "virtual"})):
        values = {"times": "fixed:1/2/5+links:latency=1", **more}
        assert kind.read(None, values).workers == 3
        assert kind.read(None, {**values, "workers": 4}).workers == 4
        assert kind.read(None, {**more, "times": "linear"}).workers == 10


@pytest.mark.parametrize("text", ["🙂", "é", "a\x7fb", '"\\\n\t'])
def test_strings_round_trip(text):
    values = {"data": text, "with": {text: text}}
    assert tomllib.loads(to_toml(values)) == values


def test_invalid_unicode_is_rejected(error_line):
    """A file name may be any bytes, but TOML cannot store those."""
    assert "not valid Unicode" in error_line(lambda: to_toml({"data": "\udcff.svm"}))


def test_splits_are_ignored_without_dataset(tmp_path):
    config = CompareConfig.read(None, {"problem": "tridiagonal", "dim": 4})
    (tmp_path / "config.toml").write_text(to_toml(config.model_dump()))
    read = ProblemConfig.read(tmp_path / "config.toml", {})
    assert (read.problem, read.dim) == ("tridiagonal", 4)


def test_local_sgd_is_profiled_with_full_jobs():
    """The overhead of a job is divided among its gradients, also on a slow worker."""
    config = TrainConfig(method="local-sgd:n=7+local-steps", problem="tridiagonal", workers=2)
    assert set(profile(config, config.build_problem(), 2.0).trace.jobs.work) == {7}


def test_standard_names_are_accepted_as_keys(tmp_path):
    path = tmp_path / "config.toml"
    path.write_text("batch_size = 8\nregularization = 0.5\nlr = 0.1\nsplit = 'iid'\n")
    stored = {"batch": 8, "strength": 0.5, "split": "shuffled"}
    assert TrainConfig.read(path, {}) == TrainConfig.read(None, {**stored, "stepsize": 0.1})
    assert CompareConfig.read(path, {}) == CompareConfig.read(None, {**stored, "stepsizes": [0.1]})
    assert ProblemConfig.read(path, {"batch": 4}).batch == 4
    path.write_text("metric = 'loss'\nmax_grid_extensions = 1\nsplit = ['iid', 'label']\n")
    config = CompareConfig.read(path, {})
    assert (config.best, config.widen, config.split) == ("loss", 1, ["shuffled", "label"])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("batch_size = -1", "^batch_size: must be"),
        ("batch = -1", "^batch: must be"),
        ("lr = -1.0", "^lr: must be"),
        ("batch = 1\nbatch_size = 2", "batch_size and batch are the same setting"),
        ("metric = 'loss'", "only asgrad compare accepts: 'metric'"),
        ("regularisation = 1", "Did you mean 'regularization'"),
        ("momentum = 0.9", "momentum is a command-line option only; in a file, add it to"),
    ],
)
def test_errors_name_keys_as_written(text, expected, tmp_path):
    path = tmp_path / "config.toml"
    path.write_text(text)
    with pytest.raises(ag.AsgradError, match=expected):
        TrainConfig.read(path, {})
