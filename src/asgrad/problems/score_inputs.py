"""What the function of a `Score` receives, and whether its author may expect something else.

Programs rely on these inputs, so a doubt gives only a warning. A copy of the function is called on
synthetic predictions, as they are and as its author may expect them. It is doubted if it accepts
both, and gives other values; for probabilities, better ones.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from types import CellType, FunctionType, ModuleType
from typing import Any

import numpy as np

from asgrad._base.notes import join_notes, with_advice
from asgrad.errors import short_repr
from asgrad.problems.score import MODEL_HINT, Score
from asgrad.problems.scoring import (
    Predictor,
    is_from_sklearn,
    make_predictor,
    names_problem,
    score_synthetic,
)

_ROUNDING = 1e-5  # the function may compute in float32


def describe_inputs(problem: Any, score: Score) -> str:
    """Return what the function receives, such as "classes; 0 is 'healthy' and 1 is 'ill'"."""
    if score.response == "model":
        return "the seed's problem and the model"
    predictor = make_predictor("compare", problem, score)
    response = score.response or ("classes" if predictor.is_classifier else "outputs")
    if response == "probabilities" and len(predictor.labels) == 2:
        response += " of class 1"
    if not predictor.is_classifier:
        return response
    return f"{response}; {_describe_numbering(predictor.labels)}"


def _describe_numbering(labels: Sequence[float | str]) -> str:
    if list(labels) == [*range(len(labels))]:
        return "labels are numbered from 0"
    *others, last = (f"{i} is {_format_label(label)}" for i, label in enumerate(labels))
    return f"{', '.join(others[:10])}{', ...' * (len(others) > 10)} and {last}"


def _format_label(label: float | str) -> str:
    return short_repr(label).removesuffix(".0")


def describe_misreading(caller: str, problem: Any, score: Score) -> str:
    """Return a warning if the function seems to expect other inputs; otherwise ""."""
    if score.response == "model" or not score.check_inputs:
        return ""
    predictor = make_predictor(caller, problem, score)
    with warnings.catch_warnings(action="ignore"):  # of the function, on inputs that no run has
        try:
            function = score.function if is_from_sklearn(score) else _copy(score.function, {})
            score = Score(  # a subclass may have another constructor, which `replace` would call
                function, score.name, response=score.response,
                greater_is_better=score.greater_is_better,
            )  # fmt: skip
        except Exception:  # it holds a lock or a file, for example
            return ""
        doubt = _find_doubt(score, predictor, *predictor.predict(problem.x0))
    return doubt and join_notes(f"The metric {score.name!r} gets", doubt)


def _copy(value: Any, memo: dict[int, Any]) -> Any:
    """Like `deepcopy`, but a function gets its own closure and defaults. Globals stay shared."""
    if id(value) in memo or isinstance(value, ModuleType):
        return memo.get(id(value), value)
    if isinstance(value, partial):
        arguments, keywords = deepcopy((value.args, value.keywords), memo)
        return partial(_copy(value.func, memo), *arguments, **keywords)
    if not isinstance(value, FunctionType):
        return deepcopy(value, memo)
    originals = value.__closure__ or ()
    cells = tuple(memo.setdefault(id(cell), CellType()) for cell in originals)
    clone = memo[id(value)] = FunctionType(value.__code__, value.__globals__, closure=cells)
    for cell, original in zip(cells, originals, strict=True):
        cell.cell_contents = _copy(original.cell_contents, memo)
    for name in ("__defaults__", "__kwdefaults__", "__dict__"):
        setattr(clone, name, deepcopy(getattr(value, name), memo))
    return clone


def _find_doubt(
    score: Score, predictor: Predictor, targets: np.ndarray, outputs: np.ndarray
) -> str:
    f = score.function

    def probe(**changes: Any) -> np.ndarray:
        return np.array(score_synthetic(replace(score, **changes), predictor, targets, outputs))

    def differs(other: Callable[..., Any]) -> bool:
        values = probe()  # NaN, for a rejected input, differs from nothing
        return bool((abs(probe(function=other) - values) > _ROUNDING * abs(values)).any())

    if score.response is None and names_problem(score) and np.isfinite(probe()).any():
        return with_advice(
            "labels and predictions",
            f"{MODEL_HINT}. If it is right as it is, use ag.Score(f, ..., check_inputs=False)",
            "; ",
        )
    if outputs.size == targets.size and outputs.shape != targets.shape:
        # Without this test, reshaping could make a correct function allocate N² values.
        ignores_order = not differs(lambda y, p: f(y, np.roll(p, 1, axis=0)))
        if ignores_order and differs(lambda y, p: f(y, p.reshape(y.shape))):
            return with_advice(
                f"labels of shape {targets.shape} and predictions of shape {outputs.shape}, and "
                "seems to pair every sample with every other",
                "To match them, " + _advise(score, "y, p.reshape(y.shape)"),
            )
    if score.response is None and predictor.is_classifier and outputs.size <= 2 * targets.size:
        sign = 1 if score.greater_is_better else -1
        # At the last level, the classes are nearly perfect.
        soft, hard = sign * probe(response="probabilities")[:-1], sign * probe()[:-1]
        if soft[0] < soft[-1] and (soft - hard).sum() > _ROUNDING * abs(hard).sum():
            advice = _advise(replace(score, response="probabilities"), "", "response='classes'")
            return with_advice(
                "the predicted classes 0 and 1", f"If it expects probabilities, {advice}"
            )
    if relabeling := _make_relabeling(score, predictor.labels):
        arguments, relabeled = relabeling
        if differs(relabeled) and not differs(f):  # a random function always differs
            return with_advice(
                f"renumbered labels: {_describe_numbering(predictor.labels)}",
                "If it refers to your own labels, as pos_label=1 does, "
                f"{_advise(score, arguments)}",
            )
    return ""


def _make_relabeling(score: Score, labels: Sequence[Any]) -> tuple[str, Callable] | None:
    """Return the arguments that restore the user's `labels` as code, and the relabeled function.

    Compiled code may index memory by class. So only scikit-learn gets the labels themselves, and
    other functions get the class numbers in reverse.
    """
    if list(labels) in ([*range(len(labels))], [-1, 1]) or isinstance(labels[0], str):
        return None
    f = score.function
    own = np.array([int(label) if label == int(label) else label for label in labels])
    code = f"{{}} + {own[0]}" if (np.diff(own) == 1).all() else f"np.take({own.tolist()}, {{}})"
    order = 1
    if not is_from_sklearn(score):
        if not np.isin(own, range(own.size)).any():  # no label can be taken for a class number
            return None
        own, order = np.arange(own.size)[::-1], -1
    if score.response in (None, "classes"):
        return f"{code.format('y')}, {code.format('p')}", lambda y, p: f(own[y], own[p])
    if own.size > 2:
        return f"{code.format('y')}, p", lambda y, p: f(own[y], p[:, ::order].copy())
    if labels[0] != 1:
        return None
    # The predictions refer to the larger label, so they must change too.
    if score.response == "outputs":
        return "1 - y, -p", lambda y, p: f(1 - y, -p)
    return "1 - y, 1 - p", lambda y, p: f(1 - y, 1 - p)


def _advise(score: Score, arguments: str, keep: str = "check_inputs=False") -> str:
    """Return the line that calls the function with `arguments`, and the option `keep`."""
    parts = [f"lambda y, p: f({arguments})" if arguments else "f", repr(score.name)]
    parts += [f"response={score.response!r}"] * bool(score.response)
    parts += ["greater_is_better=False"] * (not score.greater_is_better)
    parts += [keep] * bool(arguments)
    return (
        f"pass metric=ag.Score({', '.join(parts)}), where f is your function. If it is right as "
        f"it is, use ag.Score(f, ..., {keep})"
    )
