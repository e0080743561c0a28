"""The saved state of an optimizer and its schedulers is whole, or it is refused."""

import random
import statistics
from collections import deque, namedtuple
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from support.short_jobs import run_in_short_jobs, save_at_every_step

torch = pytest.importorskip("torch")

from torch.optim import SGD, lr_scheduler  # noqa: E402

from asgrad.problems.torch import TorchProblem  # noqa: E402
from asgrad.problems.torch.resident import optimizer_state, state_encoding  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures", "no_warnings")]

RATE, N_STEPS = 0.01, 40
LATE = 20  # the trial of an optimizer has ended by then
INPUTS = torch.linspace(-2, 2, 24, dtype=torch.float64).view(8, 3).pow(3).sin()
TARGETS = INPUTS[:, :1].cos()
TABLE = np.linspace(1, 0.1, 100, dtype=np.float32)
LOG = []


def make_model():
    torch.manual_seed(0)
    return torch.nn.Linear(3, 1).double()


@pytest.fixture(scope="module")
def problem():
    return TorchProblem(
        make_model(), torch.nn.MSELoss(), (INPUTS, TARGETS), n_workers=1, batch=None
    )


class Scaled(SGD):
    """Multiplies the gradient by `scale(self, norm)` from step `LATE` on."""

    def __init__(self, module, lr, scale, **attributes):
        super().__init__(module.parameters(), lr)
        self.scale, self.n_steps = scale, 0
        vars(self).update(attributes)

    def step(self):
        self.n_steps += 1
        gradients = [p.grad for p in self.param_groups[0]["params"]]
        if self.n_steps >= LATE:
            factor = self.scale(self, torch.nn.utils.get_total_norm(gradients))
            torch._foreach_mul_(gradients, float(factor))
        super().step()


def with_history(make, convert=float):
    def scale(self, norm):
        self.norms.append(convert(norm))
        return statistics.median(map(float, self.norms)) / norm

    return lambda module, lr: Scaled(module, lr, scale, norms=make())


class WarmUpThen(lr_scheduler.LRScheduler):
    def __init__(self, optimizer, length, later):
        self.length, self.later = length, later
        super().__init__(optimizer)

    def get_lr(self):
        if self.last_epoch < self.length:
            return [rate * (self.last_epoch + 1) / self.length for rate in self.base_lrs]
        self.later.step()
        return self.later.get_last_lr()


def scheduled(make):
    def build(module, lr):
        optimizer = SGD(module.parameters(), lr)
        return [optimizer, make(optimizer)]

    return build


def nest(optimizer, length=30):
    return WarmUpThen(optimizer, LATE, lr_scheduler.CosineAnnealingLR(optimizer, length))


def nest_in_sequence(optimizer):
    parts = [lr_scheduler.ConstantLR(optimizer, 0.5, 2), nest(optimizer)]
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


class Decay:
    factor = 1.0

    def __call__(self, step):
        self.factor *= 0.9 if step > LATE else 1
        return self.factor


def common_history(module, lr):
    optimizer = with_history(list)(module, lr)

    class Follower(lr_scheduler.LRScheduler):
        def __init__(self):
            self.norms, self.groups = optimizer.norms, optimizer.param_groups
            super().__init__(optimizer)

        def get_lr(self):
            return [self.groups[0]["lr"] * 0.99 ** len(self.norms)]

    return [optimizer, Follower()]


def constants(module, lr):
    def scale(self, norm):
        first = self.param_groups[0]["params"][0]
        return self.pair.a * self.config.table[self.n_steps] * (1 + (id(first) in self.ids))

    optimizer = Scaled(
        module, lr, scale, pair=namedtuple("Pair", "a b")(0.5, 2), ids=[id(module.weight)],
        config=SimpleNamespace(table=TABLE.copy(), path=Path("a"), dtype=torch.float32),
        names={p: name for name, p in module.named_parameters()}, decayed={module.bias},
        network=module,
    )  # fmt: skip
    optimizer.handle = optimizer.register_step_pre_hook(lambda *_: None)
    return optimizer


def tensor_rate(module, lr):
    optimizer = SGD(module.parameters(), torch.tensor(lr, dtype=torch.float64))
    return [optimizer, lr_scheduler.LambdaLR(optimizer, lambda k: 0.5 ** (k // 8))]


SAVED = {
    "deque": with_history(partial(deque, maxlen=15)),
    "list": with_history(list),
    "deque of tensors": with_history(partial(deque, maxlen=15), torch.clone),
    "list of float32": with_history(list, lambda norm: np.float32(norm.item())),
    "nested scheduler": scheduled(nest),
    "twice nested scheduler": scheduled(nest_in_sequence),
    "float32 table": scheduled(partial(lr_scheduler.LambdaLR, lr_lambda=lambda k: TABLE[k])),
    "callable object": scheduled(lambda optimizer: lr_scheduler.LambdaLR(optimizer, Decay())),
    "common history": common_history,
    "constants": constants,
    "tensor rate": tensor_rate,
}


def run_plain_loop(build):
    model = make_model()
    built = build(model, RATE)
    for _ in range(N_STEPS):
        model.zero_grad()
        torch.nn.MSELoss()(model(INPUTS), TARGETS).backward()
        for part in built if isinstance(built, list) else [built]:
            part.step()
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def make_recipe(build, place):
    if place == "server":
        return ("sync", ag.optimizers.Torch(build)), RATE
    return ("sync", ag.Clients(optimizer=build, steps=1, stepsize=RATE)), 1.0


def train(problem, build, place, folder, steps):
    checkpoints = ag.Checkpoints(folder)
    options = {"checkpoints": checkpoints, "resume": checkpoints.has_checkpoint, "steps": steps}
    return ag.train(problem, *make_recipe(build, place), workers=ag.Virtual("fixed"), **options)


def compare(problem, build, place, **options):
    recipe, stepsize = make_recipe(build, place)
    options |= {"steps": N_STEPS, "seeds": 1, "evaluations": 2, "stepsizes": [stepsize]}
    return ag.compare(problem, "fixed", {"one": recipe}, metric="loss", threads=1, **options)


@pytest.mark.parametrize("place", ["server", "workers"])
@pytest.mark.parametrize("name", SAVED)
def test_resumed_training_equals_a_plain_loop(name, place, problem, tmp_path):
    for steps in 28, N_STEPS:
        run = train(problem, SAVED[name], place, tmp_path, steps)
    assert abs(run.model - run_plain_loop(SAVED[name])).max() < 1e-12


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("list", "server"),
        ("nested scheduler", "workers"),
        pytest.param("deque", "workers", marks=pytest.mark.long),
        pytest.param("nested scheduler", "server", marks=pytest.mark.long),
    ],
)
def test_resumed_comparison_equals_a_plain_loop(name, place, problem, tmp_path):
    result = run_in_short_jobs(partial(compare, problem, SAVED[name], place), tmp_path, n_saves=14)
    expected = problem.loss(run_plain_loop(SAVED[name]))
    assert result.runs("", "one")[0].loss[-1, 0] == pytest.approx(expected, rel=1e-11)


def closure_in_schedule(optimizer):
    factor = 1.0

    def decay(step):
        nonlocal factor
        factor *= 0.9 if step > LATE else 1
        return factor

    return lr_scheduler.LambdaLR(optimizer, decay)


def with_state(make, scale):
    return lambda module, lr: Scaled(module, lr, lambda self, _: scale(self.own), own=make(module))


def double(array):
    array *= 2
    return 1 / array.sum()


def mark(p):
    p.count = getattr(p, "count", 0) + 1
    return 1 / p.count


class Slots:
    __slots__ = ("count",)


REFUSED = {
    "closure": scheduled(closure_in_schedule),
    "object": with_state(lambda _: SimpleNamespace(), mark),
    "slots": with_state(lambda _: Slots(), mark),
    "attribute of a parameter": with_state(lambda module: module.bias, mark),
    "array": with_state(lambda _: np.ones(2), double),
    "tensor in an object": with_state(
        lambda _: SimpleNamespace(x=torch.ones(2)), lambda own: double(own.x)
    ),
    "set": with_state(lambda _: set(), lambda own: own.add(len(own)) or 1 / len(own)),
    "iterator": with_state(lambda _: iter(TABLE), next),
    "Random": with_state(lambda _: random.Random(0), random.Random.random),
    "NumPy generator": with_state(lambda _: np.random.default_rng(0), lambda own: own.random()),
    "PyTorch generator": with_state(
        lambda _: torch.Generator(), lambda own: torch.rand((), generator=own)
    ),
}


@pytest.mark.parametrize("place", ["server", "workers"])
@pytest.mark.parametrize("name", REFUSED)
def test_training_refuses_state_that_changes_late(name, place, problem, tmp_path):
    with pytest.raises(ag.AsgradError, match=r"has state that cannot be saved, in \w+\.\w+"):
        train(problem, REFUSED[name], place, tmp_path, 28)


@pytest.mark.parametrize("place", ["server", "workers"])
def test_comparison_stops_saving_once_other_state_changes(place, problem, tmp_path):
    with save_at_every_step(), pytest.warns(AsgradWarning, match="no checkpoints.*in LambdaLR"):
        result = compare(problem, REFUSED["closure"], place, out=tmp_path / "run")
    expected = problem.loss(run_plain_loop(REFUSED["closure"]))
    assert result.runs("", "one")[0].loss[-1, 0] == pytest.approx(expected, rel=1e-11)


@pytest.mark.parametrize("place", ["server", "workers"])
def test_log_of_the_user_is_not_replaced(place, problem, tmp_path):
    def build(module, lr):
        return Scaled(module, lr, lambda self, _: self.log.append(self.n_steps) or 1, log=LOG)

    LOG.clear()
    for steps in 28, N_STEPS:
        train(problem, build, place, tmp_path, steps)
    assert list(range(LATE, N_STEPS + 1)) == LOG[: N_STEPS + 1 - LATE]


def test_only_a_workers_list_is_limited(problem, tmp_path, monkeypatch):
    monkeypatch.setattr(state_encoding, "MAX_LIST_LENGTH", 1)
    monkeypatch.setattr(optimizer_state, "_SPARE_NUMBERS", 0)
    assert train(problem, SAVED["list"], "server", tmp_path / "a", 150).steps[-1] == 150
    train(problem, with_history(list), "workers", tmp_path / "b", 28)
    with pytest.raises(ag.AsgradError, match="deque with maxlen"):
        train(problem, with_history(list), "workers", tmp_path / "b", 150)
    bounded = with_history(partial(deque, maxlen=60))
    assert train(problem, bounded, "workers", tmp_path / "b", 150).steps[-1] == 150


def test_resuming_notices_an_edit_of_a_nested_scheduler(problem, tmp_path):
    train(problem, scheduled(nest), "server", tmp_path, 2)
    with pytest.raises(ag.AsgradError, match="other options"):
        train(problem, scheduled(partial(nest, length=50)), "server", tmp_path, 4)


@pytest.mark.parametrize(
    "build",
    [
        with_state(lambda _: None, lambda _: 1),
        scheduled(partial(lr_scheduler.LambdaLR, lr_lambda=lambda _: 1)),
    ],
    ids=["optimizer", "scheduler"],
)
def test_late_draws_follow_the_seed(build, problem):
    def draw_late(module, lr):
        built = build(module, lr)
        draw = lambda step: torch.rand(()).item() if step > 35 else 1  # noqa: E731
        if isinstance(built, list):
            built[1].lr_lambdas = [draw]
        else:
            built.scale = lambda self, _: draw(self.n_steps)
        return built

    trace = ag.simulate(make_recipe(draw_late, "server")[0], "fixed", n_workers=1, steps=N_STEPS)
    first, again, other = (ag.replay(trace, problem, RATE, seeds=[s]).models for s in (0, 0, 1))
    assert np.array_equal(first, again)
    assert abs(first - other).max() > 1e-5
