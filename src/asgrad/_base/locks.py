"""Locks that exclude other processes, also on other machines that share a file system.

NFS forwards locks on regular files to its server, but not locks on folders, and Windows cannot lock
a folder at all. A folder is therefore locked through a hidden file next to it, where the file does
not prevent the folder from being renamed or deleted. The operating system releases the lock when
its process dies. The file is deleted on release, or after a crash by `remove_stale_locks`.

``filelock.FileLock`` is not used, because its file stays. Every save would leave one, an unused
folder would no longer be empty, and in a folder such as /tmp it would deny other users the lock.
"""

from __future__ import annotations

import atexit
import errno
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from hashlib import sha256
from pathlib import Path

LOCK_FILES = ".asgrad-*.lock"
"""Glob pattern that matches the names of all lock files."""
_ENTRIES_LOCK = ".asgrad-entries.lock"
_POLL_INTERVAL = 0.005  # seconds

_held_until_exit: dict[tuple[int, int] | None, ExitStack] = {}
"""The locks taken by `lock_until_exit`, by the identity of their folder."""


@contextmanager
def locked(folder: Path, *, wait: bool = True) -> Iterator[bool | None]:
    """Hold an exclusive lock on a folder. The lock is released even if the process is killed.

    Yields True if the lock is held and False if another process has it. Yields None if the folder
    is missing, its parent is read-only, or the file system has no locks.
    """
    identity = get_identity(folder)
    if identity is None or identity in _held_until_exit:
        yield None if identity is None else True
        return
    with ExitStack() as stack:
        # Without this, a concurrent `remove_stale_locks` could be mistaken for the lock's holder.
        with nullcontext() if wait else locked_entries(folder.absolute().parent):
            held = stack.enter_context(locked_unguarded(folder, wait=wait))
        yield held


@contextmanager
def locked_unguarded(folder: Path, *, wait: bool) -> Iterator[bool | None]:
    """Lock `folder` like `locked`, for a caller that holds `locked_entries` on its parent."""
    with _locked_locally(folder, wait=wait) as held_locally:
        if held_locally is False:
            yield False
            return
        folder = folder.absolute()
        name = sha256(os.fsencode(os.path.normcase(folder.name))).hexdigest()[:16]
        with _locked_file(folder.parent / LOCK_FILES.replace("*", name), wait) as held:
            yield held


@contextmanager
def _locked_locally(folder: Path, *, wait: bool) -> Iterator[bool | None]:
    """Lock the folder's own descriptor, which excludes only processes on this machine.

    Unlike a lock file, this needs no write access.
    """
    with ExitStack() as stack:
        held = None
        with suppress(OSError):  # on Windows, or without locks
            handle = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, handle)
            held = _lock(handle, wait)
        yield held


def locked_entries(folder: Path) -> AbstractContextManager[bool | None]:
    """Hold the lock under which subfolders of `folder` are created, renamed or removed.

    It waits for the lock, which should be held only briefly and is not reentrant.
    """
    return _locked_file(folder.absolute() / _ENTRIES_LOCK, wait=True)


@contextmanager
def locked_entries_within(folder: Path, timeout: float) -> Iterator[bool | None]:
    """Like `locked_entries`, but yield False if the lock is still busy after `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while True:
        with _locked_file(folder.absolute() / _ENTRIES_LOCK, wait=False) as held:
            if held is not False or time.monotonic() >= deadline:
                yield held
                return
        time.sleep(_POLL_INTERVAL)


def lock_until_exit(folder: Path, is_new: bool) -> bool:
    """Lock a folder until `unlock` is called or this process ends, and return True on success.

    On file systems without locks, a folder that was just created (`is_new`) counts as locked.
    """
    identity = get_identity(folder)
    if identity is None or identity in _held_until_exit:
        return False
    with ExitStack() as stack:
        held = stack.enter_context(locked(folder, wait=False))
        if not (held or (held is None and is_new)):
            return False
        _held_until_exit[identity] = stack.pop_all()
    atexit.register(unlock, identity)
    return True


def unlock(identity: tuple[int, int] | None) -> None:
    """Release the lock that `lock_until_exit` took on the folder with this identity, if any."""
    _held_until_exit.pop(identity, ExitStack()).close()


def remove_stale_locks(folder: Path) -> None:
    """Delete the lock files of dead processes. The caller must hold `locked_entries(folder)`."""
    for path in folder.glob(LOCK_FILES):
        if path.name != _ENTRIES_LOCK:
            with _locked_file(path, wait=False):
                pass


def get_identity(path: Path) -> tuple[int, int] | None:
    """Return the device and inode of a path, or None if it does not exist."""
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


@contextmanager
def _locked_file(path: Path, wait: bool) -> Iterator[bool | None]:
    """Create and lock a file, and delete it on release. Yields the same values as `locked`."""
    handle: int | None = None
    held, lacks_locks = None, False
    try:
        try:
            while held is None:
                previous, handle = handle, _open(path)
                if previous is not None:
                    os.close(previous)
                held = _lock_current(handle, path, wait)
        except OSError as error:  # also a read-only or missing folder
            lacks_locks = error.errno in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
        yield held
    finally:
        if handle is not None and (held or lacks_locks):
            _close_and_delete(handle, path)
        elif handle is not None:
            os.close(handle)


def _lock_current(handle: int, path: Path, wait: bool) -> bool | None:
    """Lock an open lock file, and return False if it is busy or None if it has been deleted.

    Its previous holder deletes it on release, so the caller must then open the new file.
    """
    try:
        if not _lock(handle, wait):
            return False
        current = _open(path)  # unlike stat, this bypasses the attribute cache of NFS
        try:
            return os.path.sameopenfile(handle, current) or None
        finally:
            os.close(current)
    except OSError as error:
        if error.errno != errno.ESTALE:
            raise
        return None


def _open(path: Path) -> int:
    """Open or create a lock file without following a symbolic link."""
    flags = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)
    try:
        return os.open(path, flags | os.O_RDWR | os.O_CREAT, 0o666)
    except PermissionError:  # another user's file
        return os.open(path, flags | os.O_RDONLY)


def _lock(handle: int, wait: bool) -> bool:
    """Lock an open file or folder, and return False if another process has the lock."""
    from filelock import lock_descriptor  # deferred: reading a run needs no locks

    return lock_descriptor(handle, blocking=wait, poll_interval=_POLL_INTERVAL)


def _close_and_delete(handle: int, path: Path) -> None:
    """Release a lock file, deleting it first so that no other process can own it by then."""
    from filelock import unlock_descriptor

    is_in_use = False
    try:
        if os.path.samestat(os.fstat(handle), os.lstat(path)):
            os.unlink(path)
    except OSError as error:
        is_in_use = isinstance(error, PermissionError)
    finally:
        with suppress(OSError):  # closing is not enough if a forked child has the file open
            unlock_descriptor(handle)
        os.close(handle)
    if is_in_use:  # Windows deletes a file only if no process has it open, which is also safe
        with suppress(OSError):
            os.unlink(path)
