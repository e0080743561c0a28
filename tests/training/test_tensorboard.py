"""TensorBoard logging."""

from __future__ import annotations

import builtins
import shutil

import pytest

from asgrad.errors import AsgradWarning
from asgrad.training.tensorboard import tensorboard_callback

pytestmark = pytest.mark.slow


def test_evaluations_are_logged_and_forwarded(tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    seen = []
    with tensorboard_callback(tmp_path, lambda *values: seen.append(values)) as log:
        log(0, 0.0, 2.0, 1.0)
        log(50, 0.5, 1.5, 0.25)
        log(80, 1.5, 1.25, 0.125, accuracy=0.75, test_loss=2.5)
    assert seen == [(0, 0.0, 2.0, 1.0), (50, 0.5, 1.5, 0.25), (80, 1.5, 1.25, 0.125)]
    events = EventAccumulator(str(tmp_path))
    events.Reload()

    def values(name: str) -> list[tuple[int, float]]:
        return [(e.step, e.value) for e in events.Scalars(name)]

    assert values("loss") == [(0, 2.0), (50, 1.5), (80, 1.25)]
    assert values("gradient norm") == [(0, 1.0), (50, 0.25), (80, 0.125)]
    assert values("accuracy") == [(80, 0.75)]
    assert values("test loss") == [(80, 2.5)]
    assert values("steps a second") == [(50, 100.0), (80, 30.0)]


def test_tensorboard_is_imported_before_run(tmp_path, monkeypatch):
    pytest.importorskip("tensorboard")
    loaded, load = [], builtins.__import__

    def recording_import(name, *more):
        loaded.append(name)
        return load(name, *more)

    monkeypatch.setattr(builtins, "__import__", recording_import)
    with tensorboard_callback(tmp_path):
        assert "tensorboard.summary.writer.record_writer" in loaded


def test_callback_is_unchanged_without_tensorboard(tmp_path, monkeypatch):
    monkeypatch.setattr("asgrad.training.tensorboard.find_spec", lambda name: None)

    def callback(*values):
        """Not called."""

    with tensorboard_callback(tmp_path / "logs", callback) as log:
        assert log is callback
    assert not (tmp_path / "logs").exists()


def test_file_as_folder_is_rejected(tmp_path, error_line):
    pytest.importorskip("tensorboard")
    (tmp_path / "logs").write_text("mine")
    assert "folder must be a directory, got the file" in error_line(
        lambda: tensorboard_callback(tmp_path / "logs").__enter__()
    )


def test_write_error_warns_once_and_run_continues(tmp_path):
    pytest.importorskip("tensorboard")
    seen = []
    with tensorboard_callback(tmp_path / "logs", lambda *values: seen.append(values)) as log:
        log(0, 0.0, 2.0, 1.0)
        shutil.rmtree(tmp_path / "logs")
        log(10, 0.1, 2.0, 1.0)  # the folder is recreated
        assert len(list((tmp_path / "logs").iterdir())) == 1
        shutil.rmtree(tmp_path / "logs")
        (tmp_path / "logs").write_text("in the way")
        with pytest.warns(
            AsgradWarning, match=r"TensorBoard logging is disabled and training continues: .*logs"
        ):
            log(50, 0.5, 1.5, 0.25)
        log(60, 0.6, 1.5, 0.25)
    assert [values[0] for values in seen] == [0, 10, 50, 60]
