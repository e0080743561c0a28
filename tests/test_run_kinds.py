"""Run manifests, and loading each kind of run folder with and without one."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

import asgrad as ag
from asgrad._base.files import write_json
from asgrad._run_kinds import find_reader, load_run
from asgrad._runs.config import ProblemConfig, TrainConfig
from asgrad._runs.folder import MANIFEST
from asgrad._runs.kind import read_kind
from asgrad.experiments.comparison.findings.records import scenario_label
from asgrad.experiments.comparison.result import Comparison
from asgrad.serving.flower.run_folder import FLOWER
from asgrad.training.elastic.run_folder import StoredElasticRuns, save_elastic_runs
from asgrad.training.from_config import run_training
from asgrad.training.run_folder import check_training
from asgrad.training.stored_run import StoredTraining, save_training

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")

TYPES = {
    "comparison": Comparison,
    "training": StoredTraining,
    "elastic": StoredElasticRuns,
    "flower": ag.Trace,
}
SMALL = {"problem": "tridiagonal", "dim": 4, "workers": 2}


def compare(out: Path, **options) -> ag.Comparison:
    problems = {"equal data": ag.problems.Tridiagonal(4, n_workers=2)}
    return ag.compare(
        problems, "linear", "sync", stepsizes=[0.1], seeds=1, steps=5, out=out, **options
    )


@pytest.fixture(scope="module")
def originals(tmp_path_factory) -> Path:
    """One folder of each kind; the Flower run has only the files that loading reads."""
    root = tmp_path_factory.mktemp("runs")
    compare(root / "comparison")
    config = TrainConfig.read(None, {**SMALL, "steps": 5, "out": str(root / "training")})
    problem = config.build_problem()
    save_training(run_training(config, problem), config)
    run = ag.elastic.schedule(problem, 0.1, "variance-bounded", steps=5)
    save_elastic_runs(root / "elastic", [run], ProblemConfig.read(None, SMALL), problem, False)
    ag.simulate("pure", "linear", n_workers=2, steps=5).save(root / "flower" / "trace")
    (root / "flower" / "start.safetensors").touch()
    FLOWER.create(root / "flower")
    return root


@pytest.fixture
def runs(originals, tmp_path) -> Path:
    return Path(shutil.copytree(originals, tmp_path / "runs"))


def snapshot(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


@pytest.mark.parametrize("kind", TYPES)
def test_manifest_names_kind_and_version(runs, kind):
    manifest = json.loads((runs / kind / "asgrad-manifest.json").read_text())
    assert (manifest["kind"], manifest["format_version"]) == (kind, 1)
    assert read_kind(runs / kind) == kind
    assert isinstance(load_run(runs / kind), TYPES[kind])


@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("content", [None, "", "[]", '{"kind": "other", "format_version": 9}'])
def test_missing_or_damaged_manifest_loads_without_writing(runs, kind, content):
    path = runs / kind / MANIFEST
    path.unlink() if content is None else path.write_text(content)
    before = snapshot(runs)
    assert read_kind(runs / kind) == kind
    assert isinstance(load_run(runs / kind), TYPES[kind])
    assert snapshot(runs) == before


@pytest.mark.parametrize(("kind", "version"), [("comparison", 2), ("tournament", 1)])
def test_newer_manifest_is_rejected_and_never_overwritten(runs, error_line, kind, version):
    folder = runs / "comparison"
    write_json(folder / MANIFEST, {"kind": kind, "format_version": version})
    before = snapshot(folder)
    assert "was written by a newer release of asgrad" in error_line(lambda: load_run(folder))
    for call in (
        lambda: ag.Comparison.load(folder),
        lambda: compare(folder, resume=True),
        lambda: compare(folder, overwrite=True),
        lambda: check_training(folder),
    ):
        assert ("newer release of asgrad" in error_line(call)) == (version > 1)
    assert snapshot(folder) == before
    assert "contains 4; choose one" in error_line(lambda: load_run(runs))


def test_resuming_adds_a_manifest_and_keeps_the_stored_scenario_name(runs):
    folder = runs / "comparison"
    (folder / MANIFEST).unlink()
    for _ in range(2):  # the second time, the manifest is replaced
        (scenario,) = compare(folder, resume=True).scenarios
        assert [path.name for path in folder.glob("asgrad-manifest*")] == [MANIFEST]
    assert (scenario.name, scenario.label) == ("equal data", "IID data")
    assert scenario_label("different data") == "non-IID data"


def test_elastic_run_has_no_trace(runs, error_line):
    assert "have no trace" in error_line(lambda: find_reader(runs / "elastic", needs_trace=True))
