"""replay: lanes, divergence, memory, stopping."""

from __future__ import annotations

import sys
import threading
import tracemalloc

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay import Interrupted
from asgrad.engine.replay.buffers import estimate_buffer_bytes
from asgrad.engine.replay.plan import plan_replay
from asgrad.engine.replay.replay import replayed_models
from asgrad.errors import AsgradError, TraceError

pytestmark = pytest.mark.slow

PROBLEMS = {
    "quadratic": ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 7), n_workers=4, heterogeneity=1.0, noise=0.1
    ),
    "tridiagonal": ag.problems.Tridiagonal(11, n_workers=4, noise=0.1),
    "softmax": ag.problems.Softmax(
        "digits", n_workers=4, split="label", batch=8, regularization=0.01
    ),
    "logistic": ag.problems.Logistic("breast-cancer", n_workers=4, batch=5),
}
STEPSIZES = np.geomspace(0.01, 0.3, 9)


def make_trace(method, steps: int = 120) -> ag.Trace:
    """A trace on four workers with random times."""
    return ag.simulate(method, ag.times.Normal(), n_workers=4, steps=steps, seed=2)


@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("method", [ag.methods.Random(), ag.methods.Ringleader()])
@pytest.mark.parametrize("name", PROBLEMS)
@pytest.mark.slow
def test_lanes_are_bitwise_independent(name, method, dtype):
    """Nine lanes on two threads, on one, and each alone: equal bits, models and metrics."""
    trace, problem = make_trace(method), PROBLEMS[name]
    options = {"evaluations": 7, "dtype": dtype}
    together = ag.replay(trace, problem, STEPSIZES, threads=1, **options)
    split = ag.replay(trace, problem, STEPSIZES, threads=2, **options)
    np.testing.assert_array_equal(together.models, split.models)
    for lane, stepsize in enumerate(STEPSIZES):
        alone = ag.replay(trace, problem, stepsize, **options)
        np.testing.assert_array_equal(together.models[:, lane], alone.models[:, 0])
        np.testing.assert_array_equal(together.gradient_norm[:, lane], alone.gradient_norm[:, 0])
        np.testing.assert_array_equal(together.loss[:, lane], alone.loss[:, 0])


@pytest.mark.parametrize(
    "method",
    [ag.methods.Pure(), ag.methods.Rennala(batch=3), ag.methods.Ringleader(), ag.methods.Sync()],
    ids=lambda method: method.label,
)
def test_intermediate_models_match_shorter_runs(method):
    trace = make_trace((method, ag.stepsizes.Mishchenko(), ag.optimizers.HeavyBall(0.5)))
    problem, steps = PROBLEMS["softmax"], [0, 1, 17, 40, 120]
    models = replayed_models(trace, problem, 0.2, steps, dtype="float32")
    for step, model in zip(steps, models, strict=True):
        # A rule may depend on the largest delay of the whole run; Mishchenko's does not.
        alone = ag.replay(trace.until(step), problem, 0.2, dtype="float32")
        np.testing.assert_array_equal(model, alone.models[:, 0])
        assert model.dtype == np.float32


def test_many_lanes_and_seeds():
    """Lanes are ordered by seed, and each equals its own replay."""
    trace, problem = make_trace(ag.methods.Pure()), PROBLEMS["quadratic"]
    stepsizes = np.linspace(0.01, 0.2, 40)
    result = ag.replay(trace, problem, stepsizes, seeds=[3, 8], evaluations=2)
    np.testing.assert_array_equal(result.seeds, np.repeat([3, 8], 40))
    np.testing.assert_array_equal(result.stepsizes, np.tile(stepsizes, 2))
    alone = ag.replay(trace, problem, stepsizes[33], seeds=8, evaluations=2)
    np.testing.assert_array_equal(result.models[:, 40 + 33], alone.models[:, 0])
    assert (result.models[:, 33] != alone.models[:, 0]).any()


def test_diverged_lane_stops_and_others_continue():
    """Stepsizes far above 2/L diverge at different steps; the other lanes are unchanged."""
    trace, problem = make_trace(ag.methods.Sync(), 400), PROBLEMS["tridiagonal"]
    result = ag.replay(trace, problem, [0.5, 1000.0, 0.25, 5.0, 1e6], evaluations=400)
    assert result.status == ["finished", "diverged", "finished", "diverged", "diverged"]
    alone = ag.replay(trace, problem, [0.5, 0.25], evaluations=400)
    np.testing.assert_array_equal(result.models[:, [0, 2]], alone.models)
    for lane in (1, 3, 4):
        norms = result.gradient_norm[:, lane]
        last = np.flatnonzero(np.isfinite(norms))[-1]
        assert np.isnan(norms[last + 1 :]).all()
        assert (norms[: last + 1] <= 1e8 * max(1.0, norms[0])).all()
    firsts = [np.argmax(np.isnan(result.gradient_norm[:, lane])) for lane in (4, 1, 3)]
    assert firsts == sorted(set(firsts))
    for lane, first in zip((4, 1, 3), firsts, strict=True):  # the model at detection
        until = trace.until(int(result.steps[first]))
        model = ag.replay(until, problem, result.stepsizes[lane], evaluations=0).models[:, 0]
        np.testing.assert_array_equal(result.models[:, lane], model)


def test_all_lanes_may_diverge():
    trace, problem = make_trace(ag.methods.Sync(), 100), PROBLEMS["tridiagonal"]
    result = ag.replay(trace, problem, [1e3, 1e5], evaluations=10)
    assert result.status == ["diverged", "diverged"]
    assert np.isfinite(result.gradient_norm[0]).all()
    assert np.isnan(result.gradient_norm[-1]).all()


@pytest.mark.parametrize("method", [ag.methods.Pure(), ag.methods.Sync(), ag.methods.ACE()])
def test_memory_stays_within_documented_bound(method):
    """(V + E + 4 + M) · dim · lanes floats, 200 · dim per thread, and 1 MB of slack."""
    problem = ag.problems.Tridiagonal(20_000, n_workers=10, noise=0.01)
    trace = ag.simulate(method, ag.times.Linear(), n_workers=10, steps=60)
    _, n_versions, n_entries = plan_replay(trace, np.array([0, 60]))
    assert n_versions <= 11
    lanes = 8
    ag.replay(trace, problem, np.full(lanes, 0.1), evaluations=3, threads=1)  # warm-up
    tracemalloc.start()
    ag.replay(trace, problem, np.full(lanes, 0.1), evaluations=3, threads=1)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    floats = (n_versions + n_entries + 4) * problem.dim * lanes + 200 * problem.dim
    assert peak <= 8 * floats + 1_000_000
    assert n_versions == {"pure": 10, "sync": 1, "ace": 10}[method.name]


@pytest.mark.parametrize("method", ["pure", "ace"])
def test_oversized_replay_is_rejected(method, monkeypatch, error_line):
    """The estimate is within 12.5% of the measured peak, and force=True overrides it."""
    problem = ag.problems.Tridiagonal(20_000, n_workers=10, noise=0.01)
    trace = ag.simulate(method, ag.times.Linear(), n_workers=10, steps=60)
    options = {"recipe": "heavy-ball", "evaluations": 14, "threads": 1}

    def run(**more: bool) -> ag.Result:
        return ag.replay(trace, problem, np.full(8, 0.1), **options, **more)

    run()  # warm-up
    tracemalloc.start()
    run()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    monkeypatch.setattr("asgrad._base.system.available_memory", lambda: 1.125 * peak)
    run()
    monkeypatch.setattr("asgrad._base.system.available_memory", lambda: 0.875 * peak)
    with monkeypatch.context() as patch:
        patch.setattr("asgrad.engine.replay.batching._LaneBatch", None)  # fails if it starts
        text = error_line(run)
    assert text.startswith("replay: 8 lanes with 10 models and ")
    assert "of dimension 20000 would take" in text
    assert text.endswith("(--force).")
    assert run(force=True).status == ["finished"] * 8


def test_small_replay_does_not_read_memory_limits(monkeypatch):
    problem = ag.problems.Tridiagonal(30, n_workers=4)
    trace = ag.simulate("pure", ag.times.Linear(), n_workers=4, steps=60)
    monkeypatch.setattr("asgrad._base.system.available_memory", None)  # fails if called
    assert ag.replay(trace, problem, 0.1).status == ["finished"]


def test_memory_check_counts_concurrent_batches(monkeypatch, error_line):
    trace, problem = make_trace(ag.methods.Pure()), PROBLEMS["softmax"]
    one = estimate_buffer_bytes(problem, ag.recipes.Parts(), 5, "float64", 4, 0)
    monkeypatch.setattr("asgrad._base.system.available_memory", lambda: 1.7 * one)
    assert "9 lanes" in error_line(lambda: ag.replay(trace, problem, STEPSIZES, threads=2))
    ag.replay(trace, problem, STEPSIZES[:5], threads=1)


@pytest.mark.slow
def test_oversized_training_run_is_rejected(monkeypatch, error_line):
    """One model per worker plus two, and two table entries per worker."""
    monkeypatch.setattr("asgrad._base.system.available_memory", lambda: 1e6)
    problem = ag.problems.Tridiagonal(20_000, n_workers=10)
    text = error_line(lambda: ag.train(problem, "ringleader", 0.1, steps=1))
    assert text.startswith("train: 12 models and 20 table entries of dimension 20000 would take")
    text = error_line(lambda: ag.train(problem, "pure+s-ggt:window=9999", 0.1, steps=1))
    assert "and the state of s-ggt:window=9999, would take" in text


def test_evaluations_are_evenly_spaced():
    """At most one per step; x_0 has time 0, and x_s the time of step s − 1."""
    trace, problem = make_trace(ag.methods.Pure(), 10), PROBLEMS["quadratic"]
    assert ag.replay(trace, problem, 0.1, evaluations=5).steps.tolist() == [0, 2, 4, 6, 8, 10]
    every = ag.replay(trace, problem, 0.1, evaluations=1000)
    assert every.steps.tolist() == list(range(11))
    np.testing.assert_array_equal(every.times, np.append(0.0, trace.step_times))


@pytest.mark.parametrize("name", PROBLEMS)
def test_no_evaluations_gives_same_models(name):
    """A lane then counts as diverged if its final model is not finite."""
    trace, problem = make_trace(ag.methods.Pure(), 400), PROBLEMS[name]
    result = ag.replay(trace, problem, [0.1, 0.2, 1e12], evaluations=0, threads=2)
    plain = ag.replay(trace, problem, [0.1, 0.2], evaluations=1)
    np.testing.assert_array_equal(result.models[:, :2], plain.models)
    assert result.status[:2] == ["finished", "finished"]
    assert (result.status[2] == "diverged") == (not np.isfinite(result.models[:, 2]).all())
    assert result.steps.size == 0
    assert result.loss.shape == result.test_loss.shape == (0, 3)
    stop = threading.Event()
    stop.set()
    with pytest.raises(Interrupted):
        ag.replay(trace, problem, 0.1, evaluations=0, stop=stop)
    unmoved = ag.replay(trace.until(0), problem, 0.1, evaluations=0)
    np.testing.assert_array_equal(unmoved.models[:, 0], problem.x0)


def test_dtype_defaults_to_problem_dtype():
    trace = make_trace(ag.methods.Pure(), 5)
    quadratic = ag.problems.Tridiagonal(5, n_workers=4)
    assert ag.replay(trace, quadratic, 0.1).models.dtype == np.float64
    quadratic.dtype = np.float32
    assert ag.replay(trace, quadratic, 0.1).models.dtype == np.float32
    for dtype in ("float64", "f8", np.float64, np.dtype("f8"), float):
        assert ag.replay(trace, quadratic, 0.1, dtype=dtype).models.dtype == np.float64
    assert ag.train(quadratic, ag.methods.Pure(), 0.1, steps=3).model.dtype == np.float32
    quadratic.dtype = "double-double"
    with pytest.raises(AsgradError, match="unknown dtype 'double-double'"):
        ag.replay(trace, quadratic, 0.1)


def test_empty_trace_evaluates_x0():
    trace, problem = make_trace(ag.methods.Pure(), 0), PROBLEMS["quadratic"]
    x0 = np.arange(7.0)
    result = ag.replay(trace, problem, [0.1, 0.2], x0=x0)
    assert result.steps.tolist() == [0]
    np.testing.assert_array_equal(result.models, np.column_stack([x0, x0]))


def test_progress_sums_to_one_and_stop_interrupts():
    trace, problem = make_trace(ag.methods.Pure()), PROBLEMS["quadratic"]
    fractions: list[float] = []
    ag.replay(trace, problem, [0.1, 0.2, 0.3], progress=fractions.append)
    assert sum(fractions) == pytest.approx(1.0)
    fractions.clear()
    ag.replay(trace, problem, [0.1, 1e9, 1e7], progress=fractions.append, threads=1)
    assert sum(fractions) == pytest.approx(1.0)
    stop = threading.Event()
    stop.set()
    with pytest.raises(Interrupted):
        ag.replay(trace, problem, 0.1, stop=stop)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"stepsizes": []}, "at least one stepsize"),
        ({"stepsizes": [0.1, 0.0]}, "stepsize must be finite and > 0"),
        ({"stepsizes": [float("nan")]}, "stepsize must be finite and > 0"),
        ({"dtype": "float16"}, "float32 or float64.*got float16"),
        ({"evaluations": -1}, "evaluations must be an integer >= 0"),
        ({"x0": np.zeros(3)}, r"x0 must have shape \(7,\)"),
        ({"x0": np.full(7, np.inf)}, "x0 must be finite"),
        ({"seeds": []}, "one seed"),
        ({"threads": 0}, "threads must be an integer >= 1"),
        ({"threads": -1}, "threads must be an integer >= 1"),
        ({"dtype": "1/2"}, "unknown dtype '1/2'"),
        ({"views": np.ones(2)}, "views must be true or false"),
        ({"stop": True}, "stop must be an Event"),
        ({"prepared": 100}, "prepared must be a Prepared"),
    ],
)
def test_invalid_arguments_are_rejected(options, message):
    options = {"stepsizes": 0.1, **options}
    with pytest.raises(AsgradError, match=message):
        ag.replay(make_trace(ag.methods.Pure(), 5), PROBLEMS["quadratic"], **options)


def test_worker_count_mismatch_is_rejected():
    with pytest.raises(TraceError, match="same number of workers, got 4 and 3"):
        ag.replay(make_trace(ag.methods.Pure(), 5), ag.problems.Tridiagonal(5, n_workers=3), 0.1)


class RandomDecisions(ag.Method):
    """Randomly holds, reweights, clears and applies, and takes up to two steps per arrival."""

    def n_entries(self, n_workers):
        """Three entries."""
        return 3

    def start(self, server):
        """Every worker twice."""
        for worker in [*range(server.n_workers)] * 2:
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        """Make random decisions."""
        choice = server.rng.integers(6)
        entry = int(server.rng.integers(3))
        if choice == 0:
            server.apply(0.5)
        elif choice == 1:
            server.drop()
        else:
            if choice == 2:
                server.clear(entry)
            server.hold(entry)
        if choice >= 3:
            server.weigh(entry, float(server.rng.choice([0.0, 0.25, -0.5])))
        if choice == 5:
            server.clear((entry + 1) % 3)
            server.cancel((worker + 1) % server.n_workers)
            server.assign((worker + 1) % server.n_workers)
        for _ in range(int(server.rng.integers(3))):
            server.take_step()
        server.assign(worker)


def check_random_run(seed: int) -> None:
    """Compare replay with d_s = Σ weight · g, read straight off the contributions table."""
    problem = ag.problems.Quadratic(np.linspace(0.1, 1.0, 5), n_workers=4, heterogeneity=1.0)
    trace = ag.simulate(RandomDecisions(), ag.times.Normal(), n_workers=4, steps=60, seed=seed)
    x = [problem.x0]
    rows = list(zip(*(column.tolist() for column in trace.contributions), strict=True))
    for step in range(trace.n_steps):
        direction = np.zeros(5)
        for job, _, first, end, weight in rows:
            if first <= step < end:
                read = x[trace.jobs.read_step[job]]
                direction += weight * problem.gradient(read, int(trace.jobs.worker[job]))
        x.append(x[-1] - 0.05 * direction)
    result = ag.replay(trace, problem, [0.05, 0.01])
    np.testing.assert_allclose(result.models[:, 0], x[-1], rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("seed", range(20))
def test_direction_is_weighted_sum_of_contributions(seed):
    check_random_run(seed)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1000, 3000))
def test_direction_is_weighted_sum_soak(seed):
    check_random_run(seed)


def test_progress_accepts_callable_or_bool(error_line):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=20)
    shares = []
    plain = ag.replay(trace, problem, [0.1, 0.2], progress=shares.append)
    assert sum(shares) == pytest.approx(1.0)
    for progress in (True, False, None):
        again = ag.replay(trace, problem, [0.1, 0.2], progress=progress)
        np.testing.assert_array_equal(again.loss, plain.loss)
    text = error_line(lambda: ag.replay(trace, problem, 0.1, progress="bar"))
    assert text == "replay: progress must be a function, got 'bar'."


def manual_trace(**changed) -> ag.Trace:
    """Return a manually built trace of two steps: x_2 = x_0 − γ g_0 − γ g_1."""
    jobs = {
        "worker": [0, 1], "read_step": [0, 0], "draw": [0, 0], "assign_time": [0, 0],
        "start_time": [0, 0], "arrival_time": [1, 2], "fate": [1, 1],
    }  # fmt: skip
    rows = {"job": [0, 1], "entry": [-1, -1], "first_step": [0, 1], "end_step": [1, 2]}
    header = ag.trace.Header("pure", "fixed:1/2", 2, seed=0, end_time=2.0, stopped_by="steps")
    tables = ag.trace.Tables(
        ag.trace.Jobs(**{name: changed.get(name, values) for name, values in jobs.items()}),
        ag.trace.Contributions(
            **{name: changed.get(name, values) for name, values in rows.items()}, weight=[1, 1]
        ),
        step_times=[1, 2],
    )
    return ag.Trace.of(tables, header)


def test_manual_trace_accepts_lists_and_arrays():
    problem = ag.problems.Quadratic([1.0, 0.5], n_workers=2, heterogeneity=1.0)
    expected = problem.x0 - 0.1 * sum(problem.local_gradient(problem.x0, i) for i in range(2))
    for convert in (list, np.array):
        trace = manual_trace(worker=convert([0, 1]), first_step=convert([0, 1]))
        assert trace.summary.tau_avg == 0.5
        result = ag.replay(trace, problem, 0.1, evaluations=1)
        np.testing.assert_allclose(result.models[:, 0], expected, rtol=1e-14)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ([0, 0.5], "worker must be int32 integers, got 0.5 in row 1"),
        ([0, 2**32], "worker must be int32 integers, got 4294967296 in row 1"),
        ([np.nan, 1], "worker must be int32 integers, got nan in row 0"),
        (["a", "b"], "worker must be numbers"),
    ],
)
def test_lossy_column_cast_is_rejected(error_line, values, message):
    assert message in error_line(lambda: manual_trace(worker=values), TraceError)


@pytest.mark.parametrize(
    ("column", "values", "message"),
    [
        ("worker", [0, 2], "worker must lie in [0, n_workers); violated in row 1"),
        ("read_step", [0, -1], "read_step must lie in [0, n_steps]; violated in row 1"),
        ("end_step", [1, 3], "end_step <= n_steps; violated in row 1"),
        ("first_step", [0, 10**9], "first_step < end_step <= n_steps; violated in row 1"),
        (
            "read_step",
            [0, 2],
            "first_step must not precede the job's read_step; violated in row 1",
        ),
        ("first_step", [1, 0], "first_step < end_step"),
    ],
)
def test_inconsistent_trace_is_rejected(error_line, column, values, message):
    """Compiled code would otherwise read out of bounds."""
    problem = ag.problems.Quadratic([1.0, 0.5], n_workers=2)
    trace = manual_trace(**{column: values})
    assert message in error_line(lambda: ag.replay(trace, problem, 0.1), TraceError)


def test_default_threads_are_lowered_until_the_replay_fits(monkeypatch, error_line):
    problem = ag.problems.Tridiagonal(1 << 16, n_workers=2)
    trace = ag.simulate("pure", "fixed", n_workers=2, steps=4)
    expected = ag.replay(trace, problem, [0.1, 0.2], threads=1).models
    one = estimate_buffer_bytes(problem, ag.recipes.Parts(), 1, "float64", 2, 0)
    monkeypatch.setattr(sys.modules["asgrad.engine.replay.replay"], "cpu_count", lambda: 2)
    monkeypatch.setattr("asgrad._base.system.available_memory", lambda: 1.5 * one)
    assert "fewer threads" in error_line(lambda: ag.replay(trace, problem, [0.1, 0.2], threads=2))
    np.testing.assert_array_equal(ag.replay(trace, problem, [0.1, 0.2]).models, expected)
