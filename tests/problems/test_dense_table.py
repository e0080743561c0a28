"""Dense tables, forced on small data, against the bits of the sparse kernels."""

from __future__ import annotations

import numpy as np
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.engine.replay import prepare
from asgrad.kernels import row_tiles
from asgrad.kernels.cache import fingerprint
from asgrad.problems import LeastSquares, Logistic, Softmax, dataset_problem, shared_rows
from asgrad.problems.linear import dense_kernels, dense_table

pytestmark = pytest.mark.slow
DTYPES = pytest.mark.parametrize("dtype", ["float64", "float32"])


@pytest.fixture
def use_table(monkeypatch):
    def use(is_used=True):
        monkeypatch.setattr(dense_table, "benefits_from_table", lambda *_: is_used)

    use()
    return use


@pytest.fixture
def check(use_table):
    """Return a function which asserts that `run()` gives the same arrays in both formats."""

    def check(run):
        use_table(True)
        actual = run()
        use_table(False)
        for pair in zip(actual, run(), strict=True):
            assert_same_bits(*pair)

    return check


def assert_same_bits(*arrays):
    actual, expected = (np.where(np.isnan(a), np.nan, a).astype(float) for a in arrays)
    np.testing.assert_array_equal(actual.view(np.int64), expected.view(np.int64))


def make_problem(shape=(91, 7), density=0.8, model=Logistic, **options):
    rng = np.random.default_rng(0)
    features = rng.normal(size=shape) * (rng.random(shape) < density)
    return model(features, np.arange(shape[0]) % 2, **{"n_workers": 3, "batch": 9} | options)


def replay(problem, recipe="pure", **options):
    trace = ag.simulate(recipe, "exponential", n_workers=3, steps=20)
    result = ag.replay(trace, problem, [0.01, 0.3, 1e30], evaluations=5, threads=1, **options)
    return result.models, result.loss, result.gradient_norm, result.accuracy, result.test_loss


def draw_problem(rng):
    shape = rng.integers(200, 400), rng.choice([1, 2, 3, 5, 8, 13, 16, 31, 33, 64, 127, 130, 530])
    rows = sparse.csr_matrix(rng.normal(size=shape) * (rng.random(shape) < rng.choice([1, 0.7])))
    if rng.random() < 0.3:  # stored zeros, and values that are zero in float32
        rows.data[rng.integers(rows.nnz, size=30)] = rng.choice([0.0, -0.0, 1e-60], 30)
    model = rng.choice([Logistic, LeastSquares, Softmax])
    return model(
        rows,
        np.arange(shape[0]) % (rng.choice([2, 3, 4, 5, 7, 10, 17]) if model is Softmax else 2),
        n_workers=2,
        batch=rng.choice([None, 1, 2, 3, 4, 9, 17, 32, 70]),
        test=rng.choice([None, 0.2]),
        reshuffle=bool(rng.integers(2)),
        regularization=rng.choice([0, 0.1]),
        regularizer=["l2", "nonconvex"][rng.integers(2)],
    )


def call_kernels(problem, packed, x):
    kernels = problem._kernels_for(packed)
    scratch, picks = problem.buffers(x.shape[1], x.dtype)
    guarded = np.full(scratch.size + 64, 7, x.dtype)  # tiles have no bounds checks
    guarded[:-64] = np.nan
    out, metrics = np.full((5, *x.shape), 7, x.dtype), np.empty((4, x.shape[1]))
    kernels.evaluation(*packed, x, metrics, out[1], guarded[:-64], picks)
    kernels.gradient(*packed, x, 1, 3, 5, out[3], guarded[:-64], picks)
    return np.concatenate([out, metrics, guarded[-64:], picks], axis=None)


@DTYPES
@pytest.mark.parametrize("seed", range(4))
def test_kernels_keep_their_bits(seed, dtype):
    rng = np.random.default_rng(seed)
    for _ in range(40):
        problem = draw_problem(rng)
        table, rows = problem._pack_table(dtype), problem.pack(dtype)
        assert problem._kernels_for(table).gradient is dense_kernels.gradient
        for pair in zip(dense_table.to_sparse(table), rows, strict=True):
            np.testing.assert_array_equal(*pair, strict=True)
        for n_lanes in (1, 2, rng.integers(3, 9), rng.integers(8, 41)):
            scales = rng.choice([1, 1, 0.1, 0, 1e3, np.finfo(dtype).max / 8], n_lanes)
            x = (scales * rng.normal(size=(problem.dim, n_lanes))).astype(dtype)
            if rng.random() < 0.4:
                x.flat[rng.integers(x.size, size=2)] = rng.choice(
                    [np.inf, -np.inf, np.nan, -0.0], 2
                )
            assert_same_bits(call_kernels(problem, table, x), call_kernels(problem, rows, x))


@pytest.mark.parametrize("recipe", ["pure", "fedavg", "pure+scaffold:n=2", "d-psgd"])
def test_replays(check, recipe):
    check(lambda: replay(make_problem(test=0.2, evaluation_rows=30), recipe))


@pytest.mark.parametrize("batch", [1, 9])
@pytest.mark.parametrize("workers", [ag.Threads(), ag.SharedMemory()], ids=["threads", "memory"])
def test_training(check, workers, batch):
    def train():
        problem = make_problem(n_workers=1, batch=batch)
        x = ag.train(problem, "pure", stepsize=0.1, workers=workers, steps=20).model
        return x, problem.loss(x), problem.gradient(x, 0, key=1), problem.local_gradient(x, 0)

    check(train)


@pytest.mark.parametrize("batch", [None, 9])
def test_draws_share_one_table(check, monkeypatch, batch):
    monkeypatch.setattr(shared_rows, "_MIN_ENTRIES", 0)
    monkeypatch.setattr(dataset_problem, "_MIN_SAMPLED_PRODUCTS", 0)
    source = make_problem(batch=batch, test=0.2, equal=True, evaluation_rows=30)._with_shared_rows()
    draws = [source.redraw(1), source.redraw(2), source.redraw(3)._with_validation(0.2)]
    draws.append(draws[0].with_sampled_evaluation(9, 0))
    assert len({id(drawn._packed_for_runs("float64").values) for drawn in draws}) == 1
    check(lambda: [array for drawn in draws for array in replay(drawn)])


def test_features_that_overflow_stay_sparse(use_table):
    problem = make_problem()
    problem.features.data[5] = 1e60
    assert problem._is_table(problem._packed_for_runs("float64"))
    with np.errstate(over="ignore"):
        assert not problem._is_table(problem._packed_for_runs("float32"))


def test_prepared_data_is_a_snapshot_in_the_public_format(use_table):
    problem = make_problem(test=0.2)
    expected = problem.pack("float64")
    prepared = prepare(ag.simulate("pure", "linear", n_workers=3, steps=5), problem)
    assert problem._is_table(prepared._packed_for_runs)
    problem.features.data[:] = 1
    np.testing.assert_equal(prepared.packed, expected)
    problem.regularizer = "lazy-l2"
    np.testing.assert_equal(prepared._packed_for_runs, expected)


def test_sparse_rows_in_use_are_not_packed_again(use_table):
    problem = make_problem()
    held = problem.packed("float64")
    assert problem._packed_for_runs("float64").values is held.values


@pytest.mark.parametrize("name", ["pack", "packed"])
def test_method_that_is_replaced_on_a_problem_applies(use_table, name):
    problem, other = make_problem(), make_problem(density=1)
    setattr(problem, name, getattr(other, name))
    np.testing.assert_equal(replay(problem), replay(other))


def test_which_problems_use_a_table(monkeypatch):
    class Mine(Logistic):
        pass

    monkeypatch.setattr(dense_table, "_has_masked_loads", lambda: True)
    large = (600, 100)
    problem = make_problem(large, 1)
    assert problem._uses_table
    assert problem.for_worker(0)._uses_table
    others = [
        Softmax("digits", batch=2),  # the first run must not compile further kernels
        make_problem(density=1),
        make_problem(large, 0.5),
        make_problem(large, 0.9, batch=1),
        make_problem((6000, 10), 1, batch=1),
        make_problem(large, 1, Mine),
        make_problem(large, 1, regularizer="lazy-l2", regularization=0.1),
        make_problem(large, 1, test=(sparse.eye(100), np.arange(100) % 2)),
    ]
    assert not any(other._uses_table for other in others)
    network = make_problem(large, 1, ag.problems.Perceptron)
    assert not dense_table.is_table(network._packed_for_runs("float32").layout)


def test_disk_cache_follows_the_tiles(monkeypatch):
    before = fingerprint(dense_kernels.gradient.py_func)
    monkeypatch.setattr(row_tiles, "_ALIGNMENT", 1)
    assert fingerprint(dense_kernels.gradient.py_func) != before
