"""Sparsified asynchronous training of a deep CNN (Nadiradze et al., arXiv 2001.05918)."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from asgrad.engine.replay import replay
from asgrad.engine.simulation import simulate
from asgrad.errors import check_integer
from asgrad.experiments.papers.error_feedback import ErrorFeedback
from asgrad.experiments.papers.harness.image_perceptron import load_images
from asgrad.experiments.papers.harness.stepsize_search import TunedCase, TunedRuns
from asgrad.experiments.papers.harness.tuned_training import simulate_and_evaluate
from asgrad.experiments.papers.harness.virtual_threads import JOB_TIMES
from asgrad.theory.consistency import server_consistency
from asgrad.training import train
from asgrad.training.stopping import StopReason
from asgrad.training.workers import Threads

if TYPE_CHECKING:
    from asgrad.methods.memory import SharedMemory
    from asgrad.problems.torch import TorchProblem

_BATCH = 16
_EVALUATION_ROWS = 2000  # training images of the loss and of BatchNorm's statistics


@dataclass(frozen=True)
class ElasticResNet(ErrorFeedback):
    """Top-k sparsification with and without error feedback, for ResNet-20 on Fashion-MNIST.

    The images are reduced to 14 × 14 pixels, and the stepsize decays along a cosine. It is tuned
    and the claims are checked in virtual time. The last setting, top-k with feedback on the most
    threads, is repeated on real ones. Requires PyTorch and about an hour of one core.

    Parameters
    ----------
    steps : int
        Number of steps per run, at least 5.
    threads, shares, stepsizes, tuning_seeds, seeds, rows
        See `ErrorFeedback`.
    """

    steps: int = 1000
    shares: tuple[float, ...] = (0.01,)
    stepsizes: tuple[float, ...] = field(default=(0.05, 0.1, 0.2), kw_only=True)
    tuning_seeds: int = field(default=2, kw_only=True)
    seeds: int = field(default=6, kw_only=True)

    name: ClassVar[str] = "elastic-resnet"
    note: ClassVar[str] = (
        "based only on the abstract of the paper; the claims are ours, and are tested only "
        "at the given shares, with a parameter server, reduced images and a short run"
    )
    evaluations: ClassVar[int] = 5  # so the last fifth of a run holds only its last model
    _setting: ClassVar[str] = (
        "Simulated workers train ResNet-20 on {data} with top-k gradients, with and without error "
        "feedback."
    )
    _times: ClassVar[str] = JOB_TIMES
    _augments: ClassVar[bool] = False
    _measures_consistency: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer(type(self).__name__, "steps", self.steps, minimum=self.evaluations)

    def runs_on_threads(self, scenario: str, system: str) -> bool:
        """Return True for the last `system` in the asynchronous `scenario` with most threads."""
        is_most = self._thread_counts[scenario] == max(self.threads) > 1
        return is_most and system == list(self.systems)[-1]

    def measure(self, case: TunedCase, data: str) -> Iterator[dict[str, Any]]:
        """Train with the settings `case` on `data`; "B" is NaN where it was not measured."""
        return ({"B": math.nan} | row for row in super().measure(case, data))

    def train(self, case: TunedCase, data: str, marks: np.ndarray) -> Iterable[dict[str, Any]]:
        """Train with the recipe of `case` on `data`; evaluate at the run's fractions `marks`.

        The last evaluation of a final run includes the accuracy on all test images, and the elastic
        consistency constant B.
        """
        problem, test = self._make_problem(case, data)
        recipe = self._make_recipe(case.system)
        if case.stage == "threads":
            return [self._train_on_threads(problem, test, recipe, case)]
        if case.stage == "tuning":
            return simulate_and_evaluate(
                problem, case, recipe, self._times, marks, steps=self.steps
            )
        trace = simulate(
            recipe, self._times, n_workers=problem.n_workers, steps=self.steps, seed=case.seed
        )
        views = self._measures_consistency
        run = replay(trace, problem, case.stepsize, evaluations=marks.size - 1, views=views)
        rows = [
            {"time": time, "step": step, "loss": loss, "accuracy": math.nan}
            for time, step, loss in zip(run.times, run.steps, run.loss[:, 0], strict=True)
        ]
        if views:
            rows[-1]["B"] = server_consistency(run, trace, problem).measured
        rows[-1]["accuracy"] = _accuracy(problem.module_at(run.models[:, 0]), *test)
        return rows

    def table(self, found: TunedRuns) -> list[dict[str, Any]]:
        """Return one row per scenario and system of the runs `found`, with the median of B."""
        rows = super().table(found)
        if not self._measures_consistency:
            return rows
        for row in rows:
            runs = found.of(scenario=row["scenario"], system=row["system"], stage="final")
            constants = np.array([run["B"][-1] for run in runs])
            row["B"] = float(np.median(np.where(np.isnan(constants), np.inf, constants)))
        return rows

    def _make_recipe(self, system: str) -> str:
        """Return the complete recipe of a system."""
        return f"{self.systems[system]}+cosine:length={self.steps}"

    def _make_workers(self) -> Threads | SharedMemory:
        """Return the real threads."""
        return Threads()

    def _train_on_threads(
        self, problem: TorchProblem, test: Any, recipe: str, case: TunedCase
    ) -> dict[str, Any]:
        """Return the final metrics of a run on real threads."""
        run = train(
            problem, recipe, case.stepsize, workers=self._make_workers(), steps=self.steps,
            evaluate_every=None, seed=case.seed,
        )  # fmt: skip
        if run.status == StopReason.INTERRUPTED:
            raise KeyboardInterrupt
        return {
            "time": run.trace.summary.end_time,
            "step": run.trace.n_steps,
            "loss": problem.loss(run.model),
            "accuracy": _accuracy(problem.module_at(run.model), *test),
        }

    def _make_problem(self, case: TunedCase, data: str) -> tuple[TorchProblem, Any]:
        """Return the problem of a run, and all test images with their labels."""
        networks, parts = self.networks, load_images(data, self.rows)
        classes = np.unique(np.concatenate([part.targets for part in parts]))
        shape = (1, *(parts[0].image_shape or ()))
        training, test = (networks.to_tensors(part, shape, classes) for part in parts)
        make = partial(networks.ResNet20, grayscale=True, n_classes=classes.size)
        problem = networks.TorchProblem(
            networks.build_seeded(self.name, make, case.seed),
            networks.nn.functional.cross_entropy,
            training,
            test=tuple(part[:_BATCH] for part in test),  # only the last model needs all of them
            n_workers=self._thread_counts[case.scenario],
            split="shared",
            batch=_BATCH,
            augment=networks.crop_and_flip if self._augments else None,
            evaluation_rows=_EVALUATION_ROWS,
            evaluation_batch=100,
            seed=case.seed,
        )
        return problem, test


def _accuracy(module: Any, images: Any, labels: Any) -> float:
    """Return the fraction of `images` that a PyTorch module classifies correctly."""
    module.eval().requires_grad_(False)
    predicted = np.concatenate([module(chunk).argmax(1).numpy() for chunk in images.split(100)])
    return float(np.mean(predicted == labels.numpy()))
