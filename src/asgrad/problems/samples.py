"""The samples of a problem as row numbers, and the five ways in which the tools vary them.

Nothing here reads a feature, so the linear models, the compiled networks and PyTorch share it.
Stored comparisons repeat these draws, so the order of the calls to each generator must not change.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from scipy import sparse

from asgrad.errors import AsgradError
from asgrad.kernels.random import Purpose, generator, stream_key
from asgrad.problems.datasets.dataset import Dataset
from asgrad.problems.datasets.holdout import hold_out
from asgrad.problems.redrawing import DataOrigin, append_missing
from asgrad.problems.split import Shards, split

_N_ATTEMPTS = 100
_ATTEMPT_STRIDE = 1 << 32  # repeated attempts do not take the draws of neighboring seeds
_NO_ROWS = np.zeros(0, np.int64)


class Limit(NamedTuple):
    """A random choice of at most `n_rows` training samples, and as many test samples."""

    n_rows: int
    seed: int

    def draw(
        self, shards: Sequence[np.ndarray], test: np.ndarray = _NO_ROWS, min_size: int = 1
    ) -> list[np.ndarray]:
        """Return the chosen rows of each of the `shards` and then of `test`, in random order.

        All shards have the same limit, at least `min_size`, because they count equally in f.
        """
        rng = generator(stream_key(self.seed, Purpose.EVALUATION))
        share = max(min_size, self.n_rows // len(shards))
        chosen = [rng.permutation(rows)[:share] for rows in shards]
        return [*chosen, rng.permutation(test)[: self.n_rows]]


def list_rows(bounds: Sequence[int] | np.ndarray) -> list[np.ndarray]:
    """Return the row numbers between each pair of adjacent `bounds`."""
    return [np.arange(first, end) for first, end in pairwise(bounds)]


@dataclass(frozen=True, eq=False)
class Samples:
    """The samples that a problem has, or that a copy of it is to get.

    A problem stores its shards, the samples that were dropped to get equal shards, and its test
    set. Row numbers run through them in this order. Each operation takes the samples that a problem
    has, and returns those of a copy.

    Attributes
    ----------
    shards : Shards
        The partition of the training samples.
    n_test : int
        The size of the problem's own test set.
    batch : int
        The batch size; 0 for entire shards.
    origin : DataOrigin or None
        How the samples were drawn; None if they cannot be drawn again.
    min_size : int
        The number of samples that a shard needs.
    training, dropped, test : numpy.ndarray or None
        The rows of each block of the copy; None if it keeps the block of the problem.
    kept_test : numpy.ndarray or None
        If the copy keeps only a part of the test set, its indices within that set.
    table : Dataset or None
        For a table with a new test split, all rows with their new preprocessing.
    """

    shards: Shards
    n_test: int
    batch: int
    origin: DataOrigin | None
    min_size: int = 1
    training: np.ndarray | None = None
    dropped: np.ndarray | None = None
    test: np.ndarray | None = None
    kept_test: np.ndarray | None = None
    table: Dataset | None = None

    @property
    def seed(self) -> int:
        """The seed of the partition, which also chooses the validation and the evaluated rows."""
        return self.origin.seed if self.origin else 0

    def select_blocks[Block](self, training: Block, dropped: Block, test: Block) -> list[Block]:
        """Return the blocks of the problem from which the copy takes rows, to copy no others."""
        if self.dropped is None:
            return [training]
        return [training, dropped] if self.test is None else [training, dropped, test]

    def redraw(self, caller: str, shift: int) -> Samples:
        """Return the draw for `seed + shift`, or a later one if that draw cannot be used.

        Every worker must get `min_size` samples, and the training set two different targets.
        """
        for attempt in range(_N_ATTEMPTS):
            with suppress(AsgradError):
                if drawn := self._draw(caller, self.seed + shift + attempt * _ATTEMPT_STRIDE):
                    return drawn
        raise AsgradError(
            f"{caller}: every worker needs training samples, but {_N_ATTEMPTS} draws of the data "
            f"for seed {shift} left a worker without enough. Use fewer workers, a larger alpha or "
            "a smaller test fraction."
        )

    def _draw(self, caller: str, seed: int) -> Samples | None:
        """Return the draw that a constructor makes with `seed`, or None if it cannot be used."""
        old = self.origin
        assert old is not None
        empty = sparse.csr_matrix((old.labels.size, 1))
        data = Dataset(empty, old.labels, owners=old.data_owners, _groups=old.groups)
        rows, _, trained, _ = hold_out(caller, data, old.fraction, seed)
        how = old.rule if old.split_owners is None else old.split_owners[trained]
        assert how is not None
        shards = split(rows, old.n_workers, how, alpha=old.alpha, equal=old.equal, seed=seed)
        if shards.sizes.min() < self.min_size or np.ptp(rows.targets) == 0 < np.ptp(old.labels):
            return None
        table = old.refit_table(trained)
        ordered = trained[append_missing(shards.order, trained.size)]
        positions = append_missing(ordered, old.labels.size)
        stored = np.argsort(old.positions)[positions]
        training, dropped, test = np.split(stored, [shards.order.size, trained.size])
        preprocessing = table.preprocessing if table else old.preprocessing
        origin = replace(old, seed=seed, positions=positions, preprocessing=preprocessing)
        return replace(
            self, shards=shards, origin=origin, training=training, dropped=dropped,
            test=test if old.fraction else None, table=table,
        )  # fmt: skip

    def hold_out(self, fraction: float, refills: bool) -> Samples:
        """Return the samples with a random `fraction` of each shard as the test set.

        Every shard keeps `min_size` samples. With `refills`, it repeats them up to its former size.
        Copies of a sample stay on one side.
        """
        rng = generator(stream_key(self.seed, Purpose.SPLIT)).spawn(1)[0]
        bounds, sizes = self.shards.bounds, self.shards.sizes
        # Rounding the cumulative counts gives small shards their share too.
        n_kept = sizes - np.diff(np.floor(fraction * bounds + rng.random())).astype(np.int64)
        n_kept = np.maximum(n_kept, np.minimum(sizes, self.min_size))
        counts = zip(sizes, n_kept, strict=True)
        is_kept = np.concatenate([rng.permutation(size) < count for size, count in counts])
        if self.origin is not None and self.origin.groups is not None:
            groups = self.origin.groups[self.origin.positions[: is_kept.size]]
            _, firsts, groups = np.unique(groups, return_index=True, return_inverse=True)
            is_kept = is_kept[firsts][groups]
            for start, stop in pairwise(bounds):
                if is_kept[start:stop].sum() < self.min_size:
                    is_kept |= np.isin(groups, groups[start:stop][: self.min_size])
        if is_kept.all():
            raise AsgradError(
                f"validation must hold out at least one sample, got {fraction:g} of shards with at "
                f"most {sizes.max()}; use a larger fraction or fewer workers."
            )
        kept = [rows[is_kept[rows]] for rows in list_rows(bounds)]
        if refills:
            kept = [np.resize(rng.permutation(p), n) for p, n in zip(kept, sizes, strict=True)]
        return replace(self.select(kept), test=np.flatnonzero(~is_kept))

    def pool(self) -> Samples:
        """Return the samples as one shard that all workers share."""
        shards = Shards(self.shards.order, self.shards.bounds[[0, -1]])
        return replace(self, shards=shards, origin=None)

    def enlarge_batches(self, factor: int) -> Samples:
        """Return the samples with batches `factor` times as large; `self` if they cannot grow."""
        largest = self.shards.sizes.max()
        if not 0 < self.batch < largest:
            return self
        return replace(self, batch=self.batch * factor if self.batch * factor < largest else 0)

    def subsample(self, limit: Limit) -> Samples:
        """Return only the samples that `limit` chooses."""
        *shards, test = limit.draw(list_rows(self.shards.bounds), np.arange(self.n_test))
        return self.select(shards, test)

    def select(self, shards: Sequence[np.ndarray], kept_test: np.ndarray | None = None) -> Samples:
        """Return the samples whose `shards` consist of the given rows."""
        rows, bounds = np.concatenate(shards), np.cumsum([0, *map(len, shards)])
        selected = replace(self.shards, order=self.shards.order[rows], bounds=bounds)
        return replace(self, shards=selected, training=rows, kept_test=kept_test)
