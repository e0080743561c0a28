"""A new kind of run needs only its declaration and one entry in the table."""

import pytest

from asgrad import _run_kinds
from asgrad._run_kinds import RunReader, load_run
from asgrad._runs.kind import RunKind
from asgrad.errors import AsgradError
from asgrad.training.verification import Verification
from cli.helpers import asgrad, get_error

COUNTER = RunKind("counter", "counter", "count", entries=("ticks",))


def count(path, n, resume=False):
    with COUNTER.open(path, resume=resume) as (folder, _):
        total = n + (load(folder) if resume else 0)
        (folder / "ticks").write_text("|" * total)
        COUNTER.create(folder, metadata={"total": total})
    return folder


def load(folder):
    return COUNTER.read_metadata(folder)["total"]


def verify(folder, build_problem):
    if len((folder / "ticks").read_text()) != load(folder):
        raise AsgradError("verify: the ticks differ.")
    return Verification([load(folder)])


@pytest.fixture(autouse=True)
def table(monkeypatch, tmp_path):
    reader = RunReader(COUNTER, load, verify, has_trace=False)
    monkeypatch.setattr(_run_kinds, "READERS", [*_run_kinds.READERS, reader])
    monkeypatch.chdir(tmp_path)


def test_new_kind_resumes_loads_and_verifies(tmp_path):
    run = count(tmp_path / "run", 2)
    assert load_run(count(run, 3, resume=True)) == 5
    assert asgrad("show", run).stdout.strip() == "5"
    assert "the model of step 5" in asgrad("verify", run).stdout
    assert "have no trace" in get_error("replay", str(run))
    (run / "ticks").write_text("|")
    assert "the ticks differ" in get_error("verify", str(run))


def test_new_kind_is_locked(tmp_path, error_line):
    run = count(tmp_path / "run", 2)
    with COUNTER.open(run, resume=True):
        assert "another process is using" in error_line(lambda: count(run, 1, resume=True))
    assert load(count(run, 1, resume=True)) == 3


def test_new_kind_destroys_nothing(tmp_path, error_line):
    run, notes = count(tmp_path / "run", 2), tmp_path / "mine" / "notes.txt"
    notes.parent.mkdir()
    notes.write_text("mine")
    assert "already holds a run" in error_line(lambda: count(run, 1))
    assert "is not an asgrad counter" in error_line(lambda: count(notes.parent, 1))
    assert "nothing to resume" in error_line(lambda: count(tmp_path / "none", 1, resume=True))
    (run / "ticks").unlink()
    (run / "ticks").symlink_to(notes)
    assert "is a symbolic link" in error_line(lambda: count(run, 1, resume=True))
    assert (notes.read_text(), load(run)) == ("mine", 2)


def test_default_names_are_numbered_and_unused_folders_removed(tmp_path):
    with pytest.raises(KeyboardInterrupt), COUNTER.open(None):
        raise KeyboardInterrupt
    assert list(tmp_path.iterdir()) == []
    assert [count(None, 1).as_posix() for _ in range(2)] == ["runs/count", "runs/count-2"]
