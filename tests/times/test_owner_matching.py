"""Tests of pairing the owners of data with worker times by name."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.times.owner_matching import pair_with_owners

OWNERS = ["east", "mid", "zürich"]
# Sorted by code point, the last row comes first.
TABLE = "worker,seconds\neast,1\nmid,2\nZu\u0308rich,4\n"


def make_problem(owners):
    rows = np.random.default_rng(0).normal(size=(12, 2))
    return ag.problems.LeastSquares(rows, rows[:, 0], split=np.repeat(owners, 4), batch=None)


@pytest.fixture
def table(tmp_path):
    """A function that writes a table of times and returns its path."""

    def table(text: str = TABLE) -> str:
        (tmp_path / "times.csv").write_text(text, "utf-8")
        return str(tmp_path / "times.csv")

    return table


@pytest.mark.parametrize(
    ("owners", "names"),
    [
        (["b", "c", "a"], ("a", "b", "c")),
        (["10", "9", "11"], ("9", "10", "11")),
        ([b"y", b"x", b"z"], ("x", "y", "z")),
    ],
)
def test_problem_records_owner_names(owners, names):
    assert make_problem(owners).owner_names == names


def test_training_pairs_by_name(table, tmp_path):
    (tmp_path / "away.csv").write_text("worker,begin,end\nZÜRICH,8.5,\n", "utf-8")
    problem, times = make_problem(OWNERS), f"{table()}+availability:path={tmp_path}/away.csv"
    run = ag.train(problem, "pure", 0.01, workers=ag.Virtual(times), until_time=12.5)
    jobs = run.trace.jobs
    assert np.bincount(jobs.worker[jobs.delivered]).tolist() == [12, 6, 2]
    assert run.trace.header.names == ["east", "mid", "Zu\u0308rich"]


def test_threads_pair_by_name(table):
    threads = ag.Threads(sleep=table("worker,seconds\na,0\nb,0\nC,0\n"))
    run = ag.train(make_problem(["a", "b", "c"]), "pure", 0.01, workers=threads, steps=3)
    assert run.trace.header.names == ["a", "b", "C"]


def test_compare_pairs_by_name(table):
    options = {"stepsizes": [0.1], "until_time": 12.5, "seeds": 1}
    jobs = ag.compare(make_problem(OWNERS), table(), ["pure"], **options).traces["pure", 0].jobs
    assert np.bincount(jobs.worker[jobs.delivered]).tolist() == [12, 6, 3]


@pytest.mark.parametrize(
    "call",
    [
        lambda problem, times: ag.train(problem, "pure", 0.1, workers=ag.Virtual(times), steps=3),
        lambda problem, times: ag.compare(problem, times, ["pure"], steps=3),
        lambda problem, times: ag.advise(times, problem=problem),
        lambda problem, times: ag.replay(
            ag.simulate("pure", times, n_workers=3, steps=3), problem, 0.1
        ),
    ],
)
def test_mismatch_is_rejected(table, error_line, call):
    times = table("worker,seconds\neast,1\nmid,2\nbern,4\n")
    message = error_line(lambda: call(make_problem(OWNERS), times))
    assert "got the owners ['zürich'] and the workers ['bern']" in message


def test_replay_rejects_another_order(table, error_line):
    trace = ag.simulate("pure", table(), n_workers=3, steps=3)
    assert "in the order ['east'," in error_line(
        lambda: ag.replay(trace, make_problem(OWNERS), 0.1)
    )


def test_numbered_workers_are_paired_by_position(table):
    times = ag.times.FromTable(table())
    assert pair_with_owners("test", times, ["0", "1", "2"]) is times
    workers = ag.Virtual(table("worker,seconds\n0,1\n1,2\n2,4\n"))
    with pytest.warns(AsgradWarning, match="are paired in this order"):
        jobs = ag.train(make_problem(OWNERS), "pure", 0.01, workers=workers, steps=7).trace.jobs
    assert np.bincount(jobs.worker[jobs.delivered]).tolist() == [4, 2, 1]


@pytest.mark.parametrize(
    ("owners", "names"), [(OWNERS, "123"), ([1, 2, 3], "abc"), ([2, 3, 4], "123")]
)
@pytest.mark.parametrize(
    "call",
    [
        lambda problem, times: ag.train(problem, "pure", 0.1, workers=ag.Virtual(times), steps=3),
        lambda problem, times: ag.compare(problem, times, ["pure"], steps=3),
        lambda problem, times: ag.advise(times, problem=problem),
    ],
)
def test_numbers_from_one_are_names(table, error_line, call, owners, names):
    times = table("worker,seconds\n" + "".join(f"{name},1\n" for name in names))
    assert "or number one side from 0" in error_line(lambda: call(make_problem(owners), times))


def test_equal_numbers_from_one_are_accepted(table):
    workers = ag.Virtual(table("worker,seconds\n3,4\n2,2\n1,1\n"))
    jobs = ag.train(make_problem([1, 2, 3]), "pure", 0.01, workers=workers, steps=7).trace.jobs
    assert np.bincount(jobs.worker[jobs.delivered]).tolist() == [4, 2, 1]


def test_link_with_other_names_is_rejected(table, tmp_path, error_line):
    (tmp_path / "up.csv").write_text("worker,seconds\n1,1\n2,1\n3,1\n")
    times = f"{table()}+uplink:{tmp_path}/up.csv"
    assert "do not match" in error_line(lambda: ag.simulate("pure", times, n_workers=3, steps=1))
