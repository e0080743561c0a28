"""Tests of locks and saving under the rules of NFS and Windows, which are emulated."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from asgrad._base.atomic_folders import (
    FolderKind,
    copy_folder,
    move_user_files,
    new_folder,
    remove_stale_temporaries,
    reserve_free_name,
)
from asgrad._base.files import write_text
from asgrad._base.locks import LOCK_FILES, locked, locked_entries
from asgrad._runs.folder import lock_folder

pytestmark = pytest.mark.slow

fcntl = pytest.importorskip("fcntl")

BOX = FolderKind("box", lambda folder: (folder / "box").is_file(), ("box",))
OTHER_MACHINE = """
import fcntl, os, stat, sys
from pathlib import Path
from asgrad._base.atomic_folders import remove_stale_temporaries, reserve_free_name
from asgrad._base.locks import locked

flock = fcntl.flock  # NFS does not share the locks of folders between machines
fcntl.flock = lambda fd, how: None if stat.S_ISDIR(os.fstat(fd).st_mode) else flock(fd, how)
root = Path(sys.argv[1])
remove_stale_temporaries(root)
with locked(root / "working", wait=False) as held:
    print(held, reserve_free_name(root / "train").name, flush=True)
    sys.stdin.read()
"""


def start_other_machine(root):
    """Start a process that sees this one's locks on files, but not those on folders."""
    command = [sys.executable, "-c", OTHER_MACHINE, str(root)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def test_locks_hold_across_machines(tmp_path):
    (tmp_path / "working").mkdir()
    with (
        lock_folder(tmp_path / "working"),
        new_folder(reserve_free_name(tmp_path / "train"), BOX) as new,
    ):
        assert start_other_machine(tmp_path).communicate()[0] == "False train-2\n"
        write_text(new / "box", "result")
    assert (tmp_path / "train" / "box").read_text() == "result"
    assert sorted(os.listdir(tmp_path)) == ["train", "working"]


def test_locks_of_killed_process_are_released_and_removed(tmp_path):
    (tmp_path / "working").mkdir()
    with start_other_machine(tmp_path) as process:
        assert process.stdout.readline() == "True train\n"
        remove_stale_temporaries(tmp_path)
        with locked(tmp_path / "working", wait=False) as held:
            assert held is False
        process.kill()
    with locked(tmp_path / "working", wait=False) as held:
        assert held is True
    remove_stale_temporaries(tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["train", "working"]


def test_lock_is_exclusive_although_its_file_is_deleted(tmp_path):
    counter = tmp_path / "counter"
    counter.write_text("0")

    def increment(_):
        with locked_entries(tmp_path):
            counter.write_text(str(int(counter.read_text()) + 1))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(increment, range(300)))
    assert counter.read_text() == "300"
    assert os.listdir(tmp_path) == ["counter"]


def test_lock_files_are_not_copied_or_moved(tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    for name in ("notes.txt", LOCK_FILES.replace("*", "0")):
        (source / name).touch()
    copy_folder(source, tmp_path / "copy")
    (tmp_path / "moved").mkdir()
    move_user_files(source, tmp_path / "moved", ())
    assert os.listdir(tmp_path / "copy") == os.listdir(tmp_path / "moved") == ["notes.txt"]


@pytest.mark.parametrize("code", [errno.EROFS, errno.EACCES])
def test_read_only_folder_has_no_lock(code, tmp_path, monkeypatch):
    real_open = os.open

    def read_only(path, flags, *mode):
        if flags & os.O_CREAT:
            raise OSError(code, os.strerror(code))
        return real_open(path, flags, *mode)

    (tmp_path / "run").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", read_only)
        with locked(tmp_path / "run", wait=False) as held:
            assert held is None


@pytest.fixture
def windows(monkeypatch):
    """Apply the restrictions of Windows on opening, flushing, renaming and deleting."""
    if not os.path.isdir("/proc/self/fd"):
        pytest.skip("open files are listed through /proc")
    real_open, fsync, rename, unlink = os.open, os.fsync, os.rename, os.unlink

    def reject_if_open(path):
        for link in Path("/proc/self/fd").iterdir():
            if link.resolve().is_relative_to(Path(path).absolute()):
                raise PermissionError(errno.EACCES, "The file is in use", str(path))

    def open_file(path, flags, *mode, **options):
        is_emulated = not options and not flags & os.O_DIRECTORY  # rmtree and TemporaryFile differ
        if is_emulated and os.path.isdir(path):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return real_open(path, flags, *mode, **options)

    def commit(handle):
        assert stat.S_ISREG(os.fstat(handle).st_mode)
        if fcntl.fcntl(handle, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, "Bad file descriptor")
        flushed.add(os.fstat(handle).st_ino)
        fsync(handle)

    def move(source, target):
        reject_if_open(source)
        if os.path.lexists(target):
            raise FileExistsError(errno.EEXIST, "The file exists", str(target))
        rename(source, target)

    def delete(path, **options):
        if not options:
            reject_if_open(path)
        unlink(path, **options)

    flushed, mocks = set(), {"open": open_file, "fsync": commit, "rename": move, "unlink": delete}
    with monkeypatch.context() as patch:
        for name, mock in mocks.items():
            patch.setattr(os, name, mock)
        yield flushed


def test_saving_follows_windows_rules(tmp_path, windows):
    path = reserve_free_name(tmp_path / "run")
    for text in ("old", "new"):
        with new_folder(path, BOX, overwrite=True) as new:
            write_text(new / "box", text)
        assert new.path == tmp_path / "run"
        assert (path / "box").read_text() == text
        assert (path / "box").stat().st_ino in windows
        windows.clear()
    with locked(path, wait=False) as first, locked(path, wait=False) as second:
        assert (first, second) == (True, False)
    assert os.listdir(tmp_path) == ["run"]
