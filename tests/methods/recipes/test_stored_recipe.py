"""A saved trace replays the run that wrote it, given the recipe that the user wrote."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad.methods.recipes import parse_trace_parts


@dataclass(frozen=True)
class Discounted(ag.Aggregator):
    power: float = 1.0

    def receive(self, server, message, job):
        return message / (1 + server.step - job.step) ** self.power


def make_problem():
    rng = np.random.default_rng(0)
    return ag.problems.Softmax(rng.normal(size=(40, 3)), np.arange(40) % 3, n_workers=4, batch=2)


@pytest.mark.parametrize(
    ("recipe", "clients"),
    [
        (("pure", Discounted()), "optimizer=adam,adam_decay=0.9,steps=3,stepsize=0.05"),
        (("pure", Discounted(power=2), "clip", "sign"), "concurrency=2,epochs=1"),
        (("sync", Discounted(), "heavy-ball:0.5"), "concurrency=2,momentum=0.5"),
        (("fedprox:local_steps=3", Discounted()), "concurrency=3,stepsize=0.1"),
        ("fedbuff:size=2,local_stepsize=0.2", "concurrency=3,steps=2"),
        ("fedasync", "steps=2"),
        ("dc-asgd:strength=0.5", "concurrency=2"),
        ("local-sgd", "steps=4"),
    ],
)
def test_loaded_trace_keeps_its_clients(recipe, clients, tmp_path):
    problem = make_problem()
    run = ag.train(problem, recipe, 0.5, clients=clients, workers=ag.Virtual("linear"), steps=8)
    trace = ag.Trace.load(run.trace.save(tmp_path / "trace"), recipe=recipe)
    assert_array_equal(ag.replay(trace, problem, 0.5).models[:, 0], run.model)


@pytest.mark.parametrize(
    ("recipe", "reason"),
    [
        (("pure", Discounted(power=3), "clip:2"), "Discounted has power=3"),
        (("pure", Discounted(n=10), "clip:2"), "Discounted has n=10"),
        (("pure", Discounted(), "clip:3"), "clip has threshold=3"),
        (("pure", Discounted(), "adam"), r"recipe has \+adam"),
        (("sync", Discounted()), "recipe has the method sync"),
        ("pure+clip:2", "recipe lacks Discounted"),
    ],
)
def test_contradiction_is_refused(recipe, reason):
    trace = ag.simulate(("pure", Discounted(power=2, n=3), "clip:2"), "fixed", n_workers=4, steps=2)
    with pytest.raises(ag.AsgradError, match=f"was recorded with .*, but the given {reason}"):
        ag.replay(replace(trace, recipe=recipe), make_problem(), 0.5)


def test_parts_alone_supply_their_classes():
    trace = ag.simulate(("pure", Discounted(n=3), "clip:2"), "fixed", n_workers=4, steps=2)
    parts = parse_trace_parts("test", replace(trace, recipe=Discounted()))
    assert (parts.work.n, parts.encoder.threshold) == (3, 2)


def test_old_trace_stays_without_feedback(tmp_path):
    trace = ag.simulate("pure+sign:feedback=false", "fixed", n_workers=4, steps=9)
    path = replace(trace, header=replace(trace.header, recipe="pure+sign")).save(tmp_path / "old")
    problem = make_problem()
    expected = ag.replay(trace, problem, 0.5).models
    for recipe in (None, "pure+sign", ("pure", ag.encoders.Sign()), "sign:feedback=false"):
        loaded = ag.Trace.load(path, recipe=recipe)
        assert_array_equal(ag.replay(loaded, problem, 0.5).models, expected)
    with pytest.raises(ag.AsgradError, match="the given sign has feedback=true"):
        ag.replay(ag.Trace.load(path, recipe="pure+sign:feedback=true"), problem, 0.5)
