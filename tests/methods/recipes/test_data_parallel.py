"""`ddp` and `alone` against a NumPy loop, and the parts that would change them."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.clients import apply_clients
from asgrad.methods.recipes.settings import list_untuned_parameters

CENTERS = np.array([[3.0, -1.0], [-2.0, 5.0]])
PROBLEM = ag.Problem(
    gradient=lambda x, worker: x - CENTERS[worker], loss=lambda x: x @ x, dim=2, n_workers=2
)


def take_steps(rates, *, counts, clip, adam):
    """Return the model of a data-parallel loop whose workers accumulate `counts` gradients."""
    x, m, v = np.zeros((3, 2))
    for step, rate in enumerate(rates, 1):
        g = np.average(x - CENTERS, axis=0, weights=counts)
        g *= min(1, clip / (np.linalg.norm(g) + 1e-6))
        if adam:
            m, v = 0.9 * m + 0.1 * g, 0.95 * v + 0.05 * g**2
            g = m / (1 - 0.9**step) / (np.sqrt(v / (1 - 0.95**step)) + 1e-8) + 0.1 * x
        x = x - rate * g
    return x


@pytest.mark.parametrize("adam", [False, True])
def test_ddp_clips_the_mean_gradient_and_follows_the_schedule(adam):
    """A step has two gradients per worker, so the run has 12, and the warm-up two steps."""
    options = {"adam_decay": 0.95, "weight_decay": 0.1, "optimizer": "adam"} if adam else {}
    clients = ag.Clients(
        **{"optimizer": "sgd"} | options, clip=1.5, schedule="linear-decay:warm_up=4"
    )
    workers = ag.Virtual("fixed:1,3")
    run = ag.train(
        PROBLEM, "ddp:accumulate=3/1", 0.3, clients=clients, workers=workers, until_time=18
    )
    used = 4 * np.arange(6)  # the gradients before each step
    factors = np.where(used < 8, (used + 1) / 8, 1 - (used - 8) / 16)
    expected = take_steps(0.3 * factors, counts=[3, 1], clip=1.5, adam=adam)
    np.testing.assert_allclose(run.model, expected, rtol=1e-12)
    np.testing.assert_array_equal(ag.replay(run.trace, PROBLEM, 0.3).models[:, 0], run.model)


def test_ddp_continues_with_min_workers():
    """Worker 0 has the only gradients of the second step: three, where the mean worker has two."""
    workers = ag.Virtual("fixed:1,3+away:workers=1,begins=4,ends=inf")
    recipe = "ddp:accumulate=3/1,min_workers=1", ag.Clients(optimizer="sgd", clip=100.0)
    with pytest.warns(AsgradWarning, match="without the data of worker 1"):
        run = ag.train(PROBLEM, recipe, 0.3, workers=workers, steps=2)
    x = take_steps([0.3], counts=[3, 1], clip=100, adam=False)
    np.testing.assert_allclose(run.model, x - 0.3 * 1.5 * (x - CENTERS[0]), rtol=1e-12)
    np.testing.assert_array_equal(ag.replay(run.trace, PROBLEM, 0.3).models[:, 0], run.model)


def test_given_length_of_the_schedule_needs_no_simulation():
    recipe = "ddp", ag.Clients(schedule="cosine:length=50,warm_up=5", accumulate=2)
    run = ag.train(PROBLEM, recipe, 0.1, workers=ag.Threads(), until_time=60, steps=2)
    assert "+cosine:length=200,warm_up=20,by=gradients" in run.trace.header.recipe
    assert set(run.trace.jobs.work) == {2}


def test_alone_counts_the_schedule_of_one_worker():
    recipe = "alone", ag.Clients(schedule="cosine:warm_up=5")
    trace = ag.simulate(recipe, "fixed:1,2", n_workers=2, steps=30)
    assert trace.header.recipe.endswith("+cosine:length=30,warm_up=5,by=gradients")


def test_alone_rejects_a_time_that_counts_other_workers():
    with pytest.raises(ag.AsgradError, match="only compare gives alone the time of the fastest"):
        ag.simulate("alone", "fixed:1,2", n_workers=2, until_time=5)
    with pytest.raises(ag.AsgradError, match="give steps or gradients"):
        ag.train(PROBLEM, "alone", 0.1, until_time=5)


@pytest.mark.parametrize(
    ("recipe", "options", "message"),
    [
        ("ddp+muon", {"optimizer": "adam"}, r"it has \+muon instead of \+adam"),
        ("ddp+cosine", {"schedule": "cosine"}, "it has the schedule cosine"),
        ("ddp", {"concurrency": 1}, "omit concurrency"),
        ("alone", {"momentum": 0.9}, "momentum needs optimizer='sgd'"),
    ],
)
def test_conflict_with_the_clients_is_an_error(recipe, options, message):
    with pytest.raises(ag.AsgradError, match=message):
        ag.simulate((recipe, ag.Clients(**options)), "fixed", n_workers=2, steps=1)


@pytest.mark.parametrize(
    ("recipe", "message"),
    [
        ("diloco+accumulation:n=4", r"local AdamW steps of diloco .* ag.Clients\(accumulate=4\)"),
        ("diloco+local-steps:n=50", r"local AdamW steps of diloco .* ag.Clients\(steps=50\)"),
        ("async-diloco+scaffold", "local AdamW steps of async-diloco"),
        ("streaming-diloco+accumulation:n=4", "the learner of streaming-diloco"),
        ("streaming-diloco+local-steps", "the learner of streaming-diloco"),
        ("fedavg+accumulation", "the local steps of fedavg"),
        ("ddp+accumulation", "the mean gradient of ddp"),
    ],
)
def test_part_cannot_replace_the_work_of_a_named_recipe(recipe, message):
    with pytest.raises(ag.AsgradError, match=message):
        ag.simulate(recipe, "fixed", n_workers=2, steps=1)


@pytest.mark.parametrize(
    ("recipe", "n_gradients"),
    [
        (("diloco", ag.Clients(accumulate=4)), 40),
        (("diloco", ag.Clients(optimizer="sgd", steps=3)), 3),
        (("async-diloco:local_steps=7", ag.Clients(clip=1)), 7),
        ("diloco+int8", 10),
        ("fedavg+scaffold:n=3", 3),
        ("streaming-diloco+streaming:n=4", 2),
    ],
)
def test_parts_that_keep_the_work_are_accepted(recipe, n_gradients):
    assert ag.simulate(recipe, "fixed", n_workers=2, steps=1).jobs.work[0] == n_gradients


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("decoupled", []),
        ("ddp", ["accumulate=1"]),
        ("diloco", ["local_steps=10", "outer_momentum=0.9"]),
        ("fedasync", ["local_steps=1"]),
    ],
)
def test_untuned_parameters_are_those_that_the_recipe_accepts(name, expected):
    assert list_untuned_parameters(parse_recipe("test", name), 4) == expected


@pytest.mark.parametrize("options", [{}, {"optimizer": "sgd", "momentum": 0.9}])
def test_options_of_the_clients_are_not_listed_as_untuned(options):
    clients = ag.Clients(clip=1.0, accumulate=2, **options)
    recipe = apply_clients(parse_recipe("test", "alone"), clients)
    assert list_untuned_parameters(recipe, 4) == []
