"""One table of optimizers: `build` and its result see what they would see in a plain loop."""

import copy
import itertools
import random
from functools import partial

import numpy as np
import pytest

import asgrad as ag

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402
from torch.optim import SGD, AdamW, Optimizer, lr_scheduler  # noqa: E402

from asgrad.problems.torch import TorchProblem  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_warnings")]

RATE, CLIP, N_STEPS, N_LOCAL, WARM_UP = 0.05, 0.3, 18, 2, 4
INPUTS = torch.linspace(-3, 3, 40, dtype=torch.float64).view(8, 5).pow(3).sin()
SHARDS = [(INPUTS[:4], INPUTS[:4, :2].cos()), (INPUTS[4:], INPUTS[4:, 3:])]
DATA = [torch.utils.data.TensorDataset(*shard) for shard in SHARDS]


def make_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 2)).double()
    model[0].weight.lr_mul = 0.25
    return model


def make_problem(**options):
    return TorchProblem(make_model(), nn.MSELoss(), DATA, batch=None, **options)


@pytest.fixture(scope="module")
def problems():
    return make_problem(), make_problem(torch_steps=True)


class Rule(Optimizer):
    def __init__(self, module, lr):
        super().__init__(module.parameters(), {"lr": lr})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            self.update(p, self.state[p], self.param_groups[0]["lr"])


class KeepsGradient(Rule):
    def update(self, p, state, lr):
        p -= lr * (2 * p.grad - state.get("previous", p.grad))
        state["previous"] = p.grad


class KeepsData(Rule):
    def update(self, p, state, lr):
        velocity, state["previous"] = p.data - state.get("previous", p.data), p.data
        p.data = p.data + 0.5 * velocity - lr * p.grad


class Flat(Rule):
    """Moves the parameters into one vector."""

    def __init__(self, module, lr):
        super().__init__(module, lr)
        vector = nn.utils.parameters_to_vector(module.parameters()).detach()
        nn.utils.vector_to_parameters(vector, module.parameters())
        self.get_vector = lambda: vector

    def step(self):
        group = self.param_groups[0]
        self.get_vector().sub_(group["lr"] * torch.cat([p.grad.ravel() for p in group["params"]]))


class WithoutRate(Rule):
    def __init__(self, module, lr):
        super().__init__(module, None)

    def update(self, p, state, lr):
        p -= 0.02 * p.norm() * p.grad


class OwnRate(Rule):
    def update(self, p, state, lr):
        p -= lr * p.grad
        self.param_groups[0]["lr"] *= 0.99


class ScheduleFree(Rule):
    """Schedule-free SGD, whose change of mode rounds the parameters."""

    is_training = False

    def update(self, p, state, lr):
        assert self.is_training
        z, state["n"] = state.setdefault("z", p.clone()), state.get("n", 0) + 1
        x = (p - 0.1 * z) / 0.9
        z -= lr * p.grad
        p.copy_(0.9 * x.lerp(z, 1 / state["n"]) + 0.1 * z)

    def _set_mode(self, is_training, weight):
        for p, state in self.state.items() if is_training != self.is_training else ():
            p.data.lerp_(state["z"], weight)
        self.is_training = is_training

    def train(self):
        self._set_mode(True, 0.1)

    def eval(self):
        self._set_mode(False, 1 - 1 / 0.9)


class Lookahead:
    """No subclass of `Optimizer`. Its attributes get their tensors in the fifth step."""

    def __init__(self, module, lr):
        self.base, self.n_steps, self.slow = AdamW(module.parameters(), lr), 0, {}
        self.param_groups = self.base.param_groups

    def step(self):
        self.base.step()
        self.n_steps += 1
        for p in self.param_groups[0]["params"] if self.n_steps % 5 == 0 else ():
            p.data.copy_(self.slow.setdefault(p, p.data.clone()).lerp_(p.data, 0.5))


class OwnLayout(AdamW):
    def state_dict(self):
        return {"base": super().state_dict()}


def marked(module, lr):
    return AdamW([{"params": p, "lr": lr * getattr(p, "lr_mul", 1)} for p in module.parameters()])


def frozen(module, lr):
    module[0].requires_grad_(False)
    return AdamW(module.parameters(), lr, weight_decay=0.5)


def one_cycle(module, lr):
    optimizer = AdamW(module.parameters(), lr)  # the scheduler also sets its betas
    return [optimizer, lr_scheduler.OneCycleLR(optimizer, lr, total_steps=N_STEPS)]


def sequential(module, lr):
    optimizer = SGD(module.parameters(), lr, momentum=0.5)
    warm_up = lr_scheduler.LambdaLR(optimizer, lambda k: k / 3)
    decay = lr_scheduler.MultiStepLR(optimizer, [2, 13], 0.5)
    return optimizer, lr_scheduler.SequentialLR(optimizer, [warm_up, decay], [3])


def hooked(module, lr):
    optimizer = AdamW(module.parameters(), lr)
    scheduler = lr_scheduler.MultiStepLR(optimizer, [2, 16], 0.3)
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    return optimizer


class Scheduled(SGD):
    def __init__(self, module, lr):
        super().__init__(module.parameters(), lr)
        self.scheduler = lr_scheduler.CosineAnnealingLR(self, 30)

    def step(self):
        super().step()
        self.scheduler.step()


def own_layout(module, lr):
    return OwnLayout(module.parameters(), lr)


SET_THEIR_RATES = [WithoutRate, OwnRate]
TABLE = [
    *(marked, frozen, KeepsGradient, KeepsData, Flat, one_cycle, sequential, hooked, Scheduled),
    *(ScheduleFree, Lookahead, own_layout, *SET_THEIR_RATES),
]


class Loop:
    """A plain loop with clipping. Its warm-up multiplies the rates of a twin without one."""

    def __init__(self, build):
        self.model, self.n_steps, self.warms_up = make_model(), 0, build not in SET_THEIR_RATES
        self.parts, self.twin = self._build(build, self.model), self._build(build, make_model())

    @staticmethod
    def _build(build, model):
        built = build(model, RATE)
        parts = built if isinstance(built, list | tuple) else [built]
        getattr(parts[0], "train", int)()
        return parts

    def step(self, shards):
        self.model.zero_grad()
        sum(nn.MSELoss()(self.model(x), y) / len(shards) for x, y in shards).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)
        self.n_steps += 1
        pairs = zip(self.parts[0].param_groups, self.twin[0].param_groups, strict=True)
        for group, twin in pairs if self.warms_up else ():
            group["lr"] = twin["lr"] * min(1, self.n_steps / WARM_UP)
            for p in twin["params"]:
                p.grad = torch.zeros_like(p)
        for part in *self.parts, *(self.twin if self.warms_up else ()):
            part.step()

    @property
    def vector(self):
        return nn.utils.parameters_to_vector(self.model.parameters()).detach().numpy()


def run_on_server(build):
    """Return the model at the evaluation point after each step."""
    loop, models = Loop(build), []
    for _ in range(N_STEPS):
        loop.step(SHARDS)
        getattr(loop.parts[0], "eval", int)()
        models.append(loop.vector)
        getattr(loop.parts[0], "train", int)()
    return models


def run_on_workers(build):
    """Return the mean of the workers' models after each round."""
    loops, models = [Loop(build), Loop(build)], []
    for _ in range(N_STEPS // N_LOCAL):
        for (loop, shard), _ in itertools.product(zip(loops, SHARDS, strict=True), range(N_LOCAL)):
            loop.step([shard])
        models.append((loops[0].vector + loops[1].vector) / 2)
        for loop in loops:
            pieces = torch.tensor(models[-1]).split([p.numel() for p in loop.model.parameters()])
            for p, piece in zip(loop.model.parameters(), pieces, strict=True):
                p.data.copy_(piece.view_as(p))
    return models


def make_recipe(build, place, has_schedule=True):
    schedule = f"warm-up:length={WARM_UP}" if has_schedule else None
    if place == "server":
        return (f"sync+{schedule}" if schedule else "sync", ag.optimizers.Torch(build, CLIP)), RATE
    options = {"steps": N_LOCAL, "stepsize": RATE, "schedule": schedule, "clip": CLIP}
    return ("sync", ag.Clients(optimizer=build, **options)), 1.0


def train(problem, recipe, stepsize, steps, **options):
    workers = ag.Virtual("fixed")
    return ag.train(problem, recipe, stepsize, steps=steps, workers=workers, **options)


@pytest.mark.parametrize("place", ["server", "workers"])
@pytest.mark.parametrize("build", TABLE)
def test_replay_and_resumed_training_equal_a_plain_loop(build, place, problems, tmp_path):
    models = run_on_server(build) if place == "server" else run_on_workers(build)
    problem, n_steps = problems[0], len(models)
    losses = np.array([problem.loss(x) for x in (problem.x0, *models)])
    assert abs(models[-1] - problem.x0).max() > 0.01
    recipe, stepsize = make_recipe(build, place, build not in SET_THEIR_RATES)
    trace = ag.simulate(recipe, "fixed", n_workers=2, steps=n_steps)
    for each, evaluations in itertools.product(problems, (0, 4)):
        result = ag.replay(trace, each, stepsize, evaluations=evaluations)
        assert abs(result.models[:, 0] - models[-1]).max() < 1e-12
        np.testing.assert_allclose(result.loss[:, 0], losses[result.steps], rtol=1e-11)
    checkpoints = ag.Checkpoints(tmp_path)
    for steps in 1, n_steps * 2 // 3, n_steps:  # the first ends during the warm-up
        options = {"checkpoints": checkpoints, "resume": steps > 1, "evaluate_every": 1}
        run = train(problem, recipe, stepsize, steps, **options)
        assert abs(run.model - models[steps - 1]).max() < 1e-12
    np.testing.assert_allclose(run.loss, losses[run.steps], rtol=1e-11)
    assert np.array_equal(run.model, ag.replay(trace, problem, stepsize).models[:, 0])
    assert np.array_equal(checkpoints.model, run.model)


def test_resumed_run_without_a_step_is_at_the_evaluation_point(problems, tmp_path):
    run = partial(train, problems[0], *make_recipe(ScheduleFree, "server"), N_STEPS)
    run(checkpoints=ag.Checkpoints(tmp_path))
    resumed = run(checkpoints=ag.Checkpoints(tmp_path), resume=True)
    assert abs(resumed.model - run_on_server(ScheduleFree)[-1]).max() < 1e-12


@pytest.mark.parametrize("place", ["server", "workers"])
@pytest.mark.parametrize(
    "draw",
    [
        lambda: torch.rand(()).item(),
        *(pytest.param(f, marks=pytest.mark.long) for f in (np.random.rand, random.random)),
    ],
)
def test_random_optimizer_follows_the_seed(draw, place, problems, tmp_path):
    draws = []

    class Noisy(Rule):
        def __init__(self, module, lr):
            super().__init__(module, lr * (1 + draw()))

        def update(self, p, state, lr):
            state["n"] = state.get("n", 0) + 1
            if state["n"] % 7 == 0:
                draws.append(draw())
                p -= lr * (p.grad + draws[-1])

    problem, (recipe, stepsize) = problems[0], make_recipe(Noisy, place)
    trace = ag.simulate(recipe, "fixed", n_workers=2, steps=44)
    first = ag.replay(trace, problem, stepsize, seeds=[0]).models[:, 0]
    draws.clear()
    before = copy.deepcopy((torch.get_rng_state().tolist(), random.getstate()))
    assert np.array_equal(ag.replay(trace, problem, stepsize, seeds=[0]).models[:, 0], first)
    assert before == (torch.get_rng_state().tolist(), random.getstate())
    assert len(set(draws)) == len(draws) > 20  # each step and worker has its own numbers
    assert abs(ag.replay(trace, problem, stepsize, seeds=[1]).models[:, 0] - first).max() > 1e-3
    run = partial(train, problem, recipe, stepsize, checkpoints=ag.Checkpoints(tmp_path))
    run(36)
    assert np.array_equal(run(44, resume=True).model, first)


def late_counter(module, lr):
    optimizer, counter = SGD(module.parameters(), lr), itertools.count()

    def decay(*_):
        optimizer.param_groups[0]["lr"] *= 0.1 if next(counter) == 1000 else 1

    optimizer.register_step_post_hook(decay)
    return optimizer


def anchored(module, lr):
    optimizer, p = SGD(module.parameters(), lr), module[0].weight
    anchor = p.data.clone()
    optimizer.register_step_post_hook(lambda *_: p.data.lerp_(anchor, 0.1))
    return optimizer


def plateau(module, lr):
    optimizer = SGD(module.parameters(), lr)
    return optimizer, lr_scheduler.ReduceLROnPlateau(optimizer)


def too_short(module, lr):
    optimizer = SGD(module.parameters(), lr)
    return optimizer, lr_scheduler.OneCycleLR(optimizer, lr, total_steps=5)


def after(change):
    def build(module, lr):
        change(module)
        return SGD(module.parameters(), lr)

    return build


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (late_counter, "cannot be saved"),
        (anchored, "cannot be saved"),
        (OwnRate, "sets its own rate"),
        (WithoutRate, "group without a rate"),
        (plateau, "needs a metric"),
        (too_short, "can take step 6"),
        (after(lambda module: module[0].bias.register_hook(torch.sign)), "add hooks"),
        (after(lambda module: module[0].register_forward_hook(print)), "add hooks"),
        (after(lambda module: nn.init.zeros_(module[0].bias)), "set weights"),
    ],
)
def test_what_would_differ_from_a_plain_loop_is_an_error(build, text, problems):
    with pytest.raises(ag.AsgradError, match=text):
        train(problems[0], *make_recipe(build, "server"), 8)


def test_build_cannot_unfreeze_the_problem():
    model = make_model()
    model[0].requires_grad_(False)
    problem = TorchProblem(model, nn.MSELoss(), DATA)
    with pytest.raises(ag.AsgradError, match="unfreeze"):
        train(problem, *make_recipe(after(lambda module: module.requires_grad_()), "server"), 2)
    assert not problem.module_at(problem.x0)[0].weight.requires_grad


def test_hook_may_log_to_the_users_list(problems):
    rates = []

    def build(module, lr):
        optimizer = SGD(module.parameters(), lr)
        optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
        return optimizer

    train(problems[0], *make_recipe(build, "server"), 5)
    assert rates[-5:] == pytest.approx(RATE * np.array([0.25, 0.5, 0.75, 1, 1]))


def test_resuming_notices_an_edited_scheduler(problems, tmp_path):
    def run(milestone, steps, **options):
        def build(module, lr):
            optimizer = SGD(module.parameters(), lr)
            return optimizer, lr_scheduler.MultiStepLR(optimizer, [milestone])

        options["checkpoints"] = ag.Checkpoints(tmp_path)
        train(problems[0], *make_recipe(build, "server"), steps, **options)

    run(100, 2)
    with pytest.raises(ag.AsgradError, match=r"other options in build\(\)"):
        run(200, 4, resume=True)
