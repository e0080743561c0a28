"""A subclass of a baseline and an aggregator from a plugin file, in the commands and on Ray."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import patch

import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad._base import catalog, plugins
from asgrad.methods.recipes import parse_recipe
from asgrad.training.workers.ray.connection import connect
from cli.helpers import asgrad

pytestmark = pytest.mark.slow

SOURCE = """
import asgrad as ag

class Halved(ag.methods.SSP):
    def arrive(self, server, worker, read_step):
        super().arrive(server, worker, read_step, scale=0.5)

class Doubled(ag.Aggregator):
    factor = 2

    def set_factor(self, factor):
        self.factor = factor
        assert self.factor > 0

    def receive(self, server, message, job):
        return self.factor * message

class Tripled(ag.recipes.Named):
    name = "tripled"

    def build(self):
        rule = Doubled()
        rule.set_factor(3)
        return ag.Recipe(ag.methods.Pure(), work=rule)
"""
RECIPES = ["ssp:2", "Halved:2+Doubled"]  # the two changes cancel
CLIENTS = "steps=2,stepsize=0.1"
OPTIONS = f"--problem tridiagonal --dim 5 --steps 20 --clients {CLIENTS}"


@pytest.fixture
def plugin(tmp_path):
    path = tmp_path / "mine.py"
    path.write_text(SOURCE)
    with patch.dict(catalog.PLUGIN_CLASSES, clear=True), patch.dict(plugins._LOADED, clear=True):
        yield path


@pytest.fixture
def real_ray():
    with closing(connect(pytest.importorskip("ray"), "local", 2)):
        yield


def call(plugin, command):
    catalog.PLUGIN_CLASSES.clear()  # the command runs in this process
    result = asgrad("--with", plugin, *command.split(), cwd=plugin.parent)
    assert result.returncode == 0, result.stderr
    return result


def assert_tie(comparison):
    builtin, own = comparison.tuning.settings
    assert_array_equal(*(comparison.runs("", item.method)[0].loss for item in (builtin, own)))


def test_subclass_does_not_replace_its_baseline(plugin):
    plugins.load_plugin(plugin)
    assert type(parse_recipe("test", "ssp").method) is ag.methods.SSP


@pytest.mark.usefixtures("no_figures")
def test_compare_and_sweep(plugin, tmp_path):
    options = f"{OPTIONS} --methods {','.join(RECIPES)} --seeds 2 --stepsizes 0.5"
    call(plugin, f"compare {options} --workers 3 --out run")
    assert_tie(ag.Comparison.load(tmp_path / "run"))
    call(plugin, f"sweep {options} --vary workers=2,3 --out sweep")
    for point in ag.Sweep.load(tmp_path / "sweep").points:
        assert_tie(point.comparison)


def test_train_verifies_and_repeats(plugin, tmp_path):
    call(plugin, f"train {OPTIONS} --method {RECIPES[1]} --on virtual --stepsize 0.5 --out run")
    call(plugin, "verify run")
    call(plugin, "train run/config.toml --out again")
    first, again = (ag.Checkpoints(tmp_path / name / "checkpoints") for name in ("run", "again"))
    assert_array_equal(again.model, first.model)


def test_train_refuses_a_value_that_the_stored_recipe_lacks(plugin):
    command = f"train {OPTIONS} --on virtual --stepsize 0.1 --method"
    result = asgrad("--with", plugin, *command.split(), "tripled", cwd=plugin.parent)
    assert result.returncode == 2
    assert "make factor a dataclass field" in " ".join(result.stderr.split())
    call(plugin, f"{command} pure+Doubled")


@pytest.mark.long
def test_ray(plugin, real_ray):
    plugins.load_plugin(plugin)
    problem = ag.problems.Tridiagonal(5, n_workers=2, noise=0.01)
    options = {"steps": 20, "clients": CLIENTS}
    assert_tie(ag.compare(problem, "sqrt", RECIPES, stepsizes=[0.5], seeds=1, on="ray", **options))
    run = ag.train(problem, RECIPES[1], 0.5, workers=ag.Ray(), **options)
    assert (run.trace.contributions.weight == 0.5).all()
    assert_array_equal(ag.replay(run.trace, problem, 0.5).models[:, 0], run.model)
