"""Tests in unusual environments: read-only folders, closed streams, CPU limits and signals."""

from __future__ import annotations

import errno
import io
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import warnings
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from numba.core.caching import FunctionCache, IndexDataCacheFile

from asgrad import kernels
from asgrad._base.system import cpu_count
from asgrad.cli import entry as process
from asgrad.cli import main
from asgrad.engine.replay.replay import resolve_threads
from asgrad.kernels import cache as code_cache
from asgrad.training.supervisor import stop_on_ctrl_c

pytestmark = pytest.mark.slow

FOLDER = Path(kernels.__file__).parents[1]


@pytest.fixture
def closed(monkeypatch, tmp_path):
    """Make Numba's cache locations unwritable, and return the temporary directory."""
    unwritable = [FOLDER, tmp_path / "home"]
    writable = code_cache._is_writable

    def is_writable(folders):
        folders = list(folders)
        return not any(f.is_relative_to(o) for f in folders for o in unwritable) and writable(
            folders
        )

    monkeypatch.setattr(code_cache, "_is_writable", is_writable)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setenv("NUMBA_CACHE_DIR", "/proc/nothing")
    monkeypatch.setattr(code_cache.tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(code_cache.numba.config, "reload_config", lambda: None)
    return tmp_path


def test_read_only_install_gets_private_cache(closed):
    code_cache.ensure_cache_folder()
    folder = Path(os.environ["NUMBA_CACHE_DIR"])
    assert folder == closed / f"asgrad-numba-{os.getuid()}"
    assert folder.stat().st_mode & 0o777 == 0o700
    code_cache.ensure_cache_folder()  # as in the next process
    assert os.environ["NUMBA_CACHE_DIR"] == str(folder)


@pytest.mark.parametrize("prepared", ["link", "open", "file", "somebody else's"])
def test_untrusted_cache_folder_is_not_used(prepared, closed, monkeypatch):
    """Cached code is executed, so others must not be able to write it."""
    folder = closed / f"asgrad-numba-{os.getuid()}"
    if prepared == "link":
        (closed / "elsewhere").mkdir(mode=0o700)
        folder.symlink_to(closed / "elsewhere")
    elif prepared == "file":
        folder.write_text("")
    else:
        folder.mkdir(mode=0o700)
    if prepared == "open":
        folder.chmod(0o770)
    if prepared == "somebody else's":
        uid = os.getuid()
        folder.rename(closed / f"asgrad-numba-{uid + 1}")
        monkeypatch.setattr(os, "getuid", lambda: uid + 1)
    code_cache.ensure_cache_folder()
    assert os.environ["NUMBA_CACHE_DIR"] == "/proc/nothing"


def test_writable_standard_cache_folder_is_used(closed, monkeypatch):
    folder = closed / "cache"
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(folder))
    code_cache.ensure_cache_folder()
    assert os.environ["NUMBA_CACHE_DIR"] == str(folder)
    monkeypatch.delenv("NUMBA_CACHE_DIR")
    monkeypatch.setenv("XDG_CACHE_HOME", str(closed / "users"))
    code_cache.ensure_cache_folder()
    assert "NUMBA_CACHE_DIR" not in os.environ
    monkeypatch.undo()
    assert code_cache._is_writable([FOLDER / "__pycache__"])  # true in the test environment


_DOUBLE = """
from numba import types
from asgrad.kernels import compiled

@compiled(types.int64(types.int64))
def double(n):
    return 2 * n
"""


def test_missing_or_damaged_cache_only_causes_recompilation(tmp_path, monkeypatch):
    source = tmp_path / "double.py"
    source.write_text(_DOUBLE)

    def hits() -> int:
        names: dict[str, Any] = {"__name__": "double", "__file__": str(source)}
        exec(compile(_DOUBLE, source, "exec"), names)
        assert names["double"](21) == 42
        return sum(names["double"]._dispatcher._cache_hits.values())

    monkeypatch.setattr(code_cache.numba.config, "CACHE_DIR", str(tmp_path / "cache"))
    with monkeypatch.context() as patch:
        patch.setattr(FunctionCache._impl_class, "_locator_classes", [])
        assert hits() == 0
        assert hits() == 0
    assert hits() == 0
    assert hits() == 1
    for ending in ("*.nbi", "*.nbc"):
        (path,) = (tmp_path / "cache").rglob(ending)
        path.write_bytes(path.read_bytes()[:20])
        assert hits() == 0
        assert hits() == 1

    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    shutil.rmtree(tmp_path / "cache")
    with monkeypatch.context() as patch:
        patch.setattr(IndexDataCacheFile, "_save_data", full)
        assert hits() == 0
    assert hits() == 0


_BOTH = _DOUBLE.replace(
    "(types.int64(types.int64))", "([types.int64(types.int64), types.f8(types.f8)])"
)


@pytest.fixture
def doubled(tmp_path, monkeypatch):
    """A function that compiles or loads `double` for integers and floats."""
    source = tmp_path / "double.py"
    source.write_text(_BOTH)
    monkeypatch.setattr(code_cache.numba.config, "CACHE_DIR", str(tmp_path / "cache"))

    def doubled() -> Any:
        names: dict[str, Any] = {"__name__": "double", "__file__": str(source)}
        exec(compile(_BOTH, source, "exec"), names)
        names["double"].ensure_compiled()
        return names["double"]

    return doubled


def test_cache_entry_with_wrong_signature_is_recompiled(doubled, tmp_path):
    """Concurrent writers can leave the same file under two index entries."""
    assert not doubled()._dispatcher._cache_hits
    one, other = sorted((tmp_path / "cache").rglob("*.nbc"))
    shutil.copy(one, other)
    loaded = [doubled() for _ in range(3)]
    for double in loaded:
        assert [type(double(n)) for n in (21, 1.5)] == [int, float]
    assert sum(loaded[-1]._dispatcher._cache_hits.values()) == 2  # the cache is repaired


def test_concurrent_cache_writers_are_serialized(doubled, monkeypatch):
    """The second writer starts after the first has chosen its file name."""
    double = doubled()
    double._dispatcher._cache.flush()
    caches = [code_cache.CodeCache(double.py_func) for _ in range(2)]
    finished = threading.Event()
    save = IndexDataCacheFile._save_index

    def save_late(file, entries):
        if file is caches[0]._cache_file:
            other.start()
            finished.wait(0.2)  # times out, because the lock blocks the second writer
        save(file, entries)

    def write_other():
        caches[1].save_overload(second.signature, second)
        finished.set()

    first, second = double.overloads.values()
    other = threading.Thread(target=write_other)
    with monkeypatch.context() as patch:
        patch.setattr(IndexDataCacheFile, "_save_index", save_late)
        caches[0].save_overload(first.signature, first)
        other.join()
    assert sum(doubled()._dispatcher._cache_hits.values()) == 2


def test_only_needed_kernels_are_compiled():
    script = """
    import asgrad as ag
    ag.compare, ag.train, ag.problems, ag.encoders
    from asgrad.kernels.decorators import Kernel
    import gc
    def made():
        found = [f for f in gc.get_objects() if isinstance(f, Kernel) and f.overloads]
        print(*sorted(f"{f.__module__}.{f.__name__}" for f in found))
    made()
    ag.simulate("pure", "poisson", n_workers=2, steps=3, record=False)
    made()
    """
    code = "\n".join(line[4:] for line in script.splitlines())
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    at_import, after_run = done.stdout.splitlines()
    assert at_import == ""
    assert [name.rpartition(".")[0] for name in after_run.split()] == [
        "asgrad.engine.simulation.event_loop",
        "asgrad.methods.pure",
        "asgrad.times.distributions",
    ]


def test_disabled_jit_is_rejected(monkeypatch, error_line):
    monkeypatch.setattr(code_cache.numba.config, "DISABLE_JIT", 1)
    assert "NUMBA_DISABLE_JIT: must be 0 or unset" in error_line(
        kernels.decorators._check_jit_enabled
    )


def test_default_threads_respect_affinity(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {1}, raising=False)
    assert resolve_threads("replay", None) == cpu_count() == 1


def run_here(monkeypatch, *arguments: str) -> int:
    """Run the command line in this process; return its exit code."""
    monkeypatch.setattr(sys, "argv", ["asgrad", *arguments])
    with pytest.raises(SystemExit) as ended:
        main()
    return int(ended.value.code or 0)


@pytest.mark.parametrize("encoding", ["cp1252", "ascii", "utf-8"])
def test_output_works_in_any_encoding(encoding, monkeypatch):
    """Unsupported characters are replaced one for one, which keeps columns aligned."""
    raw = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(raw, encoding))
    monkeypatch.setattr(sys, "stderr", io.TextIOWrapper(io.BytesIO(), encoding))
    process._prepare_streams()
    print("‖∇f‖ τ_max γ→0 \udcff ☃", file=sys.stdout, flush=True)
    if encoding == "utf-8":
        assert raw.getvalue().decode() == "‖∇f‖ τ_max γ→0 ? ☃\n"
    else:
        assert raw.getvalue() == b"|Df| t_max y>0 ? ?\n"


def test_warning_is_printed_as_one_line(monkeypatch, capsys):
    from asgrad.cli import app

    def warn() -> int:
        warnings.warn("this is\nodd", stacklevel=1)
        return 0

    monkeypatch.setattr(app, "run", warn)
    with warnings.catch_warnings():
        warnings.simplefilter("default")
        assert run_here(monkeypatch) == 0
        assert capsys.readouterr().err == "asgrad: warning: this is odd\n"
        warnings.simplefilter("error")
        assert run_here(monkeypatch) == 2
        assert capsys.readouterr().err == "asgrad: this is odd\n"


def test_swallowed_interrupt_is_raised_later(monkeypatch, capsys):
    """Python cannot propagate KeyboardInterrupt out of a callback from compiled code."""
    from asgrad.cli import app

    class Lost:
        def __del__(self) -> None:
            raise KeyboardInterrupt

    def lose() -> int:
        Lost()
        time.sleep(20)
        return 0

    monkeypatch.setattr(app, "run", lose)
    before = signal.getsignal(signal.SIGINT)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert run_here(monkeypatch) == 130
    finally:
        signal.signal(signal.SIGINT, before)
    assert capsys.readouterr().err == "asgrad: interrupted.\n"


def _run(script: str, **options) -> subprocess.CompletedProcess:
    """Run a shell script in which $ASGRAD is the asgrad command."""
    environment = {**os.environ, "ASGRAD": f"{sys.executable} -m asgrad"}
    return subprocess.run(
        ["bash", "-c", script], capture_output=True, text=True, env=environment, **options
    )


@pytest.mark.long
def test_closed_or_full_streams_are_handled(tmp_path):
    """A broken pipe is silent, and a full disk gives a one-line error."""
    script = """
    $ASGRAD --help | true; echo "left ${PIPESTATUS[0]}" >&2
    $ASGRAD --version <&- >&-; echo "closed $?" >&2
    $ASGRAD nonsense 2>&-; echo "silent $?" >&2
    $ASGRAD --help >/dev/full; echo "full $?" >&2
    """
    done = _run(script)
    assert done.stdout == ""
    assert done.stderr.splitlines() == [
        "left 1",
        "closed 0",
        "silent 2",
        "asgrad: No space left on device.",
        "full 2",
    ]


@pytest.mark.long
def test_working_directory_does_not_shadow_modules(tmp_path):
    for name in ("random", "csv", "email", "numpy", "typer", "trace"):
        (tmp_path / f"{name}.py").write_text("raise RuntimeError('not ours')\n")
    done = _run("$ASGRAD methods | tail -1; $ASGRAD show nowhere; echo $?", cwd=tmp_path)
    assert done.stdout.splitlines()[-1] == "2"
    assert done.stderr == "asgrad: no asgrad run found at nowhere.\n"


def test_ctrl_c_during_startup_prints_one_line(tmp_path):
    script = """
    import sys, signal, threading, time
    signal.signal(signal.SIGINT, signal.default_int_handler)
    at = sys.argv.pop(1)
    class Interrupts:
        def find_spec(self, name, path, target=None):
            if name == at:
                signal.raise_signal(signal.SIGINT)
    sys.meta_path.insert(0, Interrupts())
    from asgrad.cli import main
    main()
    """
    (tmp_path / "start.py").write_text("\n".join(line[4:] for line in script.splitlines()))
    modules = ["asgrad.cli.entry", "typer", "numba", "asgrad.engine.simulation.event_loop"]
    results = {}
    for module in modules:
        done = subprocess.run(
            [sys.executable, "start.py", module, "simulate", "pure"],
            cwd=tmp_path, capture_output=True, text=True,
        )  # fmt: skip
        results[module] = done.returncode, done.stdout, done.stderr
    expected = 130, "", "asgrad: interrupted.\n"
    assert results == dict.fromkeys(modules, expected), json.dumps(results, indent=1)


def test_ignored_sigint_stays_ignored():
    """Shell scripts start background jobs with SIGINT ignored."""
    run = SimpleNamespace(interrupted=False)
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with stop_on_ctrl_c(run):
            signal.raise_signal(signal.SIGINT)
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGINT, before)
    assert not run.interrupted
