"""Tests of the predefined recipes against the update rules of their papers."""

from __future__ import annotations

import dataclasses
import warnings

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.recipes.parser import parse_recipe

pytestmark = pytest.mark.slow

N, STEPS, SEED = 4, 60, 5


def make_problem() -> ag.Problem:
    """Return a noisy quadratic."""
    return ag.problems.Quadratic(np.linspace(0.1, 1.0, 6), n_workers=N, noise=0.3)


def gradients(problem: ag.Problem, trace: ag.Trace, models: list[np.ndarray], step: int) -> list:
    """Return (delay, model read, sum of local gradients) for each job that a step uses."""
    rows, jobs = trace.contributions, trace.jobs
    work = parse_recipe("test", trace.header.recipe).work
    eta = work.local_stepsize if work else np.nan
    key, jobs_used = stream_key(SEED, Purpose.GRADIENT), []
    for job in rows.job[rows.first_step == step].tolist():
        read = models[jobs.read_step[job]]
        y, total = read, np.zeros_like(read)
        for q in range(int(jobs.work[job])):
            g = problem.gradient(y, int(jobs.worker[job]), int(jobs.draw[job]) + q, key=key)
            y, total = y - eta * g, total + g
        jobs_used.append((step - int(jobs.read_step[job]), read, total))
    return jobs_used


def fedasync(alpha, eta, s):
    """x ← (1 − α s(τ)) x + α s(τ) (x_read − η g)."""

    def step(x, jobs, memory):
        ((delay, read, g),) = jobs
        share = alpha * s(delay)
        assert 0 <= share <= 1
        return (1 - share) * x + share * (read - eta * g)

    return step


def fedbuff(gamma, power):
    """x ← x − γ times the mean of (1 + τ)^−p g."""

    def step(x, jobs, memory):
        weights = [(1 + delay) ** -power for delay, _, _ in jobs]
        assert max(weights) <= 1
        return x - gamma * np.mean(
            [w * g for w, (_, _, g) in zip(weights, jobs, strict=True)], axis=0
        )

    return step


def fadas(gamma, threshold):
    """AMSGrad with β = 0.9, 0.999, ε = 1e-8, and min(γ, 1/τ_max) above the threshold."""

    def step(x, jobs, memory):
        d = np.mean([g for _, _, g in jobs], axis=0)
        m, v, top = memory.setdefault("m", [np.zeros_like(x) for _ in range(3)])
        m[:] = 0.9 * m + 0.1 * d
        v[:] = 0.999 * v + 0.001 * d * d
        top[:] = np.maximum(top, v)
        max_delay = max(delay for delay, _, _ in jobs)
        size = min(gamma, 1 / max_delay) if max_delay > threshold else gamma
        return x - size * m / (np.sqrt(top) + 1e-8)

    return step


def fadas_authors(gamma, threshold, beta=0.99):
    """Bias-corrected AMSGrad as in PyTorch, with γ/τ_max above the threshold."""

    def step(x, jobs, memory):
        d, t = np.mean([g for _, _, g in jobs], axis=0), memory.get("t", 0) + 1
        m, v = 0.9 * memory.get("m", 0) + 0.1 * d, beta * memory.get("v", 0) + (1 - beta) * d * d
        memory.update(t=t, m=m, v=v, top=np.maximum(memory.get("top", 0), v))
        max_delay = max(delay for delay, _, _ in jobs)
        size = gamma / max_delay if max_delay > threshold else gamma
        return x - size * m / (1 - 0.9**t) / (np.sqrt(memory["top"] / (1 - beta**t)) + 1e-8)

    return step


def ringmaster_lmo(gamma, beta, threshold):
    """m ← β m + (1 − β) g, and a step of length γ along β m + (1 − β) g."""

    def step(x, jobs, memory):
        ((delay, _, g),) = jobs
        assert delay < threshold
        memory["m"] = beta * memory.get("m", 0) + (1 - beta) * g
        ahead = beta * memory["m"] + (1 - beta) * g
        return x - gamma * ahead / np.linalg.norm(ahead)

    return step


def dc_asgd(gamma, strength, decay):
    """g + λ g² (x − x_read), λ fixed or λ_0/√(mean square + 1e-7)."""

    def step(x, jobs, memory):
        ((_, read, g),) = jobs
        rate = strength
        if decay is not None:
            memory["square"] = decay * memory.get("square", 0.0) + (1 - decay) * g * g
            rate = strength / np.sqrt(memory["square"] + 1e-7)
        return x - gamma * (g + rate * g * g * (x - read))

    return step


CASES = {
    "fedasync": (0.6, fedasync(0.6, 1.0, lambda delay: (delay + 1) ** -0.5)),
    "fedasync:local_stepsize=0.3,slope=1": (0.9, fedasync(0.9, 0.3, lambda d: 1 / (d + 1))),
    "fedasync:rule=hinge,slope=2,max_delay=1": (
        0.6,
        fedasync(0.6, 1.0, lambda delay: 1.0 if delay <= 1 else 1 / (2 * (delay - 1) + 1)),
    ),
    "fedbuff:size=3": (0.3, fedbuff(0.3, 0.5)),
    "fedbuff:size=7,power=0": (0.3, fedbuff(0.3, 0.0)),
    "fadas:size=2,rule=cap": (0.4, fadas(0.4, 1)),
    "fadas:size=3,max_delay=0,rule=cap": (0.7, fadas(0.7, 0)),
    "fedasync:local_stepsize=0.3,local_steps=4": (
        0.6,
        fedasync(0.6, 0.3, lambda d: (d + 1) ** -0.5),
    ),
    "fedbuff:size=3,local_steps=10,local_stepsize=0.1": (0.1, fedbuff(0.1, 0.5)),
    "fedbuff:size=3,local_steps=10/5/2/1,local_stepsize=0.1": (0.1, fedbuff(0.1, 0.5)),
    "fadas:size=2,local_steps=5,local_stepsize=0.2,rule=cap": (0.4, fadas(0.4, 1)),
    "fadas:size=2": (0.001, fadas_authors(0.001, 1)),
    "fadas:size=1,max_delay=3,rule=authors": (0.1, fadas_authors(0.1, 3)),
    "fadas:size=2,rule=authors,decay=0.999": (0.001, fadas_authors(0.001, 1, 0.999)),
    "ringmaster-lmo:3,momentum=0.8,rule=lmo": (0.05, ringmaster_lmo(0.05, 0.8, 3)),
    "dc-asgd:strength=0.5": (0.3, dc_asgd(0.3, 0.5, None)),
    "dc-asgd:strength=0.5,decay=0.9": (0.3, dc_asgd(0.3, 0.5, 0.9)),
}


@pytest.mark.parametrize("text", CASES)
def test_named_recipe_matches_paper_update(text):
    problem, (gamma, rule) = make_problem(), CASES[text]
    trace = ag.simulate(text, "normal", n_workers=N, steps=STEPS, seed=SEED)
    models, memory = [problem.x0], {}
    for step in range(STEPS):
        models.append(rule(models[-1], gradients(problem, trace, models, step), memory))
    result = ag.replay(trace, problem, gamma)
    np.testing.assert_allclose(result.models[:, 0], models[-1], rtol=1e-10, atol=1e-12)
    run = ag.train(problem, text, gamma, steps=30)
    again = ag.replay(run.trace, problem, gamma)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    assert run.trace.header.recipe == parse_recipe("test", text).label


class Bowl(ag.Problem):
    """f = x²/2, starting at x = 8."""

    n_workers, dim = 2, 1
    x0 = np.array([8.0])

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return float(x @ x / 2)

    def full_gradient(self, x):
        return x


def test_fedbuff_matches_hand_computed_run():
    """K = 2, weights 1/(1 + τ), γ = η = ½.

    Worker 0 takes two local steps of 1 s each and delivers x + x/2. Worker 1 takes one step of 3 s
    and delivers x.

    t=2  w0 j0 buffered, w0→j2 at x_0
    t=3  w1 j1 step 0: x_1 = 8 − ½ (12 + 8)/2 = 3, w1→j3 at x_1
    t=4  w0 j2 (x_0) buffered, w0→j4 at x_1
    t=6  w1 j3 (started at 3) step 1: j2 has delay 1, x_2 = 3 − ½ (12/2 + 3)/2 = ¾, w1→j5 at x_2
         w0 j4 (started at 4, x_1) is buffered for the next step, w0→j6 at x_2
    t=8  w0 j6 (x_2) step 2: j4 has delay 1, since delays count steps and not arrivals,
         x_3 = ¾ − ½ (4.5/2 + 1.125)/2 = −3/32
    """
    recipe = "fedbuff:size=2,power=1,local_steps=2/1,local_stepsize=0.5"
    trace = ag.simulate(recipe, ag.times.Fixed([1.0, 3.0]), n_workers=2, steps=3)
    jobs, rows = trace.jobs, trace.contributions
    assert jobs.worker.tolist() == [0, 1, 0, 1, 0, 1, 0, 0]
    assert jobs.read_step.tolist() == [0, 0, 0, 1, 1, 2, 2, 3]
    assert jobs.draw.tolist() == [0, 0, 2, 1, 4, 2, 6, 8]
    assert jobs.work.tolist() == [2, 1, 2, 1, 2, 1, 2, 2]
    np.testing.assert_array_equal(jobs.arrival_time, [2, 3, 4, 6, 6, np.nan, 8, np.nan])
    assert rows.job.tolist() == [0, 1, 2, 3, 4, 6]
    assert rows.first_step.tolist() == [0, 0, 1, 1, 2, 2]
    assert rows.weight.tolist() == [0.5] * 6
    assert trace.delays.tolist() == [0, 0, 1, 0, 1, 0]
    assert trace.step_times.tolist() == [3, 6, 8]
    losses = ag.replay(trace, Bowl(), 0.5, evaluations=3).loss[1:, 0]
    assert losses.tolist() == [x * x / 2 for x in (3.0, 0.75, -0.09375)]
    run = ag.train(Bowl(), recipe, 0.5, steps=3, workers=ag.Virtual(ag.times.Fixed([1.0, 3.0])))
    assert run.trace.equals(trace)
    assert run.model.tolist() == [-0.09375]


def test_fedbuff_downweights_stale_gradients():
    """Each step uses exactly K gradients, even with tied arrivals, and no weight exceeds 1."""
    times = ag.times.Fixed([1.0, 1.0, 1.0, 7.0])
    trace = ag.simulate("fedbuff:size=2,power=0.5", times, n_workers=N, steps=STEPS, seed=SEED)
    assert len(np.unique(trace.jobs.arrival_time)) < trace.n_jobs / 2
    assert (np.bincount(trace.contributions.first_step) == 2).all()
    assert trace.delays.max() >= 9  # the slow worker's
    problem, models = make_problem(), [make_problem().x0]
    for step in range(STEPS):
        jobs = gradients(problem, trace, models, step)
        weights = {delay: (1 + delay) ** -0.5 for delay, _, _ in jobs}
        by_delay = [weights[delay] for delay in sorted(weights)]
        assert max(by_delay) <= 1
        assert by_delay == sorted(by_delay, reverse=True)
        total = sum(weights[delay] * g for delay, _, g in jobs)
        models.append(models[-1] - 0.2 * total / 2)
    result = ag.replay(trace, problem, 0.2)
    np.testing.assert_allclose(result.models[:, 0], models[-1], rtol=1e-10, atol=1e-12)


def test_compare_accepts_named_recipes():
    methods = ["pure", "fedbuff:size=2|3", "dc-asgd"]
    comparison = ag.compare(make_problem(), "linear", methods, steps=20, seeds=1)
    assert {cell.method for cell in comparison.cells} == {
        "pure", "fedbuff:size=2", "fedbuff:size=3", "dc-asgd",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("fedasync:rule=cubic", "cubic"),
        ("fedasync:local_stepsize=0", "FedAsync: local_stepsize must be"),
        ("fedbuff:size=0", "Buffered: size must be"),
        ("fadas:max_delay=-1", "max_delay must be"),
        ("dc-asgd:decay=1", "decay must lie in [0, 1)"),
    ],
)
def test_invalid_parameter_is_rejected(error_line, text, message):
    assert message in error_line(lambda: parse_recipe("test", text))


def test_fedasync_weight_is_at_most_one(error_line):
    """α > 1 would give the server's model a negative weight."""
    problem = ag.problems.Tridiagonal(8, n_workers=3)  # L = 4: the usual grid ends at 1
    trace = ag.simulate("fedasync", "linear", n_workers=3, steps=5)
    message = "the stepsize must be at most 1 with +mixing"
    assert message in error_line(lambda: ag.replay(trace, problem, [0.5, 1.5]))
    assert message in error_line(lambda: ag.train(problem, "fedasync", 3.0, steps=5))
    flat = ag.problems.Quadratic([0.02, 0.01], n_workers=3)  # its default grid would start at 1.6
    for case in (problem, flat):
        comparison = ag.compare(case, "linear", ["fedasync", "sync"], until_time=50, seeds=1)
        tried = {cell.method: cell.stepsize for cell in comparison.cells}
        assert 0 < max(c.stepsize for c in comparison.cells if c.method == "fedasync") <= 1, tried


def test_ineffective_parameters_are_rejected(error_line):
    assert "rule='hinge'" in error_line(lambda: parse_recipe("test", "fedasync:max_delay=3"))
    assert "given once" in error_line(lambda: parse_recipe("test", "pure:wait=5,wait=6"))


def test_label_drops_name_when_part_is_removed():
    recipe = dataclasses.replace(ag.recipes.FedAsync().recipe, correction=None)
    assert recipe.label == "pure+polynomial"
    assert parse_recipe("test", recipe.label) == recipe


def test_mismatched_local_stepsizes_are_refused():
    def simulated(recipe):
        return ag.simulate(recipe, "fixed", n_workers=1, steps=1)

    with pytest.raises(ag.AsgradError, match=r"fedasync must equal that of .local-steps, 0\.1"):
        simulated("fedasync+local-steps:n=3,stepsize=0.1")
    with pytest.raises(ag.AsgradError, match="local_stepsize of mixing must equal"):
        simulated("pure+mixing+local-steps")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulated("fedasync:local_stepsize=0.1+local-steps:n=3,stepsize=0.1")
        simulated("fedasync+local-steps:n=1")
    assert not caught
