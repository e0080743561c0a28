"""Tests of the opening sentences of a printed certificate."""

import gc
import pickle
import weakref
from dataclasses import asdict

import pytest

import asgrad as ag
from asgrad.theory.conclusion import assess_theorems
from cli.helpers import asgrad

TRACE = ag.Trace.from_delays([2] * 100)


@pytest.mark.slow
def test_command_adds_the_diagnosis_and_advice(tmp_path):
    options = ["--problem", "tridiagonal", "--dim", "4", "--noise", "0.5", "--lr", "0.1"]
    output = asgrad("certify", TRACE.save(tmp_path / "trace"), *options).stdout
    problem = ag.problems.Tridiagonal(4, n_workers=1, noise=0.5)
    diagnosis, bound, advice = output.splitlines()[:3]
    assert diagnosis == str(ag.theory.diagnose(TRACE, problem, 0.1))
    assert bound == str(ag.theory.certify(TRACE, problem, 0.1)).splitlines()[0]
    assert advice.startswith(("To lower the bound", "For a useful bound"))


def test_advice_without_bound_names_a_stepsize_that_has_one():
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=4, noise=0.1)
    trace = ag.simulate("sync+local-steps:n=4", "linear", n_workers=4, steps=30)
    certificate = ag.theory.certify(trace, problem, 0.3)
    assert str(certificate).startswith("No bound applies at stepsize 0.3.")
    line = str(assess_theorems(certificate, trace, problem, ag.theory.certify, along=True))
    assert line.startswith("No theorem applies at stepsize 0.3; the largest")
    largest = float(line.partition("would is ")[2].split()[0])
    assert ag.theory.certify(trace, problem, largest).best
    assert not ag.theory.certify(trace, problem, 1.02 * largest).best


def test_certificate_is_a_plain_record():
    problem = ag.problems.Quadratic([1.0], n_workers=1, noise=0.1)
    reference = weakref.ref(problem)
    certificate = ag.theory.certify(TRACE, problem, 0.1, along=False)
    del problem
    gc.collect()
    assert reference() is None
    assert vars(certificate).keys() == asdict(certificate).keys()
    text = str(certificate)
    copy = pickle.loads(pickle.dumps(certificate))
    assert str(copy) == text
    assert vars(copy).keys() == vars(certificate).keys() == asdict(certificate).keys()
