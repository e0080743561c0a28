"""Empty rows count as errors, and outputs with an accuracy say so once."""

import json
from pathlib import Path

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.problems.empty_rows import EMPTY_ROWS, find_empty_rows
from asgrad.problems.fingerprint import difference, fingerprint
from cli.helpers import asgrad

NOTE = "10.0% of the training rows are empty."


def make_data(n_empty=10):
    """Return 100 rows whose one feature is the label, except in the empty rows."""
    labels = np.tile([-1.0, 1.0], 50)
    return (labels * (np.arange(100) >= n_empty))[:, None], labels


def count_notes(output):
    return " ".join(str(output).split()).count(NOTE)


def test_share_agrees_with_a_dense_count():
    rng = np.random.default_rng(0)
    for density in np.linspace(0, 1, 20):
        rows = sparse.csr_matrix((rng.random((50, 3)) < density).astype(np.float32))
        rows.data[:] = rng.integers(-1, 2, rows.nnz)  # stored zeros, and values that cancel
        share = np.mean(~rows.toarray().any(axis=1))
        expected = f"{share:.1%} of the training rows" if share else ""
        assert find_empty_rows(rows, rows[:0]) == expected


@pytest.mark.parametrize(
    ("kind", "n_empty", "test", "expected"),
    [
        ("Logistic", 1, None, None),
        ("Logistic", 2, None, "2.0% of the training rows"),
        ("Logistic", 10, make_data(0), None),
        ("Softmax", 0, make_data(5), "5.0% of the test rows"),
        ("LeastSquares", 10, None, None),
        ("Perceptron", 10, None, None),
    ],
)
def test_only_the_scored_rows_of_a_linear_classifier_count(kind, n_empty, test, expected):
    current = fingerprint(getattr(ag.problems, kind)(make_data(n_empty), n_workers=2, test=test))
    older = dict(current)
    assert older.pop(EMPTY_ROWS, None) == expected
    assert not difference(older, current)


@pytest.mark.slow
def test_comparison_has_the_note_only_beside_an_accuracy():
    problem = ag.problems.Logistic(make_data(), n_workers=2)
    assert problem.accuracy(np.ones(1)) == 0.9

    def compare(metric):
        problems, options = {"a": problem, "b": problem}, {"seeds": 1, "steps": 9}
        return ag.compare(problems, "linear", "sync", stepsizes=[0.1], metric=metric, **options)

    run = compare("accuracy")
    assert count_notes(run) == count_notes(run._repr_html_()) == 1
    assert run.to_markdown().count("rows are empty") == 1
    assert EMPTY_ROWS not in str(run.setup())
    assert count_notes(compare("loss")) == 0
    assert count_notes(compare(lambda labels, classes: np.mean(labels == classes))) == 0


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    [
        "train --on virtual --steps 9",
        "elastic --steps 9 --layers 1",
        "compare --methods sync --seeds 1 --until-time 30",
        "sweep --methods sync --seeds 1 --metric accuracy --vary until-time=30,40",
    ],
)
def test_commands_say_it_once(line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("t.svm").write_text("1\n-1\n" * 5 + "1 1:1\n-1 1:-1\n" * 45)
    result = asgrad(*f"{line} --data t.svm --workers 2 --lr 0.1 --out run".split())
    assert count_notes(result.stdout) == 1, result.stderr
    assert count_notes(asgrad("show", "run").stdout) == 1
    assert NOTE in json.loads(asgrad("show", "run", "--json").stdout)["accuracy_note"]
    if not line.startswith("elastic"):
        assert NOTE in Path("run/report.html").read_text("utf-8")
    if line.startswith("train"):
        assert count_notes(asgrad("replay", "run").stdout) == 1
