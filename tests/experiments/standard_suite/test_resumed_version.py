"""The version of the suite that a folder of runs is resumed with."""

import pytest

import asgrad as ag
from asgrad.experiments.standard_suite.definition import find_saved_version


@pytest.mark.parametrize(
    ("folders", "problems", "version"),
    [
        ([], "small", 2),
        (["v1-precise"], "small", 1),
        (["v1-default"], "networks", 1),
        (["v1-default", "v2-default"], "small", 2),
        (["networks-v1-default", "v2-default"], "networks", 1),
        (["networks-v1-default", "v2-default"], "small", 2),
    ],
)
def test_newest_version_with_runs_is_found(folders, problems, version, tmp_path):
    for name in folders:
        (tmp_path / name / "equal" / "pure").mkdir(parents=True)
    assert find_saved_version(tmp_path, problems) == version


@pytest.mark.parametrize("resume", [True, "auto"])
def test_folder_of_version_1_resumes_with_its_protocol(resume, tmp_path):
    (tmp_path / "v1-default" / "equal" / "pure").mkdir(parents=True)
    result = ag.suite(out=tmp_path, resume=resume)
    assert (result.version, result.definition.protocol) == (1, "raced-2")
