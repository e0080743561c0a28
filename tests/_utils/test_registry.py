"""From texts to objects and back."""

from __future__ import annotations

import sys
from fractions import Fraction

import numpy as np
import pytest

import asgrad as ag
from asgrad import gossip, optimizers, times, work
from asgrad._runs.config import CompareConfig, TrainConfig
from asgrad._runs.folder import write_config
from asgrad._utils import registry
from asgrad._utils.registry import build, label, load_plugin
from asgrad.errors import AsgradError, AsgradWarning
from asgrad.optimizers import HeavyBall
from asgrad.recipes.parser import parse_recipe
from asgrad.times import Fixed, FromRun, Links
from asgrad.work import LocalSteps


@pytest.mark.parametrize(
    "path",
    ["runs/profile", "a,b=c:d", "poisson:x", "run=5", "5", "true", "1/2", 'a "q" b', "it's", " x",
     '"x"', "a\\b", "fixed", "new\nline", "-1", 'a"b,c"d', "run=x,y", "größe", "~/x", '"', ","],
)  # fmt: skip
def test_any_path_survives_its_label(path):
    """Commas and quotes too; and names of classes, or numbers, are paths where a text is wanted."""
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
def test_paths_as_a_person_writes_them(text, path):
    """Without quotes wherever nothing else could be meant."""
    assert build("worker times", times, text) == FromRun(path)


def test_what_comes_first_may_have_parameters():
    """As a graph has."""
    said = build("method", gossip, "d-psgd:torus:rows=2,weights=half")
    assert said == gossip.DPSGD("torus:rows=2", weights="half")


def test_a_path_with_commas_needs_quotes(refused):
    assert "write parameters as name=value, got 'b'" in refused(
        lambda: build("worker times", times, "from-run:a,b"), AsgradError
    )
    text = refused(lambda: build("worker times", times, "fixed:scale=1,2"))
    assert text.endswith("got '2'. A list is joined by /, as in 1/2/5.")


@pytest.mark.parametrize("n", [(3,), (3, 1), (1, 2, 3), 7])
def test_counts_a_worker_survive_their_label(n):
    """They stay integers, and a list of one is no number."""
    part = LocalSteps(n, 0.5)
    assert build("work", work, label(part)) == part
    scale = Fixed(scale=n)
    assert build("worker times", times, label(scale)) == scale


def test_a_label_says_numbers_of_every_make_exactly():
    """float32's 0.3 is another number than 0.3: a run that is read again must have the same."""
    part = HeavyBall(np.float32(0.3))
    assert build("optimizer", optimizers, label(part)).momentum == np.float64(np.float32(0.3))
    assert label(HeavyBall(Fraction(1, 2))) == "heavy-ball:momentum=0.5"


def test_a_method_may_be_called_by_a_number():
    """Its label is a text all the same."""

    class Third(ag.Method):
        name = 3

        def start(self, server):
            server.assign(0)

        def arrive(self, server, worker, read_step):
            server.apply()
            server.take_step()
            server.assign(0)

    assert ag.simulate(Third(), "linear", n_workers=1, steps=2).header.recipe == "3"


def test_integers_that_no_float_holds_are_infinite():
    """As such floats are: what computes with them cannot fail on the way."""
    endless = "9" * 400
    assert (
        build("worker times", times, f"links:server_bandwidth={endless}").sized(
            lambda dim, itemsize: 1, 1, 8
        )
        == Links()
    )
    away = f"linear+away:begins={10**21},ends={endless}"
    assert ag.simulate("pure", away, n_workers=2, steps=3).n_steps == 3


def test_a_list_that_is_none_is_a_text(refused):
    for said in ("3//", "/3", "3/4/"):
        text = refused(lambda s=said: build("work", work, f"local-steps:n={s}"), AsgradError)
        assert f"n must be an integer, or one a worker, got {said!r}" in text
    assert "got []." in refused(lambda: LocalSteps([]))


MINE = """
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

class Halved(ag.stepsizes.Stepsize):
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
def mine(tmp_path, monkeypatch):
    """What a file of a user defines, which imports another one, is taken in."""
    for name, empty in (("_OWN", {}), ("_TAKEN", {}), ("_LACKING", [])):
        monkeypatch.setattr(registry, name, empty)
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "mine.py").write_text(MINE)
    (tmp_path / "beside_mine.py").write_text("HALF = 0.5")
    load_plugin(tmp_path / "mine.py")
    yield
    del sys.modules["beside_mine"]


@pytest.mark.usefixtures("mine")
def test_what_a_users_file_defines_is_called_by_name():
    trace = ag.simulate("gather:size=2+Halved", "tea+outages:uptime=1e9", n_workers=4, steps=4)
    assert trace.step_times.tolist() == [2.0, 2.0, 4.0, 4.0]
    assert trace.header.recipe == "gather:size=2+Halved"
    problem = ag.problems.Tridiagonal(3, n_workers=4)
    halved, plain = (ag.replay(trace, problem, 0.1 * k, recipe=r) for k, r in ((2, None), (1, ())))
    assert halved.models.tolist() == plain.models.tolist()


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("x = 1", "holds no method, part, worker times or problem"),
        ("x = 1\n1 / 0", "mine.py, line 2 cannot be run: ZeroDivisionError"),
        ("import asgrad\nclass Pure(asgrad.methods.Pure): ...", "'pure' is the name of another"),
        ("import sys\nsys.exit()", "mine.py, line 2 cannot be run: SystemExit"),
        (
            "import asgrad\nclass A(asgrad.methods.Pure): name = 'a:b'",
            "in a recipe, got 'a:b'; choose another.",
        ),
        (b"x\0=\0001\0", "mine.py is not in UTF-8; save it so in your editor."),
        (None, "cannot be read: No such file"),
    ],
)
def test_a_users_file_that_adds_nothing_is_refused(text, said, tmp_path, monkeypatch, refused):
    monkeypatch.setattr(registry, "_OWN", {})
    monkeypatch.setattr(sys, "path", [*sys.path])
    if text is not None:
        (tmp_path / "mine.py").write_bytes(text if isinstance(text, bytes) else text.encode())
    assert said in refused(lambda: load_plugin(tmp_path / "mine.py"))


@pytest.mark.usefixtures("mine")
def test_a_plain_class_takes_no_parameters_by_name(refused):
    text = refused(lambda: ag.simulate("pure", "tea:3", n_workers=2, steps=1))
    assert "tea takes no parameters; make the class a dataclass" in text


@pytest.mark.usefixtures("mine")
def test_a_run_names_the_file_that_it_was_made_with_and_runs_it_only_when_told(
    tmp_path, monkeypatch, refused
):
    file = tmp_path / "mine.py"
    write_config(tmp_path, {"method": "gather+Halved"})
    config = TrainConfig.read(tmp_path / "config.toml", {})
    assert registry.command_prefix() == f"asgrad --with {file}"

    monkeypatch.setattr(registry, "_OWN", {})  # another process
    monkeypatch.setattr(registry, "_TAKEN", {})
    assert TrainConfig.read(tmp_path / "config.toml", {}) == config
    for ask in (
        lambda: parse_recipe("train", "gather"),
        lambda: parse_recipe("train", "pure+Halved"),
    ):
        assert refused(ask).endswith(
            " The run was made with a file of yours; for names that it holds: asgrad --with "
            f"{file} ..."
        )
    registry.check_plugin_files({"/home/somebody/mine.py": ""})  # elsewhere it may lie anywhere
    assert registry.command_prefix() == "asgrad --with mine.py"
    file.write_text(f"{MINE}\n")
    load_plugin(file)
    with pytest.warns(AsgradWarning, match=r"mine\.py is not what it was when the run was made"):
        TrainConfig.read(tmp_path / "config.toml", {})
    (tmp_path / "config.toml").write_text('with = "mine.py"')
    text = refused(lambda: TrainConfig.read(tmp_path / "config.toml", {}))
    assert "named on the command line only, since they are run" in text


@pytest.mark.usefixtures("mine")
@pytest.mark.parametrize(
    ("said", "rule"),
    [
        ("gather:size=x", "method 'gather:size=x': size must be an integer, got 'x'."),
        ("gather:size=2.5", "method 'gather:size=2.5': size must be an integer, got 2.5."),
        ("gather:size=-1", "method 'gather:size=-1': ValueError: too few"),
    ],
)
def test_what_a_users_class_is_given_is_refused_in_a_line(said, rule, refused):
    assert refused(lambda: parse_recipe("train", said)) == rule


@pytest.mark.usefixtures("mine")
def test_defaults_of_a_users_class_are_its_own_business():
    assert parse_recipe("train", "late").method.scale is None


@pytest.mark.usefixtures("mine")
def test_two_files_of_one_name_are_told_apart(tmp_path, recwarn):
    (tmp_path / "other").mkdir()
    file = tmp_path / "other" / "mine.py"
    file.write_text("import asgrad\nclass Another(asgrad.methods.Pure):\n    name = 'another'")
    load_plugin(file)
    registry.check_plugin_files(registry.plugin_files())
    assert not recwarn.list
    assert registry.command_prefix() == f"asgrad --with {tmp_path / 'mine.py'} --with {file}"


@pytest.mark.usefixtures("mine")
def test_a_problem_of_a_users_own_stands_in_a_configuration(refused):
    """It is one problem, whatever the splits; the field n_workers is the key `workers`."""
    found = CompareConfig.read(None, {"problem": "Bowl:depth=2", "workers": 7}).build_problems()
    assert (found.n_workers, found.depth) == (7, 2)
    assert CompareConfig.read(None, {"problem": "Bowl:n_workers=3"}).build_problems().n_workers == 3
    for said, rule in [
        ({"problem": "Bowl", "batch": 3}, "batch: does not apply to problem 'Bowl', got 3"),
        ({"problem": "Bowl:depth=x"}, "depth must be a number, got 'x'"),
        ({"problem": "Bow"}, "unknown problem 'Bow'. Did you mean 'Bowl'?"),
    ]:
        text = refused(lambda said=said: TrainConfig.read(None, said).build_problem())
        assert rule in text
