"""The event log: spilling to files, reapplying, and segments in checkpoints."""

from __future__ import annotations

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.simulation.state_storage import StateStorage
from asgrad.errors import AsgradError
from asgrad.training import checkpoint, checkpoint_log, event_log
from asgrad.training.checkpoint import list_checkpoints, load_newest
from asgrad.training.checkpoint_log import SegmentStore, read_segments
from asgrad.training.event_log import LogChunk
from asgrad.training.server.events import reapply_events
from asgrad.training.server.server import ParameterServer
from asgrad.training.server.updates import ModelUpdater
from asgrad.training.shared_memory.buffers import JOB_DTYPE

pytestmark = pytest.mark.slow

N_WORKERS = 4


def run_server(method: ag.Method, n_arrivals: int) -> ParameterServer:
    """Return a server after `n_arrivals` zero gradients, always of the oldest job."""
    problem = ag.problems.Quadratic(np.ones(2), n_workers=N_WORKERS)
    method_init = method.begin(N_WORKERS, 0)
    updater = ModelUpdater(problem, ag.recipes.Parts(), method_init, np.ones(2), 0.5, "float64", {})
    server = ParameterServer(method, method_init, N_WORKERS, updater)
    jobs = list(server.start(0.0).assigned)
    for arrival_time in range(1, n_arrivals + 1):
        jobs += server.arrive(jobs.pop(0), np.zeros((2, 1)), float(arrival_time)).assigned
        jobs = [job for job in jobs if server.expects(job)]
    return server


def columns(chunks: list[LogChunk]) -> list[np.ndarray]:
    """Return the concatenated events and decisions."""
    return [np.concatenate(column) for column in zip(*(p.arrays() for p in chunks), strict=True)]


@pytest.fixture
def short_pages(monkeypatch):
    """Use pages of seven events and keep one in memory."""
    monkeypatch.setattr(event_log, "_CHUNK", 7)
    monkeypatch.setattr(event_log, "_IN_MEMORY", 1)


@pytest.mark.parametrize("method", [ag.methods.Pure(), ag.methods.Ringleader()])
def test_spilled_log_matches_in_memory_log(method, short_pages, monkeypatch):
    spilled = run_server(method, 100)
    in_files = [chunk.spool is not None for chunk in spilled.event_log.chunks()]
    assert sum(in_files) == len(in_files) - 2
    monkeypatch.undo()
    reference = run_server(method, 100)
    assert len(reference.event_log.chunks()) == 1
    for actual, expected in zip(
        columns(spilled.event_log.chunks()), columns(reference.event_log.chunks()), strict=True
    ):
        assert actual.tobytes() == expected.tobytes()
    for actual, expected in zip(spilled.tables()[:2], reference.tables()[:2], strict=True):
        for array, expected_array in zip(actual, expected, strict=True):
            np.testing.assert_array_equal(array, expected_array)


def test_full_disk_keeps_pages_in_memory(short_pages, monkeypatch):

    def full():
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(event_log.tempfile, "TemporaryFile", full)
    server = run_server(ag.methods.Pure(), 100)
    assert all(chunk.spool is None for chunk in server.event_log.chunks())
    assert server.tables().n_steps == 100


def test_chunks_are_unchanged_by_later_writes():
    server = run_server(ag.methods.Pure(), 10)
    chunks = server.event_log.chunks()
    before = [column.copy() for column in columns(chunks)]
    for arrival_time in range(11, 20):
        server.arrive(server.jobs_in_flight()[0], np.zeros((2, 1)), float(arrival_time))
    for actual, expected in zip(columns(chunks), before, strict=True):
        assert actual.tobytes() == expected.tobytes()
    assert server.event_log.n_events == 20  # the start event plus 19 arrivals


def test_changed_decision_is_detected():

    class Own(ag.Method):
        name = "own"

        def start(self, server):
            for worker in range(server.n_workers):
                server.assign(worker)

        def arrive(self, server, worker, read_step):
            server.apply(0.5)
            server.take_step()
            server.assign(worker)

    for method in (ag.methods.Pure(), Own()):
        server = run_server(method, 30)
        events, decisions = columns(server.event_log.chunks())

        def repeats(events, decisions, method=method):
            method_init = method.begin(N_WORKERS, 0)
            storage = StateStorage(method_init, N_WORKERS, record=False)
            return reapply_events(
                storage, method_init, [LogChunk.from_arrays(events, decisions)], decide=True
            )

        assert repeats(events.copy(), decisions.copy())
        for table, field, value in (
            (decisions, "weight", 0.25), (decisions, "target", 3), (decisions, "code", 1),
            (events, "n_said", 2),
            (events, "row", 1), (events, "worker", 99), (events, "kind", 77),
        ):  # fmt: skip
            changed = [column.copy() for column in (events, decisions)]
            array = changed[0] if table is events else changed[1]
            array[field][-1] = value
            assert not repeats(*changed), field


def train(folder, steps: int, **options) -> ag.TrainingResult:
    problem = ag.problems.Quadratic(np.ones(3), n_workers=N_WORKERS)
    return ag.train(
        problem, ag.methods.Random(), 0.1, workers=ag.Virtual("linear"), steps=steps,
        checkpoints=ag.Checkpoints(folder, steps=10), evaluate_every=None, **options,
    )  # fmt: skip


def segments(folder) -> list[str]:
    return sorted(path.name for path in (folder / "journal").iterdir())


def edges(written) -> list[list[int]]:
    """Return the event range of each segment."""
    return [[int(edge) for edge in name[:25].split("-")] for name, *_ in written]


def read(folder, written) -> bytes:
    chunks = read_segments(folder, written, event_log.EVENT_DTYPE)
    return b"".join(column.tobytes() for column in columns(chunks))


def test_only_short_last_segment_is_rewritten(tmp_path, short_pages, monkeypatch):
    monkeypatch.setattr(checkpoint_log, "_MIN_SEGMENT_EVENTS", 25)
    files = SegmentStore(tmp_path, [])
    actual = []
    for n_arrivals in (9, 19, 39, 39, 49, 99):  # the start is one more event
        chunks = run_server(ag.methods.Ringleader(), n_arrivals).event_log.chunks()
        written = files.write(chunks)
        actual.append(edges(written))
        assert read(tmp_path, written) == b"".join(c.tobytes() for c in columns(chunks))
    assert actual == [
        [[0, 10]], [[0, 20]], [[0, 40]], [[0, 40]], [[0, 40], [40, 50]], [[0, 40], [40, 100]],
    ]  # fmt: skip
    files.prune({name for name, *_ in written})
    assert segments(tmp_path) == [name for name, *_ in written]


def test_deleted_segments_are_rewritten(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_log, "_MIN_SEGMENT_EVENTS", 5)
    files = SegmentStore(tmp_path, [])
    for n_arrivals in (9, 19):
        written = files.write(run_server(ag.methods.Pure(), n_arrivals).event_log.chunks())
    assert edges(written) == [[0, 10], [10, 20]]
    (tmp_path / "journal" / written[0][0]).unlink()
    chunks = run_server(ag.methods.Pure(), 29).event_log.chunks()
    written = files.write(chunks)
    assert edges(written) == [[0, 30]]
    assert read(tmp_path, written) == b"".join(c.tobytes() for c in columns(chunks))


def test_failed_segment_write_leaves_no_file(tmp_path, monkeypatch):

    def cut_off(path, arrays):
        path.write_bytes(b"half")
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(checkpoint_log, "write_arrays", cut_off)
    with pytest.raises(AsgradError, match="No space left"):
        SegmentStore(tmp_path, []).write(run_server(ag.methods.Pure(), 9).event_log.chunks())
    assert list((tmp_path / "journal").iterdir()) == []


def test_damaged_segment_falls_back_to_previous_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_log, "_MIN_SEGMENT_EVENTS", 5)
    reference = train(tmp_path / "whole", 120)
    train(tmp_path, 100)
    newest = tmp_path / "journal" / segments(tmp_path)[-1]
    content = bytearray(newest.read_bytes())
    content[-3] ^= 4
    newest.write_bytes(content)
    older = len(list_checkpoints(tmp_path))
    with pytest.warns(checkpoint.CheckpointWarning, match="Setting it aside"):
        run = train(tmp_path, 120, resume=True)
    assert older == 2
    assert run.trace.equals(reference.trace)


@pytest.mark.parametrize("workers", [ag.Virtual("linear"), ag.SharedMemory(scheme="locked")])
def test_long_log_is_spilled_before_resume(workers, short_pages, tmp_path):
    problem, checkpoints = (
        ag.problems.Tridiagonal(3, n_workers=2, noise=0.1),
        ag.Checkpoints(tmp_path),
    )
    ag.train(problem, "pure", 0.1, workers=workers, steps=50, checkpoints=checkpoints)
    events = event_log.EVENT_DTYPE if isinstance(workers, ag.Virtual) else JOB_DTYPE
    assert load_newest(tmp_path, events=events)[1][-1].spool is not None
    run = ag.train(
        problem, "pure", 0.1, workers=workers, steps=80, checkpoints=checkpoints, resume=True
    )
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.1).models[:, 0], run.model)


def test_plan_resize_keeps_held_versions(monkeypatch):
    """One worker has a delay of 1500 steps, and the plan is reallocated every 3."""
    monkeypatch.setattr("asgrad.training.server.updates.STEPS_AHEAD", 3)
    problem, workers = ag.problems.Tridiagonal(3, n_workers=2), ag.Virtual("fixed:scale=1/1500")
    recipe = "pure+delay-compensation+cosine:length=4000"
    run = ag.train(problem, recipe, 0.01, workers=workers, steps=3100, evaluate_every=None)
    np.testing.assert_array_equal(ag.replay(run.trace, problem, 0.01).models[:, 0], run.model)
