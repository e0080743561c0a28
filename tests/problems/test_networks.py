"""Tests of the built-in PyTorch networks and of the CIFAR-10 reader."""

from __future__ import annotations

import pickle
from itertools import pairwise

import numpy as np
import pytest
from sklearn.datasets import load_digits

import asgrad as ag
from asgrad._runs.problem_config import ProblemConfig

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from asgrad.problems import networks  # noqa: E402

pytestmark = pytest.mark.slow

FILES = [*(f"data_batch_{i}.bin" for i in range(1, 6)), "test_batch.bin"]


@pytest.fixture(autouse=True, scope="module")
def one_thread():
    """Use one torch thread, as problems do; more threads stall on a busy machine."""
    n_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(n_threads)


def write_cifar10(folder, n_training=6, n_test=7):
    """Write six small files of random images; return the records by file."""
    rng = np.random.default_rng(4)
    records = {}
    for name in FILES:
        n_records = n_test if name == "test_batch.bin" else n_training
        records[name] = rng.integers(0, 256, (n_records, 3073), dtype=np.uint8)
        records[name][:, 0] = rng.integers(0, 10, n_records)
        records[name].tofile(folder / name)
    return records


@pytest.fixture(scope="module")
def cifar10(tmp_path_factory):
    """A folder in CIFAR-10's binary form, and its records."""
    folder = tmp_path_factory.mktemp("cifar-10-batches-bin")
    return folder, write_cifar10(folder)


@pytest.mark.parametrize("make", [networks.digits_mlp, networks.digits_cnn])
def test_digits_test_set_is_every_fifth_sample(make):
    images, labels = load_digits(return_X_y=True)
    problem = make(3, split="contiguous", seed=5)
    rows = np.arange(len(labels))
    x = problem.x0
    with torch.no_grad():
        pixels = torch.tensor(images / 16, dtype=torch.float32).view(
            -1, *problem._training.source.inputs.shape[1:]
        )
        scores = problem.module_at(x)(pixels)
    right = scores.argmax(dim=1).numpy() == labels
    assert problem.accuracy(x) == pytest.approx(right[rows % 5 == 0].mean(), abs=1e-12)
    losses = nn.functional.cross_entropy(scores, torch.tensor(labels), reduction="none").numpy()
    shards = np.array_split(losses[rows % 5 != 0], 3)
    assert problem.loss(x) == pytest.approx(np.mean([s.mean() for s in shards]), rel=1e-6)


@pytest.mark.parametrize("make", [networks.digits_mlp, networks.digits_cnn])
def test_digits_accept_custom_test_set(make, error_line):
    images, labels = load_digits(return_X_y=True)
    shared = make(3, test=0.25, seed=7)
    linear = ag.problems.Softmax("digits", n_workers=3, test=0.25, seed=7)
    test = shared._evaluation.test
    np.testing.assert_array_equal(test.source.targets.numpy(), linear.test_targets)
    result = test.source.inputs.flatten(1).numpy()
    np.testing.assert_allclose(result, linear.test_features.toarray(), rtol=1e-6)
    assert shared.notes == ("449 of 1797 samples are held out at random for testing",)
    given = make(3, test=(images[:9] / 16, labels[:9].astype(float)), equal=True)
    np.testing.assert_array_equal(given._evaluation.test.source.targets.numpy(), labels[:9])
    assert given._training.bounds.tolist() == [0, 599, 1198, 1797]  # a given test set removes none
    text = error_line(lambda: make(3, test=(images[:2] / 16, np.array([3.0, 10.0]))))
    assert text == f"{make.__name__}: test labels must be 0 to 9, got 10."


def test_parameter_counts(cifar10):
    assert networks.digits_mlp(2).dim == (64 + 1) * 32 + (32 + 1) * 10
    assert networks.digits_mlp(2).shapes == ((32, 64), (32,), (10, 32), (10,))
    assert networks.digits_mlp(2, hidden=7).dim == (64 + 1) * 7 + (7 + 1) * 10
    assert networks.digits_cnn(2).dim == (9 + 1) * 16 + (9 * 16 + 1) * 32 + (2 * 2 * 32 + 1) * 10
    widths = [3] + 7 * [16] + 6 * [32] + 6 * [64]  # what goes into and comes out of 19 convolutions
    convolutions = sum(9 * a * b for a, b in pairwise(widths))
    batch_norms = 2 * sum(widths[1:])
    resnet = networks.cifar10_resnet20(cifar10[0], 2, batch=None)
    assert resnet.dim == convolutions + batch_norms + (64 + 1) * 10 == 269_722
    lenet = networks.cifar10_lenet(cifar10[0], 2, batch=None)
    linear = (16 * 5 * 5 + 1) * 120 + (120 + 1) * 84 + (84 + 1) * 10
    assert lenet.dim == (3 * 25 + 1) * 6 + (6 * 25 + 1) * 16 + linear == 62_006


def test_training_labels_match_training_set():
    """A class's bias has a negative gradient only on the worker that holds the class."""
    problem = networks.digits_mlp(10, split=networks.training_labels())
    for worker in (0, 4, 9):
        last = problem.local_gradient(problem.x0, worker)[-10:]
        assert np.flatnonzero(last < 0).tolist() == [worker]


@pytest.mark.long
def test_lenet_overfits_small_dataset(cifar10):
    folder, _ = cifar10
    problem = networks.cifar10_lenet(folder, 2, batch=None)
    assert not np.array_equal(problem.x0, networks.cifar10_lenet(folder, 2, batch=None, seed=1).x0)
    run = ag.replay(ag.simulate("sync", "fixed", n_workers=2, steps=150), problem, 0.1)
    assert run.loss[0, 0] > 2
    assert run.loss[-1, 0] < 0.1


@pytest.mark.parametrize("make", [networks.digits_mlp, networks.digits_cnn])
def test_x0_depends_only_on_seed(make):
    torch.manual_seed(1)
    before = torch.random.get_rng_state()
    first = make(2, seed=3).x0
    assert torch.equal(torch.random.get_rng_state(), before)
    torch.manual_seed(2)
    np.testing.assert_array_equal(make(2, seed=3).x0, first)
    assert not np.array_equal(make(2, seed=4).x0, first)


@pytest.mark.parametrize("make", [networks.digits_mlp, networks.digits_cnn])
def test_training_on_digits_generalizes(make):
    trace = ag.simulate(ag.methods.Shuffled(), ag.times.Linear(), n_workers=4, steps=300)
    run = ag.replay(trace, make(4), 0.3, evaluations=1)
    assert run.accuracy[0, 0] < 0.3
    assert run.accuracy[-1, 0] > 0.9


def test_cifar10_binary_layout(cifar10):
    folder, records = cifar10
    problem = networks.cifar10_resnet20(folder, 1, split="contiguous", batch=None)
    training = np.concatenate([records[name] for name in FILES[:5]])
    assert problem._training.source.inputs.shape == (30, 3, 32, 32)
    np.testing.assert_array_equal(problem._training.source.targets.numpy(), training[:, 0])
    record, channel, row, column = 17, 1, 5, 20
    pixel = training[record, 1 + channel * 1024 + row * 32 + column]
    assert problem._training.source.inputs[record, channel, row, column] == pixel
    test = problem._evaluation.test
    images, labels = test.source.inputs, test.source.targets
    np.testing.assert_array_equal(labels.numpy(), records["test_batch.bin"][:, 0])
    np.testing.assert_array_equal(images.flatten(1).numpy(), records["test_batch.bin"][:, 1:])


def plain_resnet20(flat: torch.Tensor, images: torch.Tensor, learned=None, fixed=None):
    """Reference ResNet-20 (section 4.2 of the paper) as a function of the flat parameters.

    BatchNorm uses the statistics in `fixed` if given, otherwise those of the batch. The batch
    statistics are appended to `learned`.
    """
    offset = 0
    learned = [] if learned is None else learned
    fixed = iter(fixed or [])

    def take(*shape: int) -> torch.Tensor:
        nonlocal offset
        offset += int(np.prod(shape))
        return flat[offset - int(np.prod(shape)) : offset].view(shape)

    def normalized(values):
        mean = values.mean(dim=(0, 2, 3), keepdim=True)
        variance = (values - mean).square().mean(dim=(0, 2, 3), keepdim=True)
        n = values.numel() / values.shape[1]
        learned.append((mean.detach(), variance.detach() * n / (n - 1)))
        mean, variance = next(fixed, (mean, variance))
        scale, shift = take(values.shape[1]), take(values.shape[1])
        return (values - mean) / (variance + 1e-5).sqrt() * scale[:, None, None] + (
            shift[:, None, None]
        )

    def convolved(values, n_out, stride):
        kernel = take(n_out, values.shape[1], 3, 3)
        return normalized(nn.functional.conv2d(values, kernel, stride=stride, padding=1))

    mean = 255 * torch.tensor([0.4914, 0.4822, 0.4465]).view(3, 1, 1)  # in float32, as buffers are
    deviation = 255 * torch.tensor([0.2470, 0.2435, 0.2616]).view(3, 1, 1)
    pixels = (images.to(flat.dtype) - mean.to(flat.dtype)) / deviation.to(flat.dtype)
    values = convolved(pixels, 16, 1).clamp(min=0)
    for n_channels, halves in ((16, False), (32, True), (64, True)):
        for block in range(3):
            stride = 2 if halves and block == 0 else 1
            inner = convolved(values, n_channels, stride).clamp(min=0)
            inner = convolved(inner, n_channels, 1)
            shortcut = torch.zeros_like(inner)
            shortcut[:, : values.shape[1]] = values[:, :, ::stride, ::stride]
            values = (inner + shortcut).clamp(min=0)
    weights, bias = take(10, 64), take(10)
    assert offset == flat.numel()
    return values.mean(dim=(2, 3)) @ weights.T + bias


@pytest.mark.long
def test_resnet20_matches_reference(cifar10):
    problem = networks.cifar10_resnet20(cifar10[0], 2, split="contiguous", batch=None, seed=1)
    flat = torch.tensor(problem.x0, dtype=torch.float64).requires_grad_()
    value, learned = 0, ([], [])
    training, test = problem._training, problem._evaluation.test
    for rows, notes in zip((slice(0, 15), slice(15, 30)), learned, strict=True):
        scores = plain_resnet20(flat, training.source.inputs[rows], notes)
        value = value + nn.functional.cross_entropy(scores, training.source.targets[rows]) / 2
    value.backward()
    x = flat.detach().numpy()
    assert problem.loss(x) == pytest.approx(float(value.detach()), rel=1e-9)
    np.testing.assert_allclose(problem.full_gradient(x), flat.grad, rtol=1e-6, atol=1e-9)
    statistics = [((m + n) / 2, (v + w) / 2) for (m, v), (n, w) in zip(*learned, strict=True)]
    logits = plain_resnet20(flat.detach(), test.source.inputs, fixed=statistics)
    assert problem.accuracy(x) == float(
        (logits.argmax(dim=1) == test.source.targets).double().mean()
    )
    with torch.no_grad():
        module_logits = problem.module_at(x).double().eval()(test.source.inputs)
    np.testing.assert_allclose(
        module_logits, logits, rtol=1e-4, atol=1e-5
    )  # statistics pass through float32


def test_augmentation_matches_per_image_loop():
    images = torch.from_numpy(
        np.random.default_rng(0).integers(0, 256, (40, 3, 32, 32), dtype=np.uint8)
    )
    result = networks._crop_and_flip(images, np.random.default_rng(7)).numpy()
    rng = np.random.default_rng(7)
    top, left = rng.integers(0, 9, (2, 40))
    mirrored = rng.integers(0, 2, 40)
    for i, image in enumerate(images.numpy()):
        padded = np.zeros((3, 40, 40), np.uint8)
        padded[:, 4:36, 4:36] = image
        crop = padded[:, top[i] : top[i] + 32, left[i] : left[i] + 32]
        np.testing.assert_array_equal(result[i], crop[:, :, ::-1] if mirrored[i] else crop)
    assert set(top) == set(left) == set(range(9))
    assert 0 < mirrored.sum() < 40


def test_crop_shifts_by_an_eighth_of_the_height(error_line):
    images, rng = torch.zeros(300, 1, 28, 20), np.random.default_rng(0)
    images[:, 0, 10, 4] = 1
    _, _, rows, columns = networks.crop_and_flip(images, rng).nonzero().T.tolist()
    assert set(rows) == set(range(7, 14))
    assert set(columns) == {*range(1, 8), *range(12, 19)}
    assert "got (300, 28, 20)" in error_line(lambda: networks.crop_and_flip(images[:, 0], rng))


@pytest.mark.long
def test_resnet20_takes_idx_files_unless_folder_has_cifar10(tmp_path):
    images = np.array([0x803, 12, 8, 8], ">i4").tobytes() + np.random.default_rng(0).bytes(768)
    labels = np.array([0x801, 12], ">i4").tobytes() + bytes([0, 1, 2] * 4)
    (tmp_path / "train-images-idx3-ubyte").write_bytes(images)
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(labels)
    values = {"problem": "resnet20", "data": str(tmp_path), "workers": 2, "batch": 0}
    config = ProblemConfig.read(None, values)
    # Two input channels and seven classes fewer than on CIFAR-10.
    assert config.build_problem().dim == 269_722 - 2 * 16 * 9 - 7 * 65
    write_cifar10(tmp_path)
    assert config.build_problem().dim == 269_722


@pytest.mark.long
def test_augmentation_is_seeded_and_optional(cifar10):
    folder, _ = cifar10
    problem = networks.cifar10_resnet20(folder, 2, batch=8)
    x = problem.x0.astype(np.float32)
    first, again, other = (
        problem.gradient(x, 1, 0, np.random.default_rng(seed)) for seed in (3, 3, 4)
    )
    np.testing.assert_array_equal(first, again)
    assert not np.array_equal(first, other)
    plain = networks.cifar10_resnet20(folder, 2, batch=None, augment=False)
    x = x.astype(np.float64)
    mean = (plain.gradient(x, 0) + plain.gradient(x, 1)) / 2
    np.testing.assert_allclose(plain.full_gradient(x), mean, rtol=1e-9, atol=1e-13)


@pytest.mark.long
def test_resnet20_multi_lane_replay_matches_single(cifar10):
    problem = networks.cifar10_resnet20(cifar10[0], 2, batch=4)
    trace = ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=2, steps=2)
    options = {"evaluations": 0, "dtype": "float64"}
    together = ag.replay(trace, problem, [0.01, 0.02], threads=1, **options)
    alone = ag.replay(trace, problem, 0.02, **options)
    np.testing.assert_array_equal(together.models[:, 1], alone.models[:, 0])


@pytest.mark.long
def test_networks_can_be_pickled(cifar10):
    for problem in (networks.digits_cnn(2), networks.cifar10_resnet20(cifar10[0], 2, batch=4)):
        twin = pickle.loads(pickle.dumps(problem))
        first, second = (p.gradient(p.x0, 1, 0, np.random.default_rng(2)) for p in (problem, twin))
        np.testing.assert_array_equal(first, second)


def test_invalid_folder_is_rejected(tmp_path, error_line):
    message = error_line(lambda: networks.cifar10_resnet20(tmp_path / "nowhere", 2))
    assert "nowhere" in message
    assert "cifar-10-batches-bin" in message
    assert "must be a path" in error_line(lambda: networks.cifar10_resnet20(3, 2), TypeError)


@pytest.mark.parametrize("name", [FILES[2], FILES[5]])
def test_missing_file_is_named(tmp_path, error_line, name):
    write_cifar10(tmp_path)
    (tmp_path / name).unlink()
    message = error_line(lambda: networks.cifar10_resnet20(tmp_path, 2))
    assert f"{name} is missing from" in message
    assert "cifar-10-batches-bin" in message


@pytest.mark.parametrize("size", [0, 1, 3072, 3 * 3073 - 100, 3 * 3073 + 1])
def test_truncated_file_is_rejected(tmp_path, error_line, size):
    write_cifar10(tmp_path)
    (tmp_path / FILES[1]).write_bytes(bytes(size))
    message = error_line(lambda: networks.cifar10_resnet20(tmp_path, 2))
    assert FILES[1] in message
    assert f"multiple of 3073 bytes, got {size}" in message


def test_label_above_nine_is_rejected(tmp_path, error_line):
    records = write_cifar10(tmp_path)[FILES[3]]
    records[:, 0] = 9, 0, 200, 3, 11, 0
    records.tofile(tmp_path / FILES[3])
    message = error_line(lambda: networks.cifar10_resnet20(tmp_path, 2))
    assert "0 to 9, got 200 in record 2 of" in message
    assert FILES[3] in message


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda folder: networks.digits_mlp(2, hidden=0), "hidden must be an integer >= 1"),
        (lambda folder: networks.digits_mlp(0), "n_workers must be an integer >= 1"),
        (lambda folder: networks.digits_cnn(2, seed=-1), "digits_cnn: seed must be"),
        (lambda folder: networks.digits_cnn(2000), "2000 workers and 1437 samples"),
        (lambda folder: networks.cifar10_resnet20(folder, 2, augment=1), "augment must be true or"),
    ],
)
def test_parameter_out_of_range_is_rejected(cifar10, error_line, make, message):
    assert message in error_line(lambda: make(cifar10[0]))


def test_network_accepts_x0(tmp_path, error_line):
    own = networks.digits_mlp(2, seed=4)
    np.save(tmp_path / "start.npy", own.x0 / 2)
    assert networks.digits_mlp(2, x0="zeros").x0.tolist() == [0.0] * own.dim
    np.testing.assert_array_equal(networks.digits_mlp(2, x0=tmp_path / "start.npy").x0, own.x0 / 2)
    normal = networks.digits_cnn(2, x0="normal").x0
    assert abs(normal.mean()) < 0.06
    assert normal.std() == pytest.approx(1, abs=0.05)
    text = error_line(lambda: networks.digits_mlp(2, x0=[1, 2, 3]))
    assert text == "TorchProblem: x0 must have shape (2410,), got (3,)."


def test_network_accepts_shared_split(error_line):
    one = networks.digits_mlp(1, split="contiguous", batch=None)
    shared = networks.digits_mlp(50, split="shared")
    x = one.x0
    assert shared.loss(x) == pytest.approx(one.loss(x), rel=1e-12)
    np.testing.assert_allclose(shared.full_gradient(x), one.full_gradient(x), rtol=1e-6, atol=1e-9)
    whole = networks.digits_mlp(50, split="shared", batch=None)
    np.testing.assert_array_equal(whole.gradient(x, 49), one.gradient(x, 0))
    text = error_line(lambda: networks.digits_mlp(2, alpha=0.5))
    assert "alpha applies only to the 'dirichlet' split" in text


def test_names_in_fingerprints_match_the_release(cifar10):
    """Stored runs resume only if these names are those of release 5490280c."""
    problems = [networks.digits_mlp(2), networks.digits_cnn(2)]
    problems.append(networks.cifar10_lenet(cifar10[0], 2, batch=None))
    problems.append(networks.cifar10_resnet20(cifar10[0], 2, batch=None))
    layers = [layer for problem in problems for layer in problem.module_at(problem.x0).modules()]
    names = {type(layer).__name__ for layer in layers if "asgrad" in type(layer).__module__}
    assert names == {"MLP", "CNN", "LeNet", "ResNet20", "_Block", "_Normalize"}
    assert problems[-1].fingerprint_inputs()["augment"] == "asgrad.problems.networks._crop_and_flip"


def test_networks_take_npz_files_and_note_the_scale(tmp_path, no_warnings):
    images = np.random.default_rng(0).integers(0, 256, (80, 1, 8, 8), np.uint8)
    labels = np.repeat([0, 1], [60, 20])
    np.savez(path := tmp_path / "images.npz", x_train=images, y_train=labels)
    entropy = np.log(4) - 0.75 * np.log(3)
    # Sorted by label, the second worker has half of its samples in each class.
    for split in ("shared", "label"):
        problem = networks.cnn(path, 2, split=split, batch=8)
        assert problem._guessing_losses == {"loss": pytest.approx(entropy)}
    flat = networks.mlp((images.reshape(80, -1), labels), 2, batch=8)
    assert flat._training.source.inputs.max() == pytest.approx(images.max() / 255)
    np.savez(path, x_train=images.repeat(3, axis=1), y_train=labels)
    with pytest.raises(ag.AsgradError, match=r"in grayscale .* for color images ConvNet"):
        networks.cnn(path, 2)
