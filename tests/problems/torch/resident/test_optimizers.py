"""Users' `torch.optim` optimizers on the workers and on the server, against plain loops."""

from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag

torch = pytest.importorskip("torch")

from asgrad.problems.torch import TorchProblem  # noqa: E402
from problems.torch import language_loops as loops  # noqa: E402

pytestmark = pytest.mark.slow

TIMES = "fixed:" + ",".join(map(str, loops.SECONDS))
RATE = 0.02


def make_model(kind="own"):
    torch.manual_seed(0)
    if kind == "own":
        return loops.GPT().double()
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(
        vocab_size=loops.VOCABULARY, n_positions=loops.LENGTH, n_embd=8, n_layer=1, n_head=2,
        resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, use_cache=False, bos_token_id=0,
        eos_token_id=0,
    )  # fmt: skip
    return transformers.GPT2LMHeadModel(config).double().train()


def make_problem(model, **options):
    streams = [loops.Stream(i) for i in range(3)]
    return TorchProblem(model, loops.loss, streams, batch=loops.BATCH, **options)


def make_clients(build=loops.adamw, **options):
    inner = {"schedule": f"cosine:warm_up={loops.WARM_UP}", "clip": loops.CLIP, "stepsize": RATE}
    return ag.Clients(optimizer=build, steps=3, accumulate=loops.ACCUMULATE, **inner | options)


def make_ddp(build=loops.adamw):
    return f"sync+cosine:warm_up={loops.WARM_UP}", ag.optimizers.Torch(build, clip=loops.CLIP)


def replay(recipe, problem, stepsize, steps):
    trace = ag.simulate(recipe, TIMES, n_workers=3, steps=steps)
    return ag.replay(trace, problem, stepsize, evaluations=0).models[:, 0]


@pytest.fixture(scope="module")
def problem():
    return make_problem(make_model())


@pytest.mark.parametrize("torch_steps", [False, True])
@pytest.mark.parametrize("kind", ["own", "gpt2"])
def test_methods_equal_plain_loops(kind, torch_steps):
    model = make_model(kind)
    problem = make_problem(model, torch_steps=torch_steps)
    for build in loops.adamw, loops.muon:
        inner = make_clients(build)
        runs = [
            (make_ddp(build), RATE, 9, loops.run_ddp(model, build, RATE, 9)),
            (("sync+nesterov", inner), 0.7, 4, loops.run_diloco(model, build, RATE, 3, 4)),
            (("pure", inner), 0.4, 11, loops.run_asynchronous_diloco(model, build, RATE, 3, 11)),
        ]
        for recipe, stepsize, steps, expected in runs:
            assert abs(expected - problem.x0).max() > 0.01
            assert abs(replay(recipe, problem, stepsize, steps) - expected).max() < 1e-10


@pytest.mark.parametrize("torch_steps", [False, True])
@pytest.mark.parametrize(
    ("options", "optimizer"),
    [
        ({}, torch.optim.SGD),
        ({"momentum": 0.5, "weight_decay": 0.1}, None),
        ({"build": "adam", "weight_decay": 0.1}, partial(torch.optim.AdamW, weight_decay=0.1)),
    ],
)
def test_inner_options_act_on_builtin_optimizers(options, optimizer, torch_steps):
    def build(module, lr):
        return (optimizer or partial(torch.optim.SGD, **options))(module.parameters(), lr)

    model, n_jobs = make_model(), 11 if optimizer else 2  # the built-in momentum restarts per job
    expected = loops.run_asynchronous_diloco(model, build, RATE, 7, n_jobs)
    clients = make_clients(**{"build": "sgd"} | options)
    clients = ag.Clients(**vars(clients) | {"steps": 7})
    found = replay(("pure", clients), make_problem(model, torch_steps=torch_steps), 0.4, n_jobs)
    assert abs(found - expected).max() < 1e-9


def nadam(module, lr):
    return torch.optim.NAdam(module.parameters(), lr)  # part of its state is float32


class Counting(torch.optim.SGD):
    """Keeps Python numbers in its state and groups, and replaces the parameters' memory."""

    def step(self):
        for group in self.param_groups:
            group["scale"] = 0.9 * group.get("scale", 1.0)
            for p in group["params"]:
                self.state[p]["n"] = n = self.state[p].get("n", 0) + 1
                p.data = p.data - group["lr"] * group["scale"] * (1 + 1 / n) * p.grad


def counting(module, lr):
    return Counting(module.parameters(), lr)


@pytest.mark.parametrize("build", [loops.muon, nadam, counting])
@pytest.mark.parametrize(
    "method", ["pure", "ringmaster:max_delay=2,stop_stale=true+top-k:share=0.5", "rounds"]
)
def test_resumed_run_equals_whole_run_and_its_replay(problem, build, method, tmp_path):
    clients = make_clients(build, schedule="cosine:length=20,warm_up=2")
    recipe = method, clients, ag.optimizers.Torch(build)
    train = partial(ag.train, problem, recipe, RATE, workers=ag.Virtual(TIMES))
    whole = train(steps=9)
    train(steps=4, checkpoints=ag.Checkpoints(tmp_path))
    resumed = train(steps=9, checkpoints=ag.Checkpoints(tmp_path), resume=True)
    assert abs(whole.model - problem.x0).max() > 1e-6
    assert np.array_equal(resumed.model, whole.model)
    assert np.array_equal(ag.replay(whole.trace, problem, RATE).models[:, 0], whole.model)


def test_training_equals_plain_loop(problem):
    run = ag.train(
        problem, "pure", 0.4, clients=make_clients(), workers=ag.Virtual(TIMES), steps=11
    )
    expected = loops.run_asynchronous_diloco(make_model(), loops.adamw, RATE, 3, 11)
    assert abs(run.model - expected).max() < 1e-10


def test_optimizer_that_assigns_data_equals_plain_loop(problem):
    expected = loops.run_diloco(make_model(), counting, RATE, 3, 4)
    found = replay(("sync+nesterov", make_clients(counting)), problem, 0.7, 4)
    assert abs(found - expected).max() < 1e-10


def test_threads_with_canceled_jobs_replay_exactly(problem, tmp_path):
    recipe = "m-sync:m=2", make_clients()
    run = ag.train(problem, recipe, 0.5, workers=ag.Threads(), steps=12)
    run.trace.save(tmp_path / "trace")
    loaded = ag.Trace.load(tmp_path / "trace", recipe=recipe)
    assert np.array_equal(ag.replay(loaded, problem, 0.5).models[:, 0], run.model)
    with pytest.raises(ag.AsgradError, match=r"adamw\(\) is a function of the program"):
        ag.replay(ag.Trace.load(tmp_path / "trace"), problem, 0.5)


def test_outage_resets_the_optimizer_like_the_builtin_one(problem):
    def build(module, lr):
        return torch.optim.AdamW(module.parameters(), lr, weight_decay=0)

    models = []
    for optimizer in build, "adam":
        workers = ag.Virtual((TIMES, ag.times.ScheduledOutages(0, 8, 15)))
        run = ag.train(problem, ("pure", make_clients(optimizer)), 0.4, workers=workers, steps=9)
        assert run.trace.jobs.fresh.any()
        assert np.array_equal(ag.replay(run.trace, problem, 0.4).models[:, 0], run.model)
        models.append(run.model)
    assert abs(models[0] - models[1]).max() < 1e-9


def test_unused_parameter_does_not_decay():
    model = make_model()
    model.unused = torch.nn.Linear(2, 2).double()
    problem = make_problem(model)
    for recipe in make_ddp(), ("sync", make_clients()):
        assert np.array_equal(replay(recipe, problem, 0.5, 6)[-6:], problem.x0[-6:])


def test_resuming_notices_edited_build(problem, tmp_path):
    def train(decay, **options):
        def build(module, lr):
            return torch.optim.AdamW(module.parameters(), lr, weight_decay=decay)

        options |= {"workers": ag.Virtual(TIMES), "checkpoints": ag.Checkpoints(tmp_path)}
        ag.train(problem, ("sync", ag.optimizers.Torch(build)), RATE, **options)

    train(0.1, steps=2)
    with pytest.raises(ag.AsgradError, match=r"other options in build\(\)"):
        train(0.2, steps=4, resume=True)


class Hidden(torch.optim.SGD):
    def step(self):
        vars(self).setdefault("counter", SimpleNamespace(n_steps=0)).n_steps += 1
        super().step()


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (lambda module, lr: torch.optim.LBFGS(module.parameters(), lr), "without a closure"),
        (lambda module, lr: torch.optim.SparseAdam(module.parameters(), lr), "dense gradients"),
        (lambda module, lr: torch.optim.SGD(make_model().parameters(), lr), "module that it gets"),
        (lambda module, lr: None, "must return a torch.optim optimizer"),
        (torch.optim.AdamW, r"function of \(module, lr\)"),
        (lambda module, lr: Hidden(module.parameters(), lr), "cannot be saved, in Hidden.counter"),
    ],
)
def test_optimizer_that_cannot_work_is_one_error(problem, build, text):
    for part in ag.optimizers.Torch(build), make_clients(build):
        with pytest.raises(ag.AsgradError, match=text):
            ag.train(problem, ("sync", part), RATE, workers=ag.Virtual(TIMES), steps=2)


@dataclass(frozen=True)
class Discount(ag.Aggregator):
    power: float = 1.0

    def receive(self, server, message, job):
        return message / (1 + server.step - job.step) ** self.power


def compare(problem, methods, **options):
    options = {"steps": 24, "seeds": 1} | options
    return ag.compare(problem, TIMES, methods, protocol="grid", evaluations=2, **options)


def test_comparison_uses_names_and_resumes(problem, tmp_path):
    def make_methods(build):
        return {"DDP": make_ddp(build), "Ours": ("pure", make_clients(build), Discount())}

    stepsizes = {"DDP": RATE, "Ours": 0.4}
    result = compare(problem, make_methods(loops.adamw), stepsizes=stepsizes, out=tmp_path / "run")
    expected = problem.loss(loops.run_ddp(make_model(), loops.adamw, RATE, 24))
    assert result.runs("", "DDP")[0].loss[-1, 0] == pytest.approx(expected, abs=1e-9)
    assert "DDP" in str(result)
    assert "Ours" in result.to_latex()
    assert "pure+Discount:n=3,stepsize=0.02,optimizer=adamw()" in " ".join(result.notes)

    def adamw(module, lr):
        return torch.optim.AdamW(module.parameters(), lr)

    with pytest.raises(ag.AsgradError, match=r"adamw\(\).* changed, which affects DDP, Ours"):
        compare(
            problem, make_methods(adamw), stepsizes=stepsizes, out=tmp_path / "run", resume=True
        )


def test_lambdas_are_told_apart(problem):
    builds = {
        "SGD": lambda module, lr: torch.optim.SGD(module.parameters(), lr),
        "Adam": lambda module, lr: torch.optim.Adam(module.parameters(), lr),
    }
    methods = {name: make_ddp(build) for name, build in builds.items()}
    result = compare(problem, methods, stepsizes=[RATE])
    for name, build in builds.items():
        expected = problem.loss(loops.run_ddp(make_model(), build, RATE, 24))
        assert result.runs("", name)[0].loss[-1, 0] == pytest.approx(expected, abs=1e-9)


def test_stored_comparison_names_and_takes_the_function_of_its_clients(problem, tmp_path):
    clients, folder = make_clients(), tmp_path / "run"
    result = compare(problem, ["pure"], clients=clients, stepsizes=[0.4], steps=5, out=folder)
    line = str(result.setup()).partition("work: ")[2]
    assert "optimizer=adamw()" in line
    assert "adam_decay" not in line  # the function sets its own
    assert "The server's optimizer is SGD" in " ".join(result.to_latex().split())
    trace = ag.Comparison.load(folder, methods="pure", clients=clients).trace("", "pure", 0)
    expected = loops.run_asynchronous_diloco(make_model(), loops.adamw, RATE, 3, 5)
    assert abs(ag.replay(trace, problem, 0.4).models[:, 0] - expected).max() < 1e-10
    with pytest.raises(ag.AsgradError, match="clients must match the run"):
        ag.Comparison.load(folder, methods="pure", clients=make_clients(loops.muon))
