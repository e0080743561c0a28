"""Tests of `Remote` and of the storage of deltas."""

from __future__ import annotations

import time

import numpy as np
import pytest

import asgrad as ag
from asgrad.problems import recorded_updates
from asgrad.problems.fingerprint import difference, fingerprint
from asgrad.problems.recorded_updates import DeltaReader, DeltaWriter
from asgrad.problems.remote_model import Remote

ARRAYS = {
    "weight": np.arange(6, dtype="float32").reshape(2, 3),
    "seen": np.array(7),
    "bias": np.array([0.5, -1.0], "float16"),
}


def test_flatten_roundtrip_keeps_shapes_and_dtypes():
    problem = Remote(ARRAYS, 4)
    assert (problem.dim, problem.n_workers, problem.dtype) == (9, 4, "float32")
    assert problem.shapes == ((2, 3), (), (2,))
    np.testing.assert_array_equal(problem.x0, [0, 1, 2, 3, 4, 5, 7, 0.5, -1])
    back = problem.arrays((problem.x0 + 0.4).astype("float32"))
    assert list(back) == list(ARRAYS)
    assert [array.dtype for array in back.values()] == [a.dtype for a in ARRAYS.values()]
    assert back["seen"] == 7
    np.testing.assert_allclose(back["weight"], ARRAYS["weight"] + 0.4, rtol=1e-6)


def test_list_of_arrays_gets_flower_names():
    problem = Remote([np.zeros(2), np.ones((1, 2), "float32")], 1)
    assert list(problem.arrays(problem.x0)) == ["0", "1"]
    assert problem.dtype == "float64"


def test_invalid_arrays_are_rejected(error_line):
    problem = Remote(ARRAYS, 2)
    for changed, why in (
        ({"seen": None}, "'seen' must hold real numbers of shape ()"),
        ({"weight": np.zeros(6)}, "'weight' must hold real numbers of shape (2, 3), got float64"),
        ({"more": np.zeros(1)}, "'more' is unexpected"),
    ):
        assert why in error_line(lambda: problem.flat({**ARRAYS, **changed}, "float32"))  # noqa: B023
    without = {name: array for name, array in ARRAYS.items() if name != "bias"}
    assert "'bias' is missing" in error_line(lambda: problem.flat(without, "float32"))
    assert "a dict or a list of arrays" in error_line(lambda: Remote(3, 2))
    assert "at least one number" in error_line(lambda: Remote({}, 2))
    assert "'a' must hold real numbers" in error_line(lambda: Remote({"a": np.array(["x"])}, 2))
    assert "infinite entries are not trained" in error_line(lambda: Remote([np.array([np.inf])], 2))
    assert "must not contain NaN" in error_line(lambda: Remote([np.array([np.nan])], 2))


def test_arrays_with_infinite_entries_are_buffers():
    problem = Remote({"w": np.zeros(2), "range": np.array([np.inf, -np.inf, 1.0])}, 2)
    assert problem.dim == 2
    for returned in ([4.0, -np.inf, 3.0], [4.0, np.nan, 9.0], [np.inf, -np.inf, 9.0]):
        problem.mix({"range": np.array(returned)}, 0.5)  # only the first is valid
        assert problem.arrays(problem.x0)["range"].tolist() == [4.0, -np.inf, 2.0]


def test_moved_returns_delta_in_dtype_of_x():
    problem = Remote(ARRAYS, 2)
    x = problem.x0.astype("float32")
    moved = problem.compute_update(
        x, {**ARRAYS, "weight": np.full((2, 3), 1.0), "seen": np.array(10)}
    )
    np.testing.assert_array_equal(moved, np.array([-1, 0, 1, 2, 3, 4, -3, 0, 0], "float32"))


def test_evaluate_may_return_number_mapping_or_none(error_line):

    def measured(actual):
        return Remote(ARRAYS, 2, lambda step, arrays: actual).compute_metrics(np.zeros(9), 3)

    nan = float("nan")
    np.testing.assert_equal(measured(2.0), (2.0, nan, nan, nan))
    np.testing.assert_equal(measured({"accuracy": 0.5}), (nan, nan, 0.5, nan))
    np.testing.assert_equal(measured(None), (nan,) * 4)
    assert "Did you mean 'accuracy'" in error_line(lambda: measured({"acuracy": 1.0}))
    calls = []
    Remote(ARRAYS, 2, lambda step, arrays: calls.append((step, list(arrays)))).loss(np.zeros(9))
    assert calls == [(-1, list(ARRAYS))]


def test_fingerprint_detects_renamed_arrays():
    then = fingerprint(Remote(ARRAYS, 2))
    assert difference(then, fingerprint(Remote(ARRAYS, 2))) == ""
    renamed = {name.upper(): array for name, array in ARRAYS.items()}
    assert "arrays = weight" in difference(then, fingerprint(Remote(renamed, 2)))


@pytest.mark.parametrize("resumed", [False, True])
def test_deltas_require_matching_model(tmp_path, error_line, resumed):
    """The later delta wins, and a new run deletes the old files."""
    x, other = np.arange(3.0), np.arange(3.0) + 1e-15
    writer = DeltaWriter(tmp_path / "d", 1e6)
    writer.add(0, 0, x, np.ones((3, 1)))
    writer.add(1, 4, x, np.zeros((3, 1)))
    writer.close()
    writer = DeltaWriter(tmp_path / "d", 1e6, resumed)
    writer.add(0, 0, x, np.full((3, 1), 2.0))
    writer.close()
    assert writer.is_complete
    deltas = DeltaReader(tmp_path / "d")
    np.testing.assert_array_equal(deltas.read(0, 0, x), [2.0, 2.0, 2.0])
    assert "from a different model" in error_line(lambda: deltas.read(0, 0, other))
    if resumed:
        np.testing.assert_array_equal(deltas.read(1, 4, x), np.zeros(3))
    else:
        assert "no delta for worker 1, draw 4" in error_line(lambda: deltas.read(1, 4, x))


def test_flush_waits_for_slow_disk(tmp_path, monkeypatch):
    write = recorded_updates.save_arrays

    def slowly(path, arrays):
        time.sleep(0.3)
        return write(path, arrays)

    monkeypatch.setattr(recorded_updates, "save_arrays", slowly)
    writer = DeltaWriter(tmp_path / "d", 1e6)
    writer.add(0, 0, np.zeros(3), np.ones((3, 1)))
    writer.flush()
    np.testing.assert_array_equal(DeltaReader(tmp_path / "d").read(0, 0, np.zeros(3)), np.ones(3))
    writer.close()
    writer.flush()  # a run checkpoints once more after closing its workers


@pytest.mark.filterwarnings("ignore:.*the deltas were deleted")
def test_deltas_over_size_limit_are_deleted(tmp_path, error_line):
    writer = DeltaWriter(tmp_path / "d", 50.0)
    for draw in range(3):
        writer.add(0, draw, np.zeros(3), np.zeros((3, 1)))
        writer.flush()
    writer.close()
    assert not writer.is_complete
    assert "contains no deltas" in error_line(lambda: DeltaReader(tmp_path / "d"))


def test_resumed_writer_notices_that_the_deltas_were_deleted(tmp_path):
    with pytest.warns(ag.errors.AsgradWarning, match="earlier deltas were deleted"):
        writer = DeltaWriter(tmp_path / "d", 1e6, resumed=True)
    writer.add(0, 3, np.zeros(3), np.zeros((3, 1)))
    writer.close()
    assert not writer.is_complete
    assert not (tmp_path / "d").exists()


def test_full_disk_is_not_blamed_on_the_size_limit(tmp_path, monkeypatch, error_line):
    def fail(path, arrays):
        raise OSError(28, "No space left on device")

    warnings = []
    monkeypatch.setattr(recorded_updates, "save_arrays", fail)
    monkeypatch.setattr(recorded_updates, "warn", warnings.append)
    writer = DeltaWriter(tmp_path / "d", 1e6)
    writer.add(0, 0, np.zeros(3), np.zeros((3, 1)))
    writer.close()
    (warning,) = warnings
    for text in (warning, error_line(lambda: DeltaReader(tmp_path / "d"))):
        assert "No space left on device" in text
        assert "most_bytes" not in text


def test_replay_skips_evaluation_without_evaluate():
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=0)
    result = ag.replay(trace, Remote(ARRAYS, 2), 1.0, evaluations=5)
    assert result.steps.size == 0
    np.testing.assert_array_equal(result.models[:, 0], Remote(ARRAYS, 2).x0)


def test_unchanged_model_gives_zero_delta():
    """Holds even if x has changes that the arrays' dtypes cannot represent."""
    problem = Remote(ARRAYS, 2)
    x = (problem.x0 + 1e-4).astype(problem.dtype)
    assert not problem.compute_update(x, problem.arrays(x)).any()


def test_integer_arrays_are_exact_and_clipped(error_line):
    large = np.array([123_456_789, 2**31 - 1], "int32")
    problem = Remote({"w": np.ones(1, "float32"), "n": large}, 1)
    assert problem.arrays(problem.x0.astype(problem.dtype))["n"].tolist() == large.tolist()
    small = Remote({"bytes": np.zeros(2, "uint8"), "flags": np.zeros(2, bool)}, 1)
    actual = small.arrays(np.array([260.0, -4.0, -0.9, 1.7], "float32"))
    assert (actual["bytes"].tolist(), actual["flags"].tolist()) == ([255, 0], [False, True])
    assert "at most 2^53" in error_line(lambda: Remote({"seed": np.array(2**60)}, 1))


def test_buffers_ignore_invalid_values():
    """Moves a quarter of the way from 1 to 5; ignores overflow, negative variance and NaN."""
    start = {"w": np.ones(2, np.float32), "running_var": np.ones(1, np.float32)}
    problem = ag.problems.Remote(start, 2, buffer_names=["running_var"])
    for value in (5.0, 1e300, -1.0, np.nan):
        problem.mix({"running_var": np.array([value])}, 0.25)
    assert (problem.dim, problem.arrays(problem.x0)["running_var"].tolist()) == (2, [2.0])
