"""One divisor, from the values of the training images, scales all images."""

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_digits

from asgrad.errors import AsgradError
from asgrad.problems import ConvNet, Perceptron, Softmax, load

IMAGES, LABELS = load_digits().images[:120], load_digits().target[:120]
BYTES = (IMAGES * 255 / 16).round()
OPTIONS = {"n_workers": 1, "split": "contiguous"}


def build(training, test, kind=ConvNet):
    return kind(training[:100], LABELS[:100], test=(test, LABELS[: len(test)]), **OPTIONS)


@pytest.mark.parametrize(
    ("images", "divisor"),
    [
        (BYTES, 255),
        (np.minimum(BYTES, 250), 255),
        (IMAGES, 16),
        (IMAGES // 9, 1),
        (BYTES * 257, 65535),
        (BYTES / 255, 1),
        (BYTES / 255 / 256, 1 / 256),
        ((IMAGES - IMAGES.mean()) / IMAGES.std(), 1),
    ],
)
def test_divisor_depends_on_neither_dtype_nor_container(images, divisor, tmp_path):
    rows = images.reshape(120, -1)
    problems = [build(images, images[100:], kind) for kind in (ConvNet, Perceptron, Softmax)]
    problems.append(build(rows, rows[100:], Perceptron))
    table = pd.DataFrame(rows).add_prefix("p").assign(y=LABELS)
    problems.append(ConvNet(table[:100], label="y", test=table[100:], **OPTIONS))
    types = [t for t in (np.uint8, np.int64, float) if (images.astype(t) == images).all()]
    for one, other in zip(types, reversed(types), strict=True):
        arrays = {"x_train": images[:100].astype(one), "X_test": images[100:].astype(other)}
        np.savez(tmp_path / "a.npz", **arrays, y_train=LABELS[:100], y_test=LABELS[100:])
        problems.append(Softmax(tmp_path / "a.npz", **OPTIONS))
    for problem in problems:
        assert problem.divisor == divisor
        assert np.array_equal(problem.features.toarray(), rows[:100] / divisor)
        assert np.array_equal(problem.test_features.toarray(), rows[100:] / divisor)


def test_every_seed_has_the_same_divisor():
    problem = Perceptron(BYTES, LABELS, test=0.2).redraw(3)
    found = np.vstack([problem.features.toarray(), problem.test_features.toarray()])
    assert sorted(found.tolist()) == sorted((BYTES.reshape(120, -1) / 255).tolist())


def test_faulty_pixel_does_not_set_the_divisor():
    images = BYTES.copy()
    images[0, 0, 0] = 65535
    assert ConvNet(images, LABELS).divisor == 255


def test_only_networks_scale_rows_of_other_features():
    rows = np.random.default_rng(0).normal(0, 300, (120, 5))
    assert Perceptron(rows, LABELS).divisor == pytest.approx(np.abs(rows).max(), rel=1e-14)
    assert Perceptron(rows / 100, LABELS).divisor == Softmax(rows, LABELS).divisor == 1


@pytest.mark.parametrize(
    ("training", "test", "ranges"),
    [
        (BYTES, BYTES[100:] / 255, "0 to 255, got 0 to 1"),
        (BYTES, BYTES[100:101] / 255, "0 to 255, got 0 to 1"),
        (BYTES / 255, BYTES[100:101], "0 to 1, got 0 to 255"),
        (IMAGES, BYTES[100:], "0 to 16, got 0 to 255"),
        (BYTES / 255, BYTES[100:] / 255**2, "0 to 1, got 0 to 0.00392"),
    ],
)
def test_another_scale_is_an_error(training, test, ranges):
    with pytest.raises(AsgradError, match=f"scale of the training data, {ranges}"):
        build(training, test)


@pytest.mark.parametrize(
    "test", [BYTES[100:] // 20, BYTES[100:101] // 200, 0 * BYTES[100:], BYTES[100:] * 1.1]
)
@pytest.mark.parametrize("unit", [1, 255])
def test_dark_and_slightly_brighter_images_pass(test, unit):
    problem = build(BYTES / unit, test / unit)
    assert problem.test_features.toarray() == pytest.approx(test.reshape(len(test), -1) / 255)


def test_loaded_test_images_get_the_divisor_of_training(tmp_path):
    np.savez(tmp_path / "bytes.npz", x=np.uint8(BYTES[:100]), y=LABELS[:100])
    dark = BYTES[100:] // 5
    for test in (load((dark, LABELS[100:])), (dark / 255, LABELS[100:])):
        problem = Softmax(tmp_path / "bytes.npz", test=test)
        assert np.array_equal(problem.test_features.toarray(), dark.reshape(20, -1) / 255)


@pytest.mark.parametrize(
    ("training", "test"),
    [
        (IMAGES / 8 - 1, IMAGES / 16),
        (IMAGES / 16, IMAGES / 8 - 1),
        (IMAGES / 16, 1 - IMAGES / 16),
        (255 - BYTES, BYTES),
        ((IMAGES - IMAGES.mean()) / IMAGES.std(), IMAGES / 16),
    ],
)
def test_shifted_or_inverted_images_are_an_error(training, test):
    with pytest.raises(AsgradError, match="scale of the training data"):
        build(training, test[100:])


def test_later_part_of_a_trend_passes():
    prices = 100 + np.arange(139) + np.random.default_rng(0).normal(size=139)
    windows = np.lib.stride_tricks.sliding_window_view(prices, 20).copy()
    problem = build(windows, windows[100:], Perceptron)
    assert problem.test_features.toarray() * problem.divisor == pytest.approx(windows[100:])


@pytest.mark.parametrize("noise", [0.05, 0.2])
def test_noisy_test_images_pass(noise):
    noisy = np.random.default_rng(0).normal(IMAGES[100:] / 16, noise)
    assert np.array_equal(build(IMAGES / 16, noisy).test_features.toarray(), noisy.reshape(20, -1))


def test_any_single_class_passes():
    for digit in range(10):
        images = load_digits().images[load_digits().target == digit] / 8 - 1
        problem = ConvNet(IMAGES / 8 - 1, LABELS, test=(images, np.full(len(images), digit)))
        assert problem.test_targets.size == len(images)


@pytest.mark.parametrize(("n_flags", "largest"), [(40, 70), (40, 90_000), (2, 90_000)])
def test_one_large_column_does_not_shrink_the_flags(n_flags, largest):
    rng = np.random.default_rng(0)
    rows = np.c_[rng.integers(2, size=(120, n_flags)), rng.integers(largest, size=120)]
    problem = build(rows, rows[100:], Perceptron)
    expected = rows / np.r_[[1] * n_flags, rows[:100, -1].max() if largest > 255 else 1]
    assert problem.features.toarray() == pytest.approx(expected[:100])
    assert problem.test_features.toarray() == pytest.approx(expected[100:])
    assert rows / problem.divisor == pytest.approx(expected)
