"""Every way of updating the model reaches the run, and counts as one step per iteration.

The loops minimize ‖x − 1‖²/2 from x = 0 with stepsize 0.1, so k steps yield 1 − 0.9^k.
"""

import time

import numpy as np
import pytest
import torch
from torch.optim import SGD

import asgrad as ag

pytestmark = pytest.mark.slow


def make_model(*names):
    return torch.nn.ParameterDict({name: torch.zeros(4) for name in names or ["x"]})


def backward(model):
    model.zero_grad()
    sum((p - 1).square().sum() / 2 for p in model.parameters()).backward()


def update_by_hand(model):
    """Like a CUDA graph, this runs no hook and leaves `Tensor._version` alone."""
    model.x.data -= 0.1 * model.x.grad


class Wrapper(torch.optim.Optimizer):
    """Like SAM: the wrapped optimizer steps either alone, or inside a step that moves x further."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.base = SGD(self.param_groups)

    def step(self):
        (x,) = self.param_groups[0]["params"]
        x.data += 0.5
        self.base.step()
        x.data -= 0.5


LOOPS = {  # the optimizer to pass, and the update in iteration k
    "wrapped optimizer": (True, lambda model, given, worker, k: given.base.step()),
    "nested steps": (True, lambda model, given, worker, k: given.step()),
    "replaced optimizer": (
        True,
        lambda model, given, worker, k: (given if k < 4 else SGD(model.parameters(), 0.1)).step(),
    ),
    "no hook": (True, lambda model, given, worker, k: update_by_hand(model)),
    "no hook, no optimizer": (False, lambda model, given, worker, k: update_by_hand(model)),
    "forgotten worker.step": (False, lambda model, given, worker, k: given.step()),
    "worker.step": (False, lambda model, given, worker, k: (given.step(), worker.step())),
    "worker.step too": (True, lambda model, given, worker, k: (given.step(), worker.step())),
    "worker.step after done": (
        True,
        lambda model, given, worker, k: (given.step(), worker.done, worker.step()),
    ),
    "worker.step, no hook": (
        True,
        lambda model, given, worker, k: (update_by_hand(model), worker.step()),
    ),
}


@pytest.mark.parametrize("loop", LOOPS)
def test_each_update_is_one_step(serve, loop, caplog):
    result, model = serve(steps=3), make_model()
    optimizer, (is_given, update) = Wrapper(model.parameters()), LOOPS[loop]
    with ag.join(model, optimizer if is_given else None) as worker:
        for k in range(50):
            backward(model)
            update(model, optimizer, worker, k)
            if worker.done:
                break
    run = result()
    assert (k + 1, run.workers[0].steps, caplog.messages) == (9, 9, [])
    np.testing.assert_allclose(run.result.model, 1 - 0.9**9, rtol=1e-5)
    np.testing.assert_array_equal(model.x.detach(), run.result.model)


def test_unreported_training_is_sent_at_exit(serve):
    result, model = serve("pure+local-steps:n=3"), make_model()
    with ag.join(model):
        for _ in range(7):
            backward(model)
            update_by_hand(model)
    for x in (result().result.model, model.x.detach()):
        np.testing.assert_allclose(x, 1 - 0.9**7, rtol=1e-5)


def test_unreported_training_survives_the_end_of_the_run(serve_loops, caplog):
    model = make_model()

    def train():
        with ag.join(model):
            backward(model)
            update_by_hand(model)
            time.sleep(10)

    serve_loops([train], "sync+local-steps:n=3", workers=1, until_time=1.0, worker_timeout=2.0)
    np.testing.assert_allclose(model.x.detach(), 0.1)
    assert "the model keeps it" in caplog.text


def test_training_after_the_end_warns(serve, caplog):
    result, model = serve(steps=1), make_model()
    with ag.join(model, optimizer := SGD(model.parameters(), 0.1)):
        for _ in range(33):
            backward(model)
            optimizer.step()
    result()
    assert "30 steps were taken after the run had ended" in caplog.text


def test_accumulation_and_unrelated_optimizers_are_not_steps(serve):
    result, model, other = serve(steps=2), make_model(), make_model()
    optimizer, unrelated, k = SGD(model.parameters(), 0.1), SGD(other.parameters(), 0.1), 0
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            k += 1
            backward(model)
            unrelated.step()
            if k % 4 == 0:
                optimizer.step()
                model.x.data.clamp_(max=0.3)
    assert (k, result().workers[0].steps) == (24, 6)


@pytest.mark.parametrize("given", [[0], [1], [0, 1], [1, 0]])
@pytest.mark.parametrize("n_local", [1, 3])
def test_two_optimizers_exchange_after_the_last(serve, given, n_local):
    result, model = serve(f"sync+local-steps:n={n_local}", steps=2), make_model("a", "b")
    optimizers = [SGD([model.a], 0.1), SGD([model.b], 0.1)]
    with ag.join(model, [optimizers[index] for index in given]) as worker:
        while not worker.done:
            model.zero_grad()
            loss = (model.b * model.b - 2 * model.b).sum() / 2  # saves b for its backward pass
            ((model.a - 1).square().sum() / 2).backward()
            optimizers[0].step()
            loss.backward()
            optimizers[1].step()
    for x in (result().result.model, torch.cat([model.a, model.b]).detach()):
        np.testing.assert_allclose(x, 1 - 0.9 ** (2 * n_local), rtol=1e-5)


def test_other_changes_are_not_steps(serve):
    result, model = serve(steps=3), make_model()
    optimizer, k = SGD(model.parameters(), 0.1), 0
    with ag.join(model, optimizer) as worker:
        model.load_state_dict({"x": torch.full([4], 0.5)})
        while not worker.done:
            k += 1
            backward(model)
            optimizer.step()
            for _ in range(4):
                if not worker.done:
                    model.x.data *= 0.99
    assert k == result().workers[0].steps == 9


def test_hook_that_stops_running_is_not_awaited(serve):
    """As with a CUDA graph that is captured after some ordinary steps."""
    result, model, k = serve(steps=3), make_model(), 0
    with ag.join(model, optimizer := SGD(model.parameters(), 0.1)) as worker:
        while not worker.done and (k := k + 1) < 100:
            backward(model)
            optimizer.step() if k <= 3 else update_by_hand(model)
    assert k < 30
    np.testing.assert_allclose(result().result.model, 1 - 0.9**k, rtol=1e-5)


@pytest.mark.parametrize("given", [[1], [0, 1], [1, 0]])
def test_several_steps_of_an_earlier_optimizer_are_one_iteration(serve, given):
    result, model, k = serve(steps=2), make_model("a", "b"), 0
    optimizers = [SGD([model.a], 0.1), SGD([model.b], 0.1)]
    with ag.join(model, [optimizers[index] for index in given]) as worker:
        while not worker.done:
            k += 1
            for index in (0, 0, 0, 0, 1):
                backward(model)
                optimizers[index].step()
    run = result()
    assert k == run.workers[0].steps == 6
    np.testing.assert_allclose(run.result.model, np.repeat([1 - 0.9**24, 1 - 0.9**6], 4), rtol=1e-5)


def test_inner_optimizer_counts_only_in_the_first_iteration(serve):
    result, model, k = serve(steps=4), make_model(), 0
    with ag.join(model, outer := SGD(model.parameters(), 0.1)) as worker:
        while not worker.done:
            k += 1
            for optimizer in [SGD(model.parameters(), 0.1)] * 2 + [outer]:
                backward(model)
                optimizer.step()
    assert (k, result().workers[0].steps) == (10, 12)


def test_retired_optimizer_is_not_awaited(serve):
    result, model = serve(steps=3), make_model("a", "b")
    first, second, k = SGD([model.a], 0.1), SGD([model.b], 0.1), 0
    with ag.join(model, [first, second]) as worker:
        while not worker.done and (k := k + 1) < 100:
            backward(model)
            first.step()
            if k <= 3:
                second.step()
    run = result()
    assert run.workers[0].steps == k < 30
    np.testing.assert_allclose(run.result.model, np.repeat([1 - 0.9**k, 1 - 0.9**3], 4), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # PyTorch's own deprecations
def test_compiled_step(serve):
    result, model = serve(steps=2), make_model()
    optimizer = SGD(model.parameters(), 0.1)
    update = torch.compile(lambda: optimizer.step(), backend="eager")
    with ag.join(model, optimizer):
        for _ in range(6):
            backward(model)
            update()
    run = result()
    assert run.workers[0].steps == 6
    np.testing.assert_allclose(run.result.model, 1 - 0.9**6, rtol=1e-5)


def test_job_times_include_queued_device_work(serve, monkeypatch):
    """Each step queues 1 s of work, and the worker's clock advances only when it waits for that."""
    clock = {"now": 0.0, "queued": 0.0, "waits": 0}

    def synchronize(device):
        clock.update(now=clock["now"] + clock["queued"], queued=0.0, waits=clock["waits"] + 1)

    monkeypatch.setattr(torch.cpu, "synchronize", synchronize)
    fake_time = type("Time", (), {"monotonic": lambda: clock["now"], "sleep": time.sleep})
    monkeypatch.setattr("asgrad.serving.worker.job_timing.time", fake_time)
    result, model = serve("rounds:seconds=100", steps=1), make_model()
    with ag.join(model, optimizer := SGD(model.parameters(), 0.1), samples_per_step=8) as worker:
        while not worker.done:
            clock["queued"] += 1.0
            optimizer.step()
    (statistics,) = result().workers
    assert (statistics.steps, statistics.samples_per_second) == (100, 8)
    assert clock["waits"] < 30


def test_frozen_copy_added_after_joining_warns(serve, caplog):
    result, model = serve(steps=2), make_model()
    with ag.join(model, optimizer := SGD(model.parameters(), 0.1)) as worker:
        model["ema"] = torch.nn.Parameter(torch.zeros(4), requires_grad=False)
        while not worker.done:
            backward(model)
            optimizer.step()
    result()
    assert caplog.text.count("'ema' was added to the model after joining") == 1
