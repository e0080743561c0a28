"""A recipe: a method, and what else makes it a paper's algorithm, as one object."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple, Self

from asgrad._utils.registry import label
from asgrad.corrections import Correction
from asgrad.encoders import Encoder
from asgrad.encoders.base import Shapes
from asgrad.encoders.chained import links_of
from asgrad.errors import AsgradError, check_type, check_positive
from asgrad.kernels import HasKernel
from asgrad.methods import AnyMethod
from asgrad.optimizers import SGD, Optimizer
from asgrad.problems.fingerprint import attributes_of
from asgrad.recipes.validation import ModelLayout, check_user_part
from asgrad.schedules import Schedule
from asgrad.stepsizes import Constant, Stepsize
from asgrad.work import Work

Part = Stepsize | Schedule | Work | Encoder | Correction | Optimizer


class PartKind(NamedTuple):
    """A kind of part; the package that its base is from exports the classes."""

    words: str
    base: type
    remedy: str


PART_KINDS = {
    "stepsize": PartKind("stepsize rule", Stepsize, "ag.stepsizes.Mishchenko()"),
    "schedule": PartKind("schedule", Schedule, "ag.schedules.Cosine(10_000)"),
    "work": PartKind("work", Work, "ag.work.LocalSteps(10, 0.1)"),
    "encoder": PartKind("encoder", Encoder, "ag.encoders.Clip(1.0)"),
    "correction": PartKind("correction", Correction, "ag.corrections.DelayCompensation(0.04)"),
    "optimizer": PartKind("optimizer", Optimizer, "ag.optimizers.HeavyBall(0.9)"),
}
"""By the field of `Parts` that holds one, in the order in which a label has them."""
_MAY_LACK = ("schedule", "work", "encoder", "correction")


@dataclass(frozen=True, kw_only=True)
class Parts:
    """What a recipe says beside its method: all that a replay needs of it.

    Parameters
    ----------
    stepsize : Stepsize
        How the stepsize depends on the delay; by default not at all.
    schedule : Schedule, optional
        How it changes in the course of the run; by default not at all.
    work : Work, optional
        Of how many gradients a job is made, and how one leads to the next; by default of one.
    encoder : Encoder, optional
        What happens to each gradient at its worker; by default nothing.
    correction : Correction, optional
        What happens to it at the server, when a step uses it; by default nothing.
    optimizer : Optimizer
        What the server does with a direction; by default SGD.
    """

    stepsize: Stepsize = field(default_factory=Constant)
    schedule: Schedule | None = None
    work: Work | None = None
    encoder: Encoder | None = None
    correction: Correction | None = None
    optimizer: Optimizer = field(default_factory=SGD)

    def __post_init__(self) -> None:
        for name, kind in PART_KINDS.items():
            part = getattr(self, name)
            if part is not None or name not in _MAY_LACK:
                check_type(type(self).__name__, name, part, kind.base, kind.remedy)
            if isinstance(part, HasKernel):
                part.check_kernel()
        if self.schedule is not None and self.encoder is not None and self.encoder.local_drift:
            raise AsgradError(
                f"{type(self).__name__}: +{label(self.schedule)} does not go with "
                f"+{label(self.encoder)}: workers that go on by themselves do not know how far the "
                "run is; leave one of them out."
            )

    def fitted(self, dim: int, shapes: Shapes, n_workers: int) -> Self:
        """Return the same for models of `dim` numbers, in tensors of these shapes, if it has any,
        and so many workers.

        What does not fit is refused, and a part whose kernel goes beyond its arrays.
        """
        others = (self.stepsize, self.schedule, self.correction, self.optimizer)
        for part in (*others, *links_of(self.encoder)):
            if part is not None:
                check_user_part(part, ModelLayout(dim, shapes, n_workers))
        if self.encoder is None:
            return self
        return replace(self, encoder=self.encoder.fitted(dim, shapes).among(n_workers))

    @property
    def attributes(self) -> dict[str, str]:
        """What parts of one's own are set to, where no label says it; as a fingerprint has it."""
        parts = (getattr(self, kind) for kind in PART_KINDS if kind != "encoder")
        return attributes_of([*parts, *links_of(self.encoder)])

    @property
    def largest_stepsize(self) -> float:
        """The largest γ that has a meaning, such as 1 for the weight of a mean."""
        return self.correction.largest_stepsize if self.correction else math.inf

    def check_stepsize(self, owner: str, stepsize: float) -> None:
        """Refuse a stepsize that has no meaning with these parts."""
        if stepsize > self.largest_stepsize:
            assert self.correction is not None
            raise AsgradError(
                f"{owner}: the stepsize must be at most {self.largest_stepsize:g} with "
                f"+{label(self.correction)}, got {stepsize:g}."
            )

    def check_method(self, method: AnyMethod) -> None:
        """Refuse parts that do not go with a method."""
        plain = Parts()
        for kind in PART_KINDS:
            part = getattr(self, kind)
            why = part and (method.refuses.get(kind) or method.refuses.get(part.name))
            if why and part != getattr(plain, kind):
                raise AsgradError(
                    f"{type(method).__name__}: a recipe must not have +{label(part)}, since {why}."
                )

    def code_bytes(self, dim: int, itemsize: int) -> float:
        """Return how many bytes a gradient of so many numbers takes on its way."""
        if self.encoder is None:
            return dim * itemsize
        owner = type(links_of(self.encoder)[0]).__name__
        found = self.encoder.n_bytes(dim, itemsize)
        return check_positive(owner, "what n_bytes() returns", found, zero=True)

    @property
    def reach(self) -> float:
        """How far a gradient g has moved the model in the end, as a multiple of γ g: 1 but for
        momentum, NaN where that depends on more than g."""
        return self.optimizer.reach * (self.encoder.reach if self.encoder else 1.0)

    @property
    def is_direct(self) -> bool:
        """Whether a gradient moves the model at once, as it is: not encoded, without momentum."""
        return self.encoder is None and self.reach == 1.0

    def beside(self, other: Parts) -> list[Part]:
        """Return the parts that are not those of `other`, in their order."""
        mine = {name: getattr(self, name) for name in PART_KINDS}
        return [part for name, part in mine.items() if part != getattr(other, name) and part]


@dataclass(frozen=True)
class Recipe(Parts):
    """A paper's algorithm as one thing: a method and its parts.

    It is what `simulate`, `replay`, `train` and `compare` take; a bare method is the recipe of that
    method. As a text: METHOD:parameters+PART:parameters+…, the parts in any order.

    Parameters
    ----------
    method : method
        An object such as `ag.methods.Pure()`, or one of your own.
    stepsize, schedule, work, encoder, correction, optimizer
        See `Parts`.

    Examples
    --------
    >>> import asgrad as ag
    >>> ag.Recipe(ag.methods.Pure(), stepsize=ag.stepsizes.Koloskova(stale="drop")).label
    'pure+koloskova:stale=drop'
    """

    method: AnyMethod
    named: Named | None = field(default=None, kw_only=True, compare=False, repr=False)
    """Whose recipe this is, if it has a name of its own."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_type("Recipe", "method", self.method, AnyMethod, "ag.methods.Pure()")
        self.check_method(self.method)

    @property
    def things(self) -> list[AnyMethod | Named | Part]:
        """The method, or whose recipe this is, and the parts beside it, without any default."""
        own = self.named.recipe if self.named else None
        if own is None or any(getattr(self, n) is None and getattr(own, n) for n in _MAY_LACK):
            return [self.method, *self.beside(Parts())]
        assert self.named is not None
        return [self.named, *self.beside(own)]

    @property
    def label(self) -> str:
        """The recipe as a text, its identity in results: the parts in a fixed order, no default."""
        return "+".join(map(label, self.things))


class Named(ABC):
    """A recipe with a name of its own, which may stand in a method's place.

    A subclass is a frozen dataclass of its parameters and gives `build`.
    """

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""

    @abstractmethod
    def build(self) -> Recipe:
        """Return the method and the parts that the name stands for."""

    @property
    def recipe(self) -> Recipe:
        """The recipe, which keeps the name."""
        return replace(self.build(), named=self)


AnyRecipe = Recipe | Named | AnyMethod | str | tuple[Any, ...]
"""What stands for a recipe: also a text, or a tuple of a method and parts."""


def as_recipe(thing: Any) -> Recipe | None:
    """Return the recipe that an object is the beginning of; None for a part."""
    if isinstance(thing, Named):
        return thing.recipe
    if isinstance(thing, AnyMethod):
        return Recipe(thing)
    return thing if isinstance(thing, Recipe) else None


def part_field(thing: Any) -> str | None:
    """Return the field of `Parts` that an object belongs to; None for what is no part."""
    return next((name for name, kind in PART_KINDS.items() if isinstance(thing, kind.base)), None)


def is_part(thing: Any) -> bool:
    """Say whether an object is a part."""
    return part_field(thing) is not None
