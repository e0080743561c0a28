"""Tests of the one-line errors for invalid data and parameters."""

from __future__ import annotations

import bz2
import gzip
import lzma
import tracemalloc
from importlib import import_module

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

from asgrad._base import system
from asgrad.errors import ArgumentTypeError, AsgradError, UnknownNameError
from asgrad.problems import (
    ConvNet,
    LeastSquares,
    Logistic,
    Quadratic,
    Softmax,
    Tridiagonal,
    load,
    split,
    synthetic,
)
from asgrad.problems.datasets import libsvm

pytestmark = pytest.mark.slow

ROWS = np.arange(12.0).reshape(4, 3)
SIGNS = np.array([1.0, -1.0, 1.0, -1.0])
NAN, INF = float("nan"), float("inf")


@pytest.mark.parametrize(
    ("features", "targets", "words"),
    [
        (np.zeros((0, 3)), [], ["empty", "0 rows"]),
        (np.zeros((3, 0)), [1, 1, 1], ["empty", "0 columns"]),
        ([], [], ["features"]),
        (sparse.csr_matrix((0, 3)), [], ["empty"]),
        ([[1, 2], [3]], [1, -1], ["features", "equal length"]),
        ([1.0, 2.0], [1, -1], ["two axes", "(2,)"]),
        (np.zeros((2,) * 5), [1, -1], ["2 to 4 axes", "(2, 2, 2, 2, 2)"]),
        ([["a", "b"]], [1], ["features", "numbers"]),
        ([[1, None]], [1], ["features"]),
        ([[1, 2], [NAN, 3]], [1, -1], ["finite", "nan", "row 1", "column 0"]),
        ([[1, INF]], [1], ["finite", "inf", "row 0", "column 1"]),
        ([[1, -INF]], [1], ["finite", "-inf"]),
        (sparse.csr_matrix([[0, 0], [0, NAN]]), [1, -1], ["finite", "row 1", "column 1"]),
        (sparse.csr_matrix(([1.0, 2], [0, -1], [0, 1, 2]), (2, 3)), [1, -1], ["indices", "(2, 3)"]),
        (sparse.csc_array(([1.0, 2], [0, 7], [0, 1, 2]), (2, 2)), [1, -1], ["indices", "(2, 2)"]),
        (ROWS, [1, -1], ["one target per row", "(2,)", "4 rows"]),
        (ROWS, SIGNS[:, None], ["one target per row", "(4, 1)", "np.ravel(targets)"]),
        (ROWS, [1, -1, NAN, 1], ["targets", "finite", "nan", "row 2"]),
        (ROWS, [1, -1, 1, INF], ["targets", "finite", "inf", "row 3"]),
        (ROWS, ["cat", "dog", "cat", "dog"], ["targets must be numbers", "encode labels first"]),
        (ROWS, [None] * 4, ["targets", "nan"]),
        (ROWS, [[1], [1, 2], [1], [1]], ["targets"]),
        (ROWS * 1j, SIGNS, ["features", "real numbers", "complex128"]),
        (sparse.csr_matrix(ROWS * 1j), SIGNS, ["features", "real numbers", "complex128"]),
        (ROWS, SIGNS * 1j, ["targets", "real numbers", "complex128"]),
        ([["1", "2"]], [1], ["features", "numbers", "encode strings"]),
        (np.array([["1", 2.0]], object), [1], ["features", "encode strings"]),
        (ROWS, ["1", "-1", "1", "-1"], ["targets must be numbers", "encode labels first"]),
        (np.array([["2020-01-01"]], "M8[D]"), [1], ["features", "real numbers", "datetime64"]),
        (np.ma.masked_equal(ROWS, 5), SIGNS, ["features", "masked"]),
        (ROWS, np.ma.masked_equal(SIGNS, 1), ["targets", "masked"]),
        (pd.DataFrame(ROWS).astype("Int64").where(ROWS < 9), SIGNS, ["features", "numbers"]),
        (pd.DataFrame({"b": [1, 2], "a": [1, "x"]}), [1, 2], ["got 'x' in row 1, column 'a'"]),
        (pd.DataFrame({"b": [1, 2], "a": [1, NAN]}), [1, 2], ["nan in row 1, column 'a'. Fill"]),
        (pd.DataFrame({"a": [1, None]}, dtype="Int64"), [1, 2], ["in row 1, column 'a'"]),
        (ROWS, np.array(["yes", "no", "no", "no"]), ["got 'yes' in row 0"]),
        ([[10**400]], [1], ["features", "numbers"]),
        ([[2**53 + 1]], [1], ["features", "2^53"]),
        (ROWS, [2**60, 1, 2, 3], ["targets", "2^53"]),
        ([[1, 1e308]], [1], ["features", "at most 1e+140", "row 0, column 1"]),
        (sparse.csr_matrix([[0, -1e200]]), [1], ["features", "at most 1e+140", "-1e+200"]),
        (ROWS, [1, -1, 1e300, 1], ["targets", "at most 1e+140", "row 2"]),
        (sparse.csr_matrix((1, 2**31)), [1], ["at most 2147483647 columns"]),
        (sparse.coo_array([1.0, 2.0]), [1, -1], ["two axes", "(2,)"]),
    ],
)
def test_invalid_arrays_are_rejected(error_line, features, targets, words):
    text = error_line(lambda: load((features, targets)))
    assert all(word in text for word in words), text


@pytest.mark.parametrize("source", [[ROWS, SIGNS], ROWS, (ROWS, SIGNS, 1), 3, None])
def test_invalid_source_is_type_error(error_line, source):
    text = error_line(lambda: load(source), ArgumentTypeError)
    assert text.startswith("data must be a name, a path or (features, targets)")


@pytest.mark.parametrize("model", [Logistic, Softmax])
def test_single_class_is_rejected(error_line, model):
    text = error_line(lambda: model((ROWS, np.ones(4)), n_workers=2))
    assert text.startswith(f"{model.__name__}: ")
    assert "at least two classes are needed" in text


@pytest.mark.parametrize("labels", [[1, 2, 1, 3], [0, 1, 2, 0], [-1, 0, 1, 0]])
def test_logistic_rejects_multiclass_labels(error_line, labels):
    text = error_line(lambda: Logistic((ROWS, labels), n_workers=2))
    assert text.startswith("Logistic: labels must have two classes, got 3: ")
    assert "np.where(" in text
    assert "Softmax" in text


def test_logistic_rejects_digits(error_line):
    assert "0, 1, 2, 3, 4, 5, ..." in error_line(lambda: Logistic("digits"))


def test_misspelled_dataset_gets_suggestion(error_line):
    text = error_line(lambda: load("digts"), UnknownNameError)
    assert "'digts'" in text
    assert "Did you mean 'digits'?" in text
    assert "breast-cancer" in text


@pytest.mark.parametrize("name", ["nowhere.svm", "no/where", "/no/such/folder/w7a.svm.gz"])
def test_missing_file_is_named(error_line, name):
    text = error_line(lambda: load(name))
    assert "no file" in text
    assert name in text


def test_folder_is_rejected(error_line, tmp_path):
    assert str(tmp_path) in error_line(lambda: load(tmp_path))


TEXT = b"".join(b"%d 1:%d 3:0.5\n" % (1 - i % 2 * 2, i) for i in range(500))


DAMAGED = {
    "empty.svm": b"",
    "remark.svm": b"# nothing\n",
    "label.svm": b"cat 1:1\n",
    "labels.svm": b"1,2 1:1\n",
    "text.svm": b"this is no data\n",
    "table.svm": b"1.0,2.0,3.0\n",
    "unsorted.svm": b"1 3:1 2:1\n",
    "negative.svm": b"1 -3:1\n",
    "far.svm": b"1 4000000000:1\n",
    "farther.svm": b"1 99999999999999999999:1\n",
    "novalue.svm": b"1 1:\n",
    "nan.svm": b"1 1:nan\n-1 2:1\n",
    "label-inf.svm": b"inf 1:1\n",
    "binary.svm": bytes(range(256)) * 4,
    "latin.svm": "1 1:é\n".encode("latin-1"),
    "short.gz": gzip.compress(TEXT)[:-20],
    "short.bz2": bz2.compress(TEXT)[:-20],
    "header-only.gz": gzip.compress(TEXT)[:10],
    "bad-block.gz": gzip.compress(TEXT)[:10] + b"\xff" * 40,
    "bad-sum.gz": gzip.compress(TEXT)[:-8] + b"\0" * 8,
    "short.xz": lzma.compress(TEXT)[:-20],
    "bad-block.xz": lzma.compress(TEXT)[:12] + b"\xff" * 40,
    "bad-sum.bz2": bz2.compress(TEXT)[:10] + b"\0\0" + bz2.compress(TEXT)[12:],
}


LINES = {
    "Größe 1:1": "labels and values must be numbers, got 'Größe'",
    "cat 1:1": "labels and values must be numbers, got 'cat'",
    "1,2 1:1": "labels and values must be numbers, got '1,2'",
    "1 3:1 2:1": "feature indices must be strictly increasing",
    "1 3:1 3:1": "feature indices must be strictly increasing",
    "1 -3:1": "Invalid index -3",
    "1 4000000000:1": "a feature's index must be at most 2147483647",
    "1 99999999999999999999:1": "a feature's index must be at most 2147483647",
    "1 1:": "labels and values must be numbers, got ''",
    "1 1": "features must be written index:value",
    "1 :2": "a feature's index must be an integer, got ''",
    "1 1.5:2": "a feature's index must be an integer, got '1.5'",
    "\0\1\2": r"labels and values must be numbers, got '\x00\x01\x02'",
}


def test_csv_file_is_rejected_with_hint(error_line, tmp_path):
    (tmp_path / "own.csv").write_text("age,label\n1,2\n")
    assert "with --label" in (text := error_line(lambda: load(tmp_path / "own.csv")))
    assert "Its columns are 'age', 'label'." in text
    (tmp_path / "own.csv").rename(tmp_path / "own.txt")
    assert "line 1" in (text := error_line(lambda: load(tmp_path / "own.txt")))
    assert "with np.savez, or pass (features, targets)" in text


@pytest.mark.parametrize("ending", ["", ".gz", ".bz2", ".xz"])
@pytest.mark.parametrize("line", LINES)
def test_malformed_libsvm_line_is_reported(error_line, tmp_path, line, ending):
    path = tmp_path / f"small.svm{ending}"
    pack = {"": bytes, ".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress}[ending]
    path.write_bytes(pack(f"1 1:1\n# remark\n\n{line}\n1 1:1\n".encode()))
    text = error_line(lambda: load(path))
    assert text.startswith(f"data: {path} is not a readable LIBSVM file: line 4: {LINES[line]}")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("1 7:nan", "must be finite and at most 1e+140 in magnitude, got nan in line 4, index"),
        ("1 7:-inf", "got -inf in line 4, index 7."),
        ("1 7:1e150", "got 1e+150 in line 4, index 7."),
        ("nan 7:1", "targets must be finite and at most 1e+140 in magnitude, got nan in line 4."),
        ("1e400 7:1", "got inf in line 4."),
    ],
)
@pytest.mark.parametrize("first", [0, 1])
def test_out_of_range_value_reports_line(error_line, tmp_path, line, message, first):
    path = tmp_path / "small.svm"
    path.write_text(f"1 {first}:1\n# remark\n\n{line}\n1 1:1\n")
    text = error_line(lambda: load(path))
    assert text.startswith(f"data: {path}: ")
    assert message in text


def test_truncated_file_reports_line(error_line, tmp_path):
    path = tmp_path / "short.gz"
    path.write_bytes(gzip.compress(b"1 1:1\n" * 9)[:-9])
    assert "short.gz is not a readable LIBSVM file: line " in error_line(lambda: load(path))
    assert "Compressed file ended" in error_line(lambda: load(path))


def test_file_without_samples_is_rejected(error_line, tmp_path):
    path = tmp_path / "none.svm"
    path.write_text("# a\n\n# b\n")
    assert (
        error_line(lambda: load(path)) == f"data: {path} is empty: its 3 lines contain no samples."
    )


@pytest.mark.parametrize("name", ["x" * 5000, "x" * 5000 + ".svm", "nul\0.svm", "a/" * 300 + "b"])
def test_invalid_file_name_gives_short_error(error_line, name):
    assert len(error_line(lambda: load(name))) < 300


def test_data_too_large_for_memory_is_rejected(error_line, tmp_path, monkeypatch):
    path = tmp_path / "small.svm"
    path.write_text("1 1:1\n" * 100)
    monkeypatch.setattr(system, "available_memory", lambda: 500)
    assert error_line(lambda: load(path)) == (
        f"data: the rows of {path} would take 600 B of memory, 500 B are available."
    )
    text = error_line(lambda: synthetic(1, 1, n_workers=10**6))
    assert text.startswith("synthetic: 60000000000 features would take 1.68 TB of memory")


@pytest.mark.parametrize("ending", [".gz", ".bz2", ".xz"])
@pytest.mark.parametrize("text", [b"1 1:1\n" * 200_000, b"1" * 1_200_000], ids=["rows", "line"])
def test_large_compressed_file_is_rejected_early(error_line, tmp_path, monkeypatch, ending, text):
    """A few kB expand to 1.2 MB; at most 100 kB plus one chunk is read."""
    path = tmp_path / f"small.svm{ending}"
    path.write_bytes(
        {".gz": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress}[ending](text)
    )
    assert path.stat().st_size < 5000
    monkeypatch.setattr(libsvm, "_CHUNK_BYTES", 1000)
    monkeypatch.setattr(system, "available_memory", lambda: 100_000)
    message = error_line(lambda: load(path))
    assert message.startswith(f"data: the rows of {path} would take 1")
    assert message.endswith(" kB of memory, 100 kB are available.")


def test_long_line_is_read_in_chunks(tmp_path, monkeypatch):
    path = tmp_path / "small.svm"
    path.write_text("1 1:0.25 20:3 # remark\n\n-1 2:4 3:1\n1 1:5")
    whole = load(path)
    for size in (1, 2, 7, 25):
        monkeypatch.setattr(libsvm, "_CHUNK_BYTES", size)
        cut = load(path)
        np.testing.assert_array_equal(cut.features.toarray(), whole.features.toarray())
        np.testing.assert_array_equal(cut.targets, [1, -1, 1])


@pytest.mark.parametrize("name", DAMAGED)
def test_damaged_libsvm_file_is_rejected(error_line, tmp_path, name):
    path = tmp_path / name
    path.write_bytes(DAMAGED[name])
    assert name.split(".")[0] in error_line(lambda: load(path))


def logistic(**options):
    """A small problem with the given parameters."""
    return Logistic((ROWS, SIGNS), **({"n_workers": 2} | options))


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: logistic(n_workers=0), "Logistic: n_workers must be an integer >= 1, got 0."),
        (
            lambda: logistic(batch=0),
            "Logistic: batch must be an integer >= 1, or None for full batches, got 0.",
        ),
        (
            lambda: logistic(regularization=-0.5),
            "Logistic: regularization must be finite and >= 0, got -0.5.",
        ),
        (
            lambda: logistic(regularization=1e308),
            "Logistic: regularization must be at most 1e+140, got 1e+308.",
        ),
        (
            lambda: logistic(regularization=NAN),
            "Logistic: regularization must be finite and >= 0, got nan.",
        ),
        (lambda: Tridiagonal(1), "Tridiagonal: dim must be an integer >= 2, got 1."),
        (lambda: Tridiagonal(9, noise=-1), "Tridiagonal: noise must be finite and >= 0, got -1."),
        (
            lambda: Tridiagonal(9, n_workers=0),
            "Tridiagonal: n_workers must be an integer >= 1, got 0.",
        ),
        (
            lambda: Quadratic([1], heterogeneity=INF),
            "Quadratic: heterogeneity must be finite and >= 0, got inf.",
        ),
        (lambda: Quadratic([1], noise=NAN), "Quadratic: noise must be finite and >= 0, got nan."),
        (lambda: synthetic(-1, 0), "synthetic: alpha must be finite and >= 0, got -1."),
        (lambda: synthetic(0, NAN), "synthetic: beta must be finite and >= 0, got nan."),
        (
            lambda: synthetic(1, 1, n_rows=0),
            "synthetic: n_rows must be an integer >= 1, got 0.",
        ),
        (
            lambda: synthetic(1, 1, n_features=0),
            "synthetic: n_features must be an integer >= 1, got 0.",
        ),
    ],
)
def test_parameter_out_of_range_is_rejected(error_line, make, text):
    assert error_line(make) == text


@pytest.mark.parametrize(
    ("make", "start"),
    [
        (lambda: logistic(n_workers=2.0), "Logistic: n_workers must be an integer, got 2.0."),
        (
            lambda: logistic(batch="5"),
            "Logistic: batch must be an integer, or None for full batches, got '5'.",
        ),
        (
            lambda: logistic(regularization="0.1"),
            "Logistic: regularization must be a number, got '0.1'.",
        ),
        (lambda: logistic(regularization=""), "Logistic: regularization must be a number, got ''."),
        (lambda: Tridiagonal(10.0), "Tridiagonal: dim must be an integer, got 10.0."),
        (lambda: synthetic(None, 1), "synthetic: alpha must be a number, got None."),
    ],
)
def test_parameter_of_wrong_type_is_rejected(error_line, make, start):
    assert error_line(make, ArgumentTypeError) == start


@pytest.mark.parametrize("wrong", [None, 3, ["l2"]])
@pytest.mark.parametrize("name", ["regularizer", "split"])
def test_non_string_choice_is_rejected(error_line, name, wrong):
    text = error_line(lambda: logistic(**{name: wrong}))
    assert name in text
    assert repr(wrong) in text


@pytest.mark.parametrize("spectrum", [[], [[1.0]], 3.0, [1.0, -1.0], [NAN], "abc", [[1, 2], [3]]])
def test_invalid_spectrum_is_rejected(error_line, spectrum):
    assert error_line(lambda: Quadratic(spectrum)).startswith("Quadratic: ")


@pytest.mark.parametrize(
    ("make", "guess"),
    [
        (lambda: logistic(regularizer="L2"), "'l2'"),
        (lambda: logistic(regularizer="non-convex"), "'nonconvex'"),
        (lambda: logistic(split="dirichet"), "'dirichlet'"),
        (lambda: logistic(split="shufled"), "'shuffled'"),
    ],
)
def test_misspelled_choice_gets_suggestion(error_line, make, guess):
    assert f"Did you mean {guess}?" in error_line(make, UnknownNameError)


@pytest.mark.parametrize("how", ["contiguous", "shuffled", "label", "dirichlet"])
@pytest.mark.parametrize("model", [Logistic, Softmax, LeastSquares])
def test_more_workers_than_samples_is_rejected(error_line, model, how):
    text = error_line(lambda: model((ROWS, SIGNS), n_workers=5, split=how))
    assert all(word in text for word in ("at least one sample", "5 workers", "4 samples"))


@pytest.mark.parametrize("n_workers", [0, -1])
def test_split_requires_a_worker(error_line, n_workers):
    data = load((ROWS, SIGNS))
    assert "n_workers" in error_line(lambda: split(data, n_workers))


@pytest.mark.parametrize("alpha", [0, -1, NAN])
def test_alpha_must_be_positive(error_line, alpha):
    text = error_line(lambda: logistic(split="dirichlet", alpha=alpha))
    assert "alpha must be finite and > 0" in text


def test_impossible_dirichlet_split_is_rejected(error_line):
    # Nearly all of either class goes to one worker: two workers at most have rows, not three.
    text = error_line(lambda: logistic(n_workers=3, split="dirichlet", alpha=1e-6))
    assert "larger alpha" in text


@pytest.mark.parametrize("seed", [-1, 1.5])
def test_seed_must_be_nonnegative_integer(error_line, seed):
    for make in (logistic, lambda seed: Quadratic([1.0], seed=seed)):
        text = error_line(lambda make=make: make(seed=seed))
        assert "seed must be an integer" in text


PROBLEMS = {
    "logistic": logistic,
    "batched": lambda: logistic(batch=1),
    "tridiagonal": lambda: Tridiagonal(3, n_workers=2),
    "quadratic": lambda: Quadratic([1.0, 2.0], n_workers=2, heterogeneity=1.0),
}


@pytest.mark.parametrize("make", PROBLEMS.values(), ids=PROBLEMS)
@pytest.mark.parametrize("worker", [2, -1])
def test_gradient_rejects_unknown_worker(make, worker):
    problem = make()
    with pytest.raises((AsgradError, IndexError), match="worker"):
        problem.gradient(problem.x0, worker)


@pytest.mark.parametrize(
    "text",
    [b"1 1:1 2:1 3:1\n" * 400_000, b"1\n" * 3_000_000, b" " * 30_000_000, b"11 " * 10_000_000],
    ids=["values", "rows", "blanks", "tokens"],
)
def test_libsvm_guard_fires_below_the_limit(error_line, tmp_path, monkeypatch, text):
    path, limit = tmp_path / "large.svm.gz", 4_000_000
    path.write_bytes(gzip.compress(text, compresslevel=1))
    import_module("sklearn.datasets")
    monkeypatch.setattr(libsvm, "_CHUNK_BYTES", 10_000)
    monkeypatch.setattr(
        system, "available_memory", lambda: limit - tracemalloc.get_traced_memory()[0]
    )
    tracemalloc.start()
    try:
        assert "would take" in error_line(lambda: load(path))
        assert tracemalloc.get_traced_memory()[1] < limit
    finally:
        tracemalloc.stop()


def test_libsvm_line_limits(error_line, tmp_path, monkeypatch):
    monkeypatch.setattr(libsvm, "MAX_EMPTY_LINES", 3)
    monkeypatch.setattr(libsvm, "MAX_LINE_BYTES", 100)
    monkeypatch.setattr(libsvm, "_CHUNK_BYTES", 10)
    path = tmp_path / "small.svm"
    path.write_text("\n # remark\n\n1 1:1\n" * 2)
    assert load(path).targets.size == 2
    path.write_text("1 1:1\n\n # remark\n\n\n")
    assert "line 5 exceeds the limit of 3 empty lines" in error_line(lambda: load(path))
    path.write_text("1 1:1\n1" + " " * 200)
    assert "line 2 exceeds the limit of 100 bytes" in error_line(lambda: load(path))


@pytest.mark.parametrize(
    ("features", "free", "needed"),
    [
        (np.broadcast_to(np.uint8(7), (10**6, 10**6)), 1e9, "9 TB"),  # 9 bytes per value
        (np.ones((2000, 1000), np.uint8), 4e7, "48 MB"),  # two copies with 12 bytes per entry
        (sparse.eye(2 * 10**6, dtype=np.uint8, format="csr"), 2e7, "24 MB"),
    ],
)
def test_features_beyond_the_memory_are_rejected_unconverted(monkeypatch, features, free, needed):
    monkeypatch.setattr(system, "available_memory", lambda: free)
    with pytest.raises(AsgradError, match=f"^data: .* would take {needed} of memory, .* available"):
        Softmax(features, np.arange(features.shape[0]) % 2)


def test_zeros_need_less_memory(monkeypatch):
    monkeypatch.setattr(system, "available_memory", lambda: 2e7)
    assert load((np.eye(2000, 1000, dtype=np.uint8), np.ones(2000))).features.nnz == 1000


def test_large_array_of_objects_names_its_missing_value():
    features = np.ones((2000, 1000), object)
    features[0, 2] = pd.NA
    with pytest.raises(AsgradError, match=r"fill missing values.* got <NA>"):
        Softmax(features, np.arange(2000) % 2)


def test_building_a_network_takes_about_the_memory_that_was_checked():
    images, labels = np.ones((500, 64, 64), np.uint8), np.arange(500) % 2
    ConvNet(images[:100], labels[:100], n_workers=2)  # imports what it needs
    tracemalloc.start()
    try:
        ConvNet(images, labels, n_workers=2)
        assert tracemalloc.get_traced_memory()[1] < 28 * images.size
    finally:
        tracemalloc.stop()
