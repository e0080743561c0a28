"""Images as arrays with their own axes, as .npz files, as tables of pixels and as test folders."""

import io
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.errors import AsgradError, AsgradWarning
from asgrad.problems import ConvNet, load

OPTIONS = {"n_workers": 1, "split": "contiguous", "batch": 8, "channels": (2,)}
LABELS = np.arange(40) % 4


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draw(*shape, seed=0):
    """Return 40 images of bytes whose first row is black."""
    images = np.random.default_rng(seed).integers(0, 256, (40, *shape), np.uint8)
    images[:, 0] = 0
    return images


def to_table(images):
    table = pd.DataFrame(images.reshape(40, -1)).add_prefix("pixel")
    return pd.concat([pd.Series(LABELS, name="label"), table], axis=1)


def write_idx(folder, subset, images):
    Path(folder).mkdir(exist_ok=True)
    for kind, array in (("images", images), ("labels", LABELS.astype(np.uint8))):
        header = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, ">u4").tobytes()
        Path(folder, f"{subset}-{kind}-idx{array.ndim}-ubyte").write_bytes(header + array.tobytes())


def assert_holds(problem, training, test=None):
    """Assert that a problem holds these images of bytes, with the channels last."""
    assert problem.image_shape == training.shape[1:]
    assert np.array_equal(problem.features.toarray(), training.reshape(40, -1) / 255)
    assert np.array_equal(problem.targets, LABELS)
    if test is not None:
        assert np.array_equal(problem.test_features.toarray(), test.reshape(40, -1) / 255)
        assert np.array_equal(problem.test_targets, LABELS)


@pytest.mark.parametrize(
    ("shape", "convert"),
    [
        ((8, 9), np.asarray),
        ((3, 4), list),
        ((8, 9), lambda images: images[:, None]),
        ((8, 9), lambda images: images[..., None]),
        ((8, 9, 3), np.asarray),
        ((8, 9, 3), lambda images: images.transpose(0, 3, 1, 2)),
        ((12, 12, 4), lambda images: images.transpose(0, 3, 1, 2)),
        ((12, 12, 6), np.asarray),
    ],
)
def test_arrays_keep_their_axes(shape, convert):
    training, test = draw(*shape), draw(*shape, seed=1)
    options = OPTIONS | {"test": (convert(test / 255), LABELS[:, None])}
    assert_holds(ConvNet(convert(training / 255), LABELS, **options), training, test)
    problem = ConvNet((convert(training / 255), LABELS), image_shape=shape, **OPTIONS)
    assert_holds(problem, training)


def test_advice_on_planar_rows_restores_the_images():
    images = draw(10, 10, 3)
    rows = images.transpose(0, 3, 1, 2).reshape(40, -1) / 255
    with pytest.raises(AsgradError, match=r"pass images.reshape\(-1, 3, 10, 10\) and omit"):
        ConvNet(rows, LABELS, image_shape=(3, 10, 10), **OPTIONS)
    assert_holds(ConvNet(rows.reshape(-1, 3, 10, 10), LABELS, **OPTIONS), images)
    with pytest.raises(AsgradError, match=r"test: flattened images .* like the training images"):
        ConvNet(rows.reshape(-1, 3, 10, 10), LABELS, test=(rows, LABELS), **OPTIONS)


def test_doubtful_channels_warn_until_they_are_confirmed():
    images = draw(5, 12, 12)
    with pytest.warns(AsgradWarning, match="read as 5 × 12 pixels with 12 channels"):
        ConvNet(images / 255, LABELS, **OPTIONS)
    assert_holds(ConvNet(images / 255, LABELS, image_shape=(5, 12, 12), **OPTIONS), images)


@pytest.mark.parametrize(
    ("images", "labels", "options", "message"),
    [
        (draw(8, 12), LABELS, {"image_shape": (12, 8)}, r"must match .* \(8, 12\) .* omit it"),
        (draw(2, 2, 2, 2), LABELS, {}, "must have 2 to 4 axes"),
        (draw(8, 8)[:0], LABELS[:0], {}, "the dataset is empty"),
        ([np.ones((8, 8)), np.ones((8, 9))], [0, 1], {}, "must be arrays of equal shape"),
        (draw(8, 8), np.ones((40, 4)), {}, "one target per row"),
        (draw(8, 8), LABELS, {"label": "y"}, "label: applies only if the data is a table"),
        (np.broadcast_to(np.uint8(1), (10**7, 3, 999, 999)), LABELS, {}, "would take .* of memory"),
    ],
)
def test_bad_arrays_get_one_error(images, labels, options, message):
    with pytest.raises(AsgradError, match=message):
        ConvNet(images, labels, **options)


@pytest.mark.parametrize("keys", [("x_{}", "y_{}"), ("X_{}", "Y_{}"), ("{}_images", "{}_labels")])
@pytest.mark.parametrize("shape", [(8, 9), (8, 9, 3)])
def test_npz_file_has_scaled_images_and_a_test_set(keys, shape):
    training, test = draw(*shape), draw(*shape, seed=1)
    arrays = {"names": np.array([{}])}  # ignored, although it is a pickle
    for subset, images in (("train", training), ("test", test)):
        arrays |= {keys[0].format(subset): images, keys[1].format(subset): LABELS[:, None]}
    np.savez_compressed("images.npz", **arrays)
    assert_holds(ConvNet("images.npz", **OPTIONS), training, test)


@pytest.mark.parametrize("names", [np.array([*"abcd"]), np.array([*"abcd"], "S"), np.eye(4)])
def test_labels_may_be_text_or_one_hot(names):
    training, test = draw(8, 8), draw(8, 8, seed=1)
    np.savez("a.npz", X=training, y=names[LABELS], x_test=test[2:4], y_test=names[2:])
    problem = ConvNet("a.npz", **OPTIONS)
    assert_holds(problem, training)
    assert list(problem.test_targets) == [2, 3]


def test_unlabeled_test_images_are_not_used():
    np.savez("a.npz", x_train=draw(8, 8), y_train=LABELS, x_test=draw(8, 8, seed=1))
    problem = ConvNet("a.npz", **OPTIONS)
    assert not problem.test_targets.size
    assert "the test images have no labels, so they are not used" in problem.notes
    with pytest.raises(AsgradError, match="arrays x_test and y_test"):
        ConvNet("a.npz", test="a.npz")


def test_npz_file_of_a_few_columns_is_not_scaled():
    np.savez("rows.npz", x_train=(rows := np.float32(draw(6))), y_train=LABELS)
    data = load("rows.npz")
    assert (data.image_shape, data.test) == (None, None)
    assert np.array_equal(data.features.toarray(), rows)


@pytest.mark.parametrize(
    ("arrays", "message"),
    [
        ({"x": draw(8, 8)}, "x_train and y_train, or train_images and train_labels, got 'x'"),
        ({"x_train": draw(8), "y_train": LABELS.astype(object)}, "cannot be read: .*allow_pickle"),
        ({"x_train": LABELS, "y_train": LABELS}, "must have 2 to 4 axes"),
        ({"x_train": draw(8), "y_train": LABELS[1:]}, "one target per row"),
    ],
)
def test_bad_npz_file_gets_one_error(arrays, message):
    np.savez("bad.npz", **arrays)
    with pytest.raises(AsgradError, match=message):
        load("bad.npz")


def test_damaged_npz_file_gets_one_error():
    np.savez_compressed("good.npz", x_train=draw(8), y_train=LABELS)
    content = Path("good.npz").read_bytes()
    for damaged in (b"", content[:-30], content[:150] + b"\xff" * 9 + content[159:]):
        Path("bad.npz").write_bytes(damaged)
        with pytest.raises(AsgradError, match=r"^data: bad\.npz cannot be read"):
            load("bad.npz")
    with pytest.raises(AsgradError, match="label: applies only if the data is a table"):
        load("good.npz", label="y")


def test_size_in_an_npz_header_is_checked_before_unpacking():
    header = {"descr": "|u1", "fortran_order": False, "shape": (10**8, 1000, 1000)}
    np.lib.format.write_array_header_1_0(member := io.BytesIO(), header)
    with zipfile.ZipFile("huge.npz", "w") as file:
        for key in ("x_train", "y_train"):
            file.writestr(f"{key}.npy", member.getvalue())
    with pytest.raises(AsgradError, match=r"reading x_train of huge\.npz would take .* of memory"):
        load("huge.npz")


@pytest.mark.parametrize("header", [True, False])
def test_table_of_pixels_keeps_constant_columns(header):
    training, test = draw(6, 6), draw(6, 6, seed=1)
    for name, images in (("train.csv", training), ("test.csv", test)):
        to_table(images).to_csv(name, index=False, header=header)
    for data, label in (("train.csv", 0), (load("train.csv", label=0), None)):
        assert_holds(ConvNet(data, label=label, test="test.csv", **OPTIONS), training, test)


def test_row_counter_and_owner_are_not_pixels():
    images = draw(6, 6)
    to_table(images).assign(site=np.repeat(["a", "b"], 20)).to_csv("train.csv")
    problem = ConvNet("train.csv", label="label", owner="site", batch=8)
    assert any(note.startswith("dropped") and "Unnamed: 0" in note for note in problem.notes)
    assert_holds(problem, images)
    assert list(problem.owner_names) == ["a", "b"]


def test_separator_at_the_end_of_each_line_adds_no_pixel():
    lines = to_table(draw(6, 6)).to_csv(index=False).splitlines()
    Path("train.csv").write_text("".join(f"{line},\n" for line in lines))
    assert_holds(ConvNet("train.csv", label="label", **OPTIONS), draw(6, 6))


def test_columns_in_alphabetical_order_are_an_error():
    with pytest.raises(AsgradError, match="their numbers, got 'pixel0', 'pixel1', 'pixel10'"):
        ConvNet(to_table(draw(6, 6)).sort_index(axis=1), label="label", **OPTIONS)


def test_table_with_color_has_text_labels_and_test_columns_in_any_order():
    training, test = draw(4, 5, 3), draw(4, 5, 3, seed=1)
    tables = [to_table(each).assign(label=[*"abcd"] * 10) for each in (training, test)]
    options = OPTIONS | {"label": "label", "test": tables[1].iloc[:, ::-1]}
    with pytest.raises(AsgradError, match=r"60 values per row\. Pass image_shape="):
        ConvNet(tables[0], **options)
    problem = ConvNet(tables[0], image_shape=(4, 5, 3), **options)
    assert_holds(problem, training, test)
    assert problem.class_names == tuple("abcd")


@pytest.mark.parametrize(
    ("table", "message"),
    [
        (to_table(draw(6, 6) / 255), "scale of the training data, 0 to 255, got 0 to 1"),
        (to_table(draw(6, 6)).assign(pixel7=[np.nan, *range(39)]), "got nan in 'pixel7'"),
        (to_table(draw(6, 6)).drop(columns="pixel0"), "must have the 36 pixel columns"),
        (to_table(draw(7, 7)), "must have the 36 pixel columns of the training table, got 49"),
    ],
)
def test_test_table_must_hold_the_same_pixels(table, message):
    with pytest.raises(AsgradError, match=f"^ConvNet: test: .*{message}"):
        ConvNet(to_table(draw(6, 6)), label="label", test=table, **OPTIONS)


@pytest.mark.parametrize("test", ["new", "new.npz"])
@pytest.mark.parametrize(("data", "label"), [("old", None), ("old.csv", "label")])
def test_test_images_need_no_training_images(data, label, test):
    old, new = draw(6, 6), draw(6, 6, seed=1)
    write_idx("old", "train", old)
    to_table(old).to_csv("old.csv", index=False)
    write_idx("new", "t10k", new)
    np.savez("new.npz", x_test=new, y_test=LABELS)
    assert_holds(ConvNet(data, label=label, test=test, **OPTIONS), old, new)


def test_swapped_sides_are_an_error():
    write_idx("wide", "train", images := draw(8, 12))
    write_idx("wide", "t10k", tall := draw(12, 8, seed=1))
    message = "must have the 8 × 12 pixels of the training images, got 12 × 8"
    for kind in (ConvNet, ag.problems.Softmax):
        with pytest.raises(AsgradError, match=message):
            kind("wide")
    rows, test = images.reshape(40, -1) / 255, (tall / 255, LABELS)
    with pytest.raises(AsgradError, match=message):
        ConvNet(rows, LABELS, image_shape=(8, 12), test=test, **OPTIONS)


def test_errors_on_idx_files_name_the_way_out():
    write_idx("color", "train", draw(6, 6, 3))
    with pytest.raises(AsgradError, match=r"single IDX file; pass the folder .*color\.$"):
        load("color/train-labels-idx1-ubyte")
    with pytest.raises(AsgradError, match=r"Save color images as an \.npz file"):
        load("color")
