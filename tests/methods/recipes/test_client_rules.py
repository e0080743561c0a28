"""The weights of a round, the clock of the decay and `drop_last`, against direct computations."""

from dataclasses import replace

import numpy as np
import pytest

import asgrad as ag

SIZES = np.array([2, 3, 4, 7, 11, 40])
OPTIMA = np.arange(1.0, 7.0)
OWNERS = np.repeat(np.arange(6), SIZES)


def make_problem(targets=OPTIMA[OWNERS], **options):
    """Return a problem whose gradient is x minus the mean target of the minibatch."""
    return ag.problems.LeastSquares(np.ones((OWNERS.size, 1)), targets, split=OWNERS, **options)


def train(problem, method, clients, steps=5):
    options = {"workers": ag.Virtual("exponential"), "steps": steps, "evaluate_every": None}
    return ag.train(problem, method, 1.0, clients=clients, **options)


def replay(trace, problem, **options):
    return ag.replay(trace, problem, stepsizes=[1.0], **options).models.ravel()


def average_rounds(trace, within_round):
    x = 0.0
    for step in range(trace.n_steps):
        sampled = trace.jobs.worker[trace.first_steps == step]
        total = SIZES[sampled].sum() if within_round else SIZES.mean() * sampled.size
        x -= 0.25 * SIZES[sampled] @ (x - OPTIMA[sampled]) / total
    return x


@pytest.mark.parametrize(
    ("method", "within_round"),
    [
        ("fedavg:weighted=true", True),
        ("fedprox:weighted=true", True),
        ("fedavg+sample-weights", True),
        ("fedavg+sample-weights:normalize=all", False),
    ],
)
@pytest.mark.filterwarnings("ignore:.*takes one local step")
def test_weights_of_a_round(method, within_round, tmp_path):
    problem = make_problem()
    run = train(problem, method, "concurrency=3,steps=1,stepsize=0.25")
    assert run.model[0] == pytest.approx(average_rounds(run.trace, within_round))
    assert replay(ag.Trace.load(run.trace.save(tmp_path / "trace")), problem) == run.model


def test_earlier_trace_keeps_its_weights(tmp_path):
    problem = make_problem()
    trace = train(problem, "fedavg:weighted=true", "concurrency=3,steps=1,stepsize=0.25").trace
    header = replace(trace.header, constants={}, versions={"asgrad": "0.4.0"})
    old = ag.Trace.load(ag.Trace.of(trace.tables, header).save(tmp_path / "trace"))
    assert replay(old, problem) == pytest.approx(average_rounds(old, False))


@pytest.mark.parametrize(("method", "size"), [("fedavg", 4), ("buffered:size=3", 3), ("pure", 1)])
def test_decay_per_trips(method, size, tmp_path):
    problem = make_problem()
    clients = "concurrency=4,steps=1,stepsize=0.25,stepsize_decay=0.5,decay_per=trips"
    run = train(problem, method, clients, steps=12)
    x = np.zeros(13)
    for step in range(12):
        used = run.trace.first_steps == step
        read = run.trace.jobs.read_step[used]
        gradients = x[read] - OPTIMA[run.trace.jobs.worker[used]]
        x[step + 1] = x[step] - np.mean(0.25 * 0.5 ** (read * size / 4) * gradients)
    assert run.model[0] == pytest.approx(x[-1])
    assert replay(ag.Trace.load(run.trace.save(tmp_path / "trace")), problem) == run.model


@pytest.mark.parametrize("method", ["ca2fl:size=2", "buffered:size=2+scaffold"])
def test_two_steps_per_round_decay_by_the_square_root(method):
    first, second = (
        train(make_problem(), method, f"concurrency=4,stepsize_decay={decay}").model
        for decay in ("0.25,decay_per=trips", "0.5,decay_per=step")
    )
    assert first == second


def test_decay_per_trips_follows_the_concurrency_of_the_method():
    first, second = (
        train(make_problem(), "fedavg:concurrency=2", f"stepsize_decay=0.5,decay_per={per}").model
        for per in ("step", "trips")
    )
    assert first == second


@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
@pytest.mark.parametrize(
    ("method", "rules"),
    [
        ("fedavg:weighted=true,concurrency=3", ["normalize=round", "distinct=true"]),
        (
            "minibatch:batch=3,distinct=false+local-steps+sample-weights",
            ["normalize=all", "distinct=false"],
        ),
    ],
)
def test_setup_states_the_rules_that_ran(method, rules):
    options = {"stepsizes": [1], "metric": "loss", "steps": 2, "seeds": 1}
    setup = str(ag.compare(make_problem(), "fixed:1", [method], **options).setup())
    assert all(rule in setup for rule in rules)


def test_decay_per_trips_needs_equal_steps():
    with pytest.raises(ag.AsgradError, match=r"equally many new jobs.*decay_per=step"):
        train(make_problem(), "ringleader", "stepsize_decay=0.9")
    train(make_problem(), "ringleader", "stepsize_decay=0.9,decay_per=step")


def test_comparison_rejects_unequal_steps_before_any_work(tmp_path):
    options = {"clients": "stepsize_decay=0.9", "steps": 9, "out": tmp_path / "run"}
    with pytest.raises(ag.AsgradError, match="decay_per=step"):
        ag.compare(make_problem(), "linear", ["sync", "ace"], **options)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("per", "steps_per_round"), [(None, 4), ("trips", 4), ("step", 1)])
def test_decay_counts_trips_by_default(per, steps_per_round, no_warnings):
    clients = ag.Clients(steps=1, stepsize=1.0, stepsize_decay=0.5, decay_per=per)
    line = ag.Problem(gradient=lambda x: [1.0], loss=sum, dim=1, n_workers=4)
    options = {"clients": clients, "stepsizes": [1], "metric": "loss", "steps": 12, "seeds": 1}
    (run,) = ag.compare(line, "fixed:1", ["pure"], **options).runs("", "pure")
    read = np.maximum(np.arange(12) - 3, 0)  # the steps in the model that each job has read
    assert run.loss[-1, 0] == pytest.approx(-(0.5 ** (read / steps_per_round)).sum())
    trained = ag.train(line, "pure", 1, clients=clients, workers=ag.Virtual("fixed:1"), steps=12)
    assert trained.model[0] == pytest.approx(run.loss[-1, 0])


@pytest.mark.parametrize("method", ["fedavg", "scaffold"])
@pytest.mark.filterwarnings("ignore:.*batch")
def test_drop_last_uses_complete_batches_of_distinct_samples(method):
    # Each sample has its own coordinate, which a tiny step moves by 1/batch per use.
    problem = ag.problems.LeastSquares(np.eye(67), np.ones(67), split=OWNERS, batch=3)
    run = train(problem, method, "epochs=2,stepsize=1e-7,drop_last=true", steps=1)
    assert run.trace.jobs.work[:6].tolist() == [2, 2, 2, 4, 6, 26]
    uses = (run.model * 6e7 * np.minimum(SIZES, 3)[OWNERS]).round(3)
    assert {1, 2} <= set(uses) <= {0, 1, 2}
    assert np.bincount(OWNERS, uses).tolist() == [4, 6, 6, 12, 18, 78]


def test_varied_clients_keep_the_fixed_options():
    def get_loss(fixed, varied):
        options = {
            "metric": "loss",
            "stepsizes": [1],
            "steps": 3,
            "seeds": 1,
            "vary": {"clients": [varied]},
        }
        sweep = ag.sweep(make_problem(), "fixed:1", ["fedavg"], clients=fixed, **options)
        return sweep.to_frame()["loss"].iloc[0]

    merged = get_loss("concurrency=2,epochs=1,stepsize=0.3", "steps=2,stepsize=0.1")
    assert merged == get_loss(None, "concurrency=2,steps=2,stepsize=0.1")


@pytest.mark.parametrize("recipe", ["fedasync+sample-weights", "dc-asgd+mixing", "fadas+adam"])
def test_replacing_the_defining_part_warns(recipe):
    with pytest.warns(ag.errors.AsgradWarning, match="replaces it"):
        ag.simulate(recipe, "fixed:1", n_workers=3, steps=1)


def test_client_with_a_recent_first_job_is_not_missing():
    problem = ag.problems.Softmax("digits", n_workers=100, batch=8)
    assert train(problem, "fedbuff", "concurrency=20,steps=20", steps=12).missing_workers == []
