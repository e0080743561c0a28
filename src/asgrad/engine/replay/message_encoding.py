"""The encoding of an estimator's message: of the whole model, a fragment, or its nonzero values."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from asgrad.methods.parts.encoders.base import Encoder
from asgrad.methods.parts.work.fragments import Fragment, list_gaps, pair_spans
from asgrad.methods.parts.work.hooks import Stream

Encode = Callable[[Stream, Any, np.ndarray, Any], None]
"""Encodes a (size, 1) vector in place, given the job, the encoder's state and its scratch."""


class WholeMessages:
    """Encodes messages that cover the model. `bind` returns the `Encode` of an encoder."""

    def __init__(self, encoder: Encoder | None, bind: Callable[[Encoder], Encode]):
        self.encoder, self._encode = encoder, bind(encoder) if encoder else None

    def encode(
        self, step: int, stream: Stream, state: Any, scratch: np.ndarray, message: Any
    ) -> None:
        """Turn the flat `message` of a job that read x_step into what the server receives."""
        if self._encode:
            self._encode(stream, state, scratch, message.reshape(-1, 1))


class SparseMessages(WholeMessages):
    """Encodes only the nonzero values of a message, so that no residual joins them unpaid."""

    is_sent: Any
    """The mask of the values in the last message, including those that were rounded to zero."""

    def encode(
        self, step: int, stream: Stream, state: Any, scratch: np.ndarray, message: Any
    ) -> None:
        """See `WholeMessages`."""
        message += 0.0  # −0.0 does not travel, so a replay must not show it to the server
        self.is_sent = is_sent = message != 0
        if self._encode and len(values := message[is_sent]):
            part = state[:, is_sent]
            part = np.ascontiguousarray(part) if isinstance(part, np.ndarray) else part.contiguous()
            self._encode(stream, part, scratch, values.reshape(-1, 1))
            message[is_sent], state[:, is_sent] = values, part


class FragmentMessages:
    """Encodes a job's fragment as a dense vector, with the encoder fitted to that fragment."""

    def __init__(
        self, fragments: Sequence[Fragment], encoder: Encoder | None,
        bind: Callable[[Encoder], Encode],
    ):  # fmt: skip
        self.fragments, self.encoders = fragments, fit_to_fragments(encoder, fragments)
        self.index = 0
        """The fragment of the last message."""
        dim = sum(fragment.size for fragment in fragments)
        self._gaps = [list_gaps(fragment.spans, dim) for fragment in fragments]
        self._encode = [bind(each) for each in self.encoders]
        sizes = (each.n_scratch(f.size) for each, f in zip(self.encoders, fragments, strict=False))
        self.scratch = np.zeros(max(sizes, default=0), np.int64)

    def encode(
        self, step: int, stream: Stream, state: Any, scratch: np.ndarray, message: Any
    ) -> None:
        """See `WholeMessages`. The result is zero outside the fragment."""
        self.index = index = step % len(self.fragments)
        for gap in self._gaps[index]:
            message[gap] = 0
        if self._encode:
            fragment, column = self.fragments[index], message.reshape(-1, 1)
            values, part = gather(column, fragment), gather(state, fragment)
            self._encode[index](stream, part, self.scratch, values)
            scatter(column, fragment, values)
            scatter(state, fragment, part)


def fit_to_fragments(encoder: Encoder | None, fragments: Sequence[Fragment]) -> list[Encoder]:
    """Return the encoder of each fragment; an empty list without an `encoder`."""
    return [encoder.fitted(each.size, each.shapes) for each in fragments] if encoder else []


def gather(array: Any, fragment: Fragment) -> Any:
    """Return a contiguous copy of a fragment of an array or a tensor of shape (..., dim, 1)."""
    shape = *array.shape[:-2], fragment.size, 1
    out = np.empty(shape, array.dtype) if isinstance(array, np.ndarray) else array.new_empty(shape)
    for span, place in pair_spans(fragment.spans):
        out[..., place, :] = array[..., span, :]
    return out


def scatter(array: Any, fragment: Fragment, values: Any) -> None:
    """Write the result of `gather` back to `array`."""
    for span, place in pair_spans(fragment.spans):
        array[..., span, :] = values[..., place, :]
