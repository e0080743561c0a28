"""With every method without a server, each part changes the result, is refused, or warns."""

import warnings
from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.memory import schemes
from asgrad.methods.memory.lap_sgd import LAP
from support.part_table import ESTIMATORS, PARTS

IDENTITIES = {
    "constant", "sgd", "clip:threshold=1e9", "polynomial:power=0", "rand-k:share=1,feedback=true"
}  # fmt: skip
NEED_DELAYS = ("delay-compensation", "fleet", "hinge", "koloskova", "mind-the-step", "polynomial")
ALL_PARTS = [part for part in PARTS if part not in IDENTITIES] + [
    recipe.partition("+")[2] for recipe in ESTIMATORS.values() if "+" in recipe
]
SIMULATED = ["assm", "hogwild", "leashed", "locked"]
FEATURES = np.random.default_rng(0).normal(size=(64, 12))


def make_problem(n_workers):
    labels = FEATURES[:, 0] > 0
    return ag.problems.Logistic(FEATURES, labels, n_workers=n_workers, batch=4, x0="ones")


def simulate(method, problem, part):
    times = "linear+memory:write=0.1" if method in SIMULATED else "linear"
    steps = 3000 if part.startswith(("+tail", "+mind")) else 40  # these first sample the delays
    plain, full = (
        ag.simulate(recipe, times, n_workers=4, steps=steps) for recipe in (method, method + part)
    )
    return [ag.replay(trace, problem, 0.2, evaluations=0).models for trace in (plain, full)]


def train(scheme, problem, part):
    """One real thread is repeatable."""
    scheme += ":groups=1" * issubclass(catalogue(schemes)[scheme], LAP)
    options = {"workers": ag.SharedMemory(scheme=scheme)}
    options["steps"] = 3000 if part.startswith("+tail") else 40
    return [ag.train(problem, recipe, 0.2, **options).model for recipe in ("pure", f"pure{part}")]


def find_outcome(run, part):
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            plain, full = run(f"+{part}")
        except ag.AsgradError:
            return "refused"
    is_same = np.allclose(plain, full, rtol=1e-9, atol=0)
    name = part.partition(":")[0]
    if any(f": +{name}" in str(w.message) and "is ignored" in str(w.message) for w in caught):
        return "warned" if is_same or name == "clip" else "warned, but changed"  # it clips messages
    return "silent" if is_same else "changed"


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "name"),
    [(simulate, name) for name in (*catalogue(ag.gossip), *SIMULATED)]
    + [(train, name) for name in catalogue(schemes)],
)
def test_part_has_an_effect_or_a_message(kind, name):
    """A single thread has no delays, so a stepsize rule shows its effect there only with a cap."""
    run = partial(kind, name, make_problem(4 if kind is simulate else 1))
    is_idle = {part: part.startswith(NEED_DELAYS) or part == "mishchenko" for part in ALL_PARTS}
    parts = [part for part in ALL_PARTS if kind is simulate or not is_idle[part]]
    outcomes = {part: find_outcome(run, part) for part in parts}
    allowed = {"changed", "refused", "warned"}
    assert {part: outcome for part, outcome in outcomes.items() if outcome not in allowed} == {}
    assert "changed" in outcomes.values()


def test_clipping_of_messages_warns():
    with pytest.warns(ag.errors.AsgradWarning, match="is ignored, because .*clips only the"):
        ag.simulate("choco+clip:threshold=0.01", "fixed", n_workers=2, steps=2)


def test_rule_for_stale_gradients_is_refused():
    with pytest.raises(ag.AsgradError, match=r"\+hinge would be ignored, because no gradient of"):
        ag.simulate("defacto+hinge", "fixed", n_workers=2, steps=2)
    assert ag.simulate("defacto+heavy-ball", "fixed", n_workers=2, steps=2).n_steps == 2
