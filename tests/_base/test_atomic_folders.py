"""Tests of atomic, concurrent writing of folders."""

from __future__ import annotations

import errno
import os
import subprocess
import sys

import pytest

from asgrad._base import atomic_folders
from asgrad._base.atomic_folders import (
    FolderKind,
    check_target,
    new_folder,
    recover_replacements,
    reserve_free_name,
)
from asgrad._base.files import write_text
from asgrad.errors import AsgradError

fcntl = pytest.importorskip("fcntl")

BOX = FolderKind("box", lambda folder: (folder / "box").is_file(), ("box",))


def write(path, text, **options):
    """Write a test folder and return its final path."""
    with new_folder(path, BOX, **options) as new:
        write_text(new / "box", text)
    return new.path


def content(folder):
    """Return the text stored in a test folder."""
    return (folder / "box").read_text()


def names(folder):
    """Return the sorted entries of a folder."""
    return sorted(os.listdir(folder))


@pytest.mark.filterwarnings("ignore:.*is no longer available")
def test_concurrent_writers_get_distinct_names(tmp_path):
    """The first to finish gets the requested name."""
    a = tmp_path / "a"
    with new_folder(a, BOX) as first, new_folder(a, BOX) as second, new_folder(a, BOX) as third:
        for text, new in (("one", first), ("other", second), ("third", third)):
            write_text(new / "box", text)
    assert [new.path.name for new in (third, second, first)] == ["a", "a-2", "a-3"]
    assert [content(new.path) for new in (third, second, first)] == ["third", "other", "one"]
    assert names(tmp_path) == ["a", "a-2", "a-3"]


@pytest.mark.filterwarnings("ignore:.*is no longer available")
def test_overwrite_spares_folder_written_meanwhile(tmp_path):
    write(tmp_path / "a", "old")
    with new_folder(tmp_path / "a", BOX, overwrite=True) as new:
        write_text(new / "box", "slow")
        assert write(tmp_path / "a", "quick", overwrite=True) == tmp_path / "a"
    assert new.path == tmp_path / "a-2"
    assert (content(tmp_path / "a"), content(new.path)) == ("quick", "slow")
    assert names(tmp_path) == ["a", "a-2"]


def test_folder_is_flushed_once_before_rename(tmp_path, monkeypatch):
    flushed, sync, move = [], os.fsync, atomic_folders._move_into_place

    def checked_move(temporary, *others):
        paths = [temporary, *temporary.rglob("*")]
        assert sorted(flushed) == sorted(os.stat(path).st_ino for path in paths)
        return move(temporary, *others)

    def recording_fsync(handle):
        flushed.append(os.fstat(handle).st_ino)
        sync(handle)

    monkeypatch.setattr(os, "fsync", recording_fsync)
    with new_folder(tmp_path / "a", BOX) as outer:
        write_text(outer / "box", "outer")
        (outer / "more").mkdir()
        write(outer / "more" / "b", "inner")
        assert not flushed
        monkeypatch.setattr(atomic_folders, "_move_into_place", checked_move)
    assert content(tmp_path / "a" / "more" / "b") == "inner"


def test_existing_folder_requires_overwrite(tmp_path, error_line):
    assert check_target(tmp_path / "a", BOX) == tmp_path / "a"
    write(tmp_path / "a", "old")
    text = error_line(lambda: check_target(tmp_path / "a", BOX))
    assert "a already holds a box; choose another name, remove it" in text
    assert "--overwrite" in text
    error_line(lambda: write(tmp_path / "a", "new"))
    assert content(tmp_path / "a") == "old"
    assert check_target(tmp_path / "a", BOX, overwrite=True) == tmp_path / "a"
    assert content(write(tmp_path / "a", "new", overwrite=True)) == "new"


@pytest.mark.parametrize("kind", ["file", "folder", "link", "box"])
@pytest.mark.filterwarnings("ignore:.*is no longer available")
def test_elsewhere_picks_numbered_name(tmp_path, kind):
    target = tmp_path / "a"
    {
        "file": lambda: target.write_text("mine"),
        "folder": lambda: (target / "mine").mkdir(parents=True),
        "link": lambda: target.symlink_to(tmp_path),
        "box": lambda: write(target, "mine"),
    }[kind]()
    assert write(target, "new", fallback=True) == tmp_path / "a-2"
    assert content(tmp_path / "a-2") == "new"
    assert names(tmp_path) == ["a", "a-2"]


def test_only_temporaries_of_dead_processes_are_removed(tmp_path):
    script = (
        "import os, sys; from asgrad._base.atomic_folders import FolderKind, new_folder\n"
        "with new_folder(sys.argv[1], FolderKind('box', bool, ())) as new:\n"
        "    print(new.folder.name, flush=True); sys.stdin.readline()\n"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", script, str(tmp_path / "a")],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    left = process.stdout.readline().strip()
    assert write(tmp_path / "a", "new") == tmp_path / "a"
    (lock,) = tmp_path.glob(atomic_folders.LOCK_FILES)
    assert names(tmp_path) == sorted([left, lock.name, "a"])
    process.kill()
    process.communicate()
    write(tmp_path / "a", "newer", overwrite=True)
    assert names(tmp_path) == ["a"]


def test_reserved_names_are_unique_and_removed_at_exit(tmp_path, monkeypatch):
    monkeypatch.setattr(atomic_folders.atexit, "register", lambda *args: exit_handlers.append(args))
    exit_handlers = []
    reserved = [reserve_free_name(tmp_path / "runs" / "a") for _ in range(3)]
    assert [path.name for path in reserved] == ["a", "a-2", "a-3"]
    (tmp_path / "runs" / "a-4").write_text("mine")
    (tmp_path / "runs" / "a-5").symlink_to(tmp_path)
    assert reserve_free_name(tmp_path / "runs" / "a").name == "a-6"
    assert write(reserved[1], "new") == reserved[1]
    for handler, *arguments in exit_handlers:
        handler(*arguments)
    assert names(tmp_path / "runs") == ["a-2", "a-4", "a-5"]
    assert content(reserved[1]) == "new"


def test_name_locked_by_another_process_is_skipped(tmp_path):
    (tmp_path / "a").mkdir()
    handle = os.open(tmp_path / "a", os.O_RDONLY)
    fcntl.flock(handle, fcntl.LOCK_EX)
    assert reserve_free_name(tmp_path / "a").name == "a-2"
    os.close(handle)
    assert reserve_free_name(tmp_path / "a").name == "a"


@pytest.mark.parametrize("path", ["file/a", "n" * 400])
def test_unwritable_path_is_rejected(tmp_path, error_line, path):
    (tmp_path / "file").write_text("mine")
    assert "cannot write" in error_line(lambda: reserve_free_name(tmp_path / path))
    assert "cannot write" in error_line(lambda: check_target(tmp_path / path, BOX))


def test_name_below_broken_link_is_not_reserved(tmp_path, error_line):
    (tmp_path / "runs").symlink_to("missing")
    assert "cannot write" in error_line(lambda: reserve_free_name(tmp_path / "runs" / "a"))


def test_name_too_long_for_temporary_is_rejected_early(tmp_path, error_line):
    longest = "n" * os.pathconf(tmp_path, "PC_NAME_MAX")
    assert "name too long" in error_line(lambda: check_target(tmp_path / longest, BOX))
    assert write(tmp_path / longest[:-20], "new") == tmp_path / longest[:-20]


def test_symlinks_are_not_followed(tmp_path):
    outside, inside = tmp_path / "outside", tmp_path / "inside"
    write(outside, "mine")
    inside.mkdir()
    for name in (".a.01234567.old", ".a.01234567.writing", ".box.writing"):
        (inside / name).symlink_to(outside)
    (inside / "box").symlink_to(outside / "box")
    write_text(inside / "box", "new")
    assert content(inside) == "new"
    write(inside / "a", "new")
    recover_replacements(inside, BOX)
    (inside / "a" / "link").symlink_to(outside)
    (inside / "a" / "file").symlink_to(outside / "box")
    atomic_folders.copy_folder(inside / "a", inside / "b")
    assert (inside / "b" / "link").is_symlink()
    assert (inside / "b" / "file").is_symlink()
    write(inside / "b", "newer", overwrite=True)
    assert names(outside) == ["box"]
    assert content(outside) == "mine"
    assert (outside / "box").stat().st_nlink == 1


def test_interrupted_replacement_is_rolled_back(tmp_path):
    """The process was killed between the two renames."""
    write(tmp_path / "a", "whole")
    (tmp_path / "a").rename(tmp_path / ".a.01234567.old")
    recover_replacements(tmp_path, BOX)
    assert names(tmp_path) == ["a"]
    assert content(tmp_path / "a") == "whole"


def test_writing_works_without_locks(tmp_path, monkeypatch):
    """As on network file systems. Temporaries stay, since their writers may be alive."""

    def no_locks(handle, how):
        raise OSError(95, "Operation not supported")

    monkeypatch.setattr(fcntl, "flock", no_locks)
    (tmp_path / ".a.01234567.writing").mkdir()
    assert write(reserve_free_name(tmp_path / "a"), "new") == tmp_path / "a"
    assert reserve_free_name(tmp_path / "a").name == "a-2"
    assert reserve_free_name(tmp_path / "a").name == "a-3"
    assert ".a.01234567.writing" in names(tmp_path)


def test_error_while_writing_leaves_nothing(tmp_path):
    full = pytest.raises(AsgradError, match=r"cannot write box .*a: No space left")
    with full, new_folder(tmp_path / "a", BOX):
        raise OSError(28, "No space left on device")
    with pytest.raises(ZeroDivisionError), new_folder(tmp_path / "a", BOX):
        raise ZeroDivisionError
    assert names(tmp_path) == []


def test_write_error_names_folder_not_temporary(tmp_path, monkeypatch, error_line):

    def closed(suffix="", **options):
        raise OSError(errno.EROFS, "Read-only file system", f"tmp123{suffix}")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(atomic_folders, "TemporaryFile", closed)
    text = error_line(lambda: check_target("a", BOX))
    assert text == f"cannot write box a: Read-only file system: {tmp_path}."
