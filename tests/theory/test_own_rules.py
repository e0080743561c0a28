"""A class that replaces an update rule keeps the bounds of that rule, but they do not hold."""

import numpy as np
import pytest

import asgrad as ag
from asgrad.theory.certify import theoretical_bounds, theoretical_stepsize

PROBLEM = ag.problems.Quadratic([1.0, 0.5, 0.2], n_workers=4, noise=0.1)
REASON = "FAILS: the proof covers the update rule"


@pytest.fixture(scope="module")
def constants():
    return ag.theory.estimate_constants(PROBLEM)


def simulate(recipe):
    return ag.simulate(recipe, "fixed", n_workers=4, steps=40)


def subclass(base, **members):
    return type(f"Own{base.__name__}", (base,), members)


def steep(parameters, stepsize, delay):
    return 1 / (1 + delay) ** 4


def ascend(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    for i in range(x.shape[0]):
        for lane in range(x.shape[1]):
            x_new[i, lane] = x[i, lane] + stepsizes[lane] * direction[i, lane]


def stand_still(parameters, turn, n_turns, minus_gamma, sent, mixed, state, g):
    pass


def keep_message(parameters, g, worker, draw, key, memory, scratch):
    pass


@pytest.mark.parametrize(
    ("base", "members"),
    [
        (ag.stepsizes.Koloskova, {"kernel": steep}),
        (ag.stepsizes.Koloskova, {"parameters": lambda self, run: np.zeros(3)}),
        (ag.gossip.DPSGD, {"rule": stand_still}),
        (ag.methods.Rennala, {"begin": lambda self, n, seed: ag.methods.Pure().begin(n, seed)}),
    ],
)
def test_only_declared_theorems_hold(base, members, constants):
    inputs = constants, 10**6, simulate("sync")
    changed = subclass(base, **members)
    assert subclass(base)().rate(*inputs).holds
    assert subclass(changed, theorems=base.theorems)().rate(*inputs).holds
    for cls in (
        changed,
        subclass(changed),
        subclass(subclass(base, theorems=base.theorems), **members),
    ):
        assert not any(rate.holds for rate in cls().rates(*inputs))
        assert cls().rate(*inputs).value == base().rate(*inputs).value
        assert cls().theory_stepsize(*inputs).value == base().theory_stepsize(*inputs).value


def test_begin_that_changes_nothing_keeps_the_theorems(constants):
    class Checked(ag.methods.Rennala):
        def begin(self, n_workers, seed):
            assert n_workers > 1
            return super().begin(n_workers, seed)

    assert Checked().rate(constants, 100, simulate("sync")).holds


def scale_parameters(base, factor):
    return subclass(base, parameters=lambda self, *run: factor * base.parameters(self, *run))


@pytest.mark.parametrize("base", [ag.stepsizes.Koloskova, ag.gossip.Choco, ag.gossip.DeTAGStar])
def test_parameters_keep_the_theorems_if_their_values_stay(base, constants):
    trace = simulate(base() if issubclass(base, ag.gossip.Gossip) else "sync")
    for run in (trace, trace.summary):
        assert scale_parameters(base, 1)().rate(constants, 100, run).holds
    assert not scale_parameters(base, 0.5)().rate(constants, 100, trace).holds


def test_restated_kernel_keeps_the_theorems(constants):
    base = ag.stepsizes.Koloskova
    rule = subclass(base, kernel=staticmethod(base.kernel))()
    assert rule.rate(constants, 100, simulate("sync")).holds


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1, 0.5])
def test_consistency_bound_needs_constants_that_match_the_parameters(factor):
    def is_bounded(part):
        return ag.theory.consistency(simulate(("sync", part)), PROBLEM, 0.01).bound < np.inf

    assert is_bounded(scale_parameters(ag.optimizers.HeavyBall, factor)()) == (factor == 1)
    assert is_bounded(scale_parameters(ag.encoders.PrivateMomentum, factor)()) == (factor == 1)
    assert is_bounded(scale_parameters(ag.encoders.TopK, factor)(k=2, feedback=True))


def test_theorems_of_a_python_method_do_not_cover_other_hooks(constants):
    hooks = dict.fromkeys(["start", "arrive"], lambda *_: None)
    proved = subclass(ag.Method, theorems=ag.methods.Sync.theorems, **hooks)
    inputs = constants, 100, simulate("sync")
    assert subclass(proved)().rate(*inputs).holds
    assert not subclass(proved, arrive=lambda *_: None)().rate(*inputs).holds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "base", "members"),
    [
        ("pure", ag.stepsizes.Koloskova, {"kernel": steep}),
        ("pure", ag.optimizers.SGD, {"kernel": ascend}),
        ("pure", ag.optimizers.SGD, {"kernel": ascend, "total_gain": 1.0}),
        (None, ag.gossip.DPSGD, {"rule": stand_still}),
    ],
)
def test_certificate_keeps_unproved_rates(method, base, members, constants):
    parts = subclass(base)(), subclass(base, **members)()
    traces = [simulate((method, part) if method else part) for part in parts]
    renamed, own = (ag.theory.certify(t, PROBLEM, 0.01, along=False) for t in traces)
    assert any(rate.holds for rate in renamed.rates)
    assert len(own.rates) == len(renamed.rates)
    assert all(REASON in str(rate) and not rate.holds for rate in own.rates)
    assert own.best is own.trace_bound
    assert np.isfinite(own.consistency.bound) == (base is ag.stepsizes.Koloskova)
    assert len({theoretical_stepsize(trace, constants, 3) for trace in traces}) == 1


@pytest.mark.slow
def test_inherited_contraction_proves_nothing():
    encoder = subclass(ag.encoders.TopK, kernel=keep_message)
    trace = simulate(("sync", encoder(k=2, feedback=True)))
    assert ag.theory.consistency(trace, PROBLEM, 0.01).bound == np.inf
    measured, inherited = ag.theory.certify(simulate(("choco", encoder(k=2))), PROBLEM, 0.01).rates
    assert measured.holds
    assert REASON in str(inherited)


def test_report_gets_no_bound_that_holds(constants):
    recipe = "pure", subclass(ag.stepsizes.Koloskova, kernel=steep)()
    (bound,) = theoretical_bounds(recipe, constants, 40, simulate("pure"), 0.01)
    assert REASON in str(bound)
