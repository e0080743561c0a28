"""Errors that lead from an unknown command, flag or keyword to the right one.

No name in this module is accepted. A hint comes from the tables or corrects a single typing error.
Mere similarity gives none, because `n_jobs` resembles `jobs`, which runs with another meaning.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import wraps
from typing import Any, cast

from asgrad._base.annotations import get_signature
from asgrad._base.progress import public_call

_STEPSIZE = ("lr", "learning_rate", "step_size", "stepsize", "stepsizes")
_WORKERS = ("workers", "n_workers", "num_workers")
_SYNONYMS: dict[tuple[str, ...], tuple[str, ...]] = {
    _STEPSIZE: ("stepsize", "stepsizes"),
    _WORKERS: ("n_workers", "workers"),
    ("worker",): ("workers", "n_workers"),
    ("algorithm", "algorithms", "method", "methods", "recipe"): ("method", "methods", "recipe"),
    ("iterations", "iters", "max_iter", "max_steps", "n_iter", "n_steps", "num_steps"): ("steps",),
    ("batch_size",): ("batch",),
    ("dataset",): ("data",),
    ("delay",): ("delays",),
    ("epoch",): ("epochs",),
    ("max_time", "time_limit"): ("until_time",),
    ("model",): ("module", "problem"),
    ("n_jobs",): ("threads",),
    ("iid", "non_iid"): ("split",),
    ("output", "save"): ("out", "checkpoints", "export"),
    ("plot",): ("report",),
    ("random_state",): ("seed",),
    ("fit", "run"): ("train",),
    ("list",): ("methods",),
}
"""Guesses, and the names that mean the same. The first valid one is suggested."""

_EXPLANATIONS: dict[tuple[str, ...], str] = {
    ("delay", "delays", "staleness", "tau"): (
        "To set the delays yourself, replay ag.Trace.from_delays(delays) in Python."
    ),
    ("speed", "speeds"): (
        "A worker's speed is given by its inverse, the seconds per gradient, in {times}."
    ),
    ("plot",): "Figures come from asgrad report, asgrad export, or the plot method of a result.",
    ("optimizer", "momentum"): "An optimizer is a part of a recipe, as in pure+heavy-ball.",
    _STEPSIZE: "A learning rate belongs to replay, train and compare.",
}
"""Advice for guesses that have no synonym among the valid names."""

_MIN_TYPO_LENGTH = 4  # shorter names, such as l2 and lr, are one edit apart by chance


def suggest_name(typed: str, valid: Iterable[str], *, typos: bool = True) -> str:
    """Return a sentence, with a leading space, that leads from `typed` to a valid name, or "".

    Names are written as the user types them: "train", "--until-time" or "until_time=". Without
    `typos`, only the tables are consulted.
    """
    key = _normalize(typed)
    forms = {_normalize(form): form for form in valid}
    synonyms = next((names for guesses, names in _SYNONYMS.items() if key in guesses), ())
    for name in (key, *synonyms):
        if name in forms:
            return f" Did you mean {forms[name]}?"
    for guesses, text in _EXPLANATIONS.items():
        if key in guesses:
            return " " + text.format(times=forms.get("times", "the worker times"))
    if synonyms or not typos:
        return ""
    close = [form for name, form in forms.items() if _is_typo(key, name)]
    return f" Did you mean {' or '.join(close)}?" if close else ""


def check_keywords(caller: str, keywords: Iterable[str], valid: Collection[str]) -> None:
    """Raise TypeError, as Python would, for an unknown keyword; add a hint and the valid ones."""
    for keyword in keywords:
        if keyword not in valid:
            hint = suggest_name(keyword, [f"{name}=" for name in valid])
            raise TypeError(
                f"{caller}() got an unexpected keyword argument {keyword!r}.{hint} "
                f"Valid: {', '.join(valid)}."
            )


def explains_arguments[T: Callable[..., Any]](function: T) -> T:
    """Make a call that does not fit the signature of `function` say what would fit.

    It adds a frame, which a warning's `stacklevel` must count. That frame also applies
    `progress=False` to the notice of compilation.
    """
    signature = get_signature(function)
    parameters = {key: p for key, p in signature.parameters.items() if key not in ("self", "cls")}
    positional = [name for name, p in parameters.items() if p.kind != p.KEYWORD_ONLY]
    shown = [*positional, "..."] if positional else [f"{name}=..." for name in parameters]
    usage = f"{function.__name__}({', '.join(shown)})"

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        check_keywords(function.__name__, kwargs, parameters)
        try:
            signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{usage}: {error}.") from None
        with public_call(kwargs.get("progress")):
            return function(*args, **kwargs)

    return cast("T", wrapper)


def _normalize(name: str) -> str:
    return name.strip("-=").replace("-", "_").lower()


def _is_typo(typed: str, name: str) -> bool:
    """Return True if one letter is added, missing or wrong, or if two neighbors are swapped."""
    # A plural is another word: seeds=3 is a count, and seed=3 is not.
    if len(name) < _MIN_TYPO_LENGTH or typed == f"{name}s" or name == f"{typed}s":
        return False
    start = max(i for i in range(len(name) + 1) if typed.startswith(name[:i]))
    rest = typed[start:]
    expected = name[start:]
    swapped = rest[1::-1] + rest[2:]
    return expected in (rest[1:], swapped) or expected[1:] in (rest, rest[1:])
