"""Lu, De Sa (arXiv 2006.08085): gossip on sorted data, and on graphs that mix ever more slowly."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from asgrad.experiments import Comparison
from asgrad.experiments.comparison.executor import Key
from asgrad.gossip import Gossip
from asgrad.papers.experiment import Compared, Conclusion
from asgrad.papers.metrics import AXES, CLEARLY, are_known, each, gain, moved
from asgrad.papers.verdict import Verdict
from asgrad.problems import Problem, Softmax, load
from asgrad.recipes import parse_recipe
from asgrad.report.figures import common_curves

PAPER = "arXiv 2006.08085"
LINKS = "fixed+links:latency=0.05,bandwidth=2e4,server_bandwidth=2e4"
"""A gradient takes 1 s, and a model of the digits 0.3 s on a link; a server's carries one at a
time."""
_RIVALS = ("d-psgd", "dsgt", "d2")
_ALL = (*_RIVALS, "detag")
_OF_NETWORKS = {"stepsizes": [0.1, 0.2, 0.4, 0.8], "evaluations": 50}
"""No theory says where to look for stepsizes, and to evaluate a network takes long."""


def by_round(found: Comparison, places: Callable[[Key], Sequence[tuple[str, str]]]) -> Comparison:
    """Return a comparison whose steps are rounds, a gradient of each worker, whoever steps when.

    `places` says on which panels a method is shown, and by what name. Of several with one name it
    is the one that ends best.
    """
    ends = {(line.panel, line.method): getattr(line, found.rule.measure) for line in found.lines}
    chosen: dict[tuple[str, str], tuple[str, str]] = {}
    for key in found.results:
        for place in places(key):
            before = chosen.setdefault(place, key[:2])
            if not ends[before] <= ends[key[:2]]:  # NaN where it diverged
                chosen[place] = key[:2]
    results, cells = {}, []
    for (panel, method), whose in chosen.items():
        for key, result in found.results.items():
            if key[:2] == whose:
                n_rounds = int(found.traces[key[1:]].header.bound.get("rounds", 1))
                results[Key(panel, method, key.seed)] = replace(
                    result, steps=n_rounds * result.steps
                )
        mine = [cell for cell in found.cells if (cell.panel, cell.method) == whose]
        cells += [replace(cell, panel=panel, method=method) for cell in mine]
    known = {panel.name: panel for panel in found.panels}
    names = dict.fromkeys(panel for panel, _ in chosen)
    panels = [replace(known.get(name, found.panels[0]), name=name) for name in names]
    return replace(found, panels=panels, cells=cells, results=results)


def _judged(
    found: Comparison, claim: str, rule: str, measure: Callable[[str], dict[str, float]],
    holds: Callable[[list[float]], bool | None], axes: Sequence[str] = tuple(AXES),
) -> Verdict:  # fmt: skip
    """Judge by numbers that are measured along both axes, or one."""
    numbers = {axis: measure(axis) for axis in axes}
    known = {axis: list(of.values()) for axis, of in numbers.items() if are_known(of.values())}
    said = {axis: holds(of) for axis, of in known.items()}
    if not moved(found, _ALL):
        said = {}
    words = {"steps": "by round", "times": "by time"}
    return Verdict(
        claim,
        "; ".join(f"{words[axis]} {each(of)}" for axis, of in numbers.items()),
        f"loss over loss, medians over the last fifth before the first of the two ends, at the "
        f"best stepsizes: {rule}",
        said.get("steps"),
        said.get("times"),
    )


@dataclass(frozen=True)
class DetagFigure(Compared):
    """Digits sorted by label, but for a share of them: gossip on a ring of eight, and a server.

    Parameters
    ----------
    until_time : float
        Seconds; a gradient takes one.
    seeds : int
    batch : int
        Rows of a gradient.
    """

    until_time: float = 1000.0
    seeds: int = 3
    batch: int = 16

    name: ClassVar[str] = "detag"
    reference: ClassVar[str] = PAPER
    shares: ClassVar[dict[str, float]] = {
        "sorted": 0.0, "25 % shuffled": 0.25, "50 %": 0.5, "100 %": 1.0
    }  # fmt: skip

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        return {
            "problem": {name: self._problem(share, data) for name, share in self.shares.items()},
            "times": LINKS,
            "methods": [
                "sync", "d-psgd:weights=half", "dsgt:weights=half", "d2",
                "detag:weights=half,rounds=1|3",
            ],
            "seeds": self.seeds,
            "until_time": self.until_time,
            "evaluations": 200,
            "best": "loss",
        }  # fmt: skip

    def _problem(self, share: float, data: str) -> Problem:
        """Return softmax regression on the digits, a share of them shuffled."""
        owners = sorted_but_for(share, load("digits").targets, 8)
        return Softmax("digits", n_workers=8, split=owners, batch=self.batch)

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge who suffers from sorted data."""
        shown = by_round(found, lambda key: [(key.panel, _short(key.method))])
        first, *_, last = self.shares

        def over(panel: str, lows: Sequence[str], high: str) -> Callable[[str], dict[str, float]]:
            return lambda axis: {low: gain(shown, panel, high, low, axis) for low in lows}

        return Conclusion(
            [
                _judged(
                    shown, "on shuffled data all do equally well",
                    f"d-psgd over the others at least {1 / CLEARLY:g} and at most {CLEARLY:g}",
                    over(last, _ALL[1:], "d-psgd"),
                    lambda of: min(of) >= 1 / CLEARLY and max(of) <= CLEARLY,
                ),
                _judged(
                    shown, "on sorted data D-PSGD falls behind",
                    f"d-psgd over each of the others at least {CLEARLY:g}",
                    over(first, _ALL[1:], "d-psgd"), lambda of: min(of) >= CLEARLY,
                ),
                _judged(
                    shown, "on sorted data DeTAG is the fastest",
                    f"each of the others over detag at least {CLEARLY:g}",
                    lambda axis: {
                        high: gain(shown, first, high, "detag", axis) for high in _RIVALS
                    },
                    lambda of: min(of) >= CLEARLY,
                ),
                _steadier(shown, first),
                _judged(
                    shown, "gossip does better than a server whose link is slow",
                    f"sync over detag at least {CLEARLY:g} everywhere",
                    lambda axis: {
                        panel: gain(shown, panel, "sync", "detag", axis) for panel in self.shares
                    },
                    lambda of: min(of) >= CLEARLY, ["times"],
                ),
            ],
            by_round=shown,
        )  # fmt: skip


@dataclass(frozen=True)
class DetagCNN(DetagFigure):
    """The same with a small network, or LeNet on CIFAR-10.

    Parameters
    ----------
    until_time : float
        Seconds; a gradient takes one.
    seeds : int
    batch : int
        Rows of a gradient.
    """

    until_time: float = 250.0
    seeds: int = 2

    name: ClassVar[str] = "detag-cnn"
    data: ClassVar[str] = "CIFAR-10"
    stand_in: ClassVar[str] = "digits"

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`; links carry the larger models as fast."""
        links = LINKS.replace("2e4", "1e5" if data == self.stand_in else "1e6")
        return {**super().question(data), "times": links, **_OF_NETWORKS}

    def _problem(self, share: float, data: str) -> Problem:
        """Return a network on the digits, or on the files of CIFAR-10 in a folder."""
        owners = sorted_but_for(share, self.networks.training_labels(data), 8)
        if data == self.stand_in:
            return _network(self.networks, "digits_cnn", 8, split=owners, batch=self.batch)
        return _network(self.networks, "cifar10_lenet", data, 8, split=owners, batch=self.batch)


def _network(networks: Any, name: str, *data: Any, **options: Any) -> Problem:
    """Return one of the networks that are ready to run, on a GPU where one is."""
    has_gpu = networks.torch.cuda.is_available()
    device = "cuda" if has_gpu and name != "digits_cnn" else "cpu"
    return getattr(networks, name)(*data, device=device, **options)


def sorted_but_for(share: float, labels: np.ndarray, n_workers: int) -> np.ndarray:
    """Return the owner of every row: the first of them are dealt in turn, the others by label."""
    n_rows = labels.size
    n_mixed = round(share * n_rows)
    owner = np.arange(n_rows) % n_workers
    rest = n_mixed + np.argsort(labels[n_mixed:], kind="stable")
    owner[rest] = np.arange(rest.size) * n_workers // max(rest.size, 1)
    return owner


def _short(method: str) -> str:
    """Return a method's name without its parameters."""
    return method.partition(":")[0]


def _steadier(found: Comparison, panel: str) -> Verdict:
    """Judge whether the loss of DSGT jumps less than that of D²."""
    jumps = {}
    stepsizes = {line.method: line.stepsize for line in found.lines if line.panel == panel}
    for method in ("d2", "dsgt"):
        if np.isnan(stepsizes[method]):  # it diverged at all of them
            jumps[method] = np.inf
            continue
        runs = found.runs(panel, method)
        _, losses = common_curves(runs, stepsizes[method], "loss", "steps")
        late = np.log(losses[:, losses.shape[1] // 2 :])
        changes = np.diff(late, axis=1)
        jumps[method] = float(np.std(changes)) if changes.size else 0.0
    is_known = moved(found, _ALL) and max(jumps.values()) > 0 and min(jumps.values()) < np.inf
    return Verdict(
        "DSGT is steadier than D²",
        f"changes of ln loss from one look to the next: {each(jumps)}",
        f"standard deviation over the second half of the run on sorted data, at the best "
        f"stepsizes: that of d2 at least {CLEARLY:g} times that of dsgt",
        by_step=jumps["d2"] >= CLEARLY * jumps["dsgt"] if is_known else None,
    )


@dataclass(frozen=True)
class DetagSlack(Compared):
    """A ring of sixteen that mixes ever more slowly, κ W + (1 − κ) I; data sorted by label.

    Softmax regression on the digits, or ResNet-20 on CIFAR-10.

    Parameters
    ----------
    until_time : float
        Seconds; a gradient takes one.
    seeds : int
    batch : int
        Rows of a gradient.
    slacks : tuple of float
        κ.
    """

    until_time: float = 3000.0
    seeds: int = 1
    batch: int = 16
    slacks: tuple[float, ...] = (1.0, 0.1, 0.05, 0.01)

    name: ClassVar[str] = "detag-slack"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "CIFAR-10"
    stand_in: ClassVar[str] = "digits"

    def __post_init__(self) -> None:
        """Order the slacks from the largest, since the last is compared with the first."""
        super().__post_init__()
        object.__setattr__(self, "slacks", tuple(sorted(set(self.slacks), reverse=True)))

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`."""
        slacks = "|".join(f"{slack:g}" for slack in self.slacks)
        options: dict[str, Any] = {"split": "label", "batch": self.batch}
        if data == self.stand_in:
            asked: dict[str, Any] = {"problem": Softmax(data, n_workers=16, **options)}
        else:
            problem = _network(self.networks, "cifar10_resnet20", data, 16, **options)
            asked = {"problem": problem, **_OF_NETWORKS, "times": LINKS.replace("2e4", "4e6")}
        return {
            "times": LINKS,
            "methods": [
                "sync", f"d-psgd:weights=half,slack={slacks}", f"dsgt:weights=half,slack={slacks}",
                f"d2:slack={slacks}", f"detag:weights=half,slack={slacks},rounds=1|4|16",
            ],
            "seeds": self.seeds,
            "until_time": self.until_time,
            "evaluations": 200,
            "best": "loss",
            **asked,
        }  # fmt: skip

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Judge whether DeTAG's lead grows as models mix more slowly."""
        panels = {slack: f"κ = {slack:g}" for slack in self.slacks}

        def places(key: Key) -> list[tuple[str, str]]:
            method = parse_recipe("detag", key.method).method
            mine = (
                [method.slack] if isinstance(method, Gossip) else self.slacks
            )  # a server has none
            return [(panels[slack], method.name) for slack in mine]

        shown = by_round(found, places)

        def leads(rival: str) -> Callable[[str], dict[str, float]]:
            return lambda axis: {
                f"{panel}:": gain(shown, panel, rival, "detag", axis) for panel in panels.values()
            }

        return Conclusion(
            [
                _judged(
                    shown, f"the sparser the graph, the larger DeTAG's lead over {rival}",
                    f"{rival} over detag, with the least κ at least {CLEARLY:g} times what it is "
                    "with the largest, and above 1",
                    leads(rival),
                    lambda of: of[-1] >= max(1.0, CLEARLY * of[0]) if len(of) > 1 else None,
                )
                for rival in _RIVALS
            ],
            by_round=shown,
        )  # fmt: skip
