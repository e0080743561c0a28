"""Tests of `+server`: steps that take time, and workers that finish canceled jobs."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.times import ServerTime
from asgrad.times.base import LINK, SERVER_LINK
from support.link_settings import DIM, draw_setting, train

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draw_server(seed):
    rng = np.random.default_rng([seed, 1])
    return ServerTime(rng.choice([0, 0.3, 3]) * rng.random(), bool(rng.random() < 0.2))


def test_sync_pays_once_per_round_and_keeps_its_limit():
    trace = ag.simulate("sync", "fixed+server:step=0.5", n_workers=4, until_time=5.9)
    assert (trace.step_times.tolist(), trace.header.end_time) == ([1.5, 3, 4.5], 5.9)


@pytest.mark.parametrize(
    ("times", "starts"),
    [
        ("2/3+server", [0, 3, 6]),
        ("2/3+server:interrupts=true", [0, 2, 4]),
        ("2/inf+server", [0]),
        ("2/inf+server+away:workers=1,begins=2.5,ends=4.5", [0, 4.5]),
    ],
)
def test_worker_finishes_canceled_job(times, starts):
    trace = ag.simulate("m-sync:m=1", f"fixed:{times}", n_workers=2, steps=4)
    own = trace.jobs.start_time[trace.jobs.worker == 1]
    assert np.unique(own[np.isfinite(own)])[:3].tolist() == starts
    assert train("m-sync:m=1", f"fixed:{times}", steps=4).trace.equals(trace)


@pytest.mark.parametrize("seed", range(80))
def test_random_settings_match_an_independent_event_simulation(seed):
    recipe, times, n, predict = draw_setting(seed)
    server = draw_server(seed)
    trace = ag.simulate(recipe, (times, server), n_workers=n, until_time=120, seed=seed)
    jobs, rows = trace.jobs, trace.contributions
    created = [0.0]
    for step in range(trace.n_steps):
        decided = jobs.arrival_time[rows.job[rows.first_step == step]].max()
        created.append(max(created[-1], decided) + server.step)
    assert_allclose(trace.step_times, created[1:], rtol=1e-12)
    assert 0 < created[-1] <= 120
    failures = zip(trace.absences.worker, trace.absences.begin_time, strict=True)
    expected, done = predict(jobs, created, server.interrupts, failures), jobs.delivered
    actual = np.array([jobs.start_time, jobs.finish_time, jobs.arrival_time])
    assert_allclose(actual[:, done], expected[:, done], rtol=1e-10)
    missed = expected[2, np.isnan(jobs.arrival_time)]
    assert not (np.maximum(missed, created[-1]) + server.step < 120).any()


@pytest.mark.parametrize("seed", range(36))
def test_resumed_training_matches_simulation_and_replay(seed):
    recipe, times, n, _ = draw_setting(seed)
    times, limit = (times, draw_server(seed)), ("jobs", "steps", "until_time")[seed % 3]
    if seed % 4 == 0:
        recipe = ("rounds:seconds=2", "mindflayer", "m-sync:m=1+top-k:k=9")[seed // 12 % 3]
    if seed % 5 == 0:
        times = "fixed:scale=linear+server:step=0.5"  # events are simultaneous
    options = {"seed": seed, "checkpoints": ag.Checkpoints("saved"), "evaluate_every": 1.5}
    for value in (11, 12, 30):
        run = train(recipe, times, n, resume=value > 11, **options, **{limit: value})
        expected = ag.simulate(recipe, times, n_workers=n, seed=seed, **{limit: value})
        assert run.trace.equals(expected)
        assert run.trace.header.end_time == expected.header.end_time
    assert_array_equal(run.steps, np.searchsorted(expected.step_times, run.times, "right"))
    assert ag.Trace.load(run.trace.save("trace")).equals(expected)
    replayed = ag.replay(expected, ag.problems.Tridiagonal(DIM, n_workers=n), 0.01)
    assert_array_equal(replayed.models[:, 0], run.model)


def test_callback_and_summary_have_the_times_of_completed_steps():
    times, seen = "fixed+server:step=2", []
    train("pure", times, steps=3, on_step=lambda step, now: seen.append(now))
    assert seen == [3, 5, 7]
    assert ag.simulate("pure", times, n_workers=2, steps=3, record=False).end_time == 7


@pytest.mark.parametrize("method", ["d-psgd", "ad-psgd", "defacto", "hogwild", "leashed"])
def test_method_without_server_is_rejected(method):
    with pytest.raises(ag.AsgradError, match="server:step=1 needs a method with a server"):
        ag.simulate(method, "fixed+server:step=1", n_workers=4, steps=1)


@pytest.mark.parametrize("value", ["step=-1", "step=nan", "step=inf", "step=1ms", "interrupts=2"])
def test_invalid_value_is_rejected(value):
    with pytest.raises(ag.AsgradError, match=value.partition("=")[0]):
        ag.simulate("pure", f"fixed+server:{value}", n_workers=2, steps=1)


def test_condition_that_builds_links_combines_in_either_order():
    class Wire(ag.times.Condition):
        def add_to(self, clock, n_workers):
            links = np.array([(1, 2, 0, 0, 0, -1, -1, np.inf, -1)] * n_workers, LINK)
            server = np.array([(0, 0, -1, -1, -1)] * 2, SERVER_LINK)
            return clock._replace(links=links, server=server)

    for times in [("fixed", Wire(), ServerTime(1)), ("fixed", ServerTime(1), Wire())]:
        assert ag.simulate("sync", times, n_workers=2, steps=2).step_times.tolist() == [5, 10]
