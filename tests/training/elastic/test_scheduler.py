"""The Scheduler in one process, with a fake network that delays gradients."""

from __future__ import annotations

import copy
import io

import numpy as np
import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils import prune  # noqa: E402

import asgrad as ag  # noqa: E402
from asgrad.errors import ArgumentTypeError, AsgradWarning  # noqa: E402
from asgrad.training.elastic.process_group import GlooGroup  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True, scope="module")
def single_process():
    """Initialize a process group of size one."""
    ag.elastic.connect()
    yield
    dist.destroy_process_group()


class Message:
    """Fake all-reduce that completes `late` steps later, or when awaited."""

    def __init__(self, network, late):
        self.network, self.due, self.waited_for = network, network.n_steps + late, False

    def is_completed(self):
        return self.waited_for or self.network.n_steps > self.due

    def wait(self):
        pass


class Network:
    """Fake network that delays each of three layers by `late` steps."""

    def __init__(self, late):
        self.late, self.n_sent, self.n_waits = late, 0, 0

    @property
    def n_steps(self):
        return self.n_sent // 3

    def start_all_reduce(self, processes, flat):
        sizes = {6 * 8 + 8 + 3: 0, 8 * 8 + 8 + 3: 1, 8 * 3 + 3 + 3: 2}
        message = Message(self, self.late[sizes[flat.numel()]])
        self.n_sent += 1
        return message

    def wait_for(self, processes, work, what):
        self.n_waits += not work.is_completed()
        work.waited_for = True


@pytest.fixture
def late(monkeypatch):
    """Return a function that sets the per-layer delays of the next run."""

    def late(*steps):
        network = Network(steps)
        for name in ("start_all_reduce", "wait_for"):
            function = getattr(network, name)
            monkeypatch.setattr(GlooGroup, name, lambda *arguments, f=function: f(*arguments))
        return network

    return late


def three_layers():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3)
    ).double()


def batch(step):
    rng = torch.Generator().manual_seed(step)
    inputs = torch.randn(16, 6, generator=rng, dtype=torch.float64)
    return inputs, inputs[:, :3].argmax(1)


def backward(module, step):
    inputs, targets = batch(step)
    nn.functional.cross_entropy(module(inputs), targets).backward()


def trained(rule, steps, **settings):
    module = three_layers()
    optimizer = torch.optim.SGD(module.parameters(), **settings)
    scheduler = ag.elastic.Scheduler(module, optimizer, rule)
    for step in range(steps):
        optimizer.zero_grad()
        backward(module, step)
        optimizer.step()
    return module, optimizer, scheduler


def vector(module):
    return np.concatenate([p.detach().numpy().ravel() for p in module.parameters()])


def reference_run(missing, steps, gamma, beta=0.0):
    """x_{t+1} = x_t − γ m_t, m_t = β m_{t−1} + g(v_t); v_t lacks the last steps in some layers."""
    module = three_layers()
    x = [vector(module)]
    m, apart = 0.0, []
    for t in range(steps):
        seen = [x[max(0, t - late)] for late in missing]
        v = np.concatenate([seen[0][:56], seen[1][56:128], seen[2][128:]])
        nn.utils.vector_to_parameters(torch.tensor(v), module.parameters())
        module.zero_grad()
        backward(module, t)
        g = np.concatenate([p.grad.numpy().ravel() for p in module.parameters()])
        m = beta * m + g
        apart.append(np.linalg.norm(x[-1] - v) / gamma)
        x.append(x[-1] - gamma * m)
    return x[-1], np.array(apart)


@pytest.mark.long
@pytest.mark.parametrize("missing", [(0, 0, 0), (1, 0, 0), (2, 1, 0), (3, 3, 3), (0, 5, 2)])
@pytest.mark.parametrize("beta", [0.0, 0.9])
def test_late_layers_match_reference(late, missing, beta):
    network = late(*missing)
    module, _, scheduler = trained("norm-bounded:beta=0", 15, lr=0.1, momentum=beta)
    assert network.n_waits == 0
    record = scheduler.finish()
    x, apart = reference_run(missing, 15, 0.1, beta)
    assert vector(module) == pytest.approx(x, rel=1e-12, abs=1e-14)
    assert record.apart[:, 0] == pytest.approx(apart, abs=1e-12)
    assert record.behind == max(missing)
    assert record.late[10, 0] == pytest.approx(sum(steps > 0 for steps in missing) / 3)
    assert record.apart.max() <= record.consistency.bound * (1 + 1e-9)


def test_beta_one_allows_parameter_changes_after_step(late):

    def bounded(rule):
        module = three_layers()
        optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
        scheduler = ag.elastic.Scheduler(module, optimizer, rule) if rule else None
        for step in range(5):
            optimizer.zero_grad()
            backward(module, step)
            optimizer.step()
            for p in module.parameters():
                p.data.clamp_(-0.1, 0.1)
        if scheduler:
            scheduler.finish()
        return vector(module)

    unscheduled = bounded(None)
    late(1, 1, 1)
    assert np.array_equal(bounded("norm-bounded:beta=1"), unscheduled)


def test_diverged_models_warn(monkeypatch):
    _, _, scheduler = trained("norm-bounded", 2, lr=0.1)
    monkeypatch.setattr(GlooGroup, "all_gather", lambda _, own: np.stack([own, 1.01 * own]))
    with pytest.warns(AsgradWarning, match="different models; call scheduler.drain"):
        scheduler.finish()


def test_max_outstanding_blocks(late):
    """Nothing arrives unless awaited, so views lack nine steps from step 10 on."""
    network = late(99, 99, 99)
    _, _, scheduler = trained("norm-bounded:beta=0", 10, lr=0.01)
    assert network.n_waits == 0
    backward(scheduler._module, 10)
    assert network.n_waits == 3
    module, _, scheduler = trained("norm-bounded:beta=0", 25, lr=0.01)
    record = scheduler.finish()
    assert record.behind == 9
    assert vector(module) == pytest.approx(
        reference_run((9, 9, 9), 25, 0.01)[0], rel=1e-12, abs=1e-14
    )


@pytest.mark.parametrize("above", [False, True])
def test_rule_uses_local_gradient_norms(late, above):
    """The first layer is late; β is just above or below the share of the other two."""
    module = three_layers()
    backward(module, 0)
    norms = [
        np.sqrt(sum(float(p.grad.square().sum()) for p in layer.parameters()))
        for layer in module[::2]
    ]
    share = (norms[1] + norms[2]) / sum(norms)
    network = late(1, 0, 0)
    beta = share + (1e-6 if above else -1e-6)
    _, _, scheduler = trained(f"norm-bounded:beta={beta}", 1, lr=0.1)
    backward(scheduler._module, 1)
    assert network.n_waits == above


def test_positive_beta_limits_staleness_to_one(late):
    late(2, 0, 0)
    module, _, scheduler = trained("norm-bounded:beta=0.01", 15, lr=0.1)
    record = scheduler.finish()
    assert record.behind == 1
    assert vector(module) == pytest.approx(
        reference_run((1, 0, 0), 15, 0.1)[0], rel=1e-12, abs=1e-14
    )


class GradientSumSGD(torch.optim.SGD):
    """Steps by the sum of all gradients, which it keeps in a list."""

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for tensor in group["params"]:
                if tensor.grad is not None:
                    sums = self.state[tensor].setdefault("sums", [torch.zeros_like(tensor)])
                    tensor.sub_(sums[0].add_(tensor.grad), alpha=group["lr"])


class DecayingSGD(torch.optim.SGD):
    """Decays the learning rate in its parameter groups on every step."""

    def step(self, closure=None):
        for group in self.param_groups:
            group["lr"] *= 0.9
        return super().step(closure)


@pytest.mark.parametrize(
    "make",
    [
        lambda tensors: torch.optim.SGD(tensors, lr=0.1, momentum=0.9, weight_decay=0.01),
        lambda tensors: torch.optim.Adam(tensors, lr=0.01),
        lambda tensors: GradientSumSGD(tensors, lr=0.01),
        lambda tensors: DecayingSGD(tensors, lr=0.1, momentum=0.9),
    ],
)
def test_substituted_step_is_undone_bitwise(late, make):
    """With one process, the local gradient equals the average."""
    late(1, 1, 0)
    actual, plain = three_layers(), three_layers()
    optimizer, other = make(actual.parameters()), make(plain.parameters())
    scheduler = ag.elastic.Scheduler(actual, optimizer, "variance-bounded")
    for step in range(12):
        for module, stepper in ((actual, optimizer), (plain, other)):
            stepper.zero_grad()
            backward(module, step)
            stepper.step()
    record = scheduler.finish()
    assert record.late[1:].min() == pytest.approx(2 / 3)
    assert not record.apart.any()
    assert np.array_equal(vector(actual), vector(plain))
    # Adam's first step is 1 in every coordinate, however close two gradients are.
    is_linear = isinstance(optimizer, torch.optim.SGD)
    assert (record.consistency.bound < np.inf) == is_linear


def test_evaluation_and_state_dict_drain(late):
    late(3, 3, 3)
    x, _ = reference_run((3, 3, 3), 5, 0.1)
    whole = three_layers()
    nn.utils.vector_to_parameters(torch.tensor(x), whole.parameters())
    inputs, _ = batch(0)

    def evaluated(module):
        with torch.no_grad():
            return module.eval()(inputs).numpy()

    module, *_ = trained("norm-bounded:beta=0", 5, lr=0.1)
    assert vector(module) != pytest.approx(x)
    assert evaluated(module) == pytest.approx(evaluated(whole))
    module, *_ = trained("norm-bounded:beta=0", 5, lr=0.1)
    whole.load_state_dict(module.state_dict())
    assert vector(whole) == pytest.approx(x)
    module, optimizer, scheduler = trained("norm-bounded:beta=0", 5, lr=0.1, momentum=0.5)
    assert len(optimizer.state_dict()["state"]) == 6
    assert vector(copy.deepcopy(module)) == pytest.approx(vector(module))
    scheduler.finish()


@pytest.mark.parametrize("rule", ["norm-bounded:beta=0", "variance-bounded"])
def test_read_between_forward_and_backward_keeps_view(late, rule):
    late(1, 1, 1)
    module, optimizer, scheduler = trained(rule, 3, lr=0.1)
    (inputs, targets), saved = batch(3), three_layers()
    optimizer.zero_grad()
    outputs = module(inputs)
    saved.load_state_dict(module.state_dict())
    with torch.no_grad():
        assert torch.equal(module.eval()(inputs), outputs)
    assert torch.equal(saved(inputs), outputs)
    nn.functional.cross_entropy(outputs, targets).backward()
    module.state_dict()
    # The graph is gone, so updates apply; with one process the substitution was exact.
    assert np.array_equal(vector(module), vector(saved)) == (rule == "variance-bounded")
    optimizer.step()
    unseen, _, other = trained(rule, 4, lr=0.1)
    scheduler.finish(), other.finish()
    assert np.array_equal(vector(module), vector(unseen))


def test_discarded_forward_pass_does_not_block(late):
    late(3, 3, 3)
    module, *_ = trained("norm-bounded:beta=0", 5, lr=0.1)
    module(batch(0)[0]).sum().item()
    module.state_dict()
    assert vector(module) == pytest.approx(reference_run((3, 3, 3), 5, 0.1)[0])


@pytest.mark.parametrize("rule", ["norm-bounded:beta=0.5", "variance-bounded"])
@pytest.mark.parametrize("when", ["pre", "post"])
def test_optimizer_hook_may_read_weights(late, rule, when):
    late(1, 1, 1)
    plain, _, scheduler = trained(rule, 6, lr=0.1, momentum=0.5)
    scheduler.finish()
    late(1, 1, 1)
    module, optimizer, scheduler = trained(rule, 0, lr=0.1, momentum=0.5)
    seen = []
    getattr(optimizer, f"register_step_{when}_hook")(
        lambda *_: seen.extend(module[i].weight for i in (0, 2, 4))
    )
    for step in range(6):
        optimizer.zero_grad()
        backward(module, step)
        optimizer.step()
    scheduler.finish()
    assert len(seen) > 3 * 6
    assert np.array_equal(vector(module), vector(plain))


def test_weight_read_before_call_stays_fixed(late):
    """Its gradient arrives between the read and the call."""
    network = late(1, 1, 1)

    class Tied(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, _, self.middle, _, self.last = three_layers()

        def forward(self, inputs):
            hidden = nn.functional.linear(self.first(inputs), self.middle.weight.t())
            seen = self.middle.weight.detach().clone()
            network.n_sent += 3
            outputs = self.last(self.middle(hidden.tanh()))
            network.n_sent -= 3
            assert torch.equal(seen, self.middle.weight)
            return outputs

    module = Tied()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    scheduler = ag.elastic.Scheduler(module, optimizer, "norm-bounded:beta=0")
    for step in range(4):
        optimizer.zero_grad()
        backward(module, step)
        optimizer.step()
    assert type(copy.deepcopy(module).middle._parameters) is dict
    assert scheduler.finish().late[1:, 0] == pytest.approx(2 / 3)  # the last layer has its step
    assert type(module.middle._parameters) is dict


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_torchscript_raises(error_line):
    module = nn.Sequential(nn.Linear(2, 2), torch.jit.ScriptModule())
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    assert "script it afterward" in error_line(lambda: ag.elastic.Scheduler(module, optimizer))


def test_first_update_in_inference_mode(late):
    """Optimizer state created in inference mode could not be modified later."""
    late(1, 1, 1)
    module, optimizer, scheduler = trained("norm-bounded:beta=0", 1, lr=0.1, momentum=0.9)
    with torch.inference_mode():
        module.eval()(batch(0)[0])
    for step in (1, 2):
        optimizer.zero_grad()
        backward(module.train(), step)
        optimizer.step()
    assert scheduler.finish().late[:, 0].tolist() == [0, 0, 1]


def test_finish_detaches_scheduler():
    module, optimizer, scheduler = trained("norm-bounded", 3, lr=0.1)
    assert all(p.grad.abs().sum() > 0 for p in module.parameters())  # they are the caller's
    scheduler.finish()
    before = vector(module)
    optimizer.zero_grad()
    backward(module, 3)
    g = np.concatenate([p.grad.numpy().ravel() for p in module.parameters()])
    optimizer.step()
    assert vector(module) == pytest.approx(before - 0.1 * g)


def test_model_can_be_saved_after_failure(late, error_line, monkeypatch):
    late(9, 9, 9)
    module, _, scheduler = trained("norm-bounded", 3, lr=0.1)

    def lost(*arguments):
        raise ag.AsgradError("Scheduler: process 0 waited in vain.")

    monkeypatch.setattr(GlooGroup, "wait_for", lost)
    for _ in range(2):
        assert error_line(lambda: backward(module, 3)) == "Scheduler: process 0 waited in vain."
    assert len(module.state_dict()) == 6
    error_line(scheduler.finish)


def test_substituted_step_is_undone_after_failure(late, error_line, monkeypatch):
    """Two steps have arrived; the third used the local gradient."""
    baseline = trained("norm-bounded:beta=1", 2, lr=0.1, momentum=0.9)
    baseline[2].finish()
    late(1, 1, 1)
    module, optimizer, _ = trained("variance-bounded", 3, lr=0.1, momentum=0.9)
    module(batch(3)[0])
    assert (vector(module) != vector(baseline[0])).any()

    def lost(*arguments):
        raise ag.AsgradError("Scheduler: process 0 waited in vain.")

    monkeypatch.setattr(GlooGroup, "wait_for", lost)
    error_line(module.state_dict)
    assert np.array_equal(vector(module), vector(baseline[0]))
    for actual, expected in zip(optimizer.state.values(), baseline[1].state.values(), strict=True):
        assert torch.equal(actual["momentum_buffer"], expected["momentum_buffer"])


def test_invalid_usage_raises(error_line):
    module = three_layers()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)

    def rejected(*arguments, kind=ag.AsgradError):
        return error_line(lambda: ag.elastic.Scheduler(*arguments), kind)

    assert "module must be a Module" in rejected(optimizer, module, kind=ArgumentTypeError)
    assert "got LBFGS" in rejected(module, torch.optim.LBFGS(module.parameters()))
    assert "got 6 trainable parameters, of which 2 belong to the module." in rejected(
        module[0], optimizer
    )
    ag.elastic.Scheduler(module, optimizer)
    backward(module, 0)
    assert "scheduler.no_sync()" in error_line(lambda: backward(module, 1))
    assert "without a closure" in error_line(lambda: optimizer.step(lambda: 0.0))
    nn.utils.clip_grad_norm_(module.parameters(), 1e-3)
    assert "To clip, use parameter.register_hook" in error_line(optimizer.step)


def test_gradient_clipping_in_parameter_hook():
    module, optimizer, scheduler = trained("norm-bounded", 0, lr=0.1)
    for tensor in module.parameters():
        tensor.register_hook(lambda g: g.clamp(-0.01, 0.01))
    backward(module, 0)
    optimizer.step()
    scheduler.finish()
    plain = three_layers()
    backward(plain, 0)
    for tensor in plain.parameters():
        tensor.grad.clamp_(-0.01, 0.01)
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    assert np.array_equal(vector(module), vector(plain))


def test_pruning_hook_sees_updated_parameters(late):
    late(0, 1, 0)  # so that the module waits for its step
    models = []
    for is_scheduled in (True, False):
        module = three_layers()
        prune.l1_unstructured(module[2], "weight", 0.5)
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
        if is_scheduled:
            scheduler = ag.elastic.Scheduler(module, optimizer, "norm-bounded:beta=1")
        for step in range(3):
            optimizer.zero_grad()
            backward(module, step)
            optimizer.step()
        models.append(module)
    scheduler.finish()
    assert np.array_equal(*map(vector, models))


def test_sparse_and_complex_gradients_raise(error_line):
    module = nn.Embedding(4, 2, sparse=True)
    ag.elastic.Scheduler(module, torch.optim.SGD(module.parameters(), lr=0.1))
    text = error_line(module(torch.tensor([1])).sum().backward)
    assert text.startswith(
        "Scheduler: gradients must be dense, got a sparse gradient in the module"
    )
    module = nn.Linear(2, 1, dtype=torch.complex64)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    text = error_line(lambda: ag.elastic.Scheduler(module, optimizer))
    assert text.startswith("Scheduler: parameters must be real, got a complex one")


@pytest.mark.parametrize(
    ("expected", "different", "what"),
    [
        ("(3, 8)", "(4, 8)", "4 with a parameter of shape (3, 8), torch.float64"),
        ("lr=0.1", "lr=0.2", "SGD with lr=0.1, momentum=0"),
    ],
)
def test_mismatched_processes_raise(error_line, monkeypatch, expected, different, what):

    def gathered(self, numbers):
        if numbers.size == 1:  # lengths
            return np.array([numbers, numbers])
        text = bytes(numbers).replace(expected.encode(), different.encode())
        return np.array([numbers, np.frombuffer(text, np.uint8)])

    monkeypatch.setattr(GlooGroup, "all_gather", gathered)
    text = error_line(lambda: trained("norm-bounded", 0, lr=0.1))
    assert text.startswith(
        "Scheduler: all processes must have the same rule, layers and optimizer settings; "
        f"process 0 has {what}"
    )
    assert f"process 1 has {what.replace(expected, different)}" in text


def test_new_trainable_parameter_raises(error_line):
    module = three_layers()
    module[0].requires_grad_(False)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    ag.elastic.Scheduler(module, optimizer)
    module[0].requires_grad_(True)
    backward(module, 0)
    assert "got a gradient for a new parameter; call finish()" in error_line(optimizer.step)


def test_unmeasured_statistics_are_nan(late):
    late(1, 0, 0)
    module = three_layers()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    scheduler = ag.elastic.Scheduler(module, optimizer, "norm-bounded:beta=0", measure=False)
    for step in range(3):
        optimizer.zero_grad()
        backward(module, step)
        optimizer.step()
    record = scheduler.finish()
    assert record.late[:, 0] == pytest.approx([0, 1 / 3, 1 / 3])
    assert np.isnan([*record.apart[:, 0], record.gradient, record.deviation]).all()
    assert np.isnan(record.consistency.measured)


def test_no_sync_accumulates_gradients():
    module, optimizer, scheduler = trained("norm-bounded", 0, lr=0.1)
    plain = three_layers()
    with scheduler.no_sync():
        backward(module, 0)
    backward(module, 1)
    optimizer.step()
    scheduler.finish()
    backward(plain, 0)
    backward(plain, 1)
    torch.optim.SGD(plain.parameters(), lr=0.1).step()
    assert np.array_equal(vector(module), vector(plain))


@pytest.mark.parametrize("how", ["scaler", "fused", "data"])
def test_unversioned_gradient_changes_raise(how, error_line):
    module = three_layers().float()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1, fused=how == "fused")
    ag.elastic.Scheduler(module, optimizer)
    scaler = torch.amp.GradScaler("cpu", init_scale=128.0, enabled=how != "data")
    scaler.scale(module(torch.ones(2, 6)).square().mean()).backward()
    if how == "data":
        module[0].weight.grad.data.clamp_(-1e-4, 1e-4)
    assert "gradients must not be modified" in error_line(lambda: scaler.step(optimizer))


@pytest.mark.parametrize("steps_the_rest", [False, True])
def test_second_optimizer_warns(steps_the_rest, monkeypatch, recwarn):
    module, begin = three_layers(), GlooGroup.__init__

    def as_two(processes, timeout):
        begin(processes, timeout)
        processes.count = 2

    monkeypatch.setattr(GlooGroup, "__init__", as_two)
    monkeypatch.setattr(GlooGroup, "check_same_config", lambda *_: None)
    optimizer, other = (torch.optim.SGD(module[i].parameters(), lr=0.1) for i in (4, 0))
    scheduler = ag.elastic.Scheduler(module, optimizer)
    scheduler._processes.count = 1
    for step in range(4):
        backward(module, step)
        optimizer.step()
        if steps_the_rest:
            other.step()
    messages = [str(warning.message) for warning in recwarn]
    assert len(messages) == steps_the_rest
    assert all("0.weight changes but is not in the optimizer" in text for text in messages)


def test_second_finish_raises(error_line):
    _, _, scheduler = trained("norm-bounded", 2, lr=0.1)
    scheduler.finish()
    assert "finish() was already called" in error_line(scheduler.finish)


def test_module_can_be_pickled_with_scheduler():
    module, inputs = nn.Linear(3, 1), torch.ones(2, 3)
    scheduler = ag.elastic.Scheduler(module, torch.optim.SGD(module.parameters(), lr=0.1))
    files, best = [io.BytesIO(), io.BytesIO()], copy.deepcopy(module)
    torch.save(module, files[0])
    scheduler.finish()
    torch.save(best, files[1])
    for file in files:
        again = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
        again.load_state_dict(again.state_dict())
        assert torch.equal(again(inputs), module(inputs))
