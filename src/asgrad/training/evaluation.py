"""Evaluations of a live run, beside it: a thread of their own does them."""

from __future__ import annotations

import inspect
import math
import queue
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from asgrad.engine.replay.batching import DIVERGENCE_FACTOR
from asgrad.errors import AsgradError, ArgumentTypeError, as_number, short_repr
from asgrad.problems.base import CompiledProblem, Problem
from asgrad.problems.remote import Remote
from asgrad.training.snapshot import Snapshot
from asgrad.training.workers.base import suspend_timeouts, worker_buffers

_REST = 3.0  # times as long as an evaluation took: workers compute on the same processors

Evaluation = tuple[int, float, float, float, float, float]
"""Step, time, f, ‖∇f‖, accuracy, loss on test rows."""

OnEvaluation = Callable[..., Any]
"""Called with what it has parameters for, see `adapt_callback`. True ends the run; numbers by name are
kept, see `extract_metrics`."""

Metrics = dict[str, dict[int, float]]
"""What a user has measured: by name, and by the number of the evaluation."""
_STOP, _METRIC = "stop", "metric."


class Evaluator:
    """Evaluates models one after the other, and says what they show.

    Parameters
    ----------
    problem : Problem
    dtype : str
    done : list of Evaluation
        Of the part of the run before a checkpoint.
    tell : callable, optional
        Called as `adapt_callback` says.
    never : bool
        Whether nothing is evaluated, whoever asks.
    beside : bool
        Whether a thread of its own evaluates, beside the run; otherwise whoever asks waits.
    """

    def __init__(
        self,
        problem: Problem,
        dtype: str,
        done: list[Evaluation],
        tell: OnEvaluation | None,
        never: bool = False,
        background: bool = True,
    ):
        self.history, self._n_before = done, len(done)
        self.metrics: Metrics = {}
        self._n_told = len(done)
        """Of so many evaluations `tell` has come back."""
        self.background, self._asked, self._rests_until = background, False, -math.inf
        self.stopped = False
        """Whether `tell` has asked for the run to end."""
        self.error: BaseException | None = None
        """What ended the thread: raised by the problem or by `tell`."""
        self._problem, self._tell = problem, adapt_callback(tell)
        self._compute = None if never else _evaluation(problem, dtype)
        if self._compute and isinstance(problem, CompiledProblem):
            # Before the clock starts: it may take seconds.
            self._compute(np.zeros((problem.dim, 1), dtype), 0)
        self._wanted: queue.SimpleQueue[tuple[int, float, Snapshot] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, daemon=True, name="asgrad-evaluation")
        self._thread.start()

    def submit(self, step: int, now: float, model: Snapshot) -> None:
        """Have x_step evaluated."""
        if self._compute is None:
            model.released = True
        elif not self.background:
            self._evaluate(step, now, model)
        else:
            self._asked = True
            self._wanted.put((step, now, model))

    @property
    def busy(self) -> bool:
        """Whether another evaluation is to wait: they take a quarter of the time at most."""
        return self._asked or time.monotonic() < self._rests_until

    def close(self) -> None:
        """Wait for what was asked, and let go of the problem's data."""
        self._wanted.put(None)
        self._thread.join()
        self._compute = None

    def columns(self) -> dict[str, np.ndarray]:
        """Return all evaluations, an array each of steps, times and values."""
        names = ("steps", "times", "loss", "gradient_norm", "accuracy", "test_loss")
        table = np.array(self.history, np.float64).reshape(-1, len(names))
        columns = {name: column.copy() for name, column in zip(names, table.T, strict=True)}
        return columns | {"steps": columns["steps"].astype(np.int64)}

    def metric_columns(self) -> dict[str, np.ndarray]:
        """Return what a user has measured, by name, of all evaluations; NaN where nothing was."""
        return metrics_to_columns(self.metrics, len(self.history))

    def checkpoint_state(self) -> dict[str, Any]:
        """Return what a checkpoint keeps, while evaluations go on."""
        done = self.history[: self._n_told]
        metrics = {name: found.copy() for name, found in self.metrics.copy().items()}
        return {"evaluations": done, "metrics": metrics}

    def has_diverged(self) -> bool:
        """Say whether an evaluation has seen the run diverge, by the rule of `replay`."""
        if not self.history:
            return False
        begun: Evaluation | None = self.history[0]
        if isinstance(self._problem, Remote):  # whose user may measure no loss, or not every time
            if math.isnan(self.history[-1][2]) and not self._problem.said_nan:
                return False
            begun = next((one for one in self.history if not math.isnan(one[2])), None)
        if begun is None:
            return False
        first, last = _size(begun), _size(self.history[-1])
        if self._problem.evaluates_gradient and len(self.history) > self._n_before:
            last = self.history[-1][3]  # a NaN too is a computed one
        is_finite = math.isfinite(self.history[-1][2]) and math.isfinite(last)
        return not (is_finite and last <= DIVERGENCE_FACTOR * max(1.0, first))

    def reached(self, target: float | None) -> bool:
        """Say whether one of the last evaluations has seen ‖∇f‖ at or below `target`."""
        return target is not None and any(done[3] <= target for done in self.history[-3:])

    def _work(self) -> None:
        """Evaluate until told to stop."""
        try:
            while (item := self._wanted.get()) is not None:
                began = time.monotonic()
                self._evaluate(*item)
                ended = time.monotonic()
                self._rests_until = ended + _REST * (ended - began)
                self._asked = False
        except BaseException as error:  # raised again where the run was started
            self.error = error

    def _evaluate(self, step: int, now: float, model: Snapshot) -> None:
        """Evaluate x_step, unless that was done last."""
        assert self._compute is not None
        x = model.arrays()["models"][0]
        if not self.history or self.history[-1][0] != step:
            loss, norm, accuracy, test_loss = self._compute(x, step)
            self.history.append((step, now, loss, norm, accuracy, test_loss))
            try:
                self._tell_of(x[:, 0])
            finally:
                self._n_told = len(self.history)

    def _tell_of(self, x: np.ndarray) -> None:
        """Tell of the last evaluation, and take what is said to it."""
        if self._tell is None:
            return
        with suspend_timeouts(self._problem.undisturbed()):
            said = self._tell(*self.history[-1], x)
        for name, number in extract_metrics(said).items():
            self.metrics.setdefault(name, {})[len(self.history) - 1] = number
        if isinstance(said, Mapping):
            said = _number(_STOP, said.get(_STOP)) > 0
        self.stopped = self.stopped or _is_true(said)


def _number(name: str, value: Any) -> float:
    """Return a number, a truth, or an array of one, as a float; None is NaN."""
    with suppress(AttributeError, ValueError, RuntimeError):
        value = value.item()
    if value is None or isinstance(value, bool):
        return math.nan if value is None else float(value)
    return as_number("train", f"the {name} that on_evaluation returns", value)


def extract_metrics(said: Any) -> dict[str, float]:
    """Return the numbers by name that a callback returned, if it did; "stop" is none of them.

    Raises
    ------
    KindError
        If they are something else.
    """
    found = {}
    for name, value in said.items() if isinstance(said, Mapping) else ():
        if not isinstance(name, str):
            raise ArgumentTypeError(
                f"train: what on_evaluation returns must be named by texts, got {short_repr(name)}."
            )
        if name != _STOP:
            found[name] = _number(name, value)
    return found


def metrics_to_columns(metrics: Metrics, n_evaluations: int) -> dict[str, np.ndarray]:
    """Return each metric as an array over so many evaluations."""
    return {
        name: np.array([found.get(i, math.nan) for i in range(n_evaluations)])
        for name, found in metrics.items()
    }


def evaluations_to_arrays(evaluations: list[Evaluation], metrics: Metrics) -> dict[str, np.ndarray]:
    """Return what `Evaluator.checkpoint_state` does as arrays: there may be as many as a run has seconds."""
    own = metrics_to_columns(metrics, len(evaluations))
    table = np.array(evaluations, np.float64).reshape(-1, 6)
    return {"evaluations": table} | {_METRIC + name: column for name, column in own.items()}


def pop_evaluations(arrays: dict[str, np.ndarray]) -> tuple[list[Evaluation], Metrics]:
    """Return what `evaluations_to_arrays` was given, and remove it from the arrays."""
    done = [(int(step), *numbers) for step, *numbers in arrays.pop("evaluations").tolist()]
    names = [name for name in arrays if name.startswith(_METRIC)]
    own = {name.removeprefix(_METRIC): dict(enumerate(arrays.pop(name).tolist())) for name in names}
    return done, own


def _is_true(said: Any) -> bool:
    """Say whether a callback returned True, or what NumPy and PyTorch make of a comparison."""
    kind = str(getattr(said, "dtype", type(said).__name__))
    return kind.rpartition(".")[2] == "bool" and np.ndim(said) == 0 and bool(said)


_NAMES = ("step", "time", "loss", "gradient_norm", "accuracy", "test_loss", "model")
_IN_ORDER = 4


def format_evaluation(loss: float, norm: float, accuracy: float, test_loss: float) -> str:
    """Return what an evaluation measured, as it stands behind other words in a line."""
    said = "" if math.isnan(norm) else f", ‖∇f‖ {norm:.2e}"
    said += f", loss {loss:.4g}"
    said += "" if math.isnan(test_loss) else f", test loss {test_loss:.4g}"
    return said + ("" if math.isnan(accuracy) else f", accuracy {accuracy:.1%}")


def adapt_callback(tell: OnEvaluation | None) -> OnEvaluation | None:
    """Return a callback that takes a whole `Evaluation` and the model, and gives on what is taken.

    Where the parameters of `tell` have names from `_NAMES`, it is given those, the model of shape
    (dim,). Where the first have others, it is given step, time, f and ‖∇f‖ in this order, and by
    name what comes after them. It returns what `tell` does.

    Raises
    ------
    KindError
        If `tell` takes neither.
    """
    if tell is None:
        return None
    try:
        signature = inspect.signature(tell)
    except (TypeError, ValueError):  # written in another language
        return lambda *found: tell(*found[:_IN_ORDER])
    parameters = signature.parameters.values()
    takes_any = any(one.kind is one.VAR_KEYWORD for one in parameters)
    by_name = all(
        one.kind is one.VAR_KEYWORD
        or (
            one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)
            and (one.name in _NAMES or one.default is not one.empty)
        )
        for one in parameters
    )
    n_first = 0 if by_name else _IN_ORDER
    wanted = [
        name for name in _NAMES[n_first:] if name in signature.parameters or (by_name and takes_any)
    ]
    try:
        signature.bind(*_NAMES[:n_first], **dict.fromkeys(wanted))
    except TypeError:
        raise ArgumentTypeError(
            f"train: on_evaluation must take some of {', '.join(_NAMES)}, by these names, got "
            f"{signature}."
        ) from None

    def tell_all(*found: Any) -> Any:
        named = dict(zip(_NAMES, found, strict=True))
        return tell(*found[:n_first], **{name: named[name] for name in wanted})

    return tell_all


def chain_callbacks(
    note: Callable[..., None],
    tell: OnEvaluation | None,
    hear: Callable[[int, Any], None] = lambda step, said: None,
) -> OnEvaluation:
    """Return a callback that gives `note` an `Evaluation`, and `tell` that and the model.

    It returns what `tell` does, which is called as `adapt_callback` says; `hear` is told of that.
    """
    tell_all = adapt_callback(tell)

    def both(
        step: int, now: float, loss: float, norm: float, accuracy: float = math.nan,
        test_loss: float = math.nan, model: Any = None,
    ) -> Any:  # fmt: skip
        found = step, now, loss, norm, accuracy, test_loss
        note(*found)
        said = tell_all(*found, model) if tell_all else None
        hear(step, said)
        return said

    return both


def _size(evaluation: Evaluation) -> float:
    """Return ‖∇f‖, or |f| where it was not computed: a NaN beside a finite f."""
    _, _, loss, norm, _, _ = evaluation
    return abs(loss) if math.isnan(norm) and math.isfinite(loss) else norm


def check_target(problem: Problem, target: float | None, evaluate_every: float | None) -> None:
    """Refuse a bound on ‖∇f‖ that no evaluation would ever see."""
    if target is None:
        return
    if evaluate_every is None:
        raise AsgradError(
            f"train: a target is seen by evaluations, got target {target:g} and evaluate_every "
            "None; give the seconds between them."
        )
    if not problem.evaluates_gradient:
        raise AsgradError(
            f"train: target is a bound on ‖∇f‖, which evaluations of {type(problem).__name__} "
            f"leave out, got {target:g}; build the problem with gradient_norm=True (in CONFIG.toml "
            "gradient_norm = true), or leave the target out."
        )


def check_initial_evaluation(problem: Problem, dtype: str, x0: np.ndarray, done: list[Evaluation]) -> None:
    """Refuse to go on with a problem whose f or ‖∇f‖ at x_0 is not what `done` begins with."""
    if not done or done[0][0] != 0 or isinstance(problem, Remote):
        return  # what users measure of a remote model need not be the same twice
    now = _evaluation(problem, dtype)(x0.astype(dtype).reshape(-1, 1), 0)[:2]
    then = done[0][2:4]
    if math.isnan(now[1]):  # without ‖∇f‖, here or then
        then = (then[0], math.nan)
    elif math.isnan(then[1]):
        now = (now[0], math.nan)
    tolerance = 1e-6 if dtype == "float64" else 1e-3  # other processors add in another order
    if not np.allclose(now, then, rtol=tolerance, atol=tolerance, equal_nan=True):
        raise AsgradError(
            f"train: the run that is to go on began with f = {then[0]:.6g} and ‖∇f‖ = {then[1]:.6g}"
            f", this problem has {now[0]:.6g} and {now[1]:.6g} there; a resumed run must have the "
            "same data, and the same start."
        )


def _evaluation(
    problem: Problem, dtype: str
) -> Callable[[np.ndarray, int], tuple[float, float, float, float]]:
    """Return what gives f, ‖∇f‖, accuracy and test loss at x_step, of shape (dim, 1)."""
    if isinstance(problem, Remote):  # a function of the user's may want to know the step
        return problem.measured
    kernel, packed = problem.kernels().evaluation, problem.packed(np.dtype(dtype))
    scratch, picks = worker_buffers(problem, dtype)
    metrics = np.full((4, 1), np.nan)

    def evaluate(x: np.ndarray, step: int) -> tuple[float, float, float, float]:
        with np.errstate(all="ignore"):
            kernel(*packed, x, metrics, np.empty_like(x), scratch, picks)
        loss, square, accuracy, test_loss = metrics[:, 0].tolist()
        return loss, math.sqrt(square), accuracy, test_loss

    return evaluate
