"""A paper run continues with its stored settings, or says why it cannot."""

import tomllib
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar

import pytest

from asgrad import papers
from asgrad.experiments.papers.harness.multi_run import MultiRunExperiment
from asgrad.experiments.papers.harness.stored_settings import format_settings
from asgrad.experiments.papers.reproduce import load_problems

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Case:
    seed: int


@dataclass(frozen=True)
class OldRelease(MultiRunExperiment):
    seeds: int = 3
    shares: tuple[float, ...] = (0.25,)
    rows: int = 7

    name: ClassVar[str] = "counting"
    data: ClassVar[str] = "w7a"
    case_type: ClassVar[type] = Case
    n_cases: ClassVar[int] = 3

    def cases(self, found):
        return map(Case, self.seed_range(self.seeds))

    def measure(self, case, data):
        yield {"time": 0.0, "used": f"{self.shares} {self.rows} {data}"}

    def judge(self, found):
        return []

    def draw(self, found):
        from matplotlib.figure import Figure

        return Figure(figsize=(1, 1))


@dataclass(frozen=True)
class NewRelease(OldRelease):
    seeds: int = 12
    shares: tuple[float, ...] = (0.05, 0.1)


def interrupt(fraction):
    if fraction:
        raise KeyboardInterrupt


@pytest.fixture
def folder(tmp_path):
    """Return the folder of an interrupted run, whose defaults have changed since."""
    run = papers.reproduce(OldRelease(rows=9), data="iris", out=tmp_path / "r", progress=interrupt)
    assert len(run.found.measured) == 1
    return run.folder


@pytest.mark.parametrize("experiment", [NewRelease(rows=9), NewRelease()])
def test_settings_that_are_not_given_are_the_stored_ones(experiment, folder):
    run = papers.reproduce(experiment, out=folder)
    assert [metrics["used"][0] for metrics in run.found.measured.values()] == ["(0.25,) 9 iris"] * 3
    assert run.notes[-1].startswith("using the stored run's seeds=3, shares=0.25")
    assert "data=iris" in run.notes[-1]


def test_overwrite_uses_the_current_defaults(folder):
    run = papers.reproduce(NewRelease(), out=folder, overwrite=True)
    assert len(run.found.measured) == 12


def test_a_contradicting_setting_is_named(folder, error_line):
    text = error_line(lambda: papers.reproduce(NewRelease(rows=5), out=folder))
    assert "settings: rows=9, got rows=5. To continue it, omit rows;" in text


def test_a_run_from_before_a_correction_says_why_it_cannot_continue(folder, error_line):
    settings = format_settings(papers.AdaptiveStepsizes(), None)
    (folder / "settings.toml").write_text(settings.replace("momentum = 0.9\n", ""), "utf-8")
    text = error_line(lambda: papers.reproduce("staleness", out=folder))
    assert "only one of the two versions of staleness has the setting momentum" in text


def test_an_interrupted_comparison_keeps_its_settings(tmp_path, error_line, interrupted):
    options = {"out": tmp_path / "run", "threads": 1}
    small = "mishchenko:until_time=10,seeds=3,rows=100,dim=5,batch=10,n_workers=4"
    with interrupted(), suppress(KeyboardInterrupt):
        papers.reproduce(small, **options)
    assert not (tmp_path / "run").exists()
    default = papers.MishchenkoLeastSquares.until_time  # naming a default gives it
    text = error_line(lambda: papers.reproduce(f"mishchenko:until_time={default}", **options))
    assert "it was run with until_time" in text
    run = papers.reproduce("mishchenko", **options)
    assert {trace.n_workers for trace in run.found.traces.values()} == {4}
    assert tomllib.loads((run.folder / "settings.toml").read_text("utf-8"))["until_time"] == 10
    assert [path.name for path in run.folder.glob("**/settings.toml*")] == ["settings.toml"]
    assert load_problems(run.folder, [""])[""].dim == 5
