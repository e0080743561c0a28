"""Resuming, from Python, comparisons and sweeps whose rules have since been corrected.

An "old" run is a new one with the run.json of an earlier format. `tests/compat` has real ones.
"""

from contextlib import contextmanager

import numpy as np
import pytest

import asgrad as ag
from asgrad._runs.folder import read_run_json, write_metadata
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.replays import executor
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from support.user_classes import OwnMethod

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]


def make_problem(batch=4):
    features = np.random.default_rng(0).normal(size=(40, 3))
    return ag.problems.Logistic((features, features[:, 0] > 0), n_workers=4, batch=batch)


ARGUMENTS = {
    "problem": make_problem(),
    "times": "exponential",
    "methods": ["sync", "pure"],
    "stepsizes": [0.1, 0.4],
    "seeds": 2,
    "until_time": 12,
    "evaluations": 4,
    "threads": 1,
    "progress": False,
    "force": True,
}
ERROR_RATE = ag.Score(lambda y, p: np.mean(y != p), name="errors", greater_is_better=False)


def compare(**options):
    return ag.compare(**ARGUMENTS | options)


def sweep(**options):
    return ag.sweep(**ARGUMENTS | {"vary": {"seed": [0, 1]}} | options)


both = pytest.mark.parametrize("run", [compare, sweep])


def make_old(root, *, is_stale=False):
    """Give all runs under `root` a removed protocol, or with `is_stale` the sampling of 0.12.0."""
    for path in root.rglob("run.json"):
        metadata = read_run_json(path.parent)
        is_sweep = "vary" in metadata
        metadata["schema_version"] = 3 if is_sweep else 14
        if not is_stale:
            metadata["asked"]["protocol"] = "raced-2"
            for fingerprint in () if is_sweep else metadata["identity"]["problems"].values():
                fingerprint["corrected sampling"] = "True"
        write_metadata(path.parent, metadata)


def read_files(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def describe(result):
    runs = [p.comparison for p in result.points] if isinstance(result, ag.Sweep) else [result]
    return [repr((run.cells, run.tuning.trials, run.scenarios[0].targets)) for run in runs]


@pytest.fixture
def replays(monkeypatch):
    """Has an entry for each replay that is saved."""
    keys, save = [], ComparisonWriter.save_piece

    def record(writer, key, result, method):
        save(writer, key, result, method)
        if not key.method.endswith("/start"):  # the same replay computes it
            keys.append(key)

    monkeypatch.setattr(ComparisonWriter, "save_piece", record)
    return keys


@contextmanager
def killed_after(count, replays):
    """Stop the run in the block when it has saved `count` replays."""
    record = executor.ReplayPool._record

    def record_or_stop(pool, future):
        if len(replays) == count:
            raise SystemExit
        return record(pool, future)

    replays.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(executor.ReplayPool, "_record", record_or_stop)
        with pytest.raises(SystemExit):
            yield
    replays.clear()


@both
@pytest.mark.parametrize(
    ("options", "added"),
    [
        ({}, {}),
        ({}, {"protocol": "raced-2", "resume": "auto"}),
        ({"methods": ["sync", OwnMethod()]}, {}),
        ({"metric": ERROR_RATE}, {}),
        ({"metric": "loss", "target": 0.6}, {}),
        ({"methods": ["fedavg", "fedbuff:size=2"], "clients": "steps=2,stepsize=0.1"}, {}),
        ({"methods": ["ringmaster"], "stepsizes": None}, {}),
    ],
    ids=["plain", "protocol", "class", "score", "target", "clients", "tuned"],
)
def test_repeated_call_returns_the_stored_result(run, options, added, tmp_path):
    first = run(out=tmp_path / "run", **options)
    make_old(tmp_path)
    files = read_files(tmp_path)
    with pytest.warns(AsgradWarning, match="the stored result of .*'raced-2', which was removed"):
        repeated = run(out=tmp_path / "run", **{"resume": True} | options | added)
    assert describe(repeated) == describe(first)
    assert read_files(tmp_path) == files


@both
def test_any_addition_or_change_raises(run, tmp_path, error_line):
    changes = [
        ({"methods": ["sync", "ace"]}, "lacks the method ace"),
        ({"seeds": 3}, "values of seeds"),
        ({"stepsizes": [0.2]}, "values of stepsizes"),
        ({"extra_stepsizes": [0.2]}, "values of stepsizes"),
        ({"max_grid_extensions": 2}, "values of max_grid_extensions"),
        ({"metric": "loss"}, "values of metric"),
        ({"target": 0.01}, "values of target"),
        ({"protocol": "grid"}, "values of protocol"),
        ({"window": 0.6}, "values of window"),
        ({"baseline": "pure"}, "values of baseline"),
        ({"metric": ERROR_RATE}, "it was run with"),
        ({"tune_momentum": True}, "tune_momentum = False"),
        ({"problem": make_problem(batch=2)}, "batch"),
        ({"times": "fixed"}, "times"),
        ({"until_time": 13}, "until_time"),
        ({"steps": 5}, "steps"),
        ({"vary": {"seed": [2]}}, "lacks a point") if run is sweep else ({"seed": 1}, "of seeds"),
    ]
    run(out=tmp_path / "run")
    make_old(tmp_path)
    files = read_files(tmp_path)
    for change, reason in changes:
        text = error_line(lambda change=change: run(out=tmp_path / "run", resume=True, **change))
        assert "cannot extend" in text
        assert reason in text.partition("its rules have since been corrected")[0]
        assert read_files(tmp_path) == files


@pytest.mark.parametrize(("stored", "given"), [(ERROR_RATE, "loss"), ("loss", ERROR_RATE)])
def test_score_is_not_taken_for_the_column_that_holds_it(stored, given, tmp_path, error_line):
    compare(out=tmp_path / "run", metric=stored)
    make_old(tmp_path)
    text = error_line(lambda: compare(out=tmp_path / "run", resume=True, metric=given))
    assert "cannot extend" in text


def test_option_that_was_not_recorded_can_be_repeated(tmp_path):
    first = compare(out=tmp_path / "run", max_grid_extensions=2)
    metadata = read_run_json(tmp_path / "run")
    del metadata["asked"]["max_grid_extensions"]
    write_metadata(tmp_path / "run", metadata)
    make_old(tmp_path, is_stale=True)
    with pytest.warns(AsgradWarning, match="the stored result"):
        repeated = compare(out=tmp_path / "run", resume=True, max_grid_extensions=2)
    assert describe(repeated) == describe(first)


def test_interrupted_extension_raises(tmp_path, replays, error_line):
    compare(out=tmp_path / "run")
    with killed_after(1, replays):
        compare(out=tmp_path / "run", resume=True, seeds=4)
    make_old(tmp_path)
    files = read_files(tmp_path)
    text = error_line(lambda: compare(out=tmp_path / "run", resume=True, seeds=4))
    assert "an extension of it was interrupted" in text
    assert read_files(tmp_path) == files


@both
@pytest.mark.parametrize("is_stale", [False, True])
@pytest.mark.parametrize(("n_left", "n_again"), [(1, 0), (8, 2)])
def test_unfinished_run_ends_like_a_new_one(run, is_stale, n_again, n_left, tmp_path, replays):
    """`n_again` further replays are saved before a second interruption."""
    expected, n_replays = describe(run(out=tmp_path / "new")), len(replays)
    out = tmp_path / "old" / "run"
    with killed_after(n_replays - n_left - n_again, replays):
        run(out=out)
    make_old(out.parent, is_stale=is_stale)

    def resume():
        if n_again:
            with killed_after(n_again, replays):
                run(out=out, resume=True)
        return run(out=out, resume=True)

    with pytest.warns(AsgradWarning, match="computed again" if is_stale else "are reused"):
        resumed = resume()
    assert describe(resumed) == describe(type(resumed).load(out)) == expected
    assert len(replays) == (n_replays - n_again if is_stale else n_left)
    run(out=out, resume=True, seeds=3)  # it is a current run now


@both
def test_unfinished_run_rejects_another_problem(run, tmp_path, replays, error_line):
    with killed_after(3, replays):
        run(out=tmp_path / "run")
    make_old(tmp_path, is_stale=True)
    files = read_files(tmp_path)
    text = error_line(lambda: run(out=tmp_path / "run", resume=True, problem=make_problem(2)))
    assert "cannot resume" in text
    assert "batch" in text
    assert read_files(tmp_path) == files


def test_saved_copy_is_outdated_too(tmp_path, error_line):
    compare(out=tmp_path / "run")
    make_old(tmp_path)
    ag.Comparison.load(tmp_path / "run").save(tmp_path / "copy")
    assert str(ag.Comparison.load(tmp_path / "copy")).count("have since been corrected") == 1
    assert "cannot extend" in error_line(
        lambda: compare(out=tmp_path / "copy", resume=True, seeds=3)
    )


@both
def test_overwriting_gives_a_current_run(run, tmp_path, replays, no_warnings):
    run(out=tmp_path / "run")
    make_old(tmp_path)
    with killed_after(3, replays):
        run(out=tmp_path / "run", overwrite=True, until_time=9)
    run(out=tmp_path / "run", resume=True, until_time=9)
    extended = run(out=tmp_path / "run", resume=True, until_time=9, seeds=3)
    assert describe(extended) == describe(run(until_time=9, seeds=3))
