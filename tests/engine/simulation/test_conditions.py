"""Links, outages, phases and mixtures: manually derived traces and invariants."""

from __future__ import annotations

import math

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.engine.simulation import simulate
from asgrad.errors import AsgradError
from asgrad.times import (
    Availability,
    Conditions,
    Fixed,
    Linear,
    Links,
    Mixture,
    Outages,
    Phases,
    ScheduledOutages,
    parse_times,
)
from asgrad.trace import JobStatus, Trace
from asgrad.trace.validation import check_tables

pytestmark = pytest.mark.slow

IN_FLIGHT, APPLIED, CANCELLED, LOST = (
    JobStatus.IN_FLIGHT,
    JobStatus.APPLIED,
    JobStatus.CANCELLED,
    JobStatus.LOST,
)
NONE = math.nan


def rows(trace: Trace) -> list[tuple]:
    """Return worker, read step, and assign, start, finish, arrival time and status of each job."""
    jobs = trace.jobs
    return list(
        zip(
            *(column.tolist() for column in (
                jobs.worker, jobs.read_step, jobs.assign_time, jobs.start_time, jobs.finish_time,
                jobs.arrival_time, jobs.fate,
            )),
            strict=True,
        )
    )  # fmt: skip


def assert_rows(trace: Trace, expected: list[tuple]) -> None:
    """Compare the jobs, NaN with NaN."""
    check_tables(trace.tables, trace.n_workers, "trace")
    assert len(trace.jobs.worker) == len(expected)
    for actual_row, expected_row in zip(rows(trace), expected, strict=True):
        assert_array_equal(actual_row, expected_row)


def test_latency_applies_in_both_directions():
    """1 and 2 s a gradient, 1 s each way: worker 0 needs 1 + 1 + 1 s a job, worker 1 1 + 2 + 1."""
    trace = simulate("pure", (Linear(), Links(latency=1.0)), n_workers=2, steps=3)
    assert_rows(
        trace,
        [
            (0, 0, 0, 1, 2, 3, APPLIED),
            (1, 0, 0, 1, 3, 4, APPLIED),
            (0, 1, 3, 4, 5, 6, APPLIED),
            (1, 2, 4, 5, NONE, NONE, IN_FLIGHT),
            (0, 3, 6, NONE, NONE, NONE, IN_FLIGHT),  # its model is still in transit
        ],
    )
    assert_allclose(trace.summary.idle_times, [6 - 2, 6 - 3])


def test_sending_overlaps_the_next_job():
    """One worker with two jobs: the second is computed while the first's gradient is sent.

    A message of 4 bytes takes 2 s at 2 bytes a second. Models are there at 2 and 4; computed 2 to
    3 and 4 to 5; sent 3 to 5 and 5 to 7. The job assigned at 5 has its model at 7, is computed to
    8, and sent to 10; that of 7: 9, 10, 12, after the link is free again at 10.
    """
    links = Links(bandwidth=2.0, size=4.0)
    trace = simulate("random:concurrency=2", (Fixed(), links), n_workers=1, until_time=12.0)
    assert_rows(
        trace,
        [
            (0, 0, 0, 2, 3, 5, APPLIED),
            (0, 0, 0, 4, 5, 7, APPLIED),
            (0, 1, 5, 7, 8, 10, APPLIED),
            (0, 2, 7, 9, 10, 12, APPLIED),
            (0, 3, 10, 12, NONE, NONE, IN_FLIGHT),
            (0, 4, 12, NONE, NONE, NONE, IN_FLIGHT),
        ],
    )


def test_server_link_carries_one_message_at_a_time():
    """Three workers of 1 s, messages of 1 s on the server's link alone: models at 1, 2, 3.

    Computed at 2, 3, 4; worker 0 sends 2 to 3, worker 1 3 to 4, worker 2 4 to 5.
    """
    links = Links(server_bandwidth=5.0, size=5.0)
    trace = simulate("sync", (Fixed(), links), n_workers=3, steps=1)
    assert trace.jobs.start_time[:3].tolist() == [1, 2, 3]
    assert trace.jobs.finish_time[:3].tolist() == [2, 3, 4]
    assert trace.jobs.arrival_time[:3].tolist() == [3, 4, 5]


class TwoAndOne(ag.Method):
    """Two jobs for worker 0, then one for worker 1."""

    def start(self, server):
        for worker in 0, 0, 1:
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()


@pytest.mark.parametrize("shared", [math.inf, 1e15])
def test_slow_worker_link_does_not_block_others(shared):
    """Worker 0 is 3 s from its models and 4 s from the server, worker 1 at no distance.

    Worker 0 has its models at 3 and 6, and computes for 1 s; its second gradient is ready at 7, and
    waits to 8 for the first. Worker 1 begins at 0 and delivers at 7.5.
    """
    links = Links(bandwidth=(1.0, math.inf), server_bandwidth=shared, size=3.0, upload=4.0)
    trace = simulate(TwoAndOne(), (Fixed((1.0, 7.5)), links), n_workers=2, jobs=3)
    assert_allclose(trace.jobs.start_time, [3, 6, 0], atol=1e-12)
    assert_allclose(trace.jobs.arrival_time, [8, 12, 7.5], atol=1e-12)


def test_cancelled_job_frees_its_link():
    """m-Sync takes the first of two; worker 1's gradient, in transit since 3, is cancelled at 4.

    Its link would have been busy until 6; the next gradient, computed from 4 to 7, is sent at once.
    """
    links = Links(bandwidth=1.0, size=0.0, upload=3.0)
    trace = simulate("m-sync:m=1", (Fixed((1.0, 3.0)), links), n_workers=2, steps=2)
    assert_rows(
        trace,
        [
            (0, 0, 0, 0, 1, 4, APPLIED),
            (1, 0, 0, 0, 3, 4, CANCELLED),
            (0, 1, 4, 4, 5, 8, APPLIED),
            (1, 1, 4, 4, 7, 8, CANCELLED),
            (0, 2, 8, 8, NONE, NONE, IN_FLIGHT),
            (1, 2, 8, 8, NONE, NONE, IN_FLIGHT),
        ],
    )


class RestartsFirstWorker(ag.Method):
    """Worker 0 has four jobs; the first arrival assigns worker 1 and restarts worker 0."""

    def start(self, server):
        for _ in range(4):
            server.assign(0)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        if read_step == 0:
            server.assign(1)
            server.restart(0)


def test_cancelled_queue_loses_start_priority():
    """1.5 s each way: the first gradient is there at 4, when its worker is at its third.

    Both new jobs arrive at 8, and that of worker 1 was assigned first.
    """
    trace = simulate(RestartsFirstWorker(), (Fixed(), Links(latency=1.5)), n_workers=2, steps=3)
    assert trace.jobs.fate.tolist() == [APPLIED, *[CANCELLED] * 3, APPLIED, APPLIED]
    assert trace.step_times.tolist() == [4, 8, 8]
    assert trace.jobs.worker[trace.contributions.job].tolist() == [0, 1, 0]


def test_cancelled_gradients_leave_the_link_queue():
    """m-Sync takes the first of three; each gradient takes 2 s on the server's link.

    All are computed at 1; worker 0's travels to 3, and the others have not started by then. The
    next gradient, computed 3 to 4, goes at once, and steps are 3 s apart.
    """
    links = Links(server_bandwidth=1.0, size=0.0, upload=2.0)
    trace = simulate("m-sync:m=1", (Fixed(), links), n_workers=3, steps=2)
    assert_rows(
        trace,
        [
            (0, 0, 0, 0, 1, 3, APPLIED),
            (1, 0, 0, 0, 1, 3, CANCELLED),
            (2, 0, 0, 0, 1, 3, CANCELLED),
            (0, 1, 3, 3, 4, 6, APPLIED),
            (1, 1, 3, 3, 4, 6, CANCELLED),
            (2, 1, 3, 3, 4, 6, CANCELLED),
            (0, 2, 6, 6, NONE, NONE, IN_FLIGHT),
            (1, 2, 6, 6, NONE, NONE, IN_FLIGHT),
            (2, 2, 6, 6, NONE, NONE, IN_FLIGHT),
        ],
    )


def test_cancelled_model_transfers_are_aborted():
    """As above, but models take 2 s on the server's link and gradients take no time.

    Worker 0 has its model at 2 and answers at 3. Worker 1's model is half sent and worker 2's is
    queued. Both are aborted, and the new ones arrive at 5, 7 and 9. Worker 0 answers at 6.
    """
    links = Links(server_bandwidth=1.0, size=2.0, upload=0.0)
    trace = simulate("m-sync:m=1", (Fixed(), links), n_workers=3, steps=2)
    assert_rows(
        trace,
        [
            (0, 0, 0, 2, 3, 3, APPLIED),
            (1, 0, 0, NONE, NONE, 3, CANCELLED),
            (2, 0, 0, NONE, NONE, 3, CANCELLED),
            (0, 1, 3, 5, 6, 6, APPLIED),
            (1, 1, 3, NONE, NONE, 6, CANCELLED),
            (2, 1, 3, NONE, NONE, 6, CANCELLED),
            (0, 2, 6, NONE, NONE, NONE, IN_FLIGHT),
            (1, 2, 6, NONE, NONE, NONE, IN_FLIGHT),
            (2, 2, 6, NONE, NONE, NONE, IN_FLIGHT),
        ],
    )


def test_offline_worker_frees_the_server_link():
    """Models take 2 s on the server's link, and worker 0 fails at 1, during its transfer.

    Worker 1's model is sent from 1 to 3 and it answers at 4. Worker 0 rejoins at 2, and its model
    is sent from 3 to 5.
    """
    links = Links(server_bandwidth=1.0, size=2.0, upload=0.0)
    trace = simulate("pure", (Fixed(), links, ScheduledOutages(0, 1.0, 2.0)), n_workers=2, jobs=2)
    assert_rows(
        trace,
        [
            (0, 0, 0, NONE, NONE, 1, LOST),
            (1, 0, 0, 3, 4, 4, APPLIED),
            (0, 0, 2, 5, 6, 6, APPLIED),
            (1, 1, 4, NONE, NONE, NONE, IN_FLIGHT),
            (0, 2, 6, NONE, NONE, NONE, IN_FLIGHT),
        ],
    )


def test_rejoining_worker_gets_its_owed_job():
    """With Pure, no other worker may replace the job."""
    times = (Linear(), ScheduledOutages((0,), (2.5,), (4.0,)))
    trace = simulate("pure", times, n_workers=2, until_time=5.0)
    assert_rows(
        trace,
        [
            (0, 0, 0, 0, NONE, 1, APPLIED),
            (1, 0, 0, 0, NONE, 2, APPLIED),
            (0, 1, 1, 1, NONE, 2, APPLIED),
            (1, 2, 2, 2, NONE, 4, APPLIED),
            (0, 3, 2, 2, NONE, 2.5, LOST),
            (1, 4, 4, 4, NONE, NONE, IN_FLIGHT),
            (0, 4, 4, 4, NONE, 5, APPLIED),
            (0, 5, 5, 5, NONE, NONE, IN_FLIGHT),
        ],
    )
    assert [column.tolist() for column in trace.absences] == [[0], [2.5], [4.0]]
    assert trace.summary.n_lost == 1


def test_ringmaster_keeps_job_of_rejoined_worker():
    """R = 3; worker 1 takes 2.5 s and is offline from 0.5 to 4, when x_4 is created.

    Its new job reads x_4, so it may run until 6.5 s, when the model is x_6. Worker 0 causes a step
    every second.
    """
    times = (Fixed((1.0, 2.5)), ScheduledOutages(1, 0.5, 4.0))
    trace = simulate("ringmaster:max_delay=3,stop_stale=true", times, n_workers=2, steps=7)
    steady = [(0, k, k, k, NONE, k + 1, APPLIED) for k in range(6)]
    assert_rows(
        trace,
        [
            steady[0],
            (1, 0, 0, 0, NONE, 0.5, LOST),
            *steady[1:4],
            steady[4],
            (1, 4, 4, 4, NONE, 6.5, APPLIED),
            steady[5],
            (0, 6, 6, 6, NONE, NONE, IN_FLIGHT),
            (1, 7, 6.5, 6.5, NONE, NONE, IN_FLIGHT),
        ],
    )


def test_mindflayer_resets_time_budget_on_rejoin():
    """A 1.5 s job that starts at 1.5, after an outage, meets its 2 s limit at time 3."""
    times = (Fixed(1.5), ScheduledOutages(0, 1.0, 1.5))
    trace = simulate("mindflayer:allotted=2", times, n_workers=1, steps=1)
    assert_rows(
        trace,
        [
            (0, 0, 0, 0, NONE, 1, LOST),
            (0, 0, 1.5, 1.5, NONE, 3, APPLIED),
            (0, 1, 3, 3, NONE, NONE, IN_FLIGHT),
        ],
    )


def test_lost_job_moves_to_another_worker():
    """Shuffled once with concurrency 1 alternates between the two workers.

    Worker 1 is permanently offline from 0.5, so its jobs are lost at once and replaced by worker 0.
    """
    times = (Fixed(), ScheduledOutages(1, 0.5))
    method = ag.methods.Shuffled(concurrency=1, once=True)
    trace = simulate(method, times, n_workers=2, until_time=3.0)
    statuses, workers = trace.jobs.fate, trace.jobs.worker
    assert (workers[statuses == APPLIED] == 0).sum() >= 2
    lost = statuses == LOST
    assert lost.any()
    assert (workers[lost] == 1).all()
    assert_array_equal(np.flatnonzero(lost) + 1, np.flatnonzero(np.append(False, lost[:-1])))
    assert (workers[np.flatnonzero(lost) + 1] == 0).all()  # the replacement follows
    assert np.isnan(trace.absences.end_time).all()


@pytest.mark.parametrize("method", ["m-sync:m=1", "random"])
def test_replacement_job_has_its_workers_size(method):
    """This includes jobs assigned during an outage and jobs moved to another worker."""
    times = (Fixed(), ScheduledOutages(1, 0.5, 3.5))
    trace = simulate(f"{method}+local-steps:n=2/3/4", times, n_workers=3, until_time=20.0)
    jobs = trace.jobs
    assert ((jobs.fate == LOST) & (jobs.worker == 1)).any()
    assert ((jobs.fate != LOST) & (jobs.worker == 1)).any()
    assert_array_equal(jobs.work, jobs.worker + 2)


class WithoutOne(ag.Method):
    """Both workers start; the first arrival cancels worker 1 permanently."""

    def start(self, server):
        for worker in range(2):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.cancel(1)
        server.assign(0)


def test_cancel_clears_the_owed_job():
    """Worker 1 loses a job at 0.5 and is owed another until worker 0 arrives at 1."""
    times = (Fixed((1.0, 9.0)), ScheduledOutages(1, 0.5, 1.5))
    trace = simulate(WithoutOne(), times, n_workers=2, steps=3)
    assert trace.jobs.worker.tolist() == [0, 1, 0, 0, 0]


def test_longest_idle_worker_takes_over():
    """Two jobs of 1 s, with workers 2 and 3 idle.

    Worker 0 fails at 0.5 and 2 takes over. Worker 3 fails at 0.75, so 1 is reassigned at 1. Worker
    0 rejoins at 1.25 and follows 2 at 1.5; worker 3 rejoins at 1.75 and queues behind 2.
    """
    times = (Fixed(), ScheduledOutages((0, 3), (0.5, 0.75), (1.25, 1.75)))
    jobs = simulate(
        "buffered:2,concurrency=2,sampling=queue", times, n_workers=4, until_time=2.5
    ).jobs
    assert jobs.worker.tolist() == [0, 1, 2, 1, 0, 2, 3]
    assert jobs.assign_time.tolist() == [0, 0, 0.5, 1, 1.5, 2, 2.5]
    assert jobs.fate.tolist() == [LOST, *[APPLIED] * 4, IN_FLIGHT, IN_FLIGHT]


@pytest.mark.parametrize("links", ["", "+links:latency=0.2"])
@pytest.mark.parametrize("cap", [1, 3, 5])
def test_concurrency_is_min_of_cap_and_online_workers(cap, links):
    """Each online worker has at most one job, and offline workers have none."""
    times = f"exponential:scale=1+outages:uptime=3,downtime=3{links}"
    trace = simulate(f"buffered:size=2,concurrency={cap}", times, n_workers=6, until_time=200)
    jobs, (workers, begin, end) = trace.jobs, trace.absences
    for now in np.arange(0.0, 200.0, 0.37):
        away = set(workers[(begin <= now) & ~(end <= now)])
        busy = jobs.worker[(jobs.assign_time <= now) & ~(jobs.arrival_time <= now)]
        assert len(set(busy) - away) == busy.size == min(cap, 6 - len(away))


def test_arrival_precedes_simultaneous_outage():
    trace = simulate("pure", (Fixed(), ScheduledOutages(0, 2.0, 3.0)), n_workers=1, until_time=4.0)
    assert trace.jobs.arrival_time[:2].tolist() == [1, 2]
    assert trace.jobs.fate[:3].tolist() == [APPLIED, APPLIED, LOST]
    assert trace.step_times.tolist() == [1, 2, 4]


def test_mean_times_to_failure_and_repair():
    """Over 4000 outages: the mean times are those given, within four standard errors."""
    times = (Fixed(0.5), Outages(uptime=5.0, downtime=2.0))
    trace = simulate("pure", times, n_workers=20, until_time=1400.0)
    absences = trace.absences
    ended = ~np.isnan(absences.end_time)
    away = (absences.end_time - absences.begin_time)[ended]
    assert away.size > 3500
    assert abs(away.mean() - 2.0) < 4 * 2.0 / math.sqrt(away.size)
    uptimes = np.concatenate(
        [
            absences.begin_time[absences.worker == w]
            - np.append(0, absences.end_time[absences.worker == w][:-1])
            for w in range(20)
        ]
    )
    assert abs(uptimes.mean() - 5.0) < 4 * 5.0 / math.sqrt(uptimes.size)
    lost = trace.jobs.fate == LOST
    assert np.isin(trace.jobs.arrival_time[lost], absences.begin_time).all()


def test_mixture_and_phases_lengthen_jobs():
    """q = 0.25 of the jobs take 4 s; half of the time every job takes three times as long."""
    trace = simulate("pure", (Fixed(), Mixture(0.25, 4.0)), n_workers=4, jobs=8000)
    durations = np.diff(np.append(0, trace.jobs.arrival_time[trace.jobs.worker == 0]))
    durations = durations[~np.isnan(durations)]
    assert set(durations.round(9)) == {1.0, 4.0}
    assert abs((durations > 2).mean() - 0.25) < 4 * math.sqrt(0.25 * 0.75 / durations.size)

    phases = Phases(factor=3.0, fast_time=30.0, slow_time=30.0)
    trace = simulate("pure", (Fixed(), phases), n_workers=40, until_time=3000.0)
    jobs = trace.jobs
    length = (jobs.arrival_time - jobs.start_time)[jobs.fate == APPLIED]
    assert set(length.round(6)) == {1.0, 3.0}
    slow_time = length[length > 2].sum() / length.sum()
    assert abs(slow_time - 0.5) < 0.05  # 40 · 50 pairs of phases: a standard error of 0.01
    first = length[:40]
    assert (first == 1.0).all()  # all begin fast


def test_neutral_conditions_leave_trace_unchanged():
    plain = simulate("ringmaster:max_delay=3", Linear(), n_workers=4, steps=50)
    nothing = (Linear(), Links(), ScheduledOutages(0, 1e9), Mixture(0.0), Phases(factor=1.0))
    other = simulate("ringmaster:max_delay=3", nothing, n_workers=4, steps=50)
    for name in ("worker", "read_step", "draw", "start_time", "arrival_time", "fate"):
        assert_array_equal(getattr(plain.jobs, name), getattr(other.jobs, name), name)
    assert_array_equal(plain.step_times, other.step_times)


METHODS = [
    "pure", "random", "shuffled:wait=2", "minibatch", "sync", "m-sync", "rennala:stop_stale=true",
    "ringmaster:max_delay=3,stop_stale=true", "ringleader", "ace", "malenia",
    "mindflayer:allotted=1.5,trials=7", "ata:batch=7,width=0.1",
]  # fmt: skip
CONDITIONS = [
    "linear+links:latency=0.25",
    "exponential+links:latency=0.1,bandwidth=100,size=64,server_bandwidth=200",
    "exponential+links:size=64,server_bandwidth=200+outages:uptime=8,downtime=3",
    "exponential+outages:uptime=8,downtime=3+links:latency=0.2+phases:factor=3,fast_time=4,"
    "slow_time=2+mixture:share=0.3,factor=4",
    "fixed+away:workers=0/1/2,begins=1/2/2,ends=4/3/5",
]


@pytest.mark.parametrize("times", CONDITIONS)
@pytest.mark.parametrize("method", METHODS)
def test_virtual_training_matches_simulation(method, times):
    """Traces and models are bitwise equal, and the summary does not depend on `record`."""
    problem = ag.problems.Tridiagonal(6, n_workers=5, noise=0.01)
    trace = simulate(method, times, n_workers=5, until_time=25.0, seed=1)
    check_tables(trace.tables, 5, "trace")
    run = ag.train(
        problem, method, 0.01, workers=ag.Virtual(times), until_time=25.0, seed=1,
        evaluate_every=3.0,
    )  # fmt: skip
    for actual, reference in zip(
        (*trace.jobs, *trace.contributions, trace.step_times, *trace.absences),
        (*run.trace.jobs, *run.trace.contributions, run.trace.step_times, *run.trace.absences),
        strict=True,
    ):
        assert_array_equal(actual, reference)
    again = ag.replay(trace, problem, 0.01, evaluations=1)
    assert_array_equal(again.models[:, 0], run.model)
    short = simulate(method, times, n_workers=5, until_time=25.0, seed=1, record=False)
    long = trace.summary
    for name in ("n_jobs", "n_applied", "n_lost", "n_cancelled", "n_in_flight", "tau_c", "tau_max"):
        assert getattr(short, name) == getattr(long, name), name
    assert_allclose(short.idle_times, long.idle_times, rtol=1e-12, atol=1e-9)


@pytest.mark.parametrize("times", CONDITIONS[2:])
def test_resume_under_conditions_matches_uninterrupted_run(tmp_path, times):
    """A checkpoint restores the clock, links, outages and messages in transit."""
    problem = ag.problems.Tridiagonal(6, n_workers=5, noise=0.01)
    workers = ag.Virtual(times)
    for method in ("shuffled:wait=2", "ringmaster:max_delay=3,stop_stale=true"):
        folder = tmp_path / method.partition(":")[0]
        checkpoints = ag.Checkpoints(folder, steps=1)
        options = {"workers": workers, "seed": 2, "checkpoints": checkpoints}
        ag.train(problem, method, 0.01, until_time=9.0, **options)
        run = ag.train(problem, method, 0.01, until_time=20.0, resume=True, **options)
        whole = simulate(method, times, n_workers=5, until_time=20.0, seed=2)
        assert_array_equal(run.trace.step_times, whole.step_times)
        for name, actual, reference in zip(
            whole.jobs._fields, run.trace.jobs, whole.jobs, strict=True
        ):
            assert_array_equal(actual, reference, name)


def test_absences_survive_save_and_load(tmp_path):
    trace = simulate("random", "exponential+outages:uptime=5", n_workers=3, until_time=50.0)
    assert trace.absences.worker.size
    loaded = Trace.load(trace.save(tmp_path / "trace"))
    assert loaded.equals(trace)
    assert not loaded.equals(simulate("random", "exponential", n_workers=3, until_time=50.0))


def test_trace_equality_ignores_times_label():
    """`simulate` needs the model size; training derives it from 4 float64 values."""
    links = "linear+links:bandwidth=64"
    trace = simulate("pure", f"{links},size=32", n_workers=2, until_time=9.0)
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    run = ag.train(problem, "pure", 0.1, workers=ag.Virtual(links), until_time=9.0)
    assert run.trace.header.times != trace.header.times
    assert run.trace.equals(trace)


def test_availability_file_matches_scheduled_outages(tmp_path):
    path = tmp_path / "away.csv"
    path.write_text("worker,begin,end\n1,2.5,4\n0,1,\n")
    from_file = simulate("pure", (Fixed(), Availability(str(path))), n_workers=2, until_time=6.0)
    times = (Fixed(), ScheduledOutages((1, 0), (2.5, 1.0), (4.0, math.inf)))
    listed = simulate("pure", times, n_workers=2, until_time=6.0)
    for actual, reference in zip(from_file.jobs, listed.jobs, strict=True):
        assert_array_equal(actual, reference)


def test_times_strings_match_objects():
    parsed = parse_times("x", (Linear("sqrt"), Links(latency=0.5), Outages(uptime=7.0)))
    assert parsed == parse_times("x", parsed.label)
    assert parsed.label == "linear:scale=sqrt+links:latency=0.5+outages:uptime=7.0"
    more = parse_times("x", ("linear+links:latency=0.5", Phases(2.0)))
    assert isinstance(more, Conditions)
    assert parse_times("x", more.label) == more


@pytest.mark.parametrize(
    ("spec", "error"),
    [
        ("outages", r"is a condition and must follow a time model, as in linear\+outages"),
        ("linear+", "needs a part on each side"),
        (" ", "times must name a time model, such as 'linear', got ' '"),
        ("linear+fixed", "a condition must be a Condition"),
        ("linear+outage", "Did you mean 'outages'"),
        ("linear+outages+away", "both model outages"),
        ("linear+links:bandwidth=10", "a finite bandwidth requires size"),
        ("linear+links:latency=-1", "latency must be finite and >= 0, got -1"),
        ("linear+links:server_bandwidth=0", "server_bandwidth must be > 0"),
        ("linear+outages:uptime=0", "uptime must be > 0, got 0"),
        ("linear+mixture:share=2", r"share must lie in \[0, 1\], got 2"),
        ("linear+phases:factor=0", "factor must be"),
        ("linear+away:workers=5,begins=1", r"worker must be an integer in \[0, 1\], got 5"),
        ("linear+away:workers=0,begins=3,ends=2", "0 <= begin <= end, got 3 to 2"),
        ("linear+away:workers=0/1,begins=3/4/5", "of equal length"),
        ("linear+availability:path=none.csv", "none.csv cannot be read"),
    ],
)
def test_invalid_conditions_are_rejected(spec, error):
    with pytest.raises(AsgradError, match=error):
        simulate("pure", spec, n_workers=2, steps=3)


def test_all_workers_offline_is_an_error():
    with pytest.raises(AsgradError, match="all were permanently offline after 1 s"):
        simulate("pure", (Linear(), ScheduledOutages((0, 1), (0.5, 1.0))), n_workers=2, steps=30)


def test_time_limit_is_reached_while_waiting_for_offline_worker():
    """Worker 1 delivers at 1 s and 2 s and then fails, so `sync` waits for it forever."""
    spec = "fixed+away:workers=1,begins=2"
    problem, workers = ag.problems.Tridiagonal(3, n_workers=2), ag.Virtual(spec)
    simulated = simulate("sync", spec, n_workers=2, until_time=20)
    live = ag.train(problem, "sync", 0.1, workers=workers, until_time=20).trace
    assert simulated.step_times.tolist() == [1, 2]
    for trace in simulated, live:
        assert (trace.header.stopped_by, trace.header.end_time) == ("time", 20)
    assert_array_equal(rows(live), rows(simulated))


def test_outage_label_has_integer_workers():
    away = ag.times.ScheduledOutages((0, 3), (10, 20), (30, 40))
    assert away.label == "away:workers=0/3,begins=10.0/20.0,ends=30.0/40.0"
