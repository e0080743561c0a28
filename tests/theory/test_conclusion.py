"""Tests of the opening sentences of a printed certificate."""

import pickle

import pytest

import asgrad as ag
from cli.helpers import asgrad

TRACE = ag.Trace.from_delays([2] * 100)


@pytest.mark.slow
def test_text_begins_like_command(tmp_path):
    options = ["--problem", "tridiagonal", "--dim", "4", "--noise", "0.5", "--lr", "0.1"]
    output = asgrad("certify", TRACE.save(tmp_path / "trace"), *options).stdout
    certificate = ag.theory.certify(TRACE, ag.problems.Tridiagonal(4, n_workers=1, noise=0.5), 0.1)
    assert str(certificate).splitlines()[:3] == output.splitlines()[:3]


def test_changed_or_absent_problem_is_not_diagnosed():
    slope = 1.0
    problem = ag.Problem(
        gradient=lambda x: slope * x,
        full_gradient=lambda x: x,
        loss=lambda x: x @ x / 2,
        x0=[1.0],
        n_workers=1,
    )
    constants = ag.theory.estimate_constants(ag.problems.Quadratic([1.0], n_workers=1))
    first, second = (
        ag.theory.certify(TRACE, problem, 0.1, constants=constants, along=False) for _ in range(2)
    )
    assert str(pickle.loads(pickle.dumps(first))).startswith("Best bound")
    assert str(first).startswith(str(ag.theory.diagnose(TRACE, problem, 0.1)))
    slope = 2.0
    assert str(second).startswith("Best bound")
