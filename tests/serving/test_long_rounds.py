"""Rounds of many steps, with the real server and workers in virtual time."""

import time
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad.methods.parts.encoders import wire_formats
from asgrad.serving.fused_exchange import add_scaled, load_difference
from asgrad.serving.round_table import describe_rounds
from asgrad.serving.server import own_data
from asgrad.serving.server.long_rounds import compute_momentum
from asgrad.serving.server.run_folder import WorkerStatistics, read_served_json, verify_served_run
from asgrad.serving.server.settings import DEFAULT_RECIPE, choose_settings
from asgrad.serving.worker.replica import Replica

pytestmark = pytest.mark.slow

STEP = 0.01
SLOW_EXCHANGE = {"encode": STEP, "load": STEP / 2, "latency": 2 * STEP}


def walk(slowdown, positions):
    """Lower one weight by 1 per step, and leave the others alone."""
    model = torch.nn.ParameterList([torch.tensor([0.0, -0.0, 0.3])])
    with ag.join(model, samples_per_step=1, reseed=False) as worker:
        while not worker.done:
            time.sleep(STEP * slowdown)
            model[0].data[0] -= 1
            worker.step()
            positions.append((worker.progress, model[0].data[0].item()))


@pytest.fixture
def serve(virtual, tmp_path):
    """Return a function for a run of `walk`, and the speed of the model relative to worker 0."""

    def serve(slowdowns, costs, until_time=12.0, loop=walk, **options):
        logs = [[] for _ in slowdowns]
        loops = [partial(loop, *pair) for pair in zip(slowdowns, logs, strict=True)]
        run = virtual.serve_threads(
            tmp_path, loops, costs=virtual.Costs(**costs), until_time=until_time, decay=0, **options
        )
        positions = [position for progress, position in logs[0] if 0.5 < progress < 1]
        return run, -np.polyfit(np.arange(len(positions)), positions, 1)[0]

    return serve


@pytest.mark.parametrize("is_fused", [True, False], ids=["CPU", "as on a GPU"])
def test_long_rounds_gain_momentum_and_replay_exactly(serve, monkeypatch, is_fused):
    if not is_fused:
        monkeypatch.setattr("asgrad.serving.worker.replica.view_as_arrays", lambda *_: [])
    run, speed = serve((1, 1, 2), SLOW_EXCHANGE)
    fastest = run.workers[0]
    assert speed == pytest.approx(2.5**0.5, rel=0.05)
    assert fastest.momentum == pytest.approx(1 - 2.25 / 2.5**1.5, abs=0.01)
    assert fastest.n_updates - 8 <= fastest.n_adapted < fastest.n_updates
    assert 4 <= fastest.delay_steps <= 7  # two latencies, and the wait for the other workers
    assert np.median(np.diff(run.trace.step_times)) > 30 * STEP
    assert read_served_json(run.folder)["settings"]["adapts"]
    assert verify_served_run(run.folder)[-1] == run.trace.n_steps
    assert run.result.model[1:].tobytes() == np.float32([-0.0, 0.3]).tobytes()


@pytest.mark.parametrize(
    ("slowdowns", "costs", "options"),
    [
        ((1, 1, 2), {"encode": STEP / 2, "latency": STEP}, {}),
        ((1,), SLOW_EXCHANGE, {}),
        ((1, 1), SLOW_EXCHANGE, {"recipe": DEFAULT_RECIPE}),
    ],
    ids=["short rounds", "one worker", "explicit recipe"],
)
def test_other_runs_move_as_fast_as_their_fastest_worker(serve, slowdowns, costs, options):
    run, speed = serve(slowdowns, costs, until_time=5.0, **options)
    assert speed == pytest.approx(1, rel=0.05)
    assert not any(worker.n_adapted or worker.momentum for worker in run.workers)
    assert "steps per round" in repr(run)


def costs_of_a_gpu(receive):
    steps = {"encode": 3, "load": 2.5, "receive": receive, "step": 1.7, "latency": 0.2}
    return {name: n * STEP for name, n in steps.items()}


@pytest.mark.long
@pytest.mark.parametrize("slowdowns", [(1, 1, 2, 4), (4, 1, 3, 1), (1, 1.1, 1.2, 1.3), (1, 6)])
@pytest.mark.parametrize("receive", [0.7, 3.5])
def test_workers_soon_share_every_server_step(serve, slowdowns, receive):
    run, _ = serve(slowdowns, costs_of_a_gpu(receive), until_time=7.5)
    jobs = run.trace.jobs
    _, sizes = np.unique(jobs.read_step[jobs.assign_time > 2.5], return_counts=True)
    assert set(sizes) == {len(slowdowns)}
    assert np.diff(run.trace.step_times)[-5:] == pytest.approx(8 * 5.5 * STEP, rel=0.2)


@pytest.mark.parametrize("until_time", [5.0, 5.15, 5.3])
def test_last_round_ends_just_before_the_time_limit(serve, until_time):
    run, _ = serve((1, 1, 2, 4), costs_of_a_gpu(0.7), until_time=until_time)
    assert until_time - 10 * STEP < run.trace.step_times[-1] < until_time


def test_first_long_rounds_have_no_momentum(serve):
    run, _ = serve((1, 1, 2, 4), costs_of_a_gpu(0.7), until_time=1.4)
    assert run.workers[0].n_adapted
    assert not any(worker.momentum for worker in run.workers)
    assert describe_rounds(run.workers)[0].endswith("were adapted to fast steps.")


@pytest.mark.long
@pytest.mark.parametrize("pause", [0.0, 1.0])
def test_long_rounds_recover_from_a_failed_worker(serve, monkeypatch, pause):
    step = ag.serving.Worker.step
    failed = []

    def fail_once(worker):
        if worker.index == 2 and worker.progress > 0.25 and not failed:
            failed.append(worker._state.run.status.momentum)
            raise ZeroDivisionError
        step(worker)

    def walk_again(slowdown, positions):
        try:
            walk(slowdown, positions)
        except ZeroDivisionError:
            time.sleep(pause)
            walk(slowdown, positions)

    monkeypatch.setattr(ag.serving.Worker, "step", fail_once)
    run, speed = serve((1, 1, 1), SLOW_EXCHANGE, until_time=20.0, loop=walk_again)
    assert failed[0] > 0
    assert [worker.n_joined for worker in run.workers] == [1, 1, 2]
    assert speed == pytest.approx(3**0.5, rel=0.05)
    assert verify_served_run(run.folder)[-1] == run.trace.n_steps


def test_worker_with_costly_exchanges_keeps_up(serve, monkeypatch):
    load = Replica.load

    def load_slowly(replica, job, *arguments):
        if not job.status.is_leader:
            time.sleep(12 * STEP)
        load(replica, job, *arguments)

    monkeypatch.setattr(Replica, "load", load_slowly)
    run, speed = serve((1, 1), costs_of_a_gpu(0.7))
    jobs = run.trace.jobs
    _, sizes = np.unique(jobs.read_step[jobs.assign_time > 4], return_counts=True)
    assert set(sizes) == {2}
    # Rounds of four times its cost leave it 52.5 of 70 steps, and the other worker 64.5.
    assert np.diff(run.trace.step_times)[-5:] == pytest.approx(70 * STEP, rel=0.1)
    assert speed == pytest.approx((1 + 52.5 / 64.5) ** 0.5, rel=0.05)


@pytest.mark.parametrize("overrides", [{"stepsize": 1.0}, {"own_data": True}, {"overlap": False}])
def test_explicit_options_turn_adaptation_off(overrides):
    assert not choose_settings(None, None, overrides)[0].adapts


@pytest.mark.parametrize("stored", [{}, {"adapts": False}, {"adapts": True}])
def test_resumed_run_keeps_its_choice(stored):
    settings, _ = choose_settings(None, {"recipe": DEFAULT_RECIPE} | stored, {})
    assert settings.adapts == stored.get("adapts", False)


@pytest.mark.parametrize(("n_workers", "expected"), [(1, 0), (2, 1 - 0.5**0.5), (4, 0.5), (9, 0.5)])
def test_momentum_of_equal_workers(n_workers, expected):
    assert compute_momentum([1.0] * n_workers) == pytest.approx(expected)


@pytest.mark.parametrize("format", ["int2z", "int8", "bf16"])
def test_momentum_matches_decoding(format):
    values = np.random.default_rng(0).standard_normal(2500, np.float32)
    payload = np.empty(wire_formats.payload_bytes(format, values.size), np.uint8)
    wire_formats.encode_with_feedback(format, values.copy(), payload)
    decoded = np.zeros_like(values)
    wire_formats.add_decoded(format, payload, decoded)
    expected = values - decoded / 2
    sent = values.copy()
    add_scaled(format, payload, -0.5, values)
    np.testing.assert_array_equal(values, expected)
    y = sent + 1
    load_difference(format, payload, np.split(y, [700, 1500]), np.zeros_like(y), sent, momentum=0.5)
    np.testing.assert_allclose(y, 1 + 1.5 * decoded, atol=1e-6)


def test_warning_needs_long_rounds_and_several_workers():
    old = WorkerStatistics(steps=800, n_updates=20)
    assert describe_rounds([]) == []
    assert describe_rounds([old]) == ["Rounds: 40.0 steps per round."]
    assert "gain little" in describe_rounds([old, old])[1]
    assert len(describe_rounds([replace(old, steps=200)] * 2)) == 1
    many = replace(old, steps=4000, n_updates=100, delay_steps=7.0)
    assert len(describe_rounds([many, old])) == 2
    assert len(describe_rounds([replace(many, momentum=0.5), old])) == 1
    assert len(describe_rounds([replace(many, momentum=0.5, n_adapted=3), old])) == 2
    assert describe_rounds([replace(many, momentum=0.5, n_adapted=95), old]) == [
        "Rounds: 40.0 steps per round, with a delay of 7.0 steps. 95 of 100 were adapted to fast "
        "steps, with outer momentum 0.50."
    ]


def descend(rank, distance, dim=4096):
    """Run SGD on a noisy quadratic whose minimum is at `rank` times `distance`."""
    model = torch.nn.ParameterList([torch.zeros(dim)])
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    generator = torch.Generator().manual_seed(rank)
    with ag.join(model, optimizer, samples_per_step=1, reseed=False) as worker:
        while not worker.done:
            time.sleep(STEP * (1 + rank))
            model[0].grad = model[0].data - rank * distance + torch.randn(dim, generator=generator)
            optimizer.step()


@pytest.mark.parametrize("distance", [0, 1])
def test_unequal_data_end_the_adaptation_within_few_long_rounds(virtual, tmp_path, distance):
    loops = [partial(descend, rank, distance) for rank in range(2)]
    costs = virtual.Costs(**costs_of_a_gpu(0.7))
    run = virtual.serve_threads(tmp_path, loops, costs=costs, until_time=4.0)
    assert any(worker.data_differ for worker in run.workers) == bool(distance)
    assert run.workers[0].own_data_rule == ("cautious correction" if distance else "")
    jobs = run.trace.jobs
    if distance:
        assert run.workers[0].n_adapted <= 4
        assert np.median(jobs.work[jobs.worker == 0][-5:]) <= 10
    else:
        assert run.workers[0].n_adapted >= 7  # of nine rounds of 44 steps


@pytest.mark.parametrize(
    ("cost", "is_stored", "n_steps", "factor"),
    [(0.5, False, 4.5, 1), (4, False, 10, 1), (20, False, 20, 0.5), (4, True, 10, 1)],
)
def test_own_data_shortens_long_rounds_and_lowers_its_gain(
    virtual, tmp_path, monkeypatch, cost, is_stored, n_steps, factor
):
    gains = []
    load = Replica.load

    def record_gain(replica, job, *arguments):
        if job.correction and job.correction.gains is not None:
            gains.append(job.correction.gains[0])
        load(replica, job, *arguments)

    monkeypatch.setattr(Replica, "load", record_gain)
    monkeypatch.setattr(own_data, "compute_gains", lambda *_: np.ones(1))
    loops = [partial(descend, rank, 1, dim=2) for rank in range(2)]
    costs = virtual.Costs(encode=cost * STEP, latency=STEP / 10)
    options = {"gradient_correction": True, "stepsize": 1.0} if is_stored else {"own_data": True}
    run = virtual.serve_threads(tmp_path, loops, costs=costs, steps=16, **options)
    jobs = run.trace.jobs
    assert np.median(jobs.work[jobs.worker == 0][-5:]) == pytest.approx(n_steps, abs=1)
    assert gains[-1] == pytest.approx(factor, rel=0.1)
