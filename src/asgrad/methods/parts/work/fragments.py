"""The fragments of a model, which a `Learner` exchanges one at a time."""

from __future__ import annotations

import math
import re
from itertools import accumulate, groupby, pairwise
from typing import Any, NamedTuple

from asgrad.errors import AsgradError

_LAYER = re.compile(r".*?\.\d+\.|\d+\.|.*\.|")  # "blocks.3.", "0." or a parameter's module

Spans = tuple[slice, ...]
Shapes = tuple[tuple[int, ...], ...]


class Fragment(NamedTuple):
    """The parameters that travel together."""

    spans: Spans
    """The range of each of its layers in the flat model, in ascending order."""
    shapes: Shapes
    """The shapes of its tensors; empty if it is a range of coordinates."""
    upload: float = 1.0
    """The size of its message relative to the usual one; see `bind_fragments`."""

    @property
    def size(self) -> int:
        """The number of parameters."""
        return sum(span.stop - span.start for span in self.spans)


def split_model(caller: str, problem: Any, count: int, strided: bool) -> tuple[Fragment, ...]:
    """Return `count` fragments of whole layers, or of coordinates if the model has one layer."""
    layers, dim = _find_layers(problem), problem.dim
    unit = "layers"
    if len(layers) == 1 < count:
        bounds = (index * dim // min(count, dim) for index in range(min(count, dim) + 1))
        layers, unit = [Fragment((slice(*pair),), ()) for pair in pairwise(bounds)], "parameters"
    if (n := len(layers)) < count:
        raise AsgradError(
            f"{caller}: fragments must be at most the number of the model's {unit}, {n}, got "
            f"{count}."
        )
    cuts = pairwise(index * n // count for index in range(count + 1))
    groups = [layers[i::count] if strided else layers[a:b] for i, (a, b) in enumerate(cuts)]
    return tuple(map(_join, groups))


def _join(layers: list[Fragment]) -> Fragment:
    spans = tuple(span for layer in layers for span in layer.spans)
    return Fragment(spans, tuple(shape for layer in layers for shape in layer.shapes))


def _find_layers(problem: Any) -> list[Fragment]:
    shapes = problem.shapes or ((problem.dim,),)
    names = problem._module.names if problem._is_module else getattr(problem, "parameter_names", ())
    keys: Any = accumulate(int(len(shape) > 1) for shape in shapes)
    if names:
        keys = (_LAYER.findall(name)[0] for name in names)
    layers, start = [], 0
    for _, pairs in groupby(zip(keys, shapes, strict=True), key=lambda pair: pair[0]):
        own = tuple(shape for _, shape in pairs)
        stop = start + sum(map(math.prod, own))
        layers.append(Fragment((slice(start, stop),), own if problem.shapes else ()))
        start = stop
    return layers


def list_gaps(spans: Spans, dim: int) -> Spans:
    """Return the ranges of a model of `dim` parameters that lie outside `spans`."""
    starts, stops = (0, *(span.stop for span in spans)), (*(span.start for span in spans), dim)
    return tuple(slice(a, b) for a, b in zip(starts, stops, strict=True) if a < b)


def pair_spans(spans: Spans) -> list[tuple[slice, slice]]:
    """Return each of `spans` with its range in a vector that holds only their values."""
    bounds = accumulate((span.stop - span.start for span in spans), initial=0)
    return [(span, slice(*pair)) for span, pair in zip(spans, pairwise(bounds), strict=True)]
