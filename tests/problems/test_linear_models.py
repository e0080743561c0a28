"""Tests of the linear models against dense NumPy references and finite differences."""

from __future__ import annotations

import pickle

import numpy as np
import pytest
from scipy import sparse, special

from asgrad._base import system
from asgrad.problems import (
    LeastSquares,
    Logistic,
    Perceptron,
    Quadratic,
    Softmax,
    Tridiagonal,
    load,
)
from asgrad.problems.linear.models import select_model
from asgrad.problems.split import Shards

pytestmark = pytest.mark.slow

N_ROWS, N_FEATURES, N_CLASSES = 137, 11, 4
MODELS = {"logistic": Logistic, "softmax": Softmax, "least-squares": LeastSquares}


def features(seed: int = 0, n_rows: int = N_ROWS, n_features: int = N_FEATURES) -> np.ndarray:
    """Features of unequal scale, half of them zero."""
    rng = np.random.default_rng(seed)
    retained = rng.random((n_rows, n_features)) < 0.5
    return retained * rng.normal(size=(n_rows, n_features)) * np.linspace(0.3, 3.0, n_features)


def labels(kind: str, seed: int = 1, n_rows: int = N_ROWS) -> np.ndarray:
    """Targets that suit a model, as its user would give them."""
    rng = np.random.default_rng(seed)
    if kind == "logistic":
        return rng.choice([-1.0, 1.0], n_rows)
    if kind == "softmax":
        return rng.choice([-5.0, 0.0, 2.5, 7.0], n_rows, p=[0.1, 0.2, 0.3, 0.4])
    return rng.normal(size=n_rows)


class DenseReference:
    """The same model in dense NumPy: the mean loss over some samples plus the regularizer."""

    def __init__(
        self, kind: str, rows: np.ndarray, targets: np.ndarray, regularizer, regularization
    ):
        self.kind, self.rows, self.targets = kind, rows, targets
        self.regularizer, self.regularization = regularizer, regularization
        self.classes = np.unique(targets) if kind == "softmax" else np.zeros(1)

    def scores(self, x: np.ndarray, rows=slice(None)) -> np.ndarray:
        """Return one score per sample, or one per sample and class for softmax."""
        scores = self.rows[rows] @ x.reshape(N_FEATURES, -1)
        return scores if self.kind == "softmax" else scores[:, 0]

    def loss(self, x: np.ndarray, rows=slice(None)) -> float:
        z, y = self.scores(x, rows), self.targets[rows]
        if self.kind == "logistic":
            data = np.logaddexp(0.0, -y * z).mean()
        elif self.kind == "softmax":
            right = np.searchsorted(self.classes, y)
            data = (special.logsumexp(z, axis=1) - z[np.arange(y.size), right]).mean()
        else:
            data = ((z - y) ** 2).mean() / 2
        extra = x**2 / 2 if self.regularizer == "l2" else x**2 / (1 + x**2)
        return data + self.regularization * extra.sum()

    def gradient(self, x: np.ndarray, rows=slice(None)) -> np.ndarray:
        z, y = self.scores(x, rows), self.targets[rows]
        if self.kind == "logistic":
            slope = -y * special.expit(-y * z)
        elif self.kind == "softmax":
            slope = special.softmax(z, axis=1) - (y[:, None] == self.classes)
        else:
            slope = z - y
        data = (self.rows[rows].T @ slope / y.size).ravel()
        extra = x if self.regularizer == "l2" else 2 * x / (1 + x**2) ** 2
        return data + self.regularization * extra

    def accuracy(self, x: np.ndarray) -> float:
        z = self.scores(x)
        if self.kind == "logistic":
            return float((np.sign(z) == self.targets).mean())
        if self.kind == "softmax":
            return float((self.classes[z.argmax(axis=1)] == self.targets).mean())
        return float("nan")


def pair(
    kind, regularizer="l2", regularization=0.1, split="dirichlet", n_workers=5, sparse_rows=False
):
    """Return a problem and its dense reference on the same data."""
    rows, targets = features(), labels(kind)
    problem = MODELS[kind](
        (sparse.csc_matrix(rows) if sparse_rows else rows, targets),
        n_workers=n_workers,
        split=split,
        regularizer=regularizer,
        regularization=regularization,
        seed=3,
    )
    return problem, DenseReference(kind, rows, targets, regularizer, regularization)


def rows_of(problem, worker: int) -> np.ndarray:
    """The rows of the data that a worker holds."""
    bounds = problem.shards.bounds
    return problem.shards.order[bounds[worker] : bounds[worker + 1]]


def assert_close(got, expected, tolerance: float = 1e-12) -> None:
    """Compare in norm, relative to the expected value."""
    got, expected = np.asarray(got), np.asarray(expected)
    assert got.shape == expected.shape
    assert np.linalg.norm(got - expected) <= tolerance * np.linalg.norm(expected)


every_kind = pytest.mark.parametrize("kind", MODELS)
every_regularizer = pytest.mark.parametrize(
    ("regularizer", "regularization"), [("l2", 0.0), ("l2", 0.1), ("nonconvex", 0.1)]
)


@every_kind
@every_regularizer
@pytest.mark.parametrize("sparse_rows", [False, True], ids=["dense", "sparse"])
@pytest.mark.parametrize("split", ["shuffled", "dirichlet"])
def test_values_and_gradients_match_reference(
    kind, regularizer, regularization, sparse_rows, split
):
    problem, reference = pair(kind, regularizer, regularization, split, sparse_rows=sparse_rows)
    shards = [rows_of(problem, worker) for worker in range(problem.n_workers)]
    assert len({len(rows) for rows in shards}) > 1  # unequal shards: the mean is over workers
    for x in np.random.default_rng(4).normal(size=(3, problem.dim)):
        assert_close(problem.loss(x), np.mean([reference.loss(x, rows) for rows in shards]))
        slopes = [reference.gradient(x, rows) for rows in shards]
        assert_close(problem.full_gradient(x), np.mean(slopes, axis=0))
        for worker, slope in enumerate(slopes):
            assert_close(problem.gradient(x, worker), slope)
        assert problem.accuracy(x) == pytest.approx(reference.accuracy(x), nan_ok=True)


@every_kind
def test_large_models_are_numerically_stable(kind):
    problem, reference = pair(kind)
    shards = [rows_of(problem, worker) for worker in range(problem.n_workers)]
    for scale in (1e3, 1e6):
        x = scale * np.random.default_rng(5).normal(size=problem.dim)
        assert_close(problem.loss(x), np.mean([reference.loss(x, rows) for rows in shards]))
        slope = np.mean([reference.gradient(x, rows) for rows in shards], axis=0)
        assert_close(problem.full_gradient(x), slope)


@every_kind
@every_regularizer
def test_gradient_matches_finite_differences(kind, regularizer, regularization):
    problem, _ = pair(kind, regularizer, regularization)
    rng = np.random.default_rng(6)
    x, h = rng.normal(size=problem.dim), 1e-5
    for direction in rng.normal(size=(5, problem.dim)):
        direction /= np.linalg.norm(direction)
        slope = (problem.loss(x + h * direction) - problem.loss(x - h * direction)) / (2 * h)
        assert slope == pytest.approx(problem.full_gradient(x) @ direction, rel=1e-7, abs=1e-8)


@every_kind
def test_dense_and_sparse_features_are_bit_identical(kind):
    dense, _ = pair(kind)
    thin, _ = pair(kind, sparse_rows=True)
    x = np.random.default_rng(7).normal(size=dense.dim)
    assert dense.loss(x) == thin.loss(x)
    np.testing.assert_array_equal(dense.gradient(x, 1), thin.gradient(x, 1))


@pytest.mark.parametrize("names", [(0, 1), (False, True), (1, 2), (3, 7), (-2.5, 0.5)])
def test_binary_labels_map_to_signs(names):
    rows, signs = features(), labels("logistic")
    plain = Logistic((rows, signs), n_workers=4)
    named = Logistic((rows, np.where(signs < 0, *names)), n_workers=4)
    np.testing.assert_array_equal(named.targets, plain.targets)
    assert named.smoothness == plain.smoothness
    x = np.random.default_rng(8).normal(size=N_FEATURES)
    assert named.loss(x) == plain.loss(x)
    assert plain.notes == ()
    smaller, larger = map(float, names)
    assert named.notes == (f"label {smaller:g} of data is mapped to -1, label {larger:g} to 1",)


@every_kind
def test_features_and_targets_as_separate_arguments(kind, error_line):
    rows, targets = features(), labels(kind)
    one, two = MODELS[kind]((rows, targets), n_workers=3), MODELS[kind](rows, targets, n_workers=3)
    np.testing.assert_array_equal(one.features.toarray(), two.features.toarray())
    np.testing.assert_array_equal(one.targets, two.targets)
    name = type(one).__name__
    for first in ("digits", (rows, targets)):
        text = error_line(lambda first=first: MODELS[kind](first, targets))
        assert text.startswith(f"{name}: targets were given, but ")


@pytest.mark.parametrize(
    ("targets", "model", "message"),
    [
        ([1, 2, 1, 2], Logistic, "have two classes, 1 and 2"),
        ([0.25, -3, 0.25, 0.25], Logistic, "have two classes, -3 and 0.25"),
        ([0, 1, 2] * 2, Softmax, "integer labels of 3 classes"),
        ([1, 2, 3, 1, 2], LeastSquares, "3 distinct integers in 5 rows, too many for class"),
        (list(range(1000)) * 2, Softmax, "integer labels of 1000 classes"),
        (list(range(1001)) * 3, LeastSquares, "1001 distinct integers in 3003 rows, too many"),
        ([0.5, 1, 2] * 5, LeastSquares, "real numbers, not classes"),
    ],
)
def test_select_model_by_targets(targets, model, message):
    chosen, why = select_model(load((np.ones((len(targets), 1)), targets)))
    assert chosen is model
    assert message in why


@every_kind
def test_shared_split_stores_data_once(kind):
    """f_i = f, but each worker still draws its own batches."""
    rows, targets = features(), labels(kind)
    alone = MODELS[kind](rows, targets, n_workers=1, split="contiguous", regularization=0.1)
    shared = MODELS[kind](rows, targets, n_workers=500, split="shared", regularization=0.1)
    x = np.random.default_rng(8).normal(size=alone.dim)
    assert shared.loss(x) == alone.loss(x)
    assert shared.accuracy(x) == pytest.approx(alone.accuracy(x), nan_ok=True)
    assert shared.smoothness == alone.smoothness
    np.testing.assert_array_equal(shared.full_gradient(x), alone.full_gradient(x))
    for worker in (0, 7, 499):
        np.testing.assert_array_equal(shared.gradient(x, worker), alone.gradient(x, 0))
    assert shared.pack(np.float64).values.size == alone.pack(np.float64).values.size
    marked = LeastSquares(np.eye(N_ROWS), -np.ones(N_ROWS), n_workers=3, split="shared", batch=9)
    drawn = [np.flatnonzero(marked.gradient(marked.x0, i)).tolist() for i in range(3)]
    assert [len(rows) for rows in drawn] == [9, 9, 9]
    assert drawn[0] != drawn[1] != drawn[2]


def test_iid_split_is_stored_as_shuffled():
    iid, shuffled = (Logistic(features(), labels("logistic"), split=s) for s in ("iid", "shuffled"))
    assert iid.split_name == "shuffled"
    assert iid.label == shuffled.label
    np.testing.assert_array_equal(iid.shards.order, shuffled.shards.order)


def test_repr_shows_split_batch_and_regularization():
    data = features(), labels("logistic")
    assert repr(Logistic(data, n_workers=2)) == (
        "<Logistic: logistic on data, 2 workers, split shuffled, full batch, regularization 0>"
    )
    assert repr(Logistic(data, n_workers=2, split="label", batch=8, regularization=0.001)) == (
        "<Logistic: logistic on data, 2 workers, split label, batch 8, regularization 0.001 (l2)>"
    )


def test_equal_shards_report_dropped_samples():
    rows, targets = features(), labels("logistic")
    problem = Logistic(rows, targets, n_workers=5, split="contiguous", equal=True)
    assert problem.shards.sizes.tolist() == [27] * 5
    assert problem.notes == ("2 of 137 samples are dropped to get equal shards of 27 samples",)
    x = np.ones(N_FEATURES)
    retained = np.r_[0:27, 28:55, 56:83, 83:110, 110:137]  # array_split gives 28, 28, 27, 27, 27
    assert problem.loss(x) == pytest.approx(
        np.logaddexp(0, -targets[retained] * (rows[retained] @ x)).mean(), rel=1e-13
    )
    assert Logistic(rows[:135], targets[:135], n_workers=5, equal=True).notes == ()


def test_batch_may_exceed_a_shard(no_warnings):
    Logistic(features(), labels("logistic"), n_workers=3, batch=999)
    Logistic(features(), labels("logistic"), n_workers=137, batch=1)
    Logistic(features(), labels("logistic"), n_workers=1, batch=137)


def test_regularizer_without_strength_is_rejected(error_line):
    data = features(), labels("logistic")
    text = error_line(lambda: Logistic(*data, regularizer="nonconvex"))
    assert (
        text
        == "Logistic: regularizer 'nonconvex' needs a strength, for example regularization=0.1."
    )
    assert Logistic(*data, regularizer="nonconvex", regularization=0).regularization == 0.0


@pytest.mark.parametrize("n_classes", [40_000, 70_000])
def test_softmax_with_many_classes_is_finite(n_classes):
    """At x = 0 the loss is ln K and all probabilities are equal."""
    labels = np.arange(n_classes) % n_classes
    problem = Softmax(np.ones((n_classes, 1)), labels, n_workers=1, split="contiguous")
    # 130 samples span more than one tile; more would only take time.
    problem.shards = Shards(np.arange(130), np.array([0, 130]))
    problem.features, problem.targets = problem.features[:130], problem.targets[:130]
    assert problem.loss(problem.x0) == pytest.approx(np.log(n_classes), rel=1e-12)
    slope = np.full(n_classes, 1 / n_classes)
    slope[:130] -= 1 / 130
    np.testing.assert_allclose(problem.full_gradient(problem.x0), slope, rtol=1e-9)


def test_softmax_rejects_continuous_targets(error_line):
    """Repeated real values, such as 0.5 and 1.5, are valid labels."""
    measured = [0.1, 0.2, 0.3, 0.4, 0.5]
    text = error_line(lambda: Softmax(np.eye(5), measured, n_workers=1))
    assert "got 5 distinct real values in 5 rows" in text
    assert "LeastSquares" in text
    assert Softmax(np.eye(6), 2 * [0.5, 1.5, 2.5], n_workers=1).n_outputs == 3


def test_model_too_large_for_memory_is_rejected(error_line, tmp_path, monkeypatch):
    monkeypatch.setattr(system, "available_memory", lambda: 16e9)
    path = tmp_path / "far.svm"
    path.write_text("1 2000000000:1\n-1 1:1\n")
    assert error_line(lambda: Logistic(path, n_workers=1)) == (
        "Logistic: vectors of dimension 2000000000 would take 48 GB of memory, 16 GB are available."
    )
    rows = sparse.csr_matrix((3000, 10**6))
    text = error_line(lambda: Softmax(rows, np.arange(3000), n_workers=1))
    assert "vectors of dimension 3000000000 would take 72 GB" in text
    for make, message in (
        (lambda: Tridiagonal(10**12), "Tridiagonal: vectors of dimension 1000000000000 would take"),
        (lambda: Quadratic(np.ones(30_000)), "Quadratic: dimension 30000 and 10 workers would"),
        (lambda: Quadratic(np.ones(99), n_workers=10**7), "dimension 99 and 10000000 workers"),
    ):
        assert message in error_line(make)


def test_max_magnitude_data_gives_finite_problem():
    rows = 1e140 * np.random.default_rng(0).uniform(-1, 1, size=(20, 3))
    problem = LeastSquares(rows, rows[:, 0], n_workers=2)
    assert np.isfinite([problem.smoothness, problem.loss(np.ones(3))]).all()


@pytest.mark.parametrize("shape", [(20, 3), (2500, 2400)])
def test_zero_features_add_no_curvature(shape):
    problem = LeastSquares(
        sparse.csr_matrix(shape), np.ones(shape[0]), n_workers=1, regularization=0.1
    )
    assert problem.smoothness == 0.1


def test_smoothness_with_clustered_eigenvalues():
    """(1, …, 1) is in the kernel, and the top eigenvalues 4 sin²(πk/2n) are clustered."""
    n = 2500
    rows = sparse.diags([np.ones(n - 1), -np.ones(n - 1)], [0, 1], shape=(n - 1, n))
    problem = LeastSquares(rows, np.zeros(n - 1), n_workers=1, split="contiguous")
    expected = 4 * np.sin(np.pi * (n - 1) / (2 * n)) ** 2 / (n - 1)
    assert problem.smoothness == pytest.approx(expected, rel=1e-6)


def test_smoothness_with_top_eigenvector_orthogonal_to_ones():
    """The difference block has the eigenvalue 2 · 1.4²; the identity block has 1."""
    n = 2200
    pairs = sparse.kron(sparse.identity(n), [[1.4, -1.4]])
    rows = sparse.block_diag([pairs, sparse.identity(n)])
    problem = LeastSquares(rows, np.zeros(2 * n), n_workers=1, split="contiguous")
    assert problem.smoothness == pytest.approx(2 * 1.4**2 / (2 * n), rel=1e-12)


@every_kind
def test_size_and_default_x0(kind):
    problem, _ = pair(kind)
    assert problem.n_workers == 5
    assert problem.dim == N_FEATURES * (N_CLASSES if kind == "softmax" else 1)
    np.testing.assert_array_equal(problem.x0, np.zeros(problem.dim), strict=True)


@every_kind
def test_data_and_model_are_not_modified(kind):
    rows, targets = features(), labels(kind)
    retained = rows.copy(), targets.copy()
    problem = MODELS[kind](
        (rows, targets), n_workers=3, batch=5, regularizer="nonconvex", regularization=1
    )
    x = np.random.default_rng(9).normal(size=problem.dim)
    model = x.copy()
    problem.loss(x), problem.gradient(x, 0), problem.full_gradient(x)
    np.testing.assert_array_equal(x, model)
    np.testing.assert_array_equal(rows, retained[0])
    np.testing.assert_array_equal(targets, retained[1])


def largest_eigenvalues(problem) -> list[float]:
    """The largest eigenvalue of A_iᵀA_i/m_i for every worker, densely."""
    shards = [features()[rows_of(problem, worker)] for worker in range(problem.n_workers)]
    return [np.linalg.eigvalsh(rows.T @ rows / len(rows))[-1] for rows in shards]


def hessian(problem, x: np.ndarray, worker: int) -> np.ndarray:
    """The Hessian of f_worker by central differences of its gradient."""
    h = 1e-5
    columns = [
        (problem.gradient(x + h * unit, worker) - problem.gradient(x - h * unit, worker)) / (2 * h)
        for unit in np.eye(problem.dim)
    ]
    return (np.array(columns) + np.array(columns).T) / 2


@every_kind
@every_regularizer
def test_smoothness_matches_formula(kind, regularizer, regularization):
    problem, _ = pair(kind, regularizer, regularization)
    curvature = {"logistic": 1 / 4, "softmax": 1 / 2, "least-squares": 1.0}[kind]
    extra = regularization if regularizer == "l2" else 2 * regularization
    expected = curvature * max(largest_eigenvalues(problem)) + extra
    assert problem.smoothness == pytest.approx(expected, rel=1e-12)


@every_kind
@every_regularizer
def test_smoothness_bounds_hessians(kind, regularizer, regularization):
    problem, _ = pair(kind, regularizer, regularization)
    rng = np.random.default_rng(10)
    models = [np.zeros(problem.dim), *rng.normal(scale=0.5, size=(2, problem.dim))]
    for x in models:
        for worker in range(problem.n_workers):
            size = np.abs(np.linalg.eigvalsh(hessian(problem, x, worker))).max()
            assert size <= problem.smoothness * (1 + 1e-6)


@pytest.mark.parametrize(("regularizer", "regularization"), [("l2", 0.3), ("nonconvex", 0.3)])
@pytest.mark.parametrize("kind", ["logistic", "two-class softmax", "least-squares"])
def test_smoothness_is_attained_at_zero(kind, regularizer, regularization):
    # At x = 0 every p is 1/2: the logistic curvature is 1/4 and that of two-class softmax 1/2;
    # the curvature of x²/2 is 1 and that of x²/(1 + x²) is 2.
    model = MODELS[kind.split()[-1]]
    targets = labels("least-squares" if kind == "least-squares" else "logistic")
    problem = model(
        (features(), targets), n_workers=3, regularizer=regularizer, regularization=regularization
    )
    x = np.zeros(problem.dim)
    top = max(np.linalg.eigvalsh(hessian(problem, x, worker))[-1] for worker in range(3))
    assert top == pytest.approx(problem.smoothness, rel=1e-6)


def test_smoothness_of_workers_with_fewer_rows_than_features():
    rows = np.random.default_rng(11).normal(size=(12, 30))
    problem = LeastSquares((rows, np.zeros(12)), n_workers=3, split="contiguous")
    expected = max(
        np.linalg.eigvalsh(rows[i : i + 4].T @ rows[i : i + 4] / 4)[-1] for i in (0, 4, 8)
    )
    assert problem.smoothness == pytest.approx(expected, rel=1e-12)


def test_smoothness_of_large_sparse_data():
    # AᵀA = I + 9 (e_0 − e_1)(e_0 − e_1)ᵀ has the eigenvalues 19 and 1; its top eigenvector is
    # orthogonal to (1, …, 1), where a careless iteration starts.
    n = 2100
    last = sparse.csr_matrix(([3.0, -3.0], ([0, 0], [0, 1])), shape=(1, n))
    rows = sparse.vstack([sparse.identity(n), last])
    problem = LeastSquares((rows, np.zeros(n + 1)), n_workers=1)
    assert problem.smoothness == pytest.approx(19 / (n + 1), rel=1e-9)


@pytest.mark.parametrize("kind", ["logistic", "softmax"])
def test_smoothness_does_not_depend_on_the_batch(kind):
    data = features(), labels(kind)
    whole, part = (MODELS[kind](data, n_workers=5, batch=batch) for batch in (None, 2))
    assert whole.smoothness == part.smoothness


def batched(kind, rows, batch=9, **options):
    """A problem on the unequal shards of `pair` whose gradients take a batch."""
    return MODELS[kind](
        (rows, labels(kind)), n_workers=5, split="dirichlet", seed=3, batch=batch, **options
    )


def picked_rows(kind: str, worker: int, draw: int, key: int) -> np.ndarray:
    """The rows of a batch: with the unit vectors as features, a gradient names its rows."""
    marked = LeastSquares(
        (np.eye(N_ROWS), labels(kind)), n_workers=5, split="dirichlet", seed=3, batch=9
    )
    return np.flatnonzero(marked.gradient(np.full(N_ROWS, 1e3), worker, draw, key=key))


@every_kind
@every_regularizer
def test_minibatch_gradient_matches_reference(kind, regularizer, regularization):
    whole, reference = pair(kind, regularizer, regularization)
    problem = batched(kind, features(), regularizer=regularizer, regularization=regularization)
    x = np.random.default_rng(12).normal(size=problem.dim)
    for worker in range(5):
        held = rows_of(whole, worker)
        for draw in range(4):
            rows = picked_rows(kind, worker, draw, key=77)
            assert rows.size == min(9, held.size)
            assert set(rows) <= set(held)
            assert_close(problem.gradient(x, worker, draw, key=77), reference.gradient(x, rows))


@every_kind
def test_oversized_batch_uses_whole_shard(kind):
    whole, _ = pair(kind)
    large = batched(kind, features(), batch=10_000, regularization=0.1)
    x = np.random.default_rng(13).normal(size=whole.dim)
    for worker in range(5):
        for draw in range(2):
            got = large.gradient(x, worker, draw, key=5)
            np.testing.assert_array_equal(got, whole.gradient(x, worker))


@pytest.mark.parametrize("batch", [None, 1, 9, 60])
@pytest.mark.parametrize("model", [*MODELS.values(), Perceptron])
@pytest.mark.slow
def test_part_of_holds_one_shard_with_same_gradients(model, batch):
    """A batch of 9 is smaller than some shards; a batch of 60 is smaller than none."""
    rows = features()
    rows[np.random.default_rng(5).random(rows.shape) < 0.4] = 0.0  # rows of different length
    kind = next((kind for kind, known in MODELS.items() if known is model), "softmax")
    problem = model(
        (rows, labels(kind)), n_workers=5, split="dirichlet", seed=3, batch=batch, test=0.2
    )
    x, sizes = np.random.default_rng(1).normal(size=problem.dim), []
    for worker in range(5):
        part = pickle.loads(pickle.dumps(problem.for_worker(worker)))
        sizes.append(part.targets.size)
        for draw in range(5):
            one, other = (each.gradient(x, worker, draw, key=7) for each in (problem, part))
            np.testing.assert_array_equal(one, other)
    assert sizes == problem.shards.sizes.tolist()
    assert part.test_targets.size == 0 < problem.test_targets.size


@pytest.mark.parametrize("function", ["loss", "accuracy", "full_gradient"])
def test_non_numeric_model_is_rejected(function, error_line):
    problem = LeastSquares(np.ones((2, 1)), [1, 2], n_workers=1)
    text = error_line(lambda: getattr(problem, function)("ones"))
    assert text == "LeastSquares: a model must be an array of numbers, got 'ones'."
