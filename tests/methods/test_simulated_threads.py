"""The shared-memory schemes in virtual time."""

import dataclasses
import math
import warnings

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad._base.catalog import PLUGIN_CLASSES
from asgrad._base.plugins import _register
from asgrad.errors import AsgradWarning
from asgrad.experiments.consistency import systems
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.tuning_ranges import list_tuning_ranges
from asgrad.streams import Purpose, stream_key
from asgrad.training.shared_memory import simulated_schemes
from support.thread_reference import SharedModel

SCHEMES = ["hogwild", "assm", "locked", "leashed"]
COMPUTE = "gamma:scale=1,k=16"
TIMES = f"{COMPUTE}+memory:write=0.1"
ENCODER = "+private-momentum:0.5+top-k:k=2,feedback=true"
CAVEAT = "no torn reads, lost writes or cache contention"
SMALL = {"steps": 20, "seeds": 1, "stepsizes": [0.05], "protocol": "grid"}


def quadratic(n):
    return ag.problems.Quadratic(np.linspace(0.1, 1, 6), n_workers=n, noise=0.1)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("spec", [*SCHEMES, "leashed:0", "leashed:2"])
def test_run_equals_explicit_locks_and_swaps(spec, seed):
    rng = np.random.default_rng([seed, *spec.encode()])
    n = int(2 ** rng.uniform(1, 6))
    read, write = 10 ** rng.uniform(-2, 0, 2)
    encodes = seed % 2
    problem = quadratic(n)
    clock = ag.times.parse_times("test", COMPUTE).begin(n, seed)

    def duration(thread, draw):
        return clock.seconds(clock.scales, clock.shape, clock.key, thread, draw, 0.0)

    def update(view, thread, draw, state):
        g = problem.gradient(view, thread, draw, key=stream_key(seed, Purpose.GRADIENT))
        momentum, residual = state or (0.0, 0.0)
        momentum = 0.5 * momentum + g
        total = momentum + residual
        sent = np.where(abs(total) >= np.sort(abs(total))[-2], total, 0.0)
        return 0.01 * (sent if encodes else g), (momentum, total - sent)

    scheme, _, bound = spec.partition(":")
    twin = SharedModel(
        scheme, problem.x0, read=read, write=write, max_retries=float(bound or "inf")
    )
    expected = twin.run(n, 200, duration, update)

    arguments = spec + ENCODER * encodes, (COMPUTE, ag.times.Memory(write, read))
    trace = ag.simulate(*arguments, n_workers=n, jobs=200, seed=seed)
    names = "worker", "draw", "read_step", "retries", "finish_time", "arrival_time"
    log = np.column_stack([getattr(trace.jobs, name) for name in names])[trace.jobs.delivered]
    assert_allclose(log[log[:, -1].argsort()], twin.log, rtol=1e-11)
    model = ag.replay(trace, problem, 0.01, evaluations=0).models[:, 0]
    assert_allclose(model, expected, atol=1e-12)
    summary = ag.simulate(*arguments, n_workers=n, jobs=200, seed=seed, record=False)
    for name, value in dataclasses.asdict(summary).items():
        assert_allclose(value, getattr(trace.summary, name), atol=1e-9, err_msg=name)


@pytest.mark.slow
@pytest.mark.parametrize("parts", ["", ENCODER])
@pytest.mark.parametrize("scheme", SCHEMES)
def test_one_simulated_thread_equals_a_real_one(scheme, parts):
    run = ag.train(quadratic(1), scheme + parts, 0.05, steps=50, seed=3)
    assert run.trace.header.times == f"measured:{scheme}"
    trace = ag.simulate(scheme + parts, TIMES, n_workers=1, steps=50, seed=3)
    assert_array_equal(ag.replay(trace, quadratic(1), 0.05).models[:, 0], run.model)


@pytest.mark.parametrize(
    ("method", "read", "step_times"),
    [
        ("hogwild", 0, [5, 5, 10, 10]),
        ("assm", 2, [5, 6, 12, 13]),
        ("locked", 2, [5, 6, 13, 16]),
        ("leashed", 2, [5, 6, 10, 12]),  # at 10, an attempt begins just before the other's swap
        ("sync", 2, [7, 14, 21, 28]),
    ],
)
def test_two_threads_by_hand(method, read, step_times):
    trace = ag.simulate(method, f"fixed:4+memory:write=1,read={read}", n_workers=2, steps=4)
    assert trace.step_times.tolist() == step_times


def test_unsuitable_times(error_line):
    def run(times):
        return ag.simulate("leashed:max_retries=0", times, n_workers=4, steps=20)

    assert "needs a write time" in error_line(lambda: run(COMPUTE))
    assert run(TIMES).n_steps == 20
    with pytest.warns(AsgradWarning, match="collide in every round"):
        run("fixed+memory:0.1")
    assert "write is required" in error_line(lambda: run("fixed+memory"))
    assert "no links or outages" in error_line(lambda: run("fixed+links:latency=1"))
    assert "no links or outages" in error_line(lambda: run(f"{TIMES}+outages:uptime=9"))


@pytest.mark.parametrize(("limit", "tuned"), [(None, ["max_retries"]), (0, []), (math.inf, [])])
def test_retries_are_tuned_unless_given(limit, tuned):
    recipe = parse_recipe("test", ag.methods.Leashed(limit).label)
    assert [span.parameter for span in list_tuning_ranges(recipe, 8, 1.0)] == tuned


def test_subclass_observes_or_is_refused(error_line):
    seen = []

    class Watched(ag.methods.Leashed):
        def arrive(self, server, worker, read_step):
            seen.append(server.now)
            super().arrive(server, worker, read_step)

    class Dropping(ag.methods.Locked):
        def arrive(self, server, worker, read_step):
            server.drop()
            server.assign(worker)

    class Replaced(ag.methods.Locked):
        def begin(self, n_workers, seed):
            return ag.methods.Pure().begin(n_workers, seed)

    def run(method):
        return ag.simulate(method, TIMES, n_workers=8, steps=40).jobs

    jobs = run("leashed:1")
    assert_array_equal(run(Watched(1)).arrival_time, jobs.arrival_time)
    assert seen == sorted(jobs.finish_time[np.isfinite(jobs.finish_time)])
    assert "may only observe" in error_line(lambda: run(Dropping()))
    assert "may only observe" in error_line(lambda: run(Replaced()))
    assert "the subclass" in error_line(lambda: ag.train(quadratic(2), Watched(), 0.1, steps=1))


def test_training_refuses_other_workers(error_line):
    def train(workers):
        return error_line(lambda: ag.train(quadratic(2), "locked", 0.1, workers=workers, steps=1))

    assert "use simulate or compare" in train(ag.Virtual(TIMES))
    assert "the scheme atomic differ" in train(ag.SharedMemory(scheme="atomic"))


def test_plugin_neither_takes_nor_inherits_the_name(monkeypatch, error_line):
    monkeypatch.setitem(PLUGIN_CLASSES, "asgrad.methods", {})
    namespace = {"__module__": "_own_mine"}
    own = type("Own", (ag.methods.Sync,), {**namespace, "name": "hogwild"})
    assert "'hogwild' is already in use" in error_line(lambda: _register("mine.py", own))
    _register("mine.py", type("Derived", (ag.methods.Locked,), namespace))
    assert type(parse_recipe("test", "hogwild").method) is ag.methods.Hogwild
    assert type(parse_recipe("test", "locked").method) is ag.methods.Locked


def test_path_of_a_folder_named_memory_gives_measured_times(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ag.simulate("pure", "fixed:3", n_workers=1, steps=9).save("memory")
    assert ag.simulate("pure", "./memory", n_workers=1, steps=2).step_times.tolist() == [3, 6]


@pytest.mark.slow
def test_results_say_what_is_omitted(tmp_path):
    options = {"times": TIMES, "out": tmp_path / "run", **SMALL}
    ag.compare(quadratic(4), methods=["hogwild"], **options)
    resumed = ag.compare(quadratic(4), methods=["pure"], resume=True, **options)
    path = ag.simulate("hogwild", TIMES, n_workers=4, steps=20).save(tmp_path / "trace")
    certificate = ag.theory.certify(ag.Trace.load(path), quadratic(4), 0.01)
    assert "no theorem is available" not in str(certificate)
    (system,) = systems(quadratic(4), 0.01, ["leashed:0"], steps=20, times=TIMES)
    assert 0 < system.consistency.measured <= system.consistency.bound
    for result in (resumed, certificate, system.consistency):
        assert CAVEAT in " ".join(str(result).split())


@pytest.mark.parametrize("method", ["locked", "pure"])
def test_printed_trace_and_replay_say_what_is_omitted(method):
    trace = ag.simulate(method, TIMES, n_workers=4, steps=20)
    for result in (trace, ag.replay(trace, quadratic(4), 0.01)):
        summary, *rest = str(result).split("\n")
        assert summary == repr(result)
        assert [CAVEAT in line for line in rest] == ([True] if method == "locked" else [])


def test_skipped_default_systems_are_named(monkeypatch):
    defaults = dict.fromkeys(["pure", "locked", "passm"])
    monkeypatch.setattr("asgrad.experiments.consistency.SYSTEMS", defaults)
    with pytest.warns(AsgradWarning, match="cannot simulate passm;"):
        results = systems(quadratic(2), 0.01, steps=5, times=TIMES)
    assert [result.name for result in results] == ["pure", "locked"]


@pytest.mark.parametrize(
    ("times", "cores", "warns"),
    [("fixed:1/50/50/50", 2, True), ("fixed:1/50/50/50", 4, False), ("fixed:1", 2, False)],
)
def test_threads_that_take_turns_warn(times, cores, warns, monkeypatch):
    monkeypatch.setattr(simulated_schemes, "cpu_count", lambda: cores)
    trace = ag.simulate("pure", times, n_workers=4, steps=100)
    with warnings.catch_warnings(record=True, action="always") as caught:
        simulated_schemes.warn_of_turns(trace)
    assert ["--workers 4 --times" in str(item.message) for item in caught] == [True] * warns
