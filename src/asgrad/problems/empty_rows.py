"""The note on rows without a nonzero feature, which lower the accuracy of a linear classifier.

Up to 1% of such rows are not mentioned.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from scipy import sparse

EMPTY_ROWS = "empty rows"
"""Key of the result of `find_empty_rows` in a problem's fingerprint, if there is one."""
_MAX_SHARE = 0.01


def find_empty_rows(training: sparse.csr_matrix, test: sparse.csr_matrix) -> str:
    """Return the empty share of the accuracy's rows, such as "8.5% of the test rows", or ""."""
    rows, subset = (test, "test") if test.shape[0] else (training, "training")
    starts = rows.indptr[:-1][np.diff(rows.indptr) > 0]
    n_filled = np.logical_or.reduceat(rows.data != 0, starts).sum()  # zeros may be stored
    share = (rows.shape[0] - n_filled) / rows.shape[0]
    return f"{share:.1%} of the {subset} rows" if share > _MAX_SHARE else ""


def describe_empty_rows(shares: Iterable[str | None]) -> list[str]:
    """Return one note for these results of `find_empty_rows`, or none if all are empty."""
    listed = " or ".join(dict.fromkeys(share for share in shares if share))
    note = (
        f"{listed} are empty. All classes tie on them, which the accuracy counts as an error; a "
        "constant feature avoids this."
    )
    return [note] if listed else []
