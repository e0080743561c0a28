"""The laws of methods without a server, and each against its twin in plain NumPy."""

from __future__ import annotations

import warnings

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import asgrad as ag
import twins
from asgrad import gossip
from asgrad._utils.registry import catalogue
from asgrad.graphs import Network
from asgrad.kernels.random import Purpose, stream_key

N, DIM, SEED, GAMMA = 6, 5, 3, 0.1
EXACT = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=N, heterogeneity=1.0)
NOISY = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=N, heterogeneity=1.0, noise=0.3)

RING = Network.of("ring", N)
TWINS = {
    "d-psgd": twins.d_psgd,
    "d-psgd:graph=star,weights=lazy,slack=0.5": twins.d_psgd,
    "dsgt": twins.dsgt,
    "dsgt:graph=path": twins.dsgt,
    "dsgt:atc=true": twins.dsgt_atc,
    "d2": twins.d2,
    "local-gossip:every=3": twins.local(3),
    "local-gossip:graph=ring,every=1": twins.local(1),
    "choco:share=0.3+top-k:k=2": twins.choco(0.3, twins.top(2)),
    "choco:graph=path,share=1.0": twins.choco(1.0, np.array),
    "detag": twins.detag(RING.rounds, RING.acceleration),
    "detag:rounds=1,acceleration=0": twins.detag(1, 0.0),
    "detag:rounds=3,acceleration=0.2,momentum=0.5": twins.detag(3, 0.2, beta=0.5),
    "detag:rounds=2,gossiped=false": twins.detag(2, RING.acceleration, gossiped=False),
}
"""Recipe → what it is."""


def drawn(problem: ag.problems.Quadratic):
    """All workers' gradients of a round, each at its own model."""
    key = stream_key(SEED, Purpose.GRADIENT)
    return lambda x, k: np.array([problem.gradient(x[i], i, k, key=key) for i in range(N)])


def w_of(text: str) -> np.ndarray:
    """W, as the method mixes with it."""
    return gossip.base.network_of(ag.recipes.parse_recipe("test", text).method, N).matrix.toarray()


def mean_models(trace: ag.Trace, problem: ag.Problem, **options) -> np.ndarray:
    """x̄ after every step, (n_steps + 1, dim)."""
    seen = []
    ag.replay(
        trace, problem, GAMMA, evaluations=trace.n_steps,
        probe=lambda step, lanes, models, gradients: seen.append(models[:, 0].copy()), **options,
    )  # fmt: skip
    return np.array(seen)


@pytest.mark.parametrize("problem", [EXACT, NOISY], ids=["exact", "noisy"])
@pytest.mark.parametrize("text", TWINS)
def test_methods_are_their_twins(text, problem):
    """The mean after every step, and how far the models are from it: all of them, in short."""
    steps = 12
    trace = ag.simulate(text, "exponential", n_workers=N, steps=steps, seed=SEED)
    wanted = np.array(TWINS[text](w_of(text), np.zeros((N, DIM)), drawn(problem), GAMMA, steps))
    means = wanted.mean(axis=1)
    assert_allclose(mean_models(trace, problem), means, atol=1e-13)
    views = ag.replay(trace, problem, GAMMA, views=True).views
    apart = ((wanted - means[:, None]) ** 2).sum(axis=2)[:-1]
    assert_allclose(GAMMA * views.largest[:, 0], np.sqrt(apart.max(axis=1)), atol=1e-13)
    assert_allclose(GAMMA * views.root_mean_square[:, 0], np.sqrt(apart.mean(axis=1)), atol=1e-13)


def test_ad_psgd_is_its_twin():
    """Replayed from the tables alone: who met whom, and at which of its models it had computed."""
    trace = ag.simulate("ad-psgd", "exponential", n_workers=N, steps=60, seed=SEED)
    wanted = twins.in_pairs(trace, np.zeros((N, DIM)), drawn(NOISY), GAMMA)
    assert_allclose(mean_models(trace, NOISY), np.mean(wanted, axis=1), atol=1e-13)
    assert trace.summary.tau_max > 0


def test_what_is_lost_neighbours_do_not_learn():
    """X̂_i stays as it is where a message is lost, whatever it holds; a stream says whose."""
    steps, p = 20, 0.4
    workers, draws = np.tile(np.arange(N), steps), np.repeat(np.arange(steps), N)
    drops, key = ag.encoders.Drops(share=p), stream_key(SEED, Purpose.GRADIENT)
    lost = drops.missed(workers, draws, key).reshape(steps, N)
    assert 0.2 < lost.mean() < 0.6
    for code, encode in (("", np.array), ("+top-k:k=2", twins.top(2))):
        text = f"choco:share=0.3{code}+drops:share={p}"
        trace = ag.simulate(text, "exponential", n_workers=N, steps=steps, seed=SEED)
        arrives = iter(~lost.ravel())
        told = twins.choco(0.3, lambda v, arrives=arrives, encode=encode: next(arrives) * encode(v))
        wanted = told(w_of(text), np.zeros((N, DIM)), drawn(NOISY), GAMMA, steps)
        assert_allclose(mean_models(trace, NOISY), np.mean(wanted, axis=1), atol=1e-13)
        assert ag.theory.consistency(trace, NOISY, GAMMA).n_missed == lost.sum()


ALL = [*TWINS, "defacto", "defacto:graph=star,rounds=2", "ad-psgd"]
IN_ROUNDS = [text for text in ALL if text != "ad-psgd" and "momentum" not in text]


def test_the_table_has_every_method():
    """What has no row would escape the laws."""
    assert {text.partition(":")[0].partition("+")[0] for text in ALL} == set(catalogue(gossip))


def test_a_method_without_a_rule_is_refused(refused):
    """When it is made."""

    class Nothing(gossip.Gossip):
        """Says nothing."""

    assert "Nothing: rule must be a function" in refused(Nothing)


@pytest.mark.parametrize("text", IN_ROUNDS)
def test_the_tables_say_how_the_mean_moves(text):
    """x̄_{s+1} = x̄_s − γ_s Σ weight · g, as of a server: gossip keeps means. γ_s falls to a tenth
    after every 6 steps.

    The gradients are exact and linear, so that the mean model is all that has to be known of the
    others; DeTAG's are a phase old. What its momentum adds is no contribution.
    """
    same = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=N)  # one f for all
    recipe = text + "+step-decay:length=6"
    trace = ag.simulate(recipe, "exponential", n_workers=N, steps=15, seed=SEED)
    found, rows = mean_models(trace, same), trace.contributions
    rounds = int(trace.header.bound.get("rounds", 1)) if "defacto" not in text else None
    for step in range(trace.n_steps):
        used = rows.first_step == step
        read = np.unique(trace.jobs.read_step[rows.job[used]])
        lag = int(text.startswith("detag"))
        assert_array_equal(read, [step - lag] if step >= lag else [])
        total = rows.weight[used].sum()
        assert_allclose(total, 1.0 if step >= lag else 0.0, rtol=1e-14)
        g = same.full_gradient(found[step - lag]) if step >= lag else 0.0
        gamma = GAMMA * 0.1 ** (step // 6)
        assert_allclose(found[step + 1], found[step] - gamma * g, atol=1e-14)
        if rounds:
            assert used.sum() == (N * rounds if step >= lag else 0)


def test_detag_with_one_round_tracks_like_dsgt():
    """R = 1, η = 0: X⁺ = W (X − γ Y), where Y gains G(X) − G(X_prev) a round later."""
    w, g, x = w_of("detag"), drawn(EXACT), np.zeros((N, DIM))
    y, last, means = np.zeros((N, DIM)), np.zeros((N, DIM)), [np.zeros(DIM)]
    for k in range(10):
        now = g(x, k)
        x = w @ (x - GAMMA * y)
        y, last = w @ y + now - last, now
        means.append(x.mean(axis=0))
    trace = ag.simulate("detag:rounds=1,acceleration=0", "fixed", n_workers=N, steps=10, seed=SEED)
    assert_allclose(mean_models(trace, EXACT), means, atol=1e-14)


@pytest.mark.parametrize("text", ["d-psgd", "local-gossip:every=1", "defacto:rounds=1"])
def test_on_the_complete_graph_they_are_synchronous_sgd(text):
    """All weights are 1/n, and every gradient of a round enters the mean."""
    text += ("," if ":" in text else ":") + "graph=complete"
    trace = ag.simulate(text, "linear", n_workers=N, steps=20, seed=SEED)
    sync = ag.simulate("sync", "linear", n_workers=N, steps=20, seed=SEED)
    assert_array_equal(trace.step_times, sync.step_times)
    assert_allclose(mean_models(trace, NOISY), mean_models(sync, NOISY), atol=1e-14)


def test_local_gossip_on_the_complete_graph_is_local_sgd():
    """The server's method averages the same steps."""
    trace = ag.simulate("local-gossip:every=4", "fixed", n_workers=N, steps=12, seed=SEED)
    local = ag.simulate(
        f"sync+local-steps:n=4,stepsize={GAMMA}", "fixed", n_workers=N, steps=3, seed=SEED
    )
    assert_allclose(mean_models(trace, NOISY)[::4], mean_models(local, NOISY), atol=1e-14)


def test_who_has_not_talked_yet_has_gone_alone():
    """Four steps of five: the mean moves by plain steps of each."""
    trace = ag.simulate("local-gossip:every=5", "fixed", n_workers=N, steps=4, seed=SEED)
    x, g = np.zeros((N, DIM)), drawn(EXACT)
    for k in range(4):
        x = x - GAMMA * g(x, k)
    assert_allclose(mean_models(trace, EXACT)[-1], x.mean(axis=0), atol=1e-14)


LIKE_SGD = ["d-psgd", "dsgt", "d2", "local-gossip", "defacto:rounds=1", "ad-psgd"]


@pytest.mark.parametrize("text", LIKE_SGD)
def test_one_node_is_sgd(text):
    """Whatever the method."""
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=1, noise=0.2)
    alone, sgd = (
        ag.simulate(said, "fixed", n_workers=1, steps=25, seed=SEED) for said in (text, "pure")
    )
    assert_allclose(mean_models(alone, problem), mean_models(sgd, problem), atol=1e-13)


@pytest.mark.parametrize("text", ["dsgt", "d2", "detag:weights=half"])
def test_trackers_bring_all_models_to_the_minimiser(text):
    """Whatever their data, with exact gradients."""
    trace = ag.simulate(text, "fixed", n_workers=N, steps=1500)
    found = ag.replay(trace, EXACT, 0.2, views=True, evaluations=1)
    assert found.gradient_norm[-1, 0] < 1e-10
    assert found.views.largest[-1, 0] < 1e-10


@pytest.mark.parametrize("text", ["dsgt", "d2", "detag:weights=half"])
def test_what_nodes_add_up_is_free_of_rounding(text):
    """In single precision a model errs by 10⁻⁷ of itself in a round. Added up, for these 3000 that
    would make 10⁻³ and more of a gradient, and ten times as much with a tenth of the stepsize."""
    trace = ag.simulate(text, "fixed", n_workers=N, steps=3000)
    start = np.full(DIM, 10.0)
    found = ag.replay(trace, EXACT, GAMMA, x0=start, dtype="float32", evaluations=1)
    assert found.gradient_norm[-1, 0] < 1e-4


def test_d_psgd_comes_to_rest_beside_it():
    """Where (I − W) X + γ (X A − B) = 0, a linear system; the gap is proportional to γ."""
    w, a, b = w_of("d-psgd"), EXACT.matrix, EXACT.vectors
    trace = ag.simulate("d-psgd", "fixed", n_workers=N, steps=3000)
    found = ag.replay(trace, EXACT, GAMMA, views=True, evaluations=1)
    system = np.kron(np.eye(N) - w, np.eye(DIM)) + GAMMA * np.kron(np.eye(N), a)
    rest = np.linalg.solve(system, GAMMA * b.ravel()).reshape(N, DIM)
    apart = np.linalg.norm(rest - rest.mean(axis=0), axis=1)
    assert_allclose(GAMMA * found.views.largest[-1, 0], apart.max(), rtol=1e-8)
    assert apart.max() > 0.1


@pytest.mark.parametrize("text", ALL)
def test_a_lane_depends_neither_on_its_neighbours_nor_on_threads(text):
    """Three stepsizes, of which one diverges, and two seeds at once, and each alone."""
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


class Plain(ag.Problem):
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


@pytest.mark.parametrize("text", ["dsgt", "detag", "d2", "ad-psgd"])
def test_problems_in_plain_python(text):
    """One source computes both."""
    trace = ag.simulate(text, "exponential", n_workers=N, steps=20, seed=SEED)
    found, known = (ag.replay(trace, each, GAMMA) for each in (Plain(), EXACT))
    assert_allclose(found.models, known.models, atol=1e-14)


def test_a_schedule_goes_with_gossip():
    """A tenth of γ after every 4 steps: the twin begins anew with what it has."""
    trace = ag.simulate("d-psgd+step-decay:length=4", "fixed", n_workers=N, steps=12, seed=SEED)
    w, x, means = w_of("d-psgd"), np.zeros((N, DIM)), [np.zeros(DIM)]
    for part in range(3):
        seen = twins.d_psgd(w, x, drawn(EXACT), GAMMA * 0.1**part, 4)
        x = seen[-1]
        means += [models.mean(axis=0) for models in seen[1:]]
    assert_allclose(mean_models(trace, EXACT), means, atol=1e-14)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("d-psgd+top-k", "DPSGD: a recipe must not have +top-k, since its workers send models"),
        ("dsgt+heavy-ball", "DSGT: a recipe must not have +heavy-ball"),
        ("choco+top-k:feedback=true", "Choco: an encoder must remember nothing"),
        ("choco+faults", "nothing, got +faults; take drops for lost messages"),
        ("ad-psgd+koloskova", "ADPSGD: a recipe must not have +koloskova"),
        ("d-psgd+local-steps", "DPSGD: a recipe must not have +local-steps"),
        ("d-psgd:graph=edges:0/1/2/3/4/5", "the graph must be connected"),
        ("d-psgd:graph=hypercube", "the number of nodes must be a power of 2, got 6"),
        ("d-psgd:graph=rign", "Did you mean 'ring'?"),
        ("ad-psgd:slack=0.5", "ADPSGD: slack must be left out"),
        ("detag:rounds=0", "DeTAG: rounds must be an integer >= 1, got 0"),
    ],
)
def test_what_cannot_be_is_refused(text, line, refused):
    """In one line."""
    assert line in refused(lambda: ag.simulate(text, "fixed", n_workers=N, steps=2))


def test_a_trace_with_weights_that_are_none_is_refused(refused):
    """Models would run away; the tables do not show it row by row."""
    trace = ag.simulate("d-psgd:ring", "fixed", n_workers=N, steps=5)
    twice = ag.trace.tables.Mixings(*(np.repeat(column, 2) for column in trace.mixings))
    heavy = ag.Trace.of(trace.tables._replace(mixings=twice), trace.header)
    text = refused(lambda: ag.replay(heavy, EXACT, GAMMA))
    assert "what a worker mixes must weigh 1, got 1.33 for worker 0 in step 0." in text


def test_there_is_no_server_to_decide_for(refused):
    """Whoever asks."""
    text = refused(lambda: gossip.DPSGD().begin(N, 0))
    assert text.startswith("DPSGD: there must be no server, which runs of this kind have")


def test_a_graph_as_an_object():
    """networkx's and a matrix are kept as a text, by which a trace is replayed."""
    import networkx as nx

    path = nx.path_graph(N)
    one, two = (
        ag.simulate(gossip.DPSGD(graph), "fixed", n_workers=N, steps=8, seed=SEED)
        for graph in (path, w_of("d-psgd:graph=path"))
    )
    plain = ag.simulate("d-psgd:path", "fixed", n_workers=N, steps=8, seed=SEED)
    for trace in (one, two):
        assert_allclose(mean_models(trace, NOISY), mean_models(plain, NOISY), atol=1e-14)


@pytest.mark.parametrize("slack", [1.0, 0.1])
@pytest.mark.parametrize("text", ["d-psgd:ring", "d-psgd:path", "local-gossip:graph=star,every=3"])
def test_models_stay_as_near_as_theory_says(text, slack):
    """B ≤ H M/(1 − λ) ≤ 2 M t_mix in the mean square; B and M are the twin's."""
    text = f"{text},slack={slack}"
    trace = ag.simulate(text, "fixed", n_workers=N, steps=80, seed=SEED)
    found = ag.theory.consistency(trace, NOISY, GAMMA)
    assert 0 < found.typical <= found.bound <= found.mixed < np.inf
    lengths, sample = [], drawn(NOISY)

    def noted(x, k):
        lengths.append(np.linalg.norm(sample(x, k), axis=1).max())
        return sample(x, k)

    twin = twins.local(3) if "local" in text else twins.d_psgd
    models = np.array(twin(w_of(text), np.zeros((N, DIM)), noted, GAMMA, 80))[:-1]
    apart = np.linalg.norm(models - models.mean(axis=1, keepdims=True), axis=2) / GAMMA
    assert_allclose(found.measured, apart.max(), rtol=1e-9)
    assert_allclose(found.gradient, max(lengths), rtol=1e-9)


def test_trackers_have_no_such_bound():
    """What they mix is more than models."""
    trace = ag.simulate("dsgt", "fixed", n_workers=N, steps=20, seed=SEED)
    found = ag.theory.consistency(trace, EXACT, GAMMA)
    assert found.bound == np.inf
    assert found.measured > 0


def test_defacto_has_the_rate_of_a_server_with_larger_batches():
    """2 F0/(γ T) + L γ σ²/(n R), which a run keeps."""
    trace = ag.simulate("defacto:ring,rounds=4", "fixed", n_workers=N, steps=200, seed=SEED)
    known = ag.theory.estimate_constants(NOISY)
    rate = gossip.DeFacto("ring", rounds=4).rate(known, 200, trace, GAMMA)
    wanted = 2 * known.gap / (GAMMA * 200)
    wanted += known.smoothness * GAMMA * known.variance / (4 * N)
    assert_allclose(rate.value, wanted, rtol=1e-12)
    found = ag.theory.certify(trace, NOISY, GAMMA, constants=known)
    assert found.measured <= rate.value
    assert not found.violated


@pytest.mark.parametrize(
    "text", ["d-psgd", "dsgt", "d2", "local-gossip:every=4", "choco+top-k:k=2"]
)
def test_the_mean_model_keeps_its_promise(text):
    """2 F0/(γ T) + L γ σ²/n + (L γ B)², whatever data workers have; B the measured mean square."""
    trace = ag.simulate(text, "fixed", n_workers=N, steps=100, seed=SEED)
    known = ag.theory.estimate_constants(NOISY)
    found = ag.theory.certify(trace, NOISY, GAMMA, constants=known, seeds=[1, 2, 3])
    b = ag.replay(trace, NOISY, GAMMA, seeds=[1, 2, 3], views=True).views.root_mean_square
    wanted = 2 * known.gap / (GAMMA * 100) + known.smoothness * GAMMA * known.variance / N
    wanted += (known.smoothness * GAMMA) ** 2 * np.square(b).mean()
    (rate,) = (each for each in found.rates if "elastic" in each.theorem.source)
    assert_allclose(rate.value, wanted, rtol=1e-9)
    assert rate.holds
    assert 0 < found.measured <= rate.value


@pytest.mark.parametrize("text", ["detag", "ad-psgd"])
def test_of_other_means_the_same_theorem_says_nothing(text):
    """Their steps are no means of gradients at the models of the moment."""
    trace = ag.simulate(text, "fixed", n_workers=N, steps=100, seed=SEED)
    found = ag.theory.certify(trace, NOISY, GAMMA)
    assert not any("elastic" in rate.theorem.source for rate in found.rates)
    assert any("every step must be a mean" in why for why in found.left_out)


def test_d2_needs_a_w_without_low_eigenvalues(refused):
    """Metropolis' weights on a cube of 8 nodes: (1 − 3)/4 = −½. A ring of 6 has −⅓, just enough."""
    line = refused(
        lambda: ag.simulate("d2:hypercube,weights=metropolis", "fixed", n_workers=8, steps=1)
    )
    assert "no eigenvalue below −⅓, got -0.5" in line
    ag.simulate("d2:weights=metropolis", "fixed", n_workers=6, steps=1)
    trace = ag.simulate(
        "d2:hypercube,weights=metropolis,slack=0.5", "fixed", n_workers=8, steps=900
    )
    problem = ag.problems.Quadratic(np.linspace(0.2, 1.0, DIM), n_workers=8, heterogeneity=1.0)
    assert ag.replay(trace, problem, GAMMA, views=True).views.largest[-1, 0] < 1e-6


def test_choco_needs_an_encoder_that_contracts(refused):
    """One of five numbers, five times as large, errs by 4 ‖v‖²; as large as it is by 4/5."""
    trace = ag.simulate("choco", "fixed", n_workers=N, steps=1000)
    line = refused(lambda: ag.replay(trace, EXACT, GAMMA, recipe="choco+rand-k:k=1"))
    assert "up to 4 ‖v‖² in 5 dimensions" in line
    assert "up to 4 ‖v‖²" in refused(lambda: ag.train(EXACT, "choco+rand-k:k=1", GAMMA, steps=5))
    lossy = "choco+rand-k:k=1+drops"
    assert "+rand-k:k=1 with" in refused(lambda: ag.train(EXACT, lossy, GAMMA, steps=5))
    fine = "choco:share=0.1+rand-k:k=1,unbiased=false"
    trace = ag.simulate(fine, "fixed", n_workers=N, steps=1000)
    views = ag.replay(trace, EXACT, GAMMA, views=True).views
    assert views.largest[-1, 0] < 2 * views.largest[500, 0]


def test_choco_warns_where_models_would_run_apart():
    """One of 50 numbers at a time: with the δ that is named they come together, else ever less."""
    problem = ag.problems.Quadratic(np.ones(50), n_workers=N, heterogeneity=1.0)
    apart = {}
    for share in (0.5, 0.02):
        recipe = f"choco:graph=complete,share={share}+top-k:k=1"
        trace = ag.simulate(recipe, "fixed", n_workers=N, steps=600)
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            found = ag.replay(trace, problem, 1e-3, evaluations=1, views=True)
        assert [str(each.message)[-16:] for each in told] == ["take share=0.02."] * (share == 0.5)
        apart[share] = found.views.largest[-1, 0]
    assert apart[0.5] > 100 * apart[0.02]
    lossy = ag.recipes.parse_recipe("", "choco+top-k:share=0.1+drops:share=0.5")
    with pytest.warns(UserWarning, match=r"a round tells 0\.05 of a model"):
        lossy.method.check_encoder(lossy.encoder, 50)
