"""The form of every refusal: one line, the owner, the rule, the value."""

from __future__ import annotations

import math
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import (
    AsgradError,
    ArgumentTypeError,
    TraceError,
    UnknownNameError,
    check_decay,
    check_fraction,
    check_integer,
    check_positive,
    describe_read_failure,
    describe_error,
    sanitize_name,
    safe_ndim,
    unknown_name_error,
)


def test_the_errors_are_value_errors_of_one_family():
    assert issubclass(AsgradError, ValueError)
    assert issubclass(TraceError, AsgradError)
    assert issubclass(UnknownNameError, AsgradError)
    assert issubclass(ArgumentTypeError, AsgradError)
    assert issubclass(ArgumentTypeError, TypeError)


@pytest.mark.parametrize("value", [1, 7, np.int64(7), np.uint8(7)])
def test_integers_of_every_make_are_taken(value):
    number = check_integer("Thing", "count", value, minimum=1)
    assert type(number) is int
    assert number == int(value)


@pytest.mark.parametrize(
    ("value", "limits", "text"),
    [
        (-3, {"minimum": 1}, "Thing: count must be an integer >= 1, got -3."),
        (0, {"minimum": 1}, "Thing: count must be an integer >= 1, got 0."),
        (9, {"minimum": 0, "maximum": 8}, "Thing: count must be an integer <= 8, got 9."),
    ],
)
def test_an_integer_out_of_range_is_refused(refused, value, limits, text):
    assert refused(lambda: check_integer("Thing", "count", value, **limits)) == text


@pytest.mark.parametrize("value", [1.0, 2.5, "3", None, True, False, [1], math.nan])
def test_what_is_no_integer_is_a_type_error(refused, value):
    text = refused(lambda: check_integer("Thing", "count", value, minimum=0), ArgumentTypeError)
    assert text == f"Thing: count must be an integer, got {value!r}."


@pytest.mark.parametrize(
    "call",
    [
        ag.Trace.load,
        ag.Comparison.load,
        ag.Checkpoints,
        lambda path: ag.simulate("pure", "linear", n_workers=2, steps=1).save(path),
        lambda path: ag.report.write_page(ag.simulate("pure", "linear", n_workers=2, jobs=1), path),
        lambda path: ag.compare(
            ag.problems.Tridiagonal(3, n_workers=2), "linear", "pure", out=path
        ),
    ],
)
def test_what_is_no_path_is_refused_through_every_door(refused, call):
    assert "must be a path, for instance 'runs/first', got 3." in refused(
        lambda: call(3), ArgumentTypeError
    )


def test_an_array_is_no_integer(refused):
    wrong = np.eye(2)
    text = refused(lambda: check_integer("Thing", "count", wrong, minimum=0), ArgumentTypeError)
    assert text.startswith("Thing: count must be an integer, got ")


@pytest.mark.parametrize("value", [1, 0.25, np.float32(0.25), np.int64(3), Fraction(1, 4)])
def test_positive_numbers_of_every_make_are_taken(value):
    number = check_positive("Thing", "size", value)
    assert type(number) is float
    assert number == float(value)


@pytest.mark.parametrize(
    ("value", "said"),
    [(0, "0"), (-1.5, "-1.5"), (math.nan, "nan"), (math.inf, "inf"), (-math.inf, "-inf")],
)
def test_a_number_that_is_not_positive_is_refused(refused, value, said):
    text = refused(lambda: check_positive("Thing", "size", value))
    assert text == f"Thing: size must be finite and > 0, got {said}."


def test_zero_may_be_allowed(refused):
    assert check_positive("Thing", "size", 0, zero=True) == 0.0
    text = refused(lambda: check_positive("Thing", "size", -1, zero=True))
    assert text == "Thing: size must be finite and >= 0, got -1."


@pytest.mark.parametrize("value", ["1.0", None, True, [1.0], 1j])
def test_what_is_no_number_is_a_type_error(refused, value):
    text = refused(lambda: check_positive("Thing", "size", value), ArgumentTypeError)
    assert text == f"Thing: size must be a number, got {value!r}."


@pytest.mark.parametrize("value", [np.array([1.0, 2.0]), np.eye(2)])
def test_an_array_is_no_number(refused, value):
    text = refused(lambda: check_positive("Thing", "size", value), ArgumentTypeError)
    assert text.startswith("Thing: size must be a number, got ")


def test_a_number_too_large_for_a_float_is_refused(refused):
    text = refused(lambda: check_positive("Thing", "size", 10**400))
    assert text.startswith("Thing: size must be finite and > 0")


@pytest.mark.parametrize("value", [Decimal("0.5"), np.array(0.5), np.True_])
def test_what_only_turns_into_a_number_is_refused(refused, value):
    """A part would keep it as it is, and fail where it computes."""
    for check in (check_positive, check_fraction, check_decay):
        text = refused(lambda check=check: check("Thing", "size", value), ArgumentTypeError)
        assert text == (
            f"Thing: size must be a plain number, got {value!r}; make it one with float()."
        )


def test_names_are_part_of_a_line():
    """Whatever somebody called a worker in a table; a long name keeps its end."""
    assert sanitize_name("a\nb\t[red] 😀\x1b[31m", 40) == "a b [red] 😀 [31m"
    assert sanitize_name("worker-" + "0" * 50 + "7", 12) == "worker-0…0007"


@pytest.mark.parametrize("value", [0, 1, 0.5, Fraction(1, 2)])
def test_fractions_are_taken(value):
    assert check_fraction("Thing", "share", value) == float(value)


@pytest.mark.parametrize(("value", "said"), [(-0.1, "-0.1"), (1.5, "1.5"), (math.nan, "nan")])
def test_what_is_no_fraction_is_refused(refused, value, said):
    text = refused(lambda: check_fraction("Thing", "share", value))
    assert text == f"Thing: share must lie in [0, 1], got {said}."


def test_a_misspelt_name_gets_the_closest_one_and_all_valid_ones():
    error = unknown_name_error("fruit", "aple", ["pear", "apple", "fig"])
    assert type(error) is UnknownNameError
    assert str(error) == "unknown fruit 'aple'. Did you mean 'apple'? Valid: apple, fig, pear."


def test_a_name_like_no_other_gets_the_valid_ones_alone():
    error = unknown_name_error("fruit", "zzzzzz", ["pear", "apple"])
    assert str(error) == "unknown fruit 'zzzzzz'. Valid: apple, pear."


def test_an_error_in_one_line_is_its_own_unless_another_error_caused_it():
    """Ray puts what a worker raised into `cause`; others may use the name as they like."""
    error = RuntimeError("first line\nsecond line")
    assert describe_error(error) == "RuntimeError: first line"
    outer = ValueError("a page of traceback")
    outer.cause = error
    assert describe_error(outer) == "RuntimeError: first line"
    outer.cause = "disk"
    assert describe_error(outer) == "ValueError: a page of traceback"


def test_the_axes_of_what_is_no_array_are_two():
    """Lists of unequal length are refused by what was asked for, not by NumPy."""
    values = [3, "abc", None, [1, 2], np.ones(2), np.ones((2, 2)), [[1], [1, 2]]]
    assert [safe_ndim(value) for value in values] == [0, 0, 0, 1, 1, 2, 2]


def test_lists_of_unequal_length_are_refused_by_every_door(refused):
    """In our words."""
    uneven = [[1.0], [1.0, 2.0]]
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=2)
    assert "stepsize" in refused(lambda: ag.replay(trace, problem, uneven))
    assert "evaluations" in refused(lambda: ag.replay(trace, problem, 0.1, evaluations=uneven))
    assert "scale" in refused(lambda: ag.simulate("pure", ag.times.Fixed(uneven), n_workers=2))


PROBLEM = ag.problems.Quadratic(np.ones(2), n_workers=2)
TRACE = ag.simulate("pure", "fixed", n_workers=2, steps=2)


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("reshuffle", lambda: ag.problems.Softmax("digits", n_workers=2, reshuffle="x")),
        ("seed", lambda: ag.problems.Tridiagonal(3, n_workers=2, seed="x")),
        ("n_workers", lambda: ag.advise("fixed", PROBLEM, n_workers=np.ones(2))),
        ("noise_ratio", lambda: ag.advise("fixed", PROBLEM, noise_ratio=np.ones(2))),
        ("methods", lambda: ag.compare(PROBLEM, "fixed", np.array(0.5), steps=2)),
        ("resume", lambda: ag.compare(PROBLEM, "fixed", "pure", steps=2, resume=np.ones(2))),
        ("overwrite", lambda: TRACE.save("x", overwrite="no")),
        ("constants", lambda: ag.theory.certify(TRACE, PROBLEM, 0.1, constants=0.5)),
        ("constants", lambda: ag.theory.time_lower_bound([1.0, 2.0], 0.5, 0.1)),
        ("points", lambda: ag.theory.estimate_constants(PROBLEM, points=3)),
        ("problem", lambda: ag.theory.variation(TRACE, 3, 0.1, 1)),
        ("trace", lambda: ag.theory.arrivals(3)),
        ("trace", lambda: ag.theory.concurrency(3)),
        ("speeds", lambda: ag.theory.gathering_times([0.0], "x", 1, 1)),
    ],
)
def test_arguments_of_another_kind_are_named(name, call, refused, tmp_path, monkeypatch):
    """Not whatever fails first with them, and none is taken for true."""
    monkeypatch.chdir(tmp_path)
    assert name in refused(call)
    assert list(tmp_path.iterdir()) == []


def test_a_file_that_may_not_be_read_is_not_damaged():
    """Its owner can help."""
    assert [describe_read_failure(error) for error in (PermissionError(), OSError(), ValueError())] == [
        "may not be read",
        "is damaged",
        "is damaged",
    ]


def test_the_text_of_an_error_is_one_line():
    """Whatever the path."""
    assert str(AsgradError("no trace at a\nb.")) == "no trace at a b."


def test_what_cannot_say_what_it_is_is_refused_all_the_same(refused):
    """Its class is named."""

    class Odd:
        def __repr__(self):
            raise RuntimeError

    text = refused(lambda: ag.methods.Pure(wait=Odd()))
    assert text == "Pure: wait must be an integer, got an object of Odd."


def test_a_class_in_an_objects_place_is_called_one(refused):
    """Parentheses are what is missing."""
    text = refused(lambda: ag.simulate(ag.methods.Pure, "linear", n_workers=2, steps=5))
    assert text.endswith("got the class Pure, not Pure().")
