"""Computing a `Score` from a problem's outputs.

A comparison attaches the score to a copy of its problem. Redraws, validation splits and subsamples
are copies of that copy, so the score sees their samples. With a score of the model, the copy only
carries it: the original is redrawn, replayed and scored, since a user's class may have state.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from numbers import Real
from typing import Any, NamedTuple

import numpy as np

from asgrad._base.annotations import get_signature
from asgrad.errors import AsgradError, describe_error, short_repr
from asgrad.kernels import is_builtin
from asgrad.problems.score import MODEL_HINT, Score

_LOCK = threading.RLock()  # the user's function need not be thread-safe
_PROBE_NOISE = (2.0, 0.8, 0.4, 0.2)  # relative to the spread of perfect outputs


class Predictor(NamedTuple):
    """The evaluated test samples of a problem, or without any its training samples."""

    predict: Callable[[np.ndarray], tuple[np.ndarray, np.ndarray]]
    """Returns their targets, and the outputs of a model."""
    is_test: bool
    is_classifier: bool
    """Whether each sample has one class. Its target is then the index of that class."""
    threshold: float = 0.0
    """A single output above it predicts class 1. It is 0.5 if the output is a probability."""
    labels: tuple[float | str, ...] = ()
    """The label of each class in the user's data, if known."""


def scores_model(problem: Any) -> bool:
    """Return True if `problem` has a score whose response is "model"."""
    return problem._own_metric is not None and problem._own_metric.response == "model"


def with_score[P](problem: P, score: Score) -> P:
    """Return a shallow copy of `problem` whose replays record `score`."""
    clone = copy_problem(problem)
    vars(clone)["_own_metric"] = score  # a user's class may be frozen
    if score.response == "model":
        vars(clone)["_unscored"] = problem
    return clone


def copy_problem[P](problem: P) -> P:
    """Like `copy`, but without a user's `__getstate__` or `__getattr__`, which may prevent it."""
    if is_builtin(type(problem)):
        return copy(problem)
    clone = object.__new__(type(problem))
    vars(clone).update(vars(problem))
    state = object.__getstate__(problem)
    slots = state[1] if isinstance(state, tuple) else {}
    for name, value in slots.items():
        object.__setattr__(clone, name, value)
    return clone


def is_from_sklearn(score: Score) -> bool:
    """Return True for a function of scikit-learn, which checks its inputs and keeps no state."""
    module = getattr(getattr(score.function, "func", score.function), "__module__", "")
    return str(module).startswith("sklearn.")


def names_problem(score: Score) -> bool:
    """Return True if the function's first parameter is called `problem`."""
    with suppress(TypeError, ValueError):  # it has no signature
        return list(get_signature(score.function).parameters)[:1] == ["problem"]
    return False


def without_model_score(problem: Any) -> Any:
    """Return the object to which a score of the model was attached, or else `problem`."""
    return problem._unscored if scores_model(problem) else problem


def make_predictor(caller: str, problem: Any, score: Score) -> Predictor:
    """Return the predictor of `problem`; raise if it cannot give what `score` needs."""
    if score.response == "model":
        original = without_model_score(problem)
        return Predictor(lambda x: (original, np.array(x, np.float64)), False, False)
    # A subclass may compute other outputs, or redraw itself without the score.
    if not (is_builtin(type(problem)) and hasattr(problem, "_make_predictor")):
        raise AsgradError(
            f"{caller}: a score of predictions requires a linear model, Perceptron or TorchProblem "
            f"that is no subclass, got {short_repr(problem)}; {MODEL_HINT}."
        )
    predictor: Predictor = problem._make_predictor()
    if score.response not in (None, "outputs") and not predictor.is_classifier:
        raise AsgradError(
            f"{caller}: the metric {score.name!r} needs one class per sample, got "
            f"{short_repr(problem)}; pass ag.Score(..., response='outputs')."
        )
    return predictor


def call_score(
    caller: str,
    score: Score,
    predictor: Predictor,
    targets: np.ndarray,
    outputs: np.ndarray,
    overflow: float = math.nan,
) -> Any:
    """Return the result of the user's function for these `outputs`, or else `overflow`."""
    if score.response == "probabilities":
        outputs = outputs if predictor.threshold else _to_probabilities(outputs)
    elif score.response != "outputs" and predictor.is_classifier:
        classes = outputs.argmax(1) if outputs.ndim > 1 else outputs > predictor.threshold
        outputs = classes.astype(np.int64)
    try:
        with _LOCK, np.errstate(all="ignore"):
            return score.function(targets if score.response == "model" else targets.copy(), outputs)
    except OverflowError:  # where NumPy would return infinity
        return overflow
    except Exception as error:
        reason = describe_error(error).rstrip(".")
        misreads_array = isinstance(error, AttributeError) and isinstance(error.obj, np.ndarray)
        if score.response == "model" and not names_problem(score):
            reason += '; with response="model", its arguments are (problem, x)'
        elif score.response != "model" and (misreads_array or names_problem(score)):
            reason += f"; {MODEL_HINT}"
        else:
            reason += _get_probe_hint(caller, score)
        raise AsgradError(f"{caller}: the metric {score.name!r} raised {reason}.") from error


def _get_probe_hint(caller: str, score: Score) -> str:
    """Return the end of an error that the check of the function's inputs may have caused."""
    is_probed = caller in ("compare", "replay") and score.check_inputs and score.response != "model"
    hint = "; if it keeps its inputs between calls, pass ag.Score(..., check_inputs=False)"
    return hint if is_probed and not is_from_sklearn(score) else ""


def _to_probabilities(logits: np.ndarray) -> np.ndarray:
    """Return the probability of each class, or of class 1 if there are two."""
    from scipy.special import expit, softmax  # slow to import

    if logits.ndim == 1:
        return np.asarray(expit(logits))
    probabilities = np.asarray(softmax(logits, axis=1))
    return probabilities[:, 1] if logits.shape[1] == 2 else probabilities


def measure_score(
    caller: str, score: Score, predictor: Predictor, targets: np.ndarray, outputs: np.ndarray
) -> float:
    """Return the score as one number; NaN if the model is diverging."""
    if not np.isfinite(outputs).all():
        return math.nan
    worst = -math.inf if score.greater_is_better else math.inf
    value = call_score(caller, score, predictor, targets, outputs, worst)
    value = value.item() if getattr(value, "ndim", None) == 0 else value
    if not isinstance(value, Real):
        shape = getattr(value, "shape", None)
        got = f"an array of shape {tuple(shape)}" if shape else short_repr(value)
        raise AsgradError(
            f"{caller}: the metric {score.name!r} must return one number, got {got}; for a value "
            "per class, use Comparison.evaluate."
        )
    number = float(value)
    if number == worst:
        return math.nan
    if not math.isfinite(number):
        raise AsgradError(
            f"{caller}: the metric {score.name!r} must return a finite number, got {number}; make "
            "it handle absent classes, constant predictions and large outputs"
            f"{_get_probe_hint(caller, score)}."
        )
    return number


def probe_score(problem: Any) -> list[float]:
    """Return some values of the score of `problem`. They tell two functions apart."""
    score = problem._own_metric
    predictor = make_predictor("compare", problem, score)
    if scores_model(problem):  # other points may be infeasible
        return [measure_score("compare", score, predictor, *predictor.predict(problem.x0))]
    return score_synthetic(score, predictor, *predictor.predict(problem.x0))


def score_synthetic(
    score: Score, predictor: Predictor, targets: np.ndarray, outputs: np.ndarray
) -> list[float]:
    """Return the scores of ever better arrays of the shape of `outputs`; NaN for an error."""
    perfect = np.zeros(outputs.shape)
    spread = 4.0
    if outputs.size == targets.size and predictor.is_classifier:
        perfect = spread * (targets - 0.5)
    elif outputs.size == targets.size:
        perfect = np.nan_to_num(targets.reshape(outputs.shape))
        spread = float(perfect.std()) or 1.0
    elif outputs.shape[:-1] == targets.shape:
        perfect = spread * (targets[..., None] == np.arange(outputs.shape[-1]))
    noise = spread * np.random.RandomState(0).normal(size=outputs.shape)  # a frozen stream
    values = [math.nan] * len(_PROBE_NOISE)
    for i, level in enumerate(_PROBE_NOISE):
        synthetic = perfect + level * noise
        if predictor.threshold:
            synthetic = _to_probabilities(synthetic)
        with suppress(AsgradError):  # real outputs may have a narrower range
            values[i] = measure_score("compare", score, predictor, targets, synthetic)
    return values
