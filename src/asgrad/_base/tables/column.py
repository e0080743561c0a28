"""One column of a table. Arrow converts plain numbers, and Python sees each other cell once."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cached_property
from itertools import compress
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from asgrad._base.tables import cells
from asgrad._base.tables.arrays import from_numpy, from_texts, is_filled, to_numpy

_SAMPLE_CELLS = 30
_EMPTY, _NULL = from_texts([""]).cast(pa.large_string()), pa.nulls(1, pa.string())[0]
# These numbers may show their decimal mark, unlike 1.250.
_DECISIVE = r"[.,](\d\d?|\d{4,})(\D|$)|(^|\D)(0|\d{4,})?[.,]\d|[.,]\d+[.,eE]|\d\D\d{3}[.,]"
_UNIT = re.compile(r" ?[^\W\d]+$")


class Numbers(NamedTuple):
    """The values of a column, with NaN for words, and its cells that are no plain numbers."""

    values: np.ndarray
    odd: list[str]
    codes: np.ndarray
    """Each row's index into `odd`, whose first entry, "", stands for plain and empty cells."""
    words: frozenset[str] = frozenset()
    """Those of the `odd` cells that are no numbers."""

    def where(self, test: Callable[[str], object]) -> np.ndarray:
        """Return the mask of the rows whose cell is odd and passes `test`."""
        passes = np.array([False, *map(test, self.odd[1:])], bool)
        return passes[self.codes] if passes.any() else np.zeros(self.codes.size, bool)


class Column:
    """The cells of a column, as text or in the type of a data frame.

    `exact` are cells such as 1.250 that a workbook stores as numbers, so their point is decimal.
    """

    def __init__(self, array: pa.Array, is_categorical: bool = False, exact: Collection[str] = ()):
        self.array, self.is_categorical, self._exact = array, is_categorical, exact
        self.is_typed: bool = pa.types.is_integer(array.type) or pa.types.is_floating(array.type)
        self._parsed: dict[str, Numbers] = {}

    @cached_property
    def plain(self) -> np.ndarray | None:
        """The values, if all cells are typed as numbers, empty, or finite numbers with points."""
        array = self.array
        if self.is_typed:
            return to_numpy(array, float, np.nan)
        if array.type == pa.string():
            with suppress(pa.ArrowInvalid):
                # Arrow is slow to fail on many cells.
                for part in (array[:1000], array) if len(array) > 1000 else [array]:
                    cast = pc.if_else(is_filled(part), part, _NULL).cast(pa.float64())
                values = to_numpy(cast, float, np.nan)
                return values if np.isfinite(values).sum() + cast.null_count == len(cast) else None
        return None

    @cached_property
    def _encoded(self) -> tuple[pa.Array, np.ndarray]:
        """The distinct cells as strings, and each row's index into them."""
        encoded = self.array.dictionary_encode()
        texts = pc.utf8_trim_whitespace(encoded.dictionary.cast(_EMPTY.type).fill_null(_EMPTY[0]))
        return pa.concat_arrays([texts, _EMPTY]), to_numpy(encoded.indices, np.int32, len(texts))

    @cached_property
    def is_readable(self) -> bool:
        """Whether the cells are numbers or can be written as text."""
        try:
            return self.plain is not None or self._encoded[0].validate(full=True) is None
        except pa.ArrowException, UnicodeError:
            return False

    def get_texts(self, rows: np.ndarray | slice = slice(None)) -> tuple[list[str], np.ndarray]:
        """Return the distinct cells of some rows, and each row's index into them."""
        texts, codes = self._encoded
        is_used = np.bincount(codes[rows], minlength=len(texts)) > 0
        return texts.filter(from_numpy(is_used)).to_pylist(), (np.cumsum(is_used) - 1)[codes[rows]]

    def where(self, test: Callable[[str], object]) -> np.ndarray:
        """Return the mask of the rows whose cell passes `test`."""
        texts, codes = self.get_texts()
        return np.array([*map(test, texts)], bool)[codes]

    @cached_property
    def is_numeric(self) -> bool:
        """Whether the first distinct cells are mostly numbers. An empty column is not numeric."""
        if self.plain is not None:
            return not (np.isnan(self.plain).all() or self.is_categorical)
        if self.is_categorical or not self.is_readable:
            return False
        first = [c for c in self._encoded[0][:100].to_pylist() if not cells.is_missing_number(c)]
        numbers = [cells.estimate_number(cells.remove_marks(c)) for c in first[:_SAMPLE_CELLS]]
        return 0 < len(numbers) <= 2 * int(np.count_nonzero(~np.isnan(numbers)))

    @cached_property
    def signed(self) -> list[str]:
        """The first numbers that have a point, and the first that have a comma."""
        return self._sample(r"\.\d") + self._sample(r",\d")

    @cached_property
    def marks(self) -> dict[str, str]:
        """The decimal marks that the first telling numbers require, each with such a number."""
        exact = [cell for cell in self.signed if cell in self._exact] if self._exact else []
        return cells.find_decimal_marks(self._sample(_DECISIVE)) | (
            {".": exact[0]} if exact else {}
        )

    def _sample(self, pattern: str) -> list[str]:
        """Return the first numbers that are written as text and match `pattern`, without units."""
        if self.is_typed or not self.is_readable:
            return []
        texts = self._encoded[0] if self.plain is None else self.array
        found = list(filter(re.compile(pattern).search, texts[:_SAMPLE_CELLS].to_pylist()))
        if not found and len(texts) > _SAMPLE_CELLS:
            found = texts.filter(pc.match_substring_regex(texts, pattern))[:300].to_pylist()
        numbers = (_UNIT.sub("", cells.remove_marks(cell)) for cell in found)
        return list(filter(cells.is_number, numbers))

    def parse(self, mark: str) -> Numbers:
        """Return the column as numbers. `mark` is the decimal mark where it could be either."""
        if self.plain is not None and (mark == "." or not self.signed):
            return Numbers(self.plain, [""], np.zeros(self.plain.size, np.int8))
        if mark not in self._parsed:
            texts, codes = self._encoded
            is_plain = pc.match_substring_regex(texts, rf"^-?\d*[{mark}]?\d+([eE][-+]?\d+)?$")
            plain = pc.replace_substring(pc.if_else(is_plain, texts, _NULL), ",", ".")
            values = to_numpy(plain, float, np.nan).copy()
            places = np.flatnonzero(np.isnan(values) & to_numpy(is_filled(texts), bool))
            odd = texts.take(from_numpy(places)).to_pylist()
            values[places] = [cells.estimate_number(cells.remove_marks(c), mark) for c in odd]
            indices = np.zeros(len(texts), np.int32)
            indices[places] = np.arange(1, places.size + 1)
            words = frozenset(compress(odd, np.isnan(values[places])))
            self._parsed[mark] = Numbers(values[codes], ["", *odd], indices[codes], words)
        return self._parsed[mark]
