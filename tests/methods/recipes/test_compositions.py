"""Property-based tests of random combinations of methods, parts, worker times and limits."""

from __future__ import annotations

import dataclasses
import shutil
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from hypothesis import assume, given, reject, settings
from hypothesis import strategies as st
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.methods.parts.encoders.base import n_state_blocks
from asgrad.methods.recipes.ignored_options import list_ignored_options
from asgrad.methods.recipes.ignored_parts import describe_mixing_conflict
from asgrad.methods.recipes.parser import component_packages, parse_recipe
from asgrad.trace import JobStatus
from asgrad.trace.validation import check_tables
from support.part_table import ROWS, N, spelt
from support.server_methods import SERVER_METHODS

pytestmark = pytest.mark.slow

FIELD = {
    "int": st.integers(1, 2 * N),
    "int | None": st.none() | st.integers(1, 2 * N),
    "bool": st.booleans(),
}
"""Strategies for method parameters by annotation; other parameters keep their defaults."""
SECONDS = st.sampled_from([0.1, 0.2, 0.3, 0.7, 1.0])
DISTRIBUTIONS = [ag.times.Fixed, ag.times.Poisson, ag.times.Normal, ag.times.Exponential]
CONDITIONS = [
    [ag.times.Links(latency=0.1), ag.times.Links([0.0, 0.1, 0.2, 0.7], 100.0, 50.0, size=20.0)],
    [
        ag.times.Outages(2.0, [0.1, 0.5, 0.5, 1.0]),
        ag.times.ScheduledOutages([1, 2, 1], [0.3, 0.7, 2.0], [0.9, 6.5, 2.1]),
    ],
    [ag.times.Phases(3.0, 1.0, 0.5)],
    [ag.times.Mixture(0.3, 2.0)],
]
"""Groups of worker conditions; a case uses at most one from each group."""


class Erratic(ag.Method):
    """A method that drops, holds, cancels, steps and sizes its jobs at random."""

    name = "erratic"

    def n_entries(self, n_workers):
        return 2

    def n_alarms(self, n_workers):
        return 2

    def start(self, server):
        server.set_alarm(1, 0.5)
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        rng = server.rng
        entry, other = (int(rng.integers(limit)) for limit in (2, server.n_workers))
        verdict = rng.integers(4)
        if verdict == 0:
            server.drop()
        elif verdict == 1:
            server.clear(entry)
            server.hold(entry)
            server.weigh(entry, float(rng.choice([0.0, 0.5])))
        else:
            server.apply(float(rng.choice([1.0, 0.5, -0.25])))
        if server.now > 2 * server.job_time:
            server.take_step()
        if rng.random() < 0.2:
            (server.cancel if rng.random() < 0.5 else server.restart)(other)
        server.assign(worker, work=int(rng.integers(1, 4)))
        if rng.random() < 0.1:
            server.assign(other)
        if rng.random() < 0.2:
            server.set_alarm(0, float(rng.choice([0.0, 0.1, 0.3, np.inf])))

    def alarm(self, server, alarm):
        if server.rng.random() < 0.5:
            server.take_step()
        if alarm == 1:
            server.restart(int(server.rng.integers(server.n_workers)), work=2)
            server.set_alarm(1, 0.7)


class Case(NamedTuple):
    """A recipe with its worker times and limits."""

    recipe: ag.Recipe
    times: ag.times.AnyTimes
    limits: dict[str, Any]
    seed: int
    dtype: str

    def simulate(self) -> ag.Trace:
        """Simulate the case, with the sizes that its messages have in training."""
        options = {"n_workers": N, "seed": self.seed, **self.limits}
        model = make_problem().dim, np.dtype(self.dtype).itemsize
        return ag.simulate(self.recipe, self.times.sized(self.recipe.code_bytes, *model), **options)

    def train(self, **options: Any) -> Any:
        """Train the case in virtual time."""
        options = {**self.limits, "seed": self.seed, "dtype": self.dtype, **options}
        return ag.train(
            make_problem(), self.recipe, 0.05, workers=ag.Virtual(self.times), evaluate_every=None,
            **options,
        )  # fmt: skip


def make_problem() -> ag.Problem:
    """Return a noisy quadratic with heterogeneous workers."""
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 6), n_workers=N, heterogeneity=1.0, noise=0.1
    )


def make_method(kind: type, values: dict[str, Any]) -> ag.methods.AnyMethod:
    """Build a method for N workers, rejecting the example if its parameters conflict."""
    try:
        method = kind(**values)
        method.begin(N, 0)
    except ag.AsgradError as error:
        if "must be at most" not in str(error):
            raise
        reject()
    return method


@st.composite
def cases(draw: st.DrawFn) -> Case:
    """Draw a random case."""
    kind = draw(st.sampled_from([*SERVER_METHODS.values(), Erratic]))
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    values = {f.name: draw(FIELD[str(f.type)]) for f in fields if str(f.type) in FIELD}
    components: list[Any] = [make_method(kind, values)]
    for title, package in component_packages().items():
        if title not in ("method", "gossip", "recipe") and draw(st.booleans()):
            parts = catalogue(package).items()  # estimators have their own tests of composition
            names = [name for name, part in parts if not issubclass(part, ag.Estimator)]
            name = draw(st.sampled_from([name for name in names if name != "torch"]))
            components.append(spelt(name, draw(st.sampled_from(ROWS[name].settings))))
    try:
        recipe = parse_recipe("test", tuple(components))
    except ag.AsgradError as error:  # some parts are incompatible with each other or the method
        if not any(phrase in str(error) for phrase in ("must not have", "cannot be combined with")):
            raise
        reject()
    assume(not (list_ignored_options(recipe) or describe_mixing_conflict(recipe)))
    scale = draw(st.lists(SECONDS, min_size=N, max_size=N))
    times = draw(st.sampled_from(DISTRIBUTIONS))(scale)
    conditions = [draw(st.sampled_from(row)) for row in CONDITIONS if draw(st.integers(0, 3)) == 0]
    times = ag.times.Conditions(times, tuple(conditions)) if conditions else times
    limits = {"jobs": draw(st.integers(0, 60))}
    if draw(st.booleans()):
        limits["steps"] = draw(st.integers(0, 40))
    if draw(st.booleans()):
        limits["until_time"] = draw(st.sampled_from([0.05, 0.6, 2.1, 4.2]))
    return Case(
        recipe, times, limits, draw(st.integers(0, 2**40)),
        draw(st.sampled_from(["float64", "float32"])),
    )  # fmt: skip


def check_trace(case: Case, folder: Path) -> None:
    """Check a trace against its summary, limits, saved form and label."""
    recipe, trace = case.recipe, case.simulate()
    jobs = trace.jobs
    check_tables(trace.tables, N, "trace")
    assert (trace.delays >= 0).all()
    ended = np.isin(jobs.fate, (JobStatus.APPLIED, JobStatus.DROPPED))
    assert len(set(zip(jobs.worker.tolist(), jobs.draw.tolist(), strict=True))) == trace.n_jobs
    assert not np.isnan(jobs.arrival_time[ended]).any()

    # Jobs in flight, counted after all events with the same timestamp.
    timestamps = np.unique(np.append(jobs.assign_time, jobs.arrival_time))
    timestamps = timestamps[np.isfinite(timestamps) & (timestamps <= trace.header.end_time)]
    n_assigned = np.searchsorted(np.sort(jobs.assign_time), timestamps, side="right")
    over = np.searchsorted(np.sort(jobs.arrival_time), timestamps, side="right")
    assert trace.summary.tau_c == (n_assigned - over).max(initial=0)

    abandoned = np.isin(jobs.fate, (JobStatus.CANCELLED, JobStatus.LOST))
    limits, arrived = case.limits, ~np.isnan(jobs.arrival_time) & ~abandoned
    assert trace.n_steps <= limits.get("steps", np.inf)
    assert arrived.sum() <= limits["jobs"]
    assert trace.header.end_time <= limits.get("until_time", np.inf)
    reached = {"steps": trace.n_steps, "jobs": int(arrived.sum())}
    stopped = trace.header.stopped_by
    assert stopped == "time" or reached[stopped] == limits[stopped]

    # A lost job is replaced by one of the same size, possibly on another worker.
    sets_work = recipe.method.begin(N, 0).sets_work
    if recipe.work is not None and not sets_work and not (jobs.fate == JobStatus.LOST).any():
        assert_array_equal(jobs.work, recipe.work.gradients(N)[jobs.worker])
    assert ag.Trace.load(trace.save(folder / "trace")).equals(trace)
    if not isinstance(recipe.method, Erratic):  # its name is not in the catalog
        assert parse_recipe("test", trace.header.recipe) == recipe


def check_training(case: Case, folder: Path) -> None:
    """Check that training in virtual time, also when resumed, equals simulate and replay."""
    if isinstance(case.recipe.method, Erratic):
        # It reorders a worker's gradients, which cannot be replayed with a stateful encoder.
        assume(n_state_blocks(case.recipe.encoder) == 0)
    run, trace = case.train(), case.simulate()
    assert run.trace.equals(trace)
    options = {"evaluations": 0, "dtype": case.dtype, "recipe": case.recipe}
    again = ag.replay(run.trace, make_problem(), 0.05, **options)
    assert_array_equal(again.models[:, 0], run.model)
    again = ag.replay(trace, make_problem(), 0.05, **options)
    assert_array_equal(again.models[:, 0], run.model)
    checkpoints = ag.Checkpoints(folder / "checkpoints")
    case.train(jobs=case.limits["jobs"] // 3, checkpoints=checkpoints)
    resumed = case.train(checkpoints=checkpoints, resume=True)
    # A resumed run keeps its τ_C, which may differ from that of the longer run.
    assume(resumed.trace.header.constants == run.trace.header.constants)
    assert resumed.trace.equals(run.trace)
    assert_array_equal(resumed.model, run.model)


def check_in_temp_folder(check: Any, case: Case) -> None:
    """Run a check in a fresh folder, rejecting examples that make no progress."""
    folder = Path(tempfile.mkdtemp())
    try:
        check(case, folder)
    except ag.AsgradError as error:
        if "the run makes no progress" not in str(error):
            raise
        reject()
    finally:
        shutil.rmtree(folder)


@pytest.mark.long
@settings(max_examples=150, deadline=None, derandomize=True)
@given(cases())
def test_trace_is_consistent_for_any_recipe(case):
    check_in_temp_folder(check_trace, case)


@pytest.mark.long
@settings(max_examples=60, deadline=None, derandomize=True)
@given(cases())
def test_virtual_training_matches_replay_for_any_recipe(case):
    pytest.importorskip("safetensors")
    check_in_temp_folder(check_training, case)


def test_training_equals_a_simulation_that_has_fewer_constants():
    """Both traces say that rounds are weighted, but only training needs the number of workers."""
    parts = "fleet+local-adam:n=3,stepsize=0.1,pseudo_gradient=true+sample-weights:counts=1/3/2/5"
    recipe = parse_recipe("test", f"minibatch:distinct=false+{parts}")
    case = Case(recipe, ag.times.Fixed(0.1), {"jobs": 12}, 0, "float64")
    trace = case.train().trace
    assert set() < case.simulate().header.constants.keys() < trace.header.constants.keys()
    assert trace.equals(case.simulate())
    constants = trace.header.constants | {"n_workers": 5.0}
    header = dataclasses.replace(trace.header, constants=constants)
    assert not trace.equals(dataclasses.replace(trace, header=header))


@pytest.mark.soak
@settings(max_examples=5000, deadline=None)
@given(cases())
def test_trace_consistency_soak(case):
    check_in_temp_folder(check_trace, case)


@pytest.mark.soak
@settings(max_examples=2000, deadline=None)
@given(cases())
def test_virtual_training_soak(case):
    check_in_temp_folder(check_training, case)
