"""The DiLoCo family and users' learners under `join`, with the real server in virtual time."""

import math
import time
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad.serving.server import server
from asgrad.serving.server.run_folder import verify_served_run
from asgrad.serving.server.served_recipe import describe_loop_settings, parse_served_recipe
from asgrad.serving.worker.job_exchange import JobExchange
from asgrad.serving.worker.worker_endpoint import Disconnected

pytestmark = pytest.mark.slow

SHAPES = (4, 5), (6, 5), (2, 5), (8, 5)
X0 = np.linspace(-1, 1, 100)
SECONDS = 1, 1.37, 2.93  # no step ends exactly when a message arrives
ADAM = {"optimizer": "adam", "stepsize": 0.01}


def gradient(x, worker, draw):
    return x * np.linspace(0.5, 2, x.size) + np.sin(np.arange(x.size) * (1 + worker) + draw)


class Layers(ag.Problem):
    dim, shapes, n_workers, x0, evaluates_gradient = X0.size, SHAPES, len(SECONDS), X0, False

    def gradient(self, x, worker, draw, rng):
        return gradient(x, worker, draw)

    def loss(self, x):
        return 0.0


class Averaging(ag.Learner):
    def compute(self, job):
        y = job.train(job.y, job.early)
        job.y = job.train((y + job.x) / 2, job.work - job.early)
        job.send(job.x - job.y)


class Elastic(ag.Learner):
    """Changes the model after every step, also after the last, and has state on both sides."""

    worker_state = ("noise",)

    def compute(self, job):
        y = job.train(job.y, job.early)
        job.noise = 0.5 * job.noise + 0.01 * job.rng.standard_normal(y.size)
        for _ in range(job.work - job.early):
            y = 0.9 * job.train(y, 1) + 0.1 * job.x + job.noise
        job.y = y
        job.send(job.x - y)

    def direction(self, server, total):
        return total * (1 + server.step % 2) / server.n_workers


class Sparse(ag.Learner):
    upload_share = 0.5

    def compute(self, job):
        y = job.train(job.y, job.early)
        job.y = job.train((y + job.x) / 2, job.work - job.early)
        job.send((job.x - job.y) * (job.rng.random(y.size) < 0.5))


class HookedStreaming(ag.work.Streaming):
    def compute(self, job):
        super().compute(job)


def make_model():
    parts = np.split(X0, np.cumsum([math.prod(shape) for shape in SHAPES])[:-1])
    return torch.nn.ParameterDict({
        f"layer{i}": torch.nn.ParameterDict({"weight": torch.tensor(part.reshape(shape))})
        for i, (part, shape) in enumerate(zip(parts, SHAPES, strict=True))
    })  # fmt: skip


def train(index, n_steps=10_000, on_step=None, models=None):
    model = make_model()
    parameters = list(model.parameters())
    optimizer = torch.optim.AdamW(parameters, 0.01, weight_decay=0)
    with suppress(InterruptedError), ag.join(model, optimizer, reseed=False) as worker:
        for draw in range(n_steps):
            if worker.done:
                break
            time.sleep(SECONDS[index])
            x = torch.nn.utils.parameters_to_vector(parameters).detach().numpy()
            flat = torch.tensor(gradient(x, index, draw) + (on_step(draw) if on_step else 0.0))
            for p, g in zip(parameters, flat.split([p.numel() for p in parameters]), strict=True):
                p.grad = g.view_as(p)
            optimizer.step()
    if models is not None:
        models.append(torch.nn.utils.parameters_to_vector(parameters).detach().numpy())


LOOPS = [partial(train, index) for index in range(len(SECONDS))]


@pytest.fixture
def serve(virtual, tmp_path):
    class Costs(virtual.Costs):
        def list_charged(self, job):
            return []

    def serve(recipe, loops=LOOPS, **options):
        options = {"workers": len(SECONDS), "stepsize": 0.7, "decay": 0} | options
        costs = Costs(latency=0.41)
        return virtual.serve_threads(tmp_path / "run", loops, recipe, costs=costs, **options)

    return serve


def assert_replays(run, n_steps):
    """Replay the stored updates, which also checks the model that each worker read."""
    replayed = ag.replay(run.trace, run.problem(), 0.7, evaluations=0)
    np.testing.assert_array_equal(replayed.models[:, 0], run.result.model)
    assert run.trace.n_steps == n_steps
    if run.trace.header.recipe.islower():  # it names no class of this file
        assert verify_served_run(run.folder)[-1] == n_steps


RECIPES = {
    "diloco": "diloco:local_steps=3",
    "unequal diloco": "diloco:local_steps=6/4/2,outer_momentum=0.5",
    "async-diloco": "async-diloco:local_steps=4",
    "decoupled": "decoupled:steps=3",
    "streaming": "streaming-diloco:local_steps=6,overlap=2",
    "unequal streaming": "streaming-diloco:local_steps=9/6/3,fragments=3,strided=false",
    "streaming without overlap": "streaming-diloco:local_steps=4,overlap=0,keep=0",
    "compressed streaming": "streaming-diloco:local_steps=4+int8+download:format=int8",
    "sparse streaming": "streaming-diloco:local_steps=4+top-k:share=0.3",
    "hooked streaming": (HookedStreaming(n=4, overlap=2), "int2z", "download:format=int2z"),
    "own": Averaging(n=4, overlap=2, **ADAM),
    "own with a download": (Averaging(n=3, overlap=1, **ADAM), "int8", "download:format=int8"),
    "own with state": Elastic(n=4, overlap=1, **ADAM),
    "own share": (Sparse(n=3, overlap=1, **ADAM), "int8"),
    "own never waiting": ("pure", Averaging(n=2, overlap=None, **ADAM)),
    "own in rounds": ("rounds:steps=3,overlap=true", Averaging(overlap=None, **ADAM)),
}


@pytest.mark.parametrize("name", RECIPES)
def test_served_run_equals_its_simulation(serve, name):
    recipe, models = RECIPES[name], []
    run = serve(recipe, [partial(loop, models=models) for loop in LOOPS], steps=12)
    times = ag.times.Fixed(SECONDS), "links:latency=0.41"
    simulated = ag.train(Layers(), recipe, 0.7, workers=ag.Virtual(times), steps=12)
    np.testing.assert_allclose(run.result.model, simulated.model, rtol=0, atol=1e-9)
    assert abs(simulated.model - X0).max() > 0.02
    assert run.trace.header.end_time == pytest.approx(simulated.trace.header.end_time, abs=0.9)
    np.testing.assert_array_equal(models, [run.result.model] * len(SECONDS))
    assert_replays(run, 12)


def test_only_fragments_travel_and_the_delay_is_reported(serve):
    run = serve("streaming-diloco:local_steps=6,overlap=2", steps=20)
    worker, jobs = run.workers[0], run.trace.jobs
    assert worker.bytes_up == pytest.approx(20 * X0.nbytes / 2, rel=0.15)
    assert worker.bytes_down == pytest.approx(21 * X0.nbytes / 2, rel=0.15)
    assert worker.delay_steps == pytest.approx(2, rel=0.1)
    assert jobs.work[jobs.delivered].tolist() == [3] * 60
    assert jobs.early[jobs.delivered].tolist() == [0] * 3 + [2] * 57


KINDS = ["streaming-diloco:local_steps=4+int8+download", Averaging(n=2, overlap=1, **ADAM)]


@pytest.mark.parametrize("recipe", KINDS, ids=["streaming", "own"])
def test_worker_reconnects_and_the_server_resumes(serve, recipe, monkeypatch):
    exchange, calls = JobExchange.exchange_if_due, []

    def break_once(self, may_defer):
        calls.append(self)
        if len(calls) == 14:
            raise Disconnected
        exchange(self, may_defer)

    monkeypatch.setattr(JobExchange, "exchange_if_due", break_once)
    first = serve(recipe, steps=6)
    assert sorted(worker.n_joined for worker in first.workers) == [1, 1, 2]
    assert first.trace.jobs.fresh.sum() == 1
    run = serve(recipe, steps=10, resume=True)
    assert (run.status, run.trace.jobs.fresh.sum()) == ("steps", 4)
    assert_replays(run, 10)


@pytest.mark.parametrize("recipe", KINDS, ids=["streaming", "own"])
def test_worker_recovers_from_nan(serve, recipe):
    broken = partial(LOOPS[1], on_step=lambda draw: math.nan if draw == 5 else 0.0)
    run = serve(recipe, [LOOPS[0], broken, LOOPS[2]], steps=8)
    assert [worker.n_rejected for worker in run.workers] == [0, 1, 0]
    assert np.isfinite(run.result.model).all()
    assert_replays(run, 8)


@pytest.mark.parametrize("n_steps", [8, 9])
@pytest.mark.parametrize("recipe", [KINDS[0], Elastic(n=4, overlap=2)], ids=["streaming", "own"])
def test_finite_loops_report_exactly_their_steps(serve, recipe, n_steps):
    run = serve(recipe, [partial(loop, n_steps) for loop in LOOPS])
    assert [worker.steps for worker in run.workers] == [n_steps] * 3
    assert_replays(run, run.trace.n_steps)


def test_streaming_continues_without_a_lost_worker(serve):
    def fail(draw):
        if draw == 5:
            raise InterruptedError
        return 0.0

    loops = [*LOOPS[:2], partial(LOOPS[2], on_step=fail)]
    run = serve("streaming-diloco:local_steps=4,min_workers=2", loops, steps=10)
    assert [worker.n_updates for worker in run.workers] == [10, 10, 2]
    assert_replays(run, 10)


def build(module, lr):
    return torch.optim.AdamW(module.parameters(), lr)


def tune(recipe):
    from asgrad.methods.recipes import parse_recipe
    from asgrad.methods.recipes.clients import apply_clients

    clients = ag.Clients(optimizer=build, stepsize=0.003, schedule="cosine:90", accumulate=2)
    return apply_clients(parse_recipe("test", recipe), clients, 2)


@pytest.mark.parametrize(
    ("recipe", "label"),
    [
        ("diloco:local_steps=6/3", "n=6/3"),
        ("streaming-diloco:local_steps=6", "n=6"),
        ("decoupled:steps=8", "steps=4"),  # these methods count gradients
        ("async-diloco:local_steps=8", "n=4"),
    ],
)
def test_tuned_recipe_leaves_its_inner_options_to_the_loop(recipe, label):
    served = parse_served_recipe(tuned := tune(recipe))
    assert label in served.label
    assert parse_served_recipe(served.label).label == served.label  # as in a resumed run
    for text in "build()", "learning rate 0.003", "schedule cosine:length=90", "accumulation of 2":
        assert text in describe_loop_settings(tuned)[0]


def test_label_of_a_learner_that_never_waits_can_be_served():
    class NeverIdle(Averaging):
        pass

    recipe = parse_served_recipe(("rounds:overlap=true", NeverIdle(overlap=None)))
    assert parse_served_recipe(str(recipe.label)).work == NeverIdle(overlap=None)


def test_settings_are_printed_before_a_worker_starts(tmp_path, capsys):
    recipe, options = "diloco:local_stepsize=0.002", server.UnsavedOptions()
    with server.open_server(tmp_path / "run", recipe, {"workers": 2}, False, options):
        assert "AdamW; the learning rate 0.002" in capsys.readouterr().err
    assert describe_loop_settings("sync+local-steps:n=5") == []


class Gradients(ag.Learner):
    def compute(self, job):
        job.send(job.gradient(job.x))


class Late(ag.Learner):
    def compute(self, job):
        job.y = job.train(0.9 * job.y, job.work)
        job.send(job.x - job.y)


class Scaled(ag.Learner):
    def compute(self, job):
        job.y = job.train(job.x / job.work, job.work)
        job.send(job.x - job.y)


class Sending(Averaging):
    sent = ("m",)


@pytest.mark.parametrize(
    ("recipe", "options", "text"),
    [
        (Gradients(), {}, "job.train instead of job.gradient"),
        (Late(overlap=1), {}, "must begin with job.train"),
        (("rounds", Elastic()), {}, "in one job.train"),
        (("rounds", Scaled()), {}, "does not depend on job.work"),
        (Sending(), {}, "has sent state"),
        (("m-sync", Averaging()), {}, "its method must be"),
        ("streaming-diloco", {"decay": 0.3}, "worker.follow"),
        ("streaming-diloco", {"overlap": True}, "its own overlap"),
        (("rounds", Averaging()), {"workers": None}, "fixed number of workers"),
        ("diloco:local_steps=4/2/1", {}, "each of the 2 workers"),
        ("diloco:min_workers=3", {}, "min_workers must be at most"),
        ("sync+local-steps:epochs=1", {}, "cannot count the epochs"),
        ("ddp", {}, "torchrun"),
        ("alone", {}, "ASGRAD_STANDALONE"),
    ],
)
def test_what_cannot_be_honored_is_refused_at_once(tmp_path, error_line, recipe, options, text):
    call = partial(ag.serve, tmp_path / "run", recipe, **{"workers": 2} | options)
    assert text in error_line(call)
    assert not (tmp_path / "run").exists()
