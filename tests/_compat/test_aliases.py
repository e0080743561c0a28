"""Deprecated names, keywords, members and import paths."""

import ast
import copy
import dataclasses
import inspect
import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._compat import modules, names

NAMES = [(module, *pair) for module, table in names.RENAMED.items() for pair in table.items()]


@pytest.mark.parametrize(("module", "old", "new"), NAMES)
def test_old_name_warns_and_resolves(module, old, new):
    package = import_module(module)
    source, _, name = new.rpartition(".")
    with pytest.warns(DeprecationWarning, match=rf"{old} is deprecated; use \S*{new} ") as caught:
        assert getattr(package, old) is getattr(import_module(source or module), name)
    assert caught[0].filename == __file__
    assert old not in getattr(package, "__all__", ())


@pytest.mark.parametrize("old", modules.MOVED)
def test_old_import_path_warns_and_forwards(old, monkeypatch):
    monkeypatch.delitem(sys.modules, old, raising=False)
    advised = (modules.MOVED | modules.EXPORTED_BY)[old]
    with pytest.warns(DeprecationWarning, match=f"use {advised} ") as caught:
        proxy = import_module(old)
    assert caught[0].filename == __file__
    current = import_module(modules.MOVED[old])
    exported = [name for name in dir(current) if not name.startswith("_")]
    assert exported
    assert all(getattr(proxy, name) is getattr(current, name) for name in exported)


def test_warning_is_visible_in_a_script():
    script = "from asgrad.trace import Fate\nfrom asgrad.workers import Threads"
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert process.returncode == 0
    assert "<string>:1: DeprecationWarning: asgrad.trace.Fate" in process.stderr
    assert "<string>:2: DeprecationWarning: asgrad.workers" in process.stderr


def test_old_keywords_set_the_new_options():
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        workers = ag.Ray(deadline=3.0, least_deadline=4.0, patience=5.0)
    assert [warning.filename for warning in caught] == [__file__] * 3
    assert workers == ag.Ray(timeout_factor=3.0, min_timeout=4.0, wait_timeout=5.0)
    assert "patience" not in inspect.signature(ag.Ray).parameters
    with pytest.warns(DeprecationWarning, match="wait_timeout"):
        assert dataclasses.replace(workers, patience=7.0).wait_timeout == 7.0


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_old_keywords_of_a_dataclass_that_extends_a_builtin():
    @dataclasses.dataclass(frozen=True)
    class Patient(ag.Ray):
        patience: float = 600.0
        tag: str = ""

    workers = Patient(deadline=3.0, tag="a")
    assert (workers.timeout_factor, workers.wait_timeout, workers.tag) == (3.0, 600.0, "a")
    changed = dataclasses.replace(workers, patience=7.0, least_deadline=4.0)
    assert (changed.timeout_factor, changed.wait_timeout, changed.min_timeout) == (3.0, 7.0, 4.0)
    assert "tag" in inspect.signature(Patient).parameters
    assert copy.deepcopy(changed) == changed


def test_old_keyword_and_attribute_of_a_subclass():
    with pytest.warns(DeprecationWarning, match="regularization="):
        problem = ag.problems.Logistic("breast-cancer", n_workers=2, strength=0.5)
    assert problem.regularization == 0.5
    with pytest.warns(DeprecationWarning, match="regularization"):
        problem.strength = 0.25
    assert problem.regularization == 0.25
    with pytest.warns(DeprecationWarning, match="regularization"):
        assert problem.strength == 0.25


def test_old_keyword_of_a_function():
    problem = ag.problems.Tridiagonal(5, n_workers=2)
    options = {"stepsizes": [0.1], "steps": 9, "seeds": 1}
    with pytest.warns(DeprecationWarning, match="is deprecated"):
        old = ag.compare(problem, "linear", "pure", best="loss", widen=0, insist=True, **options)
    assert old.rule.criterion == "loss"
    assert np.unique([cell.stepsize for cell in old.cells]).tolist() == [0.1]


def test_override_of_an_old_member_takes_effect():
    with pytest.warns(DeprecationWarning, match="use n_sent"):

        class TwoVectors(ag.gossip.DPSGD):
            n_told = 2

    assert ag.gossip.DPSGD().n_sent == 1
    assert TwoVectors().n_sent == 2


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_old_member_can_be_set_per_instance():
    @dataclasses.dataclass(frozen=True)
    class WithField(ag.gossip.DPSGD):
        tells_late: bool = False

    assert WithField(tells_late=True).sends_last
    assert not WithField().sends_last
    method = ag.gossip.DPSGD()
    object.__setattr__(method, "tells_late", True)
    assert method.sends_last


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_override_of_an_old_member_can_call_super():
    class Inverted(ag.encoders.TopK):
        @property
        def is_certain(self):
            return not super().is_certain

    assert ag.encoders.TopK().is_deterministic
    assert not Inverted().is_deterministic


def test_renamed_members_of_encoders_and_ray():
    encoder = ag.encoders.QSGD(bucket=4).fitted(10)
    with pytest.warns(DeprecationWarning, match="use max_bucket_size"):
        assert encoder.longest(10) == 4
    with pytest.warns(DeprecationWarning, match="use chunks"):
        assert encoder.pieces(0, 10, (10,)) == [(0, 4), (4, 8), (8, 10)]
    with pytest.warns(DeprecationWarning, match="use actor_options"):
        assert ag.Ray(gpus=[0, 0.5]).asked_for(1, 2)["num_gpus"] == 0.5


def test_old_keywords_of_the_parsers():
    with pytest.warns(DeprecationWarning, match="is deprecated"):
        recipes = ag.recipes.recipes_of(owner="test", said="pure:wait=1|2")
    assert [recipe.method.wait for recipe in recipes] == [1, 2]
    with pytest.warns(DeprecationWarning, match="spec="):
        assert ag.times.parse_times("test", said="linear") == ag.times.Linear()


def test_old_names_of_buffers_and_checkpoints(tmp_path):
    with pytest.warns(DeprecationWarning, match="buffer_names="):
        problem = ag.problems.Remote({"w": np.ones(2), "mean": np.ones(3)}, 2, beside=["mean"])
    with pytest.warns(DeprecationWarning, match="use buffer_values"):
        assert list(problem.beside) == ["mean"]
    with pytest.warns(DeprecationWarning, match="use has_checkpoint"):
        assert ag.Checkpoints(tmp_path).begun is False


def test_override_of_an_old_problem_member_takes_effect():
    with pytest.warns(DeprecationWarning, match="use for_worker"):

        class Sharded(ag.problems.Tridiagonal):
            def part_of(self, worker):
                return f"shard {worker}"

    assert Sharded(3, n_workers=2).for_worker(1) == "shard 1"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_old_field_of_a_named_tuple():
    init = ag.methods.MethodInit(np.zeros(1), np.arange(2), print, 0, says_work=True)
    assert (init.sets_work, init.says_work) == (True, True)
    assert init._replace(says_work=False).sets_work is False


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_renamed_header_field_keeps_its_stored_key(tmp_path):
    trace = ag.simulate("pure", "linear", n_workers=2, steps=3)
    header = dataclasses.replace(trace.header, bound={"concurrency": 2})
    folder = ag.Trace(trace.jobs, trace.contributions, trace.step_times, header).save(
        tmp_path / "t"
    )
    stored = json.loads((folder / "header.json").read_text("utf-8"))
    assert "constants" not in stored
    assert stored["bound"] == ag.Trace.load(folder).header.constants == {"concurrency": 2}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_overrides_of_the_fingerprint_the_metric_and_the_gain():
    class Tagged(ag.problems.Tridiagonal):
        measure = "loss"

        def parts(self):
            return {**super().parts(), "tag": 1}

    class Doubled(ag.optimizers.HeavyBall):
        @property
        def reach(self):
            return 2 * super().reach

    plain = ag.problems.Tridiagonal(3)
    assert list(Tagged(3).fingerprint_inputs()) == [*plain.fingerprint_inputs(), "tag"]
    assert (Tagged(3).default_metric, plain.default_metric) == ("loss", "gradient_norm")
    assert Doubled(0.5).total_gain == 4.0


def find_declarations(decorator):
    """Yield the module, the decorated definition, and the old and new name of each alias."""
    root = Path(ag.__file__).parent
    for path in root.rglob("*.py"):
        if f"@{decorator}(" not in (source := path.read_text("utf-8")):
            continue
        module = ".".join(path.relative_to(root.parent).with_suffix("").parts)
        for node in ast.walk(ast.parse(source)):
            for call in getattr(node, "decorator_list", ()):
                if ast.unparse(call).startswith(f"{decorator}("):
                    yield from ((module, node, k.arg, k.value.value) for k in call.keywords)


def test_every_renamed_member_names_its_replacement():
    declarations = list(find_declarations("renamed_members"))
    assert ("n_told", "n_sent") in [item[2:] for item in declarations]
    for module, node, old, new in declarations:
        cls = getattr(import_module(module), node.name)
        with pytest.warns(DeprecationWarning, match=f"{old} is deprecated; use {new} "):
            getattr(cls, old)
        members = [*dir(cls), *inspect.signature(cls).parameters]
        assert new in members or f"self.{new}" in ast.unparse(node), (cls, new)


def test_every_renamed_keyword_has_its_replacement():
    declarations = list(find_declarations("renamed_keywords"))
    assert ("insist", "force") in [item[2:] for item in declarations]
    for _, node, _, new in declarations:
        if isinstance(node, ast.FunctionDef) and not node.args.kwarg:  # others pass them on
            assert new in [item.arg for item in (*node.args.args, *node.args.kwonlyargs)], node.name
