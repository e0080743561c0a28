"""Evaluation of TorchProblem: metrics, buffers, chunking, reproducibility and failures."""

from __future__ import annotations

import threading
from contextlib import nullcontext

import numpy as np
import pytest

import asgrad as ag
from asgrad.training import StopReason

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from asgrad.problems.networks import digits_mlp  # noqa: E402
from asgrad.problems.torch import TorchProblem, probing  # noqa: E402
from asgrad.problems.torch.modules import replica as replica_module  # noqa: E402

pytestmark = pytest.mark.slow

CROSS = nn.functional.cross_entropy
F = nn.functional
RNG = np.random.default_rng(0)
INPUTS = RNG.normal(size=(90, 4)).astype(np.float32)
LABELS = (INPUTS[:, 0] > 0) + 2 * (INPUTS[:, 1] > 0).astype(np.int64)
ROWS, TEST = (INPUTS[:60], LABELS[:60]), (INPUTS[60:], LABELS[60:])


def net(n_outputs: int = 4, *more: nn.Module) -> nn.Module:
    """A small perceptron, with more layers in its middle."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), *more, nn.Tanh(), nn.Linear(8, n_outputs))


def trace_of(steps: int = 20) -> ag.Trace:
    """A trace on two workers."""
    return ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=2, steps=steps)


# Accuracy


class Squashed(nn.Sequential):
    """Returns one probability per sample, as a vector."""

    def forward(self, rows):
        return torch.sigmoid(super().forward(rows)).squeeze(1)


def as_numbers(outputs, labels):
    """Binary cross-entropy for integer labels."""
    return F.binary_cross_entropy_with_logits(outputs.squeeze(1), labels.float())


def squeezing(outputs, labels):
    """It rejects a batch of one sample, whose output becomes a scalar."""
    return F.binary_cross_entropy_with_logits(outputs.squeeze(), labels)


WEIGHTED = nn.BCEWithLogitsLoss(pos_weight=torch.tensor(5.0))


@pytest.mark.parametrize(
    ("module", "loss", "shape", "threshold"),
    [
        (net(1), nn.BCEWithLogitsLoss(), (-1, 1), 0.0),
        (net(1), WEIGHTED, (-1, 1), 0.0),
        (net(1), as_numbers, None, 0.0),
        (net(1), squeezing, (-1,), 0.0),
        (Squashed(*net(1)), nn.BCELoss(), (-1,), 0.5),
        (net(1), nn.MSELoss(), (-1, 1), 0.5),
        (net(1), nn.SoftMarginLoss(), "signs", 0.0),
    ],
)
def test_binary_accuracy_threshold(module, loss, shape, threshold):
    labels = LABELS % 2
    if shape == "signs":
        targets = (2.0 * labels - 1).reshape(-1, 1)
    else:
        targets = labels if shape is None else labels.astype(np.float64).reshape(shape)
    rows, test = (INPUTS[:60], targets[:60]), (INPUTS[60:], targets[60:])
    for given, own in (({}, slice(60)), ({"test": test}, slice(60, 90))):
        problem = TorchProblem(module, loss, rows, n_workers=2, **given)
        result = ag.replay(trace_of(100), problem, [0.01, 0.3], evaluations=1)
        for lane in (0, 1):
            with torch.no_grad():
                trained = problem.module_at(result.models[:, lane])
                predicted = trained(torch.from_numpy(INPUTS[own])).numpy().reshape(-1) > threshold
            assert result.accuracy[-1, lane] == pytest.approx(np.mean(predicted == labels[own]))
        assert result.accuracy[-1, 1] > 0.8


@pytest.mark.parametrize(
    ("criterion", "threshold"), [(F.binary_cross_entropy_with_logits, 0.0), (F.mse_loss, 0.5)]
)
@pytest.mark.parametrize("is_own", [False, True])
def test_binary_threshold_of_logits_in_a_dict(criterion, threshold, is_own):
    class Classifier(nn.Sequential):
        def forward(self, rows, labels=None):
            logits = super().forward(rows)[:, 0]
            return {"logits": logits, "loss": None if labels is None else criterion(logits, labels)}

    def loss(outputs, labels):
        return outputs["loss"] if is_own else criterion(outputs["logits"], labels)

    module, rows = Classifier(*net(1)), torch.from_numpy(INPUTS)
    with torch.no_grad():  # many outputs lie between the two thresholds
        module[-1].bias += 0.25 - module(rows)["logits"].mean()
        labels = (module(rows)["logits"] > threshold).float()
    problem = TorchProblem(module, loss, (rows, labels), n_workers=1)
    assert problem.accuracy(problem.x0) == pytest.approx(1)


class Focal(nn.CrossEntropyLoss):
    """Focal loss with class weights and an unweighted mean."""

    def forward(self, outputs, targets):
        losses = nn.functional.cross_entropy(outputs, targets, reduction="none")
        return (self.weight[targets] * (1 - torch.exp(-losses)) ** 2 * losses).mean()


@pytest.mark.parametrize(
    "loss",
    [
        nn.CrossEntropyLoss(weight=torch.tensor([1.0, 0.0, 9.0, 3.0]), ignore_index=1),
        Focal(weight=torch.tensor([1.0, 0.0, 9.0, 3.0])),
    ],
)
@pytest.mark.parametrize("piece", [7, 60])
def test_class_weights_independent_of_chunk_size(piece, loss):
    rows, test = (INPUTS[:60], LABELS[:60]), (INPUTS[60:], LABELS[60:])
    problem = TorchProblem(net(), loss, rows, n_workers=1, test=test, evaluation_batch=piece)
    with torch.no_grad():
        expected_value = [
            float(loss(net()(torch.from_numpy(inputs)), torch.from_numpy(labels)))
            for inputs, labels in (rows, test)
        ]
    assert [problem.loss(problem.x0), problem.test_loss(problem.x0)] == pytest.approx(
        expected_value
    )


@pytest.mark.parametrize("smoothing", [0.0, 0.3], ids=["one-hot", "soft"])
def test_accuracy_with_soft_labels(smoothing):
    shares = (1 - smoothing) * np.eye(4, dtype=np.float32)[LABELS] + smoothing / 4
    for given, own in (({}, slice(60)), ({"test": (INPUTS[60:], shares[60:])}, slice(60, 90))):
        problem = TorchProblem(net(), CROSS, (INPUTS[:60], shares[:60]), n_workers=2, **given)
        result = ag.replay(trace_of(100), problem, [0.01, 0.3], evaluations=1)
        for lane in (0, 1):
            model = result.models[:, lane]
            with torch.no_grad():
                predicted = (
                    problem.module_at(model)(torch.from_numpy(INPUTS[own])).numpy().argmax(1)
                )
            right = np.mean(predicted == LABELS[own])
            assert result.accuracy[-1, lane] == pytest.approx(right, abs=1e-12)
            assert problem.accuracy(model) == result.accuracy[-1, lane]
        assert result.accuracy[-1, 1] > 0.8


@pytest.mark.parametrize(
    "targets",
    [np.eye(4, dtype=np.float32)[LABELS] * 2, INPUTS, np.eye(4, dtype=np.float32)[LABELS] - 0.001],
    ids=["sums of 2", "real", "below 0"],
)
def test_no_accuracy_for_multioutput_regression(targets):
    problem = TorchProblem(net(), nn.MSELoss(), (INPUTS, targets), n_workers=2)
    assert np.isnan(problem.accuracy(problem.x0))


@pytest.mark.parametrize(
    "targets",
    [INPUTS[:60, :1], INPUTS[:60, :1].round(), np.zeros((60, 1), np.float32) + 2],
    ids=["real", "integers", "a constant"],
)
def test_no_accuracy_for_regression(targets):
    problem = TorchProblem(
        net(1), nn.MSELoss(), (INPUTS[:60], targets), n_workers=2, test=(INPUTS[:9], targets[:9])
    )
    result = ag.replay(trace_of(5), problem, 0.1, evaluations=1)
    assert np.isnan(result.accuracy).all()
    with torch.no_grad():
        outputs = problem.module_at(result.models[:, 0])(torch.from_numpy(INPUTS[:9]))
    expected = np.square(outputs.numpy() - targets[:9]).mean()
    assert result.test_loss[-1, 0] == pytest.approx(expected, rel=1e-5)


# BatchNorm and other buffers


class Averaged(nn.Module):
    """Keeps a running mean of its inputs, by assignment, and subtracts it outside of training."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear = nn.Linear(4, 4)
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64))

    def forward(self, rows):
        """Scores."""
        if self.training:
            self.mean = 0.5 * self.mean + 0.5 * rows.mean(dim=0)
            self.calls += 1
        return self.linear(rows - (0 if self.training else self.mean))


class Instances(nn.Sequential):
    """InstanceNorm with running statistics."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(
            nn.Unflatten(1, (1, 4)), nn.InstanceNorm1d(1, track_running_stats=True), nn.Flatten(),
            nn.Linear(4, 4),
        )  # fmt: skip


MODULES = {
    "BatchNorm": lambda: net(4, nn.BatchNorm1d(8)),
    "cumulative": lambda: net(4, nn.BatchNorm1d(8, momentum=None)),
    "InstanceNorm": Instances,
    "own": Averaged,
    "none": net,
}


@pytest.mark.parametrize("test", [None, TEST])
@pytest.mark.parametrize("name", MODULES)
def test_metrics_match_module_at_in_eval_mode(name, test):
    problem = TorchProblem(
        MODULES[name](), CROSS, ROWS, n_workers=2, batch=8, test=test, evaluation_batch=16,
        fixed_buffers=name == "own",
    )  # fmt: skip
    run = ag.train(problem, ag.methods.Sync(), 0.3, steps=80)  # its result is deterministic
    inputs, labels = ROWS if test is None else test
    with torch.no_grad():
        scores = problem.module_at(run.model).eval()(torch.from_numpy(inputs))
    assert run.accuracy[-1] == np.mean(scores.argmax(dim=1).numpy() == labels)
    again = ag.replay(run.trace, problem, 0.3, evaluations=1)
    assert again.accuracy[-1, 0] == run.accuracy[-1]
    if test is not None:
        loss = float(CROSS(scores, torch.from_numpy(labels)))
        assert run.test_loss[-1] == pytest.approx(loss, rel=1e-5)
        assert again.test_loss[-1, 0] == pytest.approx(loss, rel=1e-5)
    assert run.accuracy[-1] > (0.5 if name == "InstanceNorm" else 0.7)


def test_running_statistics_are_mean_over_chunks():
    problem = TorchProblem(net(4, nn.BatchNorm1d(8)), CROSS, ROWS, n_workers=2, evaluation_batch=16)
    norm, weight = problem.module_at(problem.x0)[1], net()[0]
    pieces = [batch.inputs for i in range(2) for batch in problem._training.iter_chunks(i, 16)]
    assert [len(piece) for piece in pieces] == [15] * 4
    with torch.no_grad():
        means = torch.stack([weight(piece).mean(dim=0) for piece in pieces])
        variances = torch.stack([weight(piece).var(dim=0) for piece in pieces])
    torch.testing.assert_close(norm.running_mean, means.mean(dim=0))
    torch.testing.assert_close(norm.running_var, variances.mean(dim=0))


def test_frozen_batch_norm_keeps_statistics():
    module = net(4, nn.BatchNorm1d(8))
    module[1].eval().running_mean.fill_(0.25)
    problem = TorchProblem(module, CROSS, ROWS, n_workers=2)
    trained = problem.module_at(problem.x0)
    assert not trained[1].training
    assert torch.equal(trained[1].running_mean, torch.full((8,), 0.25))
    with torch.no_grad():
        loss = CROSS(module(torch.from_numpy(ROWS[0])), torch.from_numpy(ROWS[1]))
    assert problem.loss(problem.x0) == pytest.approx(float(loss), rel=1e-5)


# Evaluation options


def test_evaluation_rows_subsamples_each_shard():
    labels = np.sort(LABELS[:60])
    problem, again, whole = (
        TorchProblem(
            net(), CROSS, (INPUTS[:60], labels), n_workers=2, split="contiguous", test=TEST,
            evaluation_rows=rows, seed=3,
        )
        for rows in (20, 20, None)
    )  # fmt: skip
    rows = problem._training.evaluated
    assert [len(part) for part in rows] == [10, 10]
    for part, other, first, end in zip(rows, again._training.evaluated, [0, 30], [30, 60],
                                       strict=True):  # fmt: skip
        np.testing.assert_array_equal(part, other)
        assert len(set(part.tolist())) == 10
        assert part.min() >= first
        assert part.max() < end
    losses = CROSS(net()(torch.from_numpy(INPUTS[:60])), torch.from_numpy(labels), reduction="none")
    expected = np.mean([losses[part].mean().item() for part in rows])
    assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)
    assert problem.loss(problem.x0) != whole.loss(whole.x0)
    tested = problem._evaluation.test.evaluated[0]
    assert len(tested) == 20
    predicted = net()(torch.from_numpy(TEST[0]))[tested].argmax(dim=1).numpy()
    assert problem.accuracy(problem.x0) == np.mean(predicted == TEST[1][tested])
    assert len(whole._evaluation.test.evaluated[0]) == 30


def test_subsampled_accuracy_weights_by_shard_size():
    problem = TorchProblem(net(), CROSS, ROWS, n_workers=2, split="dirichlet", evaluation_rows=12)
    assert np.diff(problem._training.bounds).tolist() != [30, 30]
    rows = problem._training
    shares = []
    for part in rows.evaluated:
        inputs, labels = rows.source.take(part)
        shares.append(float((net()(inputs).argmax(dim=1) == labels).double().mean()))
    expected = np.average(shares, weights=np.diff(rows.bounds))
    assert problem.accuracy(problem.x0) == pytest.approx(expected, abs=1e-12)


def test_gradient_norm_is_optional():
    trace = trace_of()
    without, with_norm = (
        TorchProblem(net(), CROSS, ROWS, n_workers=2, gradient_norm=expected_value)
        for expected_value in (False, True)
    )
    one, other = (ag.replay(trace, p, [0.1, 0.2], evaluations=3) for p in (without, with_norm))
    assert one.status == other.status == ["finished", "finished"]
    assert np.isnan(one.gradient_norm).all()
    np.testing.assert_array_equal(one.models, other.models)
    np.testing.assert_array_equal(one.accuracy, other.accuracy)
    np.testing.assert_allclose(one.loss, other.loss, rtol=1e-6)
    norms = [np.linalg.norm(without.full_gradient(other.models[:, lane])) for lane in (0, 1)]
    np.testing.assert_allclose(other.gradient_norm[-1], norms, rtol=1e-5)
    assert (without.default_metric, ag.problems.Tridiagonal(4).default_metric) == (
        "loss",
        "gradient_norm",
    )


def squares(outputs, targets):
    """Unbounded squared loss."""
    return (outputs - targets).square().mean()


def linear(gradient_norm: bool = False) -> TorchProblem:
    """Least squares on one linear layer."""
    torch.manual_seed(0)
    data = INPUTS[:60].astype(np.float64), INPUTS[:60, :1].astype(np.float64)
    module = nn.Linear(4, 1).double()
    return TorchProblem(module, squares, data, n_workers=2, gradient_norm=gradient_norm)


def test_divergence_detected_from_loss():
    for expected_value in (False, True):
        result = ag.replay(trace_of(200), linear(expected_value), [1e3, 0.05], evaluations=100)
        assert result.status == ["diverged", "finished"]
        last = np.flatnonzero(np.isfinite(result.loss[:, 0]))[-1]
        assert np.isnan(result.loss[last + 1 :, 0]).all()
        assert 0 < last < 100
        run = ag.train(
            linear(expected_value), ag.methods.Pure(), 10.0, steps=100, evaluate_every=1e-3
        )
        assert run.status == StopReason.DIVERGED


def test_target_requires_gradient_norm(error_line):
    text = error_line(lambda: ag.train(linear(), ag.methods.Pure(), 0.1, target=0.1))
    assert "gradient_norm=True" in text
    text = error_line(
        lambda: ag.train(linear(True), ag.methods.Pure(), 0.1, target=0.1, evaluate_every=None)
    )
    assert "evaluate_every=None" in text
    run = ag.train(linear(True), ag.methods.Pure(), 0.2, target=0.1, evaluate_every=1e-3)
    assert run.status == StopReason.TARGET


def test_resume_may_enable_gradient_norm(tmp_path):
    """The earlier NaN norms must not count as divergence."""
    pytest.importorskip("safetensors")
    options = {"checkpoints": ag.Checkpoints(tmp_path), "evaluate_every": 1e-3}
    ag.train(linear(), ag.methods.Pure(), 0.2, steps=5, **options)
    run = ag.train(linear(True), ag.methods.Pure(), 0.2, target=0.1, resume=True, **options)
    assert run.status == StopReason.TARGET
    assert np.isnan(run.gradient_norm[0])
    assert np.nanmin(run.gradient_norm) <= 0.1  # by the end the model has moved on


class SizeRecorder(nn.Module):
    """Records the size of each batch."""

    def __init__(self):
        super().__init__()
        self.module = net()

    seen: list[int] = []  # noqa: RUF012 - the problem computes with copies, which share the class

    def forward(self, rows):
        """Note, and pass on."""
        self.seen.append(len(rows))
        return self.module(rows)


def test_evaluation_can_be_disabled():
    problem = TorchProblem(SizeRecorder(), CROSS, ROWS, n_workers=2, batch=7, test=TEST)
    trace, evaluated = trace_of(), ag.replay(trace_of(), problem, [0.1, 0.2], evaluations=2)
    SizeRecorder.seen.clear()
    reported: list[float] = []
    result = ag.replay(trace, problem, [0.1, 0.2], evaluations=0, progress=reported.append)
    assert set(SizeRecorder.seen) == {7}
    assert result.steps.size == result.times.size == result.gradients.size == 0
    assert result.loss.shape == result.gradient_norm.shape == (0, 2)
    assert result.accuracy.shape == result.test_loss.shape == (0, 2)
    assert result.status == ["finished", "finished"]
    assert sum(reported) == pytest.approx(1.0)
    np.testing.assert_array_equal(result.models, evaluated.models)
    SizeRecorder.seen.clear()
    run = ag.train(problem, ag.methods.Pure(), 0.1, steps=20, evaluate_every=None)
    assert set(SizeRecorder.seen) == {7}
    assert run.status == StopReason.STEPS
    assert run.steps.size == run.loss.size == run.gradient_norm.size == run.accuracy.size == 0
    again = ag.replay(run.trace, problem, 0.1, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)


def test_divergence_detected_without_evaluation():
    result = ag.replay(trace_of(1000), linear(), [1e3, 0.05], evaluations=0)
    assert result.status == ["diverged", "finished"]
    assert not np.isfinite(result.models[:, 0]).all()


@pytest.mark.parametrize("more", [(), (nn.BatchNorm1d(8),)])
def test_large_model_is_evaluated_without_copy(more, monkeypatch):
    problem = TorchProblem(net(4, *more), CROSS, ROWS, n_workers=2, test=TEST)
    trace = trace_of()
    small = ag.replay(trace, problem, 0.1, evaluations=3)
    monkeypatch.setattr(replica_module, "_LARGE", 0)
    large = ag.replay(trace, problem, 0.1, evaluations=3)
    for name in ("loss", "accuracy", "test_loss"):
        np.testing.assert_allclose(getattr(large, name), getattr(small, name), rtol=1e-5)
    problem._module.clear_replicas()
    problem.loss(problem.x0)
    assert not vars(problem._module._local)


@pytest.mark.parametrize(("rows", "piece"), [(40, 40), (5, 16), (9_000, 500)])
def test_default_chunk_size(monkeypatch, rows, piece):
    """At most 500 samples, and at least the batch size."""
    width = TorchProblem(net(), CROSS, ROWS, n_workers=2)._bytes_per_sample
    floats_of_a_row = 8 + 4 + 4  # hidden values and scores, and their softmax
    assert width >= 4 * floats_of_a_row
    monkeypatch.setattr(probing, "_CPU_CHUNK_BYTES", rows * width)
    problem = TorchProblem(net(), CROSS, ROWS, n_workers=2, batch=16)
    assert problem._evaluation.chunk_size == piece


# Caller settings


def wide() -> TorchProblem:
    """A problem whose gradients differ bitwise between one and two torch threads."""
    torch.manual_seed(0)
    rows = torch.randn(2000, 300), torch.randint(0, 10, (2000,))
    module = nn.Sequential(nn.Linear(300, 400), nn.ReLU(), nn.Linear(400, 10))
    return TorchProblem(module, CROSS, rows, n_workers=2, batch=1000, evaluation_rows=10)


def n_threads_of_a_new_thread() -> int:
    """Return torch's thread count in a new thread."""
    counts: list[int] = []
    thread = threading.Thread(target=lambda: counts.append(torch.get_num_threads()))
    thread.start()
    thread.join()
    return counts[0]


@pytest.fixture
def torch_threads():
    """Restore torch's thread count after the test."""
    n_threads = torch.get_num_threads()
    yield
    torch.set_num_threads(n_threads)


def test_results_independent_of_caller_settings(torch_threads):
    """Thread count, autograd and autocast are overridden and then restored."""
    problem = wide()
    run = ag.train(problem, ag.methods.Pure(), 0.05, steps=3, evaluate_every=None)
    for n_threads in (1, 2, 3):
        torch.set_num_threads(n_threads)
        again = ag.replay(run.trace, problem, 0.05, evaluations=1, threads=1)
        np.testing.assert_array_equal(again.models[:, 0], run.model)
        problem.module_at(problem.x0)
        assert torch.get_num_threads() == n_threads_of_a_new_thread() == n_threads
        run = ag.train(problem, ag.methods.Pure(), 0.05, steps=3)
        assert torch.get_num_threads() == n_threads_of_a_new_thread() == n_threads
    settings = [
        torch.no_grad(),
        torch.inference_mode(),
        torch.autocast("cpu", dtype=torch.bfloat16),
        nullcontext(),
    ]
    models = []
    slope = problem.full_gradient(problem.x0)
    for setting in settings:
        with setting:
            models.append(ag.replay(run.trace, problem, 0.05, evaluations=1).models)
            np.testing.assert_array_equal(problem.full_gradient(problem.x0), slope)
    for model in models:
        np.testing.assert_array_equal(model[:, 0], run.model)


# Failures during a run


class Picky(nn.Module):
    """Fails on the row that holds a 7, if there are few rows."""

    def __init__(self, kind):
        super().__init__()
        self.linear, self.kind = nn.Linear(4, 4), kind

    def forward(self, rows):
        if len(rows) == 3 and (rows == 7).any():
            raise self.kind("no sevens")
        return self.linear(rows)


def augment(rows, rng):
    """Fails like a user's own transform, on the same row."""
    if (rows == 7).any():
        raise KeyError("no sevens")
    return rows


def picky_loss(outputs, targets):
    """Fails on a label that few rows have."""
    if len(targets) == 3 and (targets == 3).any():
        raise ZeroDivisionError("no threes")
    return CROSS(outputs, targets)


@pytest.mark.parametrize(
    ("module", "loss", "options", "message"),
    [
        (lambda: Picky(ValueError), CROSS, {}, "ValueError: no sevens"),
        (lambda: Picky(RuntimeError), CROSS, {}, "RuntimeError: no sevens"),
        (net, picky_loss, {}, "ZeroDivisionError: no threes"),
        (net, CROSS, {"augment": augment}, "KeyError: 'no sevens'"),
    ],
)
def test_gradient_error_names_worker_and_draw(module, loss, options, message, error_line):
    """A training run raises once it retires the worker, which has its own data."""
    inputs = INPUTS[:60].copy()
    inputs[LABELS[:60] == 3, 0] = 7
    # Sort so that worker 0's first eight samples, which construction probes, are valid.
    order = np.argsort(LABELS[:60], kind="stable")
    rows = inputs[order], LABELS[:60][order]
    problem = TorchProblem(
        module(), loss, rows, n_workers=2, split="contiguous", batch=3, **options
    )
    where = "worker 1, draw"
    for stepsizes in (0.1, [0.1, 0.2]):
        text = error_line(
            lambda stepsizes=stepsizes: ag.replay(trace_of(60), problem, stepsizes, threads=1)
        )
        assert f"the gradient of {where}" in text
        assert text.endswith(f"failed: {message}")
    with pytest.raises((ValueError, RuntimeError, ZeroDivisionError, KeyError)) as caught:
        ag.train(problem, ag.methods.Sync(), 0.1, steps=30)  # worker 0 cannot take all steps
    assert f"{caught.type.__name__}: {caught.value}" == message
    assert "This gradient failed on worker 1." in caught.value.__notes__


class GaussianHead(nn.Linear):
    """Returns a distribution, which rejects NaN."""

    def forward(self, rows):
        middle, width = super().forward(rows).chunk(2, dim=1)
        return torch.distributions.Normal(middle, F.softplus(width) + 1e-3)


@pytest.mark.parametrize("stepsizes", [1e3, [1e-3, 1e3]])
def test_error_in_diverged_lane_spares_other_lanes(stepsizes):
    rows = INPUTS, INPUTS.sum(axis=1, keepdims=True)
    torch.manual_seed(0)
    problem = TorchProblem(
        GaussianHead(4, 2), lambda o, t: -o.log_prob(t).mean(), rows, n_workers=2
    )
    result = ag.replay(trace_of(60), problem, stepsizes, evaluations=3)
    assert result.status == ["finished", "diverged"][-np.size(stepsizes) :]
    assert np.isfinite(problem.loss(problem.x0))


def test_torch_dtype_is_accepted():
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    problem.dtype = torch.float32
    assert ag.replay(trace_of(3), problem, 0.1).models.dtype == np.float32
    assert ag.replay(trace_of(3), problem, 0.1, dtype=torch.float64).models.dtype == np.float64


@pytest.mark.parametrize("dtype", ["bfloat16", torch.bfloat16, np.float16])
def test_half_precision_dtype_raises(dtype, error_line):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    message = error_line(lambda: ag.train(problem, "pure", 0.1, steps=1, dtype=dtype))
    assert "autocast='bfloat16'" in message


def test_evaluation_failure_raises(error_line):
    labels = TEST[1].copy()
    labels[3] = 9
    problem = TorchProblem(net(), CROSS, ROWS, n_workers=2, test=(TEST[0], labels))
    text = error_line(lambda: ag.replay(trace_of(3), problem, 0.1))
    assert "an evaluation failed: IndexError: Target 9" in text


def test_networks_forward_evaluation_options(error_line):
    problem = digits_mlp(2, evaluation_rows=50, evaluation_batch=20, gradient_norm=True)
    assert [len(rows) for rows in problem._training.evaluated] == [25, 25]
    assert problem._evaluation.chunk_size == 20
    assert problem.evaluates_gradient
    assert problem.dtype == "float32"
    for option in ("evaluation_rows", "evaluation_batch"):
        text = error_line(lambda option=option: digits_mlp(2, **{option: 0}))
        assert f"{option} must be an integer >= 1, or None for" in text
    assert "gradient_norm must be true or false" in error_line(
        lambda: digits_mlp(2, gradient_norm="yes")
    )


class Viewed(nn.Module):
    """Depends on the memory layout through `view`."""

    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Conv2d(2, 3, 3), nn.Linear(27, 3)

    def forward(self, images):
        return self.last(self.first(images).view(len(images), -1))


def test_channels_last_only_when_supported():
    torch.manual_seed(0)
    images, labels = torch.randn(30, 2, 5, 5), torch.arange(30) % 3
    seen = nn.Sequential(nn.Conv2d(2, 3, 3), nn.Flatten(), nn.Linear(27, 3))
    unseen = nn.Sequential(nn.Flatten(), nn.Linear(50, 3))
    for module, turns in ((seen, True), (Viewed(), False), (unseen, False)):
        problem = TorchProblem(module, CROSS, (images, labels), n_workers=2)
        assert problem._evaluation.use_channels_last == turns
        expected = CROSS(module(images), labels).item()
        assert problem.loss(problem.x0) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    ("options", "n_evaluations"),
    [
        ({"steps": 450}, 30),
        ({"until_time": 300}, 30),
        ({"steps": 100}, 20),
        ({"steps": 930}, 60),
        ({"steps": 100, "evaluations": 45}, 45),
    ],
)
def test_compare_limits_evaluation_cost(options, n_evaluations):
    """A forward pass on 90 samples costs 15 gradients of 2; the workers compute 1.5 per second."""
    problem = TorchProblem(net(), CROSS, ROWS, n_workers=2, batch=2, test=TEST)
    result = ag.compare(problem, "linear", "pure", stepsizes=[0.1], seeds=1, **options)
    assert result.horizon.evaluations == n_evaluations


def test_runs_replay_under_changing_thread_counts(torch_threads):
    problem = wide()
    for number in range(10):
        torch.set_num_threads(1 + number % 3)
        run = ag.train(problem, "pure", 0.05, steps=3, seed=number, evaluate_every=None)
        torch.set_num_threads(1 + (number + 1) % 3)
        again = ag.replay(run.trace, problem, 0.05, evaluations=0)
        np.testing.assert_array_equal(again.models[:, 0], run.model)


def test_early_stop_on_custom_metric():
    """The third value is the best, and two worse ones stop the run."""
    values = iter([3.0, 2.0, 1.0, 1.5, 1.2, 0.0])
    stop = ag.training.EarlyStop(lambda model: next(values), patience=2)
    options = {"workers": ag.Virtual("fixed"), "evaluate_every": 1, "on_evaluation": stop}
    run = ag.train(TorchProblem(net(), CROSS, ROWS, n_workers=1), "pure", 0.1, steps=50, **options)
    assert (run.status, stop.best, stop.step) == ("callback", 1.0, run.steps[2])


def test_an_undefined_accuracy_says_what_to_return():
    class WithFeatures(nn.Linear):
        def forward(self, inputs):
            return inputs, super().forward(inputs)

    data = torch.randn(12, 5), torch.arange(12) % 3
    problem = TorchProblem(WithFeatures(5, 3), lambda y, t: CROSS(y[1], t), data, n_workers=2)
    with pytest.raises(ag.AsgradError, match="must return the logits"):
        ag.compare(problem, "linear", ["pure"], metric="accuracy", steps=2, stepsizes=[0.1])
