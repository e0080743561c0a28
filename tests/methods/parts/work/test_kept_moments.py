"""`Clients(optimizer="adam")`: local AdamW whose moments stay on the workers, as in DiLoCo."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.buffers import estimate_buffer_bytes
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.clients import apply_clients, parse_clients
from asgrad.serving.server.served_recipe import parse_served_recipe
from asgrad.trace import JobStatus

CENTERS = np.random.default_rng(0).normal(size=(4, 5))
SCALES = np.array([0.01, 0.3, 1.0, 4.0, 30.0])
PROBLEM = ag.Problem(
    gradient=lambda x, worker: SCALES * (x - CENTERS[worker]),
    loss=lambda x: float((SCALES * (x - CENTERS) ** 2).mean()),
    x0=np.ones(5),
    n_workers=4,
)
ADAM = "optimizer=adam,steps=4,stepsize=0.05,weight_decay=0.1,adam_decay=0.95"
OUTAGES = "exponential:scale=sqrt+outages:uptime=60,downtime=5"


class Unchanged(ag.Aggregator):
    def receive(self, server, message, job):
        return message


class Steps(ag.work.LocalEstimator):
    def compute(self, job):
        job.send(self.stepsize * job.gradient(job.x))


def rewrite(spec, clients):
    return apply_clients(parse_recipe("test", spec), parse_clients("test", clients), 4)


def follow(trace, outer):
    """Return the final model of `trace` with the options `ADAM`, by a plain loop over its jobs."""
    jobs, rows, models = trace.jobs, trace.contributions, [np.ones(5)]
    states, results = {}, {}
    delivered = np.isin(jobs.fate, [JobStatus.APPLIED, JobStatus.DROPPED])
    for step in range(trace.n_steps):
        for job in np.flatnonzero(delivered & (jobs.read_step == step)):
            i, y = jobs.worker[job], models[step]
            m, v, t = (0, 0, 0) if jobs.fresh[job] or i not in states else states[i]
            for _ in range(jobs.work[job]):
                g = SCALES * (y - CENTERS[i])
                m, v, t = 0.9 * m + 0.1 * g, 0.95 * v + 0.05 * g * g, t + 1
                d = m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.95**t)) + 1e-8)
                y = (1 - 0.05 * 0.1) * y - 0.05 * d
            states[i], results[job] = (m, v, t), models[step] - y
        used = np.flatnonzero(rows.first_step == step)
        models.append(models[-1] - outer * sum(rows.weight[r] * results[rows.job[r]] for r in used))
    return models[-1]


@pytest.mark.parametrize(
    "spec",
    [
        *["fedavg:concurrency=2", "pure", "local-sgd", "rounds", "m-sync:m=2,concurrency=3"],
        *["ringmaster:max_delay=1", "random", ("pure", Unchanged())],
    ],
    ids=str,
)
def test_run_equals_a_plain_loop(spec):
    run = ag.train(PROBLEM, spec, 0.7, clients=ADAM, workers=ag.Virtual(OUTAGES), steps=40)
    assert run.trace.jobs.fresh.any()
    assert run.trace.jobs.work.max() >= 4
    np.testing.assert_allclose(run.model, follow(run.trace, 0.7), atol=1e-12)
    np.testing.assert_array_equal(ag.replay(run.trace, PROBLEM, [0.1, 0.7]).models[:, 1], run.model)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float64", "float32"])
@pytest.mark.parametrize(
    "spec",
    [
        *["fedavg+nesterov", "fedprox", "fedasync", "fadas", "ca2fl:size=2", "local-sgd", "rounds"],
        *["m-sync:m=2,concurrency=3+top-k:k=3,feedback=true", "pure+private-momentum"],
        *["sync+faults:substitute=true", ("m-sync+sign:feedback=true", Unchanged())],
    ],
    ids=str,
)
def test_run_resumes_and_replays_exactly(spec, dtype, tmp_path):
    problem = ag.problems.Softmax("digits", n_workers=4, batch=4)
    options = {"clients": ADAM, "workers": ag.Virtual(OUTAGES), "dtype": dtype}
    whole = ag.train(problem, spec, 0.1, steps=30, **options)
    options["checkpoints"] = ag.Checkpoints(tmp_path / "checkpoints")
    ag.train(problem, spec, 0.1, steps=13, **options)
    resumed = ag.train(problem, spec, 0.1, steps=30, resume=True, **options)
    np.testing.assert_array_equal(resumed.model, whole.model)
    loaded = ag.Trace.load(resumed.trace.save(tmp_path / "trace"), recipe=whole.trace.recipe)
    replayed = ag.replay(loaded, problem, [1.0, 0.1], dtype=dtype)
    np.testing.assert_array_equal(replayed.models[:, 1], whole.model)


@pytest.mark.parametrize(("spec", "name"), [("local-sgd", "n"), ("rounds", "steps")])
def test_steps_are_those_of_the_fastest_worker(spec, name):
    recipe = rewrite(spec, "steps=4")
    jobs = ag.simulate(recipe, "fixed:1/2/2/4", n_workers=4, until_time=100).jobs
    assert recipe.label.startswith(f"{spec}:{name}=4")
    assert jobs.work[jobs.worker == 0][-1] == 4


@pytest.mark.parametrize(
    ("spec", "clients", "reason"),
    [
        ("fedavg", "optimizer=adamw", "sgd"),
        ("fedavg", "optimizer=adam,momentum=0.9", "momentum needs"),
        ("fedavg", "optimizer=adam,adam_decay=1", "adam_decay must"),
        ("fedavg", "adam_decay=0.95", "adam_decay needs"),
        ("sync+local-steps:optimizer=adam", "optimizer=sgd", "optimizer=adam instead of sgd"),
        ("sync+local-steps:optimizer=adam,stepsize=0", None, "stepsize must"),
        ("sync+local-adam:optimizer=adam", None, "must be omitted"),
        ("sync+local-adam:adam_decay=0.95", None, "must be omitted"),
        ("sync+local-adam", "optimizer=adam", "remove it"),
        ("scaffold", "optimizer=adam", "no parameter optimizer; omit it"),
        (Steps(), "optimizer=adam", "no parameter optimizer; add it"),
        ("d-psgd", "optimizer=adam", "no server"),
        ("local-sgd:n=9", "steps=4", "n=9 instead of 4"),
        ("rounds:seconds=3", "steps=4", "omit seconds or steps"),
    ],
)
def test_option_that_cannot_be_honored_is_rejected(spec, clients, reason):
    with pytest.raises(ag.AsgradError, match=reason):
        rewrite(spec, clients)


def test_workers_without_these_local_steps_reject_them():
    recipe = "pure+local-steps:optimizer=adam"
    with pytest.raises(ag.AsgradError, match="use AdamW in the loop"):
        parse_served_recipe(recipe)
    with pytest.raises(ag.AsgradError, match="SharedMemory"):
        ag.train(PROBLEM, recipe, 0.1, workers=ag.SharedMemory(), steps=1)


@pytest.mark.parametrize("spec", ["fedavg", "scaffold", Steps()], ids=str)
def test_sgd_is_the_default(spec):
    assert rewrite(spec, "optimizer=sgd") == rewrite(spec, ag.Clients())


def test_memory_estimate_counts_the_moments_of_all_clients():
    problem = ag.problems.Tridiagonal(100, n_workers=1000)
    sgd, adam = (
        estimate_buffer_bytes(problem, rewrite("fedavg", clients), 1, "float64", 2, 0)
        for clients in ("concurrency=2", "concurrency=2,optimizer=adam")
    )
    assert adam - sgd == pytest.approx(1000 * 3 * 100 * 8, rel=0.01)


def test_caption_tells_the_two_optimizers_apart():
    options = {"stepsizes": [1.0], "metric": "loss", "steps": 2, "seeds": 1}
    table = ag.compare(PROBLEM, "sqrt", ["fedavg"], clients=ADAM, **options).to_markdown()
    assert "The server's optimizer is SGD" in table


@pytest.mark.slow
def test_both_rates_and_the_outer_momentum_are_tuned(no_warnings):
    problem = ag.problems.Softmax("digits", n_workers=4, batch=4)
    options = {"metric": "loss", "until_time": 60, "seeds": 1, "tune_momentum": True}
    methods = ["fedavg", "local-sgd", "rounds", ("pure", Unchanged())]
    run = ag.compare(problem, "sqrt", methods, clients="optimizer=adam,steps=5", **options)
    for summary in run.lines:
        names = [item.partition("=")[0] for item in summary.parameter.split(",")]
        assert [name.rpartition(".")[2] for name in names] == ["stepsize", "server_momentum"]
    assert "adam_decay" not in str(run)
