"""A redrawn problem equals the one that its constructor builds from the shifted seed."""

import pickle
from functools import cached_property

import numpy as np
import pytest

import asgrad as ag
from asgrad.problems import LeastSquares, Logistic, Perceptron, Softmax
from asgrad.problems.fingerprint import fingerprint

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(103, 40)) * (RNG.random((103, 40)) < 0.8), RNG.integers(0, 3, 103)
OWNERS = np.array(["a", "b", "c", "d"])[np.arange(103) % 4]


def describe(problem):
    parts = fingerprint(problem)
    return {key: text for key, text in parts.items() if key not in ("x0", "preprocessing")}


def write_table(folder, rare=False):
    colors = [f"rare{i}" if rare and i < 8 else "rgb"[i % 3] for i in range(103)]
    rows = [
        f"{a},{c},{'xyz'[y]},{o}" for a, c, y, o in zip(X[:, 0], colors, Y, OWNERS, strict=True)
    ]
    path = folder / "table.csv"
    path.write_text("\n".join(["size,color,kind,site", *rows]))
    return path


@pytest.mark.parametrize("model", [Softmax, LeastSquares, Perceptron])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"equal": True},
        {"equal": True, "test": 0.2},
        {"split": "dirichlet", "alpha": 2.0, "test": (X[:9], Y[:9])},
        {"split": "dirichlet", "test": 0.3},
        {"split": "label", "equal": True, "test": 0.2},
        {"split": "shared", "test": 0.2},
        {"split": OWNERS, "test": 0.2},
    ],
)
def test_redraw_matches_constructor(model, options):
    def build(seed):
        return model(X, Y, n_workers=4, batch=1, x0="normal", seed=seed, **options)

    problem = build(3)
    before, _ = fingerprint(problem), problem.smoothness
    redrawn, expected = problem.redraw(4), build(7)
    assert "smoothness" not in vars(redrawn)
    assert describe(redrawn) == describe(expected) != describe(problem)
    np.testing.assert_equal(redrawn.smoothness, expected.smoothness)
    np.testing.assert_array_equal(redrawn.x0, problem.x0)
    assert describe(pickle.loads(pickle.dumps(problem.redraw(1))).redraw(3)) == describe(expected)
    assert problem.redraw(0) is problem
    assert fingerprint(problem) == before


@pytest.mark.parametrize("owner", [None, "site"])
def test_table_is_refitted_without_reading_it_again(tmp_path, owner):
    path = write_table(tmp_path)
    problem, expected = (Softmax(path, label="kind", owner=owner, test=0.3, seed=s) for s in (0, 2))
    path.unlink()
    redrawn = problem.redraw(2)
    assert describe(redrawn) == describe(expected)
    assert redrawn.preprocessing.to_dict() == expected.preprocessing.to_dict()
    assert redrawn.features[:, 0].mean() == pytest.approx(0, abs=1e-12)


def test_rare_categories_do_not_change_the_model_size(tmp_path):
    path = write_table(tmp_path, rare=True)
    built = [Softmax(path, label="kind", test=0.4, seed=seed) for seed in range(6)]
    assert len({problem.dim for problem in built}) > 1
    for seed, expected in enumerate(built):
        redrawn = built[0].redraw(seed)
        assert redrawn.features.shape[1] == built[0].features.shape[1]
        np.testing.assert_array_equal(redrawn.test_targets, expected.test_targets)


def test_draw_that_empties_a_worker_is_repeated():
    owners = np.arange(103) == 0  # the second worker has one sample
    built = {}
    for seed in range(12):
        try:
            built[seed] = Softmax(X, Y, split=owners, test=0.5, seed=seed)
        except ag.AsgradError:
            continue
    first = min(built)
    assert len(built) < 12 - first
    for shift in range(12 - first):
        assert list(built[first].redraw(shift).sample_counts) == [50, 1]


@pytest.mark.parametrize(
    ("options", "is_fixed", "words"),
    [
        ({}, False, "redraws the data partition."),
        ({"test": 0.2}, False, "partition and the test split"),
        ({"test": (X, Y)}, False, "test set stays fixed"),
        ({"split": OWNERS, "test": 0.2}, False, "keeps its owner"),
        ({"split": OWNERS}, True, "you supplied"),
        ({"split": "label"}, True, "not random"),
    ],
)
def test_note_says_what_changes(options, is_fixed, words):
    problem = Softmax(X, Y, **options)
    assert (problem.redraw(1) is problem) == is_fixed
    assert words in problem.redraw_note


def test_problem_without_data_stays():
    problem = ag.problems.Tridiagonal(3)
    assert (problem.redraw(1), problem.redraw_note) == (problem, "")


def test_subclasses():
    class Cached(Softmax):
        @cached_property
        def first(self):
            return self.shards.order[0]

    class Weighted(Softmax):
        def __init__(self):
            super().__init__(X, Y)
            self.weights = self.shards.sizes

    class Redrawn(Weighted):
        def redraw(self, seed):
            return Softmax(X, Y, seed=seed)

    cached, weighted = Cached(X, Y), Weighted()
    assert cached.first != cached.redraw(1).first == Cached(X, Y, seed=1).first
    assert weighted.redraw(1) is weighted
    assert "own constructor" in weighted.redraw_note
    assert "Redrawn.redraw" in Redrawn().redraw_note


def test_modified_data_stays_fixed():
    problem = Logistic(X, Y > 0)
    problem.targets[:10] *= -1  # a worker with wrong labels
    assert problem.redraw(1) is problem
    assert "same for all seeds" in problem.redraw_note


def test_redraw_is_silent_and_stores_no_second_copy(no_warnings):
    problem = Softmax(X, Y, batch=50, test=0.2, equal=True)
    redrawn = problem.redraw(1)
    assert len(pickle.dumps(redrawn)) < 1.25 * 12 * np.count_nonzero(X)
    with pytest.raises(ag.AsgradError, match="seed"):
        problem.redraw(-1)


@pytest.mark.parametrize("make", [ag.problems.Softmax, ag.problems.Perceptron])
def test_sampled_evaluation_keeps_gradients_and_estimates_the_loss(make, monkeypatch):
    problem = make("digits", n_workers=4, split="shuffled", batch=8, test=0.3)
    assert problem.with_sampled_evaluation(200, 0) is problem
    monkeypatch.setattr("asgrad.problems.dataset_problem._MIN_SAMPLED_PRODUCTS", 0)
    trace = ag.simulate("pure", "exponential", n_workers=4, steps=300)
    exact = ag.replay(trace, problem, 0.1, evaluations=1)
    copies = [problem.with_sampled_evaluation(200, seed) for seed in range(25)]
    runs = [ag.replay(trace, sampled, 0.1, evaluations=1) for sampled in copies]
    assert all(run.models.tobytes() == exact.models.tobytes() for run in runs)
    for name in ("loss", "test_loss"):
        values = np.array([getattr(run, name)[-1, 0] for run in runs])
        assert np.unique(values).size == 25
        assert abs(values.mean() - getattr(exact, name)[-1, 0]) < 4 * values.std() / 5
    x = exact.models[:, 0]
    assert copies[0].redraw(1).loss(x) == problem.redraw(1).loss(x)
