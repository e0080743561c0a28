"""A run that did not do what was asked says so, to the worker and in its summary."""

import copy
import json
from contextlib import nullcontext

import pytest
import torch
from torch.optim import lr_scheduler

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.serving.worker.schedule import FollowingScheduler, move_schedulers
from serving.test_budget import EVERY_STEP, SCHEDULERS, make_loop

pytestmark = pytest.mark.slow

N_STEPS = 40
CHECKPOINT = {"weight": torch.full((1, 4), 3.0), "bias": torch.ones(1)}


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr("asgrad.serving.worker.loop_audit._finished_servers", set())


class Loop:
    """A regression that the cases below train in their own ways."""

    def __init__(self):
        torch.manual_seed(0)
        self.model = torch.nn.Linear(4, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.worker = ag.join(self.model, self.optimizer, total_steps=N_STEPS)

    def run(self, n_steps=N_STEPS, rate=lambda k: 0.01, before=lambda k: None, backward=True):
        for k in range(n_steps):
            before(k)
            self.optimizer.param_groups[0]["lr"] = rate(k)
            self.optimizer.zero_grad()
            loss = (self.model(torch.randn(8, 4)) - 1).square().mean()
            if backward:
                loss.backward()
            self.optimizer.step()

    def load(self, *_):
        self.model.load_state_dict(CHECKPOINT)

    def copy_weights(self):
        self.model.weight.data.copy_(CHECKPOINT["weight"])

    def clamp(self, *_):
        for parameter in self.model.parameters():
            parameter.data.clamp_(-0.01, 0.01)

    def evaluate_other_weights(self):
        own = copy.deepcopy(self.model.state_dict())
        self.load()
        self.model.load_state_dict(own)

    def shrink(self, *_):
        self.model.load_state_dict({n: 0.99 * x for n, x in self.model.state_dict().items()})


def at(step, action):
    return lambda k: action() if k == step else None


CASES = {
    "no steps": (lambda loop: None, "took no steps"),
    "no steps, then wait": (lambda loop: loop.worker.wait(), "took no steps"),
    "rate 0": (lambda loop: loop.run(rate=lambda k: 0.0), "learning rate was 0"),
    "short schedule": (lambda loop: loop.run(rate=lambda k: 0.01 * (k < 9)), "rate was 0"),
    "no gradients": (lambda loop: loop.run(backward=False), "get gradients"),
    "one epoch": (lambda loop: loop.run(10), "at 25% of the budget"),
    "one epoch, then wait": (lambda loop: (loop.run(10), loop.worker.wait()), "at 25% of the"),
    "load": (lambda loop: (loop.load(), loop.run()), "checkpoint before join"),
    "copy": (lambda loop: (loop.copy_weights(), loop.run()), "checkpoint before join"),
    "load, and clamp": (lambda loop: (loop.load(), loop.run(before=loop.clamp)), "before join"),
    "rollback": (lambda loop: loop.run(before=at(20, loop.load)), "during training"),
    "plain": (lambda loop: loop.run(), ""),
    "warm-up from 0": (lambda loop: loop.run(rate=lambda k: 0.01 * (k // 10)), ""),
    "decay to 0": (lambda loop: loop.run(rate=lambda k: 0.01 * (3 - k // 10)), ""),
    "clamp": (lambda loop: loop.run(before=loop.clamp), ""),
    "swap and back": (lambda loop: loop.run(before=at(20, loop.evaluate_other_weights)), ""),
    "load at each step": (lambda loop: loop.run(before=lambda k: k and loop.shrink()), ""),
    "early stop": (lambda loop: (loop.run(10), loop.worker.wait(early_stop=True)), ""),
}


@pytest.mark.parametrize("name", CASES)
def test_worker_and_summary_name_the_shortfall(name, serve, caplog, tmp_path):
    body, expected = CASES[name]
    with pytest.warns(AsgradWarning, match=expected) if expected else nullcontext():
        finish = serve(EVERY_STEP)
        loop = Loop()
        with loop.worker:
            body(loop)
        run = finish()
    stored = json.loads((tmp_path / "run" / "status.json").read_text())["warnings"]
    assert stored == run.warnings
    for texts in (caplog.messages, run.warnings):
        assert [expected in text for text in texts] == ([True] if expected else [])


@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
def test_time_that_passes_without_workers_is_not_training(serve_loops):
    def train():
        model, optimizer, step = make_loop()
        with ag.join(model, optimizer):
            step(0.01)

    run = serve_loops([train], EVERY_STEP, workers=1, until_time=2.0)
    assert run.status == "time"
    assert ["of the budget" in text for text in run.warnings] == [True]


@pytest.mark.parametrize(("limit", "n_warnings"), [({}, 1), ({"steps": 0}, 0)])
@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
def test_resuming_a_spent_budget_warns_unless_it_only_writes_results(serve, limit, n_warnings):
    finish = serve(EVERY_STEP, steps=2)
    model, optimizer, step = make_loop()
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            step()
    assert not finish().warnings
    warnings = serve(EVERY_STEP, resume=True, **limit)().warnings
    assert ["larger budget" in text for text in warnings] == [True] * n_warnings


@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
def test_samples_that_decide_the_weights_must_be_counted(serve, caplog):
    finish = serve(EVERY_STEP, samples=6)
    model, optimizer, _ = make_loop()
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            model.forward(torch.ones(4, 1).double()).sum().backward()
            optimizer.step()
    assert ["samples_per_step" in text for text in finish().warnings] == [True]
    assert "counts no samples" in caplog.text


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("name", SCHEDULERS)
def test_restored_scheduler_goes_back_to_the_progress(name):
    _, plain, _ = make_loop()
    reference = SCHEDULERS[name](plain)
    expected = []
    for _ in range(19):
        expected.append(plain.param_groups[0]["lr"])
        reference.step()
    _, optimizer, _ = make_loop()
    scheduler = SCHEDULERS[name](optimizer)
    optimizer.load_state_dict(plain.state_dict())
    scheduler.load_state_dict(reference.state_dict())
    follower = FollowingScheduler(scheduler, 20)
    for n_steps in (10, 13, 0, 2, 18):
        move_schedulers([(follower, n_steps / 20)])
        assert optimizer.param_groups[0]["lr"] == pytest.approx(expected[n_steps])


def test_run_resumed_with_a_larger_budget_continues_its_schedule(serve):
    model, optimizer, step = make_loop()
    scheduler = lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 100)
    for resume, n_steps in ((False, 5), (True, 10)):
        finish = serve(EVERY_STEP, resume=resume, steps=n_steps)
        rates = []
        with ag.join(model, optimizer) as worker:
            worker.follow(scheduler, 100)
            while not worker.done:
                rates.append(optimizer.param_groups[0]["lr"])
                step()
        finish()
    assert rates == pytest.approx([0.5, 0.4, 0.3, 0.2, 0.1])


def test_logged_tensor_may_be_overwritten(serve):
    finish = serve(EVERY_STEP, steps=2)
    model, optimizer, step = make_loop()
    static = torch.zeros(())
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            for value in (1.0, 3.0):
                worker.log(loss=static.fill_(value))
            step()
    assert finish().result.loss.tolist() == [2, 2]


@pytest.mark.slow
def test_compiled_model_counts_accumulated_batches_without_compiling_again(serve):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph.forward

    model = torch.nn.Sequential(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    compiled = torch.compile(model, backend=backend, fullgraph=True)
    finish = serve(EVERY_STEP, steps=5)
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            for _ in range(3):
                compiled(torch.ones(16, 4)).sum().backward()
            optimizer.step()
    assert finish().workers[0].samples == 16 + 4 * 3 * 16  # the first step counts one batch
    assert len(graphs) == 1
