"""`koloskova:scale`, the form of the delay-adaptive rule that needs no smoothness constant."""

import copy
from dataclasses import replace

import numpy as np
import pytest

import asgrad as ag

pytestmark = pytest.mark.slow
RECIPE = "pure+koloskova:scale"


def test_module_matches_pytorch_loop(error_line):
    torch = pytest.importorskip("torch")
    from asgrad.problems.torch import TorchProblem

    torch.manual_seed(0)
    inputs, labels, loss = torch.randn(24, 5), torch.arange(24) % 3, torch.nn.CrossEntropyLoss()
    module = torch.nn.Sequential(torch.nn.Linear(5, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3))
    history = [copy.deepcopy(module)]
    problem = TorchProblem(module, loss, (inputs, labels), n_workers=3, split="shared", batch=None)
    trace = ag.simulate(RECIPE, "fixed:1/1.3/7.1", n_workers=3, steps=40)
    assert trace.delays.max() > 6
    for step, read in enumerate(ag.theory.arrivals(trace).read_step.tolist()):
        old, new = history[read], copy.deepcopy(history[-1])
        gradients = torch.autograd.grad(loss(old(inputs), labels), list(old.parameters()))
        for parameter, gradient in zip(new.parameters(), gradients, strict=True):
            parameter.data -= 0.2 * 3 / max(3, step - read) * gradient
        history.append(new)
    expected = torch.nn.utils.parameters_to_vector(history[-1].parameters()).detach()
    np.testing.assert_allclose(ag.replay(trace, problem, 0.2).models[:, 0], expected, atol=1e-5)
    message = error_line(lambda: ag.replay(trace, problem, 0.2, recipe="koloskova"))
    assert "koloskova:scale" in message


@pytest.mark.parametrize("seed", range(10))
def test_theorem_bounds_the_exact_error(seed):
    rng = np.random.default_rng(seed)
    n = int(rng.integers(2, 9))
    problem = ag.problems.Quadratic(rng.uniform(0.1, 3, 2), n_workers=n, noise=seed % 2, seed=seed)
    times = ag.times.Fixed(tuple(rng.lognormal(0, 1.5, n)))
    trace = ag.simulate(RECIPE, times, n_workers=n, steps=300)
    assert np.mean(n / np.maximum(n, trace.delays)) >= 3 / 4
    stepsize = 2 / (problem.smoothness * (1 + np.sqrt(1 + 8 * n**2)))
    certificate = ag.theory.certify(trace, problem, stepsize, trace_bound=False)
    (rate,) = certificate.rates
    assert rate.holds
    assert rate.terms[0].value == pytest.approx(8 * certificate.constants.gap / (900 * stepsize))
    assert certificate.expected <= rate.value


def test_theorem_needs_the_concurrency_as_threshold():
    problem = ag.problems.Quadratic([1.0], n_workers=4)
    trace = ag.train(problem, RECIPE, 0.01, workers=ag.Virtual("linear"), steps=20).trace
    assert ag.theory.certify(trace, problem, 0.01).rates
    header = replace(trace.header, constants={**trace.header.constants, "concurrency": 1})
    assert not ag.theory.certify(ag.Trace.of(trace.tables, header), problem, 0.01).rates
