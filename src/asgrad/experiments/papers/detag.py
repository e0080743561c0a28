"""DeTAG experiments of Lu and De Sa (arXiv 2006.08085): non-IID data and slowly mixing graphs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar

import numpy as np

from asgrad._display.curves import common_curves
from asgrad.experiments import Comparison
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.papers import verdict
from asgrad.experiments.papers.estimate import Estimate
from asgrad.experiments.papers.experiment import ComparisonExperiment, Conclusion
from asgrad.experiments.papers.harness.final_values import (
    TAIL_RULE,
    final_ratios,
    judge_ends_lower,
    made_progress,
)
from asgrad.experiments.papers.verdict import MIN_FACTOR, OURS, Check, Verdict, check, judge
from asgrad.methods.gossip import Gossip
from asgrad.methods.recipes import parse_recipe
from asgrad.problems import Problem, Softmax, load

PAPER = "arXiv 2006.08085"
ROUND_AXES = {"steps": "by round", "times": "by time"}
_BASELINES = ("d-psgd", "dsgt", "d2")
_GOSSIP_METHODS = (*_BASELINES, "detag")
_NETWORK_OPTIONS = {"stepsizes": [0.1, 0.2, 0.4, 0.8], "evaluations": 50}
"""Fixed grid and fewer evaluations for networks: theory gives no stepsize; evaluation is slow."""


def make_times(bandwidth: float = 2e4, n_neighbors: int = 2) -> str:
    """Return worker times with 1 s per gradient, and `bandwidth` bytes per second and connection.

    By default, a digits model takes 0.3 s. A worker serves `n_neighbors` connections at once,
    whereas the server's link sends one model at a time.
    """
    rates = f"bandwidth={n_neighbors * bandwidth:.0f},server_bandwidth={bandwidth:.0f}"
    return f"fixed+links:latency=0.05,{rates}"


def by_round(
    comparison: Comparison, get_targets: Callable[[Key], Sequence[tuple[str, str]]]
) -> Comparison:
    """Return a comparison whose steps are rounds, that is, one gradient per worker.

    Parameters
    ----------
    comparison : Comparison
        The finished comparison.
    get_targets : callable
        Maps a result key to the (scenario, label) pairs under which that result is shown. If
        several methods map to the same pair, the one with the lowest final value is kept.
    """
    final_values = {
        (summary.scenario, summary.method): getattr(summary, comparison.rule.metric_name)
        for summary in comparison.lines
    }
    chosen: dict[tuple[str, str], tuple[str, str]] = {}
    for key in comparison.results:
        for target in get_targets(key):
            previous = chosen.setdefault(target, key[:2])
            if not final_values[previous] <= final_values[key[:2]]:  # NaN if it diverged
                chosen[target] = key[:2]
    results, cells = {}, []
    for (scenario, method), source in chosen.items():
        for key, result in comparison.results.items():
            if key[:2] == source:
                n_rounds = int(comparison.traces[key[1:]].header.constants.get("rounds", 1))
                results[Key(scenario, method, key.seed)] = replace(
                    result, steps=n_rounds * result.steps
                )
        source_cells = [cell for cell in comparison.cells if (cell.scenario, cell.method) == source]
        cells += [replace(cell, panel=scenario, method=method) for cell in source_cells]
    known = {scenario.name: scenario for scenario in comparison.scenarios}
    names = dict.fromkeys(scenario for scenario, _ in chosen)
    panels = [replace(known.get(name, comparison.scenarios[0]), name=name) for name in names]
    return replace(comparison, scenarios=panels, cells=cells, results=results, tuning=None)


def _check_axes(
    comparison: Comparison, quantity: str, measure: Callable[[str], np.ndarray], **options: Any
) -> list[Check]:
    """Check the seeds' values `measure(axis)` by round and by time, with `check`'s `options`."""
    checks, valid = [], made_progress(comparison, _GOSSIP_METHODS)
    for axis, label in ROUND_AXES.items():
        estimate = {label: Estimate.from_seeds(measure(axis))}
        checks += check(quantity, estimate, axis=axis.removesuffix("s"), valid=valid, **options)
    return checks


def _judge_by_round(claim: str, checks: list[Check]) -> Verdict:
    """Judge a claim of the paper by round. The times depend on our links, and are only shown."""
    by_time = [item.measurement for item in checks if item.axis == "time"]
    judged = [item for item in checks if item.axis == "step"]
    return judge(claim, judged, f"by round; {TAIL_RULE}", source=verdict.PAPER, context=by_time)


def _judge_pairs(
    comparison: Comparison, claim: str, scenario: str, pairs: list[tuple[str, str]], **options: Any
) -> Verdict:
    """Check a claim of the paper about the loss ratios of all `pairs` of methods in a scenario."""
    checks = []
    for high, low in pairs:
        ratios = partial(final_ratios, comparison, scenario, high, low)
        checks += _check_axes(comparison, f"{high} / {low}", ratios, **options)
    return _judge_by_round(claim, checks)


@dataclass(frozen=True)
class DetagFigure(ComparisonExperiment):
    """Gossip methods and a server on a ring of 8 workers, from label-sorted to shuffled data.

    The problem is softmax regression on the digits dataset.

    Parameters
    ----------
    until_time : float
        Run length in virtual seconds. A gradient takes one second.
    seeds : int
        Number of seeds.
    batch : int
        Batch size.
    """

    until_time: float = 1000.0
    seeds: int = 9
    batch: int = 16

    name: ClassVar[str] = "detag"
    reference: ClassVar[str] = PAPER
    shares: ClassVar[dict[str, float]] = {
        "sorted": 0.0,
        "25 % shuffled": 0.25,
        "50 %": 0.5,
        "100 %": 1.0,
    }
    _setting: ClassVar[str] = (
        "Eight workers on a ring train softmax regression on digits, with shards that range from "
        "sorted by label to shuffled."
    )
    _panels: ClassVar[str] = (
        f"{ComparisonExperiment._panels} From left to right, more of the label-sorted data are "
        "shuffled."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`: one scenario per fraction of shuffled samples."""
        return {
            "problem": {
                name: self._make_problem(share, data) for name, share in self.shares.items()
            },
            "times": make_times(),
            "methods": [
                "sync",
                "d-psgd:weights=half",
                "dsgt:weights=half",
                "d2",
                "detag:weights=half,rounds=1|3",
            ],
            "seeds": self.seeds,
            "until_time": self.until_time,
            "evaluations": 200,
            "metric": "loss",
        }

    def _make_problem(self, share: float, data: str) -> Problem:
        """Return softmax regression on digits, with a fraction `share` of shuffled samples."""
        split = partly_sorted_split(share, load("digits").targets, 8)
        return Softmax("digits", n_workers=8, split=split, batch=self.batch)

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check how label-sorted data affects each gossip method, and DeTAG against a server."""
        rounds = by_round(found, lambda key: [(key.scenario, key.method.partition(":")[0])])
        non_iid, *_, iid = self.shares
        dpsgd = [("d-psgd", method) for method in _GOSSIP_METHODS[1:]]
        detag = [(method, "detag") for method in _BASELINES]
        judge_pairs = partial(_judge_pairs, rounds, at_least=MIN_FACTOR, paper="> 1")
        equal = {"at_least": 1 / MIN_FACTOR, "at_most": MIN_FACTOR, "paper": "≈ 1"}
        server_claim = "DeTAG beats a server with a slow link"
        verdicts = [
            judge_pairs("on shuffled data, all methods are equal", iid, dpsgd, **equal),
            judge_pairs("on sorted data, D-PSGD falls behind", non_iid, dpsgd),
            judge_pairs("on sorted data, DeTAG is fastest", non_iid, detag),
            _judge_steadiness(rounds, non_iid),
            judge_ends_lower(rounds, server_claim, "sync", "detag", source=OURS, axes=["times"]),
        ]
        return Conclusion(verdicts, by_round=rounds)


@dataclass(frozen=True)
class DetagCNN(DetagFigure):
    """The `detag` experiment with a small CNN on digits, or with LeNet on CIFAR-10.

    Parameters
    ----------
    until_time : float
        Run length in virtual seconds. A gradient takes one second.
    seeds : int
        Number of seeds.
    batch : int
        Batch size.
    """

    until_time: float = 250.0
    seeds: int = 6

    name: ClassVar[str] = "detag-cnn"
    data: ClassVar[str] = "CIFAR-10"
    stand_in: ClassVar[str] = "digits"
    _setting: ClassVar[str] = (
        "Eight workers on a ring train a CNN on {data}, with shards that range from sorted by "
        "label to shuffled."
    )

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`, with more bandwidth for the larger models."""
        links = make_times(1e5 if data == self.stand_in else 1e6)
        return {**super().question(data), "times": links, **_NETWORK_OPTIONS}

    def _make_problem(self, share: float, data: str) -> Problem:
        """Return a CNN on digits, or LeNet if `data` is the folder of the CIFAR-10 files."""
        split = partly_sorted_split(share, self.networks.training_labels(data), 8)
        if data == self.stand_in:
            return _make_network(self.networks, "digits_cnn", 8, split=split, batch=self.batch)
        return _make_network(self.networks, "cifar10_lenet", data, 8, split=split, batch=self.batch)


def _make_network(networks: Any, name: str, *data: Any, **options: Any) -> Problem:
    """Return a built-in network problem; CIFAR-10 networks use a GPU if one is available."""
    has_gpu = networks.torch.cuda.is_available()
    device = "cuda" if has_gpu and name != "digits_cnn" else "cpu"
    return getattr(networks, name)(*data, device=device, **options)


def partly_sorted_split(share: float, labels: np.ndarray, n_workers: int) -> np.ndarray:
    """Return the worker index of each sample for a partly label-sorted split.

    Parameters
    ----------
    share : float
        Fraction of the samples, taken from the start, that is assigned round-robin. The rest is
        sorted by label and split evenly.
    labels : numpy.ndarray, shape (n_samples,)
        Class labels.
    n_workers : int
        Number of workers.
    """
    n_rows = labels.size
    n_mixed = round(share * n_rows)
    workers = np.arange(n_rows) % n_workers
    rest = n_mixed + np.argsort(labels[n_mixed:], kind="stable")
    workers[rest] = np.arange(rest.size) * n_workers // max(rest.size, 1)
    return workers


def _judge_steadiness(comparison: Comparison, scenario: str) -> Verdict:
    """Check that the loss of DSGT fluctuates less than that of D²."""
    stepsizes = {s.method: s.stepsize for s in comparison.lines if s.scenario == scenario}

    def get_fluctuations(method: str) -> np.ndarray:
        runs = comparison.runs(scenario, method)
        if np.isnan(stepsizes[method]):  # diverged at every stepsize
            return np.full(len(runs), np.inf)
        _, losses = common_curves(runs, stepsizes[method], "loss", "steps")
        changes = np.diff(np.log(losses[:, losses.shape[1] // 2 :]), axis=1)
        return changes.std(axis=1) if changes.size else np.zeros(len(runs))

    ratio = Estimate.from_ratios(get_fluctuations("d2"), get_fluctuations("dsgt"))
    checks = check(
        "noise of the loss, d2 / dsgt", {ROUND_AXES["steps"]: ratio}, at_least=MIN_FACTOR,
        paper="> 1", valid=made_progress(comparison, _GOSSIP_METHODS),
    )  # fmt: skip
    rule = (
        "standard deviation of the changes in ln loss between evaluations in the second half, on "
        "sorted data, at the best stepsizes"
    )
    return judge("DSGT is steadier than D²", checks, rule, source=verdict.PAPER)


@dataclass(frozen=True)
class DetagSlack(ComparisonExperiment):
    """Gossip methods on a ring of 16 workers with slower and slower mixing, κ W + (1 − κ) I.

    The problem is softmax regression on digits, or ResNet-20 on CIFAR-10, with data sorted by
    label.

    Parameters
    ----------
    until_time : float
        Run length in virtual seconds. A gradient takes one second.
    seeds : int
        Number of seeds.
    batch : int
        Batch size.
    slacks : tuple of float
        Values of κ.
    """

    until_time: float = 3000.0
    seeds: int = 6
    batch: int = 16
    slacks: tuple[float, ...] = (1.0, 0.1, 0.05, 0.01)

    name: ClassVar[str] = "detag-slack"
    reference: ClassVar[str] = PAPER
    data: ClassVar[str] = "CIFAR-10"
    stand_in: ClassVar[str] = "digits"
    _setting: ClassVar[str] = (
        "16 workers on a ring train a classifier on {data}, sorted by label, and mix more slowly "
        "as the slack κ falls."
    )
    _panels: ClassVar[str] = (
        f"{ComparisonExperiment._panels} A smaller slack κ means slower mixing."
    )

    def __post_init__(self) -> None:
        """Sort the mixing rates κ, largest first: the verdicts compare the last with the first."""
        super().__post_init__()
        object.__setattr__(self, "slacks", tuple(sorted(set(self.slacks), reverse=True)))

    def question(self, data: str) -> dict[str, Any]:
        """Return the arguments of `ag.compare`, with each gossip method at every mixing rate κ."""
        slacks = "|".join(f"{slack:g}" for slack in self.slacks)
        options: dict[str, Any] = {"split": "label", "batch": self.batch}
        if data == self.stand_in:
            overrides: dict[str, Any] = {"problem": Softmax(data, n_workers=16, **options)}
        else:
            problem = _make_network(self.networks, "cifar10_resnet20", data, 16, **options)
            overrides = {"problem": problem, "times": make_times(4e6)}
            overrides |= _NETWORK_OPTIONS
        return {
            "times": make_times(),
            "methods": [
                "sync",
                f"d-psgd:weights=half,slack={slacks}",
                f"dsgt:weights=half,slack={slacks}",
                f"d2:slack={slacks}",
                f"detag:weights=half,slack={slacks},rounds=1|4|16",
            ],
            "seeds": self.seeds,
            "until_time": self.until_time,
            "evaluations": 200,
            "metric": "loss",
            **overrides,
        }

    def conclude(self, found: Comparison, question: dict[str, Any]) -> Conclusion:
        """Check whether DeTAG's lead grows as mixing gets slower."""
        scenarios = {slack: f"κ = {slack:g}" for slack in self.slacks}

        def get_targets(key: Key) -> list[tuple[str, str]]:
            method = parse_recipe("detag", key.method).method
            # A server has no κ, so it appears in every scenario.
            slacks = [method.slack] if isinstance(method, Gossip) else self.slacks
            return [(scenarios[slack], method.name) for slack in slacks]

        rounds = by_round(found, get_targets)
        fast, slow = scenarios[self.slacks[0]], scenarios[self.slacks[-1]]
        verdicts = [_judge_growing_lead(rounds, baseline, fast, slow) for baseline in _BASELINES]
        return Conclusion(verdicts, by_round=rounds)


def _judge_growing_lead(comparison: Comparison, baseline: str, fast: str, slow: str) -> Verdict:
    """Check that DeTAG leads `baseline` in the scenario `slow`, and by more than in `fast`."""
    lead = partial(final_ratios, comparison, slow, baseline, "detag")

    def growth(axis: str) -> np.ndarray:
        with np.errstate(divide="ignore", invalid="ignore"):
            return np.asarray(lead(axis) / final_ratios(comparison, fast, baseline, "detag", axis))

    checks = _check_axes(comparison, f"{baseline} / detag ({slow})", lead, at_least=1)
    checks += _check_axes(
        comparison, f"growth of that ratio (from {fast})", growth, at_least=MIN_FACTOR
    )
    if fast == slow:
        checks = [item._replace(result=None) for item in checks]
    claim = f"DeTAG's lead over {baseline} grows as κ falls"
    return _judge_by_round(claim, checks)
