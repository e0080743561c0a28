"""Partitioning of a dataset across workers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from numbers import Real

import numpy as np
from numpy.typing import ArrayLike

from asgrad._base.tables.names import order_key
from asgrad.errors import (
    ArgumentTypeError,
    AsgradError,
    check_choice,
    check_flag,
    check_integer,
    check_positive,
    short_repr,
)
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.datasets.dataset import Dataset
from asgrad.problems.datasets.stored_preparation import get_stored_preparation

SPLITS = ("contiguous", "dirichlet", "label", "shared", "shuffled")

BY_OWNER = "owner"
"""The split that makes each data owner that the dataset names, such as a hospital, a worker."""

_N_QUANTILES = 10


class _DefaultSplit(str):
    """The type of `DEFAULT_SPLIT`, which distinguishes it from a name that the user passed."""


DEFAULT_SPLIT: str = _DefaultSplit("shuffled")
"""The default of the argument `split`: by owner if the dataset has owners, otherwise shuffled."""


@dataclass(frozen=True, eq=False)
class Shards:
    """The assignment of samples to workers.

    Attributes
    ----------
    order : numpy.ndarray
        int64 of shape (n_rows,): the sample indices, grouped by shard.
    bounds : numpy.ndarray
        int64 of shape (n_shards + 1,): shard i is order[bounds[i]:bounds[i + 1]]. There is one
        shard per worker, or a single shard that all workers share.
    owner_names : tuple of str
        The owner of each shard, for a split by owner.
    """

    order: np.ndarray
    bounds: np.ndarray
    owner_names: tuple[str, ...] = ()

    @classmethod
    def of(cls, owner: np.ndarray, n_workers: int) -> Shards:
        """Return the shards that assign sample i to the worker `owner[i]`."""
        sizes = np.bincount(owner, minlength=n_workers)
        return cls(np.argsort(owner, kind="stable"), np.concatenate([[0], np.cumsum(sizes)]))

    @property
    def sizes(self) -> np.ndarray:
        """The number of samples in each shard, int64 of shape (n_shards,)."""
        return np.diff(self.bounds)

    def equal(self) -> Shards:
        """Return the shards truncated to the size of the smallest one."""
        size = int(self.sizes.min())
        rows = np.concatenate([self.order[first : first + size] for first in self.bounds[:-1]])
        return Shards(rows, size * np.arange(self.bounds.size))

    def dropped_row_notes(self, n_rows: int) -> list[str]:
        """Return a message on how many of the `n_rows` samples are in no shard; [] if none."""
        n_left = n_rows - self.order.size
        size = self.sizes[0]
        text = f"{n_left} of {n_rows} samples are dropped to get equal shards of {size} samples"
        return [text] if n_left else []


def split(
    data: Dataset,
    n_workers: int,
    how: str | ArrayLike = "shuffled",
    *,
    alpha: float | None = None,
    equal: bool = False,
    seed: int = 0,
) -> Shards:
    """Partition the samples of `data` across `n_workers` workers.

    Parameters
    ----------
    data : Dataset
        The samples to partition.
    n_workers : int >= 1
        At most the number of samples, except for the "shared" split.
    how : str or array
        - "shuffled" or "iid": equal parts of a random permutation.
        - "contiguous": equal parts in the original order.
        - "label": equal parts after sorting by target, so that each worker has few classes.
        - "dirichlet": each class is divided in proportions drawn from Dirichlet(α). A smaller α
          gives each worker fewer classes. Shard sizes are unequal, unless `equal` is set.
          Real-valued targets are grouped into ten classes by decile.
        - "shared": every worker uses all samples, which are stored once.
        - "owner": each of `data.owners` is a worker.
        - An array with the owner of each sample, as numbers or strings, with `n_workers` distinct
          values. Owners map to workers in sorted order, in which "w2" precedes "w10".
    alpha : float > 0, optional
        The concentration α of the "dirichlet" split. Default: 0.5.
    equal : bool
        Equal parts may differ by one sample. If True, the surplus (fewer than `n_workers` samples)
        is dropped so that all shards have the same size. With "dirichlet", each worker then draws
        class weights from Dirichlet(α), and fills its shard from the remaining samples by them.
    seed : int >= 0
        Seeds the random splits.

    Returns
    -------
    Shards

    Raises
    ------
    AsgradError
        If a worker would get no samples, or an option does not apply to the chosen split.
    """
    check_integer("split", "n_workers", n_workers, minimum=1)
    how = resolve_split(data, how)
    if not isinstance(how, str):
        if alpha is not None or equal:
            raise AsgradError(
                "split: alpha and equal do not apply to an array of owners. Remove them."
            )
        return _split_by_owner(how, n_workers, data.targets.size)
    how = normalize_split(check_choice("split", how, (*SPLITS, "iid")))
    if alpha is not None and how != "dirichlet":
        raise AsgradError(
            "split: alpha applies only to the 'dirichlet' split, got "
            f"alpha={short_repr(alpha)} with {how!r}. Remove it."
        )
    if check_flag("split", "equal", equal) and how == "shared":
        raise AsgradError("split: equal requires separate shards, got 'shared'. Remove it.")
    alpha = 0.5 if alpha is None else alpha
    shards = _split_by_rule(data.targets, n_workers, how, alpha, equal, seed)
    return shards.equal() if equal else shards


def resolve_split(data: Dataset, how: str | ArrayLike) -> str | ArrayLike:
    """Return `data.owners` if the split `how` means one worker per data owner, otherwise `how`."""
    if isinstance(how, _DefaultSplit):
        return str(how) if data.owners is None else data.owners
    if not (isinstance(how, str) and how == BY_OWNER):
        return how
    if data.owners is None:
        raise AsgradError(
            f"split: {BY_OWNER!r} needs data with owners, got {data.name}. Name a table's column "
            "with --owner (owner= in Python), or choose another split."
        )
    return data.owners


def normalize_split(name: str) -> str:
    """Return the name under which a split is stored: "shuffled" for its alias "iid"."""
    return "shuffled" if name == "iid" else name


def parse_owners(owners: ArrayLike, n_rows: int | None = None) -> np.ndarray:
    """Return the owner of each sample (the party that holds it) as an array of numbers or strings.

    Parameters
    ----------
    owners : array, series or list
        Numbers, strings or categories.
    n_rows : int, optional
        The required length.

    Raises
    ------
    ArgumentTypeError
        If the length is wrong or an owner is missing.
    """
    if np.ma.is_masked(owners):
        raise ArgumentTypeError("split: owners must have no masked entries. Remove those samples.")
    try:
        array = np.asarray(owners)
        if array.dtype.kind not in "biu":
            array = np.asarray(owners, object)  # otherwise NaN among strings would become "nan"
    except ValueError:  # lists of unequal length
        array = np.zeros(())
    if array.ndim == 1 and n_rows in (None, array.size):
        return array if array.dtype.kind in "biu" else np.array(_check_owner_types(array.tolist()))
    unit = "sample" if n_rows is None else f"of the {n_rows} samples"
    raise ArgumentTypeError(
        f"split: owners must be numbers or strings, one for each {unit}, got "
        f"{short_repr(owners)}. For example, np.repeat([0, 1], [20, 80]) gives shards of 20 "
        "and 80 samples."
    )


def default_n_workers(how: str | ArrayLike) -> int:
    """Return the default number of workers: 10 for a named split, else one per data owner."""
    return 10 if isinstance(how, str) else int(np.unique(parse_owners(how)).size)


def _check_owner_types(owners: list[object]) -> list[object]:
    """Return `owners` after checking that each is a number or a string."""
    for row, owner in enumerate(owners):
        if not (isinstance(owner, str | bytes) or (isinstance(owner, Real) and owner == owner)):
            raise ArgumentTypeError(
                f"split: the owner of sample {row} must be a number or a string, got "
                f"{short_repr(owner)}."
            )
    return owners


def number_owners(owners: ArrayLike, n_rows: int | None = None) -> tuple[np.ndarray, np.ndarray]:
    """Return the distinct `owners`, sorted as in a table of times, and each row's index."""
    names, owner = np.unique(parse_owners(owners, n_rows), return_inverse=True)
    is_by_value = get_stored_preparation().get("owners by value", True)
    if names.dtype.kind == "U" and (is_by_value or all(name.isdecimal() for name in names)):
        order = sorted(range(names.size), key=lambda i: order_key(names[i]))
        names, owner = names[order], np.argsort(order)[owner]
    return names, owner


def _split_by_owner(owners: ArrayLike, n_workers: int, n_rows: int) -> Shards:
    """Return one shard for each distinct value in `owners`, which has one entry per sample."""
    names, owner = number_owners(owners, n_rows)
    if names.size != n_workers:
        raise AsgradError(
            f"split: the number of owners must equal the number of workers, got {names.size} "
            f"owners and {n_workers} workers. Set n_workers={names.size}."
        )
    texts = (
        name.decode(errors="replace") if isinstance(name, bytes) else str(name)
        for name in (names.astype(int) if names.dtype == bool else names).tolist()
    )
    return replace(Shards.of(owner, n_workers), owner_names=tuple(texts))


def _split_by_rule(
    targets: np.ndarray, n_workers: int, how: str, alpha: float, equal: bool, seed: int
) -> Shards:
    """Return the shards of a named split."""
    n_rows = targets.size
    if how == "shared":
        return Shards(np.arange(n_rows), np.array([0, n_rows]))
    if not n_workers <= n_rows:
        raise AsgradError(
            f"split: every worker needs at least one sample, got {n_workers} workers and "
            f"{n_rows} samples. Use fewer workers or the 'shared' split."
        )
    rng = generator(stream_key(seed, Purpose.SPLIT))
    if how == "dirichlet":
        divide = _split_dirichlet_equally if equal else _split_dirichlet
        return divide(targets, n_workers, check_positive("split", "alpha", alpha), rng)
    if how == "contiguous":
        order = np.arange(n_rows)
    elif how == "shuffled":
        order = rng.permutation(n_rows)
    else:
        order = np.argsort(targets, kind="stable")
    sizes = [part.size for part in np.array_split(order, n_workers)]
    return Shards(order, np.concatenate([[0], np.cumsum(sizes)]))


def _group_by_class(targets: np.ndarray) -> list[np.ndarray]:
    """Return the sample indices of each class, or of each decile if most targets are distinct."""
    order = np.argsort(targets, kind="stable")
    begins = np.unique(targets[order], return_index=True)[1]
    if 2 * begins.size > targets.size:
        return np.array_split(order, min(_N_QUANTILES, targets.size))
    return np.split(order, begins[1:])


def _split_dirichlet(
    targets: np.ndarray, n_workers: int, alpha: float, rng: np.random.Generator
) -> Shards:
    """Divide each class in Dirichlet(α) proportions, resampling until no shard is empty."""
    classes = _group_by_class(targets)
    for _ in range(1000):
        owner = np.empty(targets.size, np.int64)
        for rows in map(rng.permutation, classes):
            fractions = np.cumsum(rng.dirichlet(np.full(n_workers, alpha)))
            # Round randomly. Otherwise the same workers would get the extra sample of every small
            # class.
            cuts = np.floor(fractions[:-1] * rows.size + rng.random()).astype(np.int64)
            owner[rows] = np.searchsorted(cuts, np.arange(rows.size), side="right")
        shards = Shards.of(owner, n_workers)
        if shards.sizes.min() > 0:
            return shards
    raise AsgradError(
        f"split: every worker needs at least one sample, but Dirichlet({alpha:g}) left one of "
        f"{n_workers} workers empty in each of 1000 attempts. Use a larger alpha or fewer "
        "workers, or shards of equal size (equal=True, --equal)."
    )


def draw_rounded_dirichlet(labels: np.ndarray, n_workers: int, alpha: float) -> np.ndarray:
    """Return each sample's worker under "dirichlet-v1", which rounds each share to nearest."""
    rng = generator(stream_key(0, Purpose.SPLIT))
    owners = np.empty(labels.size, np.int64)
    for _ in range(1000):
        for label in np.unique(labels):
            samples = rng.permutation(np.flatnonzero(labels == label))
            fractions = np.cumsum(rng.dirichlet(np.full(n_workers, alpha)))
            cuts = np.round(fractions[:-1] * samples.size).astype(np.int64)
            owners[samples] = np.searchsorted(cuts, np.arange(samples.size), side="right")
        if np.unique(owners).size == n_workers:
            break
    return owners


def _split_dirichlet_equally(
    targets: np.ndarray, n_workers: int, alpha: float, rng: np.random.Generator
) -> Shards:
    """Fill shards of equal size one by one, each with its own Dirichlet(α) weights of the classes.

    A weight applies to each remaining sample of its class, so the classes run out together.
    """
    size = targets.size // n_workers
    classes = [rng.permutation(rows) for rows in _group_by_class(targets)]
    left = np.array([rows.size for rows in classes])
    order = np.empty((n_workers, size), np.int64)
    for worker in rng.permutation(n_workers):  # the last ones have less choice
        weights = rng.dirichlet(np.full(left.size, alpha)) + 1e-300  # a small α underflows to 0
        before = left.copy()
        while n_missing := size - (before - left).sum():
            odds = weights * left
            left -= np.minimum(rng.multinomial(n_missing, odds / odds.sum()), left)
        taken = [classes[k][left[k] : before[k]] for k in np.flatnonzero(before - left)]
        order[worker] = np.sort(np.concatenate(taken))
    return Shards(order.ravel(), size * np.arange(n_workers + 1))
