"""Users' annotations may name types that exist only for a type checker."""

import functools
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import cloudpickle
import numpy as np
import pytest

import asgrad as ag
from asgrad.methods.recipes import parse_recipe
from asgrad.training.copies.pickling import Sender, load

if TYPE_CHECKING:
    from numpy.typing import NDArray as Absent

LOCK = threading.Lock()  # no copy reads it, so it must not travel


def gradient(x: Absent, rng: Absent) -> Absent:
    return x


def loss(x: Absent) -> Absent:
    return x @ x / 2


class Bowl(ag.Problem):
    dim, n_workers, x0 = 3, 1, np.ones(3)
    evaluates_gradient = False

    def __init__(self, curvature: Absent = 1.0):
        self.curvature = curvature

    def gradient(self, x: Absent, worker, draw, rng):
        return self.curvature * x

    def loss(self, x: Absent):
        return self.curvature * x @ x / 2


@dataclass(frozen=True)
class Immediate(ag.Method):
    weight: Absent | None = None

    def start(self, server: Absent):
        server.assign(0)

    def arrive(self, server: Absent, worker, read_step):
        server.apply(1.0)
        server.take_step()
        server.assign(worker)


class Plain(ag.Estimator):
    def compute(self, job: Absent):
        job.send(job.gradient(job.x))

    def direction(self, server: Absent, total):
        return total


class Second(ag.Times):
    def seconds(self, worker: Absent, draw, start, rng: Absent):
        return 1.0


PROBLEMS = {
    "functions": lambda: ag.Problem(gradient=gradient, loss=loss, x0=np.ones(3), n_workers=1),
    "subclass": Bowl,
}


@pytest.mark.parametrize("problem", PROBLEMS)
@pytest.mark.parametrize("recipe", [Immediate(), ("sync", Plain())], ids=["method", "estimator"])
def test_train(problem, recipe, tmp_path):
    def report(model: Absent):
        seen.append(model.copy())

    seen, options = [], {"checkpoints": ag.Checkpoints(tmp_path), "on_evaluation": report}
    run = ag.train(
        PROBLEMS[problem](), recipe, 0.5, workers=ag.Virtual(Second()), steps=4, **options
    )
    assert run.model.tolist() == seen[-1].tolist() == [0.5**4] * 3


def test_sweep_with_a_factory_and_a_metric():
    def build(curvature: Absent):
        return Bowl(curvature)

    def first(problem: Absent, x: Absent):
        return x[0]

    options = {
        "steps": 2,
        "seeds": 1,
        "stepsizes": [0.5],
        "metric": ag.Score(first, response="model", greater_is_better=False),
    }
    sweep = ag.sweep(build, "fixed", [Immediate()], vary={"curvature": [0.5, 1.0]}, **options)
    assert sweep.to_frame()["first"].tolist() == [0.75**2, 0.5**2]


def test_compiled_functions():
    @ag.kernels.inlined
    def scale(x: Absent, factor=3.0):
        return factor * x

    @ag.kernels.compiled("float64(float64)")
    def kernel(x: Absent) -> Absent:
        return scale(x) + 1

    assert (scale(2.0), kernel(2.0)) == (6, 7)


def test_wrong_parameters_are_still_named(error_line):
    class Wrong(Plain):
        def compute(self, job: Absent, extra): ...

    assert "got (job: Absent, extra)" in error_line(
        lambda: ag.simulate(("sync", Wrong()), "fixed", n_workers=1, steps=1)
    )


def test_optional_text_field_keeps_its_digits():
    @dataclass(frozen=True)
    class Tagged(ag.methods.Buffered):
        name = "tagged"
        tag: str | None = None

    assert parse_recipe("test", "tagged:tag=007").method.tag == "007"


def test_copies_leave_the_original_and_its_module_alone():
    @dataclass
    class Node:
        value: Absent
        parent: Node | None = None

    class Pair(NamedTuple):
        first: Absent

    @functools.cache
    def add[T: Absent, *Rest](x: T, *rest: *Rest, shift: Absent = 4):
        return x + add(*rest, shift=0) + shift if rest else x

    def compute() -> Absent:
        return add(Node(1).value, Pair(2).first)

    (copied,) = load(Sender(cloudpickle, [compute]).dump("it", [compute]), 0)
    assert copied is not compute
    assert copied() == 7
    with pytest.raises(NameError):
        _ = compute.__annotations__
