"""The schedule, clipping and accumulation of local steps on a compiled problem."""

import math

import numpy as np
import pytest

import asgrad as ag
from asgrad.kernels.random import Purpose, stream_key

N, CLIP, RATE = 3, 0.2, 0.1
TIMES = "fixed:1,1.37,2.93"
INNER = {"schedule": "cosine:warm_up=3", "clip": CLIP, "accumulate": 2, "stepsize": RATE}


@pytest.fixture(scope="module")
def problem():
    return ag.problems.Softmax("digits", n_workers=N, split="shuffled", batch=4)


def differentiate(problem, x, worker, draw):
    packed, out = problem.pack(np.float64), np.empty((problem.dim, 1))
    n_floats, n_picks = problem.workspace(1)
    key, buffers = stream_key(0, Purpose.GRADIENT), (np.empty(n_floats), np.arange(n_picks))
    problem.kernels().gradient(*packed, x[:, None].copy(), worker, draw, key, out, *buffers)
    return out[:, 0]


def run_loop(problem, trace, stepsize, is_adam):
    """Apply the jobs of a method that steps with each one, in the order of their arrivals."""
    jobs, models, done = trace.jobs, [problem.x0], [0.0]
    rows = np.argsort(jobs.arrival_time)[: trace.n_steps]
    length, moments = jobs.work[rows].sum() / 2 / N, [(0, 0, 0)] * N
    for row in rows:
        worker, draws = jobs.worker[row], range(jobs.draw[row], jobs.draw[row] + jobs.work[row])
        y = start = models[jobs.read_step[row]]
        for k in range(math.ceil(len(draws) / 2)):
            batches = [differentiate(problem, y, worker, d) for d in draws[2 * k : 2 * k + 2]]
            g = np.mean(batches, axis=0)
            g *= min(1, CLIP / (np.linalg.norm(g) + 1e-6))
            if is_adam:
                t, m, v = moments[worker]
                t, m, v = moments[worker] = t + 1, 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g**2
                g = m / (1 - 0.9**t) / (np.sqrt(v / (1 - 0.999**t)) + 1e-8)
            index = done[jobs.read_step[row]] / N + k
            decay = (1 + math.cos(math.pi * np.clip((index - 3) / (length - 3), 0, 1))) / 2
            y = y - RATE * min((index + 1) / 3, decay) * g
        models.append(models[-1] - stepsize * (start - y))
        done.append(done[-1] + len(draws) / 2)
    return models[-1]


@pytest.mark.parametrize("optimizer", ["sgd", "adam"])
@pytest.mark.parametrize("method", ["pure", "local-sgd:least=1"])
def test_replay_and_training_equal_a_loop(problem, method, optimizer, tmp_path):
    recipe = method, ag.Clients(steps=4, optimizer=optimizer, **INNER)
    trace = ag.simulate(recipe, TIMES, n_workers=N, until_time=70)
    assert trace.jobs.work.max() == 8
    assert (trace.jobs.work % 2).any() == (method != "pure")
    found = ag.replay(trace, problem, [0.5, 0.1]).models
    for lane, stepsize in enumerate([0.5, 0.1]):
        assert (
            abs(found[:, lane] - run_loop(problem, trace, stepsize, optimizer == "adam")).max()
            < 1e-8
        )
    run = ag.train(problem, recipe, 0.5, workers=ag.Virtual(TIMES), until_time=70)
    assert np.array_equal(run.model, found[:, 0])
    trace.save(tmp_path / "trace")
    loaded = ag.Trace.load(tmp_path / "trace")
    assert np.array_equal(ag.replay(loaded, problem, 0.5).models[:, 0], run.model)


def test_resumed_jobs_keep_their_place_in_the_schedule(problem, tmp_path):
    options = {"clients": ag.Clients(steps=4, **INNER), "workers": ag.Virtual(TIMES)}
    options["checkpoints"] = ag.Checkpoints(tmp_path)
    ag.train(problem, "pure", 0.5, steps=7, **options)
    run = ag.train(problem, "pure", 0.5, steps=12, resume=True, **options)
    assert f"length={7 * 4 / N}," in run.trace.header.recipe
    assert np.array_equal(ag.replay(run.trace, problem, 0.5).models[:, 0], run.model)


def test_comparison_spans_the_whole_run_of_each_method(problem):
    clients = ag.Clients(steps=4, **INNER)
    options = {"stepsizes": [0.5], "until_time": 70, "seeds": 1, "clients": clients}
    result = ag.compare(problem, TIMES, ["pure", "sync"], metric="loss", **options)
    expected = problem.redraw(0), result.trace("", "pure", 0)
    loss = expected[0].loss(run_loop(*expected, 0.5, False))
    assert result.runs("", "pure")[0].loss[-1, 0] == pytest.approx(loss, abs=1e-9)
    assert "length=8," in result.trace("", "sync", 0).header.recipe  # two rounds of 23.44 s


@pytest.mark.parametrize(
    ("limit", "length"), [({"gradients": 96}, 16), ({"steps": 6}, 8), ({"until_time": 0.1}, None)]
)
def test_length_on_real_workers(problem, limit, length):
    options = {"clients": ag.Clients(steps=4, **INNER), "workers": ag.Threads(), **limit}
    if length:
        assert f"length={length}," in ag.train(problem, "pure", 0.5, **options).trace.header.recipe
    else:
        with pytest.raises(ag.AsgradError, match="give the schedule a length"):
            ag.train(problem, "pure", 0.5, **options)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"schedule": "cosine:by=seconds"}, "counts local steps"),
        ({"schedule": print}, "must be one of"),
        ({"clip": 0}, "clip must be"),
        ({"accumulate": 1.5}, "accumulate must be"),
        ({"optimizer": print, "weight_decay": 0.1}, r"set them in print\(\)"),
        ({"optimizer": print}, "needs the module of a TorchProblem"),
    ],
)
def test_bad_options_are_one_error(problem, options, text):
    with pytest.raises(ag.AsgradError, match=text):
        ag.compare(problem, TIMES, ["pure"], steps=5, clients=ag.Clients(**options))


def test_steps_of_clients_count_the_accumulation_of_the_recipe():
    recipe = "local-sgd:least=1+local-steps:inner_accumulate=2", ag.Clients(steps=4)
    assert ag.simulate(recipe, TIMES, n_workers=N, steps=1).jobs.work.max() == 4 * 2


def test_own_clients_say_why_a_decay_needs_a_concurrency():
    with pytest.raises(ag.AsgradError, match="depend on the number of workers; give one"):
        ag.simulate(("pure", ag.Clients(stepsize_decay=0.9)), TIMES, n_workers=N, steps=1)


def test_warm_up_under_a_budget_names_both_fixes():
    text = "use by=gradients, with warm_up in gradients, or give length= and by=steps"
    with pytest.raises(ag.AsgradError, match=text):
        ag.simulate("sync+cosine:warm_up=2", TIMES, n_workers=N, gradients=30)
