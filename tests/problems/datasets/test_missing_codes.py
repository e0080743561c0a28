"""The advice on codes for missing values works when it is pasted."""

import re
import shlex
import warnings

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad._runs.problem_config import ProblemConfig
from asgrad.cli.parsing import parse_cells

DOSES = np.where(np.arange(24) < 2, -999, np.sin(np.arange(24)))


def make_frame(labels, sites):
    return pd.DataFrame({"dose": DOSES, "y": np.resize(labels, 24), "site": np.resize(sites, 24)})


def read(source, missing=None):
    """Return the problem that the flags give, and its warnings on codes."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        if isinstance(source, pd.DataFrame):
            problem = ag.problems.Softmax(source, label="y", owner="site", missing=missing)
        else:
            options = {"data": str(source), "label": "y", "owner": "site", "problem": "softmax"}
            options |= {} if missing is None else {"missing": missing}
            problem = ProblemConfig.read(None, options).build_problem()
    return problem, [str(each.message) for each in caught if "is far from" in str(each.message)]


@pytest.mark.parametrize(
    ("labels", "sites", "is_file", "classes", "owners", "n_rows"),
    [
        (["a", "b", "?"], ["x", "y", "x", "\\N"], True, "a b", "x y", 12),
        (["a", "b", "#N/A"], ["EU", "NA"], True, "a b", "EU NA", 16),
        (["a", "b", "b"], ["EU", "NA"], True, "a b", "EU NA", 24),
        (["a", "b", "NA"], ["x", "?"], False, "NA a b", "? x", 24),
    ],
)
def test_advice_keeps_the_text(tmp_path, labels, sites, is_file, classes, owners, n_rows):
    source = make_frame(labels, sites)
    if is_file:
        source.to_csv(source := tmp_path / "t.csv", index=False)
    _, [text] = read(source)
    words = [shlex.split(word)[0] for word in re.findall(r"--missing ([^ ;]+)", text)]
    for word, is_marked in zip(words, (True, False), strict=True):
        problem, texts = read(source, parse_cells("missing", word))
        assert not texts
        assert sorted(problem.class_names) == classes.split()
        assert sorted(problem.owner_names) == owners.split()
        assert problem.targets.size == n_rows
        assert (problem.preprocessing.to_dict()["scale"][0] < 1) == is_marked


def test_no_option_is_advised_if_a_mark_is_a_value_elsewhere(tmp_path):
    make_frame(["yes", "no", "NA"], ["EU", "NA"]).to_csv(tmp_path / "t.csv", index=False)
    _, [text] = read(tmp_path / "t.csv")
    assert text.endswith("If it marks missing values, empty those cells.")
