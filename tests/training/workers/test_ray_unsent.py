"""Which flags a Ray worker keeps, and how its warnings reach the driver. No Ray is started."""

from __future__ import annotations

import os
import pickle
import sys
import threading
from unittest.mock import Mock

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.replays import ray_replay
from asgrad.training.workers.ray import code_loading
from asgrad.training.workers.ray.environment import ActorEnvironment
from asgrad.training.workers.ray.module_values import _hash_code
from asgrad.training.workers.ray.user_modules import is_private_flag

sys.path.insert(0, os.path.dirname(__file__))
from fake_ray import FakeRay, RayTaskError


@pytest.mark.parametrize(
    ("source", "is_guard"),
    [
        ("def f():\n global on\n if not on: on = True", True),
        ("def f(force):\n global on\n if force: on = False\n if on: return\n on = True", True),
        ("def f(cls):\n if not cls.on: cls.on = True", True),
        ("def f(self):\n if not self.on: type(self).on = True", True),
        ("def f(kind):\n if not kind.on: kind.on = True", True),
        ("def f(key):\n if not on.get(key): on[key] = True", True),
        ("def f():\n global on\n if not on: on = setup()", True),
        ("def f():\n global on\n if not on: on = library.setup()", True),
        ("def f():\n global on, n\n if not on: n, on = 1, True", True),
        ("def f():\n global on\n if not on: done = on = True", True),
        ("def f(key, value):\n if key not in on: raise KeyError\n on[key] = value", False),
        ("def f(value):\n global on\n if on != value: print(value)\n on = bool(value)", False),
        ("def f(cls, value):\n if cls.on is None: cls.on, cls.done = value, True", False),
        ("def f():\n global on\n if on is None: on = read() == '1'", False),
        ("def f():\n global on\n if on: print('off')\n on = not on", False),
        ("def f(v):\n global on\n if on != v: on = v\nif DEBUG: on = True", False),
        ("def f(args):\n if args.on: Config.on = True", False),
        ("def f():\n global on\n args = parse()\n if args.on: on = True", False),
        ("def f(on=None):\n if on is not None: Config.on = on", False),
        ("def f(value):\n global on\n on = value\n if on: print('on')", False),
    ],
)
def test_setting_is_not_taken_for_a_setup_flag(source, is_guard):
    assert is_private_flag(source.encode(), "on") == is_guard


def test_constant_slices_are_part_of_a_digest():
    """Python 3.14 stores the slice of `x[:7, 0]` among the constants."""
    code = (lambda: None).__code__
    digests = [_hash_code(code.replace(co_consts=((slice(n), 0),))) for n in (7, 7, 2)]
    assert digests[0] == digests[1] != digests[2]


@pytest.fixture
def skipped_import(monkeypatch):
    monkeypatch.setattr(code_loading._IMPORTER.updater, "unsent", ["study.einops"])


def test_failed_replay_names_a_skipped_import(skipped_import):
    empty = np.zeros(0, np.uint8)
    with pytest.raises(EOFError) as caught:
        ray_replay._replay_task(ActorEnvironment.for_actor(0), None, "key", *[empty] * 4)
    ray = Mock()
    ray.exceptions.RayError = RayTaskError
    ray.exceptions.GetTimeoutError = ray.exceptions.WorkerCrashedError = TimeoutError
    ray.get.side_effect = RayTaskError(pickle.loads(pickle.dumps(caught.value)))
    replay = Mock(_ray=ray, code=(), _reported=set(), _tasks={"": Mock()}, _differences={})
    replay._inputs = {"": ((), ())}
    with pytest.warns(AsgradWarning, match="einops"), pytest.raises(ag.AsgradError, match="EOF"):
        ray_replay.RayReplay.__call__(replay, Mock(key=Mock(scenario="")), threading.Event())


def test_failed_start_names_a_skipped_import(skipped_import, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", FakeRay())
    monkeypatch.setattr(
        "asgrad.training.workers.ray.actor.try_first_draws", Mock(side_effect=NameError("einops"))
    )
    problem = ag.problems.Tridiagonal(2, n_workers=1)
    with (
        pytest.warns(AsgradWarning, match="own version of study.einops"),
        pytest.raises(ag.AsgradError, match="NameError"),
    ):
        ag.train(problem, "pure", 0.1, workers=ag.Ray(restarts=0), steps=1)
