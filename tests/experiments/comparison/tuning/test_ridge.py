"""The search for the learning rates of server and clients."""

from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.tuning.ridge import RidgeSearch
from asgrad.experiments.comparison.tuning.scores import RunScore
from asgrad.methods.recipes import parse_recipe
from experiments.comparison.tuning.test_race import replace_times

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")]
PROBLEM = ag.problems.Logistic("breast-cancer", n_workers=8, split="dirichlet", alpha=1, batch=8)
OPTIONS = {"clients": "concurrency=4,epochs=1", "metric": "loss", "jobs": 40, "seeds": 1}
OPTIONS["tune_momentum"] = False


def compare(method, problem=PROBLEM, **options):
    return ag.compare(problem, "exponential", [method], evaluations=10, **OPTIONS | options)


@pytest.mark.long
@pytest.mark.parametrize("method", ["fedavg", "fedasync", "fedbuff"])
@pytest.mark.parametrize("target", [None, 0.2])
def test_server_rate_of_one_is_a_finalist(method, target):
    trials = compare(method, target=target).tuning.trials
    assert any(trial.stepsize == 1 and trial.round == 2 for trial in trials)


def test_notes_describe_the_search():
    result = compare("fedavg", extra_stepsizes=[0.37])
    assert 0.37 in {trial.stepsize for trial in result.tuning.trials}
    notes = " ".join(result.notes)
    assert "Tuning: 6 seeds" in notes
    assert "local search" in notes
    assert "4^k/L" not in notes


def test_both_rates_climb_in_half_octaves_and_six_seeds_decide(monkeypatch):
    """In octaves from the first rates, three seeds favor (0.4, −0.2), and six (0.4, −0.45)."""
    first = []
    try_candidates = RidgeSearch._try

    def replace_scores(search, number, candidates, seconds):
        yield [try_candidates(search, number, candidates, seconds)]
        first.extend(candidates[:1])
        best = 0.4, -0.7 if number == 3 else -0.2
        for c in candidates:
            octaves = np.log2([c.value[0] / first[0].value[0], c.stepsize])
            scores = search._scores[number][c]
            scores[:] = [RunScore(np.nan, 0.01 * np.sum((octaves - best) ** 2), 0)] * len(scores)

    monkeypatch.setattr(RidgeSearch, "_try", replace_scores)
    (tuned,) = compare("fedavg").tuning.settings
    client_rate = parse_recipe("test", tuned.recipe).work.stepsize
    assert np.log2([client_rate / first[0].value[0], tuned.stepsize]) == pytest.approx((0.5, -0.5))


def test_large_client_rate_with_a_small_server_rate_is_found():
    """Asynchronous DiLoCo diverges from γ = 1/4, unless η is so small that it barely learns."""
    problem = ag.problems.Perceptron(
        "digits", hidden=[16], n_workers=8, batch=16, split="iid", gradient_norm=False
    )
    options = {"metric": "loss", "until_time": 400, "seeds": 3, "evaluations": 10, "threads": 1}
    arguments = problem, ag.times.Fixed([1, 1, 2, 4] * 2), ["pure+nesterov:momentum=0.9"]
    tuned = ag.compare(*arguments, clients="optimizer=adam,steps=10", **options)
    clients = "optimizer=adam,steps=10,stepsize=0.05"
    given = ag.compare(*arguments, clients=clients, stepsizes=[0.008], **options)
    assert tuned.lines[0].loss < 1.5 * given.lines[0].loss


def test_users_parameter_gets_its_own_server_rate(monkeypatch):
    """The weight 4 is best at γ = 1/8, and worse than the first weight, 2, at γ = 1."""

    @dataclass(frozen=True)
    class Own(ag.methods.Pure):
        weight: int = 2

        def tuning_range(self, n_workers):
            return ag.methods.TuningRange("weight", [1, 2, 4], 1, 4)

    def get_time(search, candidate):
        (weight, rate), octaves = candidate.value, np.log2(candidate.stepsize)
        penalty = np.log2(rate / search._space.middle[1]) ** 2
        return penalty + (10 + 5 * (octaves + 3) ** 2 if weight == 4 else 20 + octaves**2)

    replace_times(monkeypatch, get_time)
    (tuned,) = compare(Own(), clients="steps=2").tuning.settings
    assert tuned.parameter.startswith("weight=4,")
    assert tuned.stepsize == pytest.approx(1 / 8)


def test_time_gets_finer_client_rates_and_several_rates_per_size():
    options = {"jobs": None, "until_time": 60, "target": 0.2, "clients": "concurrency=8,steps=3"}
    trials = compare("fedbuff", **options).tuning.trials
    recipes = [parse_recipe("test", trial.recipe) for trial in trials]
    octaves = np.log2([recipe.work.stepsize / recipes[0].work.stepsize for recipe in recipes])
    assert np.isclose(octaves % 1, 0.5).any()
    rates = {}
    for trial, recipe in zip(trials, recipes, strict=True):
        if trial.round == 1 and recipe.method.size != recipes[0].method.size:
            rates.setdefault(recipe.method.size, set()).add(trial.stepsize)
    assert min(map(len, rates.values())) >= 3


def test_search_recovers_if_all_initial_rates_diverge():
    """The stated L is 1,000 times too small, so local steps diverge from η = 0.002."""
    problem = ag.Problem(
        gradient=lambda x: 1000 * x, loss=lambda x: 500 * x @ x, x0=[1], n_workers=2, smoothness=1
    )
    (result,) = compare("fedavg", problem, clients="steps=3").results.values()
    assert result.loss[-1, 0] < 1e-6


def test_validation_keeps_the_local_work():
    """On unequal shards, the same tuning seeds must give the same jobs as without validation."""
    options = {"clients": "concurrency=4,epochs=2,stepsize=0.1", "stepsizes": [0.5, 1]}
    options["metric"] = "accuracy"
    runs = [compare("fedavg", validation=v, **options).tuning.results.values() for v in (None, 0.3)]
    for whole, validated in zip(*runs, strict=True):
        assert np.array_equal(whole.gradients, validated.gradients)
        assert np.array_equal(whole.times, validated.times)
        assert not np.array_equal(whole.loss, validated.loss)


def test_search_continues_if_the_first_seed_completes_no_round():
    options = {"jobs": None, "until_time": 200, "seeds": 6, "seed": 3}
    tuned = compare("fedavg", **options)
    assert tuned.tuning.trials[0].final == pytest.approx(np.log(2))
    plain = compare("fedavg:local_stepsize=0.5", stepsizes=[1], **options)
    losses = [np.median([r.loss[-1, 0] for r in c.results.values()]) for c in (tuned, plain)]
    assert losses[0] < 1.3 * losses[1]
