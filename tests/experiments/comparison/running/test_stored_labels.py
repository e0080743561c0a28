"""A comparison of 0.19.0 is extended only if its labels were those of today."""

import pytest

import asgrad as ag
from asgrad._runs.folder import read_run_json, write_metadata
from asgrad.errors import AsgradWarning
from compat.stored_files import unchanged

torch = pytest.importorskip("torch")

from asgrad.problems.torch import TorchProblem  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures", "no_warnings")]
OPTIONS = {"stepsizes": [0.1], "evaluations": 2, "threads": 1, "steps": 2, "resume": "auto"}


def compare(folder, shift, **options):
    """The fingerprint omits `shift`, which stands for the rule of a release."""

    def loss(scores, labels):
        return torch.nn.functional.cross_entropy(scores.mT, labels.roll(shift, 1))

    torch.manual_seed(0)
    data = tuple(torch.randint(7, (2, 4, 5)))
    problem = TorchProblem(torch.nn.Embedding(7, 7), loss, data, n_workers=2)
    return ag.compare(problem, "fixed", ["sync"], out=folder, **OPTIONS, **options)


def store_old_run(folder, **changes):
    compare(folder, 0, seeds=1)
    write_metadata(folder, read_run_json(folder) | {"schema_version": 17, "code": {}} | changes)


def test_other_labels_need_recomputing(tmp_path, error_line):
    store_old_run(folder := tmp_path / "run")
    with unchanged(folder):
        line = error_line(lambda: compare(folder, 1, seeds=2, ignore_changes=True))
    assert "labels and padding" in line
    assert "recompute=['sync']" in line
    result = compare(folder, 1, seeds=2, recompute=["sync"])
    assert result.to_frame().equals(compare(tmp_path / "new", 1, seeds=2).to_frame())


def test_same_labels_resume(tmp_path):
    store_old_run(folder := tmp_path / "run")
    compare(folder, 0, seeds=2, ignore_changes=True)
    assert "unchecked_labels" not in read_run_json(folder)["asked"]


def test_run_without_probes_is_not_extended_silently(tmp_path):
    store_old_run(folder := tmp_path / "run", probes={})
    with pytest.warns(AsgradWarning, match="labels and padding"):
        compare(folder, 0, seeds=2, ignore_changes=True)
