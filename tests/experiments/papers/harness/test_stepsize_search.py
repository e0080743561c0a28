"""Tuned experiments: small runs, the stepsize search, and verdicts on synthetic measurements."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np
import pytest

from asgrad import papers
from asgrad._base.catalog import catalogue
from asgrad.errors import DivergedError
from asgrad.experiments.papers.harness import cautious_search, stepsize_search, stored_settings
from asgrad.experiments.papers.harness.image_perceptron import load_images, make_perceptron
from asgrad.experiments.papers.harness.stepsize_search import TunedExperiment
from asgrad.experiments.papers.harness.tuned_verdicts import SystemOutcome, SystemOutcomes
from asgrad.problems import Dataset, Perceptron

pytestmark = pytest.mark.slow

TINY = {"stepsizes": 0.1, "tuning_seeds": 1, "seeds": 1, "rows": 320}
SMALL = {
    "cgx": papers.CGXQuantization(steps=3, **TINY),
    "detag-star": papers.DetagStarRounds(steps=3, **TINY),
    "elastic-resnet": papers.ElasticResNet(steps=5, threads=2, **TINY | {"rows": 32}),
    "elastic-resnet-memory": papers.ElasticResNetMemory(
        steps=5, threads=2, shares=0.1, **TINY | {"rows": 32}
    ),
    "efcp": papers.SparsePreconditioners(steps=3, window=2, **TINY),
    "elastic-scheduler": papers.ElasticScheduler(steps=3, **TINY),
    "error-feedback": papers.ErrorFeedback(steps=2, threads=2, shares=0.1, **TINY),
    "local-asynchrony": papers.LocalAsynchrony(until_time=3.0, **TINY),
    "passm": papers.PartitionedThreads(until_time=3.0, **TINY),
    "staleness": papers.AdaptiveStepsizes(steps=30, n_workers=2, **TINY),
}
NAMES = [name for name, kind in catalogue(papers).items() if issubclass(kind, TunedExperiment)]


@pytest.fixture
def shallow_resnet(monkeypatch):
    """Keep one block of each width. Checking the full network dominates a run of five steps."""
    from asgrad.problems.torch.architectures import ResNet20

    build = ResNet20.__init__

    def build_shallow(network, **options):
        build(network, **options)
        network.blocks = network.blocks[::3]

    monkeypatch.setattr(ResNet20, "__init__", build_shallow)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_experiment_produces_verdicts(name, tmp_path, monkeypatch, request):
    monkeypatch.setattr(stepsize_search, "MAX_EXTENSIONS", 0)
    monkeypatch.setattr(cautious_search, "MAX_EXTENSIONS", 0)
    monkeypatch.setattr(TunedExperiment, "evaluations", 5)
    if isinstance(SMALL[name], papers.ElasticResNet):
        request.getfixturevalue("shallow_resnet")
    done = papers.reproduce(SMALL[name], data="digits", out=tmp_path / "run")
    assert all(verdict.measurements for verdict in done.verdicts)
    assert done.figure.is_file()
    assert all(np.isfinite(run["loss"]).all() for run in done.found.of(stage="final"))


@dataclass(frozen=True)
class Parabola(TunedExperiment):
    """The loss is lowest at the stepsize 1.6, but seed 1 diverges above `limit`."""

    limit: float = 100.0
    name = "parabola"
    systems = {"only": ""}  # noqa: RUF012

    def train(self, case, data, marks):
        if case.seed == 1 and case.stepsize > self.limit:
            raise DivergedError("diverged")
        loss = 1 + math.log2(case.stepsize / 1.6) ** 2
        return [{"time": t, "step": 0, "loss": loss if t else 99.0, "accuracy": 1.0} for t in marks]

    def check_claims(self, outcomes):
        return []


def test_search_extends_and_refines_grid(tmp_path):
    """A stepsize that loses with the first seed gets no second one. Results use other seeds."""
    done = papers.reproduce(Parabola(tuning_seeds=2, seeds=2), out=tmp_path / "run")
    seeds = {}
    for case in done.found.measured:
        seeds.setdefault(case.stepsize, []).append(case.seed)
    assert seeds == {
        **{stepsize: [0] for stepsize in (0.05, 0.1, 3.2, 1.13, 2.26)},
        **{stepsize: [0, 1] for stepsize in (0.2, 0.4, 0.8)},
        1.6: [0, 1, 2, 3],
    }


def test_search_avoids_stepsize_that_diverges_on_one_seed(tmp_path):
    done = papers.reproduce(Parabola(limit=1.0), out=tmp_path / "run")
    assert {case.stepsize for case in done.found.measured if case.stage == "final"} == {0.8}


def test_resume_repeats_no_run(tmp_path, monkeypatch):
    whole = papers.reproduce(Parabola(), out=tmp_path / "whole")
    executed, train = [], Parabola.train

    def interrupted(self, case, data, marks):
        executed.append(case)
        if len(executed) == 6:
            raise KeyboardInterrupt
        return train(self, case, data, marks)

    monkeypatch.setattr(Parabola, "train", interrupted)
    assert not papers.reproduce(Parabola(), out=tmp_path / "run").found.complete
    assert papers.reproduce(Parabola(), out=tmp_path / "run").verdicts == whole.verdicts
    assert executed[:5] + executed[6:] == list(whole.found.measured)


def test_bad_data_leaves_old_run_intact(tmp_path, error_line):
    folder = papers.reproduce(Parabola(), out=tmp_path / "run").folder
    before = {path: path.read_bytes() for path in folder.glob("*.*")}
    text = error_line(
        lambda: papers.reproduce("cgx", data="breast-cancer", out=folder, overwrite=True)
    )
    assert text.startswith("reproduce: data must be images")
    assert {path: path.read_bytes() for path in folder.glob("*.*")} == before


def test_oversized_settings_are_not_read(tmp_path, monkeypatch, error_line):
    papers.reproduce(Parabola(), out=tmp_path / "run")
    monkeypatch.setattr(stored_settings, "MAX_CONFIG_BYTES", 10)
    text = error_line(lambda: papers.reproduce(Parabola(), out=tmp_path / "run"))
    assert "exceeds the limit" in text


def make_outcome(*finals, stepsize=0.2, accuracy=0.8, seconds=1.0):
    """Return runs whose losses fall linearly from 2 to `finals` in four steps of `seconds`.

    A single final loss stands for six equal seeds.
    """
    runs = [
        {
            "time": seconds * np.arange(10),
            "loss": np.interp(np.arange(10), [0, 4], [2, final]),
            "accuracy": np.full(10, accuracy),
        }
        for final in (finals * 6 if len(finals) == 1 else finals)
    ]
    return SystemOutcome(stepsize, {0.1: 1.0, 0.2: 1.0, 0.4: 1.0}, runs, [])


def against_baseline(*outcomes):
    """Return one scenario per outcome, each with a baseline that ends at the loss 1."""
    scenarios = {str(i): {"a": a, "b": make_outcome(1.0)} for i, a in enumerate(outcomes)}
    return SystemOutcomes(scenarios, "step")


@pytest.mark.parametrize(
    ("outcomes", "status"),
    [
        ([make_outcome(1.04)], "reproduced"),
        ([make_outcome(1.06)], "not reproduced in our setting"),
        ([make_outcome(1.0, accuracy=0.785)], "not reproduced in our setting"),
        ([make_outcome(1.0), make_outcome(1.06)], "partly reproduced"),
        ([make_outcome(1.0, stepsize=0.4)], "inconclusive"),  # at the edge of the grid
        ([make_outcome(*[1.0] * 5, 1.06)], "inconclusive"),  # the interval contains 1.05
        ([make_outcome(math.nan)], "not reproduced in our setting"),  # every seed diverged
    ],
)
def test_matching_needs_loss_accuracy_and_sound_tuning(outcomes, status):
    assert against_baseline(*outcomes).check_matches("", "a", "b", source="paper").status == status


@pytest.mark.parametrize(("accuracy", "outcome"), [(0.795, "holds"), (0.785, "does not hold")])
def test_efcp_accuracy_claim_ignores_the_loss(accuracy, outcome):
    experiment = papers.SparsePreconditioners()
    systems = dict.fromkeys(experiment.systems, make_outcome(1.0))
    systems["sparse GGT"] = make_outcome(1.1, accuracy=accuracy)
    verdicts = experiment.check_claims(SystemOutcomes({"": systems}, "step"))
    assert [v.outcome for v in verdicts if v.claim == "sparse GGT keeps the accuracy"] == [outcome]


def test_equal_losses_count_only_after_learning():
    outcomes = SystemOutcomes({"": dict.fromkeys("ab", make_outcome(1.9))}, "step")
    assert outcomes.check_matches("", "a", "b").status == "inconclusive"


def test_lower_needs_five_percent():
    verdicts = [against_baseline(make_outcome(x)).check_lower("", "a", "b") for x in (0.95, 0.96)]
    assert [verdict.outcome for verdict in verdicts] == ["holds", "does not hold"]


def test_speedup_is_ratio_of_times_to_target():
    outcomes = against_baseline(make_outcome(1.0, seconds=0.5), make_outcome(1.2))
    verdict = outcomes.check_faster("", "a", "b")
    assert [item.ours for item in verdict.measurements] == ["2", "≤ 0.4 (0 to 0.4)"]  # 3.6 s of 9
    assert verdict.status == "holds in part"


def test_time_above_target_counts_late_spike_as_one_interval():
    """The loss 1.1 lies 90% of the way from 2 to 1, which takes four seconds."""
    outcome = make_outcome(1.0)
    assert outcome.times_to(np.full(len(outcome.runs), 1.1)) == pytest.approx(3.6)
    for run in outcome.runs:
        run["loss"][7] = 1.5
    assert outcome.times_to(np.full(len(outcome.runs), 1.1)) == pytest.approx(4.6)


def test_check_on_threads_can_fail():
    outcome = replace(make_outcome(1.0), thread_runs=[{"loss": np.array([1.4])}] * 6)
    (verdict,) = against_baseline(outcome).check_threads()
    assert (verdict.measurements[0].ours, verdict.status) == ("1.4", "does not hold")


@pytest.mark.parametrize(
    ("plain", "with_feedback", "status"),
    [
        (1.2, 1.19, "holds"),
        (1.2, 1.0, "does not hold"),
        (1.01, 1.0, "inconclusive"),  # top-k loses nothing, so feedback has nothing to gain
    ],
)
def test_feedback_claim_needs_a_gap_with_most_threads(plain, with_feedback, status):
    same = dict.fromkeys(("dense", "top 1%", "top 1% with feedback"), make_outcome(1.0))
    sparse = {"top 1%": make_outcome(plain), "top 1% with feedback": make_outcome(with_feedback)}
    outcomes = SystemOutcomes({"1 thread": same, "8 threads": same | sparse}, "step")
    assert papers.ErrorFeedback(shares=0.01).check_claims(outcomes)[0].status == status


@pytest.mark.parametrize(
    "name",
    [name for name, cls in catalogue(papers).items() if issubclass(cls, TunedExperiment)],
)
def test_claims_of_a_paper_need_its_full_text(name):
    experiment = catalogue(papers)[name]()
    systems = dict.fromkeys(experiment.systems, make_outcome(1.0))
    outcomes = SystemOutcomes(dict.fromkeys(experiment.scenarios, systems), experiment.axis)
    sources = {verdict.source for verdict in experiment.check_claims(outcomes)}
    assert sources == {"ours"} or experiment.based_on == "full text"


def test_second_set_of_seeds_is_disjoint(tmp_path):
    runs = [papers.reproduce(Parabola(seed=n), out=tmp_path / str(n)).found for n in (0, 1)]
    assert [{case.seed for case in run.measured} for run in runs] == [
        set(range(15)),
        set(range(1000, 1015)),
    ]


def test_run_without_stored_seed_resumes(tmp_path, monkeypatch):
    first = papers.reproduce(Parabola(seeds=5), out=tmp_path / "run")
    path = tmp_path / "run" / "settings.toml"
    path.write_text(path.read_text().replace("seed = 0\n", "").replace(":seeds=5", ""))
    monkeypatch.setattr(Parabola, "train", None)
    again = papers.reproduce(Parabola(seeds=5), out=tmp_path / "run")
    assert again.found.measured.keys() == first.found.measured.keys()


def test_evaluation_matches_compiled_perceptron():
    training, test = load_images("digits", 100)
    options = {"hidden": (8, 4), "n_workers": 2, "split": "shared"}
    problem = make_perceptron("digits", 100, **options)
    reference = Perceptron(training, test=test, **options)
    x = np.random.default_rng(0).standard_normal(problem.dim)
    assert problem.loss(x) == pytest.approx(reference.loss(x), rel=1e-5)
    assert problem.accuracy(x) == pytest.approx(reference.accuracy(x))


def test_large_images_are_pooled(monkeypatch):
    """Pixel (i, j) has the value 18 i + j, so the first block averages 0, 1, 18 and 19."""
    images = Dataset.of(np.tile(np.arange(324.0), (10, 1)), np.arange(10) % 2)
    monkeypatch.setattr(
        "asgrad.experiments.papers.harness.image_perceptron.load",
        lambda _: replace(images, image_shape=(18, 18)),
    )
    training, test = load_images.__wrapped__("large", 6)
    assert (training.features.shape, test.features.shape) == ((6, 81), (2, 81))
    assert training.features[0, :2].toarray().tolist() == [[9.5, 11.5]]


@pytest.mark.parametrize(
    ("name", "scenario", "system", "seconds"),
    [
        ("passm", "", "sync", 1.27),  # the mean of the largest of four Gamma(16, 1/16) values
        ("local-asynchrony", "IID", "minibatch SGD", 1.49 + 1),  # of sixteen, and the averaging
        ("local-asynchrony", "IID", "local SGD", 4 * 1.23 + 1),  # with Gamma(64, 1/64)
        ("cgx", "", "32 bits", 2.0),
    ],
)
def test_baseline_workers_are_as_fast_as_the_threads(name, scenario, system, seconds):
    experiment = replace(SMALL[name], **{"steps" if name == "cgx" else "until_time": 200})
    case = stepsize_search.TunedCase(scenario, system, 0.01, 0, "tuning")
    (last,) = experiment.train(case, "digits", np.ones(1))
    assert last["time"] / last["step"] == pytest.approx(seconds, rel=0.05)
