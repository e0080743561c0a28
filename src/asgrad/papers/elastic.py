"""Nadiradze et al. (arXiv 2001.05918): threads train a convolutional network by few coordinates."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from asgrad._runs.selection import MEASURES, gains
from asgrad.errors import check_fraction
from asgrad.papers.metrics import CLEARLY, each
from asgrad.papers.thread_benchmarks import (
    Case,
    Run,
    Runs,
    Timed,
    by_threads,
    in_decades,
    run_case,
    speed,
)
from asgrad.papers.verdict import Verdict
from asgrad.problems import Problem
from asgrad.report.figures import line_styles
from asgrad.theory import consistency

_DENSE = "pure"


@dataclass(frozen=True)
class ElasticCNN(Timed):
    """Threads that share a convolutional network and write few coordinates of each gradient.

    A small network learns the bundled digits; with the folder of CIFAR-10's binary files it is a
    ResNet-20, of which a run takes hours: choose few steps, threads and shares. Every recipe has
    the best of some stepsizes at every number of threads. It needs PyTorch.

    Parameters
    ----------
    steps : int
    threads : tuple of int
    shares : tuple of float
        Of the coordinates, those that are written: the largest.
    stepsizes : tuple of float
        The search goes from the middle one, then from the best on fewer threads,
        until both neighbours of the best are worse. Of two seeds the worse run decides: the best
        with one may be so by luck, and leave the network dead with the next.
    seeds : int
        Others, with which the best stepsize then runs; B is measured of each.
    """

    steps: int = 600
    threads: tuple[int, ...] = (1, 2, 4, 8)
    shares: tuple[float, ...] = (0.01, 0.05, 0.1, 0.5)
    stepsizes: tuple[float, ...] = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6)
    seeds: int = 3

    name: ClassVar[str] = "elastic-cnn"
    reference: ClassVar[str] = "arXiv 2001.05918"
    data: ClassVar[str] = "CIFAR-10"
    stand_in: ClassVar[str] = "digits"

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "stepsizes", tuple(sorted(set(self.stepsizes))))
        for share in self.shares:
            check_fraction("ElasticCNN", "shares", share)

    def cases(self, found: Runs) -> Iterator[Case]:
        """Yield stepsizes with up to two seeds until the best is found, and that with others."""
        for recipe in self._recipes:
            best = self.stepsizes[len(self.stepsizes) // 2]
            for threads in self.threads:
                for stepsize in self._search(found, threads, recipe, best):
                    for seed in self._tried:
                        yield Case(threads, "leashed", recipe, stepsize, seed)
                        if self._best(found, threads, recipe) != stepsize:
                            break  # another run can only make it worse
                best = self._best(found, threads, recipe)
                for seed in self._judged:
                    yield Case(threads, "leashed", recipe, best, seed)

    @property
    def n_cases(self) -> int:
        """How many runs there are, where the search begins beside the best stepsize."""
        each_one = len(self._tried) + min(len(self.stepsizes), 4) - 1 + self.seeds
        return len(self.threads) * len(self._recipes) * each_one

    def measure(self, case: Case, data: str) -> Iterator[dict[str, Any]]:
        """Train for some steps; B is measured where the stepsize is chosen: it takes as long."""
        problem = self._problem(case.threads, data)
        run, told = run_case(problem, case, steps=self.steps)
        loss, constant = problem.loss(run.model), np.nan
        if case.seed in self._judged and np.isfinite(loss):
            constant = consistency(run.trace, problem, case.stepsize).measured
        yield {**told, "loss": loss, "accuracy": problem.accuracy(run.model), "B": constant}

    def judge(self, found: Runs) -> list[Verdict]:
        """Judge whether the memory helps, and whether B says so."""
        verdicts = []
        for share in self.shares:
            without, with_it = _sparse(share)
            helped = self._ratio(found, without, with_it)
            right = {
                words: 100 * self._at_best(found, _accuracy, max(self.threads), recipe)
                for words, recipe in (("with", with_it), ("without", without))
            }
            verdicts.append(
                Verdict(
                    f"where {_percent(share)} of the coordinates are written, error feedback "
                    "need not help",
                    f"loss without it over that with it: {by_threads(helped)}; right answers on "
                    f"{max(self.threads)}: {each(right)} %",
                    f"at most {CLEARLY:g} with every number of threads, medians over the seeds at "
                    "the best stepsizes",
                    by_step=self._within(found, helped, without, with_it),
                )
            )
        few = min(self.shares)
        lost = self._ratio(found, _sparse(few)[1], _DENSE)
        as_well = Verdict(
            f"with it {_percent(few)} serve as well as all",
            f"loss over that of all coordinates: {by_threads(lost)}",
            f"at most {CLEARLY:g} with every number of threads",
            by_step=self._within(found, lost, _sparse(few)[1], _DENSE),
        )
        return [*verdicts, as_well, self._explained(found)]

    def table(self, found: Runs) -> list[dict[str, Any]]:
        """Return a row for each recipe and number of threads: medians at its best stepsize."""
        measures = {"accuracy": _accuracy, "loss": _loss, "B": _constant, "steps a second": speed}
        return [
            {"recipe": recipe, "threads": n, "stepsize": self._best(found, n, recipe)}
            | {name: self._at_best(found, one, n, recipe) for name, one in measures.items()}
            | {"least loss": self._at_best(found, _loss, n, recipe, np.min)}
            | {"largest loss": self._at_best(found, _loss, n, recipe, np.max)}
            for recipe in self._recipes
            for n in self.threads
        ]

    def draw(self, found: Runs) -> Any:
        """Return loss by threads for every share, and below what else was measured."""
        from matplotlib.figure import Figure

        width = max(len(self.shares), 3)
        figure = Figure(figsize=(2.0 + 2.2 * width, 6.0), layout="constrained")
        panels = figure.subplots(2, width, squeeze=False)
        names = ("all coordinates", "without error feedback", "with error feedback")
        styles = line_styles(list(names))
        for axes, share in zip(panels[0], self.shares, strict=False):
            axes.sharey(panels[0, 0])  # before it is drawn in: else it takes the first one's limits
            for name, recipe in zip(names, (_DENSE, *_sparse(share)), strict=True):
                losses = [self._at_best(found, _loss, n, recipe) for n in self.threads]
                axes.plot(self.threads, losses, marker=".", label=name, **styles[name])
            axes.set(title=_percent(share), xlabel="threads", xscale="log")
        for axes in panels[0, : len(self.shares)]:
            in_decades(axes, "y")
        panels[0, 0].set_ylabel("loss")
        for axes, (words, measure) in zip(
            panels[1], {"right answers": _accuracy, "steps a second": speed}.items(), strict=False
        ):
            for name, recipe in zip(names, (_DENSE, *_sparse(min(self.shares))), strict=True):
                numbers = [self._at_best(found, measure, n, recipe) for n in self.threads]
                axes.plot(self.threads, numbers, marker=".", **styles[name])
            axes.set(xlabel=f"threads, {_percent(min(self.shares))}", ylabel=words, xscale="log")
        for axes in (*panels[0], *panels[1, :2]):
            axes.set_xticks(self.threads, self.threads)
            axes.minorticks_off()
            axes.grid(alpha=0.25)
        for name, recipes in zip(names, self._kinds, strict=True):
            points = [self._apart(found, n, recipe) for n in self.threads for recipe in recipes]
            panels[1, 2].plot(*np.transpose(points), ".", color=styles[name]["color"])
        panels[1, 2].set(xlabel="γB", ylabel="loss")
        in_decades(panels[1, 2], "x", "y")
        panels[1, 2].grid(alpha=0.25)
        for axes in (*panels[0, len(self.shares) :], *panels[1, 3:]):
            axes.set_axis_off()
        lines = panels[0, 0].get_legend_handles_labels()
        figure.legend(*lines, loc="outside lower center", ncols=3, fontsize=9)
        return figure

    @property
    def _tried(self) -> range:
        """The seeds with which all stepsizes are tried."""
        return range(min(2, self.seeds))

    @property
    def _judged(self) -> range:
        """The seeds of the runs at the best stepsize."""
        return range(len(self._tried), len(self._tried) + self.seeds)

    @property
    def _kinds(self) -> tuple[list[str], list[str], list[str]]:
        """All recipes: whole gradients; without error feedback; with it."""
        without, with_it = zip(*map(_sparse, self.shares), strict=True)
        return [_DENSE], list(without), list(with_it)

    @property
    def _recipes(self) -> list[str]:
        """All of them in one list."""
        return [recipe for kind in self._kinds for recipe in kind]

    def _problem(self, threads: int, data: str) -> Problem:
        """Return the network."""
        if data == self.stand_in:
            return self.networks.digits_cnn(threads, split="shared", batch=32)
        return self.networks.cifar10_resnet20(data, threads, split="shared", batch=32)

    def _search(self, found: Runs, threads: int, recipe: str, best: float) -> Iterator[float]:
        """Yield a stepsize, and neighbours of the best until it lies between two that are worse."""
        tried: set[float] = set()
        near = [best]
        while near:
            tried.update(near)
            yield from near
            at = self.stepsizes.index(self._best(found, threads, recipe))
            near = [step for step in self.stepsizes[max(at - 1, 0) : at + 2] if step not in tried]

    def _best(self, found: Runs, threads: int, recipe: str) -> float:
        """Return the stepsize of which the worse of the first runs ends lowest."""
        worse: dict[float, float] = {}
        for case, run in found.measured.items():
            if (case.threads, case.recipe) == (threads, recipe) and case.seed in self._tried:
                worse[case.stepsize] = max(_loss(run), worse.get(case.stepsize, -np.inf))
        return min(sorted(worse), key=lambda stepsize: worse[stepsize])

    def _at_best(
        self, found: Runs, measure: Callable[[Run], float], threads: int, recipe: str,
        over: Callable[[list[float]], Any] = np.median,
    ) -> float:  # fmt: skip
        """Return the median over the seeds at the best stepsize, or what is asked for."""
        best = self._best(found, threads, recipe)
        said = {"threads": threads, "recipe": recipe, "stepsize": best}
        return float(over([found.median(measure, seed=s, **said) for s in self._judged]))

    def _ratio(self, found: Runs, high: str, low: str) -> dict[int, float]:
        """Return one recipe's loss over another's, by threads."""
        return {
            n: self._at_best(found, _loss, n, high) / self._at_best(found, _loss, n, low)
            for n in self.threads
        }

    def _within(self, found: Runs, ratios: dict[int, float], *recipes: str) -> bool | None:
        """Say whether losses are about equal; None if on some threads no recipe learnt anything."""
        if not all(
            any(_has_learnt(self._at_best(found, _loss, n, recipe)) for recipe in recipes)
            for n in self.threads
        ):
            return None
        return max(ratios.values()) <= CLEARLY

    def _apart(self, found: Runs, threads: int, recipe: str) -> tuple[float, float]:
        """Return γB and the loss."""
        far, loss = (
            self._at_best(found, measure, threads, recipe) for measure in (_constant, _loss)
        )
        return self._best(found, threads, recipe) * far, loss

    def _explained(self, found: Runs) -> Verdict:
        """Judge whether the recipes whose views are nearer to the model end lower."""
        threads = max(self.threads)
        names = [
            f"{_percent(share)}{more}" for more in ("", " with feedback") for share in self.shares
        ]
        both = {
            name: self._apart(found, threads, recipe)
            for name, recipe in zip(["all", *names], self._recipes, strict=True)
        }
        contrary = [
            (near, far)
            for near in both.values()
            for far in both.values()
            if near[0] < far[0] and near[1] > CLEARLY * far[1]
        ]
        is_known = not np.isnan(list(both.values())).any()
        is_known = is_known and any(_has_learnt(loss) for _, loss in both.values())
        return Verdict(
            "how far views are from the model says which recipe ends lower",
            f"on {threads} threads γB {each({name: pair[0] for name, pair in both.items()})}; "
            f"loss {each({name: pair[1] for name, pair in both.items()})}",
            f"no recipe ends {CLEARLY:g} times lower than one with a smaller γB",
            by_step=not contrary if is_known else None,
        )


def _sparse(share: float) -> tuple[str, str]:
    """Return the recipes that write a share of the coordinates, without and with error feedback."""
    return f"pure+top-k:share={share:g}", f"pure+top-k:share={share:g},feedback=true"


def _percent(share: float) -> str:
    """Return a share as text; a thousandth is 0.1%."""
    return f"{100 * share:.3g}%"


def _loss(run: Run) -> float:
    """Return the loss of the last model; infinity if the run diverged."""
    return float(np.nan_to_num(run["loss"][-1], nan=np.inf))


def _has_learnt(loss: float) -> bool:
    """Say whether a loss is below that of who gives each of the ten classes a tenth."""
    return gains(MEASURES["loss"], math.log(10), loss)


def _accuracy(run: Run) -> float:
    """Return the share of right answers on the test rows."""
    return float(run["accuracy"][-1])


def _constant(run: Run) -> float:
    """Return B."""
    return float(run["B"][-1])
