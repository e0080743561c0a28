"""Tests of the x0 argument of problems."""

from __future__ import annotations

import io

import numpy as np
import pytest
from scipy import stats

import asgrad as ag
from asgrad._base.files import write_arrays
from asgrad.errors import ArgumentTypeError, UnknownNameError
from asgrad.problems import Logistic, Problem, Quadratic, Softmax, Tridiagonal

ROWS, SIGNS = np.eye(4), np.array([1.0, -1.0, 1.0, -1.0])
MAKERS = {
    "logistic": lambda **options: Logistic(ROWS, SIGNS, n_workers=2, **options),
    "tridiagonal": lambda **options: Tridiagonal(4, n_workers=2, **options),
    "quadratic": lambda **options: Quadratic([1, 2, 3, 4], n_workers=2, **options),
}
every_problem = pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)


@every_problem
def test_x0_by_name(make):
    assert make(x0="zeros").x0.tolist() == [0, 0, 0, 0]
    assert make(x0="ones").x0.tolist() == [1, 1, 1, 1]
    expected = [2.0, 0, 0, 0] if isinstance(make(), Tridiagonal) else [0.0] * 4  # (√d, 0, ...)
    assert make().x0.tolist() == expected


@every_problem
@pytest.mark.parametrize("kind", [np.array, list, tuple, lambda x: np.array(x, np.float32)])
def test_x0_from_array_is_copied(make, kind):
    mine = kind([1, -2, 0.5, 0])
    problem = make(x0=mine)
    np.testing.assert_array_equal(problem.x0, [1, -2, 0.5, 0], strict=True)
    problem.x0[:] = 7  # a copy
    if isinstance(mine, np.ndarray):
        mine[:] = 7
    assert problem.x0.tolist() == [1, -2, 0.5, 0]


@every_problem
def test_x0_from_npy_file(make, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    np.save(tmp_path / "start.npy", np.arange(4))
    for path in (tmp_path / "start.npy", str(tmp_path / "start.npy"), "~/start.npy"):
        assert make(x0=path).x0.tolist() == [0, 1, 2, 3]


def test_x0_from_saved_model(tmp_path, error_line):
    write_arrays(tmp_path / "model.safetensors", {"model": np.arange(4.0)})
    assert Tridiagonal(4, x0=tmp_path / "model.safetensors").x0.tolist() == [0, 1, 2, 3]
    write_arrays(tmp_path / "state.safetensors", {"weight": np.ones(4)})
    text = error_line(lambda: Tridiagonal(4, x0=tmp_path / "state.safetensors"))
    assert text.endswith("must contain a single array named 'model', got ['weight'].")


def test_normal_x0_is_seeded_standard_normal():
    first, again, other = (Tridiagonal(5000, x0="normal", seed=seed).x0 for seed in (0, 0, 1))
    np.testing.assert_array_equal(first, again)
    assert abs(np.corrcoef(first, other)[0, 1]) < 0.06
    assert stats.kstest(first, "norm").pvalue > 1e-3
    data = np.random.default_rng(0).normal(size=(40, 50)), np.arange(40) % 2
    assert Logistic(*data, x0="normal", seed=3).x0.tolist() == (
        Tridiagonal(50, x0="normal", seed=3).x0.tolist()
    )


def test_runs_start_at_x0():
    problem = Softmax(ROWS, [0, 1, 2, 0], n_workers=2, x0="normal")
    trace = ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=2, steps=0)
    np.testing.assert_array_equal(ag.replay(trace, problem, 0.1).models[:, 0], problem.x0)
    np.testing.assert_array_equal(
        ag.train(problem, ag.methods.Pure(), 0.1, steps=0).model, problem.x0
    )
    result = ag.compare(problem, ag.times.Linear(), ["sync"], steps=2, seeds=1)
    assert result.results["", "sync", 0].loss[0, 0] == problem.loss(problem.x0)
    elsewhere = ag.replay(trace, problem, 0.1, x0=np.ones(12))  # the argument takes precedence
    assert elsewhere.models[:, 0].tolist() == [1.0] * 12


@every_problem
@pytest.mark.parametrize(
    ("x0", "message"),
    [
        ([1, 2], "x0 must have shape (4,), got (2,)"),
        (np.zeros((4, 1)), "x0 must have shape (4,), got (4, 1)"),
        ([1, 2, 3, np.nan], "x0 must be finite"),
        ([1, 2, 3, np.inf], "x0 must be finite"),
        ("nowhere.npy", "x0: no file 'nowhere.npy'"),
        ("no/where", "x0: no file 'no/where'"),
        (".", "x0 must be a file, got the folder '.'. Give the path of a file in it"),
    ],
)
def test_invalid_x0_is_rejected(error_line, make, x0, message):
    text = error_line(lambda: make(x0=x0))
    assert text.startswith(f"{type(make()).__name__}: {message}")


@every_problem
@pytest.mark.parametrize(
    "x0", [["a"] * 4, np.zeros(4, complex), np.ma.masked_equal(SIGNS, 1), [[1], [2, 3]], {"x": 1}]
)
def test_x0_of_wrong_type_is_rejected(error_line, make, x0):
    assert ": x0 must be an array of numbers, got " in error_line(
        lambda: make(x0=x0), ArgumentTypeError
    )


def test_misspelled_x0_gets_suggestion(error_line):
    text = error_line(lambda: Tridiagonal(4, x0="nromal"), UnknownNameError)
    assert (
        text
        == "unknown x0 'nromal'. Did you mean 'normal'? Valid: a .npy file, normal, ones, zeros."
    )


def archive() -> bytes:
    """Return the bytes of a .npz archive."""
    file = io.BytesIO()
    np.savez(file, x=np.ones(4))
    return file.getvalue()


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (lambda path: path.write_bytes(b""), "is not a numeric .npy file"),
        (lambda path: path.write_bytes(b"1 2 3 4"), "is not a numeric .npy file"),
        (lambda path: path.write_bytes(b"PK\3\4 no archive"), "is not a numeric .npy file"),
        (lambda path: np.save(path, np.array([None] * 4)), "is not a numeric .npy file"),
        (lambda path: path.write_bytes(archive()), "is not a numeric .npy file"),
        (lambda path: np.save(path, np.ones(5)), "start.npy: x0 must have shape (4,), got (5,)"),
        (lambda path: np.save(path, np.full(4, np.nan)), "start.npy: x0 must be finite"),
        (lambda path: np.save(path, np.full(4, "a")), "start.npy: x0 must be an array of numbers"),
    ],
)
def test_invalid_x0_file_is_rejected(error_line, tmp_path, write, message):
    path = tmp_path / "start.npy"
    write(path)
    text = error_line(lambda: Tridiagonal(4, x0=path))
    assert text.startswith("Tridiagonal: ")
    assert message in text
    assert str(path) in text


class Own(Problem):
    """f = ‖x‖²/2, whose x0 is returned without copying."""

    dim, n_workers = 2, 2

    def __init__(self, x0):
        self.start = x0

    @property
    def x0(self):
        return self.start

    def gradient(self, x, worker, draw=0, rng=None):
        return x

    def loss(self, x):
        return x @ x / 2

    def full_gradient(self, x):
        return x


def test_runs_do_not_modify_x0():
    problem = Own(np.array([1.0, 2.0]))
    ag.train(problem, ag.methods.Pure(), 0.1, steps=20)
    trace = ag.simulate(ag.methods.Pure(), ag.times.Linear(), n_workers=2, steps=5)
    ag.replay(trace, problem, 0.1)
    assert problem.start.tolist() == [1.0, 2.0]
