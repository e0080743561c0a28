"""Independent bookkeeping of submitted and arrived jobs, to check a run's trace against."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from asgrad.trace import JobStatus
from asgrad.training import TrainingResult
from asgrad.training.workers.base import Job, Session


class Account:
    """Records every submitted job and arrival, and checks the server's job statuses against them.

    Pass `on_open` and `on_arrival` to `train`. The constructor's `on_arrival` is also called.
    """

    def __init__(self, n_workers: int, on_arrival: Callable[[Job], None] | None = None):
        self.given: list[Job] = []
        self.refused: list[Job] = []
        self.arrived: list[Job] = []
        self._n_workers, self._then = n_workers, on_arrival

    def on_open(self, session: Session) -> None:
        self._submit = session.submit
        session.submit = self.submit  # type: ignore[method-assign]

    def submit(self, job: Job, x: Any) -> bool:
        self.given.append(job)
        taken: bool = self._submit(job, x)
        if not taken:
            self.refused.append(job)
        return taken

    def on_arrival(self, job: Job) -> None:
        self.arrived.append(job)
        if self._then:
            self._then(job)

    def check_now(self) -> int:
        """Check the statuses from `on_step`, and return the number of lost jobs."""
        keys = {(job.worker, job.draw) for job in self.given}
        assert len(keys) == len(self.given)
        assert len({id(job) for job in self.arrived}) == len(self.arrived)  # no job arrives twice
        arrived = {id(job) for job in self.arrived}
        ended = [job for job in self.given if id(job) not in arrived]
        assert all(
            job.status in (JobStatus.APPLIED, JobStatus.DROPPED, JobStatus.IN_FLIGHT)
            for job in self.arrived
        )
        assert not {JobStatus.APPLIED, JobStatus.DROPPED} & {job.status for job in ended}
        in_flight = [job for job in ended if job.status == JobStatus.IN_FLIGHT]
        assert len(in_flight) <= self._n_workers  # one per worker, for every built-in method
        return sum(job.status == JobStatus.LOST for job in ended)

    def check(self, run: TrainingResult, resumed: bool = False) -> None:
        """Check the trace of a finished run, skipping earlier jobs if it was `resumed`."""
        n_lost = self.check_now()
        jobs = run.trace.jobs
        given = {job.row for job in self.given}
        n_never_given = 0
        for row in range(run.trace.n_jobs):
            if row not in given and not resumed:  # cancelled immediately, or its worker was offline
                assert jobs.fate[row] in (JobStatus.CANCELLED, JobStatus.LOST)
                n_never_given += jobs.fate[row] == JobStatus.LOST
        for job in self.given:
            assert (jobs.worker[job.row], jobs.draw[job.row]) == (job.worker, job.draw)
            # a held gradient that a step used from the table
            assert jobs.fate[job.row] == job.status or (
                job.status == JobStatus.IN_FLIGHT and jobs.fate[job.row] == JobStatus.APPLIED
            )
        if len(run.failures) < 100 and not resumed:
            reported = {
                text.partition(":")[0] for text in run.failures if text.startswith("worker")
            }
            lost = [job for job in self.given if job.status == JobStatus.LOST]
            silent = {id(job) for job in self.refused}
            seen = {f"worker {j.worker}, draw {j.draw}" for j in lost if id(j) not in silent}
            assert seen == reported
        n_lost += n_never_given
        assert n_lost == int((jobs.fate == JobStatus.LOST).sum()) or resumed
