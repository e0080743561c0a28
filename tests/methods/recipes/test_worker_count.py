"""User-defined encoders and optimizers receive the number of workers through `for_workers`."""

from dataclasses import dataclass, replace

import numpy as np
import pytest

import asgrad as ag


@dataclass(frozen=True)
class Divided(ag.optimizers.Optimizer):
    n: int | None = None

    def for_workers(self, n_workers):
        return replace(self, n=n_workers)

    def parameters(self):
        return [1 / self.n]

    @staticmethod
    def kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new):
        for i in range(x.shape[0]):
            for lane in range(x.shape[1]):
                x_new[i, lane] = x[i, lane] - stepsizes[lane] * parameters[0] * direction[i, lane]


@dataclass(frozen=True)
class Scaled(ag.encoders.Encoder):
    n: int | None = None

    def for_workers(self, n_workers):
        return replace(self, n=n_workers)

    def parameters(self):
        return [1 / self.n]

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        for i in range(g.shape[0]):
            for lane in range(g.shape[1]):
                g[i, lane] *= parameters[0]


@pytest.mark.parametrize("part", [Divided(), Scaled()])
def test_part_reads_the_number_of_workers(part, tmp_path):
    problem, recipe = ag.problems.Tridiagonal(3, n_workers=4, x0="ones"), ("sync", part)
    matrix, expected = (2 * np.eye(3) - np.eye(3, k=1) - np.eye(3, k=-1)) / 4, np.ones(3)
    for _ in range(6):
        expected -= 0.8 / 4 * (matrix @ expected + [0.25, 0, 0])
    options = {"workers": ag.Virtual("linear"), "checkpoints": ag.Checkpoints(tmp_path / "run")}
    ag.train(problem, recipe, 0.8, steps=3, **options)
    run = ag.train(problem, recipe, 0.8, steps=6, resume=True, **options)
    np.testing.assert_allclose(run.model, expected)
    run.trace.save(tmp_path / "trace")
    simulated = ag.simulate(recipe, "linear", n_workers=4, steps=6)
    for trace in (run.trace, simulated, ag.Trace.load(tmp_path / "trace", recipe=recipe)):
        np.testing.assert_allclose(ag.replay(trace, problem, [0.8]).models.ravel(), expected)


@pytest.mark.parametrize("base", [Divided, Scaled])
def test_hook_must_return_the_part(base):
    class Forgetful(base):
        def for_workers(self, n_workers):
            replace(self, n=n_workers)

    problem = ag.problems.Tridiagonal(3, n_workers=4)
    with pytest.raises(ag.AsgradError, match=r"result of for_workers\(\)"):
        ag.train(problem, ("sync", Forgetful()), 0.1, workers=ag.Virtual("linear"), steps=1)


@pytest.mark.parametrize("part", [Divided(), Scaled()])
def test_compare_gives_the_number_of_workers(part):
    problem = ag.problems.Tridiagonal(3, n_workers=4, x0="ones")
    losses = []
    for recipe, stepsize in ((("sync", part), 0.8), ("sync", 0.2)):
        options = {"until_time": 40, "seeds": 1, "stepsizes": [stepsize]}
        losses.append(ag.compare(problem, "linear", [recipe], **options).cells[0].loss)
    assert losses[0] == pytest.approx(losses[1])
