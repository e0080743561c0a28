"""`Clients` as a shorthand for ordinary recipes, and the sampling of idle clients."""

from dataclasses import dataclass

import numpy as np
import pytest
from scipy.stats import chisquare

import asgrad as ag
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.clients import apply_clients, parse_clients
from asgrad.methods.recipes.ignored_options import list_ignored_options
from asgrad.methods.recipes.tuning_ranges import list_tuning_ranges

FEDERATED = ["fedavg", "fedprox", "fedasync", "fedbuff", "fadas:rule=authors", "ca2fl", "scaffold"]
OPTIONS = "concurrency=3,epochs=2,stepsize=0.05,momentum=0.5,weight_decay=0.01,stepsize_decay=0.9"


@dataclass
class DrawsIdle(ag.Method):
    concurrency: int = 1

    def start(self, server):
        for _ in range(self.concurrency):
            server.assign(server.sample_idle(reassign=True))

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.assign(server.sample_idle(reassign=True))


@pytest.fixture(scope="module")
def problem():
    rng = np.random.default_rng(0)
    owners = np.repeat(np.arange(6), [4, 5, 9, 12, 7, 13])
    data = rng.normal(size=(50, 3)), rng.normal(size=50)
    return ag.problems.LeastSquares(data, split=owners, batch=4)


def rewrite(spec, clients, n_workers=6):
    return apply_clients(parse_recipe("test", spec), parse_clients("test", clients), n_workers)


@pytest.mark.parametrize("spec", [*FEDERATED, "sync", "pure", DrawsIdle()], ids=str)
def test_every_method_gets_the_same_local_work(spec, problem):
    recipe = rewrite(spec, "concurrency=3,epochs=2")
    assert parse_recipe("test", recipe.label) == recipe
    assert list_ignored_options(recipe) == []
    assert list_tuning_ranges(recipe, 6, 1.0)[-1].parameter.endswith(".stepsize")
    trace = ag.simulate(recipe, "fixed", n_workers=6, jobs=40, problem=problem)
    steps = np.array([2, 4, 6, 6, 4, 8])[trace.jobs.worker]
    seconds = trace.jobs.arrival_time - trace.jobs.start_time
    assert trace.summary.tau_c == 3
    assert (trace.jobs.work == steps).all()
    assert np.nanmax(abs(seconds - steps)) == 0


@pytest.mark.parametrize(
    "spec", ["fedavg", "fedasync:local_steps=3", "fedbuff:size=1", "ca2fl", "scaffold", "pure"]
)
def test_server_rate_of_one_adopts_the_model_of_a_single_client(spec):
    problem = ag.Problem(gradient=lambda x: x - 1, loss=lambda x: 0.0, x0=np.zeros(1), n_workers=1)
    trace = ag.simulate(rewrite(spec, "steps=3,stepsize=0.1", 1), "fixed", n_workers=1, steps=2)
    assert ag.replay(trace, problem, 1.0).models.item() == pytest.approx(1 - 0.9**6)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize("spec", [*FEDERATED, DrawsIdle()], ids=str)
def test_training_resumes_and_replays_exactly(spec, dtype, problem, tmp_path):
    times = "exponential:scale=1+outages:uptime=30,downtime=5"
    options = {"clients": OPTIONS, "workers": ag.Virtual(times), "dtype": dtype}
    whole = ag.train(problem, spec, 0.5, jobs=60, **options)
    options["checkpoints"] = ag.Checkpoints(tmp_path / "checkpoints")
    ag.train(problem, spec, 0.5, jobs=25, **options)
    resumed = ag.train(problem, spec, 0.5, jobs=60, resume=True, **options)
    recipe = whole.trace.header.recipe
    simulated = ag.simulate(recipe, times, n_workers=6, jobs=60, problem=problem)
    loaded = ag.Trace.load(resumed.trace.save(tmp_path / "trace"), recipe=recipe)
    assert whole.trace.summary.n_lost > 0
    assert (resumed.model == whole.model).all()
    for trace in (simulated, loaded):
        assert (ag.replay(trace, problem, 0.5, dtype=dtype).models[:, 0] == whole.model).all()


@pytest.mark.parametrize(
    ("spec", "clients", "reason"),
    [
        ("ringmaster", "concurrency=3", "its concurrency is 6"),
        ("fedbuff:concurrency=2", "concurrency=3", "concurrency=2 instead of 3"),
        ("fedbuff:local_steps=1", "steps=2", "n=1 instead of 2"),
        ("fedavg:local_steps=10", "epochs=2", "either epochs or"),
        ("mvr", "steps=2", "no local SGD steps"),
        ("sync+local-adam", "momentum=0.5", "no local SGD steps"),
        ("rounds", "epochs=1", "itself"),
        ("d-psgd", "steps=2", "no server"),
        ("fedavg", "concurrency=7", "at most the number of workers"),
        ("fedavg", "epochs=1,steps=2", "either epochs or steps"),
        ("fedavg", "momentum=1", "momentum must"),
        ("fedavg", "stepsize_decay=0", "stepsize_decay must"),
        ("fedavg", "epoch=1", "epochs"),
        ("fedavg", "100", "number of workers"),
        ("fedavg", 100, "ag.Clients"),
    ],
)
def test_option_that_cannot_be_honored_is_rejected(spec, clients, reason):
    with pytest.raises(ag.AsgradError, match=reason):
        rewrite(spec, clients)


def test_epochs_need_the_matching_shards(problem):
    recipe = "sync+local-steps:epochs=1"
    with pytest.raises(ag.AsgradError, match="pass problem="):
        ag.simulate(recipe, "fixed", n_workers=6, steps=1)
    with pytest.raises(ag.AsgradError, match="epochs need samples"):
        ag.train(ag.problems.Tridiagonal(3, n_workers=2), recipe, 0.1, steps=1)
    with pytest.raises(ag.AsgradError, match="this problem's shards"):
        ag.replay(ag.simulate("sync", "fixed", n_workers=6, steps=1), problem, 0.1, recipe=recipe)


@pytest.mark.parametrize("spec", ["fedbuff", "fadas", "ca2fl", "fedasync", DrawsIdle()], ids=str)
def test_next_client_is_uniform_among_the_idle_and_online(spec):
    recipe = rewrite(spec, "concurrency=3,steps=1", 8)
    times = "exponential+away:workers=7,begins=0,ends=inf"
    jobs = ag.simulate(recipe, times, n_workers=8, jobs=1500, seed=1).jobs
    ranks = []
    for job in range(10, jobs.worker.size):
        busy = jobs.worker[:job][~(jobs.arrival_time[:job] <= jobs.assign_time[job])]
        ranks.append(np.setdiff1d(np.arange(7), busy).tolist().index(jobs.worker[job]))
    pairs = np.reshape(ranks[:1400], (-1, 2)) @ [max(ranks) + 1, 1]
    assert chisquare(np.bincount(pairs)).pvalue > 0.001
    first = (ag.simulate(recipe, "fixed", n_workers=8, jobs=1, seed=s) for s in range(5))
    assert len({trace.jobs.worker[0] for trace in first}) > 1
