"""The base class of the built-in problems whose workers hold shards of samples."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from copy import copy
from functools import cached_property, partial, wraps
from numbers import Real
from typing import Any, Self, cast

from asgrad._base.tables.decisions import Rebuild
from asgrad.errors import AsgradError, check_integer, short_repr
from asgrad.kernels import is_builtin
from asgrad.problems.base import Problem, describe_user_redraw
from asgrad.problems.datasets.preparation import allow_rebuilding
from asgrad.problems.redrawing import FIXED_NOTE, NO_REDRAW_METHOD, DataOrigin, ModelOrigin
from asgrad.problems.samples import Samples


def _record_arguments[Constructor: Callable[..., None]](constructor: Constructor) -> Constructor:
    """Make a constructor store its call for `rereading`. The outermost call is kept."""

    @wraps(constructor)
    def construct(self: Any, *arguments: Any, **options: Any) -> None:
        constructor(self, *arguments, **options)
        kind: Callable[..., Any] = type(self)
        allow_rebuilding(self, Rebuild(partial(kind, *arguments, **options)))

    return cast(Constructor, construct)


class PartitionedProblem(Problem):
    """A problem whose variants are operations on its `Samples`.

    A subclass describes its samples in `_samples`, and gathers their rows in `_with_samples`.
    """

    batch: int
    _origin: DataOrigin | None = None
    """None for pooled data, iterable datasets and one worker's part of a problem."""
    _model_origin: ModelOrigin | None = None
    """None unless every seed draws its own initial model."""
    _validated: tuple[PartitionedProblem, float, bool] | None = None
    """After `_with_validation`: the original problem, and the arguments."""
    _rebuild: Rebuild | None = None
    """Repeats the construction; see `asgrad.problems.rereading`."""

    def __init_subclass__(cls, **options: Any):
        """Make the constructor of every subclass record its arguments."""
        super().__init_subclass__(**options)
        if "__init__" in vars(cls):
            cls.__init__ = _record_arguments(cls.__init__)  # type: ignore[method-assign]

    @property
    @abstractmethod
    def _samples(self) -> Samples:
        """The present samples. They are not stored, since users may assign `batch` or the data."""

    def _with_samples(self, samples: Samples) -> Self:
        """Return a copy with the `samples` that an operation on `_samples` returned."""
        clone = self._copy()
        clone.batch, clone._origin = samples.batch, samples.origin
        return clone

    def _copy(self) -> Self:
        """Return a shallow copy without the cached properties of user-defined subclasses."""
        clone = copy(self)
        for cls in type(self).__mro__:
            for name, member in vars(cls).items():
                if isinstance(member, cached_property) and not is_builtin(cls):
                    vars(clone).pop(name, None)
        return clone

    def _is_user_defined(self, name: str) -> bool:
        """Return True if a user's subclass defines the method `name`."""
        return not is_builtin(next(cls for cls in type(self).__mro__ if name in vars(cls)))

    def _get_origin(self) -> DataOrigin | None:
        """Return the origin of the data, if they can be drawn again."""
        return self._origin

    def redraw(self, seed: int) -> Self:
        """Return the problem with its data drawn with the constructor's seed plus `seed`.

        Data that was modified after construction stays fixed, and a PyTorch module is shared with
        this problem. See `Problem.redraw`.
        """
        check_integer(type(self).__name__, "seed", seed, minimum=0)
        if self._validated:
            original, fraction, refills = self._validated
            return cast(Self, original.redraw(seed)._with_validation(fraction, refills))
        drawn, origin = self, self._get_origin() if seed else None
        # A user's constructor may derive other attributes from the partition.
        if origin and origin.is_random and not self._is_user_defined("__init__"):
            drawn = self._with_samples(self._samples.redraw(type(self).__name__, seed))
        if seed and self._model_origin:
            model = self._model_origin._replace(seed=self._model_origin.seed + seed)
            drawn = drawn._copy()
            vars(drawn).update(_x0=model.draw(model.seed), _model_origin=model)
        return drawn

    @cached_property
    def redraw_note(self) -> str:
        """One sentence that says what `redraw` changes."""
        if self._is_user_defined("redraw"):
            note = describe_user_redraw(self)
        elif (origin := self._get_origin()) is None:
            note = FIXED_NOTE
        elif origin.is_random and self._is_user_defined("__init__"):
            note = f"{FIXED_NOTE[:-1]}, because {type(self).__name__} {NO_REDRAW_METHOD}."
        else:
            note = origin.describe(self._samples.n_test > 0)
        return f"{note} Each seed draws its own initial model." if self._model_origin else note

    def _with_validation(self, fraction: float, refills: bool = False) -> Problem:
        if self._is_user_defined("__init__"):
            raise AsgradError(
                f"validation cannot change the data of {type(self).__name__}, which has its own "
                "constructor; remove it, and tune on a problem whose test set is your validation "
                "set."
            )
        if not (isinstance(fraction, Real) and 0 < float(fraction) < 1):
            raise AsgradError(
                f"validation must be a fraction in (0, 1), got {short_repr(fraction)}."
            )
        clone = self._hold_out(fraction, refills)
        clone._validated = self, fraction, refills
        return clone

    def _hold_out(self, fraction: float, refills: bool) -> Self:
        """Return a copy whose test set is a `fraction` of each shard."""
        return self._with_samples(self._samples.hold_out(fraction, refills))

    def with_less_noise(self, factor: int) -> Self:
        """Return the problem with batches `factor` times as large, or with entire shards."""
        samples = self._samples.enlarge_batches(factor)
        return self if samples.batch == self.batch else self._with_samples(samples)

    def with_pooled_data(self) -> Self:
        """Return the problem in which all workers share the samples, which count equally in f."""
        return self._with_samples(self._samples.pool()) if self.is_split else self
