"""A redrawn `TorchProblem` equals the one that its constructor builds from the shifted seed."""

import pickle

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from asgrad.problems import Logistic, networks  # noqa: E402
from asgrad.problems.fingerprint import fingerprint  # noqa: E402
from asgrad.problems.torch import TorchProblem  # noqa: E402

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(43, 3)).astype(np.float32), RNG.integers(0, 2, 43)
ITEMS = [(torch.from_numpy(x), torch.tensor(y)) for x, y in zip(X, Y, strict=True)]
LOSS = torch.nn.functional.cross_entropy


def measure(problem):
    x = np.cos(np.arange(problem.dim)).astype(np.float32)
    gradients = [problem.gradient(x, i, 0, np.random.default_rng(1)) for i in range(4)]
    return np.hstack([problem.loss(x), problem.test_loss(x), problem.sample_counts, *gradients])


def check_redraw(build):
    problem = build(1)
    before = measure(problem), fingerprint(problem)
    redrawn, expected = problem.redraw(2), measure(build(3))
    np.testing.assert_array_equal(measure(redrawn), expected)
    np.testing.assert_array_equal(redrawn.x0, problem.x0)
    copied = pickle.loads(pickle.dumps(problem.redraw(1)))
    np.testing.assert_array_equal(measure(copied.redraw(1)), expected)
    np.testing.assert_equal((measure(problem), fingerprint(problem)), before)
    assert before[0][0] != expected[0]


@pytest.mark.parametrize(
    ("data", "options"),
    [
        ((X, Y), {"split": "dirichlet", "test": (X, Y), "evaluation_rows": 12}),
        ((X, Y), {"equal": True}),
        (ITEMS, {"equal": True, "collate_fn": torch.utils.data.default_collate}),
    ],
)
def test_redraw_matches_constructor(data, options):
    module = torch.nn.Linear(3, 2)
    check_redraw(
        lambda seed: TorchProblem(module, LOSS, data, n_workers=4, batch=1, seed=seed, **options)
    )


@pytest.mark.parametrize("is_table", [False, True])
def test_network_redraws_its_test_split(tmp_path, is_table):
    path = tmp_path / "table.csv"
    np.savetxt(path, np.column_stack([X, Y]), delimiter=",", header="a,b,c,y", comments="")
    data, options = (path, {"label": "y"}) if is_table else ((X, Y), {})
    options |= {"hidden": 3, "batch": 2, "test": 0.2, "equal": True}
    check_redraw(lambda seed: networks.mlp(data, 4, seed=seed, **options))


def test_network_scales_a_table_with_rare_categories_by_each_seed(tmp_path):
    rows = [f"{np.exp(np.sin(i))},c{max(i, 28)},{i % 2}" for i in range(40)]
    (path := tmp_path / "table.csv").write_text("\n".join(["a,kind,y", *rows]))
    options = {"label": "y", "hidden": 3, "batch": 2, "test": 0.3}
    drawn = networks.mlp(path, 2, **options).redraw(1)
    refitted = networks.mlp(path, 2, seed=1, **options)
    assert drawn.preprocessing.feature_names != refitted.preprocessing.feature_names
    column = drawn._training.source.take(slice(None)).inputs[:, 0].numpy()
    np.testing.assert_allclose([column.mean(), column.std()], [0, 1], atol=1e-6)


def test_supplied_shards_stay_fixed():
    shards = [torch.utils.data.TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))] * 2
    problem = TorchProblem(torch.nn.Linear(3, 2), LOSS, shards)
    assert problem.redraw(1) is problem
    assert "you supplied" in problem.redraw_note


def test_batch_norm_gets_two_samples_per_worker():
    module = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 2))
    options = {"n_workers": 4, "split": "dirichlet", "alpha": 0.4}
    smallest = [Logistic(X, Y, seed=seed, **options).sample_counts.min() for seed in range(20)]
    first = next(seed for seed, size in enumerate(smallest) if size > 3)
    assert 1 in smallest[first:]
    problem = TorchProblem(module, LOSS, (X, Y), seed=first, **options)
    assert min(problem.redraw(shift).sample_counts.min() for shift in range(20 - first)) >= 2
    options["seed"] = smallest.index(1)
    assert TorchProblem(module, LOSS, (X, Y), **options).sample_counts.min() >= 2
    # One sample suffices if it has several values per channel, so that split stays.
    layers = torch.nn.Unflatten(1, (1, 3)), torch.nn.BatchNorm1d(1), torch.nn.Flatten()
    module = torch.nn.Sequential(*layers, module[1])
    assert TorchProblem(module, LOSS, (X, Y), **options).sample_counts.min() == 1
