"""TorchProblem on devices other than the CPU.

The scenarios use `fake_device` and run in one subprocess, which executes this file as a script.
"""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
import traceback
import warnings
import weakref
from functools import partial
from itertools import product
from tempfile import TemporaryDirectory
from threading import get_ident
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

import asgrad as ag  # noqa: E402
from asgrad.errors import AsgradError, AsgradWarning  # noqa: E402
from asgrad.problems.fingerprint import fingerprint  # noqa: E402
from asgrad.problems.rereading import with_stored_steps  # noqa: E402
from asgrad.problems.torch import TorchProblem  # noqa: E402
from asgrad.problems.torch import problem as problem_module  # noqa: E402
from asgrad.problems.torch.global_rng import seed_global_rngs  # noqa: E402

pytestmark = pytest.mark.slow

CROSS = nn.functional.cross_entropy
INPUTS = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(400) % 3


def linear():
    torch.manual_seed(0)
    return nn.Linear(4, 3)


def build(module=None, loss=CROSS, data=(INPUTS, LABELS), device="gpu", n_workers=1):
    return TorchProblem(module or linear(), loss, data, n_workers=n_workers, device=device)


def auto_is(name):
    return mock.patch.object(problem_module, "_resolve_device", return_value=torch.device(name))


def assert_matches_torch(problem, loss=CROSS):
    """Compare the gradient and metrics with those of a linear layer on the CPU."""
    module = linear()
    x = problem.x0 * 2
    nn.utils.vector_to_parameters(torch.tensor(x), module.parameters())
    value = loss(module(INPUTS), LABELS)
    gradients = torch.autograd.grad(value, list(module.parameters()))
    expected = nn.utils.parameters_to_vector(gradients)
    np.testing.assert_allclose(problem.gradient(x, 0), expected, atol=1e-6)
    np.testing.assert_allclose(problem.full_gradient(x), expected, atol=1e-6)
    assert problem.loss(x) == pytest.approx(value.item(), rel=1e-5)
    assert problem.accuracy(x) == (module(INPUTS).argmax(1) == LABELS).double().mean().item()


def results_match_cpu(state):
    problem = build()
    assert problem.device == torch.device("gpu", 0)
    for _ in range(70):  # includes a drift check
        problem.gradient(problem.x0, 0)
    assert_matches_torch(problem)


def fast_convolutions_are_unused(state):
    options = {"n_workers": 1, "device": "gpu", "fast_convolutions": True}
    assert_matches_torch(TorchProblem(linear(), CROSS, (INPUTS, LABELS), **options))


def loss_buffers_follow_module(state):
    loss = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0]))
    assert_matches_torch(build(loss=loss), loss)
    with auto_is("cpu"):
        sent = pickle.dumps(build(loss=loss, device="auto"))
    with auto_is("gpu:0"):
        assert_matches_torch(pickle.loads(sent), loss)
    assert loss.weight.is_cpu


def loss_holds_device_tensor(state):
    weight = torch.ones(1).to("gpu")
    module = nn.Linear(4, 1, bias=False)
    module.weight.data = 0.3 * torch.eye(4)[:1]

    def loss(outputs, targets):
        return nn.functional.binary_cross_entropy_with_logits(outputs, targets, pos_weight=weight)

    problem = build(module, loss, (INPUTS, (INPUTS[:, :1] > 0).float()))
    assert problem.accuracy(problem.x0) == 1.0


def device_without_float64(state):
    with mock.patch.object(state, "has_float64", False):
        assert_matches_torch(build(data=(INPUTS.double().numpy(), LABELS)))
        np.testing.assert_allclose(analyze("gpu"), analyze("cpu"), rtol=1e-3)


def analyze(device):
    """Return the results of the tools that pass a float64 model."""
    options = {"n_workers": 1, "device": device, "gradient_norm": True}
    problem = TorchProblem(linear(), CROSS, (INPUTS, LABELS), **options)
    trace = ag.simulate("sync", "fixed", n_workers=1, steps=3)
    score = ag.Score(lambda problem, x: problem.loss(x), response="model", greater_is_better=False)
    certificate = ag.theory.certify(trace, problem, 0.1, along=False)
    assert not certificate.constants.unchecked
    final = ag.replay(trace, problem, 0.1, metric=score).test_loss[-1, 0]
    return [certificate.constants.smoothness, final, *problem.gradient(np.ones(problem.dim), 0)]


def default_device_is_not_the_cpu(state):
    module = linear()
    with torch.device("gpu"):
        problem = build(module)
        gradient = problem.gradient(problem.x0, 0)
    np.testing.assert_allclose(gradient, build(device="cpu").gradient(problem.x0, 0), atol=1e-6)


def parts_do_not_copy_dataset(state):
    with auto_is("gpu:0"):
        problem = build(device="auto", n_workers=8)
        state.n_bytes_uploaded = 0
        for worker in range(8):
            problem.for_worker(worker)
    assert state.n_bytes_uploaded < INPUTS.nbytes


class Relocating(nn.Linear):
    """Moves its weight to a new storage on the device, like `flatten_parameters()` with cuDNN."""

    limit = 1e9

    def forward(self, rows):
        if isinstance(self.weight, nn.Parameter):
            self.weight.host = self.weight.host.clamp(-self.limit, self.limit)
        return super().forward(rows)


def relocation_is_not_clipping(state):
    torch.manual_seed(0)
    module = Relocating(4, 3)
    with mock.patch.object(torch.Tensor, "data_ptr", _get_host_pointer):
        problem = build(module)
        assert_matches_torch(problem)
        with (
            mock.patch.object(Relocating, "limit", 0.01),
            pytest.raises(AsgradError, match="must not modify its parameters"),
        ):
            problem.gradient(problem.x0, 0)


def _get_host_pointer(tensor):
    return torch._C.TensorBase.data_ptr(getattr(tensor, "host", tensor))


def device_generator_is_seeded_and_restored(state):
    build()
    state.generator.manual_seed(5)
    with seed_global_rngs(1):
        assert state.generator.initial_seed() == torch.initial_seed() != 5
    assert state.generator.initial_seed() == 5


def compare_frees_the_data_of_finished_seeds(state):
    alive, counts, redraw = weakref.WeakSet(), [], TorchProblem.redraw

    def redraw_and_count(problem, seed):
        drawn = redraw(problem, seed)
        alive.add(drawn._training.source)
        counts.append(len(alive))
        return drawn

    problem = TorchProblem(
        linear(), CROSS, (INPUTS, LABELS), n_workers=2, split="iid", device="gpu"
    )
    options = {"stepsizes": [0.1], "steps": 4, "evaluations": 2, "threads": 1}
    with mock.patch.object(TorchProblem, "redraw", redraw_and_count):
        ag.compare(problem, "fixed:1", "pure", seeds=13, **options)  # seed 0 is not redrawn
    assert len(counts) >= 12
    assert max(counts) <= 3


def torch_steps_match_default_steps(state):
    import random_recipes

    pair = random_recipes.make_pair("gpu")
    for seed in (0, 1, 7, 39):
        random_recipes.assert_same_run(
            seed, *pair, steps=4
        )  # each operation is slow on this device


def torch_steps_transfer_no_models(state):
    data = torch.randn(16, 1100), torch.arange(16)
    options = {"n_workers": 2, "batch": 2, "device": "gpu", "evaluation_rows": 2}
    default, stepped = (
        TorchProblem(nn.Linear(1100, 1000), CROSS, data, torch_steps=flag, **options)
        for flag in (False, True)
    )

    def count(problem, steps, evaluations):
        """Return the values that a replay has uploaded and read."""
        state.n_bytes_uploaded = state.n_values_read = 0
        trace = ag.simulate("pure+clip+adam:weight_decay=0.1", "fixed", n_workers=2, steps=steps)
        ag.replay(trace, problem, 1e-3, evaluations=evaluations)
        return np.array([state.n_bytes_uploaded // 4, state.n_values_read])

    for problem in default, stepped:
        count(problem, 2, 0)  # fills the caches
    assert ((count(default, 3, 0) - count(default, 2, 0)) // default.dim).tolist() == [1, 1]
    uploaded, read = count(stepped, 3, 0) - count(stepped, 2, 0)
    assert uploaded <= 4  # the indices of the batch
    assert read == 0
    assert (count(stepped, 2, 2) - count(stepped, 2, 1)).max() < 100


def torch_steps_take_turns_without_float64(state):
    from asgrad.engine.replay.tensors.task import TensorTask

    threads, run = set(), TensorTask.run_batch
    trace = ag.simulate("pure", "fixed", n_workers=1, steps=3)
    expected = ag.replay(trace, build(device="cpu"), [0.1, 0.2], average=True).models
    with (
        mock.patch.object(state, "has_float64", False),
        mock.patch.object(TensorTask, "run_batch", lambda *a: threads.add(get_ident()) or run(*a)),
    ):
        options = {"n_workers": 1, "device": "gpu", "torch_steps": True}
        problem = TorchProblem(linear(), CROSS, (INPUTS, LABELS), **options)
        actual = ag.replay(trace, problem, [0.1, 0.2], average=True).models
    np.testing.assert_allclose(actual, expected, atol=1e-6)
    assert threads == {get_ident()}


def first_use_of_the_device_is_seeded(state):
    """This scenario comes first, because later ones find the device registered."""
    models = []
    for seed in 1, 2:
        state.generator.manual_seed(seed)
        models.append(build(lambda: nn.Linear(4, 3, device="gpu")).x0)
    np.testing.assert_array_equal(*models)


def problem_computes_where_its_module_is(state):
    with warnings.catch_warnings(action="error", category=AsgradWarning):
        for where, device in product(("cpu", "gpu"), (None, "cpu", "gpu")):
            problem = build(linear().to(where), device=device)
            assert problem.device.type == (device or where)
            assert_matches_torch(problem)


def keeps_the_model_on_the_device(state, run):
    """Return True if `run`, whose argument is a number of steps, reads nothing per step."""
    counts = []
    for steps in (4, 4, 6):  # the third gradient checks a graph
        before = state.n_values_read
        run(steps)
        counts.append(state.n_values_read - before)
    return counts[1] == counts[2]


def torch_steps_are_the_default(state):
    def replay(steps, recipe="pure", **options):
        problem = TorchProblem(linear().to("gpu"), CROSS, (INPUTS, LABELS), n_workers=4, **options)
        ag.replay(
            ag.simulate(recipe, "fixed", n_workers=4, steps=steps), problem, 0.1, evaluations=0
        )

    with warnings.catch_warnings(action="error", category=AsgradWarning):
        assert keeps_the_model_on_the_device(state, replay)
        assert not keeps_the_model_on_the_device(state, partial(replay, torch_steps=False))
        replay(2, "d-psgd")
        with mock.patch.object(torch.gpu, "mem_get_info", return_value=(1 << 30, 100)):
            assert not keeps_the_model_on_the_device(state, replay)
            assert keeps_the_model_on_the_device(state, partial(replay, torch_steps=True))


def stored_comparison_keeps_its_dropout_masks(state):
    problem = build(nn.Sequential(nn.Dropout(0.5), linear()), n_workers=64)
    separate = problem._with_separate_shards()
    assert abs(problem.loss(problem.x0) - separate.loss(problem.x0)) > 1e-4
    stored = with_stored_steps(problem, fingerprint(separate))
    assert stored.loss(problem.x0) == separate.loss(problem.x0)
    assert with_stored_steps(problem, fingerprint(problem))._merges_random_chunks


def stored_comparison_keeps_its_steps(state):
    problem, score = build(), ag.Score(lambda _, x: x[0], response="model", greater_is_better=False)
    on_host = TorchProblem(
        linear(), CROSS, (INPUTS, LABELS), n_workers=1, device="gpu", torch_steps=False
    )
    setting = {"stepsizes": [0.1], "steps": 2, "evaluations": 1, "metric": "loss", "threads": 1}
    for first, had_steps in ((on_host, False), (problem, True)):
        with (
            TemporaryDirectory() as folder,
            mock.patch("asgrad.experiments.comparison.comparison.check_cost"),
        ):
            run = partial(ag.compare, times="fixed", methods="pure", out=f"{folder}/run", **setting)
            run(first, seeds=1)
            again = build(device="cpu") if had_steps else problem
            resumed = run(again, seeds=2, resume=True)
        (stored,) = resumed.origin["identity"]["problems"].values()
        assert ("torch_steps" in stored) == had_steps
        assert len(resumed.evaluate(again, score)["pure"]) == 2
    assert problem._has_torch_steps


def gradients_may_differ_by_the_rounding_of_bfloat16(state):
    rng = np.random.default_rng(0)

    def make(share):
        def loss(outputs, targets):
            noise = torch.tensor(rng.normal(size=outputs.shape), dtype=torch.float32).to("gpu")
            change = (outputs - outputs.detach()) * noise / len(outputs)
            return CROSS(outputs, targets) + share * change.sum()

        options = {"n_workers": 1, "batch": 8, "device": "gpu", "autocast": "bfloat16"}
        return TorchProblem(nn.Linear(100, 3), loss, (torch.randn(16, 100), LABELS[:16]), **options)

    make(0.003)
    with pytest.raises(AsgradError, match="must be reproducible"):
        make(0.3)


def transfers_of_a_run_are_not_charged_to_each_gradient(state):
    from asgrad.experiments.comparison.running import cost

    losses = []

    def loss(outputs, targets):
        losses.append(None)
        return CROSS(outputs, targets)

    def clock():
        """A gradient takes a second, and so does a transfer of the model."""
        return len(losses) + state.n_bytes_uploaded / (4 * problem.dim)

    data = torch.randn(4, 5000), LABELS[:4]
    options = {"n_workers": 1, "batch": 1, "device": "gpu", "torch_steps": True}
    problem = TorchProblem(nn.Linear(5000, 3), loss, data, cuda_graphs=False, **options)
    with mock.patch.object(cost, "thread_clock", clock):
        assert 0.8 < cost._time_step(problem, np.ones(1), False, evaluates=False) < 1.5


def default_steps_take_turns(state):
    from asgrad.engine.replay.replay import is_thread_safe

    assert [is_thread_safe([build(device=name)], []) for name in ("cpu", "gpu")] == [True, False]


def full_device_is_named_by_the_constructor(state):
    options = {"n_workers": 1, "device": "gpu", "autocast": "bfloat16"}
    module = nn.Sequential(nn.Linear(4, 3), nn.Flatten(0), nn.Unflatten(0, (-1, 3)))
    module[1].register_forward_hook(lambda _, __, rows: rows + rows.new_zeros(10**6).sum())
    with (
        mock.patch.object(state, "capacity", 10**6),
        pytest.raises(AsgradError, match="the device is full: free some memory"),
    ):
        TorchProblem(module, CROSS, (INPUTS, LABELS), **options)


SCENARIOS = [
    first_use_of_the_device_is_seeded,
    problem_computes_where_its_module_is,
    torch_steps_are_the_default,
    stored_comparison_keeps_its_steps,
    stored_comparison_keeps_its_dropout_masks,
    gradients_may_differ_by_the_rounding_of_bfloat16,
    transfers_of_a_run_are_not_charged_to_each_gradient,
    default_steps_take_turns,
    full_device_is_named_by_the_constructor,
    torch_steps_match_default_steps,
    torch_steps_transfer_no_models,
    torch_steps_take_turns_without_float64,
    results_match_cpu,
    fast_convolutions_are_unused,
    loss_buffers_follow_module,
    loss_holds_device_tensor,
    device_without_float64,
    default_device_is_not_the_cpu,
    parts_do_not_copy_dataset,
    relocation_is_not_clipping,
    device_generator_is_seeded_and_restored,
    compare_frees_the_data_of_finished_seeds,
]


@pytest.fixture(scope="module")
def python_backends():
    from torch.utils import backend_registration

    if not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"):
        pytest.skip("this PyTorch has no Python backends")


@pytest.fixture(scope="module")
def tracebacks(python_backends):
    """The traceback of each scenario by name, or "" if it passed."""
    done = subprocess.run([sys.executable, __file__], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.slow
@pytest.mark.xdist_group("fake_device")
@pytest.mark.parametrize("name", [scenario.__name__ for scenario in SCENARIOS])
def test_on_fake_device(name, tracebacks):
    assert not tracebacks[name], tracebacks[name]


@pytest.mark.parametrize(
    ("marks", "line"),
    [("not long", "plain loop"), pytest.param("long", "from graphs", marks=pytest.mark.long)],
)
def test_gpu_suite_passes_on_fake_device(marks, line, python_backends, request, tmp_path):
    command = [sys.executable, "-m", "pytest", "tests/gpu", "-p", "no:cacheprovider", "-m", marks]
    done = subprocess.run(
        [*command, f"--basetemp={tmp_path}/gpu"],
        cwd=request.config.rootpath,
        env=os.environ | {"ASGRAD_TEST_DEVICE": "emulated"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert line in done.stdout.partition("Please report")[2]


def test_cpu_problem_does_not_initialize_cuda(monkeypatch):
    """With a driver that is too old, PyTorch counts a GPU but cannot initialize it."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "_lazy_init", lambda: pytest.fail("CUDA was initialized"))
    assert_matches_torch(build(device="cpu"))


def main():
    """Run the scenarios and print their tracebacks as JSON."""
    sys.path.append(os.path.join(os.path.dirname(__file__), "..", ".."))
    from problems.torch import fake_device

    fake_device.install()
    results = {}
    for scenario in SCENARIOS:
        try:
            scenario(fake_device.STATE)
            results[scenario.__name__] = ""
        except BaseException:
            results[scenario.__name__] = traceback.format_exc()
    print(json.dumps(results))


@pytest.mark.parametrize(("n_frozen", "chunk_size"), [(0, 500), (10_000, 4)])
def test_large_weights_get_no_trial_in_float64(monkeypatch, n_frozen, chunk_size):
    monkeypatch.setattr("asgrad.problems.torch.probing.measure_memory", lambda _: (0, 1 << 20))
    module = linear()
    module.backbone = nn.Parameter(torch.zeros(n_frozen), requires_grad=False)
    problem = TorchProblem(module, CROSS, (INPUTS, LABELS), n_workers=2, evaluation_batch=4)
    problem._bytes_per_sample = 32
    problem._enlarge_chunks(problem._module.start)
    assert problem._evaluation.chunk_size == chunk_size


if __name__ == "__main__":
    main()
