"""Atomic, crash-safe writing and overwriting of output folders, and the choice of free names.

A folder is written under a hidden temporary name, flushed to disk and then renamed, so a partial
write never appears under the final name. Locks coordinate concurrent processes and reveal which
temporary folders belong to dead ones.
"""

from __future__ import annotations

import atexit
import errno
import itertools
import os
import re
import secrets
import shutil
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile, gettempdir

from asgrad._base.files import (
    RANDOM_GLOB,
    WRITING,
    explain_write_errors,
    flush,
    fsync,
    is_in_new_folder,
    make_hidden_sibling,
    rename_path,
    replace_path,
    write_error,
)
from asgrad._base.locks import (
    LOCK_FILES,
    get_identity,
    lock_until_exit,
    locked_entries,
    locked_unguarded,
    remove_stale_locks,
    unlock,
)
from asgrad._base.system import on_ctrl_c
from asgrad.errors import AsgradError, check_flag, short_repr, warn

REPORT_FILE = "report.html"
"""The HTML report of an output folder. It is deleted when the folder is replaced."""
FALLBACK_FOLDER = "asgrad-saved"
"""The start of the names of temporary folders for results that cannot be saved elsewhere."""
_OLD = ".old"  # the suffix of a folder while it is being overwritten
_FLUSH_THREADS = 16  # files flushed concurrently


@dataclass(frozen=True)
class FolderKind:
    """A type of output folder, such as a trace or a run."""

    noun: str
    """The name used in error messages: "trace", "run"."""
    may_replace: Callable[[Path], bool]
    """Returns True if an existing folder is of this type and may be replaced."""
    entries: Collection[str]
    """Names of the entries that asgrad writes. All other entries survive a replacement."""


@dataclass
class NewFolder:
    """A folder that is being written; ``new / name`` is a path inside it."""

    folder: Path
    """The temporary location."""
    path: Path
    """The requested destination, and after the rename the actual one."""

    def __truediv__(self, name: str) -> Path:
        """Return the path of an entry in the temporary folder."""
        return self.folder / name


def check_target(path: str | Path, kind: FolderKind, *, overwrite: bool = False) -> Path:
    """Return `path` if an output folder of this `kind` can be written there.

    An interrupted replacement of `path` is first completed or rolled back.

    Raises
    ------
    AsgradError
        If the location is not writable, holds something else, or already holds such a folder while
        `overwrite` is False.
    """
    target = Path(path)
    noun = kind.noun
    check_flag(noun, "overwrite", overwrite)
    if target.name in ("", ".", "..") or "\0" in str(path):
        raise AsgradError(
            f"cannot write a {noun} to {str(path)!r}: the path must end in a folder name."
        )
    if re.search(r"[\x00-\x1f\x7f-\x9f]", target.name):
        raise AsgradError(
            f"cannot write a {noun} to {short_repr(str(path))}: the name must not contain "
            "line breaks or other control characters."
        )
    with explain_write_errors(f"{noun} {target}"):
        with locked_entries(target.parent):
            _recover_replacement(target, kind)
        empty = target.is_dir() and not any(target.iterdir())
        if target.is_symlink() or (target.exists() and not empty and not kind.may_replace(target)):
            raise AsgradError(
                f"{target} exists and is not an asgrad {noun}, so it was left unchanged. "
                "Choose another name."
            )
        if target.exists() and not empty and not overwrite:
            raise AsgradError(
                f"{target} already holds a {noun}; choose another name, remove it, or pass "
                "--overwrite (overwrite=True in Python)."
            )
        if is_in_new_folder(target):  # the enclosing folder was probed
            return target
        nearest = next(folder for folder in target.absolute().parents if folder.exists())
        with TemporaryFile(dir=nearest, suffix=WRITING) as probe:
            probe.write(b"x")
        probe_folder = make_hidden_sibling(nearest / target.name, WRITING)
        probe_folder.mkdir()
        probe_folder.rmdir()
    return target


def numbered_names(path: str | Path) -> Iterator[Path]:
    """Yield `path`, `path`-2, `path`-3, ..."""
    yield (target := Path(path))
    for number in itertools.count(2):
        yield target.with_name(f"{target.name}-{number}")


def reserve_free_name(path: str | Path) -> Path:
    """Reserve and return the first unused name among `path`, `path`-2, `path`-3, ...

    The reservation is an empty, locked folder. It is removed at exit if nothing was written to it.
    """
    for candidate in numbered_names(path):
        with explain_write_errors(candidate):
            if _try_reserve(candidate):
                return candidate
    raise AssertionError("numbered_names is infinite")


def try_mkdir(folder: Path) -> bool:
    """Create `folder` and its parents, and return False if something has that name already."""
    try:
        folder.mkdir(parents=True)
    except FileExistsError as error:
        if Path(error.filename) != folder:  # a parent is a broken link; no other name would work
            raise
        return False
    return True


def _try_reserve(folder: Path) -> bool:
    """Create or adopt an empty folder and lock it; return True on success."""
    is_new = not os.path.lexists(folder) and try_mkdir(folder)
    if folder.is_symlink() or not folder.is_dir() or any(folder.iterdir()):
        return False
    if not lock_until_exit(folder, is_new):
        return False
    if any(folder.iterdir()):  # the process that reserved it has finished since the check
        unlock(get_identity(folder))
        return False
    if is_new:
        atexit.register(remove_empty, [folder])
    return True


def remove_empty(folders: list[Path]) -> None:
    """Remove `folders` in order, up to the first one that is not empty."""
    with suppress(OSError):
        for folder in folders:
            folder.rmdir()


@contextmanager
def new_folder(
    path: str | Path, kind: FolderKind, *, overwrite: bool = False, fallback: bool = False
) -> Iterator[NewFolder]:
    """Yield a temporary folder that is renamed to `path` on success and deleted on error.

    If another process writes to `path` in the meantime, the folder gets a numbered name such as
    NAME-2. The `path` attribute of the yielded object holds the final location.

    Parameters
    ----------
    path : path
        The destination.
    kind : FolderKind
        The type of folder.
    overwrite : bool
        Replace the folder that is at `path` when this function is called.
    fallback : bool
        Also use a numbered name if `check_target` rejects `path`, so that finished work is not
        lost.

    Raises
    ------
    AsgradError
        If the folder cannot be written, for instance on a full disk.
    """
    try:
        target = check_target(path, kind, overwrite=overwrite)
    except AsgradError:
        if not fallback:
            raise
        target = reserve_free_name(path)
    new = NewFolder(make_hidden_sibling(target, WRITING), target)
    old = get_identity(target) if overwrite and kind.may_replace(target) else None
    try:
        with uninterrupted(), ExitStack() as stack:
            target.parent.mkdir(parents=True, exist_ok=True)
            remove_stale_temporaries(target.parent, target.name)
            with locked_entries(target.parent):  # so that no process mistakes it for a stale one
                new.folder.mkdir()
                stack.enter_context(locked_unguarded(new.folder, wait=False))
            yield new
            _flush_all(new.folder)
            with locked_entries(target.parent):
                reservation = get_identity(target)
                new.path = _move_into_place(new.folder, target, kind, old)
                unlock(reservation)
            flush(target.parent)
        if new.path != Path(path):
            text = f"{path} is no longer available; the {kind.noun} was saved to {new.path}."
            warn(text, stacklevel=3)
    except OSError as error:
        raise write_error(f"{kind.noun} {target}", error) from error
    finally:
        shutil.rmtree(new.folder, ignore_errors=True)


def write_with_fallback(write: Callable[[Path], Path], path: Path, noun: str) -> Path:
    """Call ``write(path)`` to save an expensive result, and return its location.

    If that fails, for instance on a full disk, the result is saved under a new folder in the
    system's temporary directory, with a warning. `noun` names the result in that warning.
    """
    try:
        return write(path)
    except AsgradError as error:
        # A fixed folder could belong to another user, or hold another result of this name.
        fallback = write(Path(gettempdir(), f"{FALLBACK_FOLDER}-{secrets.token_hex(4)}", path.name))
        warn(
            f"{error} The {noun} was saved to {fallback} instead; move it to a permanent location.",
            stacklevel=3,
        )
        return fallback


def _move_into_place(
    temporary: Path, target: Path, kind: FolderKind, old: tuple[int, int] | None
) -> Path:
    """Rename the finished `temporary` folder to `target`, or to a numbered name; return that path.

    An existing folder is replaced only if its device and inode are `old`.
    """
    try:
        if old is not None and get_identity(target) == old:
            rename_path(target, make_hidden_sibling(target, _OLD))
        for candidate in numbered_names(target):
            try:
                _rename_folder(temporary, candidate)
            except OSError as error:
                if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
                    raise
            else:
                return candidate
    finally:
        with suppress(OSError):  # leftovers are cleaned up by the next write to this path
            _recover_replacement(target, kind)
    raise AssertionError("numbered_names is infinite")


def _rename_folder(source: Path, target: Path) -> None:
    """Rename a folder, replacing an empty folder at `target` but nothing else."""
    try:
        rename_path(source, target)
    except FileExistsError:  # Windows does not replace even an empty folder
        if target.is_symlink() or not target.is_dir() or any(target.iterdir()):
            raise
        target.rmdir()
        rename_path(source, target)


def _flush_all(folder: Path) -> None:
    """Flush a finished folder and its contents, unless an enclosing `new_folder` will do so.

    Files are flushed concurrently, because many take about as long as one (milliseconds).
    """
    if is_in_new_folder(folder):
        return
    paths = [path for path in folder.rglob("*") if not path.is_symlink()]
    with ThreadPoolExecutor(_FLUSH_THREADS) as pool:
        list(pool.map(fsync, [*paths, folder]))


def remove_stale_temporaries(folder: Path, name: str | None = None) -> None:
    """Remove the temporary folders that dead processes left in `folder` while writing `name`.

    By default, those for any name are removed. Nothing is removed on file systems without locks,
    because the writer may still be alive.
    """
    with suppress(OSError), locked_entries(folder):
        for temporary in _find_hidden(folder, name, WRITING):
            if not temporary.is_symlink():
                with locked_unguarded(temporary, wait=False) as held:
                    if held:
                        shutil.rmtree(temporary, ignore_errors=True)
        remove_stale_locks(folder)


def _find_hidden(folder: Path, name: str | None, suffix: str) -> list[Path]:
    """Return the hidden siblings of `folder / name` that end in `suffix`; for None, of any name.

    The name is kept out of the pattern, because compiling a pattern for each name took a fifth of
    the time of saving a small trace.
    """
    paths = folder.glob(f".*.{RANDOM_GLOB}{suffix}")
    return [path for path in paths if name in (None, path.name[1 : -len(".12345678" + suffix)])]


def recover_replacements(folder: Path, kind: FolderKind) -> None:
    """Complete or roll back each overwrite of a subfolder of `folder` that a crash interrupted.

    Nothing is changed if `folder` is not writable.
    """
    backups = [path for path in folder.glob(f".*.{RANDOM_GLOB}{_OLD}") if not path.is_symlink()]
    if backups:
        with suppress(OSError), locked_entries(folder):
            for name in {path.name[1 : -len(".12345678" + _OLD)] for path in backups}:
                _recover_replacement(folder / name, kind)


def _recover_replacement(target: Path, kind: FolderKind) -> None:
    """Complete or roll back an overwrite of the folder `target` that a crash interrupted.

    If the new folder is in place, the user's files move to it from the backup, which is deleted.
    Otherwise the backup is restored.
    """
    for backup in _find_hidden(target.parent, target.name, _OLD):
        if backup.is_symlink() or not backup.is_dir():
            continue
        if target.exists():
            move_user_files(backup, target, {*kind.entries, REPORT_FILE})
            shutil.rmtree(backup)
        else:
            replace_path(backup, target)


def move_user_files(source: Path, target: Path, owned: Collection[str]) -> None:
    """Move the entries of `source` that are not in `owned` to `target`, renaming on conflict."""
    for path in sorted(source.iterdir()):
        is_temporary = path.name.startswith(".") and path.suffix == WRITING
        if path.name in owned or is_temporary or path.match(LOCK_FILES):
            continue
        free = target / path.name
        while os.path.lexists(free):
            free = free.with_name(f"{free.name}-kept")
        rename_path(path, free)


def copy_folder(source: Path, target: Path) -> None:
    """Copy a folder whose files are never modified in place, using hard links where possible.

    Symbolic links are copied, not followed. Lock files are left out.
    """
    ignore = shutil.ignore_patterns(LOCK_FILES)
    shutil.copytree(source, target, copy_function=_link_or_copy, symlinks=True, ignore=ignore)


def _link_or_copy(source: str, target: str) -> None:
    """Hard-link a file, or copy it if that fails."""
    try:
        os.link(source, target, follow_symlinks=False)
    except OSError, NotImplementedError:
        shutil.copy2(source, target)


def uninterrupted() -> AbstractContextManager[None]:
    """Ignore Ctrl-C inside the block, so that a short write of valuable results completes."""
    return on_ctrl_c(lambda *_: None)
