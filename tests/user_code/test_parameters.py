"""A value in a class body or on an object is used, also by tuning, or causes an error."""

import inspect
import pickle
import warnings
from contextlib import contextmanager
from dataclasses import InitVar, dataclass, field
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad.engine.replay.corrections import find_corrections
from asgrad.methods.recipes import parse_recipe
from asgrad.methods.recipes.tuning_ranges import list_tuning_ranges
from asgrad.problems.settings import read_object
from support.user_classes import OwnProblem

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]

PROBLEM = ag.problems.Tridiagonal(6, n_workers=3, noise=0.01)
CLIENTS = ag.Clients(steps=2, stepsize=0.1)
QUICK = {"stepsizes": [0.3], "metric": "loss", "evaluations": 3, "progress": False}


class Momentum(ag.Aggregator):
    beta = 0.9
    server_state = ("v",)

    def direction(self, server, total):
        server.v = self.beta * server.v + total
        return server.v


class Checked(Momentum):
    def set_beta(self, beta):
        self.beta = beta
        assert self.beta < 1


class Scaled(ag.methods.Buffered):
    beta = 0.9

    def arrive(self, server, worker, read_step):
        super().arrive(server, worker, read_step, scale=self.beta)


def assign(component, **values):
    for name, value in values.items():
        setattr(component, name, value)
    return component


def subclass(base, **members):
    return type("Variant", (base,), members)


def train(recipe, steps=6, clients=CLIENTS, **options):
    workers = ag.Virtual("linear")
    return ag.train(PROBLEM, recipe, 1.0, workers=workers, steps=steps, clients=clients, **options)


def compare(*methods, seeds=1, **options):
    return ag.compare(PROBLEM, "linear", list(methods), jobs=24, seeds=seeds, **QUICK, **options)


@contextmanager
def silent():
    with warnings.catch_warnings(record=True, action="always") as caught:
        yield
    assert [str(item.message) for item in caught] == []


@pytest.mark.parametrize(
    ("base", "name", "value"),
    [
        (ag.methods.Buffered, "size", 2),
        (ag.methods.Buffered, "size", field(default=2)),
        (ag.recipes.FedBuff, "size", 2),
        (ag.gossip.DPSGD, "graph", ag.graphs.Star()),
        (ag.work.LocalSteps, "n", (1, 2, 3)),
        (ag.times.Fixed, "scale", np.arange(1, 4)),
    ],
)
def test_value_in_class_body_is_the_default(base, name, value):
    expected = base(**{name: getattr(value, "default", value)})
    for cls in (subclass(base, **{name: value}), subclass(subclass(base, **{name: value}))):
        assert getattr(cls(), name) == getattr(expected, name) != getattr(base(), name)


def test_class_value_acts_like_an_annotated_default():
    @dataclass(frozen=True)
    class Variant(ag.methods.Buffered):
        size: int = 2

    plain = subclass(ag.methods.Buffered, size=2)
    decorated = dataclass(frozen=True)(subclass(ag.methods.Buffered, size=2))
    for cls in (Variant, plain, decorated):
        assert [each.size for each in (cls(), cls(10), cls(size=3))] == [2, 10, 3]
        assert [each.label for each in (cls(), cls(10))] == ["Variant", "Variant:size=10"]
        assert list(inspect.signature(cls).parameters) == ["size", "concurrency", "sampling"]
        assert ag.simulate(cls(), "fixed", n_workers=1, steps=3).step_times.tolist() == [2, 4, 6]


def test_earlier_run_is_told_of_the_values_that_now_apply():
    def find(component, version="0.16.0"):
        return find_corrections(version, PROBLEM, parse_recipe("test", component))

    assert "bodies of your classes" in find(subclass(Scaled, size=2)())
    assert "assigned ones" in find(assign(Scaled(), beta=0.5))
    assert find(Scaled()) == find(subclass(Scaled, size=2)(), "0.17.0") == ""


def test_class_value_of_a_problem_is_the_default():
    assert subclass(OwnProblem, n_workers=7)().n_workers == 7


def test_constructor_that_ignores_a_class_value_is_an_error():
    class Ignoring(ag.methods.Buffered):
        size = 2

        def __init__(self, **options):
            super().__init__(**options)

    with pytest.raises(ag.AsgradError, match="ignores the value of size"):
        Ignoring()
    assert Ignoring(size=Ignoring.size).size == 2


class Limited(Scaled):
    def __init__(self, limit, size=4):
        super().__init__(size)
        self.total = limit * size


def test_tuning_repeats_the_call_of_an_own_constructor():
    @dataclass(frozen=True)
    class Seeded(Scaled):
        limit: InitVar[int] = 0

        def __post_init__(self, limit):
            object.__setattr__(self, "total", limit * self.size)

    for method in (
        Limited(5),
        Limited(5, 2),
        pickle.loads(pickle.dumps(Limited(5))),
        subclass(Seeded)(limit=5),
    ):
        tuned = ag.Recipe(assign(method, beta=0.1)).with_parameter("size", 2)
        tuned = tuned.with_parameter("size", 3).method
        assert (tuned.size, tuned.total, tuned.beta) == (3, 15, 0.1)


def test_field_that_the_constructor_lacks_is_not_tuned():
    class Fixed(Scaled):
        def __init__(self):
            super().__init__()

    assert [span.parameter for span in list_tuning_ranges(ag.Recipe(Scaled()), 4, 1.0)] == ["size"]
    assert list_tuning_ranges(ag.Recipe(Fixed()), 4, 1.0) == []
    with pytest.raises(ag.AsgradError, match="to set size, its constructor is called again"):
        ag.Recipe(Fixed()).with_parameter("size", 3)


@pytest.mark.parametrize("slots", [False, True])
def test_effective_values_are_not_reported(slots):
    @dataclass(frozen=True, slots=slots)
    class Small(ag.methods.Rennala):
        batch: int = 2
        weights: list = field(default_factory=list)

    with silent():
        for method in (Small(), Small(3), subclass(Small, batch=2)(), subclass(Small, batch=4)(4)):
            assert parse_recipe("test", method).with_parameter("batch", 5).method.batch == 5


@pytest.mark.parametrize("preset", ["fedavg", "fedprox"])
def test_assigned_value_is_used_with_clients(preset):
    with silent():
        run = train((preset, assign(Momentum(), beta=0.0)))
    np.testing.assert_allclose(run.model, train(preset).model)


@pytest.mark.long
@pytest.mark.parametrize(("cls", "clients"), [(Scaled, None), (Momentum, "steps=2")])
def test_tuned_ablation_equals_one_class_per_value(cls, clients):
    variants = [{"name": "low", "beta": 0.2}, {"name": "high", "beta": 0.6}]
    assigned = compare(*(assign(cls(), **values) for values in variants), clients=clients)
    declared = compare(*(subclass(cls, **values)() for values in variants), clients=clients)
    assert assigned.to_frame().equals(declared.to_frame())
    assert assigned.to_frame().groupby("method").loss.last().nunique() == 2


@pytest.mark.parametrize("base", [ag.methods.Rennala, ag.methods.Ringmaster])
def test_served_method_keeps_assigned_value(base):
    assert assign(subclass(base, beta=0.9)(), beta=0.5).with_defaults_for(3).beta == 0.5


def test_derived_values_follow_the_tuned_field():
    numbers = count()

    class Derived(ag.methods.Rennala):
        is_small = False

        def __post_init__(self):
            assign(self, half=self.batch / 2, serial=next(numbers), rate=0.5)
            if self.batch < 4:
                self.is_small = True

        @cached_property
        def double(self):
            return 2 * self.batch

    method = Derived(2)
    with silent():
        tuned = ag.Recipe(method).with_parameter("batch", 8).method
    assert (tuned.half, tuned.double, tuned.is_small) == (4, 16, False)
    assert ag.Recipe(assign(method, rate=0.1)).with_parameter("batch", 8).method.rate == 0.1
    used = Derived(2)
    assert used.double == 4
    assert ag.Recipe(used).with_parameter("batch", 8).method.double == 16
    assert ag.Recipe(assign(used, double=5)).with_parameter("batch", 8).method.double == 5


@pytest.mark.slow
@pytest.mark.parametrize(("cls", "clients"), [(Scaled, None), (Momentum, "steps=2")])
def test_cached_property_that_only_runs_use_gives_no_warning(cls, clients):
    component = subclass(cls, beta=cached_property(lambda _: 0.5))()
    with silent():
        train(component, clients=None)
        compare(component, clients=clients)


@pytest.mark.parametrize("name", ["rate", "_rate"])
@pytest.mark.parametrize("is_constructed", [False, True])
def test_value_computed_on_first_use_follows_the_tuned_field(name, is_constructed):
    class Lazy(ag.methods.Rennala):
        rate = _rate = None

        def __post_init__(self):
            if is_constructed:
                setattr(self, name, None)

        def begin(self, n_workers, seed):
            if getattr(self, name) is None:
                setattr(self, name, 1 / self.batch)
            return super().begin(n_workers, seed)

    method = assign(subclass(Lazy, beta=0.9)(2), beta=0.3)
    with silent():
        ag.simulate(method, "linear", n_workers=2, steps=1)
        assert getattr(method.last_run, name) == 1 / 2
        tuned = ag.Recipe(method).with_parameter("batch", 8)
        ag.simulate(tuned, "linear", n_workers=2, steps=1)
    assert (getattr(method.last_run, name), method.last_run.beta) == (1 / 8, 0.3)


class Cached(ag.methods.Rennala):
    """Computes 1 / batch on first use, in five spellings."""

    plain = split = listed = None

    def get_plain(self):
        if self.plain is None:
            value = 1 / self.batch
            self.plain = value
        return self.plain

    def get_split(self):
        if self.split is None:
            self._fill()
        return self.split

    def _fill(self):
        self.split = 1 / self.batch

    def get_listed(self):
        if None in [self.listed for _ in range(2)]:
            self.listed = 1 / self.batch
        return max(self.listed for _ in range(2))

    def get_frozen(self):
        if not hasattr(self, "frozen"):
            object.__setattr__(self, "frozen", 1 / self.batch)
        return self.frozen

    def get_entry(self):
        return vars(self).setdefault("entry", 1 / self.batch)


@pytest.mark.parametrize("name", ["plain", "split", "listed"])
def test_value_that_may_be_an_outdated_cache_is_an_error(name):
    method = Cached(2)
    assert getattr(Cached, f"get_{name}")(method) == 1 / 2
    with pytest.raises(ag.AsgradError, match=f"{name} was assigned but has no default"):
        ag.Recipe(method).with_parameter("batch", 8)


@pytest.mark.parametrize("get", [Cached.get_frozen, Cached.get_entry])
def test_cache_that_bypasses_assignment_is_computed_again(get):
    method = Cached(2)
    assert get(method) == 1 / 2
    assert get(ag.Recipe(method).with_parameter("batch", 8).method) == 1 / 8


def test_value_set_on_a_frozen_object_is_kept():
    method = dataclass(frozen=True)(subclass(Scaled))()
    object.__setattr__(method, "beta", 0.3)
    assert ag.Recipe(method).with_parameter("size", 3).method.beta == 0.3


@pytest.mark.parametrize("default", [0.9, 0.0])
def test_value_from_a_checking_setter_is_kept(default):
    rule = subclass(Checked, beta=default)()
    rule.set_beta(0.3)
    with silent():
        run = train(rule)
    np.testing.assert_array_equal(run.model, train(subclass(Momentum, beta=0.3)()).model)


@pytest.mark.parametrize("default", [0.9, 1, 0, -1, np.inf])
def test_assigned_value_is_kept_although_runs_change_it(default):
    class Limited(Scaled):
        beta = default

        def limit(self, delay):
            self.beta = min(self.beta or 1, self.size / delay)

        def arrive(self, server, worker, read_step):
            self.limit(1 + server.step - read_step)
            super().arrive(server, worker, read_step)

    tuned = ag.Recipe(assign(Limited(2), beta=0.3)).with_parameter("size", 3).method
    assert tuned.beta == 0.3


def test_assigned_value_is_kept_although_the_class_sets_it_too():
    class Decaying(Scaled):
        def __post_init__(self):
            if self.beta is None:
                self.beta = 1.0

        def set_beta(self, beta):
            self.beta = beta

        def decay(self):
            self.beta *= 0.99

        def arrive(self, server, worker, read_step):
            self.decay()
            self.beta = max(self.beta, 0.1)
            super().arrive(server, worker, read_step)

    method = Decaying(2)
    method.set_beta(0.3)
    with silent():
        assert ag.Recipe(method).with_parameter("size", 3).method.beta == 0.3


@pytest.mark.parametrize(
    "build",
    [
        lambda rate: SimpleNamespace(rate=rate),
        lambda rate: lambda delay: rate**delay,
        lambda rate: partial(pow, rate),
        lambda rate: Path(f"{rate}.csv"),
    ],
)
def test_replaced_object_of_the_same_class_is_kept(build):
    cls = subclass(Scaled, __post_init__=lambda self: setattr(self, "decay", build(self.size)))
    decay = build(0.5)
    assert ag.Recipe(assign(cls(2), decay=decay)).with_parameter("size", 3).method.decay is decay


@pytest.mark.parametrize(
    "members", [{"_beta": 0.9}, {"__post_init__": lambda self: setattr(self, "_beta", 0.9)}]
)
def test_private_value_is_used(members):
    rule = subclass(Momentum, beta=property(lambda self: self._beta), **members)()
    np.testing.assert_allclose(train(assign(rule, _beta=0.0)).model, train("fedavg").model)


def test_value_assigned_to_resized_times_is_kept():
    links = assign(subclass(ag.times.Links, loss_rate=0)(bandwidth=1e3), loss_rate=0.1)
    sized = links.sized(ag.recipes.Parts().code_bytes, 10, 8)
    assert (sized.size, sized.loss_rate) == (80, 0.1)


def test_setup_has_assigned_values_but_no_private_text():
    settings = read_object(assign(Momentum(), beta=0.5, token="zebra"))
    assert settings["beta"].value == 0.5
    assert "zebra" not in str(settings)


def test_resumed_training_refuses_a_changed_value(tmp_path):
    def resume(beta, steps):
        checkpoints = ag.Checkpoints(tmp_path)
        rule = assign(Momentum(), beta=beta)
        return train(rule, steps, checkpoints=checkpoints, resume=checkpoints.has_checkpoint)

    resume(0.5, 3)
    with silent():
        run = resume(0.5, 6)
    np.testing.assert_array_equal(run.model, train(subclass(Momentum, beta=0.5)()).model)
    with pytest.raises(ag.AsgradError, match=r"Momentum\.beta was 0\.5 .* is now 0\.1"):
        resume(0.1, 9)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Momentum, Scaled])
def test_comparison_refuses_another_value_and_names_the_remedy(cls, tmp_path, error_line):
    options = {"clients": CLIENTS, "out": tmp_path / "run"}
    compare(cls(), **options)
    text = error_line(lambda: compare(assign(cls(), beta=0.1), resume=True, **options))
    assert "cannot resume" in text
    assert "recompute=" in text
