"""Servers and workers in threads of this process, on a real Ray."""

import threading
import time

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad.serving.server.run_folder import verify_served_run
from asgrad.trace import JobStatus
from support.waiting import HEARTBEAT_LIMIT, wait_for, wait_until

pytestmark = pytest.mark.slow

WAIT = 120
AVERAGE = "sync+local-steps:n=3"


class Point(torch.nn.Module):
    def __init__(self, size=5, dtype=torch.float32):
        super().__init__()
        self.x = torch.nn.Parameter(torch.zeros(size, dtype=dtype))

    def forward(self, batch):
        return ((self.x - batch) ** 2).mean(0).sum() / 2


def descend(center, steps=10**9, model=None, pause=0.0, on_step=None, **options):
    """Train on ‖x − center‖²/2 with stepsize 0.1, and return the model."""
    model = Point() if model is None else model
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ag.join(model, optimizer, timeout=WAIT, **options) as worker:
        for step in range(steps):
            optimizer.zero_grad()
            loss = model(torch.full((4, 1), float(center)))
            loss.backward()
            worker.log(loss=loss)
            if on_step:
                on_step(step, model, worker)
            time.sleep(pause)
            optimizer.step()
            if worker.done:
                break
    return model


def test_sync_rounds_match_diloco_in_numpy(start_server, threads):
    server = start_server(f"{AVERAGE}+nesterov", 0.7, workers=2, steps=4)
    models = [threads.submit(descend, center) for center in (1, 3)]
    x = momentum = 0.0
    for _ in range(4):
        delta = np.mean([(x - center) * (1 - 0.9**3) for center in (1, 3)])
        momentum = 0.9 * momentum + delta
        x -= 0.7 * (delta + 0.9 * momentum)
    run = server.result(WAIT)
    np.testing.assert_allclose(run.result.model, x, rtol=1e-5)
    for model in models:
        assert torch.equal(model.result(WAIT).x, run.state_dict()["x"])
    assert [(w.steps, w.samples, w.bytes_up) for w in run.workers] == [(12, 48, 80)] * 2
    first_losses = [5 * (center * 0.9**k) ** 2 / 2 for center in (1, 3) for k in range(3)]
    assert run.result.loss[0] == pytest.approx(np.mean(first_losses))
    assert "Goodput: " in (run.folder / "report.html").read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("recipe", "overlap"),
    [
        ("rounds:seconds=0.05+int8+nesterov:momentum=0.3+download", False),
        ("rounds:seconds=0.05+bf16+download:format=bf16", True),
        ("pure+local-steps:n=4+top-k:share=0.5+download", False),
        ("ringmaster:max_delay=1,stop_stale=true+local-steps:n=4+clip", False),
        ("random+local-steps:n=4+delay-compensation+download", False),
        ("m-sync:m=1,concurrency=2+local-steps:n=4", False),
    ],
)
def test_recipe_converges_and_replays(start_server, threads, recipe, overlap):
    server = start_server(recipe, workers=2, steps=40, overlap=overlap)
    models = [threads.submit(descend, 2, model=Point(1500), pause=p) for p in (0.002, 0.006)]
    run = server.result(WAIT)
    np.testing.assert_allclose(run.result.model, 2, atol=1.5 if "clip" in recipe else 0.02)
    for model in models:
        np.testing.assert_array_equal(model.result(WAIT).x.detach(), run.result.model)
    assert verify_served_run(run.folder)[-1] == 40
    replayed = ag.replay(run.trace, run.problem(), 0.7, evaluations=0)
    np.testing.assert_array_equal(replayed.models[:, 0], run.result.model)
    assert any(worker.overlapped_seconds for worker in run.workers) == overlap


@pytest.mark.long
def test_compression_shrinks_both_directions(start_server):
    server = start_server(steps=10)
    descend(1, model=Point(10240), pause=0.001)
    (worker,) = server.result(WAIT).workers
    assert worker.bytes_up == worker.bytes_down == 10 * (10240 // 4 + 16 * 10)  # 10 blocks


def test_run_without_limit_ends_with_the_loop_and_keeps_every_step(start_server):
    server = start_server("rounds:seconds=0.02", 1.0, until_time=None)
    model = descend(1, steps=25, pause=0.002)
    run = server.result(WAIT)
    assert (run.status, run.workers[0].steps, run.result.failures) == ("workers finished", 25, [])
    np.testing.assert_allclose(run.result.model, 1 - 0.9**25, rtol=1e-5)
    np.testing.assert_array_equal(model.x.detach(), run.result.model)


def test_invalid_workers_raise_without_harming_the_run(start_server, threads, error_line, capfd):
    server = start_server("rounds:seconds=0.02", 1.0, until_time=None)
    joined, stop = threading.Event(), threading.Event()

    def good_step(step, model, worker):
        joined.set()
        if stop.is_set():
            worker.done = True

    good = threads.submit(descend, 2, pause=0.002, on_step=good_step)
    assert wait_for(joined.wait, WAIT)
    assert "'x' must have shape (5,), got (6,)" in error_line(lambda: descend(2, model=Point(6)))
    assert "NaN or infinity 3 times" in error_line(lambda: descend("nan", pause=0.002))
    stop.set()
    good.result(WAIT)
    run = server.result(WAIT)
    assert np.isfinite(run.result.model).all()
    assert [worker.n_rejected for worker in run.workers] == [0, 3]
    assert capfd.readouterr().err.count("rejected") == 1
    verify_served_run(run.folder)


def test_worker_recovers_from_one_nan(start_server):
    def poison(step, model, worker):
        if step == 4:
            model.x.grad[0] = torch.nan

    server = start_server(AVERAGE, 1.0, workers=1, steps=3)
    descend(1, on_step=poison)
    np.testing.assert_allclose(server.result(WAIT).result.model, 1 - 0.9**9, rtol=1e-5)


def test_hung_worker_is_evicted_and_rejoins(start_server, tmp_path):
    def hang(step, model, worker):
        if step == 4:
            worker._exchange.endpoint._max_idle = 0.1
            wait_until(lambda: '"was lost"' in (tmp_path / "run/status.json").read_text())

    server = start_server(AVERAGE, 1.0, workers=1, steps=3, worker_timeout=HEARTBEAT_LIMIT)
    descend(1, on_step=hang)
    run = server.result(WAIT)
    assert (run.trace.jobs.fate == JobStatus.LOST).sum() == 1
    assert run.workers[0].n_joined == 2
    np.testing.assert_allclose(run.result.model, 1 - 0.9**9, rtol=1e-5)  # the late update is unused


def test_buffers_are_averaged_and_frozen_weights_stay(start_server, threads):
    def make_model():
        model = torch.nn.Sequential(torch.nn.BatchNorm1d(1), torch.nn.Linear(1, 1000))
        torch.nn.init.ones_(model[1].weight.requires_grad_(False))
        torch.nn.init.ones_(model[1].bias.requires_grad_(False))
        return model

    def train(mean):
        model = make_model()
        optimizer = torch.optim.SGD(model[0].parameters(), 0.01)
        with ag.join(model, optimizer, timeout=WAIT) as worker:
            while not worker.done:
                model(torch.tensor([[mean - 1.0], [mean + 1.0]])).mean().backward()
                optimizer.step()
        return model

    server = start_server(AVERAGE, 1.0, workers=2, steps=2)
    models = [threads.submit(train, mean) for mean in (10, 30)]
    run, restored = server.result(WAIT), make_model()
    missing = restored.load_state_dict(run.state_dict(), strict=False).missing_keys
    assert missing == ["1.weight", "1.bias"]
    for model in (restored, *(model.result(WAIT) for model in models)):
        assert model[0].running_mean.item() == pytest.approx(20 * (1 - 0.9**6))
    # Two updates with the weight, the bias, the mean, the variance and the int64 count of batches.
    assert run.workers[0].bytes_up == 2 * (4 * 4 + 8)


@pytest.mark.long
def test_run_without_payloads_feeds_the_simulator(start_server, threads, error_line):
    server = start_server("rounds:seconds=0.2", steps=8, keep_payloads=0)
    for pause in (0.01, 0.06):
        threads.submit(descend, 1, pause=pause)
    run = server.result(WAIT)
    assert "payloads were not kept" in error_line(lambda: verify_served_run(run.folder))
    trace = ag.simulate("pure", ag.times.FromRun(run.folder), n_workers=2, steps=300)
    few, many = sorted(np.bincount(trace.jobs.worker))
    assert many > 1.5 * few


def test_evaluation_can_stop_the_run_and_it_resumes(start_server, error_line):
    def evaluate(step, arrays):
        return float(((arrays["x"] - 1) ** 2).sum())

    server = start_server(
        AVERAGE, 1.0, workers=1, evaluate=evaluate, evaluate_every=0.01,
        on_evaluation=lambda loss: loss < 1,
    )  # fmt: skip
    descend(1, pause=0.002)
    first = server.result(WAIT)
    assert first.status == "callback"
    assert (first.result.loss[0], "train_loss" in first.result.metrics) == (5, True)
    assert "--resume" in error_line(lambda: start_server().result(WAIT))
    assert "keep its stepsize" in error_line(lambda: start_server(None, 0.5, resume=True).result())
    steps = first.trace.n_steps + 2
    server = start_server(steps=steps, resume=True)
    descend(1)
    np.testing.assert_allclose(server.result(WAIT).result.model, 1 - 0.9 ** (3 * steps), rtol=1e-5)
    verify_served_run(first.folder)


def test_verify_detects_a_changed_payload(start_server, error_line):
    from asgrad._base.files import read_arrays, write_arrays

    server = start_server(steps=3)
    descend(1, pause=0.001)
    folder = server.result(WAIT).folder
    path = min((folder / "deltas").iterdir())
    write_arrays(path, {name: payload // 2 for name, payload in read_arrays(path).items()})
    assert "different model" in error_line(lambda: verify_served_run(folder))


def test_join_without_a_server(real_ray, error_line):
    worker = ag.join(Point(), timeout=0.3)
    assert "Start it with asgrad serve" in error_line(worker.__enter__)


@pytest.mark.filterwarnings("ignore")  # PyTorch's own deprecations
def test_compiled_model_counts_samples_and_keeps_its_keys(start_server):
    server = start_server(AVERAGE, 1.0, workers=1, steps=2)
    descend(1, model=torch.compile(Point(), backend="eager"))
    run = server.result(WAIT)
    assert (run.workers[0].samples, list(run.state_dict())) == (24, ["x"])


@pytest.mark.long
def test_large_model_survives_unmapping_the_object_store(start_server, threads):
    server = start_server("sync+local-steps:n=1+int8+download", 1.0, workers=2, steps=2)
    models = [threads.submit(descend, center, model=Point(4_300_000)) for center in (1, 3)]
    run = server.result(WAIT)
    np.testing.assert_allclose(run.result.model, 2 * (1 - 0.9**2), rtol=1e-4)
    assert torch.equal(models[0].result(WAIT).x, models[1].result(WAIT).x)
    verify_served_run(run.folder)
