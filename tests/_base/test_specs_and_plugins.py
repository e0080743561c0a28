"""Tests of spec strings, labels and plugin files."""

from __future__ import annotations

import sys
from fractions import Fraction

import numpy as np
import pytest

import asgrad as ag
from asgrad import gossip, optimizers, times, work
from asgrad._base import catalog, plugins
from asgrad._base.plugins import load_plugin
from asgrad._base.spec_parser import build
from asgrad._base.specs import label
from asgrad._runs.config import TrainConfig
from asgrad._runs.folder import write_config
from asgrad.errors import AsgradError, AsgradWarning
from asgrad.experiments.comparison.config import CompareConfig
from asgrad.methods.recipes.parser import parse_recipe
from asgrad.optimizers import HeavyBall
from asgrad.times import Fixed, FromRun, Links
from asgrad.work import LocalSteps

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "path",
    ["runs/profile", "a,b=c:d", "poisson:x", "run=5", "5", "true", "1/2", 'a "q" b', "it's", " x",
     '"x"', "a\\b", "fixed", "new\nline", "-1", 'a"b,c"d', "run=x,y", "größe", "~/x", '"', ","],
)  # fmt: skip
def test_path_round_trips_through_label(path):
    assert build("worker times", times, label(FromRun(path))) == FromRun(path)


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("from-run:runs/a b", "runs/a b"),
        ("from-run:a:b", "a:b"),
        ("from-run:5", "5"),
        ('from-run:"a=1,b=2"', "a=1,b=2"),
        ('from-run: run = "a,b" ', "a,b"),
        ('from-run:"a', '"a'),
    ],
)
def test_unambiguous_paths_need_no_quotes(text, path):
    assert build("worker times", times, text) == FromRun(path)


def test_first_value_may_be_nested_spec():
    message = build("method", gossip, "d-psgd:torus:rows=2,weights=half")
    assert message == gossip.DPSGD("torus:rows=2", weights="half")


def test_path_with_commas_needs_quotes(error_line):
    assert "write parameters as name=value, got 'b'" in error_line(
        lambda: build("worker times", times, "from-run:a,b"), AsgradError
    )
    text = error_line(lambda: build("worker times", times, "fixed:scale=1,2"))
    assert text.endswith("got '2'. Separate list items with /, as in 1/2/5.")


@pytest.mark.parametrize("n", [(3,), (3, 1), (1, 2, 3), 7])
def test_per_worker_counts_round_trip_through_label(n):
    part = LocalSteps(n, 0.5)
    assert build("work", work, label(part)) == part
    scale = Fixed(scale=n)
    assert build("worker times", times, label(scale)) == scale


def test_label_keeps_exact_value_of_any_number_type():
    """The float32 nearest to 0.3 differs from the float64 0.3."""
    part = HeavyBall(np.float32(0.3))
    assert build("optimizer", optimizers, label(part)).momentum == np.float64(np.float32(0.3))
    assert label(HeavyBall(Fraction(1, 2))) == "heavy-ball:momentum=0.5"


@pytest.mark.slow
def test_numeric_method_name_gives_string_label():

    class Third(ag.Method):
        name = 3

        def start(self, server):
            server.assign(0)

        def arrive(self, server, worker, read_step):
            server.apply()
            server.take_step()
            server.assign(0)

    assert ag.simulate(Third(), "linear", n_workers=1, steps=2).header.recipe == "3"


def test_huge_integers_parse_as_infinity():
    endless = "9" * 400
    assert (
        build("worker times", times, f"links:server_bandwidth={endless}").sized(
            lambda dim, itemsize: 1, 1, 8
        )
        == Links()
    )
    away = f"linear+away:begins={10**21},ends={endless}"
    assert ag.simulate("pure", away, n_workers=2, steps=3).n_steps == 3


def test_malformed_list_is_rejected(error_line):
    for value in ("3//", "/3", "3/4/"):
        text = error_line(lambda s=value: build("work", work, f"local-steps:n={s}"), AsgradError)
        assert "n must be an integer" in text
        assert f"got {value!r}" in text
    assert "got []." in error_line(lambda: LocalSteps([]))


PLUGIN_SOURCE = """
from __future__ import annotations
from dataclasses import dataclass, field
import asgrad as ag
from beside_mine import HALF

@dataclass(frozen=True)
class Gather(ag.Method):
    size: int = 3
    name = "gather"
    def __post_init__(self):
        if self.size == -1:
            raise ValueError("too few")
    def start(self, server):
        self.held.clear()
        for worker in range(server.n_workers):
            server.assign(worker)
    def arrive(self, server, worker, read_step):
        server.apply(1 / self.size)
        self.held.append(worker)
        if len(self.held) % self.size == 0:
            server.take_step()
        server.assign(worker)
    held = []

@dataclass(frozen=True)
class Late(ag.methods.Pure):
    scale: float = None
    seen: int = field(init=False, default_factory=int)
    name = "late"

class Halving(ag.stepsizes.Stepsize):
    def parameters(self, run):
        return []
    @staticmethod
    def kernel(parameters, stepsize, delay):
        return HALF

class Mine(ag.problems.LeastSquares):
    pass

@dataclass
class Bowl(ag.Problem):
    n_workers: int = 2
    depth: float = 1.0
    dim = 3
    def gradient(self, x, worker, draw=0, rng=None):
        return self.depth * x
    full_gradient = gradient
    def loss(self, x):
        return self.depth * x @ x / 2

class Tea(ag.Times):
    name = "tea"
    def seconds(self, worker, draw, start):
        return 2.0
"""


@pytest.fixture
def plugin(tmp_path, monkeypatch, no_plugins):
    """Load a plugin file that imports a sibling module."""
    (tmp_path / "mine.py").write_text(PLUGIN_SOURCE)
    (tmp_path / "beside_mine.py").write_text("HALF = 0.5")
    load_plugin(tmp_path / "mine.py")
    yield
    del sys.modules["beside_mine"]


@pytest.mark.usefixtures("plugin")
@pytest.mark.slow
def test_plugin_classes_are_available_by_name():
    trace = ag.simulate("gather:size=2+Halving", "tea+outages:uptime=1e9", n_workers=4, steps=4)
    assert trace.step_times.tolist() == [2.0, 2.0, 4.0, 4.0]
    assert trace.header.recipe == "gather:size=2+Halving"
    problem = ag.problems.Tridiagonal(3, n_workers=4)
    halved, plain = (ag.replay(trace, problem, 0.1 * k, recipe=r) for k, r in ((2, None), (1, ())))
    assert halved.models.tolist() == plain.models.tolist()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = 1", "defines no method, recipe part, worker time model or problem"),
        ("x = 1\n1 / 0", "mine.py, line 2 cannot be run: ZeroDivisionError"),
        (
            "import asgrad\nclass Pure(asgrad.methods.Pure): name = 'pure'",
            "the name 'pure' is already in use",
        ),
        ("import sys\nsys.exit()", "mine.py, line 2 cannot be run: SystemExit"),
        (
            "import asgrad\nclass A(asgrad.methods.Pure): name = 'a:b'",
            "which are recipe syntax, got 'a:b'.",
        ),
        (b"x\0=\0001\0", "mine.py is not encoded in UTF-8; save it as UTF-8."),
        (None, "cannot be read: No such file"),
    ],
)
@pytest.mark.usefixtures("no_plugins")
def test_invalid_plugin_file_is_rejected(text, message, tmp_path, error_line):
    if text is not None:
        (tmp_path / "mine.py").write_bytes(text if isinstance(text, bytes) else text.encode())
    assert message in error_line(lambda: load_plugin(tmp_path / "mine.py"))


@pytest.mark.usefixtures("plugin")
def test_non_dataclass_rejects_parameters(error_line):
    text = error_line(lambda: ag.simulate("pure", "tea:3", n_workers=2, steps=1))
    assert "tea takes no parameters; make the class a dataclass" in text


@pytest.mark.usefixtures("plugin")
def test_stored_run_names_its_plugin_without_loading_it(tmp_path, monkeypatch, error_line):
    file = tmp_path / "mine.py"
    write_config(tmp_path, {"method": "gather+Halving"})
    config = TrainConfig.read(tmp_path / "config.toml", {})
    assert plugins.command_prefix() == f"asgrad --with {file}"

    catalog.PLUGIN_CLASSES.clear()  # as in a new process
    monkeypatch.setattr(plugins, "_LOADED", {})
    assert TrainConfig.read(tmp_path / "config.toml", {}) == config
    for ask in (
        lambda: parse_recipe("train", "gather"),
        lambda: parse_recipe("train", "pure+Halving"),
    ):
        assert error_line(ask).endswith(
            f" The run used a plugin file; to load its names, run asgrad --with {file} ..."
        )
    plugins.check_plugin_files({"/home/somebody/mine.py": ""})  # a path from another machine
    assert plugins.command_prefix() == "asgrad --with mine.py"
    file.write_text(f"{PLUGIN_SOURCE}\n")
    load_plugin(file)
    with pytest.warns(AsgradWarning, match=r"mine\.py has changed since the run"):
        TrainConfig.read(tmp_path / "config.toml", {})
    (tmp_path / "config.toml").write_text('with = "mine.py"')
    text = error_line(lambda: TrainConfig.read(tmp_path / "config.toml", {}))
    assert "a config file cannot load Python files" in text


@pytest.mark.usefixtures("plugin")
@pytest.mark.parametrize(
    ("message", "rule"),
    [
        ("gather:size=x", "method 'gather:size=x': size must be an integer, got 'x'."),
        ("gather:size=2.5", "method 'gather:size=2.5': size must be an integer, got 2.5."),
        ("gather:size=-1", "method 'gather:size=-1': ValueError: too few"),
    ],
)
def test_invalid_plugin_argument_is_rejected(message, rule, error_line):
    assert error_line(lambda: parse_recipe("train", message)) == rule


@pytest.mark.usefixtures("plugin")
def test_plugin_defaults_are_not_type_checked():
    assert parse_recipe("train", "late").method.scale is None


@pytest.mark.usefixtures("plugin")
def test_plugins_with_same_file_name_are_distinct(tmp_path, recwarn):
    (tmp_path / "other").mkdir()
    file = tmp_path / "other" / "mine.py"
    file.write_text("import asgrad\nclass Another(asgrad.methods.Pure):\n    name = 'another'")
    load_plugin(file)
    plugins.check_plugin_files(plugins.plugin_files())
    assert not recwarn.list
    assert plugins.command_prefix() == f"asgrad --with {tmp_path / 'mine.py'} --with {file}"


@pytest.mark.usefixtures("plugin")
def test_plugin_problem_works_in_config(error_line):
    """The key `workers` sets the field n_workers."""
    problem = CompareConfig.read(None, {"problem": "Bowl:depth=2", "workers": 7}).build_problems()
    assert (problem.n_workers, problem.depth) == (7, 2)
    assert CompareConfig.read(None, {"problem": "Bowl:n_workers=3"}).build_problems().n_workers == 3
    for message, rule in [
        ({"problem": "Bowl", "batch": 3}, "batch: does not apply to problem 'Bowl', got 3"),
        ({"problem": "Bowl:depth=x"}, "depth must be a number, got 'x'"),
        ({"problem": "Bow"}, "unknown problem 'Bow'. Did you mean 'Bowl'?"),
    ]:
        text = error_line(lambda message=message: TrainConfig.read(None, message).build_problem())
        assert rule in text


@pytest.mark.usefixtures("no_plugins")
@pytest.mark.parametrize("name", ["fedavg", "tail"])  # a recipe and a part
def test_plugin_may_have_the_name_of_another_kind_of_class(name, tmp_path):
    file = tmp_path / "mine.py"
    file.write_text(f"import asgrad\nclass Mine(asgrad.methods.Pure): name = {name!r}")
    load_plugin(file)
    assert type(ag.methods.recipes.parse_recipe("test", name).method).__name__ == "Mine"


@pytest.mark.usefixtures("no_plugins")
def test_plugin_part_takes_precedence_over_a_builtin_part_of_another_kind(tmp_path):
    file = tmp_path / "mine.py"
    file.write_text("import asgrad\nclass Mine(asgrad.encoders.Clip): name = 'adam'")
    load_plugin(file)
    recipe = ag.methods.recipes.parse_recipe("test", "pure+adam")
    assert (type(recipe.encoder).__name__, recipe.optimizer) == ("Mine", ag.optimizers.SGD())
