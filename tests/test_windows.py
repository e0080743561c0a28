"""What differs on Windows: encodings, quotes, held files, path lengths, signals and exit codes.

These tests imitate Windows on any system. `make test-windows` runs the main commands under Wine.
"""

import ast
import ctypes
import io
import os
import shlex
import signal
import sys
import time
from contextlib import closing, redirect_stdout
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad._base import files
from asgrad._base.console import make_console
from asgrad._base.encoding import fit_encoding
from asgrad._base.shell import join_command, quoted
from asgrad.cli import entry
from asgrad.experiments.comparison.storage.files import slug
from asgrad.experiments.comparison.views.table import print_comparison
from asgrad.serving.server import script_copies
from asgrad.training.workers.ray.shared_memory import SlotPool
from cli.helpers import asgrad

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
LONG_RECIPE = "ringmaster:max_delay=8,stop_stale=true+top-k:share=0.25,feedback=true+heavy-ball"


def open_stream(encoding="cp1252"):
    return io.TextIOWrapper(io.BytesIO(), encoding, write_through=True)


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [
        ("utf-8", "‖∇f‖² ≤ 3× Δσ für ✓"),
        ("cp1252", "|Df|² < 3× Ds für ?"),
        ("ascii", "|Df|2 < 3x Ds fur ?"),
    ],
)
def test_only_missing_characters_are_replaced(encoding, expected):
    assert fit_encoding("‖∇f‖² ≤ 3× Δσ für ✓", open_stream(encoding)) == expected


@pytest.mark.parametrize("encoding", ["cp1252", "cp437", "cp1251"])
def test_results_print_to_a_redirected_stdout(encoding):
    problem = ag.problems.Quadratic([0.5, 1.0], n_workers=2)
    run = ag.train(problem, "pure", 0.01, workers=ag.Virtual("linear"), steps=20)
    comparison = ag.compare(problem, "linear", "pure", stepsizes=[0.1], until_time=9, seeds=1)
    with redirect_stdout(open_stream(encoding)) as stream:
        print(run, comparison, [comparison], ag.report.table_text(comparison))
        print_comparison(make_console(), comparison)
    assert "Df" in stream.buffer.getvalue().decode(encoding)
    assert "‖∇f‖" in str(run)


def test_every_str_method_is_printable():
    unprotected = [
        f"{path.name}:{node.lineno}"
        for path in (ROOT / "src/asgrad").rglob("*.py")
        if "cli" not in path.parts[-3:] and path.name != "errors.py"  # their streams never fail
        if "def __str__" in (source := path.read_text("utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef) and node.name == "__str__"
        if "printable" not in map(ast.unparse, node.decorator_list)
    ]
    assert unprotected == []


def run_copies(code, *cases):
    """Run a copy of `code` for each value of `CASE`; return the exit codes and the log."""
    code = f"import os; CASE = os.environ['CASE']\n{code}"
    environments = [{**os.environ, "PYTHONIOENCODING": "cp1252", "CASE": case} for case in cases]
    lines = []
    copies = script_copies.ScriptCopies([sys.executable, "-c", code], environments, lines.append)
    with closing(copies):
        deadline = time.monotonic() + 120
        while copies.n_running and time.monotonic() < deadline:
            time.sleep(0.01)
    return copies.exit_codes, lines


@pytest.mark.parametrize(("encoding", "text"), [("utf-8", "✓ für"), ("cp1252", "? für")])
def test_a_copy_prints_any_character(encoding, text):
    with redirect_stdout(open_stream(encoding)) as stream:
        assert run_copies(r"print('\u2713 f\xfcr')", "") == ({0: 0}, [])
    assert stream.buffer.getvalue().decode(encoding) == f"[worker 0] {text}\n"


def test_a_killed_copy_is_restarted_although_its_exit_code_is_that_of_an_error(monkeypatch):
    monkeypatch.setattr(script_copies, "_HAS_SIGNALS", False)
    monkeypatch.setattr(script_copies, "_MAX_RESTARTS", 1)
    code = "from asgrad.serving.running_marker import mark_running; mark_running()\n"
    code += "os._exit(1) if CASE == 'killed' else 1 / 0"  # taskkill /F also gives the code 1
    exit_codes, lines = run_copies(code, "error", "killed")
    assert exit_codes == {0: 1, 1: 1}
    assert lines == ["worker 1 was killed with exit code 1; restarting it"]


@pytest.mark.parametrize(
    ("word", "expected"),
    [
        (r"C:\runs\train-2", r"C:\runs\train-2"),
        (r"C:\My Runs\a", r'"C:\My Runs\a"'),
        ("My Runs\\", r'"My Runs\\"'),
        ("ringmaster:max_delay=4|8", '"ringmaster:max_delay=4|8"'),
        ('from-table:path="a&b.csv"', '"from-table:path=""a&b.csv"""'),
        ("it's", '"it\'s"'),
        ("", '""'),
    ],
)
def test_words_are_quoted_for_the_shell_of_the_system(word, expected, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        on_windows = quoted(word)
        patch.setattr(sys, "platform", "darwin")
        elsewhere = join_command(["asgrad", word])
    assert on_windows == expected
    assert shlex.split(elsewhere) == ["asgrad", word]


def test_ctrl_c_is_sent_again_without_killing_the_process(monkeypatch):
    received = []
    previous = signal.signal(signal.SIGINT, lambda number, frame: received.append(number))
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        patch.setattr(os, "kill", lambda *_: received.append("terminated"))
        entry._send_ctrl_c()
    signal.signal(signal.SIGINT, previous)
    assert received == [signal.SIGINT]


def test_shared_gradient_buffers_are_unavailable_instead_of_failing(monkeypatch):
    def load_library(name, **options):
        raise TypeError("argument of type 'NoneType' is not iterable")

    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(ctypes, "CDLL", load_library)
    monkeypatch.setattr(sys, "platform", "win32")
    with pytest.raises(OSError, match="Linux"):  # on this error the session sends through Ray
        SlotPool(50_000, "float64")


def hold_files(monkeypatch, n_failures, winerror=32):
    """Make the first `n_failures` renames of each path fail; return the list of attempts."""
    attempts = []

    def hold(rename):
        def held(source, target):
            attempts.append(source)
            if attempts.count(source) <= n_failures:
                error = PermissionError(13, "The file is in use")
                error.winerror = winerror
                raise error
            rename(source, target)

        return held

    monkeypatch.setattr(files, "_RETRY_PAUSES", [0, 0, 0])
    monkeypatch.setattr(os, "rename", hold(os.rename))
    monkeypatch.setattr(os, "replace", hold(os.replace))
    return attempts


def test_a_run_is_saved_while_a_scanner_holds_its_files(tmp_path, monkeypatch):
    train = ["train", "--data", "breast-cancer", "--on", "virtual", "--workers", "2", "--out", "r"]
    assert asgrad(*train, "--steps", "5", cwd=tmp_path).returncode == 0
    attempts = hold_files(monkeypatch, 2)
    result = asgrad("train", "--resume", "r", "--steps", "9", cwd=tmp_path)
    assert result.returncode == 0
    assert "in use" not in result.stderr
    assert len(set(attempts)) > 3
    assert ag.Trace.load(tmp_path / "r/trace").n_steps == 9


@pytest.mark.parametrize(("winerror", "n_attempts"), [(5, 4), (None, 1)])
def test_a_rename_that_keeps_failing_loses_nothing(winerror, n_attempts, tmp_path, monkeypatch):
    files.write_text(tmp_path / "a", "old")
    attempts = hold_files(monkeypatch, 99, winerror)
    with pytest.raises(PermissionError):
        files.write_text(tmp_path / "a", "new")
    assert len(attempts) == n_attempts
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


@pytest.mark.usefixtures("no_figures")
def test_a_sweep_has_short_paths_and_opens_with_the_long_ones_of_a_release(tmp_path, monkeypatch):
    paths, flush, replace = [], files.flush, os.replace
    monkeypatch.setattr("asgrad._base.atomic_folders.fsync", paths.append)
    monkeypatch.setattr(files, "flush", lambda path: (paths.append(path), flush(path)))
    monkeypatch.setattr(os, "replace", lambda old, new: (paths.append(old), replace(old, new)))
    varied = ["workers=2", "regularization=0.001", "times=exponential", "batch_size=32"]
    result = asgrad(
        *["sweep", "--data", "breast-cancer", "--lr", "0.1", "--until-time", "5", "--seeds", "1"],
        *["--split", "iid", "--methods", LONG_RECIPE, "--out", "runs/sweep"],
        *(f"--vary={setting}" for setting in varied),
        cwd=tmp_path,
    )
    assert result.returncode == 0, result.stderr
    lengths = [len(str(tmp_path / path)) - len(str(tmp_path)) for path in paths]
    assert 150 < max(lengths) <= 259 - 70

    folder = tmp_path / "runs/sweep"
    (before,) = ag.Sweep.load(folder).points
    step_times = {key: trace.step_times for key, trace in before.comparison.traces.items()}
    (point,) = folder.glob("points/*")
    for method, seed in step_times:
        traces = point / "comparison/traces"
        (traces / f"{slug(method)}-seed{seed}").rename(traces / f"{slug(method, 80)}-seed{seed}")
    point.rename(point.with_name("_".join(f"{k}={v}" for k, v in before.settings.items())))
    (after,) = ag.Sweep.load(folder).points
    for key, expected in step_times.items():
        np.testing.assert_array_equal(after.comparison.traces[key].step_times, expected)
