"""How rows of data are dealt out to the workers."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from numbers import Real
from typing import Any

import numpy as np

from asgrad.errors import (
    AsgradError,
    AsgradWarning,
    ArgumentTypeError,
    check_choice,
    check_flag,
    check_integer,
    check_positive,
    pluralize,
    short_repr,
)
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.data import Dataset

SPLITS = ("contiguous", "dirichlet", "label", "shared", "shuffled")

_N_RANGES = 10


@dataclass(frozen=True, eq=False)
class Shards:
    """Rows sorted by worker.

    Attributes
    ----------
    order : numpy.ndarray
        int64 of shape (n_rows,): the rows, shard by shard.
    bounds : numpy.ndarray
        int64 of shape (n_shards + 1,): shard i is order[bounds[i]:bounds[i + 1]]. Every worker has
        a shard of its own, or there is one shard for all of them.
    """

    order: np.ndarray
    bounds: np.ndarray

    @classmethod
    def of(cls, owner: np.ndarray, n_workers: int) -> Shards:
        """Return the shards of rows by the number of their owner."""
        sizes = np.bincount(owner, minlength=n_workers)
        return cls(np.argsort(owner, kind="stable"), np.concatenate([[0], np.cumsum(sizes)]))

    @property
    def sizes(self) -> np.ndarray:
        """How many rows every shard has, int64 of shape (n_shards,)."""
        return np.diff(self.bounds)

    def equal(self) -> Shards:
        """Return shards of the smallest one's size: of the others the last rows are left out."""
        size = int(self.sizes.min())
        rows = np.concatenate([self.order[first : first + size] for first in self.bounds[:-1]])
        return Shards(rows, size * np.arange(self.bounds.size))

    def said_of_rows_left(self, n_rows: int) -> list[str]:
        """Return what is to be said of rows that no worker has, if there are some."""
        n_left = n_rows - self.order.size
        size = self.sizes[0]
        text = f"{n_left} of {n_rows} rows are left out, for equal shards of {size} rows"
        return [text] if n_left else []


def split(
    data: Dataset,
    n_workers: int,
    how: Any = "shuffled",
    *,
    alpha: float | None = None,
    equal: bool = False,
    seed: int = 0,
) -> Shards:
    """Deal the rows of `data` out to `n_workers` workers; every row to one at most, or all to all.

    Parameters
    ----------
    data : Dataset
    n_workers : int >= 1
        At most the number of rows, unless they are shared.
    how : str or array
        "contiguous": equal parts in file order. "shuffled": equal parts of a random order. "label":
        equal parts after sorting by target, so that a worker sees few classes. "dirichlet": each
        class is dealt out in proportions drawn from Dirichlet(α), fewer classes a worker for
        smaller α; shares are unequal, and classes of real targets are their ten ranges of equally
        many rows. "shared": every worker has all rows; they are held once.
        An array names the owner of every row, by numbers or texts, as many different ones as there
        are workers, which have their rows in sorted order of these; of numbers, if all are written
        in digits.
    alpha : float > 0, optional
        For "dirichlet", by default 0.5.
    equal : bool
        Equal parts may differ by one row; with `equal` they do not, and the rows that are over,
        fewer than there are workers, are left out.
    seed : int >= 0

    Raises
    ------
    AsgradError
        If there are more workers than rows, a worker would have none, or an option is of another
        split.
    """
    check_integer("split", "n_workers", n_workers, minimum=1)
    if not isinstance(how, str):
        if alpha is not None or equal:
            raise AsgradError(
                "split: alpha and equal are for rules, not for owners; leave them out."
            )
        return _owned(how, n_workers, data.targets.size)
    check_choice("split", how, SPLITS)
    if alpha is not None and how != "dirichlet":
        raise AsgradError(
            f"split: alpha is for the split 'dirichlet' only, got {short_repr(alpha)} with {how!r}; "
            "leave it out."
        )
    if check_flag("split", "equal", equal) and how in ("dirichlet", "shared"):
        raise AsgradError(
            f"split: equal is for parts that differ by one row at most, got split {how!r}; leave "
            "it out."
        )
    shards = _dealt(data.targets, n_workers, how, 0.5 if alpha is None else alpha, seed)
    return shards.equal() if equal else shards


def owners_of(owners: Any, n_rows: int | None = None) -> np.ndarray:
    """Return the owner of every row, as an array of numbers or of texts.

    Parameters
    ----------
    owners : array, series or list
        Numbers, texts or categories.
    n_rows : int, optional
        How many there must be.

    Raises
    ------
    KindError
        If there are more or fewer, or a row has none.
    """
    if np.ma.is_masked(owners):
        raise ArgumentTypeError("split: owners must have no masked entries; leave those rows out.")
    try:
        found = np.asarray(owners)
        if found.dtype.kind not in "biu":
            found = np.asarray(owners, object)  # or what is missing among texts would become one
    except ValueError:  # lists of unequal length
        found = np.zeros(())
    if found.ndim == 1 and n_rows in (None, found.size):
        return found if found.dtype.kind in "biu" else np.array(_named(found.tolist()))
    each = "row" if n_rows is None else f"of the {n_rows} rows"
    raise ArgumentTypeError(
        f"split: owners must be numbers or names, one for each {each}, as np.repeat([0, 1], "
        f"[20, 80]) makes them for parts of 20 and 80 rows, got {short_repr(owners)}."
    )


def workers_of(how: Any) -> int:
    """Return how many workers rows are dealt out to unless told otherwise."""
    return 10 if isinstance(how, str) else int(np.unique(owners_of(how)).size)


def _named(owners: list[Any]) -> list[Any]:
    """Return owners if each is a number or a text."""
    for row, owner in enumerate(owners):
        if not (isinstance(owner, str | bytes) or (isinstance(owner, Real) and owner == owner)):
            raise ArgumentTypeError(
                f"split: the owner of row {row} must be a number or a name, got {short_repr(owner)}."
            )
    return owners


def warn_of_small_shards(owner: str, sizes: np.ndarray, batch: int) -> None:
    """Say that a batch is larger than what a worker has; called where a problem is built."""
    worker = int(np.argmin(sizes))
    if sizes[worker] < batch:
        n_others = int((sizes < batch).sum()) - 1
        does = "does" if n_others == 1 else "do"
        others = f", as {does} {pluralize(n_others, 'other')}" if n_others else ""
        who = f"worker {worker} has" if sizes.size > 1 else "the workers share"
        rows = pluralize(int(sizes[worker]), "row")
        warnings.warn(
            f"{owner}: {who} {rows}, fewer than the batch of {batch}, and computes with all of "
            f"them{others}; take a batch of at most {sizes[worker]}, or all rows (None, on the "
            "command line 0), or a split with larger shards.",
            AsgradWarning,
            stacklevel=3,
        )


def _owned(owners: Any, n_workers: int, n_rows: int) -> Shards:
    """Give every row to its owner."""
    found = owners_of(owners, n_rows)
    names, owner = np.unique(found, return_inverse=True)
    if names.dtype.kind == "U" and all(name.isdecimal() for name in names):  # as tables of times
        owner = np.argsort(sorted(range(names.size), key=lambda i: int(names[i])))[owner]
    if names.size != n_workers:
        raise AsgradError(
            f"split: every worker needs rows of its own, got {names.size} owners and {n_workers} "
            f"workers; take n_workers={names.size}."
        )
    return Shards.of(owner, n_workers)


def _dealt(targets: np.ndarray, n_workers: int, how: str, alpha: float, seed: int) -> Shards:
    """Deal all rows out."""
    n_rows = targets.size
    if how == "shared":
        return Shards(np.arange(n_rows), np.array([0, n_rows]))
    if not n_workers <= n_rows:
        raise AsgradError(
            f"split: there must be at least one row a worker, got {n_workers} workers and "
            f"{n_rows} rows; take fewer workers, or the split 'shared'."
        )
    rng = generator(stream_key(seed, Purpose.SPLIT))
    if how == "dirichlet":
        return _dirichlet(targets, n_workers, check_positive("split", "alpha", alpha), rng)
    if how == "contiguous":
        order = np.arange(n_rows)
    elif how == "shuffled":
        order = rng.permutation(n_rows)
    else:
        order = np.argsort(targets, kind="stable")
    sizes = [part.size for part in np.array_split(order, n_workers)]
    return Shards(order, np.concatenate([[0], np.cumsum(sizes)]))


def _classes_of(targets: np.ndarray) -> list[np.ndarray]:
    """Return the rows of each class; where most have a target of their own, of each tenth."""
    order = np.argsort(targets, kind="stable")
    begins = np.unique(targets[order], return_index=True)[1]
    if 2 * begins.size > targets.size:
        return np.array_split(order, min(_N_RANGES, targets.size))
    return np.split(order, begins[1:])


def _dirichlet(
    targets: np.ndarray, n_workers: int, alpha: float, rng: np.random.Generator
) -> Shards:
    """Deal each class out in Dirichlet(α) proportions; draw again while a worker has no row."""
    classes = _classes_of(targets)
    for _ in range(1000):
        owner = np.empty(targets.size, np.int64)
        for rows in map(rng.permutation, classes):
            shares = np.cumsum(rng.dirichlet(np.full(n_workers, alpha)))
            # Rounded at random: else of every small class the same workers would get a row more.
            cuts = np.floor(shares[:-1] * rows.size + rng.random()).astype(np.int64)
            owner[rows] = np.searchsorted(cuts, np.arange(rows.size), side="right")
        shards = Shards.of(owner, n_workers)
        if shards.sizes.min() > 0:
            return shards
    raise AsgradError(
        f"split: every worker needs at least one row; Dirichlet({alpha:g}) left one of "
        f"{n_workers} workers without in 1000 draws. Take a larger alpha or fewer workers."
    )
