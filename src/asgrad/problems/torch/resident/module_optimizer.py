"""The `torch.optim` optimizers that a user's function builds for one worker or for the server."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch

from asgrad.errors import AsgradError, describe_error
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.gradients import GradientProblem
from asgrad.problems.torch.resident.optimizer_parts import Build, OptimizerParts
from asgrad.problems.torch.resident.resident_model import Tensors
from asgrad.problems.torch.trials import is_out_of_memory


class ModuleOptimizer(OptimizerParts):
    """Steps the result of ``build(module, lr)`` as a plain loop does, with the stream `seed`.

    The parameters of a standard optimizer view the model that `step` gets. Any other optimizer may
    keep or replace their memory or a gradient's, so it steps on copies.

    Attributes
    ----------
    groups : list of dict
        The parameter groups of the `optimizers`.
    rates, factor : list, float
        Each group's own rate, and the multiplier that its "lr" now includes.
    n_steps : int
    modal : list
        The optimizers that have `train` and `eval`.
    """

    def __init__(
        self, problem: GradientProblem, build: Build, lr: float, pieces: Tensors, seed: int = 0
    ):
        self.name, self._seed = f"the optimizer {build}", seed % 2**64
        self._arguments = problem, build, lr
        with seed_global_rngs(self._seed):
            super().__init__(problem._module.module, build, lr, pieces)
        self._optional: Collection[int] = problem.optional_tensors
        self.groups = [group for each in self.optimizers for group in each.param_groups]
        self.rates, self.factor, self.n_steps = self._read_rates(), 1.0, 0
        for each in self.optimizers:  # PyTorch would advise against `capturable` in the first steps
            each._warned_capturable_if_run_uncaptured = True
        for scheduler in self.hidden:
            vars(scheduler)["step"] = partial(self._call_unscaled, scheduler.step)
        self.modal = _with_modes(self.optimizers) or _with_modes(self.wrapped)
        for each in self.modal:
            each.train()
        self._set_model(pieces)

    def build_again(self) -> ModuleOptimizer:
        """Return the optimizer that a run would build if it resumed at the current model."""
        return ModuleOptimizer(*self._arguments, [p.data for p in self.parameters], self._seed)

    def _set_model(self, pieces: Tensors) -> None:
        self._pieces = pieces
        if not self.is_standard:
            torch._foreach_copy_([part.data for part in self.parameters], pieces)
            return
        for part, piece in zip(self.parameters, pieces, strict=True):
            part.data = piece

    def step(self, pieces: Tensors, gradient: Tensors, factor: float) -> None:
        """Update the model `pieces` with `gradient`, at `factor` times the rate of each group."""
        if pieces is not self._pieces or not self.is_standard:
            self._set_model(pieces)
        for part, g in zip(self.parameters, gradient, strict=True):
            if part.requires_grad:
                part.grad = g if self.is_standard else g.clone()
        for i in self._optional:  # PyTorch skips a parameter that the loss has not used
            if not gradient[i].any():
                self.parameters[i].grad = None
        self._scale_rates(factor)
        self.n_steps += 1
        with self._seed_step(not self.is_standard):
            self._step_parts(gradient)
        if not self.is_standard:
            torch._foreach_copy_(pieces, [part.data for part in self.parameters])
            self._check_rates()
        for part in self.parameters:
            part.grad = None

    def _seed_step(self, may_draw: bool) -> AbstractContextManager[None]:
        """Seed only a user's code, because seeding takes a lock that all threads share."""
        return seed_global_rngs(self._seed, self.n_steps) if may_draw else nullcontext()

    def _step_parts(self, gradient: Tensors) -> None:
        rule = "step with dense gradients and without a closure"
        try:
            for optimizer in self.optimizers:
                optimizer.step()
            rule = f"return schedulers that can take step {self.n_steps} without arguments"
            with self._seed_step(self.is_standard and self.has_user_schedule):
                for scheduler in self.schedulers:
                    self._call_unscaled(scheduler.step)
        except Exception as error:
            if is_out_of_memory(error):
                raise
            model = [part.data for part in self.parameters]
            if torch.nn.utils.get_total_norm([*gradient, *model]).isfinite():
                text = f"{self.name} must {rule}, but raises {describe_error(error)}"
                raise AsgradError(text) from error
            torch._foreach_mul_(model, torch.nan)  # the run has diverged

    def zero_frozen(self, gradient: Tensors) -> None:
        """Zero the gradients of the parameters that `build` has frozen, before clipping."""
        for part, g in zip(self.parameters, gradient, strict=True):
            if not part.requires_grad:
                g.zero_()

    def write_evaluation_point(self, pieces: Tensors) -> None:
        """Replace a copy of the model, `pieces`, with its value after the optimizers' `eval()`."""
        self._set_model(pieces)
        for each in self.modal:
            each.eval()
        torch._foreach_copy_(pieces, [part.data for part in self.parameters])
        for each in reversed(self.modal):
            each.train()  # this may round the parameters, but the next step sets them

    def _read_rates(self) -> list[Any]:
        return [x.item() if torch.is_tensor(x := g.get("lr")) else x for g in self.groups]

    def _call_unscaled(self, step: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Step a scheduler, which may compute its next rate from the group's current one."""
        factor = self.factor
        self._scale_rates(1.0)
        step(*args, **kwargs)
        self.rates = self._read_rates()
        self._scale_rates(factor)

    def _check_rates(self) -> None:
        """Adopt the rates that a step has set. They may or may not include a factor."""
        if self.factor == 1:
            self.rates = self._read_rates()
        for found, rate in zip(self._read_rates(), self.rates, strict=True):
            if self.factor != 1 and not math.isclose(found, rate * self.factor, rel_tol=1e-6):
                raise AsgradError(
                    f"{self.name} sets its own rate, which a schedule or decay of the recipe "
                    "cannot multiply; remove that, or return a PyTorch scheduler in build's list."
                )

    def _scale_rates(self, factor: float) -> None:
        if factor == self.factor:
            return
        if None in self.rates:
            raise AsgradError(
                f"{self.name} has a group without a rate, which a schedule or decay of the recipe "
                "cannot multiply; remove that, or pass lr to the optimizer."
            )
        self.factor = factor
        for group, rate in zip(self.groups, self.rates, strict=True):
            if torch.is_tensor(group["lr"]):
                group["lr"].fill_(rate * factor)
            else:
                group["lr"] = rate * factor


def _with_modes(optimizers: list[Any]) -> list[Any]:
    return [x for x in optimizers if all(callable(getattr(x, m, None)) for m in ("train", "eval"))]


def clip_norm(gradient: Tensors, limit: float) -> None:
    """Scale `gradient` as `torch.nn.utils.clip_grad_norm_` does."""
    norm = torch.nn.utils.get_total_norm(gradient)
    torch._foreach_mul_(gradient, (limit / (norm + 1e-6)).clamp_(max=1.0))
