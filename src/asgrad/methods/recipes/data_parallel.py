"""The baselines of the DiLoCo family, which take no local steps: DDP, and a single worker."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Real
from typing import ClassVar

from asgrad._base.defaults import DefaultInt, HasDefaults, get_marked, track_defaults
from asgrad.errors import AsgradError
from asgrad.methods import Minibatch, Sync
from asgrad.methods.parts.optimizers import Adam
from asgrad.methods.parts.work import Accumulation
from asgrad.methods.parts.work.inner_schedule import check_schedule
from asgrad.methods.parts.work.local_steps import check_steps
from asgrad.methods.recipes.base import BuiltinRecipe, Recipe
from asgrad.times import Fixed


@track_defaults("accumulate")
@dataclass(frozen=True)
class DataParallel(BuiltinRecipe, HasDefaults):
    """Base class of the recipes whose server runs the optimizer of `Clients` on mean gradients."""

    accumulate: int | Sequence[int] = DefaultInt(1)
    schedule: str | None = None

    _stated_if_given: ClassVar[tuple[str, ...]] = ("accumulate",)

    def __post_init__(self) -> None:
        if self.schedule is not None:
            text = check_schedule(type(self).__name__, "schedule", self.schedule)
            object.__setattr__(self, "schedule", text)
        super().__post_init__()

    def _make_work(self) -> Accumulation:
        n = check_steps(type(self).__name__, "accumulate", get_marked(self, "accumulate"))
        return Accumulation(n, mean=True)


@dataclass(frozen=True)
class DDP(DataParallel):
    """Data-parallel training: all workers accumulate gradients, and take one step with their mean.

    The default optimizer is AdamW without weight decay. The optimizer, the schedule and the
    clipping of `Clients` apply to that step, as in a loop with `DistributedDataParallel`.

    Examples
    --------
    Two workers need 1 s and 3 s per gradient. The faster one accumulates three, so neither waits.

    >>> import asgrad as ag
    >>> recipe = ag.recipes.DDP(accumulate=[3, 1])  # or "ddp:accumulate=3/1"
    >>> ag.simulate(recipe, ag.times.Fixed([1, 3]), n_workers=2, steps=2).step_times.tolist()
    [3.0, 6.0]

    Parameters
    ----------
    accumulate : int >= 1, or a sequence with one value per worker
        Minibatches per worker and step. All of them have the same weight. By default, `compare`
        derives them from the links and the speeds, and `train` uses 1.
    schedule : str or Schedule, optional
        A built-in schedule, whose durations count the gradients per worker. It thus spans the same
        work as the `schedule` of `Clients`, which sets it. The default length is that of the run.
    min_workers : int >= 1, optional
        Take each step with the workers that are online, and at least this many; see `Sync`.

    Notes
    -----
    The `steps`, `epochs` and `stepsize` of `Clients` concern only local steps. The rate of this
    recipe is the run's stepsize γ. Their `accumulate` is the default of this recipe's, and a
    derived value is a multiple of it.

    If a step lacks some workers, its mean gradient is scaled by the mean `accumulate` of those that
    are present over that of all workers.

    References
    ----------
    Textbook method. Deviations: an exchange does not overlap with the backward pass. It goes
    through the server, unless the links have `all_reduce`.
    """

    min_workers: int | None = None

    name: ClassVar[str] = "ddp"
    reference: ClassVar[str] = "synchronous data-parallel AdamW"
    _steps_field: ClassVar[str] = "accumulate"

    def build(self) -> Recipe:
        """Return synchronous Adam steps with the mean of the accumulated gradients."""
        return Recipe(Sync(min_workers=self.min_workers), work=self._make_work(), optimizer=Adam())


@dataclass(frozen=True)
class Alone(DataParallel):
    """The fastest worker trains alone, on the data of all workers, and sends no messages.

    Each step uses a minibatch from a random worker's shard. `Clients` apply as in `DDP`.

    Examples
    --------
    >>> import asgrad as ag
    >>> recipe = ag.recipes.Alone()  # or "alone"
    >>> ag.simulate(recipe, ag.times.Fixed(2), n_workers=4, until_time=7).step_times.tolist()
    [2.0, 4.0, 6.0]

    Parameters
    ----------
    accumulate : int >= 1
        Minibatches per step. Default: that of `Clients`, or else 1.
    schedule : str or Schedule, optional
        As in `DDP`, for one worker.

    Notes
    -----
    `compare` gives every gradient the mean time of the fastest worker, without links or outages.
    Elsewhere, each step takes the time of the worker that holds its shard. `simulate` and `train`
    therefore reject `until_time`, unless all workers have one fixed time.

    References
    ----------
    Textbook method. Deviations: none.
    """

    name: ClassVar[str] = "alone"
    reference: ClassVar[str] = "sequential AdamW"

    def build(self) -> Recipe:
        """Return Adam steps, each with the gradient of one random shard."""
        return Recipe(Minibatch(1), work=self._make_work(), optimizer=Adam())


def check_time_limit(caller: str, recipe: Recipe, until_time: float | None, times: object) -> None:
    """Raise if a time limit would charge `alone` for other workers' `times`, or for links."""
    is_one_time = type(times) is Fixed and isinstance(times.scale, Real)
    if isinstance(recipe.named, Alone) and until_time is not None and not is_one_time:
        raise AsgradError(
            f"{caller}: only compare gives {recipe.named.name} the time of the fastest worker, but "
            "until_time would count all workers and links; give steps or gradients instead."
        )
