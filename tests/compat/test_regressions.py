"""Runs that 0.7.0 and 0.8.0 computed differently resume to the model of their own release."""

import shutil

import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from compat.regression_runs import NAMES, STEPS, train
from compat.stored_files import read_json
from compat.versions import release_dir

pytestmark = pytest.mark.compat

WARNINGS = {
    ("f29befa9", "dropout"): "keeps the memory format and Dropout masks",
    ("83b9f37d", "setter"): "ignored the value assigned to factor",
}
"""The runs that differ from a new one."""


@pytest.mark.parametrize("release", ["f29befa9", "83b9f37d"])
@pytest.mark.parametrize("name", NAMES)
def test_run_resumes_twice(release, name, tmp_path, recwarn):
    folder = release_dir(release) / "stored" / "regressions"
    expected, warning = read_json(folder / "expected.json")[name], WARNINGS.get((release, name))
    checkpoints = ag.Checkpoints(shutil.copytree(folder / name, tmp_path / name))
    for steps in (STEPS - 3, STEPS):
        run = train(name, steps, checkpoints=checkpoints, resume=True)
    assert_allclose(run.model, expected, rtol=1e-9)
    texts = [str(each.message) for each in recwarn if each.category is ag.errors.AsgradWarning]
    assert bool(texts) == bool(warning), texts
    assert all(warning in text for text in texts)
    assert (abs(train(name, STEPS).model - expected).max() > 1e-6) == bool(warning)
