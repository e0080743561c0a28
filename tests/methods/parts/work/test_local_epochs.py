"""Sampled FedAvg and FedBuff with local epochs, against a loop with `torch.optim.SGD`."""

import numpy as np
import pytest

import asgrad as ag

torch = pytest.importorskip("torch")
TorchProblem = pytest.importorskip("asgrad.problems.torch").TorchProblem
pytestmark = pytest.mark.slow
N_CLIENTS = 7


def compute_loss(outputs, targets):
    return ((outputs.flatten() - targets.flatten()) ** 2).mean() / 2


def record_batches(trace, owners, batch):
    """Return the samples of each minibatch of a replay, as an augmentation sees them."""
    batches = []

    def record(inputs, targets, rng):
        batches.append(targets.flatten().long().tolist())
        return inputs, targets

    data = torch.zeros(owners.size, 1), torch.arange(owners.size) + 0.5
    module = torch.nn.Linear(1, 1)
    spy = TorchProblem(module, compute_loss, data, split=owners, batch=batch, augment=record)
    ag.replay(trace, spy, 1.0, evaluations=0)  # the first gradients also check the module
    batches.clear()
    ag.replay(trace, spy, 1.0, evaluations=0)
    return batches


def train_client(x, batches, data, clients, step, mu):
    """Return the model difference of one job."""
    y = x.clone().requires_grad_()
    rate = clients.stepsize * clients.stepsize_decay**step
    optimizer = torch.optim.SGD([y], rate, clients.momentum, weight_decay=clients.weight_decay)
    for rows in batches:
        optimizer.zero_grad()
        (compute_loss(data[0][rows] @ y, data[1][rows]) + mu / 2 * (y - x) @ (y - x)).backward()
        optimizer.step()
    return y.detach() - x


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("method", ["fedavg", "fedprox:mu=0.3", "fedbuff:size=3"])
def test_matches_torch_sgd(method, seed):
    rng = np.random.default_rng(seed)
    owners = np.repeat(np.arange(N_CLIENTS), rng.integers(4, 15, N_CLIENTS))
    batch = int(rng.integers(2, 5))
    arrays = rng.normal(size=(owners.size, 4)), rng.normal(size=owners.size)
    data = tuple(map(torch.from_numpy, arrays))
    clients = ag.Clients(
        concurrency=3,
        epochs=int(rng.integers(1, 4)),
        stepsize=rng.uniform(0.01, 0.05),
        momentum=rng.uniform(0, 0.9),
        weight_decay=rng.uniform(0, 0.1),
        stepsize_decay=rng.uniform(0.8, 1),
        drop_last=bool(seed % 2),
    )
    module = torch.nn.Linear(4, 1, bias=False).double()
    problems = (
        TorchProblem(module, compute_loss, data, split=owners, batch=batch),
        ag.problems.LeastSquares(arrays, split=owners, batch=batch, regularization=0.0),
    )
    options = {"clients": clients, "workers": ag.Virtual("exponential"), "x0": np.zeros(4)}
    runs = [ag.train(problem, method, 0.7, steps=6, seed=seed, **options) for problem in problems]

    jobs = runs[0].trace.jobs
    recipe = runs[0].trace.header.recipe
    trace = ag.simulate(
        recipe, "exponential", n_workers=N_CLIENTS, steps=6, seed=seed, problem=problems[0]
    )
    recorded = iter(record_batches(trace, owners, batch))
    models = [torch.zeros(4, dtype=torch.float64)]
    orders = set()
    for step, buffer in enumerate(np.argsort(jobs.arrival_time)[:18].reshape(6, 3)):
        total = 0
        for job in buffer:
            shard = np.flatnonzero(owners == jobs.worker[job]).tolist()
            loader = torch.utils.data.DataLoader(shard, batch, drop_last=clients.drop_last)
            sizes = [len(part) for part in loader] or [len(shard)]
            batches = []
            for _ in range(clients.epochs):
                epoch = [next(recorded) for _ in sizes]
                assert list(map(len, epoch)) == sizes
                assert np.intersect1d(np.concatenate(epoch), shard).size == sum(sizes)
                orders.add(str(epoch))
                batches += epoch
            read = int(jobs.read_step[job])
            mu = 0.3 if "mu" in method else 0.0
            difference = train_client(models[read], batches, data, clients, read, mu)
            total += difference / (1 + step - read) ** 0.5
        models.append(models[-1] + 0.7 * total / 3)
    assert len(orders) > N_CLIENTS
    for run in runs:
        np.testing.assert_allclose(run.model, models[-1], rtol=1e-9)


@pytest.mark.parametrize("tracks", [True, False])
def test_batch_norm_gets_no_batch_of_one_sample(tracks):
    norm = torch.nn.BatchNorm1d(2, track_running_stats=tracks)
    module = torch.nn.Sequential(norm, torch.nn.Linear(2, 1))
    data = torch.randn(18, 2), torch.randn(18)
    problem = TorchProblem(module, compute_loss, data, n_workers=2, batch=4)
    run = ag.train(problem, "fedavg", 1.0, clients="epochs=1", steps=2)
    assert run.failures == []
    assert (run.trace.jobs.work == 3).all()
