"""Machine code on disk: where it may lie, and whether it is still that of the sources.

Numba keeps what it has compiled beside a function's file, or where the environment says, and loads
it while that file is as it was. But a kernel is compiled from functions of many files.
"""

from __future__ import annotations

import inspect
import os
import stat
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from hashlib import sha256
from pathlib import Path
from types import CodeType
from typing import Any

import numba
import numpy as np
from numba import types
from numba.core.caching import FunctionCache, IndexDataCacheFile
from numba.core.sigutils import normalize_signature

from asgrad._utils.files import locked


class _Files(IndexDataCacheFile):  # type: ignore[misc]
    """Index and machine code, which says itself of which sources it is.

    Numba writes the index first. Until the code follows, or for ever if the process is killed, the
    file that it names is that of the sources before.
    """

    def save(self, key: Any, data: Any) -> None:
        """Keep code."""
        super().save(key, (self._source_stamp, data))

    def load(self, key: Any) -> Any:
        """Return code, None if there is none of these sources."""
        found = super().load(key)
        return found[1] if found and found[0] == self._source_stamp else None


class CodeCache(FunctionCache):  # type: ignore[misc]
    """Numba's cache on disk, but what it cannot read or write costs time and nothing else.

    Numba reads the index, gives the machine code the next free name, and writes both, as if nobody
    else did: of two processes that compile one function for different types at once, one may find
    the other's code under its own entry, ever after. So one writes after the other; and where there
    are no locks, code for other types is none.

    It also looks at the function's own file alone to see whether the code is still that of the
    source. Here whatever the function calls counts too, wherever that stands.
    """

    def _stamp(self) -> None:
        """Let the index be that of the sources as they are; late, for what is called may follow."""
        if not self._is_stamped:
            own = self._impl.locator.get_source_stamp()
            stamp = own, fingerprint(self._py_func)
            self._cache_file = _Files(self.cache_path, self._impl.filename_base, stamp)
            self._is_stamped = True

    _is_stamped = False

    def has_any(self) -> bool:
        """Say whether there is machine code of the function as it is, for whatever types."""
        self._stamp()
        return bool(self._cache_file._load_index())

    def _index_key(self, signature: Any, codegen: Any) -> Any:
        """Let a function that returns nothing have one code, whether or not that is declared, and
        code that looks at every index stand beside that which does not."""
        arguments, returned = normalize_signature(signature)
        key = arguments if returned in (None, types.none) else signature
        found = super()._index_key(key, codegen)
        return (
            (*found, "bounds") if numba.config.BOUNDSCHECK else found
        )  # to find a user's mistakes

    def load_overload(self, signature: Any, context: Any) -> Any:
        """Return what is kept; None if it is damaged, or may not be read."""
        try:
            self._stamp()
            found = super().load_overload(signature, context)
            wanted = normalize_signature(signature)[0]
            if found is not None and tuple(found.signature.args) != tuple(wanted):
                self.flush()
                return None
        except Exception:  # a damaged file may raise anything
            return None
        return found

    def save_overload(self, signature: Any, made: Any) -> None:
        """Keep what was made; what is damaged makes way, and on a full disk nothing is kept."""
        self._stamp()
        with locked(Path(self.cache_path)):
            try:
                super().save_overload(signature, made)
            except Exception:
                with suppress(Exception):
                    self.flush()
                    super().save_overload(signature, made)


def enable_cache(dispatcher: Any) -> None:
    """Have what Numba compiles for a function kept on disk, if it can be."""
    with suppress(RuntimeError):  # there is no folder that a cache could be in
        dispatcher._cache = CodeCache(dispatcher.py_func)


def is_cached(function: Any) -> bool:
    """Say whether machine code of a function, as its sources are now, is kept on disk."""
    with suppress(Exception):  # nothing can be kept, or what is there is damaged
        return bool(function._cache.has_any())
    return False


def fingerprint(function: Callable) -> str:
    """Return a digest of all that a function is compiled from: itself and whatever it calls.

    Numbers of a module are compiled in too. What is handed over as an argument is not.
    """
    digest = sha256(_compiler())
    waiting, seen = [function], {function}
    while waiting:
        caller = waiting.pop()
        for code in _codes(caller.__code__):
            constants = [value for value in code.co_consts if not isinstance(value, CodeType)]
            digest.update(code.co_code + repr(constants).encode())
        for name, value in _named(caller):
            callee = _source(value)
            if callee is None:
                digest.update(f"{name}={_shown(value)}".encode())
            elif callee not in seen:
                seen.add(callee)
                waiting.append(callee)
    return digest.hexdigest()


@cache
def _compiler() -> bytes:
    """Return how functions are compiled, which shows in the machine code as well."""
    here, names = (
        Path(__file__).parent,
        ("compiler.py", "decorators.py", "struct_ref.py", "vectors.py"),
    )
    return b"".join((here / name).read_bytes() for name in names)


def _codes(code: CodeType) -> Iterator[CodeType]:
    """Yield the code of a function and of those that stand in it."""
    yield code
    for value in code.co_consts:
        if isinstance(value, CodeType):
            yield from _codes(value)


def _named(function: Callable) -> Iterator[tuple[str, Any]]:
    """Yield what the names in a function stand for, where that is not its own affair."""
    names = sorted({name for code in _codes(function.__code__) for name in code.co_names})
    known = {**function.__globals__, **inspect.getclosurevars(function).nonlocals}
    for name in [*names, *function.__code__.co_freevars]:
        if name in known:
            value = known[name]
            yield name, value
            if inspect.ismodule(value):
                yield from ((each, getattr(value, each)) for each in names if hasattr(value, each))


def _source(value: Any) -> Callable | None:
    """Return the Python function behind what compiled code may call; None for anything else."""
    for name in ("py_func", "_defn"):  # of what is compiled; of what writes LLVM's code
        value = getattr(value, name, value)
    if not inspect.isfunction(value) or value.__module__.partition(".")[0] in ("numba", "numpy"):
        return None
    return value


def _shown(value: Any) -> str:
    """Return a number, text, or several of them as text; of other things what tells them apart."""
    if isinstance(value, np.ndarray):
        return f"{value.dtype}{value.shape}{sha256(value.tobytes()).hexdigest()}"
    if isinstance(value, tuple):
        return repr([_shown(each) for each in value])
    if isinstance(value, (int, float, complex, str, np.generic)):
        return repr(value)
    return str(getattr(value, "_fields", getattr(value, "__qualname__", type(value))))


def ensure_cache_folder() -> None:
    """See to it that Numba can keep machine code somewhere, though all its own places be closed.

    Those are NUMBA_CACHE_DIR, __pycache__ beside each source, and the user's cache folder.
    """
    said = os.environ.get("NUMBA_CACHE_DIR")
    if said and _is_writable([Path(said)]):
        return
    sources = {path.parent for path in Path(__file__).parents[1].rglob("*.py")}
    if _is_writable(folder / "__pycache__" for folder in sources):
        return
    users = Path(os.environ.get("XDG_CACHE_HOME", os.path.expanduser("~/.cache")), "numba")
    if users.is_absolute() and _is_writable([users]):  # "~" stays where nobody knows the home
        return
    mine = _private_folder()
    if mine is not None:
        os.environ["NUMBA_CACHE_DIR"] = str(mine)  # for processes that are started here, too
        numba.config.reload_config()


def _is_writable(folders: Iterable[Path]) -> bool:
    """Say whether a file can be put into each of these folders, which are made where they lack."""
    try:
        for folder in folders:
            folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()
    except OSError:
        return False
    return True


def _private_folder() -> Path | None:
    """Return a folder for temporary files that only this user can write to, if there is one.

    Its name can be guessed, and whoever writes into a cache has his code run: one that is a link,
    somebody else's, or open to others is left alone.
    """
    try:
        folder = Path(tempfile.gettempdir(), f"asgrad-numba-{os.getuid()}")
        folder.mkdir(mode=0o700, exist_ok=True)
        found = folder.lstat()
    except (OSError, AttributeError):  # nothing can be written; no user ids on Windows
        return None
    closed = stat.S_ISDIR(found.st_mode) and stat.S_IMODE(found.st_mode) & 0o077 == 0
    return folder if closed and found.st_uid == os.getuid() and _is_writable([folder]) else None
