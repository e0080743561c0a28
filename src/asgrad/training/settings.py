"""What a live run is asked to be, checked: its settings, and the server that it begins with."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from asgrad.engine.replay.precompile import compile_in_background
from asgrad.engine.replay.replay import make_run_constants, make_kernel_parameters
from asgrad.engine.simulation.simulate import simulate
from asgrad.errors import AsgradError
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.base import opening_of
from asgrad.problems.base import Problem
from asgrad.problems.fingerprint import attributes_of, fingerprint, hashed
from asgrad.recipes import Recipe
from asgrad.training.server.events import compile_event_kernels
from asgrad.training.server.server import ParameterServer
from asgrad.training.server.updates import ARITHMETIC_VERSION, ModelUpdater
from asgrad.training.stopping import StopCriteria
from asgrad.training.workers.base import Workers
from asgrad.training.workers.virtual import Virtual


class TrainArguments(NamedTuple):
    """The arguments of `train` from which the numbers of a run follow."""

    problem: Problem
    recipe: Recipe
    workers: Any
    stepsize: float
    start: np.ndarray
    dtype: str
    bounds: StopCriteria
    seed: int

    @property
    def key(self) -> int:
        """Of the stream from which the chance in gradients follows."""
        return stream_key(self.seed, Purpose.GRADIENT)

    def settings(self, *, saved: bool) -> dict[str, Any]:
        """Return what a resumed run must have in common with the one before, by name."""
        is_measured = isinstance(self.workers, Workers) and not self.workers.is_virtual
        times = self.workers.times.things if isinstance(self.workers, Virtual) else ()
        return {
            "recipe": self.recipe.label,
            "dtype": self.dtype,
            "seed": self.seed,
            "stepsize": self.stepsize,
            "arithmetic": ARITHMETIC_VERSION,
            "x0": hashed([self.start]),
            "times": "measured" if is_measured else self.workers.times_label,
            "problem": fingerprint(self.problem) if saved else {},
            **self.recipe.attributes,
            **attributes_of(times, remember=True),
        }

    def server(self, settings: dict[str, Any]) -> tuple[ParameterServer, dict[str, float]]:
        """Return a server at x_0, and what its parts take from the run, unless settings say it."""
        problem, recipe, n = self.problem, self.recipe, self.problem.n_workers
        method: Any = recipe.method
        with compile_in_background(problem) as is_beside:  # on a machine that has not trained before
            if is_beside:
                compile_event_kernels()
        bound = make_run_constants(problem, self._concurrency, settings)
        # Before the method begins: it may remember what it has played.
        make_kernel_parameters(recipe, bound, problem)
        opening = opening_of(method, n, self.seed)
        numbers = ModelUpdater(
            problem, recipe, opening, self.start, self.stepsize, self.dtype, bound, self.key
        )
        works = recipe.work.gradients(n) if recipe.work else None
        # As it is now: how more could be found out would keep x_0 for as long as the run lasts.
        return ParameterServer(method, opening, n, numbers, works), dict(bound)

    def _concurrency(self) -> int:
        """Return τ_C of a run in virtual time, which is simulated to its limits, if it has some.

        Of others nothing is known but the number of first jobs; nor of one that `simulate` refuses,
        which a live run need not: it may end because its workers are gone.
        """
        n, limits = self.problem.n_workers, self.bounds.limits
        if isinstance(self.workers, Virtual) and limits:
            itemsize = np.dtype(self.dtype).itemsize
            times = self.workers.times.sized(self.recipe.code_bytes, self.problem.dim, itemsize)
            options: Any = {"n_workers": n, "seed": self.seed, "record": False, "force": True}
            with suppress(AsgradError):
                return int(simulate(self.recipe, times, **options, **limits).tau_c)
        method: Any = self.recipe.method
        return int(opening_of(method, n, self.seed).workers.size)
