"""Runs whose workers take slots as they come, and report their work on arrival."""

from __future__ import annotations

import math
import tracemalloc
from dataclasses import dataclass

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.trace import JobStatus
from asgrad.training.workers.base import Arrival, Joined, Left, Session, Workers, failed_arrival
from asgrad.training.workers.virtual_session import VirtualClock

OPEN = [name for name, method in catalogue(ag.methods).items() if method.open_membership]
STEP_TIMES = (0.125, 0.25, 0.5, *[0.125] * 61)
WARM_UP, UPLOAD, BATCH = 3.0, 0.25, 16


@dataclass(frozen=True)
class Scripted(Workers):
    """Workers in virtual time that join or leave at each (time, slot) of `script`."""

    script: tuple[tuple[float, int], ...]
    expected_workers: int | None = None
    open_membership = is_virtual = True

    def clock(self, elapsed):
        return VirtualClock(elapsed)

    def open(self, context):
        return ScriptedSession(self.script, context)


class ScriptedSession(Session):
    sends = True

    def __init__(self, script, context):
        self.context, self.present, self.cold, self.jobs = context, set(), set(), {}
        self.script = [change for change in script if change[0] > context.clock()]

    def submit(self, job, x):
        if job.worker not in self.present:
            return False
        assert job.worker not in self.jobs
        step = STEP_TIMES[job.worker]
        work = max(1, int(job.seconds / step + 1e-6)) if job.seconds else job.work
        job.start_time = self.context.clock()
        end = job.start_time + work * step + WARM_UP * (job.worker in self.cold)
        self.cold.discard(job.worker)
        self.jobs[job.worker] = end, job, work
        return True

    def wait(self, until):
        events = [(end + UPLOAD, 0, worker) for worker, (end, _, _) in self.jobs.items()]
        events += [(time, 1, worker) for time, worker in self.script[:1]]
        next_timer = self.context.server[1].state.alarms.min(initial=math.inf)
        time, kind, worker = min([*events, (min(until, next_timer), 2, 0)])
        assert time < math.inf
        self.context.clock.time = max(time, self.context.clock())
        if kind == 0:
            end, job, job.work = self.jobs.pop(worker)
            job.finish_time, job.samples = end, BATCH * (worker + 1) * job.work
            return [Arrival(job, np.full((self.context.problem.dim, 1), 1.0 + worker))]
        if kind == 2:
            return []
        self.script.pop(0)
        self.present ^= {worker}
        if worker in self.present:
            self.cold.add(worker)
            return [Joined(worker)]
        lost = [failed_arrival(self.jobs.pop(worker)[1], "left")] if worker in self.jobs else []
        return [Left(worker), *lost]

    def may_join(self):
        return bool(self.script)

    def is_offline(self, worker):
        return worker not in self.present

    def close(self):
        pass


def train(recipe, script, dim=2, expected_workers=None, **options):
    problem = ag.problems.Tridiagonal(dim, n_workers=1024)
    workers = Scripted(tuple(script), expected_workers)
    return ag.train(problem, recipe, 0.5, workers=workers, x0=np.zeros(dim), **options)


# Three workers join. All leave, and two return after a while.
SCRIPT = ((1, 0), (2, 1), (9, 2), (30, 0), (31, 1), (32, 2), (50, 0), (51, 1))


def check_model(run):
    """Every reply of worker i is the constant i + 1."""
    used = run.trace.contributions
    assert_allclose(run.model, -0.5 * (used.weight * (1 + run.trace.jobs.worker[used.job])).sum())


@pytest.mark.parametrize("method", OPEN)
def test_unused_slots_leave_no_mark(method):
    run = train(method, SCRIPT, until_time=90.0)
    trace, jobs = run.trace, run.trace.jobs
    assert trace.n_workers == 3
    assert trace.step_times[-1] > 75
    assert (jobs.fate == JobStatus.LOST).sum() <= 3
    for time, worker in ((1, 0), (2, 1), (9, 2), (50, 0), (51, 1)):
        assert ((jobs.worker == worker) & (jobs.assign_time == time)).sum() == 1
    assert trace.absences.worker.tolist() == [0, 1, 2, 0, 1, 2]
    assert run.missing_workers == []
    check_model(run)


def test_trace_records_reported_work_and_samples(tmp_path):
    train("rounds:weights=samples", SCRIPT, until_time=90.0).trace.save(tmp_path / "trace")
    trace = ag.Trace.load(tmp_path / "trace")
    jobs, used, done = trace.jobs, trace.contributions, trace.jobs.delivered
    assert_array_equal(jobs.samples[done], (BATCH * (jobs.worker + 1) * jobs.work)[done])
    assert jobs.work[done & (jobs.assign_time > 20)].max() == 10
    totals = np.bincount(used.first_step, jobs.samples[used.job])
    assert_allclose(used.weight, jobs.samples[used.job] / totals[used.first_step])


def test_from_run_gives_seconds_per_step(tmp_path):
    """Neither the warm-up, the upload nor a worker without a reply counts."""
    script = (*SCRIPT, (52, 2), (89, 3))
    train("rounds", script, until_time=90.0).trace.save(tmp_path / "trace")
    times = ag.times.FromRun(str(tmp_path / "trace"))
    assert [set(np.round(seconds, 9)) for seconds in times.measured()] == [{0.125}, {0.25}, {0.5}]
    assert ag.simulate("rounds", times, n_workers=3, steps=4).jobs.work[-3:].tolist() == [10, 5, 2]


def test_joining_worker_does_not_hold_up_the_round():
    trace = train("rounds:seconds=4", ((1, 0), (11.5, 1)), until_time=22.0).trace
    assert_allclose(np.diff(trace.step_times), 4 + UPLOAD)


@pytest.mark.parametrize("method", ["rounds:weights=samples", "rounds:quorum=3", "ringmaster"])
@pytest.mark.parametrize("n_jobs", [0, 7, 8, 9])
def test_resume_with_workers_that_reconnect(method, n_jobs, tmp_path):
    checkpoints = ag.Checkpoints(tmp_path)
    first = train(method, SCRIPT[:3], jobs=n_jobs, checkpoints=checkpoints).trace
    script = ((40, 0), (41, 1))
    run = train(method, script, until_time=70.0, checkpoints=checkpoints, resume=True)
    done, jobs = np.flatnonzero(first.jobs.delivered), run.trace.jobs
    assert_array_equal(jobs.work[done], first.jobs.work[done])
    assert_array_equal(jobs.samples[done], first.jobs.samples[done])
    assert np.isin(jobs.fate[done], (JobStatus.APPLIED, JobStatus.DROPPED)).all()
    assert run.trace.step_times[-1] > 65
    check_model(run)


@pytest.mark.parametrize(("expected", "batch"), [(None, 4), (7, 7)])
def test_defaults_use_expected_workers(expected, batch):
    run = train("rennala", SCRIPT, expected_workers=expected, steps=2)
    assert_array_equal(run.trace.contributions.weight, [1 / batch] * 2 * batch)


def test_memory_of_a_round_does_not_grow_with_workers():
    peaks, dim = [], 50_000
    for n_workers in (2, 2, 20):
        script = [(1, worker) for worker in range(n_workers)]
        tracemalloc.start()
        train("rounds:weights=samples", script, dim, steps=4)
        peaks.append(tracemalloc.get_traced_memory()[1] / (8 * dim))
        tracemalloc.stop()
    assert peaks[2] < peaks[1] + 2
