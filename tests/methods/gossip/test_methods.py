"""Decentralized methods: invariants, and comparison with NumPy references."""

from __future__ import annotations

import warnings

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
from asgrad import gossip
from asgrad._base.catalog import catalogue
from asgrad.graphs import Network
from asgrad.kernels.random import Purpose, stream_key
from asgrad.methods.gossip.base import get_network
from support import gossip_reference

pytestmark = pytest.mark.slow

N, DIM, SEED, GAMMA = 6, 5, 3, 0.1
EXACT = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=N, heterogeneity=1.0)
NOISY = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=N, heterogeneity=1.0, noise=0.3)

RING = Network.of("ring", N)
REFERENCES = {
    "d-psgd": gossip_reference.d_psgd,
    "d-psgd:graph=star,weights=lazy,slack=0.5": gossip_reference.d_psgd,
    "dsgt": gossip_reference.dsgt,
    "dsgt:graph=path": gossip_reference.dsgt,
    "dsgt:atc=true": gossip_reference.dsgt_atc,
    "d2": gossip_reference.d2,
    "local-gossip:every=3": gossip_reference.local(3),
    "local-gossip:graph=ring,every=1": gossip_reference.local(1),
    "choco:share=0.3+top-k:k=2": gossip_reference.choco(0.3, gossip_reference.top(2)),
    "choco:graph=path,share=1.0": gossip_reference.choco(1.0, np.array),
    "detag": gossip_reference.detag(RING.rounds, RING.acceleration),
    "detag:rounds=1,acceleration=0": gossip_reference.detag(1, 0.0),
    "detag:rounds=3,acceleration=0.2,momentum=0.5": gossip_reference.detag(3, 0.2, beta=0.5),
    "detag:rounds=2,gossiped=false": gossip_reference.detag(2, RING.acceleration, gossiped=False),
    "detag-star": gossip_reference.detag_star(RING.rounds, RING.acceleration),
    "detag-star:rounds=4,acceleration=0": gossip_reference.detag_star(4, 0.0),
    "detag-star:rounds=1,acceleration=0.1": gossip_reference.detag_star(1, 0.1),
}
"""Maps a recipe to its reference implementation."""


def make_gradients(problem: ag.problems.Quadratic):
    """Return a function that computes all workers' gradients of a round at their local models."""
    key = stream_key(SEED, Purpose.GRADIENT)
    return lambda x, k: np.array([problem.gradient(x[i], i, k, key=key) for i in range(N)])


def mixing_matrix(text: str) -> np.ndarray:
    """Return the mixing matrix W of a recipe."""
    return get_network(ag.methods.recipes.parse_recipe("test", text).method, N).matrix.toarray()


def mean_models(trace: ag.Trace, problem: ag.Problem, **options) -> np.ndarray:
    """Return the mean model after every step, shape (n_steps + 1, dim)."""
    seen = []
    ag.replay(
        trace, problem, GAMMA, evaluations=trace.n_steps,
        probe=lambda step, lanes, models, gradients: seen.append(models[:, 0].copy()), **options,
    )  # fmt: skip
    return np.array(seen)


@pytest.mark.parametrize("problem", [EXACT, NOISY], ids=["exact", "noisy"])
@pytest.mark.parametrize("text", REFERENCES)
def test_matches_reference(text, problem):
    """Compares the mean model and the distances from it after every step."""
    steps = 12
    trace = ag.simulate(text, "exponential", n_workers=N, steps=steps, seed=SEED)
    expected = np.array(
        REFERENCES[text](
            mixing_matrix(text), np.zeros((N, DIM)), make_gradients(problem), GAMMA, steps
        )
    )
    means = expected.mean(axis=1)
    assert_allclose(mean_models(trace, problem), means, atol=1e-13)
    views = ag.replay(trace, problem, GAMMA, views=True).views
    distances = ((expected - means[:, None]) ** 2).sum(axis=2)[:-1]
    assert_allclose(GAMMA * views.largest[:, 0], np.sqrt(distances.max(axis=1)), atol=1e-13)
    assert_allclose(
        GAMMA * views.root_mean_square[:, 0], np.sqrt(distances.mean(axis=1)), atol=1e-13
    )


def test_ad_psgd_matches_reference():
    trace = ag.simulate("ad-psgd", "exponential", n_workers=N, steps=60, seed=SEED)
    expected = gossip_reference.in_pairs(trace, np.zeros((N, DIM)), make_gradients(NOISY), GAMMA)
    assert_allclose(mean_models(trace, NOISY), np.mean(expected, axis=1), atol=1e-13)
    assert trace.summary.tau_max > 0


def test_choco_with_drops_matches_reference():
    """A lost message leaves X̂_i unchanged."""
    steps, p = 20, 0.4
    workers, draws = np.tile(np.arange(N), steps), np.repeat(np.arange(steps), N)
    drops, key = ag.encoders.Drops(share=p), stream_key(SEED, Purpose.GRADIENT)
    lost = drops.missed(workers, draws, key).reshape(steps, N)
    assert 0.2 < lost.mean() < 0.6
    for compressor, encode in (("", np.array), ("+top-k:k=2", gossip_reference.top(2))):
        text = f"choco:share=0.3{compressor}+drops:share={p}"
        trace = ag.simulate(text, "exponential", n_workers=N, steps=steps, seed=SEED)
        arrives = iter(~lost.ravel())
        reference = gossip_reference.choco(
            0.3, lambda v, arrives=arrives, encode=encode: next(arrives) * encode(v)
        )
        expected = reference(
            mixing_matrix(text), np.zeros((N, DIM)), make_gradients(NOISY), GAMMA, steps
        )
        assert_allclose(mean_models(trace, NOISY), np.mean(expected, axis=1), atol=1e-13)
        assert ag.theory.consistency(trace, NOISY, GAMMA).n_missed == lost.sum()


ALL = [*REFERENCES, "defacto", "defacto:graph=star,rounds=2", "ad-psgd"]
IN_ROUNDS = [text for text in ALL if text != "ad-psgd" and "momentum" not in text]


def test_table_covers_all_methods():
    assert {text.partition(":")[0].partition("+")[0] for text in ALL} == set(catalogue(gossip))


def test_rejects_method_without_rule(error_line):

    class Nothing(gossip.Gossip):
        """A method without a rule."""

    assert "Nothing: rule must be a function" in error_line(Nothing)


@pytest.mark.parametrize("text", IN_ROUNDS)
def test_contributions_describe_mean_model(text):
    """x̄_{s+1} = x̄_s − γ_s Σ weight · g, because gossip preserves the mean.

    The gradients are exact and linear, so they depend only on the mean model. DeTAG's gradients are
    one phase old, and its momentum is not recorded as a contribution.
    """
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=N)  # IID data
    recipe = text + "+step-decay:length=6"
    trace = ag.simulate(recipe, "exponential", n_workers=N, steps=15, seed=SEED)
    means, rows = mean_models(trace, problem), trace.contributions
    rounds = int(trace.header.constants.get("rounds", 1)) if "defacto" not in text else None
    for step in range(trace.n_steps):
        used = rows.first_step == step
        read = np.unique(trace.jobs.read_step[rows.job[used]])
        lag = int(text.partition(":")[0] == "detag")
        assert_array_equal(read, [step - lag] if step >= lag else [])
        total = rows.weight[used].sum()
        assert_allclose(total, 1.0 if step >= lag else 0.0, rtol=1e-14)
        g = problem.full_gradient(means[step - lag]) if step >= lag else 0.0
        gamma = GAMMA * 0.1 ** (step // 6)
        assert_allclose(means[step + 1], means[step] - gamma * g, atol=1e-14)
        if rounds:
            assert used.sum() == (N * rounds if step >= lag else 0)


def test_detag_with_one_round_tracks_like_dsgt():
    """R = 1, η = 0: X⁺ = W (X − γ Y), where Y gains G(X) − G(X_prev) a round later."""
    w, g, x = mixing_matrix("detag"), make_gradients(EXACT), np.zeros((N, DIM))
    y, last, means = np.zeros((N, DIM)), np.zeros((N, DIM)), [np.zeros(DIM)]
    for k in range(10):
        now = g(x, k)
        x = w @ (x - GAMMA * y)
        y, last = w @ y + now - last, now
        means.append(x.mean(axis=0))
    trace = ag.simulate("detag:rounds=1,acceleration=0", "fixed", n_workers=N, steps=10, seed=SEED)
    assert_allclose(mean_models(trace, EXACT), means, atol=1e-14)


def test_detag_star_computes_then_gossips():
    """A phase is 3 gradients of 1 s and then 3 messages of 0.25 s; DeTAG overlaps the two."""
    times = "fixed+links:latency=0.25"
    star, overlapped = (
        ag.simulate(f"{name}:rounds=3,weights=half", times, n_workers=N, steps=4)
        for name in ("detag-star", "detag")
    )
    assert_array_equal(star.step_times, 3.75 * np.arange(1, 5))
    assert_array_equal(overlapped.step_times, 3.0 * np.arange(1, 5))
    assert_array_equal(star.n_sent, overlapped.n_sent)


@pytest.mark.parametrize("rounds", [1, 2, 3])
def test_detag_star_trains_and_resumes_like_replay(rounds, tmp_path):
    text, checkpoints = f"detag-star:rounds={rounds},weights=half", ag.Checkpoints(tmp_path)
    options = {"seed": SEED, "evaluate_every": None, "checkpoints": checkpoints}
    ag.train(NOISY, text, GAMMA, steps=5, **options)
    run = ag.train(NOISY, text, GAMMA, steps=12, resume=True, **options)
    simulated = ag.simulate(text, "fixed", n_workers=N, steps=12, seed=SEED)
    for trace in (run.trace, simulated):
        assert_array_equal(ag.replay(trace, NOISY, GAMMA).models[:, 0], run.model)


@pytest.mark.parametrize("text", ["d-psgd", "local-gossip:every=1", "defacto:rounds=1"])
def test_complete_graph_matches_sync(text):
    """All weights are 1/n, and every gradient of a round enters the mean."""
    text += ("," if ":" in text else ":") + "graph=complete"
    trace = ag.simulate(text, "linear", n_workers=N, steps=20, seed=SEED)
    sync = ag.simulate("sync", "linear", n_workers=N, steps=20, seed=SEED)
    assert_array_equal(trace.step_times, sync.step_times)
    assert_allclose(mean_models(trace, NOISY), mean_models(sync, NOISY), atol=1e-14)


def test_local_gossip_matches_local_sgd():
    trace = ag.simulate("local-gossip:every=4", "fixed", n_workers=N, steps=12, seed=SEED)
    local = ag.simulate(
        f"sync+local-steps:n=4,stepsize={GAMMA}", "fixed", n_workers=N, steps=3, seed=SEED
    )
    assert_allclose(mean_models(trace, NOISY)[::4], mean_models(local, NOISY), atol=1e-14)


def test_local_gossip_before_first_average():
    trace = ag.simulate("local-gossip:every=5", "fixed", n_workers=N, steps=4, seed=SEED)
    x, g = np.zeros((N, DIM)), make_gradients(EXACT)
    for k in range(4):
        x = x - GAMMA * g(x, k)
    assert_allclose(mean_models(trace, EXACT)[-1], x.mean(axis=0), atol=1e-14)


LIKE_SGD = ["d-psgd", "dsgt", "d2", "local-gossip", "defacto:rounds=1", "ad-psgd"]


@pytest.mark.parametrize("text", LIKE_SGD)
def test_one_node_matches_sgd(text):
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=1, noise=0.2)
    alone, sgd = (
        ag.simulate(recipe, "fixed", n_workers=1, steps=25, seed=SEED) for recipe in (text, "pure")
    )
    assert_allclose(mean_models(alone, problem), mean_models(sgd, problem), atol=1e-13)


@pytest.mark.parametrize("text", ["dsgt", "d2", "detag:weights=half"])
def test_tracking_reaches_consensus(text):
    trace = ag.simulate(text, "fixed", n_workers=N, steps=1500)
    result = ag.replay(trace, EXACT, 0.2, views=True, evaluations=1)
    assert result.gradient_norm[-1, 0] < 1e-10
    assert result.views.largest[-1, 0] < 1e-10


@pytest.mark.parametrize("text", ["dsgt", "d2", "detag:weights=half"])
def test_rounding_errors_do_not_accumulate(text):
    """A float32 error of 1e-7 per round would add up to 1e-3 over 3000 rounds."""
    trace = ag.simulate(text, "fixed", n_workers=N, steps=3000)
    start = np.full(DIM, 10.0)
    result = ag.replay(trace, EXACT, GAMMA, x0=start, dtype="float32", evaluations=1)
    assert result.gradient_norm[-1, 0] < 1e-4


def test_d_psgd_fixed_point():
    """The fixed point solves (I − W) X + γ (X A − B) = 0; its disagreement grows with γ."""
    w, a, b = mixing_matrix("d-psgd"), EXACT.matrix, EXACT.vectors
    trace = ag.simulate("d-psgd", "fixed", n_workers=N, steps=3000)
    result = ag.replay(trace, EXACT, GAMMA, views=True, evaluations=1)
    system = np.kron(np.eye(N) - w, np.eye(DIM)) + GAMMA * np.kron(np.eye(N), a)
    fixed_point = np.linalg.solve(system, GAMMA * b.ravel()).reshape(N, DIM)
    distances = np.linalg.norm(fixed_point - fixed_point.mean(axis=0), axis=1)
    assert_allclose(GAMMA * result.views.largest[-1, 0], distances.max(), rtol=1e-8)
    assert distances.max() > 0.1


@pytest.mark.parametrize("text", ALL)
def test_lanes_are_independent(text):
    """Three stepsizes (one diverges) and two seeds, replayed together and separately."""
    trace = ag.simulate(text, "exponential", n_workers=N, steps=40, seed=SEED)
    gammas, seeds = [0.02, 1e4, 0.3], [5, 6]
    for dtype in ("float64", "float32"):
        options = {"evaluations": 8, "dtype": dtype}
        one, two = (
            ag.replay(trace, NOISY, gammas, seeds=seeds, threads=threads, **options)
            for threads in (1, 2)
        )
        for lane, (seed, gamma) in enumerate((s, g) for s in seeds for g in gammas):
            alone = ag.replay(trace, NOISY, gamma, seeds=seed, **options)
            for result in (one, two):
                assert result.status[lane] == alone.status[0]
                assert_array_equal(result.loss[:, lane], alone.loss[:, 0])
                assert_array_equal(result.models[:, lane], alone.models[:, 0])
        assert "diverged" in one.status


class PythonQuadratic(ag.Problem):
    """The same quadratic in plain Python."""

    n_workers, dim = N, DIM

    def gradient(self, x, worker, draw=0, rng=None):
        """∇f_i."""
        return EXACT.matrix @ x - EXACT.vectors[worker]

    def loss(self, x):
        """F."""
        return EXACT.loss(x)

    def full_gradient(self, x):
        """∇f."""
        return EXACT.full_gradient(x)


@pytest.mark.parametrize("text", ["dsgt", "detag", "detag-star", "d2", "ad-psgd"])
def test_python_problem_matches_compiled(text):
    trace = ag.simulate(text, "exponential", n_workers=N, steps=20, seed=SEED)
    python, compiled = (ag.replay(trace, problem, GAMMA) for problem in (PythonQuadratic(), EXACT))
    assert_allclose(python.models, compiled.models, atol=1e-14)


def test_schedule_applies_to_gossip():
    trace = ag.simulate("d-psgd+step-decay:length=4", "fixed", n_workers=N, steps=12, seed=SEED)
    w, x, means = mixing_matrix("d-psgd"), np.zeros((N, DIM)), [np.zeros(DIM)]
    for part in range(3):
        seen = gossip_reference.d_psgd(w, x, make_gradients(EXACT), GAMMA * 0.1**part, 4)
        x = seen[-1]
        means += [models.mean(axis=0) for models in seen[1:]]
    assert_allclose(mean_models(trace, EXACT), means, atol=1e-14)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("d-psgd+top-k", "DPSGD: a recipe must not have +top-k, since its workers send models"),
        ("dsgt+heavy-ball", "DSGT: a recipe must not have +heavy-ball"),
        ("choco+top-k:feedback=true", "Choco: the encoder must be stateless"),
        ("choco+faults", "stateless, got +faults; use drops for lost messages"),
        ("ad-psgd+koloskova", "ADPSGD: a recipe must not have +koloskova"),
        ("d-psgd+local-steps", "DPSGD: a recipe must not have +local-steps"),
        ("d-psgd:graph=edges:0/1/2/3/4/5", "the graph must be connected"),
        ("d-psgd:graph=hypercube", "the number of nodes must be a power of 2, got 6"),
        ("d-psgd:graph=rign", "Did you mean 'ring'?"),
        ("ad-psgd:slack=0.5", "ADPSGD: slack is not supported"),
        ("detag:rounds=0", "DeTAG: rounds must be an integer >= 1, got 0"),
    ],
)
def test_rejects_invalid_recipes(text, line, error_line):
    assert line in error_line(lambda: ag.simulate(text, "fixed", n_workers=N, steps=2))


def test_rejects_invalid_mixing_weights(error_line):
    """Each row is valid, but a worker's weights sum to more than 1."""
    trace = ag.simulate("d-psgd:ring", "fixed", n_workers=N, steps=5)
    twice = ag.trace.tables.Mixings(*(np.repeat(column, 2) for column in trace.mixings))
    heavy = ag.Trace.of(trace.tables._replace(mixings=twice), trace.header)
    text = error_line(lambda: ag.replay(heavy, EXACT, GAMMA))
    assert "a worker's weights must sum to 1, got 1.33 for worker 0 in step 0." in text


def test_begin_raises(error_line):
    text = error_line(lambda: gossip.DPSGD().begin(N, 0))
    assert text.startswith("DPSGD: a decentralized method cannot run with a parameter server")


def test_accepts_graph_objects():
    """A networkx graph or a matrix is stored as a string, from which the trace replays."""
    import networkx as nx

    path = nx.path_graph(N)
    one, two = (
        ag.simulate(gossip.DPSGD(graph), "fixed", n_workers=N, steps=8, seed=SEED)
        for graph in (path, mixing_matrix("d-psgd:graph=path"))
    )
    plain = ag.simulate("d-psgd:path", "fixed", n_workers=N, steps=8, seed=SEED)
    for trace in (one, two):
        assert_allclose(mean_models(trace, NOISY), mean_models(plain, NOISY), atol=1e-14)


@pytest.mark.parametrize("slack", [1.0, 0.1])
@pytest.mark.parametrize("text", ["d-psgd:ring", "d-psgd:path", "local-gossip:graph=star,every=3"])
def test_disagreement_within_bound(text, slack):
    """B ≤ H M/(1 − λ) ≤ 2 M t_mix in root mean square; B and M come from the reference."""
    text = f"{text},slack={slack}"
    trace = ag.simulate(text, "fixed", n_workers=N, steps=80, seed=SEED)
    report = ag.theory.consistency(trace, NOISY, GAMMA)
    assert 0 < report.typical <= report.bound <= report.mixed < np.inf
    norms, sample = [], make_gradients(NOISY)

    def recording(x, k):
        norms.append(np.linalg.norm(sample(x, k), axis=1).max())
        return sample(x, k)

    reference = gossip_reference.local(3) if "local" in text else gossip_reference.d_psgd
    models = np.array(reference(mixing_matrix(text), np.zeros((N, DIM)), recording, GAMMA, 80))[:-1]
    distances = np.linalg.norm(models - models.mean(axis=1, keepdims=True), axis=2) / GAMMA
    assert_allclose(report.measured, distances.max(), rtol=1e-9)
    assert_allclose(report.gradient, max(norms), rtol=1e-9)


def test_tracking_has_no_consistency_bound():
    trace = ag.simulate("dsgt", "fixed", n_workers=N, steps=20, seed=SEED)
    report = ag.theory.consistency(trace, EXACT, GAMMA)
    assert report.bound == np.inf
    assert report.measured > 0


def test_defacto_has_large_batch_rate():
    """The rate is 2 F0/(γ T) + L γ σ²/(n R)."""
    trace = ag.simulate("defacto:ring,rounds=4", "fixed", n_workers=N, steps=200, seed=SEED)
    constants = ag.theory.estimate_constants(NOISY)
    rate = gossip.DeFacto("ring", rounds=4).rate(constants, 200, trace, GAMMA)
    expected = 2 * constants.gap / (GAMMA * 200)
    expected += constants.smoothness * GAMMA * constants.variance / (4 * N)
    assert_allclose(rate.value, expected, rtol=1e-12)
    certificate = ag.theory.certify(trace, NOISY, GAMMA, constants=constants)
    assert certificate.measured <= rate.value
    assert not certificate.violated


@pytest.mark.parametrize(
    "text", ["d-psgd", "dsgt", "d2", "local-gossip:every=4", "choco+top-k:k=2"]
)
def test_mean_model_meets_elastic_bound(text):
    """The bound is 2 F0/(γ T) + L γ σ²/n + (L γ B)², with the measured B."""
    trace = ag.simulate(text, "fixed", n_workers=N, steps=100, seed=SEED)
    constants = ag.theory.estimate_constants(NOISY)
    certificate = ag.theory.certify(trace, NOISY, GAMMA, constants=constants, seeds=[1, 2, 3])
    b = ag.replay(trace, NOISY, GAMMA, seeds=[1, 2, 3], views=True).views.root_mean_square
    expected = (
        2 * constants.gap / (GAMMA * 100) + constants.smoothness * GAMMA * constants.variance / N
    )
    expected += (constants.smoothness * GAMMA) ** 2 * np.square(b).mean()
    (rate,) = (
        candidate for candidate in certificate.rates if "elastic" in candidate.theorem.source
    )
    assert_allclose(rate.value, expected, rtol=1e-9)
    assert rate.holds
    assert 0 < certificate.measured <= rate.value


@pytest.mark.parametrize("text", ["detag", "ad-psgd"])
def test_elastic_theorem_does_not_apply(text):
    """These methods do not step with mean gradients at the current models."""
    trace = ag.simulate(text, "fixed", n_workers=N, steps=100, seed=SEED)
    certificate = ag.theory.certify(trace, NOISY, GAMMA)
    assert not any("elastic" in rate.theorem.source for rate in certificate.rates)
    assert any("every step must average gradients" in reason for reason in certificate.left_out)


def test_d2_rejects_low_eigenvalues(error_line):
    """Metropolis weights give (1 − 3)/4 = −½ on a cube, and exactly −⅓ on a ring of 6."""
    line = error_line(
        lambda: ag.simulate("d2:hypercube,weights=metropolis", "fixed", n_workers=8, steps=1)
    )
    assert "no eigenvalue below −⅓, got -0.5" in line
    ag.simulate("d2:weights=metropolis", "fixed", n_workers=6, steps=1)
    trace = ag.simulate(
        "d2:hypercube,weights=metropolis,slack=0.5", "fixed", n_workers=8, steps=900
    )
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=8, heterogeneity=1.0)
    assert ag.replay(trace, problem, GAMMA, views=True).views.largest[-1, 0] < 1e-6


def test_choco_requires_contractive_encoder(error_line):
    """Rand-1 of 5 has error 4 ‖v‖² when scaled, and 4/5 ‖v‖² when unscaled."""
    trace = ag.simulate("choco", "fixed", n_workers=N, steps=1000)
    line = error_line(lambda: ag.replay(trace, EXACT, GAMMA, recipe="choco+rand-k:k=1"))
    assert "up to 4 ‖v‖² in 5 dimensions" in line
    assert "up to 4 ‖v‖²" in error_line(lambda: ag.train(EXACT, "choco+rand-k:k=1", GAMMA, steps=5))
    lossy = "choco+rand-k:k=1+drops"
    assert "+rand-k:k=1 with" in error_line(lambda: ag.train(EXACT, lossy, GAMMA, steps=5))
    fine = "choco:share=0.1+rand-k:k=1,unbiased=false"
    trace = ag.simulate(fine, "fixed", n_workers=N, steps=1000)
    views = ag.replay(trace, EXACT, GAMMA, views=True).views
    assert views.largest[-1, 0] < 2 * views.largest[500, 0]


def test_choco_warns_about_large_share():
    """With top-1 of 50, the suggested δ is stable and δ = 0.5 diverges."""
    problem = ag.problems.Quadratic(np.ones(50), n_workers=N, heterogeneity=1.0)
    distances = {}
    for share in (0.5, 0.02):
        recipe = f"choco:graph=complete,share={share}+top-k:k=1"
        trace = ag.simulate(recipe, "fixed", n_workers=N, steps=600)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            result = ag.replay(trace, problem, 1e-3, evaluations=1, views=True)
        assert [str(warning.message)[-15:] for warning in caught] == ["use share=0.02."] * (
            share == 0.5
        )
        distances[share] = result.views.largest[-1, 0]
    assert distances[0.5] > 100 * distances[0.02]
    lossy = ag.methods.recipes.parse_recipe("", "choco+top-k:share=0.1+drops:share=0.5")
    with pytest.warns(UserWarning, match=r"sends only 0\.05 of a model"):
        lossy.method.check_encoder(lossy.encoder, 50)
