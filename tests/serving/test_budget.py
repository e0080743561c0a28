"""One budget for all workers: progress, schedules, the decay of updates, and the final model."""

import copy
import math
import time
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.serving.server.run_folder import verify_served_run
from asgrad.serving.server.settings import DEFAULT_RECIPE, choose_settings
from asgrad.serving.worker.pacing import Pacer
from asgrad.serving.worker.schedule import FollowingScheduler

pytestmark = pytest.mark.slow

EVERY_STEP = "sync+local-steps:n=1"
EXACT_DEFAULT = "rounds:max_delay=1000,weights=share,steps=2,overlap=true"


def make_loop(lr=1.0):
    """Return a model, its optimizer, and a step that raises its weight by the learning rate."""
    model = torch.nn.Linear(1, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr)

    def step(pause=0.0):
        optimizer.zero_grad()
        (-model(torch.ones(4, 1).double()).mean()).backward()
        time.sleep(pause)
        optimizer.step()

    return model, optimizer, step


def test_updates_fade_over_the_end_of_the_run(serve, tmp_path):
    finish, (model, optimizer, step) = serve(EVERY_STEP, steps=10, decay=0.5), make_loop()
    progress = []
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            progress.append(worker.progress)
            step()
    assert progress == pytest.approx(np.arange(10) / 10)
    assert worker.progress == 1
    assert finish().result.model.item() == pytest.approx(6 + 0.8 + 0.6 + 0.4 + 0.2)
    assert verify_served_run(tmp_path / "run")[-1] == 10


def test_fading_does_not_add_to_the_loops_own_decay(serve):
    finish, (model, optimizer, step) = serve(EVERY_STEP, steps=10, decay=0.5), make_loop()
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda k: 1 - k / 1000)
    with ag.join(model, optimizer) as worker:
        worker.follow(scheduler, 1000)
        while not worker.done:
            step()
            scheduler.step()
    assert finish().result.model.item() == pytest.approx(5.5)


def test_late_worker_knows_the_peak_of_the_schedule(serve):
    finish = serve(EVERY_STEP, steps=10, decay=0.5)
    for n_steps in (7, 3):
        model, optimizer, step = make_loop()
        with ag.join(model, optimizer) as worker:
            worker.follow(lr_scheduler.LambdaLR(optimizer, lambda k: 1 - k / 1000), 1000)
            for _ in range(n_steps):
                step()
    assert finish().result.model.item() == pytest.approx(5.5)


@pytest.mark.parametrize(("options", "n_steps"), [({"samples": 26}, 7), ({}, 12)])
def test_the_nearest_budget_ends_the_run(serve, options, n_steps):
    finish, (model, optimizer, step) = serve(EVERY_STEP, **options), make_loop()
    with ag.join(model, optimizer, total_steps=12) as worker:
        while not worker.done:
            step()
    run = finish()
    assert (run.status, run.trace.n_steps, model.weight.item()) == ("budget", n_steps, n_steps)


def test_resumed_run_counts_the_samples_so_far_and_replays_with_another_limit(serve, tmp_path):
    for resume, samples in ((False, 20), (True, 48)):
        finish = serve(EVERY_STEP, resume=resume, samples=samples, decay=1.0)
        model, optimizer, step = make_loop()
        with ag.join(model, optimizer) as worker:
            while not worker.done:
                step()
        run = finish()
    expected = sum(1 - k / 5 for k in range(5)) + sum(1 - k / 12 for k in range(5, 12))
    assert run.result.model.item() == pytest.approx(expected)
    assert verify_served_run(tmp_path / "run")[-1] == 12


def test_steps_after_the_end_leave_the_final_model(serve):
    finish, (model, optimizer, step) = serve(EVERY_STEP, steps=2, worker_timeout=0.2), make_loop()
    with ag.join(model, optimizer) as worker:
        for _ in range(5):
            step()
        assert worker.done
        assert model.weight.item() == 2 == finish().result.model.item()


def test_follow_needs_a_budget(serve, error_line):
    finish, (model, optimizer, step) = serve(EVERY_STEP), make_loop()
    scheduler = lr_scheduler.StepLR(optimizer, 1)
    with ag.join(model, optimizer) as worker:
        assert "must have a budget" in error_line(lambda: worker.follow(scheduler, 5))
        step()
    finish()


SCHEDULERS = {
    "cosine": lambda o: lr_scheduler.CosineAnnealingLR(o, 20),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 1.0, total_steps=20),
    "restarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, 6),
    "sequential": lambda o: lr_scheduler.SequentialLR(
        o, [lr_scheduler.LinearLR(o, 0.1, total_iters=4), lr_scheduler.StepLR(o, 3)], [4]
    ),
    "chained": lambda o: lr_scheduler.ChainedScheduler(
        [lr_scheduler.ExponentialLR(o, 0.9), lr_scheduler.StepLR(o, 5)]
    ),
}


@pytest.mark.parametrize("name", SCHEDULERS)
def test_any_scheduler_follows_the_progress(name):
    (_, plain, _), (_, optimizer, _) = make_loop(), make_loop()
    reference, scheduler, expected = SCHEDULERS[name](plain), SCHEDULERS[name](optimizer), []
    for _ in range(19):
        plain.step()
        reference.step()
        expected.append(plain.param_groups[0]["lr"])
    follower = FollowingScheduler(scheduler, 20)
    for progress, n_steps in ((0.1, 2), (0.12, 2), (0.65, 13), (0.65, 13), (1.0, 19)):
        follower.advance(progress)
        scheduler.step()
        assert optimizer.param_groups[0]["lr"] == pytest.approx(expected[n_steps - 1])
    assert copy.deepcopy(scheduler.state_dict()).keys() == reference.state_dict().keys()
    follower.release()
    assert type(scheduler) is type(reference)


@pytest.mark.filterwarnings("ignore:.*The learning rate was 0")
def test_waiting_worker_gets_the_final_model_and_the_straggler_is_damped(serve_loops):
    seen = {}

    def fast():
        model, optimizer, step = make_loop(lr=0.0)
        with ag.join(model, optimizer, reseed=False) as worker:
            for _ in range(40):
                step(0.01)
            worker.wait()
            seen["final"] = worker.done, model.weight.item()

    def slow():
        model, optimizer, step = make_loop(lr=0.0)
        with ag.join(model, optimizer, reseed=False) as worker:
            while worker._state.run.status.share == 1:
                step(0.04)
            seen["share"] = worker._state.run.status.share
            optimizer.param_groups[0]["lr"] = 1.0
            for _ in range(16):
                step(0.04)

    with pytest.warns(AsgradWarning, match="after a worker's loop had ended"):
        final = serve_loops([fast, slow], EXACT_DEFAULT, workers=2).result.model.item()
    assert seen["final"] == (True, final)
    assert seen["share"] == pytest.approx(1 / 5, abs=0.05)
    assert 0 < final <= 16 * seen["share"] * 1.001


def test_run_ends_when_every_worker_waits(serve):
    finish, (model, optimizer, step) = serve(EXACT_DEFAULT, steps=10**6), make_loop()
    with ag.join(model, optimizer) as worker:
        for _ in range(7):
            step()
        worker.wait()
    assert (worker.done, worker.is_leader, model.weight.item()) == (True, True, 7)
    assert finish().status == "workers finished"


@pytest.mark.parametrize("n_steps", [15, 21], ids=["before its wait", "during its wait"])
def test_waiting_worker_gets_its_model_after_the_last_other_one_has_failed(serve_loops, n_steps):
    model, optimizer, step = make_loop()

    def wait():
        with ag.join(model, optimizer, reseed=False) as worker:
            for _ in range(100):
                step(0.002)
            worker.wait()
            assert worker.done

    def fail():
        model, optimizer, step = make_loop(lr=0.0)
        with suppress(ZeroDivisionError), ag.join(model, optimizer, reseed=False):
            for _ in range(n_steps):
                step(0.01)
            raise ZeroDivisionError

    run = serve_loops([wait, fail], EXACT_DEFAULT, workers=2)
    assert [worker.state for worker in run.workers] == ["left", "failed"]
    assert model.weight.item() == run.result.model.item() > 0


@pytest.mark.long
def test_workers_whose_jobs_outlast_the_rounds_are_still_averaged(serve_loops, monkeypatch):
    monkeypatch.setattr(Pacer, "get_shortest_job", lambda *_: 0.2)  # as if encoding took 22 ms

    def train(delay):
        model, optimizer, step = make_loop()
        time.sleep(delay)
        with ag.join(model, optimizer, reseed=False) as worker:
            while not worker.done:
                step(0.002)

    loops = [partial(train, 0.0), partial(train, 0.1)]
    run = serve_loops(loops, EXACT_DEFAULT, workers=2, until_time=3.0)
    assert np.median(run.trace.contributions.weight) == pytest.approx(0.5, abs=0.15)


def test_batch_norm_statistics_advance_in_overlapped_rounds(serve):
    finish, model = serve(EXACT_DEFAULT), torch.nn.BatchNorm1d(1, momentum=0.01)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    with ag.join(model, optimizer) as worker:
        for _ in range(50):
            model(torch.tensor([[0.0], [2.0]])).sum().backward()
            time.sleep(0.001)
            optimizer.step()
        worker.wait()
    assert finish().state_dict()["running_mean"].item() == pytest.approx(1 - 0.99**50, rel=1e-4)


def test_defaults_depend_on_the_recipe():
    def choose(recipe, stored=None, **overrides):
        settings, _ = choose_settings(recipe, stored, overrides)
        return settings.recipe, settings.stepsize, settings.decay

    assert choose(None) == choose(DEFAULT_RECIPE) == (DEFAULT_RECIPE, 1, 0.3)
    assert choose("rounds+nesterov") == ("rounds+nesterov", 0.7, 0)
    assert "overlap" not in choose(None, overlap=False)[0]
    released = "rounds:weights=samples+int8+nesterov:momentum=0.5+download"
    stored = {"recipe": released, "stepsize": 0.7, "workers": 2}
    assert choose(None, stored, until_time=9.0) == (released, 0.7, 0)


@pytest.mark.parametrize(
    ("recipe", "stored", "overrides", "text"),
    [
        (None, None, {"decay": 1.5}, "decay must be in"),
        (None, None, {"decay": math.nan}, "decay"),
        (None, None, {"samples": 0}, "samples"),
        ("pure", None, {"own_data": True}, "own_data requires the method rounds"),
        (None, {"recipe": DEFAULT_RECIPE}, {"own_data": True}, "must keep its recipe"),
    ],
)
def test_invalid_settings(error_line, recipe, stored, overrides, text):
    assert text in error_line(lambda: choose_settings(recipe, stored, overrides))


def test_run_ends_if_ringleader_lacks_a_worker_that_has_finished(serve_loops):
    def train(n_steps):
        with ag.join(torch.nn.Linear(1, 1), reseed=False) as worker:
            while not worker.done and (n_steps := n_steps - 1):
                time.sleep(0.002)
                worker.step()
            worker.wait(early_stop=True)

    loops = [partial(train, 31), partial(train, 10**6)]
    run = serve_loops(loops, "ringleader+local-steps:n=2", workers=2, until_time=30)
    assert run.status == "workers finished"
