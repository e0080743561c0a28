"""The built-in values of the key `problem`. Their builders import what they need when called."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from asgrad.errors import AsgradError, short_repr

if TYPE_CHECKING:
    from asgrad.problems import Problem

type _Config = Any  # a `ProblemConfig`, whose module imports this one
TABLE_KEYS = (
    "label",
    "owner",
    "drop",
    "features",
    "missing",
    "decimal",
    "header",
    "doubtful_rows",
    "encoding",
)
_SPLIT_KEYS = ("split", "equal", "alpha", "batch", "x0", "redraw_x0")
_DATA_KEYS = ("data", *TABLE_KEYS, "test", *_SPLIT_KEYS)
_LINEAR_KEYS = (*_DATA_KEYS, "regularizer", "strength", "evaluation_rows")
_TORCH_KEYS = ("device", "fast_convolutions", "evaluation_rows", "evaluation_batch")
_CIFAR_KEYS = ("data", *_SPLIT_KEYS, *_TORCH_KEYS)  # CIFAR-10 has its own test set


class BuiltinProblem(NamedTuple):
    """A problem's text in `--help`, the keys that apply to it, and the function that builds it."""

    help: str
    keys: tuple[str, ...]
    build: Callable[[_Config], Problem]


def _build_linear(class_name: str | None, config: _Config) -> Problem:
    """Return the linear model `class_name`, or the one that suits the targets."""
    from asgrad import problems
    from asgrad.problems.linear.models import select_model

    options = config._get_data_options()
    if config.evaluation_rows:
        options["evaluation_rows"] = config.evaluation_rows
    data = config._load_data()
    model_class, reason = (getattr(problems, class_name), "") if class_name else select_model(data)
    problem: Problem = model_class(
        data,
        test=config.test,
        regularizer=config.regularizer,
        regularization=config.strength,
        **options,
    )
    if reason:
        problem.notes = (f"the problem is {model_class.name}: {reason}", *problem.notes)
    return problem


def _build_tridiagonal(config: _Config) -> Problem:
    from asgrad.problems import Tridiagonal

    return Tridiagonal(config.dim, n_workers=config.workers, noise=config.noise, x0=config.x0)


def _get_network_rows(config: _Config) -> int | None:
    """Return the number of samples on which a network is evaluated, or None for all."""
    return 10_000 if config.evaluation_rows is None else config.evaluation_rows or None


def _build_compiled_network(class_name: str, config: _Config) -> Problem:
    from asgrad import problems

    options = config._get_data_options()
    for key in ("hidden", "channels"):
        if (sizes := getattr(config, key)) is not None:
            options[key] = [sizes] if isinstance(sizes, int) else sizes
    if not config.gradient_norm:
        options |= {"gradient_norm": False, "evaluation_rows": _get_network_rows(config)}
    make: Callable[..., Problem] = getattr(problems, class_name)
    return make(config._load_data(), test=config.test, fused=config.fused, **options)


def _build_network(function_name: str, config: _Config) -> Problem:
    """Return a problem of `asgrad.problems.networks`. Only this builder imports PyTorch."""
    options = config._get_data_options() | {
        "evaluation_rows": _get_network_rows(config),
        "evaluation_batch": config.evaluation_batch or None,
        "gradient_norm": config.gradient_norm,
        "device": None if config.device == "cpu" else config.device,
        "fast_convolutions": bool(config.fast_convolutions),
    }
    try:
        from asgrad.problems import networks
    except ImportError as error:
        raise AsgradError(
            f'problem {short_repr(config.problem)} needs PyTorch: pip install "torch>=2.13".'
        ) from error
    if function_name == "cifar10_resnet20" and _is_grayscale(config.data):
        function_name = "resnet20"
    make: Callable[..., Problem] = getattr(networks, function_name)
    if "test" not in BUILTIN_PROBLEMS[config.problem].keys:
        return make(config.data, **options)
    # Only by name do the digits have their fixed test set.
    is_digits = config.data == "digits" and all(getattr(config, key) is None for key in TABLE_KEYS)
    return make(config.data if is_digits else config._load_data(), test=config.test, **options)


def _is_grayscale(data: str) -> bool:
    """Return True if `data` names Fashion-MNIST or a folder of images in its format."""
    from asgrad.problems.datasets.download import FASHION_MNIST
    from asgrad.problems.datasets.idx import find_idx_files

    if Path(data, "data_batch_1.bin").is_file():  # CIFAR-10 comes first in a folder with both
        return False
    return data == FASHION_MNIST or bool(find_idx_files(Path(data)))


def _linear(class_name: str | None, text: str = "linear models") -> BuiltinProblem:
    return BuiltinProblem(text, _LINEAR_KEYS, partial(_build_linear, class_name))


def _network(function_name: str, keys: tuple[str, ...]) -> BuiltinProblem:
    return BuiltinProblem("with PyTorch", keys, partial(_build_network, function_name))


BUILTIN_PROBLEMS: dict[str, BuiltinProblem] = {
    "auto": _linear(None, "the linear model that suits the targets"),
    "least-squares": _linear("LeastSquares"),
    "logistic": _linear("Logistic"),
    "softmax": _linear("Softmax"),
    "tridiagonal": BuiltinProblem(
        "a synthetic quadratic", ("dim", "noise", "x0"), _build_tridiagonal
    ),
    "cnn": _network("cnn", (*_DATA_KEYS, *_TORCH_KEYS)),
    "mlp": _network("mlp", (*_DATA_KEYS, *_TORCH_KEYS)),
    "lenet": _network("cifar10_lenet", _CIFAR_KEYS),
    "resnet20": _network("cifar10_resnet20", _CIFAR_KEYS),
    "perceptron": BuiltinProblem(
        "a faster, compiled MLP",
        (*_DATA_KEYS, "hidden", "fused", "evaluation_rows"),
        partial(_build_compiled_network, "Perceptron"),
    ),
    "convnet": BuiltinProblem(
        "a faster, compiled CNN",
        (*_DATA_KEYS, "channels", "hidden", "fused", "evaluation_rows"),
        partial(_build_compiled_network, "ConvNet"),
    ),
}
PROBLEM_KEYS = tuple(dict.fromkeys(key for row in BUILTIN_PROBLEMS.values() for key in row.keys))
"""The keys that apply to only some problems."""
_GROUPS = groupby(BUILTIN_PROBLEMS, key=lambda name: BUILTIN_PROBLEMS[name].help)
_CHOICES = ", ".join(f"{', '.join(names)} ({text})" for text, names in _GROUPS)
PROBLEM_HELP = f"model to train: {_CHOICES}, or a problem loaded with --with"
