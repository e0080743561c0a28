"""Tests of the opening sentences of a printed certificate."""

import gc
import pickle
import weakref
from dataclasses import asdict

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


def test_text_without_bound_names_a_stepsize_that_has_one():
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, noise=0.1)
    trace = ag.simulate("sync+local-steps:n=4", "linear", n_workers=4, steps=30)
    line = str(ag.theory.certify(trace, problem, 0.3)).splitlines()[1]
    assert line.startswith("No theorem applies at stepsize 0.3; the largest")
    largest = float(line.partition("would is ")[2].split()[0])
    assert ag.theory.certify(trace, problem, largest).best
    assert not ag.theory.certify(trace, problem, 1.02 * largest).best


def test_printed_certificate_is_a_plain_record():
    problem = ag.problems.Quadratic([1.0], n_workers=1, noise=0.1)
    reference = weakref.ref(problem)
    certificate = ag.theory.certify(TRACE, problem, 0.1, along=False)
    assert vars(certificate).keys() == asdict(certificate).keys()
    text = str(certificate)
    copy = pickle.loads(pickle.dumps(certificate))
    assert str(copy) == text
    assert vars(copy).keys() == vars(certificate).keys() == asdict(certificate).keys()
    del problem
    gc.collect()
    assert reference() is None
