"""Which kind of array the hooks of an estimator get."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import asgrad as ag  # noqa: E402
from engine.replay.tensors import recipes  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pair():
    return recipes.make_pair("cpu")


class Signs(ag.Estimator):
    uses_tensors = True

    def compute(self, job):
        job.send(torch.sign(job.gradient(job.x)))


def test_hooks_that_ask_for_tensors_get_them_without_torch_steps():
    g = np.array([3.0, -4.0])
    problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    run = ag.train(problem, ("sync", Signs()), 0.5, steps=3, workers=ag.Virtual("fixed"))
    assert run.model.tolist() == [-1.5, 1.5]
    models = ag.replay(run.trace, problem, [0.5, 1.0]).models
    assert models.tolist() == [[-1.5, -3.0], [1.5, 3.0]]


@pytest.mark.parametrize("torch_steps", [False, True])
def test_rule_of_operators_gives_the_same_model_on_both_kinds(torch_steps, pair):
    expected, actual = (
        ag.replay(recipes.simulate(("pure", rule(n=2)), 6), pair[torch_steps], 0.5).models
        for rule in (recipes.Lookahead, recipes.TensorLookahead)
    )
    np.testing.assert_allclose(actual, expected, atol=1e-12)


@pytest.mark.parametrize(
    ("base", "uses_tensors", "kind"),
    [
        (ag.Aggregator, True, torch.Tensor),
        (ag.Aggregator, False, np.ndarray),
        (ag.work.Scaffold, False, np.ndarray),
    ],
)
def test_kind_of_the_arguments(base, uses_tensors, kind, pair):
    seen = set()

    def direction(self, server, total):
        seen.update({type(server.x), type(total)})
        return total

    rule = type("Rule", (base,), {"uses_tensors": uses_tensors, "direction": direction})
    ag.replay(recipes.simulate(("sync", rule(n=2)), 2), pair[1], 0.5, evaluations=0)
    assert seen == {kind}


def test_tensor_of_another_shape_is_one_error(pair, error_line):
    class Short(ag.Aggregator):
        uses_tensors = True

        def direction(self, server, total):
            return total[:1]

    trace = recipes.simulate(("sync", Short(n=2)), 2)
    assert "must have shape (1363,), got (1,)" in error_line(lambda: ag.replay(trace, pair[1], 0.5))
