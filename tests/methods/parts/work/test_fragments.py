"""The fragments of a user's learner, its declared shares, and the model on which it is scored."""

from dataclasses import dataclass

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad.experiments.comparison.findings.usage import measure_usage
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.epochs import bind_fragments

SIZES = np.array([65 * 16, 17 * 10])  # of the two layers


def make_problem(n_workers=2):
    rng = np.random.default_rng(0)
    data = rng.random((80, 64)), np.arange(80) % 10
    return ag.problems.Perceptron(*data, hidden=[16], n_workers=n_workers, batch=4)


class Copy(ag.Learner):
    """Streaming DiLoCo, with the interface that the manual describes."""

    fragments, overlap, optimizer = 2, 1, "adam"
    server_state = ("m",)

    def compute(self, job):
        y = job.train(job.y, job.early)
        for span in job.previous_fragment:
            y[span] += 0.5 * (job.x[span] - y[span])
        job.y = job.train(y, job.work - job.early)
        job.send(job.x - job.y)

    def direction(self, server, total):
        for span in server.fragment:
            server.m[span] = 0.9 * server.m[span] + total[span]
            total[span] += 0.9 * server.m[span]
        return total


def simulate(recipe, times="fixed", steps=6, problem=None):
    problem = problem or make_problem()
    return ag.simulate(recipe, times, n_workers=problem.n_workers, steps=steps, problem=problem)


@pytest.mark.parametrize("encoder", [(), ("quantize:bits=4",)], ids=str)
def test_copy_of_streaming_has_its_times_and_bits(encoder):
    times = "fixed:1/2+links:bandwidth=400"
    own, builtin = (simulate((work, *encoder), times) for work in (Copy(), "streaming-diloco"))
    assert_array_equal(own.step_times, builtin.step_times)
    first, second = (ag.replay(trace, make_problem(), 0.7).models for trace in (own, builtin))
    assert_array_equal(first, second)


def test_overlap_hides_only_the_smaller_fragment():
    times = f"fixed+links:bandwidth={4 * SIZES.sum() / 10}"  # 10 s per model
    trace = simulate(Copy(n=20, overlap=10), times)
    assert_allclose(np.diff(trace.step_times)[1:3].sum(), 20 * SIZES[0] / SIZES.sum() + 10)


@pytest.mark.parametrize(
    ("encoder", "expected"),
    [
        ((), 4 * SIZES),
        (("top-k:k=3",), [24, 24]),
        (("top-k:share=0.1",), 8 * SIZES // 10),
        (("int8",), np.add(SIZES, [8, 4])),
    ],
    ids=str,
)
def test_each_message_pays_for_its_encoded_fragment(encoder, expected):
    problem = make_problem(n_workers=1)
    trace = simulate((Copy(), *encoder), "fixed+links:bandwidth=1", 4, problem)
    assert_allclose((trace.jobs.arrival_time - trace.jobs.finish_time)[:4], np.tile(expected, 2))
    sent = np.diff(ag.replay(trace, problem, 0.5).upload_bytes)
    assert_array_equal(sent, np.tile(expected, 2))


def test_reported_downloads_follow_the_fragments():
    problem, recipe = make_problem(), parse_recipe("test", "streaming-diloco")
    trace = simulate(recipe, "fixed+links:latency=1", steps=4)
    fitted = bind_fragments(recipe, problem).fitted(problem.dim, problem.shapes, 2)
    usage = measure_usage(trace, fitted, ag.times.Fixed(), problem.dim, "float32")
    assert usage["upload_bytes"] == 2 * 4 * 2 * SIZES.sum()
    assert usage["download_bytes"] == pytest.approx(2 * 4 * (SIZES.sum() + SIZES @ [2, 1]))


@pytest.mark.parametrize(
    "encoder",
    [
        "qsgd", "sign", "natural", "top-k:k=3", "top-k:share=0.2,per_tensor=true",
        "power-sgd:rank=1", "clip+rand-k:k=5",
    ],
)  # fmt: skip
@pytest.mark.long
def test_encoder_treats_a_fragment_like_a_model(encoder):
    """With gradients that ignore the model, the first layer is a problem of its own."""
    g = np.random.default_rng(1).normal(size=300 + 200)

    def run(recipe, shapes, steps):
        own = g[: sum(np.prod(shapes, axis=1))]
        problem = ag.Problem(
            gradient=lambda x: own, loss=own.dot, dim=own.size, n_workers=1, shapes=shapes
        )
        trace = simulate(f"{recipe}+{encoder}", steps=steps, problem=problem)
        return ag.replay(trace, problem, 1.0, evaluations=0).models[:, 0]

    work = "streaming:overlap=0,outer_momentum=0,optimizer=sgd,stepsize=1"
    model = run(f"{work},n=2", ((20, 15), (10, 20)), 1)
    assert_array_equal(model[:300], run(f"{work},n=1,fragments=1", ((20, 15),), 1))
    assert model[:300].any()
    assert not model[300:].any()


def test_short_jobs_overlap_all_their_steps():
    recipe, times = "sync+streaming:n=6/4/2,overlap=3", "fixed:0.1/0.15/0.3+links:latency=0.15"
    trace = ag.simulate(recipe, times, n_workers=3, steps=5)
    assert_allclose(np.diff(trace.step_times), 0.3)
    assert trace.jobs.early[3:6].tolist() == [3, 2, 1]


def test_too_many_fragments_name_the_parameters(error_line):
    problem = ag.problems.Quadratic(np.ones(6), n_workers=1)
    line = error_line(lambda: simulate("streaming-diloco:fragments=10", problem=problem))
    assert "the number of the model's parameters, 6, got 10" in line


class MovesAll(Copy):
    def direction(self, server, total):
        server.m = 0.9 * server.m + total
        return server.m


class Unequal(ag.Learner):
    upload_share = 0.5

    def compute(self, job):
        is_sent = (np.arange(job.x.size) < SIZES[0]) == (job.step % 2 == 0)
        job.send(is_sent * (job.x - job.train(job.x, job.work)))


class DenseSteps(ag.Learner):
    download_share = 0.1

    def compute(self, job):
        job.send(job.x - job.train(job.x, job.work))


class OwnShare(Copy):
    upload_share = 0.5


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (MovesAll, "a step must move only server.fragment, but step 1"),
        (Unequal, "send zeros outside the part that travels, use fragments"),
        (lambda: (Unequal(), "qsgd"), "needs the whole model"),
        (DenseSteps, "download_share is 0.1, but the server's steps move more"),
        (OwnShare, "fragments sets upload_share"),
        (lambda: ("pure", Copy()), "the method must be sync"),
        (lambda: (Copy(), "nesterov"), "would move more of the model than an answer holds"),
        (lambda: Copy(n=5), "a multiple of fragments=2"),
    ],
)
def test_unpaid_exchange_is_an_error(make, words, error_line):
    assert words in error_line(lambda: ag.replay(simulate(make()), make_problem(), 0.5))


DIM, STEPS, CENTERS = 200, 40, np.array([0.5, 1.0, 2.0])


@dataclass(frozen=True)
class Sparta(ag.Learner):
    share: float = 0.02

    upload_share = download_share = property(lambda self: self.share)

    def get_mask(self, step):
        return np.random.default_rng(step + 1).random(DIM) < self.share

    def compute(self, job):
        job.y = job.train(np.where(self.get_mask(job.step - 1), job.x, job.y), job.work)
        job.send((job.x - job.y) * self.get_mask(job.step))


def make_centers():
    return ag.Problem(
        gradient=lambda x, worker: x - CENTERS[worker], loss=np.sum, dim=DIM, n_workers=3
    )


def list_sparta_models(n_present):
    """Return the server's models and the workers' means, given the workers of each round."""
    x, y, servers, means = np.zeros(DIM), np.zeros((3, DIM)), [], []
    for step, n in enumerate(n_present):
        y -= 0.1 * (y - CENTERS[:, None])
        mask = Sparta().get_mask(step)
        x[mask] = y[:, mask] = y[:n, mask].mean(0)
        servers.append(x.copy())
        means.append(y[:n].mean(0))
    return np.array(servers), np.array(means)


def test_sparse_averaging_is_scored_on_the_workers_mean():
    class OnServer(Sparta):
        scored_model = "server"

    pairs = zip((OnServer, Sparta), list_sparta_models([3] * STEPS), strict=True)
    for kind, expected in pairs:
        trace = ag.simulate(kind(n=1, stepsize=0.1), "linear", n_workers=3, steps=STEPS)
        result = ag.replay(trace, make_centers(), [1.0, 0.5])
        assert_allclose(result.loss[1:, 0], expected.sum(1))
        assert_allclose(result.models[:, 0], expected[-1], atol=1e-12)
        for evaluations in (0, 3, [0, 5]):
            models = ag.replay(trace, make_centers(), 1.0, evaluations=evaluations).models
            assert_array_equal(models[:, 0], result.models[:, 0])


def test_average_follows_the_workers_mean():
    trace = ag.simulate(Sparta(n=1, stepsize=0.1), "fixed", n_workers=3, steps=STEPS)
    expected = np.zeros(DIM)
    for step, mean in enumerate(list_sparta_models([3] * STEPS)[1], 1):
        expected += 9 / (step + 8) * (mean - expected)
    result = ag.replay(trace, make_centers(), 1.0, evaluations=2, average=True)
    assert_allclose(result.models[:, 0], expected)


def test_lost_worker_leaves_the_mean():
    times = ag.times.Fixed(), ag.times.ScheduledOutages(2, 10.5, np.inf)
    recipe = "sync:min_workers=1", Sparta(n=1, stepsize=0.1)
    trace = ag.simulate(recipe, times, n_workers=3, steps=STEPS)
    expected = list_sparta_models([3] * 10 + [2] * (STEPS - 10))[1]
    assert_allclose(ag.replay(trace, make_centers(), 1.0).loss[1:, 0], expected.sum(1))


@pytest.mark.parametrize("share", [0.001, 0.3])
def test_random_masks_may_vary_around_their_share(share):
    trace = ag.simulate(Sparta(share=share, n=1), "fixed", n_workers=3, steps=500)
    assert ag.replay(trace, make_centers(), 1.0, evaluations=1).status == ["finished"]


def test_learner_that_ignores_its_own_model_must_choose(error_line):
    class Forgetful(Sparta):
        def compute(self, job):
            job.send((job.x - job.train(job.x, job.work)) * self.get_mask(job.step))

    class SparseLoCo(DenseSteps):
        pass

    trace = ag.simulate(Forgetful(), "fixed", n_workers=3, steps=3)
    assert "set scored_model" in error_line(lambda: ag.replay(trace, make_centers(), 1.0))
    trace = ag.simulate((SparseLoCo(), "top-k:k=2"), "fixed", n_workers=3, steps=1)
    assert np.count_nonzero(ag.replay(trace, make_centers(), 1.0).models) == 2


def test_training_has_the_servers_model_and_replays_to_it():
    learner, workers = Sparta(n=1, stepsize=0.1), ag.Virtual("fixed")
    with pytest.warns(ag.errors.AsgradWarning, match="returns the server's model"):
        run = ag.train(make_centers(), learner, 1.0, workers=workers, steps=STEPS)
    assert_allclose(run.model, list_sparta_models([3] * STEPS)[0][-1], atol=1e-12)
    assert_array_equal(run.model, ag.replay(run.trace, make_centers(), 1.0).models[:, 0])
