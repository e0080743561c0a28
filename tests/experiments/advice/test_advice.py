"""Advice: what suits some workers, by races and by theory."""

from __future__ import annotations

import math
import re

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs.keys import BASELINE, paces
from asgrad.experiments.advice import tuning as race
from asgrad.experiments.advice.advice import _end_of, _leaves
from asgrad.experiments.advice.candidates import candidates, decentralized_candidates
from asgrad.experiments.advice.prediction import StepComplexity, time_of_step
from asgrad.experiments.advice.ranking import Choice
from asgrad.recipes import parse_recipe
from asgrad.times import parse_times


@pytest.fixture(scope="module")
def advice():
    """Of four workers, one a hundred times slower than the others, without noise.

    However slow this machine is, nothing is cut.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(race, "_BUDGET", 1e9)
        return ag.advise("fixed:scale=1/1/1/100", noise_ratio=0.0)


def test_one_slow_worker_is_not_waited_for(advice):
    """Synchronous SGD takes 100 s a step, three workers alone 1 s: it cannot be the fastest."""
    assert advice.best.recipe != BASELINE
    assert advice.best == advice.ranking[0]
    assert advice.baseline.time > 30 * advice.best.time
    assert advice.baseline.n_seeds == advice.best.n_seeds == 15
    np.testing.assert_allclose(advice.paces, [1, 1, 1, 100])
    assert 0.5 * advice.best.time < advice.limit <= advice.best.time
    assert "Worker 3 takes 100 times as long as worker 0" in advice.reasons[1]


def test_the_recommended_run_gets_there_when_it_is_said(advice):
    """Simulated and replayed anew, with the recipe and stepsize as they stand in the advice."""
    problem = ag.problems.Quadratic(np.geomspace(0.01, 1, 30), n_workers=4)  # what stands in
    best = advice.best
    trace = ag.simulate(best.recipe, "fixed:scale=1/1/1/100", n_workers=4, until_time=2 * best.most)
    result = ag.replay(trace, problem, best.stepsize, evaluations=trace.n_steps)
    reached = result.times[result.gradient_norm[:, 0] <= advice.target][0]
    assert 0.9 * best.least <= reached <= best.most


def test_synchronous_sgd_is_recommended_within_the_margin():
    """Equal workers gain nothing: it is as fast at 1.8/L, between two stepsizes of the grid."""
    found = ag.advise("fixed", n_workers=4, noise_ratio=0.0)
    assert found.best == found.baseline
    assert found.best.time <= 1.1 * found.ranking[0].time
    assert "about as fast" in found.reasons[1]


@pytest.mark.parametrize(
    ("bandwidth", "said"),
    [(60, "times as long"), (1e9, "times as fast|about as long")],
)
def test_without_a_server_it_says_whether_one_would_be_faster(bandwidth, said):
    """A model has 30 numbers, 240 bytes: 4 s on the server's link, one worker after the other."""
    links = f"links:latency=0,bandwidth=1e9,server_bandwidth={bandwidth:g}"
    same = bandwidth == 60
    found = ag.advise(f"fixed+{links}", n_workers=4, noise_ratio=0.0, graph="ring", same_data=same)
    method = parse_recipe("test", found.best.recipe).method
    assert isinstance(method, ag.gossip.Gossip)
    assert ("corrects for that" in found.reasons[-1]) == (not same and not method.strays_by_steps)
    assert re.search(said, found.reasons[0])
    assert (found.baseline.time > 10 * found.best.time) == same
    np.testing.assert_allclose(found.paces, 1, rtol=1e-6)  # no server's link is in the way
    assert "diameter 2" in found.reasons[1]


def test_candidates_on_a_graph():
    """R = ⌈½ ln 16/√(1 − λ)⌉ = 8 on a ring with ½–¼–¼, λ = ½ + ½ cos(π/8); half, and twice."""
    rounds = [
        text.partition("rounds=")[2]
        for text in decentralized_candidates("ring", 16)
        if "detag" in text
    ]
    assert rounds == ["1", "4", "8", "16"]
    assert decentralized_candidates("ring", 1) == ["d-psgd"]


def test_one_worker_has_no_choice():
    """There every method is plain SGD."""
    found = ag.advise("fixed", n_workers=1)
    assert [choice.recipe for choice in found.ranking] == [BASELINE]
    assert found.reasons == ("With one worker every method is plain SGD.",)


@pytest.mark.parametrize("n_workers", [1, 2, 3, 4, 10, 50])
def test_candidates_fit_their_workers(n_workers):
    """Each begins a run of so many workers, and none stands there twice."""
    found = candidates(n_workers)
    assert found[0] == BASELINE
    recipes = [parse_recipe("test", text) for text in found]
    assert len({recipe.label for recipe in recipes}) == len(found)
    for recipe in recipes:
        recipe.method.begin(n_workers, 0)


def test_pace_counts_what_comes_beside_the_gradient():
    """A model travels for half a second and so does its gradient; who is away never answers."""
    times = parse_times("test", "fixed:scale=1/3/1+links:latency=0.5+away:workers=2")
    np.testing.assert_allclose(paces(times, 3), [2, 4, math.inf])


@pytest.mark.parametrize(
    ("method", "back", "gone"),
    [
        ("sync", 14, math.inf),
        ("malenia:batch=1,stop_stale=true", 14, math.inf),
        ("ringleader", None, math.inf),
        ("pure", 4, 4),
        ("m-sync:m=1", 7, 7),
    ],
)
def test_who_waits_for_everybody_never_steps_again(method, back, gone):
    """Two workers of 1 s, one away from 3.5 to 10 s, or for good: when is the seventh step?

    With everybody's gradients steps are at 1, 2, 3, then 11 to 14; `pure` takes two a second to
    3 s, and the first of two is there every second whoever is gone.
    """
    for ends, moment in (10, back), (math.inf, gone):
        times = parse_times("test", (ag.times.Fixed(), ag.times.ScheduledOutages(1, 3.5, ends)))
        assert moment is None or time_of_step(method, times, 2, 7) == moment


def test_demand_follows_from_two_batches():
    """K = A + B/b: with A = 10 and B = 100, K_1 = 110 and K_10 = 20."""
    demand = StepComplexity.of(110, 20, 10)
    assert (demand.rounds, demand.gradients) == (10, 100)
    # 110 gradients at 1 + 1/2 a second, or 10 rounds of the fastest
    assert demand.least_time(np.array([1.0, 2.0])) == pytest.approx(110 / 1.5)
    assert demand.least_rounds(3, 4) == 10 * 3 + 100 / 4
    assert StepComplexity(10, 0).least_time(np.array([2.0, 2.0, 2.0])) == 20
    # The faster of two goes after 10 s with 10 gradients; the other has 15 when it is 30 s.
    assert StepComplexity(1, 24).least_time(np.array([2.0, 1.0]), np.array([np.inf, 10.0])) == 30
    assert StepComplexity.of(7, 7, 1) == StepComplexity(1, 6)


@pytest.mark.parametrize(
    ("demand", "steps"), [(StepComplexity(1, 4000), 1000), (StepComplexity(50, 0), 50)]
)
def test_predicted_time_is_that_of_the_descent_lemma(demand, steps):
    """A + B/b steps where noise decides, or where there is none; here b = 4, 3 s a step."""
    trace = ag.simulate("sync", "fixed:scale=1/1/1/3", n_workers=4, steps=5)
    assert demand.predicted_time("sync", trace, differ=True) == pytest.approx(3 * steps, rel=0.03)
    assert math.isnan(demand.predicted_time("m-sync:m=2", trace, differ=True))


def test_synchronous_sgd_is_as_slow_as_its_slowest_worker():
    """Also where it was too slow for the race. One that is gone never answers."""
    problem, times = ag.problems.Tridiagonal(3, n_workers=3), ag.times.Fixed((1.0, 1.0, 50.0))
    assert _end_of(7.0, times, problem) == 350
    gone = parse_times("test", (times, ag.times.ScheduledOutages(2, 60.0)))
    assert _end_of(1.0, gone, problem) == 50
    assert _end_of(7.0, gone, problem) == math.inf
    np.testing.assert_array_equal(_leaves(gone, problem, 70.0), [math.inf, math.inf, 60.0])
    np.testing.assert_array_equal(_leaves(gone, problem, 50.0), [math.inf] * 3)
    slow = parse_times("test", "fixed+links:bandwidth=9+away:workers=1,begins=2")
    np.testing.assert_array_equal(_leaves(slow, problem, 3.0), [math.inf, 2.0, math.inf])


def test_how_long_runs_must_be_at_least():
    """From 1 to e⁻² in 2 s, and to e⁻³ in 4 s: at half a unit a second e⁻¹⁰ takes 14 s more."""
    runs = race.Tuner(PROBLEM, math.exp(-10), None, None, None, None)
    before, now = (2.0, math.exp(-2)), (4.0, math.exp(-3))
    assert runs._least_horizon(before, now) == pytest.approx(18)
    assert runs._least_horizon((0.0, math.nan), now) == 4  # nothing is known of the first run
    assert runs._least_horizon(now, (8.0, math.exp(-10))) == 8  # it is there


@pytest.fixture
def heats(monkeypatch):
    """How many methods ran in each heat, on a clock that runs a second a method, of 100 in all."""
    spent, heats, compare = [0.0], [], race.compare

    def slow(problem, times, recipes, **options):
        heats.append(len(recipes))
        spent[0] += len(recipes)
        return compare(problem, times, recipes, **options)

    monkeypatch.setattr(race, "compare", slow)
    monkeypatch.setattr(race.CpuBudget, "left", property(lambda self: self.seconds - spent[0]))
    monkeypatch.setattr(race, "_BUDGET", 100.0)
    return heats


def test_what_is_simplest_runs_again_whatever_a_few_seeds_say(monkeypatch):
    """`pure` and `sync` came last of ten in the first heat."""
    others = [f"rennala:batch={size}" for size in range(1, 9)]
    ran = []

    def heat(self, times, recipes, horizon, seeds, grid):
        ran.append(list(recipes))
        standings = [
            race.TunedRecipe(recipe, 1.0, 1.0 + place, 1.0, 1.0, len(seeds), None)
            for place, recipe in enumerate(recipes)
        ]
        return race.TuningRound(standings, 2.0, 0.0)

    monkeypatch.setattr(race.Tuner, "_until_reached", heat)
    monkeypatch.setattr(race.Tuner, "_prepare", lambda *arguments: None)
    runs = race.Tuner(PROBLEM, 0.1, None, None, None, None)
    runs.run(ag.times.Fixed(), [*others, "pure", "sync"], 2.0)
    assert ran[1] == [*others[:5], "sync", "pure"]


def _standings(recipes, n_seeds, first=1.0):
    """Standings a second apart."""
    return [
        race.TunedRecipe(recipe, 1.0, first + place, 1.0, 1.0, n_seeds, None)
        for place, recipe in enumerate(recipes)
    ]


@pytest.mark.parametrize("is_luck", [False, True])
@pytest.mark.parametrize(("time", "place"), [(0.5, 0), (1.5, 1), (9.0, 3)])
def test_without_a_server_synchronous_sgd_runs_beside_the_others(monkeypatch, is_luck, time, place):
    """It is told of in any case, and never is what ends a heat: nobody asked for a server."""
    recipes, ran = ["d2", "dsgt", "ad-psgd"], []

    def heat(self, times, recipes, horizon, seeds, grid):
        ran.append(list(recipes))
        if is_luck and len(ran) == 2:
            raise race._NotReachedError("nobody")
        return race.TuningRound(_standings(recipes, len(seeds)), 2.0, 0.0)

    monkeypatch.setattr(race.Tuner, "_until_reached", heat)
    monkeypatch.setattr(race.Tuner, "_prepare", lambda *arguments: None)
    monkeypatch.setattr(race.Tuner, "_compare", lambda self, times, recipes, *options: recipes)
    monkeypatch.setattr(race.Tuner, "_standings", lambda self, found: _standings(found, 3, time))
    found = race.Tuner(PROBLEM, 0.1, None, None, None, None).run(ag.times.Fixed(), recipes, 2.0)
    assert ran == [recipes, recipes]
    assert [each.recipe for each in found] == [*recipes[:place], "sync", *recipes[place:]]


def test_a_time_may_be_enough_only_between_the_stepsizes_of_the_first_grid():
    """∇f = (x₁, x₂/4) from ones, ten steps: γ = 1 leaves ¼ (3/4)¹⁰ = 0.014, 2 goes on for ever, and
    √2 leaves ¼ (1 − √2/4)¹⁰ = 0.0032. At γ = 1 it takes 13 steps to 0.007, 1 s each.
    """
    rows = np.diag([math.sqrt(2), math.sqrt(0.5)])  # f = (x₁² + x₂²/4)/2
    problem = ag.problems.LeastSquares(rows, [0.0, 0.0], n_workers=1, x0="ones")
    found = ag.advise("fixed", problem, 0.007, until_time=10.0)
    assert found.best.time <= 10
    np.testing.assert_allclose(found.best.stepsize, math.sqrt(2))


def test_a_target_below_all_noise_is_given_up_at_once(heats):
    """Noise of 1 a coordinate: to average it to 10⁻¹² takes 10²⁴ gradients. Three heats tell."""
    noisy = ag.problems.Tridiagonal(8, n_workers=3, noise=1.0, x0="ones")
    with pytest.raises(ag.AsgradError, match=r"no method and stepsize reaches ‖∇f‖ ≤ 1e-12"):
        ag.advise("linear", noisy, 1e-12)
    assert len(heats) <= 4  # in the first all is compiled


def test_a_longer_heat_is_for_as_many_as_there_is_time_for(monkeypatch):
    """Of 20 s a heat may take half. Four times as long as one of 26 methods and 8 s is 32 s, for 8
    of them 10 s; of one of 20 s 3 would be left, which is no race."""
    monkeypatch.setattr(race.CpuBudget, "left", race._ASIDE + 20.0)
    runs = race.Tuner(PROBLEM, 0.1, None, None, None, None)
    assert [runs._affordable(26, took, 4.0) for took in (0.1, 8.0, 20.0)] == [26, 8, 0]


def test_advice_says_what_was_cut(heats):
    """The farthest are given up."""
    problem = ag.problems.Quadratic(np.geomspace(0.01, 1, 30), n_workers=4, noise=0.01)
    found = ag.advise("linear", problem, 0.02)
    assert heats[0] == len(found.ranking) == len(candidates(4))
    assert heats[2] < heats[0]  # after one in which all is compiled
    assert found.baseline in found.ranking
    (said,) = found.assumptions
    assert re.search(r"half a minute: \d+ methods far from the target were given up", said)
    assert said in " ".join(str(found).split())


def test_a_target_that_only_luck_reaches_is_said_to_be_one(monkeypatch, heats):
    """Runs with other seeds never get there: the first heat stands, and that is said."""
    compare = race.compare

    def unlucky(problem, times, recipes, *, target, seeds, **options):
        later = set(seeds) & set(race._FINAL_SEEDS) and len(recipes) > 1
        target = 1e-300 if later else target
        return compare(problem, times, recipes, target=target, seeds=seeds, **options)

    monkeypatch.setattr(race, "compare", unlucky)
    found = ag.advise("linear", n_workers=3)
    assert math.isfinite(found.best.time)
    assert "noise decides whether this target is reached" in " ".join(found.assumptions)


PROBLEM = ag.problems.Tridiagonal(8, n_workers=3)
LINE = ag.problems.Quadratic([1.0], n_workers=3)  # ∇f = x − b
SOLVED = ag.problems.Quadratic([1.0], n_workers=3, x0=-LINE.full_gradient(np.zeros(1)))


@pytest.mark.parametrize(
    ("arguments", "options", "said"),
    [
        (["linear"], {}, "say how many workers there are: n_workers=10"),
        (["linear", PROBLEM, 100.0], {}, "it is met already"),
        (["linear", SOLVED], {}, "∇f is 0 where the problem starts; give it another x0"),
        (["linear", PROBLEM, -1.0], {}, "target must be finite and > 0"),
        (["linear", PROBLEM], {"n_workers": 4}, "n_workers must be the problem's, 3, got 4"),
        (["linear", None, 0.1], {"n_workers": 4}, "a target is one of a problem"),
        (["linear", PROBLEM], {"noise_ratio": 1.0}, "where there is no problem; leave them out"),
        (["linear", PROBLEM], {"same_data": False}, "where there is no problem; leave them out"),
        (
            ["linear", PROBLEM, 1e-3],
            {"until_time": 5.0},
            "within 5 s of these workers; the nearest",
        ),
        (["fixed+away:workers=1"], {"n_workers": 3}, "worker 1 hardly or never does; leave it out"),
        (["linar"], {"n_workers": 4}, "Did you mean 'linear'"),
        (["linear"], {"n_workers": 4, "graph": "edges:0/1/2/3"}, "^Edges: the graph must be conn"),
        (["linear", "digits"], {}, "problem must be a Problem"),
    ],
)
def test_bad_questions_are_refused(arguments, options, said):
    """With what is wrong, and what can be asked instead."""
    with pytest.raises(ag.AsgradError, match=said):
        ag.advise(*arguments, **options)


def test_idle_time_is_that_of_whole_rounds():
    """Workers of 1, 2 and 3 s wait 2 + 1 of 9 s a round, also where the last has only begun."""
    trace = ag.simulate("sync", "linear", n_workers=3, until_time=10)
    standing = race.TunedRecipe("sync", 1.0, 9.0, 9.0, 9.0, 1, trace)
    assert Choice.of(standing, None, False, None).idle == pytest.approx(1 / 3)


def test_rounds_that_are_too_long_for_the_race_have_their_idle_time(monkeypatch):
    """In a round of 1000 s four workers compute for 1021."""
    monkeypatch.setattr(race, "_BUDGET", 1e9)
    found = ag.advise("fixed:1/10/10/1000", noise_ratio=0.0)
    (sync,) = (each for each in found.ranking if each.recipe == BASELINE)
    assert sync.idle == pytest.approx(1 - 1021 / 4000)
    assert math.isfinite(sync.predicted)
