"""The searches for the values at which `m-sync` is busiest, and `ssp` or `ringmaster` is `pure`."""

import math

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.plan_builder import make_plan
from asgrad.experiments.comparison.planning.delays import find_busiest_count
from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.planning.run_counts import count_tuning_runs
from asgrad.experiments.comparison.settings import ComparisonSettings
from asgrad.experiments.comparison.tuning import halving
from asgrad.experiments.comparison.tuning.scores import FAILED, RunScore
from asgrad.methods.recipes import parse_recipe

pytestmark = pytest.mark.usefixtures("no_figures")
CLUSTERS = "fixed:1/1/1/1/1/1/1/9/9/9"  # the listed counts are 1, 3, 5, 8 and 10
PROBLEM = ag.problems.Quadratic([0.1, 1.0], n_workers=10, noise=0.3)
OPTIONS = {"metric": "loss", "until_time": 60, "evaluations": 12, "seeds": 1}
TARGET = PROBLEM.loss(PROBLEM.x0) - 0.1
NO_LIMIT = "=1000000000"


def compare(methods, **options):
    return ag.compare(
        PROBLEM, CLUSTERS, methods, **OPTIONS | {"target": TARGET} | options, threads=1
    )


def find_count(times, n, until_time=1e4):
    recipe, horizon = parse_recipe("test", f"m-sync:m={n}"), Horizon(None, until_time, 10)
    return find_busiest_count(recipe, ag.times.parse_times("test", times), n, horizon, 100_000, 0)


@pytest.mark.parametrize("seed", range(12))
def test_busiest_count_gives_the_most_gradients_of_all(seed):
    rng = np.random.default_rng(seed)
    n = int(rng.integers(2, 20))
    seconds = rng.choice(rng.uniform(1, 8, 3), n).round(3)
    times = "fixed:" + "/".join(map(str, seconds)) + ["", "+server:step=2"][seed % 2]
    ends = [
        ag.simulate(f"m-sync:m={m}", times, n_workers=n, steps=1).step_times[0]
        for m in range(1, n + 1)
    ]
    rates = np.arange(1, n + 1) / ends
    assert rates[find_count(times, n) - 1] == pytest.approx(rates.max())


def test_busiest_count_with_outages_is_nearly_the_best():
    times = "log-normal:scale=1,sigma=0.25+outages:uptime=40,downtime=10"
    runs = (ag.simulate(f"m-sync:m={m}", times, n_workers=8, until_time=3000) for m in range(1, 9))
    gradients = [m * trace.n_steps for m, trace in enumerate(runs, 1)]
    assert gradients[find_count(times, 8) - 1] > 0.85 * max(gradients)


@pytest.mark.parametrize(("until_time", "count"), [(5, 7), (0.5, 10)])
def test_busiest_count_if_no_round_ends(until_time, count):
    assert find_count(CLUSTERS, 10, until_time) == count


def test_busiest_count_of_many_workers():
    assert find_count("stragglers:share=0.25,slowdown=10", 4000) == 3000


@pytest.mark.parametrize("target", [TARGET, None])
def test_m_sync_tries_the_size_of_the_fast_cluster(target):
    trials = compare(["m-sync"], target=target).tuning.trials
    assert "m-sync:m=7" in {trial.recipe for trial in trials}


@pytest.fixture
def tune(monkeypatch):
    """Return a function that tunes for `get_time(stepsize, seed, whether there is a limit)`."""

    def run(get_time, methods, **options):
        def run_seeds(search, candidates, waiting, horizon):
            while waiting:
                seed = waiting.pop()
                for c in candidates:
                    is_limited = NO_LIMIT not in search.get_recipe(c.value).label and c.value
                    time = get_time(c.stepsize, seed % 1000, bool(is_limited))
                    score = RunScore(time, 0.1, 0) if time < math.inf else FAILED
                    search._runs[c, seed, horizon] = score
            yield []

        monkeypatch.setattr(halving.MethodSearch, "_run_seeds", run_seeds)
        return compare(methods, **options)

    return run


def get_time(stepsize, is_limited, lead):
    """The best time is 20 with a limit, at the stepsize 0.5, and 20 / `lead` without, at 0.01."""
    best, time = (0.5, 20) if is_limited else (0.01, 20 / lead)
    return time * (1 + math.log(stepsize / best) ** 2)


@pytest.mark.parametrize("method", ["ssp", "ringmaster"])
@pytest.mark.parametrize(("lead", "is_lifted"), [(1.3, True), (0.8, False)])
def test_limit_is_lifted_if_that_is_faster(tune, method, lead, is_lifted):
    result = tune(lambda rate, _, limit: get_time(rate, limit, lead), [method])
    (settings,), trials = result.tuning.settings, result.tuning.trials
    assert (NO_LIMIT in settings.recipe) == is_lifted
    assert abs(math.log2(settings.stepsize / (0.01 if is_lifted else 0.5))) < 0.5
    assert len({(t.recipe, t.stepsize, t.round) for t in trials}) == len(trials)
    assert not settings.parameter_edge or not is_lifted
    for text in (str(result), result.to_latex()):
        assert ("and is then pure." in " ".join(text.split())) == is_lifted


@pytest.mark.parametrize(
    ("method", "simpler"),
    [("ssp+top-k:k=1", "pure+top-k:k=1"), ("ringmaster:stop_stale=true+adam", "pure+adam")],
)
def test_method_without_a_limit_keeps_its_parts(tune, method, simpler):
    result = tune(lambda rate, _, limit: get_time(rate, limit, 2), [method])
    note = f"{method} is best without a limit, and is then {simpler}."
    assert note in result.rankings[0].notes()


@pytest.mark.parametrize("fails", ["with a limit", "without", "on a late seed"])
def test_failed_search_leaves_the_other_winner(tune, fails):
    def get(stepsize, seed, is_limited):
        has_failed = seed == 15 if "seed" in fails else is_limited == ("limit" in fails)
        return math.inf if has_failed else get_time(stepsize, is_limited, 0.8)

    (settings,) = tune(get, ["ssp"]).tuning.settings
    assert settings.stepsize is not None
    assert (NO_LIMIT in settings.recipe) == (fails == "with a limit")


@pytest.mark.slow
def test_precise_tries_no_limit_without_a_second_search(tune):
    result = tune(lambda rate, _, limit: get_time(rate, limit, 2), ["ssp"], precise=True)
    rounds = {trial.round for trial in result.tuning.trials if NO_LIMIT in trial.recipe}
    assert (8 in rounds, 2 in rounds) == (True, False)


@pytest.mark.slow
def test_result_depends_on_no_other_method_and_resumes(tmp_path):
    alone = compare(["ssp"], out=tmp_path).tuning
    both = compare(["ssp", "pure"], out=tmp_path, resume=True).tuning
    fresh = compare(["pure", "m-sync", "ssp"]).tuning
    assert any(NO_LIMIT in trial.recipe for trial in alone.trials)
    for other in (both, fresh):
        trials = [trial for trial in other.trials if trial.method == "ssp"]
        assert repr(trials) == repr(alone.trials)  # a diverged trial holds NaN


@pytest.mark.parametrize(
    ("method", "searches"), [("ringmaster", 2), ("ssp", 2), ("ssp:staleness=3", 1), ("aced", 1)]
)
def test_estimate_counts_the_second_search(method, searches, monkeypatch):
    def count_runs(method):
        settings = ComparisonSettings(PROBLEM, CLUSTERS, [method], **OPTIONS, target=TARGET)
        return count_tuning_runs(make_plan(settings, {}))

    both, plain = count_runs(method), count_runs("pure")
    monkeypatch.setattr(ComparisonPlan, "get_second_space", lambda *_: None)
    assert both - count_runs(method) == (searches - 1) * plain
