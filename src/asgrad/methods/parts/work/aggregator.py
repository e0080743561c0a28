"""Base class of federated methods that change only the server's aggregation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, ClassVar, TypeGuard

import numpy as np

from asgrad._base.annotations import get_annotated_names
from asgrad._base.component import replace_keeping
from asgrad._base.defaults import DefaultFloat, DefaultInt, get_marked, track_defaults
from asgrad._base.specs import is_given, label_name
from asgrad.errors import AsgradError
from asgrad.methods.parts.work.estimator import Estimator, has_receive
from asgrad.methods.parts.work.local_options import has_epochs
from asgrad.methods.parts.work.local_steps import LocalSteps

_OPTIONS = [field.name for field in fields(LocalSteps)]
_RESERVED = {*_OPTIONS, "compute", "worker_state", "sent"}


class _OpenSteps(DefaultInt):
    """The default of `n`, until `Clients` or the method has decided the work of a job."""


@track_defaults("n", "stepsize")
@dataclass(frozen=True, kw_only=True)
class Aggregator(LocalSteps, Estimator):
    """Base class of federated methods that define only the server's rule.

    It is an `Estimator` whose messages are the model differences x − y of the built-in local steps.
    A subclass implements any of `receive`, `direction` and `start_model`. `Clients` sets the local
    steps, and `compare` tunes their stepsize.

    Examples
    --------
    Ten local steps of size 0.01 give the model difference (0.05, 4), which the server clips.

    >>> import numpy as np
    >>> import asgrad as ag
    >>> class Clipped(ag.Aggregator):
    ...     def receive(self, server, message, job):
    ...         return message.clip(-0.1, 0.1)
    >>> g = np.array([0.5, 40.0])
    >>> problem = ag.Problem(gradient=lambda x: g, loss=g.dot, dim=2, n_workers=1)
    >>> trace = ag.simulate(("fedavg", Clipped()), "fixed", n_workers=1, steps=1)
    >>> ag.replay(trace, problem, 1.0).models[:, 0].round(3).tolist()
    [-0.05, -0.1]

    Parameters
    ----------
    n, stepsize, pseudo_gradient, proximal, epochs, momentum, weight_decay
        See `LocalSteps`.
    stepsize_decay, decay_trips, drop_last, optimizer, adam_decay
        See `LocalSteps`.
    inner_schedule, inner_clip, inner_accumulate
        See `LocalSteps`.

    Notes
    -----
    The options of the local steps come from `Clients`, from keywords, or from the recipe:
    ``("fedprox", Rule())`` keeps μ. Your fields need other names, so a server's momentum cannot be
    called `momentum`.

    If the recipe has other work, such as a `LocalEstimator` or ``+local-adam``, that computes the
    messages and has the options. It must not have server hooks of its own.

    Without `n`, `epochs` or `Clients`, the rule takes the work of its method. With "fedavg", that
    is ten local steps. With "sync" or "fedbuff", it is one gradient, which is also the message
    unless you give a `stepsize`.

    A correction adds its term after `receive`. If `receive` weights the messages and `direction`
    divides by those weights, that term is only divided, which changes FedAsync's mixing. A run with
    such a correction warns if the rule has both hooks and server state.
    """

    # These are other objects than the defaults of a predefined recipe, so tuning sets them here.
    n: int | Sequence[int] = _OpenSteps(10)
    stepsize: float = DefaultFloat(0.01)
    pseudo_gradient: bool = True

    name: ClassVar[str] = ""
    reference: ClassVar[str] = ""
    default_method = "sync"
    _client_options = _OPTIONS

    def __init_subclass__(cls, **options: Any) -> None:
        if taken := sorted(_RESERVED & {*vars(cls), *get_annotated_names(cls)}):
            raise AsgradError(
                f"{cls.__name__}: {taken[0]} belongs to the clients, whose local steps are built "
                "in; choose another name, set their options with ag.Clients, or subclass "
                "ag.work.LocalEstimator to change what they compute."
            )
        if "__init__" in vars(cls) and "__dataclass_fields__" not in vars(cls):
            raise AsgradError(f"{cls.__name__}: use @dataclass(frozen=True) instead of __init__.")
        super().__init_subclass__(**options)

    def start_model(self, server: Any) -> np.ndarray:
        """Return the model at which jobs start, of shape (dim,); by default `server.x`.

        It is called for the initial model and after each step, and must not change the state. The
        result replaces `server.x` for the clients and as `job.x`, but not for evaluations.

        Parameters
        ----------
        server
            As in `direction`, with the new model. Its stepsize is that of the last step, or the
            run's γ before the first one.
        """
        x: np.ndarray = server.x
        return x

    @property
    def _moves_start(self) -> bool:  # type: ignore[override]
        return type(self).start_model is not Aggregator.start_model

    def compute(self, job: Any) -> None:
        """Never called, because the kernels of `LocalSteps` compute each `job`."""
        raise NotImplementedError


def computes_jobs(work: object) -> TypeGuard[Estimator]:
    """Return True for an estimator whose hook `compute` runs on the workers."""
    return isinstance(work, Estimator) and not isinstance(work, Aggregator)


def check_inner_work(aggregator: Aggregator, work: object) -> None:
    """Raise unless `work` only computes messages, which `aggregator` can then take."""
    if isinstance(work, Estimator):
        has_hooks = has_receive(work) or type(work).direction is not Estimator.direction
        if has_hooks or work.server_state or work.sent or isinstance(work, Aggregator):
            raise AsgradError(
                f"{label_name(work)} and {label_name(aggregator)} both define the server's rule; "
                "remove one of them, or write both rules in one class."
            )


def has_open_steps(work: object) -> bool:
    """Return True for an `Aggregator` whose number of local steps has not been decided."""
    is_open = isinstance(work, Aggregator) and isinstance(get_marked(work, "n"), _OpenSteps)
    return is_open and not has_epochs(work)


def with_one_gradient(work: Any) -> Any:
    """Return an `Aggregator` whose jobs are those of a recipe without local steps."""
    return replace_keeping(work, n=DefaultInt(1), pseudo_gradient=is_given(work, "stepsize"))


def adopt_options(estimator: Any, work: LocalSteps) -> Any:
    """Return `estimator` with the options of the `work` that it replaces, such as FedProx's μ."""
    for name in (field.name for field in fields(estimator) if field.name in _OPTIONS):
        value = getattr(work, name)
        if is_given(work, name) or (name == "proximal" and value):
            if is_given(estimator, name) and getattr(estimator, name) != value:
                raise AsgradError(
                    f"{type(estimator).__name__}: the recipe already sets {name}={value}; "
                    "remove one of the two."
                )
            estimator = replace_keeping(estimator, **{name: value})
    return estimator


def take_steps(aggregator: Aggregator, work: LocalSteps) -> Any:
    """Return `aggregator` with the number and the options of the local steps `work`."""
    adopted = adopt_options(aggregator, work)
    return replace_keeping(adopted, n=get_marked(work, "n")) if has_open_steps(adopted) else adopted
