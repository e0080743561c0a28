"""Base classes of paper experiments."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from asgrad.errors import AsgradError, check_integer, check_positive
from asgrad.experiments import Comparison
from asgrad.experiments.papers.verdict import Verdict

if TYPE_CHECKING:
    import numpy as np
    from matplotlib.figure import Figure

_LENGTHS = {"steps": "steps", "until_time": "seconds", "seconds": "seconds"}
"""Settings that determine the length of a run, with their units."""
_SEED_STRIDE = 1000
_LIMITS: dict[str, dict[str, Any]] = {
    "seed": {"minimum": 0, "maximum": 10**6},
    "seeds": {"minimum": 1, "maximum": _SEED_STRIDE // 2},  # so that the sets never overlap
    "tuning_seeds": {"minimum": 1, "maximum": _SEED_STRIDE // 2},
}


class Curve(NamedTuple):
    """Metric of one method as (x, y) arrays, by step and by time.

    y has shape (n_points,), or (n_seeds, n_points) for a median with the spread of the seeds.
    """

    by_step: tuple[np.ndarray, np.ndarray]
    by_time: tuple[np.ndarray, np.ndarray]


@dataclass(frozen=True)
class Conclusion:
    """Verdicts of an experiment, and the inputs of its figure."""

    verdicts: list[Verdict]
    curves: dict[str, dict[str, Curve]] = field(default_factory=dict)
    """Additional curves to plot, by scenario and label."""
    by_round: Comparison | None = None
    """Comparison to plot instead of the original one, with gossip rounds as steps."""
    draw: Callable[[], Figure] | None = None
    """Function that returns a custom figure instead of the tuned curves."""
    notes: tuple[str, ...] = ()
    """Caveats that depend on the results."""


@dataclass(frozen=True)
class Experiment:
    """Base class of paper experiments. The dataclass fields of a subclass are its settings.

    Attributes
    ----------
    name : str
        Name of the experiment in `asgrad paper` and `reproduce`.
    reference : str
        The paper.
    based_on : {"full text", "abstract", "code"}
        What was read of the paper. Without the full text, the experiment is our own test: all its
        claims are ours, so none is reported as reproduced or not reproduced.
    seed : int >= 0
        Selects the set of seeds. As in `ag.compare`, 1000 × `seed` is added to all seeds, so
        `seed=1` is an independent repetition.
    """

    seed: int = field(default=0, kw_only=True)

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    based_on: ClassVar[str] = "full text"
    data: ClassVar[str] = ""
    """Dataset of the paper, which the user may supply; empty if the experiment takes no data."""
    stand_in: ClassVar[str] = "breast-cancer"
    """Dataset that is used when the user supplies none."""
    note: ClassVar[str] = ""
    """Caveat that is printed with the verdicts."""
    _setting: ClassVar[str] = ""
    """The sentence below the paper's title; a format string of `data` and the settings."""
    _panels: ClassVar[str] = ""
    """What the panels of the figure show. The bands of `plot_seeds` are explained after it."""
    _other_data: ClassVar[tuple[str, ...]] = ()
    """Datasets of the paper besides `data`."""

    def __post_init__(self) -> None:
        """Check that all numbers are positive, and wrap single values of tuple settings."""
        caller = type(self).__name__
        for setting in fields(self):
            kind, value = str(setting.type), getattr(self, setting.name)
            if kind == "str":
                continue
            values = value if isinstance(value, list | tuple) else (value,)
            if not values:
                raise AsgradError(
                    f"{caller}: {setting.name} must contain at least one number, got an empty "
                    "sequence."
                )
            if "int" in kind:
                limits = _LIMITS.get(setting.name, {"minimum": 1})
                values = [check_integer(caller, setting.name, item, **limits) for item in values]
            else:
                values = [check_positive(caller, setting.name, item) for item in values]
            if kind.startswith("tuple"):
                object.__setattr__(self, setting.name, tuple(values))

    def seed_range(self, count: int, skip: int = 0) -> range:
        """Return `count` seeds of the selected set, after the first `skip`."""
        first = _SEED_STRIDE * self.seed + skip
        return range(first, first + count)

    @property
    def networks(self) -> Any:
        """The `asgrad.problems.networks` module, imported on demand because it requires PyTorch."""
        try:
            from asgrad.problems import networks
        except ImportError as error:
            raise AsgradError(
                f'{self.name} requires PyTorch; run pip install "torch>=2.13".'
            ) from error
        return networks

    @property
    def shorter(self) -> str:
        """Description of the run lengths that are below their defaults; empty if none is."""
        defaults = {
            setting.name: setting.default for setting in fields(self) if setting.name in _LENGTHS
        }
        return " and ".join(
            f"{getattr(self, name):g} {_LENGTHS[name]} instead of {default:g}"
            for name, default in defaults.items()
            if getattr(self, name) < default
        )


@dataclass(frozen=True)
class ComparisonExperiment(Experiment, ABC):
    """Experiment that consists of one `ag.compare` call in virtual time."""

    _panels: ClassVar[str] = "Each method is tuned for its final value."

    @abstractmethod
    def question(self, data: str) -> dict[str, Any]:
        """Return the keyword arguments of `ag.compare` for `data`, a dataset name or path."""

    @abstractmethod
    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Return the verdicts for `found`, the result of `ag.compare` with options `question`."""
